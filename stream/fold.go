package stream

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/stream/internal/eventops"
	"github.com/kafkafence/persistence/stream/internal/eventtime"
	"github.com/kafkafence/persistence/stream/internal/untyped"
)

// Key gives a fold or timer access to one key. Its state has the type S, and its results the type U. It must not be used
// after the call returns, or by other goroutines.
type Key[K comparable, S, U any] struct {
	Key K
	// State is the zero value if the key has none. Its value when the call returns is the new state.
	State S

	_       [0]*U // prevents conversions to a Key with other results
	anyKey        // lets flow.Map.Of accept a Key
	key     *call.Key
	step    *eventops.FoldStep
	arrival eventtime.Arrival // of the event; for a timer, both times are its due time
	context eventops.CallContext
	err     error // the first failure of Emit or SetTimer
}

type anyKey = flow.AnyKey

// Emit adds a result with the time of the event or timer. The following stateless operations run before it returns, so value
// may be changed afterwards. If one of them fails, so does the call, unless [Config.DeadLetters] is set: then only the
// consumers behind that operation miss the result.
func (k *Key[K, S, U]) Emit(value U, headers ...kgo.RecordHeader) {
	if k.err == nil {
		k.err = k.step.Emit(k.key, untyped.Event{Value: value, Key: k.key.Key(), Headers: headers}, k.arrival)
	}
}

// Time returns the time of the current event, or the due time of the current timer. For an event that is delayed
// beyond [Source.Wait], it returns the later time at which the step takes it. [Event.Time] and the results keep the event's own.
// [Source.ArrivalTime] describes its value after an outage.
func (k *Key[K, S, U]) Time() time.Time { return untyped.UTC(k.arrival.Place) }

// Context returns the context for requests to other services; see [Workers]. It is canceled when the call returns, and a second after
// the member has begun to release the partition or to stop. A call that ends after that has no effect, and the next owner repeats it.
func (k *Key[K, S, U]) Context() context.Context { return k.context.Get() }

// Exists reports whether the key had a state when the call began.
func (k *Key[K, S, U]) Exists() bool { return k.key.Exists() }

// Delete removes the key's state, timers and collections when the call returns.
func (k *Key[K, S, U]) Delete() { k.key.Delete() }

// SetTimer schedules the fold's timer function at an event time, and replaces a timer of the same name. A time
// before [Key.Time] counts as that time. The call fails if the fold has no timer function.
func (k *Key[K, S, U]) SetTimer(name string, at time.Time) {
	if !k.step.HasTimer && k.err == nil {
		k.err = fmt.Errorf("stream: SetTimer(%q): the fold has no timer function; pass one to Fold", name)
	}
	k.key.SetTimer(name, k.storedTime(at))
}

// storedTime returns the time that the engine gets for a timer or expiry.
func (k *Key[K, S, U]) storedTime(at time.Time) time.Time {
	if at.Before(k.Time()) {
		at = k.Time()
	}
	return at.Add(k.step.TimerDelay)
}

// CancelTimer removes a timer, if there is one.
func (k *Key[K, S, U]) CancelTimer(name string) { k.key.CancelTimer(name) }

// ExpireAt deletes the key at an event time. A later call replaces the time, and the zero time cancels the expiry. It needs no
// timer function. Without one, a fold of one input has no default wait, so the key can expire before an earlier event that is out
// of order has arrived; set [Source.Wait] for such events.
//
// Count a time to live from [Key.Time]. An earlier time counts as that one, so the key expires at once, and the step logs the
// first such call. A time that is counted from [Event.Time] can have passed if the event is delayed.
//
// With [AnyOrder], the earlier steps learn from a member's first call that they must pass on every time. If the fold has had
// other events before, an expiry within two seconds of that call can come that much later.
func (k *Key[K, S, U]) ExpireAt(at time.Time) {
	if !at.IsZero() {
		k.err = cmp.Or(k.err, k.step.CheckExpiry(at, k.arrival))
		at = k.storedTime(at)
	}
	k.key.ExpireAt(at)
}

// Fold adds a step that keeps a state for each key, and returns the results that it emits. Each key sees its events and
// timers in the order of their times, and timers first at the same time. timer may be nil if fold sets none.
//
// An event that is delayed beyond [Source.Wait] comes after those that were folded already, and the step logs the first one. With
// a timer function, an event is late if it exceeds the wait by over a minute. By default, a fold of one input without a
// timer function does not wait for disorder within a partition, so set Wait if it depends on that order.
//
// Without [AnyOrder], the step keeps each event until its time has come. The exception is a fold without a timer function
// that itself reads a single source with neither Wait nor Grace, and leads to no other step in time order. It takes each
// event at once, in the order of the log.
//
// To call another service, see [Workers]. For deadlines by the wall clock, see [Source.ArrivalTime].
//
// name identifies the step's state and consumer group. It must be unique in the job, has the same limits as the
// job's, and must not start with "source-".
func Fold[K comparable, T, S, U any](name string, in Keyed[K, T], fold func(k *Key[K, S, U], e Event[T]) error,
	timer func(k *Key[K, S, U], name string) error, options ...StepOption) Stream[U] {
	s := eventops.BeginFold(name, in.keyed, reflect.TypeFor[K](), fold != nil)
	codec, collections := applyOptions[S](s, options)

	// run calls f with a typed Key. The engine holds the state as a *S.
	run := func(ctx context.Context, step *eventops.FoldStep, inner *call.Key, a eventtime.Arrival, f func(*Key[K, S, U]) error) error {
		key, err := keys.Decode[K](inner.KeyString())
		if err != nil {
			return err
		}
		state := inner.State.(*S)
		k := &Key[K, S, U]{Key: key, State: *state, anyKey: inner, key: inner, step: step, arrival: a, context: eventops.CallContext{Parent: ctx}}
		err = usercode.Guard(func() error { return f(k) }) // a canceled request can also lead to a panic
		if err := k.context.End(err); err != nil {
			return err
		}
		*state = k.State
		return k.err
	}

	erased := eventops.FoldFuncs{Codec: codec, Collections: collections}
	erased.Fold = func(ctx context.Context, step *eventops.FoldStep, inner *call.Key, a eventtime.Arrival, e untyped.Event) error {
		return run(ctx, step, inner, a, func(k *Key[K, S, U]) error { return fold(k, typedEvent[T](e)) })
	}
	if timer != nil {
		erased.Timer = func(ctx context.Context, step *eventops.FoldStep, inner *call.Key, a eventtime.Arrival, name string) error {
			return run(ctx, step, inner, a, func(k *Key[K, S, U]) error { return timer(k, name) })
		}
	}

	return Stream[U]{untyped: eventops.CompleteFold(s, in.keyed, erased, reflect.TypeFor[U]())}
}
