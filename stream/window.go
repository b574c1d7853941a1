package stream

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/wording"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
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
	s := beginCount(name, in.keyed, reflect.TypeFor[K]())
	output := func(k *call.Key, r windowing.Result[int64], at int64) error {
		key, err := keys.Decode[K](r.Key)
		if err != nil {
			return err
		}
		return s.publishWindow(k, Windowed[K, int64]{key, r.Start, r.End, r.Value}, r.Key, r.End, at)
	}

	counts := completeCount(s, in.keyed, windowing.Windows(windows), output, reflect.TypeFor[Windowed[K, int64]]())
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
	s := beginAggregate(name, in.keyed, reflect.TypeFor[K](), add != nil)
	codec, collections := applyOptions[A](s, options)
	refuseCollections(s.job, name, len(collections))

	a := windowing.Aggregation[codecs.Pointer]{Codec: codec, Add: eraseAdd(add)}
	a.Output = func(k *call.Key, r windowing.Result[codecs.Pointer], at int64) error {
		key, err := keys.Decode[K](r.Key)
		if err != nil {
			return err
		}
		return s.publishWindow(k, Windowed[K, A]{key, r.Start, r.End, codecs.Value[A](r.Value)}, r.Key, r.End, at)
	}
	aggregates := completeAggregate(s, in.keyed, windowing.Windows(windows), a, reflect.TypeFor[T](), reflect.TypeFor[Windowed[K, A]]())
	return Stream[Windowed[K, A]]{untyped: aggregates}
}

// eraseAdd converts the user's add for package windowing, which holds each aggregate behind a pointer.
func eraseAdd[T, A any](add func(A, Event[T]) (A, error)) func(codecs.Pointer, windowing.Event) (codecs.Pointer, error) {
	return func(p codecs.Pointer, e windowing.Event) (codecs.Pointer, error) {
		sum, err := add(codecs.Value[A](p), Event[T]{coding.As[T](e.Value), e.Record.Key, utc(e.Time), e.Record.Headers})
		if err != nil {
			return p, err
		}
		return codecs.Assign(p, sum), nil
	}
}

// beginCount adds the step of a stream.Count.
func beginCount(name string, in keyed, key reflect.Type) *step {
	return newKeyedStep(in.usage.consume("Count"), name, definition.KindCount, key)
}

// completeCount connects a step from beginCount to its input, and returns its results. output must call
// publishWindow.
func completeCount(s *step, in keyed, windows windowing.Windows,
	output func(*call.Key, windowing.Result[int64], int64) error, result reflect.Type) untyped {
	newCount := func(windows windowing.Windows, _ definition.Format) (windowing.Operation, windowing.Fold, error) {
		return windowing.Count(windowing.Aggregation[int64]{Windows: windows, Output: output, Exact: s.expectsDelays()})
	}
	s.aggregateWindows(in.connect(s, false), windows, newCount)
	return results(s, s.job.newUsage("Count"), coding.Default(result))
}

// beginAggregate adds the step of a stream.Aggregate. The caller applies the options, which needs the type
// of the state, and then completes the step.
func beginAggregate(name string, in keyed, key reflect.Type, hasFunction bool) *step {
	j := in.usage.consume("Aggregate")
	j.require(hasFunction, "Aggregate "+name, "the function")
	return newKeyedStep(j, name, definition.KindAggregate, key)
}

// completeAggregate connects a step from beginAggregate to its input, and returns its results. The aggregation
// has a codec, Add, and an Output that calls publishWindow.
func completeAggregate(s *step, in keyed, windows windowing.Windows, a windowing.Aggregation[codecs.Pointer],
	eventType, result reflect.Type) untyped {
	if windows.AreSessions() && !s.InOrder {
		s.job.failf("step %q: AnyOrder: an event could connect two sessions, whose aggregates cannot be merged; remove the option", s.Name)
	}

	readers := in.connect(s, true)
	s.aggregateWindows(readers, windows, s.newAggregate(a, readers, eventType))
	return results(s, s.job.newUsage("Aggregate"), coding.Composite(result, s.stateCodec))
}

// newWindowsFunc returns an aggregation for windows that have their grace period.
type newWindowsFunc func(windowing.Windows, definition.Format) (windowing.Operation, windowing.Fold, error)

// newAggregate completes an aggregation that has a codec, Add and Output.
func (s *step) newAggregate(partial windowing.Aggregation[codecs.Pointer], readers map[string]reader, eventType reflect.Type) newWindowsFunc {
	partial.ImmutableEvents = codecs.ReferencesOf(eventType) == nil

	// To undo a failed add, the step reads the aggregate's earlier events again.
	partial.Reread = func(record *kgo.Record, at int64) (windowing.Event, error) {
		// The first add did not see the library's own headers either: those of a replay, and of a time that release 0.5 has moved.
		if redriveHeader(record) != nil || s.shiftOf(record) != 0 {
			record.Headers = userHeaders(record.Headers)
		}
		e, keep, err := readers[record.Topic](input{Record: record, at: utc(at)})
		if err == nil && !keep {
			err = errors.New("stream: a filter has dropped an event that it kept before")
		}
		return windowing.Event{Record: record, Time: at, Value: e.Value}, err
	}

	return func(windows windowing.Windows, format definition.Format) (windowing.Operation, windowing.Fold, error) {
		a := partial
		a.Windows = windows
		a.Exact = s.expectsDelays()
		// Aggregate refuses AnyOrder for sessions, and in time order an event can only extend the newest one.
		a.Merge = func(_, _ codecs.Pointer) codecs.Pointer {
			panic("stream: an event in time order has connected two sessions")
		}
		if format == definition.Format1 { // releases up to 0.5 can run such a job, and cannot read a window in a key's state
			return windowing.Aggregate(a)
		}
		return windowing.AggregateInState(a)
	}
}

// publishWindow emits a Windowed, whose records get the time at.
func (s *step) publishWindow(k *call.Key, result any, key []byte, end time.Time, at int64) error {
	if !s.windows.AreSessions() { // only the end of a session is inclusive
		end = end.Add(-time.Millisecond)
	}
	return s.publish(k, event{Value: result, Key: key, Time: end.UTC()}, arrival{}, utc(at))
}

// windowGraceError refuses windows that have a grace period of their own.
func (s *step) windowGraceError(windows windowing.Windows) error {
	remedy := "pass 0"
	if slices.ContainsFunc(s.origins.sources, func(o wording.Origin) bool { return o.DefaultWait > 0 }) {
		remedy += " and set Source.Wait, or set Source.Grace if all older events must be late"
	}
	return fmt.Errorf("windows %v: the grace period must be 0, because the source decides how long windows wait; %s", windows, remedy)
}

// aggregateWindows completes the step of a Count or Aggregate.
func (s *step) aggregateWindows(readers map[string]reader, windows windowing.Windows, newWindows newWindowsFunc) {
	s.windows = &windows
	s.resultDelay = windows.Gap()
	s.Windows = windows.String()
	if !s.InOrder { // otherwise the events wait for the grace period
		s.Windows = windows.WithGrace(s.grace()).String()
	}

	s.build = func(layout definition.Step, format definition.Format) (call.Spec, error) {
		op, fold, err := newWindows(windows.WithGrace(layout.TimerOffset()), format)
		if err != nil {
			return call.Spec{}, err
		}
		if windows != windows.WithGrace(0) {
			return call.Spec{}, s.windowGraceError(windows)
		}

		p := windowProgram(op)
		p.spec.KeepsValue = s.source == nil && !s.exposesLinkBytes
		p.spec.AlwaysEncodes = s.stateCodec.IsPlainInteger() && !windows.AreSessions()

		// Whether a delayed event is late for a session depends on the sessions that its key has closed.
		p.time.keepsClosed = windows.AreSessions() && s.expectsDelays()
		p.time.dependsOnOrder = windows.AreSessions()
		p.fold = s.readEvents(readers, foldIntoWindows(fold))
		return s.complete(p, layout)
	}
}

// foldIntoWindows returns the argument of readEvents for an aggregation.
func foldIntoWindows(fold windowing.Fold) eventFold {
	return func(_ context.Context, k *call.Key, record *kgo.Record, e event, _ arrival) error {
		return fold(k, windowing.Event{Record: record, Time: e.Time.UnixMilli(), Now: k.Now().UnixMilli(), Value: e.Value})
	}
}
