package failure

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/state/consumer"
)

// Policy is the retries and the dead-letter topic of a flow.ErrorPolicy. The zero value stops the flow at the first failure.
type Policy struct {
	Retries int
	backoff time.Duration
	Topic   string // dead-letter topic; empty to stop the flow

	addresser *addresser // nil without WithAddress
}

// addresser holds the argument of WithAddress. The pointer keeps a Policy comparable.
type addresser struct {
	address func(event *kgo.Record) []kgo.RecordHeader
}

// Retry adds retries with a doubling backoff to a policy.
func Retry(retries int, backoff time.Duration, then Policy) Policy {
	then.Retries += retries
	then.backoff = backoff
	return then
}

// DeadLetters returns a policy that writes failed events to a topic, and continues.
func DeadLetters(topic string) Policy { return Policy{Topic: topic} }

// Check validates the policy in the named field.
func (p Policy) Check(field string) error {
	if p.Retries < 0 || p.backoff < 0 {
		return fmt.Errorf("%s: Retry(%d, %v): retries and backoff must not be negative", field, p.Retries, p.backoff)
	}
	return nil
}

// NeedsRollback reports whether processing can continue after a failure, which must therefore be
// undone.
func (p Policy) NeedsRollback() bool { return p.Topic != "" || p.Retries > 0 }

// DeadLetters reports whether a call that has finally failed with err becomes a dead letter. A view that
// cannot be read is not the fault of an event or timer, so that error stops the flow.
func (p Policy) DeadLetters(err error) bool {
	return p.Topic != "" && !errors.Is(err, usercode.ErrViewUnavailable) && !SparesRecord(err)
}

// SparesRecord reports whether err is transient or fatal. Neither is the fault of a record, which must not be set aside for it.
func SparesRecord(err error) bool { return IsTransient(err) || IsFatal(err) }

// UntilRelease is a pause that only the release of the partition ends.
const UntilRelease = time.Duration(math.MaxInt64)

// Attempt calls try until it succeeds or the retries are exhausted, and returns the number of attempts and the
// last error. The backoff doubles with each retry. pause waits before a retry, and returns false to stop
// early; attempts is then at most p.Retries. Each pause is reported to waits.
//
// If onTransient is not nil, transient errors are passed to it with the number of calls so far. They are
// retried without a limit, and do not count as attempts.
//
// isEnding is partitionapi.Partition.IsEnding, or nil. Once it is true, the last attempt does not count if it would make a dead letter.
// Attempt then pauses until the release, and so leaves the call to the next owner like any call with a retry left.
func (p Policy) Attempt(
	waits *stall.Waits, pause func(time.Duration) bool, isEnding func() bool, onTransient func(calls int, err error), try func() error,
) (attempts int, err error) {
	backoff := p.backoff
	transientBackoff := wait.Backoff{First: minTransientBackoff, Max: maxTransientBackoff}
	var firstFailure time.Time

	for calls := 1; ; calls++ {
		delay := backoff
		err = try()
		makesDeadLetter := err != nil && attempts >= p.Retries && p.DeadLetters(err)
		switch {
		case makesDeadLetter && isEnding != nil && isEnding():
			delay = UntilRelease
		case err != nil && onTransient != nil && IsTransient(err):
			onTransient(calls, err)
			delay = transientBackoff.Next()
		case err == nil || attempts >= p.Retries:
			return attempts + 1, err
		default:
			attempts++
			backoff *= 2
		}

		if firstFailure.IsZero() {
			firstFailure = time.Now()
		}
		end := waits.BeginRetry(err, firstFailure, p.backoff)
		proceed := pause(delay)
		end()
		if !proceed {
			return attempts, err
		}
	}
}

// ErrNoKey is flow.ErrNoKey.
var ErrNoKey = errors.New("the event has no key; produce the event with a key, " +
	"or derive a key with stream.By in a job or Rekey in a flow; to set events without a key aside, enable dead letters")

// Failure has the fields of flow.FoldError. It is not an error itself, so that it cannot reach the user without
// call.Spec.AsError.
type Failure struct {
	Topic     string
	Partition int32
	Offset    int64  // the event's offset; -1 for a timer or tick
	Key       []byte // nil for a tick or an event without a key
	Timer     string // the timer's name, if a timer failed
	Attempts  int
	Err       error
}

// OfEvent returns the failure of an event. key is that of its state.
func OfEvent(event *kgo.Record, key []byte, attempts int, err error) *Failure {
	return &Failure{Topic: event.Topic, Partition: event.Partition, Offset: event.Offset, Key: key, Attempts: attempts, Err: err}
}

// WithAddress returns a policy whose dead letters get the headers that address returns. They say who has missed the event.
func (p Policy) WithAddress(address func(event *kgo.Record) []kgo.RecordHeader) Policy {
	p.addresser = &addresser{address}
	return p
}

// fatalError marks a failure of a call that must end the flow instead of becoming a dead letter.
type fatalError struct{ error }

func (e fatalError) Unwrap() error { return e.error }

// IsFatal reports whether err must end the flow, whatever the policy.
func IsFatal(err error) bool {
	_, ok := errors.AsType[fatalError](err)
	return ok
}

func Fatal(err error) error { return fatalError{err} }

// ReadState runs code that decodes something which the service has stored. No event is at fault if that fails or panics, so the error
// is fatal.
func ReadState(decode func() error) error {
	err := usercode.Guard(decode)
	if err == nil || IsFatal(err) {
		return err
	}
	return Fatal(fmt.Errorf("stored data cannot be read; deploy a program that can decode it: %w", err))
}

// CheckDeadLettersNotConsumed returns an error if a dead-letter topic is one of the inputs.
func CheckDeadLettersNotConsumed(part partitionapi.Partition, policies ...Policy) error {
	for _, p := range policies {
		if slices.ContainsFunc(part.Inputs(), func(in consumer.Input) bool { return in.Topic == p.Topic }) {
			return fmt.Errorf("flow: dead-letter topic %q is consumed by the service itself, so each dead letter would fail again; use another topic", p.Topic)
		}
	}
	return nil
}
