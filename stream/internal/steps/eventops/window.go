package eventops

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

func BeginCount(name string, in streams.Keyed, key reflect.Type) *graph.Step {
	return graph.NewKeyedStep(in.Usage.Consume("Count"), name, definition.KindCount, key)
}

// CompleteCount connects a step from BeginCount to its input, and returns its results. output must call
// PublishWindow.
func CompleteCount(s *graph.Step, in streams.Keyed, windows windowing.Windows,
	output func(*call.Key, windowing.Result[int64], int64) error, result reflect.Type) streams.Stream {
	newCount := func(windows windowing.Windows) (windowing.Operation, windowing.Fold, error) {
		isExact := eventtime.ExpectsDelayed(s) || windows.AreSliding() // even behind a Grace, a replayed event can miss some sliding windows
		return windowing.Count(windowing.Aggregation[int64]{Windows: windows, Output: output, Exact: isExact})
	}
	aggregateWindows(s, in.Connect(s, false), windows, newCount)
	return streams.Results(s, s.Job.NewUsage("Count"), coding.Default(result))
}

// BeginAggregate adds the step of a stream.Aggregate. The caller applies the options, which needs the type
// of the state, and then completes the step.
func BeginAggregate(name string, in streams.Keyed, key reflect.Type, hasFunction bool) *graph.Step {
	j := in.Usage.Consume("Aggregate")
	j.Require(hasFunction, "Aggregate "+name, "the function")
	return graph.NewKeyedStep(j, name, definition.KindAggregate, key)
}

// CompleteAggregate connects a step from BeginAggregate to its input, and returns its results. The aggregation
// has a codec, Add, and an Output that calls PublishWindow.
func CompleteAggregate(s *graph.Step, in streams.Keyed, windows windowing.Windows, a windowing.Aggregation[codecs.Pointer],
	eventType, result reflect.Type) streams.Stream {
	if windows.AreSessions() && !s.InOrder {
		s.Job.Failf("step %q: AnyOrder: an event could connect two sessions, whose aggregates cannot be merged; remove the option", s.Name)
	}

	if windows.AreSliding() {
		readers := connectSliding(s, in)
		aggregateWindows(s, readers, windows, newSlidingAggregate(s, a, readers))
	} else {
		readers := in.Connect(s, true)
		aggregateWindows(s, readers, windows, newAggregate(s, a, readers, eventType))
	}
	return streams.Results(s, s.Job.NewUsage("Aggregate"), coding.Composite(result, s.StateCodec))
}

// newAggregationFunc returns an aggregation for windows that have their grace period.
type newAggregationFunc func(windowing.Windows) (windowing.Operation, windowing.Fold, error)

// newAggregate completes an aggregation that has a codec, Add and Output.
func newAggregate(s *graph.Step, partial windowing.Aggregation[codecs.Pointer], readers map[string]untyped.Reader,
	eventType reflect.Type) newAggregationFunc {
	partial.ImmutableEvents = codecs.ReferencesOf(eventType) == nil

	// To undo a failed add, the step reads the aggregate's earlier events again.
	partial.Reread = func(record *kgo.Record, at int64) (windowing.Event, error) {
		// The first add did not see the library's own headers either: those of a replay, and of a shifted time.
		if eventtime.RedriveHeader(record) != nil || eventtime.LegacyTimeShift(s, record) != 0 {
			record.Headers = eventtime.UserHeaders(record.Headers)
		}
		e, keep, err := readers[record.Topic](untyped.Input{Record: record, EventTime: untyped.UTC(at)})
		if err == nil && !keep {
			err = errors.New("stream: a filter has dropped an event that it kept before")
		}
		return windowing.Event{Record: record, Time: at, Value: e.Value}, err
	}

	return func(windows windowing.Windows) (windowing.Operation, windowing.Fold, error) {
		a := partial
		a.Windows = windows
		a.Exact = eventtime.ExpectsDelayed(s)
		// Aggregate refuses AnyOrder for sessions, and in time order an event can only extend the newest one.
		a.Merge = func(_, _ codecs.Pointer) codecs.Pointer {
			panic("stream: an event in time order has connected two sessions")
		}
		return windowing.AggregateInState(a)
	}
}

// connectSliding connects an Aggregate with sliding windows through a link. The step stores its events and reads them for each
// window, as a join does. The link gives them a versioned encoding, and keeps the source's operations from running again.
func connectSliding(s *graph.Step, in streams.Keyed) map[string]untyped.Reader {
	if in.Partitioner != nil {
		s.Job.Failf("step %q: an Aggregate with sliding windows needs an internal topic; remove CoPartitioned", s.Name)
	} else {
		in.SkipsLink = false
	}
	return in.Connect(s, true)
}

// newSlidingAggregate is newAggregate for sliding windows, which are stored alike in all formats.
func newSlidingAggregate(s *graph.Step, partial windowing.Aggregation[codecs.Pointer], readers map[string]untyped.Reader) newAggregationFunc {
	partial.Reread = func(record *kgo.Record, at int64) (windowing.Event, error) {
		e, err := readStored(readers, record)
		return windowing.Event{Record: record, Time: at, Value: e.Value}, err
	}

	return func(windows windowing.Windows) (windowing.Operation, windowing.Fold, error) {
		a := partial
		a.Windows = windows
		a.InOrder = s.InOrder
		a.Exact = true
		return windowing.Aggregate(a)
	}
}

// PublishWindow emits a Windowed, whose records get the time at.
func PublishWindow(s *graph.Step, k *call.Key, result any, key []byte, end time.Time, at int64) error {
	endIsInclusive := s.FinalWindows.AreSessions() || s.FinalWindows.AreSliding()
	if !endIsInclusive {
		end = end.Add(-time.Millisecond)
	}
	return publish.Result(s, k, untyped.Event{Value: result, Key: key, Time: end.UTC()}, eventtime.Arrival{}, untyped.UTC(at))
}

// windowGraceError refuses windows that have a grace period of their own.
func windowGraceError(s *graph.Step, windows windowing.Windows) error {
	remedy := "pass 0"
	if slices.ContainsFunc(s.Upstream.Settings, func(o wording.SourceSettings) bool { return o.DefaultWait > 0 }) {
		remedy += " and set Source.Wait, or set Source.Grace if all older events must be late"
	}
	return fmt.Errorf("windows %v: the grace period must be 0, because the source decides how long windows wait; %s", windows, remedy)
}

// aggregateWindows completes the step of a Count or Aggregate.
func aggregateWindows(s *graph.Step, readers map[string]untyped.Reader, windows windowing.Windows, newAggregation newAggregationFunc) {
	s.FinalWindows = &windows
	s.ResultDelay = windows.Gap()
	s.SetWindows(windows.String())
	if !s.InOrder { // otherwise the events wait for the grace period
		s.SetWindows(windows.WithGrace(s.Grace()).String())
	}

	program.SetBuild(s, func(layout definition.Step) (program.Program, error) {
		op, fold, err := newAggregation(windows.WithGrace(layout.TimerOffset()))
		if err != nil {
			return program.Program{}, err
		}
		if windows != windows.WithGrace(0) {
			return program.Program{}, windowGraceError(s, windows)
		}

		p := program.ForWindows(op)
		p.KeepsValue = s.Source == nil && !s.ExposesLinkBytes
		p.AlwaysEncodes = s.StateCodec.IsPlainInteger() && !windows.AreSessions()

		// Whether a delayed event is late for a session depends on the sessions that its key has closed.
		p.Time.KeepsClosedState = windows.AreSessions() && eventtime.ExpectsDelayed(s)
		p.Time.DependsOnOrder = windows.AreSessions()

		foldEvent := program.FoldIntoWindows(fold)
		if windows.AreSliding() {
			foldEvent = foldIntoSlidingWindows(fold, layout.TimerOffset())
		}
		p.Fold = program.ReadEvents(s, readers, foldEvent)
		return p, nil
	})
}

// foldIntoSlidingWindows makes an event count in the windows that end at or after its ordering time. grace is that of the windows.
// The key's clock would not do, because after a longer Grace was deployed, it is behind the windows that have closed.
func foldIntoSlidingWindows(fold windowing.Fold, grace time.Duration) program.EventFold {
	return func(_ context.Context, k *call.Key, record *kgo.Record, e untyped.Event, a eventtime.Arrival) error {
		// A reset reopens the windows that the event has missed. Only an event that has counted in no window can be replayed into them.
		if a.CanBeReset {
			return eventtime.ErrLate
		}
		return fold(k, windowing.Event{Record: record, Time: e.Time.UnixMilli(), Now: a.OrderTime + grace.Milliseconds(), Value: e.Value})
	}
}
