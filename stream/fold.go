package stream

import (
	"context"
	"fmt"
	"reflect"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/keys"
)

// Key gives a fold or timer access to one key. Its state has the type S, and its results the type U. It must not be used
// after the call returns, or by other goroutines.
type Key[K comparable, S, U any] struct {
	Key K
	// State is the zero value if the key has none. Its value when the call returns is the new state.
	State S

	_      [0]*U // prevents conversions to a Key with other results
	anyKey       // lets flow.Map.Of accept a Key
	key    *flow.Key[S]
	step   *foldStep
	call   call
	err    error // the first failure of Emit or SetTimer
}

// foldStep is what the calls of a fold share.
type foldStep struct {
	results  *branch
	hasTimer bool
	// timerDelay is added to the stored timers. It makes them wait for the grace period if neither a link nor the time
	// order does.
	timerDelay time.Duration
}

type anyKey = flow.AnyKey

// Emit adds a result with the time of the call. The following stateless operations run before it returns, so value may
// be changed afterwards. If one of them fails, so does the call.
func (k *Key[K, S, U]) Emit(value U, headers ...kgo.RecordHeader) {
	if k.err == nil {
		k.err = k.step.results.push(&k.call, event{value, k.key.Key(), k.Time(), headers})
	}
}

// Time returns the time of the current event, or the due time of the current timer.
func (k *Key[K, S, U]) Time() time.Time { return k.call.timestamp }

// Exists reports whether the key had a state when the call began.
func (k *Key[K, S, U]) Exists() bool { return k.key.Exists() }

// Delete removes the key's state, timers and collections when the call returns.
func (k *Key[K, S, U]) Delete() { k.key.Delete() }

// SetTimer schedules the fold's timer function at an event time, and replaces a timer of the same name. A time
// before [Key.Time] counts as that time. The call fails if the fold has no timer function.
func (k *Key[K, S, U]) SetTimer(name string, at time.Time) {
	if !k.step.hasTimer && k.err == nil {
		k.err = fmt.Errorf("stream: SetTimer(%q): the fold has no timer function; pass one to Fold", name)
	}
	k.key.SetTimer(name, k.storedTime(at))
}

func (k *Key[K, S, U]) storedTime(at time.Time) time.Time {
	if at.Before(k.Time()) {
		at = k.Time()
	}
	return at.Add(k.step.timerDelay)
}

// CancelTimer removes a timer, if there is one.
func (k *Key[K, S, U]) CancelTimer(name string) { k.key.CancelTimer(name) }

// ExpireAt deletes the key at an event time. A later call replaces the time, and the zero time cancels the expiry.
func (k *Key[K, S, U]) ExpireAt(at time.Time) {
	if !at.IsZero() {
		at = k.storedTime(at)
	}
	k.key.ExpireAt(at)
}

// Fold adds a step that keeps a state for each key, and returns the results that it emits. Each key sees its events and
// timers in the order of their times, and timers first at the same time. timer may be nil if fold sets none.
//
// name identifies the step's state and consumer group. It must be unique in the job, has the same limits as the
// job's, and must not start with "source-".
func Fold[K comparable, T, S, U any](name string, in Keyed[K, T], fold func(k *Key[K, S, U], e Event[T]) error,
	timer func(k *Key[K, S, U], name string) error, options ...StepOption) Stream[U] {
	j := in.keyed.usage.consume("Fold")
	j.require(fold != nil, "Fold "+name, "the function")
	s := newKeyedStep(j, name, kindFold, keys.Describe[K])
	codec, collections := applyOptions[S](s, options)
	readers := in.keyed.connect(s, true)
	stream, out := results(s, j.newUsage("Fold"), reflect.TypeFor[U]())
	shared := &foldStep{results: out, hasTimer: timer != nil}
	if !s.InOrder && s.grace() > 0 {
		shared.timerDelay, s.Windows = s.grace(), fmt.Sprintf("grace(%v)", s.grace()) // stored timers depend on it
	}

	run := func(inner *flow.Key[S], at time.Time, f func(*Key[K, S, U]) error) error {
		key, err := keys.Decode[K](inner.Key())
		if err != nil {
			return err
		}
		k := &Key[K, S, U]{Key: key, State: inner.State, anyKey: inner, key: inner, step: shared, call: call{timestamp: at}}
		if err := f(k); err != nil {
			return err
		}
		inner.State = k.State
		inner.Emit(k.call.records...)
		return k.err
	}
	s.build = func() (program, error) {
		spec := flow.Spec[S]{Codec: codec, Collections: collections, LinkDelay: shared.timerDelay}
		foldEvents(s, &spec, readers, func(_ context.Context, inner *flow.Key[S], _ *kgo.Record, e event) error {
			return run(inner, e.Time, func(k *Key[K, S, U]) error { return fold(k, typedEvent[T](e)) })
		})
		if timer != nil {
			spec.Timer = func(_ context.Context, inner *flow.Key[S], name string) error {
				return run(inner, inner.EventTime().Add(-shared.timerDelay).UTC(), func(k *Key[K, S, U]) error { return timer(k, name) })
			}
		}
		return newProgram(s, spec)
	}
	return Stream[U]{untyped: stream}
}
