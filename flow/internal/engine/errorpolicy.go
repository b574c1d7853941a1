package engine

import (
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/usercode"
)

// ErrorPolicy implements flow.ErrorPolicy. The zero value stops the flow at the first failure.
type ErrorPolicy struct {
	retries int
	backoff time.Duration
	topic   string // dead-letter topic; empty to stop the flow

	step *addresser // nil unless the flow is a step of a job
}

// addresser holds jobstep.Rules.Address. The pointer keeps an ErrorPolicy comparable.
type addresser struct {
	address func(event *kgo.Record) []kgo.RecordHeader
}

// Retry implements flow.Retry.
func Retry(retries int, backoff time.Duration, then ErrorPolicy) ErrorPolicy {
	then.retries, then.backoff = then.retries+retries, backoff
	return then
}

// DeadLetters implements flow.DeadLetters.
func DeadLetters(topic string) ErrorPolicy { return ErrorPolicy{topic: topic} }

// check validates the policy in the named field.
func (p ErrorPolicy) check(field string) error {
	if p.retries < 0 || p.backoff < 0 {
		return fmt.Errorf("%s: Retry(%d, %v): retries and backoff must not be negative", field, p.retries, p.backoff)
	}
	return nil
}

// needsRollback reports whether processing can continue after a failure, which must therefore be
// undone.
func (p ErrorPolicy) needsRollback() bool { return p.topic != "" || p.retries > 0 }

// deadLetters reports whether a call that has finally failed with err becomes a dead letter. A view that
// cannot be read is not the fault of an event or timer, so that error stops the flow.
func (p ErrorPolicy) deadLetters(err error) bool {
	return p.topic != "" && !errors.Is(err, usercode.ErrViewUnavailable) && !isTransient(err)
}

// attempt runs call until it succeeds or the retries are exhausted. pause waits before each retry,
// and returns false to stop early; attempts is then at most p.retries. Each pause is reported to waits.
//
// If onTransient is not nil, transient errors are passed to it and retried without a limit, and do not count as attempts.
func (p ErrorPolicy) attempt(waits *waitSet, pause func(time.Duration) bool, onTransient func(error), call func() error) (attempts int, err error) {
	backoff, transientBackoff := p.backoff, minTransientBackoff
	var firstFailure time.Time
	for {
		delay := backoff
		switch err = call(); {
		case err != nil && onTransient != nil && isTransient(err):
			onTransient(err)
			delay = transientBackoff
			transientBackoff = min(2*delay, maxTransientBackoff)
		case err == nil || attempts >= p.retries:
			return attempts + 1, err
		default:
			attempts++
			backoff *= 2
		}
		if firstFailure.IsZero() {
			firstFailure = time.Now()
		}
		end := waits.beginRetry(err, firstFailure, p.backoff)
		proceed := pause(delay)
		end()
		if !proceed {
			return attempts, err
		}
	}
}

// ErrNoKey is flow.ErrNoKey.
var ErrNoKey = errors.New("the event has no key")

// Failure has the fields of flow.FoldError. It is not an error itself, so that it cannot reach the user without
// Spec.AsError.
type Failure struct {
	Topic     string
	Partition int32
	Offset    int64  // the event's offset; -1 for a timer or tick
	Key       []byte // nil for a tick or an event without a key
	Timer     string // the timer's name, if a timer failed
	Attempts  int
	Err       error
}

func eventFailure(event *kgo.Record, key []byte, attempts int, err error) *Failure {
	return &Failure{Topic: event.Topic, Partition: event.Partition, Offset: event.Offset, Key: key, Attempts: attempts, Err: err}
}
