package flow

import (
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// Poison is what becomes of an event whose fold fails. Whatever it is, the state
// is as it was before the fold, and nothing that the fold emitted goes out. The
// zero value is Stop.
type Poison struct {
	retries int
	backoff time.Duration
	topic   string // dead letters; "" stops
}

// Stop ends Run with the fold's error. The event is folded again when the
// service is started again.
func Stop() Poison { return Poison{} }

// Retry folds the event again, up to retries times, after backoff, which doubles
// each time, and then goes on as then says. The key's other events wait, and their worker; other
// partitions do not. What brokers have refused is not tried again. The retries of a Retry in then
// are added. A Decode of the key's state that fails is retried in the same way; if it keeps failing, Run
// ends even with DeadLetters, because the event is not at fault.
func Retry(retries int, backoff time.Duration, then Poison) Poison {
	then.retries, then.backoff = then.retries+retries, backoff
	return then
}

// DeadLetters writes the event to a topic and goes on without it, in the
// transaction that commits the offset past it. The record has the event's key,
// value and headers, and in the headers that users of other frameworks know
// where it came from and why: kafka_dlt-original-topic, -original-partition
// (4 bytes, big endian), -original-offset (8 bytes), -original-timestamp (8 bytes,
// milliseconds), -exception-message; and flow.key, flow.attempts (text) and, of a timer,
// flow.timer. Those of an earlier letter are replaced. An event that is too large with them goes as a
// reference to itself: flow.omitted lists what was left out. The topic must
// exist when Run begins, and be none that the service consumes. An empty name is Stop.
func DeadLetters(topic string) Poison { return Poison{topic: topic} }

func (p Poison) check() error {
	if p.retries < 0 || p.backoff < 0 {
		return fmt.Errorf("Poison: Retry(%d, %v): retries and backoff must not be negative", p.retries, p.backoff)
	}
	return nil
}

// checkInput refuses dead letters that are events again.
func checkDeadLettersNotConsumed(partition *persistence.Partition, policies ...Poison) error {
	for _, p := range policies {
		if slices.ContainsFunc(partition.Inputs(), func(in persistence.Input) bool { return in.Topic == p.topic }) {
			return fmt.Errorf("flow: dead-letter topic %q is consumed by the service itself, so each dead letter would fail again; use another topic", p.topic)
		}
	}
	return nil
}

// needsRollback reports whether something may come after a failure, so that it has to be undone.
func (p Poison) needsRollback() bool { return p.topic != "" || p.retries > 0 }

// attempt calls until there is no error, or as often as the policy says. Pause waits before the next
// call, and returns false if there is to be none.
func (p Poison) attempt(pause func(time.Duration) bool, call func() error) (attempts int, err error) {
	backoff := p.backoff
	for attempts = 1; ; attempts++ {
		if err = call(); err == nil || attempts > p.retries || !pause(backoff) {
			return attempts, err
		}
		backoff *= 2
	}
}

// guard turns a panic into an error, also that of an error which cannot say what it is.
func guard(call func() error) (err error) {
	defer func() {
		if r := recover(); r != nil {
			err = &panicError{r, debug.Stack()}
		}
	}()
	if err = call(); err != nil {
		_ = err.Error()
	}
	return err
}

type panicError struct {
	value any
	stack []byte
}

func (e *panicError) Error() string { return fmt.Sprintf("panic: %v\n%s", e.value, e.stack) }

// ErrNoKey is the error of an event without a key: there is no state for it to be
// folded into. Poison decides about it as if a fold had failed.
var ErrNoKey = errors.New("the event has no key")

// FoldError is an error or a panic of a fold, a transform, a timer or a tick.
type FoldError struct {
	Topic     string
	Partition int32
	Offset    int64  // of the event; -1 for a timer or a tick
	Key       []byte // nil for a tick, and for an event without one
	Timer     string // its name
	Attempts  int
	Err       error
}

func (e *FoldError) Error() string {
	if e.Offset < 0 && e.Key == nil {
		return fmt.Sprintf("flow: the tick of partition %d of %s failed: %v", e.Partition, e.Topic, e.Err)
	}
	if e.Offset < 0 {
		return fmt.Sprintf("flow: the timer %q of key %q in partition %d of %s failed: %v", e.Timer, e.Key, e.Partition, e.Topic, e.Err)
	}
	return fmt.Sprintf("flow: event %d of partition %d of %s, key %q, failed after %d attempts: %v", e.Offset, e.Partition, e.Topic, e.Key, e.Attempts, e.Err)
}

func eventError(event *kgo.Record, key []byte, attempts int, err error) *FoldError {
	return &FoldError{Topic: event.Topic, Partition: event.Partition, Offset: event.Offset, Key: key, Attempts: attempts, Err: err}
}

func (e *FoldError) Unwrap() error { return e.Err }
