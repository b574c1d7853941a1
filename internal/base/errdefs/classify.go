package errdefs

import (
	"errors"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// WithCause returns an error that wraps both err and cause. It returns err itself if cause is nil or
// err already wraps it.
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
		return &rewordedError{code.Message, err}
	}
	return err
}

// seekAdvice ends kgo's error for a batch that it cannot decode.
const seekAdvice = "; use SetOffsets to move past it"

// IsUndecodable reports whether err is that error, whose type kgo does not export.
func IsUndecodable(err error) bool { return strings.HasSuffix(err.Error(), seekAdvice) }

// WithoutSeekAdvice removes kgo's advice from the error for a batch that it cannot decode. Following it would lose records.
func WithoutSeekAdvice(err error) error {
	text, hasAdvice := strings.CutSuffix(err.Error(), seekAdvice)
	if !hasAdvice {
		return err
	}
	return &rewordedError{text: text, err: err}
}

type rewordedError struct {
	text string
	err  error
}

func (e *rewordedError) Error() string { return e.text }
func (e *rewordedError) Unwrap() error { return e.err }

// AlsoMatching returns an error with err's text that wraps both err and other.
func AlsoMatching(err, other error) error {
	return &rewordedError{err.Error(), errors.Join(err, other)}
}

// Detach returns an error with err's text that matches only its Kafka error code, if it has one. Use it for a cause that is
// reported to later calls, which must not mistake it for their own timeout or unknown outcome.
func Detach(err error) error {
	if code, ok := errors.AsType[*kerr.Error](err); ok {
		return &rewordedError{err.Error(), code}
	}
	return errors.New(err.Error())
}

// Final returns err without a retriable Kafka error code. Its text, and all else that it matches, stay the same. Use it for an
// error that every later call returns too, which a caller would otherwise repeat for ever.
func Final(err error) error {
	if !kerr.IsRetriable(err) {
		return err
	}
	return &finalError{err}
}

// finalError has no Unwrap method, which would reveal the code.
type finalError struct{ error }

func (e *finalError) Is(target error) bool {
	return !kerr.IsRetriable(target) && errors.Is(e.error, target)
}

func (e *finalError) As(target any) bool {
	_, asksForCode := target.(**kerr.Error)
	return !asksForCode && errors.As(e.error, target)
}

// IsDenied reports whether the ACLs forbid a request about a topic, a group or the cluster.
func IsDenied(err error) bool {
	return IsAny(err, kerr.TopicAuthorizationFailed, kerr.GroupAuthorizationFailed, kerr.ClusterAuthorizationFailed)
}

func IsAny(err error, targets ...*kerr.Error) bool {
	for _, t := range targets {
		if errors.Is(err, t) {
			return true
		}
	}
	return false
}

// IsMembershipError reports whether the group coordinator rejected the member or its generation.
// During a rebalance this may be transient.
func IsMembershipError(err error) bool {
	return IsAny(err, kerr.IllegalGeneration, kerr.UnknownMemberID, kerr.StaleMemberEpoch, kerr.FencedMemberEpoch,
		kerr.FencedInstanceID, kerr.GroupIDNotFound, kerr.RebalanceInProgress)
}

// IsProducerGone reports whether the producer was fenced, or its ID, sequence numbers or transaction
// are no longer valid.
func IsProducerGone(err error) bool {
	return IsProducerFenced(err) || IsAny(err, kerr.UnknownProducerID, kerr.InvalidTxnState, kerr.TransactionAbortable, kerr.OutOfOrderSequenceNumber)
}

// IsProducerFenced reports whether the producer's epoch was superseded by another InitProducerID or
// by a transaction timeout. That includes the change of producer ID after 32,767 epochs.
func IsProducerFenced(err error) bool {
	return IsAny(err, kerr.ProducerFenced, kerr.InvalidProducerEpoch, kerr.InvalidProducerIDMapping)
}

// IsGroupFatal reports whether err ends the group membership permanently, so that rejoining cannot
// help.
func IsGroupFatal(err error) bool {
	return IsAny(err, kerr.FencedInstanceID, kerr.UnreleasedInstanceID, kerr.InconsistentGroupProtocol, kerr.InvalidSessionTimeout,
		kerr.GroupMaxSizeReached, kerr.UnsupportedAssignor) || errors.Is(err, kgo.ErrClientClosed)
}
