package errdefs

import (
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// WithCause adds a cause to an error where there is one.
func WithCause(err, cause error) error {
	if cause == nil || errors.Is(err, cause) {
		return err
	}
	return fmt.Errorf("%w (%w)", err, cause)
}

// CodeOnly wraps err so that it prints only the name of its Kafka error code, such as
// PRODUCER_FENCED. errors.Is and errors.As still see all of err. An error without a code is
// returned unchanged.
func CodeOnly(err error) error {
	if code, ok := errors.AsType[*kerr.Error](err); ok {
		return &codeOnlyError{code.Message, err}
	}
	return err
}

type codeOnlyError struct {
	code string
	err  error
}

func (e *codeOnlyError) Error() string { return e.code }
func (e *codeOnlyError) Unwrap() error { return e.err }

// LastBrokerError remembers what a broker said last while something is tried again and again: the last
// try often says only that there was no more time.
type LastBrokerError struct{ last error }

// Explain notes an error, and adds the last answer to one that is none.
func (a *LastBrokerError) Explain(err error) error {
	if err == nil {
		return nil
	}
	if _, ok := errors.AsType[*kerr.Error](err); ok {
		a.last = err
	}
	return WithCause(err, a.last)
}

func IsAny(err error, targets ...*kerr.Error) bool {
	for _, t := range targets {
		if errors.Is(err, t) {
			return true
		}
	}
	return false
}

// IsMembershipError is true for the answers of a group coordinator that does
// not, or not yet, take this member at this generation for an owner.
func IsMembershipError(err error) bool {
	return IsAny(err, kerr.IllegalGeneration, kerr.UnknownMemberID, kerr.StaleMemberEpoch, kerr.FencedMemberEpoch,
		kerr.FencedInstanceID, kerr.GroupIDNotFound, kerr.RebalanceInProgress)
}

func IsProducerGone(err error) bool {
	return IsProducerFenced(err) || IsAny(err, kerr.UnknownProducerID, kerr.InvalidTxnState, kerr.TransactionAbortable, kerr.OutOfOrderSequenceNumber)
}

// IsProducerFenced is true where another InitProducerID, or the coordinator's
// own timeout, took the epoch away, or the producer id after 32,767 epochs.
func IsProducerFenced(err error) bool {
	return IsAny(err, kerr.ProducerFenced, kerr.InvalidProducerEpoch, kerr.InvalidProducerIDMapping)
}

// IsNonRetriable is true for answers that only an operator can change. A password is none of them: it is read
// anew for each connection, and may be about to change.
func IsNonRetriable(err error) bool {
	return IsAny(err, kerr.GroupAuthorizationFailed, kerr.TransactionalIDAuthorizationFailed, kerr.ClusterAuthorizationFailed,
		kerr.TopicAuthorizationFailed, kerr.OffsetMetadataTooLarge, kerr.InvalidCommitOffsetSize, kerr.InvalidGroupID,
		kerr.InvalidTransactionTimeout, kerr.UnsupportedVersion) ||
		errors.Is(err, kgo.ErrClientClosed)
}

// IsGroupFatal is true for what ends a membership for good.
func IsGroupFatal(err error) bool {
	return IsAny(err, kerr.FencedInstanceID, kerr.UnreleasedInstanceID, kerr.InconsistentGroupProtocol, kerr.InvalidSessionTimeout,
		kerr.GroupMaxSizeReached, kerr.UnsupportedAssignor) || errors.Is(err, kgo.ErrClientClosed)
}
