package stream

import (
	"reflect"
	"time"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/graph/stepopts"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/eventops"
)

// Windowed is the final result of one key in one window. Its event time is the last millisecond of the window.
type Windowed[K comparable, A any] struct {
	// Key is the step's grouping key. If the key contains a string that is not valid UTF-8, the job writes that
	// string in JSON as {"base64":"..."}.
	Key K `stream:"key"`
	// End is exclusive, except for a sliding window, and for a session, which ends at its last event.
	Start, End time.Time
	Value      A
}

// Count adds a step that counts the events of each key and window, and emits each count when its window closes.
// For counts that are updated immediately, use [UpdatingCount]. See [Fold] for the rules for name.
//
// The windows argument must have a grace period of 0, because [Source.Wait] determines how long a window waits
// for delayed events. An event that is delayed beyond the wait is late if one of its windows has closed, or if
// it may belong to a closed session. After a key's last session has closed, the step remembers the session for
// the length of the session gap. A late event counts in no window, except with [window.Sliding].
//
// An event's first sliding window ends at the event itself, so every event that is delayed beyond the wait is late.
// Unless the source sets [Source.Grace], the event still counts in the windows that are open by the time of its own
// partition, and the first of these windows has a result. If the event has counted in a window, "fencectl redrive"
// refuses its record in JOB.late, which has the source's key and value. The header stream.missed-windows then has an
// inclusive range, as FIRST,LAST in Unix milliseconds: the event counts in no window that ends in that range.
//
// If a member's wrong clock has left the partition's time more than a minute in the future, a delayed event counts in no
// sliding window, so that you can replay the event after "fencectl reset-time".
func Count[K comparable, T any](name string, in Keyed[K, T], windows window.Windows) Stream[Windowed[K, int64]] {
	s := eventops.BeginCount(name, in.keyed, reflect.TypeFor[K]())
	output := func(k *call.Key, r windowing.Result[int64], at int64) error {
		key, err := keys.Decode[K](r.Key)
		if err != nil {
			return err
		}
		return eventops.PublishWindow(s, k, Windowed[K, int64]{key, r.Start, r.End, r.Value}, r.Key, r.End, at)
	}

	counts := eventops.CompleteCount(s, in.keyed, windowing.Windows(windows), output, reflect.TypeFor[Windowed[K, int64]]())
	return Stream[Windowed[K, int64]]{untyped: counts}
}

// Aggregate is like [Count], but computes an aggregate of your choice. Each window starts from the zero value.
// add returns the aggregate with the event added, and may modify the aggregate in place. A window receives its
// events in time order, except for events that are delayed beyond the wait. [AnyOrder] is not allowed with
// sessions.
//
// The aggregate may stay in memory between events. Before add puts shared data into the aggregate, such as a
// map of defaults, it must copy the data if add or any other code will modify the data later.
//
// With [Config.DeadLetters], a failed call of add has no effect on the aggregate. To undo the call, the step
// may reread earlier events and add them again. An event also becomes a dead letter if the resulting aggregate
// cannot be stored. Large aggregates are checked only occasionally, however, so the event may be accepted if a
// later event makes the aggregate storable again.
//
// With [window.Sliding], which describes the cost, the step stores the events instead of the aggregates, and always
// gets them through an internal topic. It calls add for all events of a window when the window closes. It also adds
// each event to a zero value on arrival, so an event that add always refuses becomes a dead letter, and is in no
// window. After a redrive, that event counts in the windows that are still open. If add fails only when a window
// closes, that window's result is lost, and a dead letter has the error.
func Aggregate[K comparable, T, A any](name string, in Keyed[K, T], windows window.Windows, add func(A, Event[T]) (A, error),
	options ...StepOption) Stream[Windowed[K, A]] {
	s := eventops.BeginAggregate(name, in.keyed, reflect.TypeFor[K](), add != nil)
	codec, collections := applyOptions[A](s, options)
	stepopts.RefuseCollections(s.Job, name, len(collections))

	a := windowing.Aggregation[codecs.Pointer]{Codec: codec, Add: eraseAdd(add)}
	a.Output = func(k *call.Key, r windowing.Result[codecs.Pointer], at int64) error {
		key, err := keys.Decode[K](r.Key)
		if err != nil {
			return err
		}
		return eventops.PublishWindow(s, k, Windowed[K, A]{key, r.Start, r.End, codecs.Value[A](r.Value)}, r.Key, r.End, at)
	}
	aggregates := eventops.CompleteAggregate(s, in.keyed, windowing.Windows(windows), a, reflect.TypeFor[T](), reflect.TypeFor[Windowed[K, A]]())
	return Stream[Windowed[K, A]]{untyped: aggregates}
}

// eraseAdd converts the user's add for package windowing, which holds each aggregate behind a pointer.
func eraseAdd[T, A any](add func(A, Event[T]) (A, error)) func(codecs.Pointer, windowing.Event) (codecs.Pointer, error) {
	return func(p codecs.Pointer, e windowing.Event) (codecs.Pointer, error) {
		sum, err := add(codecs.Value[A](p), Event[T]{coding.As[T](e.Value), e.Record.Key, untyped.UTC(e.Time), e.Record.Headers})
		if err != nil {
			return p, err
		}
		return codecs.Assign(p, sum), nil
	}
}
