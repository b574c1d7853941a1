package stream

import (
	"reflect"
	"time"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/eventops"
	"github.com/kafkafence/persistence/stream/internal/stepopts"
	"github.com/kafkafence/persistence/stream/internal/untyped"
)

// Windowed is the final result of one key in one window. Its event has the time of the window's last millisecond.
type Windowed[K comparable, A any] struct {
	// Key is the step's key. A job's JSON has {"base64":"..."} for a string in it that is not valid UTF-8.
	Key K `stream:"key"`
	// End is exclusive, except for a session, which ends at its last event.
	Start, End time.Time
	Value      A
}

// Count adds a step that counts the events of each key and window, and emits each count when its window closes. The
// windows' grace period must be 0, because [Source.Wait] applies. For name, see [Fold].
//
// An event that is delayed beyond that wait is late if one of its windows has closed, or if it may belong to a closed session.
// A key remembers its last session for one more gap. For counts that wait for nothing, see [UpdatingCount].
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

// Aggregate is like [Count], but computes any value. add returns the aggregate with the event added, and may modify it in
// place. A window starts with the zero value, and gets its events in the order of their times, unless they are delayed beyond the wait.
// [AnyOrder] is not allowed for sessions.
//
// The aggregate can stay in memory between events, so add must copy shared data, such as a map of defaults,
// that it or anything else modifies later.
//
// With [Config.DeadLetters], a failed add leaves no trace. To undo it, the step may read and add earlier events again. An event
// after which the aggregate cannot be stored becomes a dead letter too, but a large aggregate is checked only now and then, so
// that event may pass if a later one repairs the aggregate.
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
