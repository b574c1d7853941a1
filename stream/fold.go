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
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/eventops"
)

// Key gives the fold function or timer function of a [Fold] access to one key. S is the type of the key's
// state, and U is the type of the results. Do not use a Key after the function returns, or from another
// goroutine.
type Key[K comparable, S, U any] struct {
	Key K
	// State is the key's current state, or the zero value if the key has no state. Whatever State holds when
	// the function returns becomes the new state.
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

// Emit emits a result, which gets the time of the current event or timer. The result has only the given
// headers, so pass [Event.Headers] to keep the event's headers. The downstream stateless operations run before
// Emit returns, so you may modify value afterward.
//
// If one of the stateless operations fails, the current call of the fold fails too. With [Config.DeadLetters],
// the call does not fail, and only the consumers downstream of the failed operation miss the result.
func (k *Key[K, S, U]) Emit(value U, headers ...kgo.RecordHeader) {
	if k.err == nil {
		k.err = k.step.Emit(k.key, untyped.Event{Value: value, Key: k.key.Key(), Headers: headers}, k.arrival)
	}
}

// Time returns the time of the current event, or the due time of the current timer.
//
// If the event was delayed beyond [Source.Wait], Time returns the later time at which the step processes the
// event. [Event.Time] and the emitted results still have the event's original time. With [Source.ArrivalTime],
// see that field for what Time returns after an outage.
func (k *Key[K, S, U]) Time() time.Time { return untyped.UTC(k.arrival.OrderTime) }

// Context returns the context to use for requests to other services; see [Workers].
//
// The context is canceled when your function returns, or one second after the member begins to release the
// partition or to shut down. If the context is canceled while the function is still running, the call has no
// effect, and the partition's next owner repeats the call.
func (k *Key[K, S, U]) Context() context.Context { return k.context.Get() }

// Exists reports whether the key had a state when the call began.
func (k *Key[K, S, U]) Exists() bool { return k.key.Exists() }

// Delete removes the key's state, timers and collections when the call returns.
func (k *Key[K, S, U]) Delete() { k.key.Delete() }

// SetTimer schedules a call of the fold's timer function at the given event time. It replaces the key's
// existing timer of the same name, if any. A time before [Key.Time] is treated as Key.Time. If the fold has no
// timer function, the current call of the fold fails.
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

// CancelTimer removes the key's timer with the given name. It does nothing if the timer does not exist.
func (k *Key[K, S, U]) CancelTimer(name string) { k.key.CancelTimer(name) }

// ExpireAt schedules the deletion of the key at the given event time. Calling ExpireAt again replaces the time,
// and passing the zero time cancels the expiry.
//
// Compute a time to live from [Key.Time], as in k.ExpireAt(k.Time().Add(ttl)). If you compute it from
// [Event.Time] and the event was delayed, the time may already have passed. A time before Key.Time is treated
// as Key.Time, so the key expires immediately. The step logs the first time this happens.
//
// ExpireAt does not need a timer function. However, a fold with one input and no timer function may have no
// default wait, so a key can expire before an earlier, out-of-order event has arrived. Set [Source.Wait] if
// events can be out of order.
//
// With [AnyOrder] and no timer function, upstream steps stop forwarding every advance of event time once the fold
// has processed events without setting an expiry. They resume after a call of ExpireAt, so an expiry that is due
// within two seconds of that call can be delayed by up to two seconds.
func (k *Key[K, S, U]) ExpireAt(at time.Time) {
	if !at.IsZero() {
		k.err = cmp.Or(k.err, k.step.CheckExpiry(at, k.arrival))
		at = k.storedTime(at)
	}
	k.key.ExpireAt(at)
}

// Fold adds a step that keeps state for each key, and returns the stream of results that the step emits. The
// step calls fold for each event, and timer for each timer that is due. timer may be nil if fold sets no
// timers. Each key's events and timers are processed in time order. If a timer and an event have the same time,
// the timer comes first.
//
// name identifies the step's state and consumer group. It must be unique within the job, must follow the same
// rules as a job's name (see [NewJob]), and must not start with "source-".
//
// If a call fails, neither its state changes nor its results are committed; see "Bad records" in the package
// documentation.
//
// To call another service, see [Workers]. For wall-clock deadlines, see [Source.ArrivalTime].
//
// # When events are processed
//
// Without [AnyOrder], the step holds each event back until event time reaches the event. As an exception, the
// step processes events immediately, in log order, if all of the following are true:
//
//   - The fold has no timer function.
//   - The fold reads a single source directly, and the source sets neither Wait nor Grace.
//   - No downstream step runs in time order.
//
// By default, a fold with one input and no timer function does not wait for events that are out of order within
// a partition, unless a downstream step runs in time order. Set [Source.Wait] if your fold needs these events to
// be sorted.
//
// # Delayed events
//
// An event that is delayed beyond Source.Wait is processed out of order, after the events that have already
// been folded. The step logs the first time this happens. If the fold has a timer function, an event that
// exceeds the wait by more than a minute is late instead.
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
