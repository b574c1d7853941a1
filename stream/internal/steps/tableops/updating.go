package tableops

import (
	"cmp"
	"reflect"
	"time"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

// defaultUpdatingGrace applies to updating windows whose grace period is 0.
const defaultUpdatingGrace = 24 * time.Hour

func BeginUpdatingCount(name string, in streams.Keyed, key reflect.Type) *graph.Step {
	return graph.NewKeyedStep(in.Usage.Consume("UpdatingCount"), name, definition.KindUpdatingCount, key)
}

// BeginUpdatingAggregate adds the step of a stream.UpdatingAggregate. The caller applies the options, which
// needs the type of the state, and then completes the step.
func BeginUpdatingAggregate(name string, in streams.Keyed, key reflect.Type, hasFunction bool) *graph.Step {
	j := in.Usage.Consume("UpdatingAggregate")
	j.Require(hasFunction, "UpdatingAggregate "+name, "the function add")
	return graph.NewKeyedStep(j, name, definition.KindUpdatingAggregate, key)
}

// UpdatingStep builds the step of an UpdatingCount or UpdatingAggregate.
type UpdatingStep struct {
	Step    *graph.Step
	Windows windowing.Windows
	RowKey  func(encodedKey string, start, end time.Time) (any, error)
}

//go:noinline
func (u UpdatingStep) Count(in streams.Keyed) {
	u.complete(in, false, windowing.QueryCounts(u.Windows), func() (windowing.Operation, windowing.Fold, error) {
		return windowing.Count(emittingRows(u, windowing.Aggregation[int64]{}, func(n int64) any { return n }))
	})
}

// Aggregate takes an aggregation that has a codec, Add and Merge.
//
//go:noinline
func (u UpdatingStep) Aggregate(in streams.Keyed, partial windowing.Aggregation[codecs.Pointer], eventType reflect.Type,
	valueOf func(codecs.Pointer) any) {
	s := u.Step
	if partial.Merge == nil && u.Windows.AreSessions() {
		s.Job.Failf("step %q: merge is nil, but a delayed event can connect two sessions; pass a function that combines their aggregates", s.Name)
	}

	u.complete(in, true, windowing.QueryAggregates(u.Windows, partial.Codec, valueOf), func() (windowing.Operation, windowing.Fold, error) {
		a := emittingRows(u, partial, valueOf)
		a.ImmutableEvents = codecs.ReferencesOf(eventType) == nil
		a.OutputOnlyReads = !s.HasRowsStream() && !s.MapsRows // no function of the user's gets the aggregates
		return windowing.Aggregate(a)
	})
}

// complete connects the step, and gives it its spec.
func (u UpdatingStep) complete(in streams.Keyed, withValues bool, query windowing.TableQuery,
	newWindows func() (windowing.Operation, windowing.Fold, error)) {
	s := u.Step
	s.SetWindows(u.Windows.WithGrace(0).String())
	readers := in.Connect(s, withValues)
	if u.Windows.Expires() {
		s.Expiring = &graph.ExpiringWindows{TableQuery: query, RowKey: u.RowKey}
	}

	grace := cmp.Or(u.Windows.Grace(), defaultUpdatingGrace)
	if grace < 0 || grace%time.Millisecond != 0 {
		s.Job.Failf("step %q: grace period %v: must be whole milliseconds, and not negative; pass 0 for a day", s.Name, grace)
	}

	if grace < eventtime.LongGrace {
		s.DropPeriod = u.Windows.EndPeriod(grace)
	}

	program.SetBuild(s, func(definition.Step) (program.Program, error) {
		op, fold, err := newWindows()
		if err != nil {
			return program.Program{}, err
		}

		p := program.ForWindows(op)
		p.FoldPromises = foldsKeyBatches
		p.Time = eventtime.Needs{StateRetention: grace} // the rows of a table have no time, and so no link delay
		p.Fold = program.ReadEvents(s, readers, program.FoldIntoWindows(fold))
		return p, nil
	})
}

func emittingRows[A any](u UpdatingStep, a windowing.Aggregation[A], valueOf func(A) any) windowing.Aggregation[A] {
	emit := func(k *call.Key, r windowing.Result[A], kind rows.Kind, value any) error {
		key, err := u.RowKey(k.KeyString(), r.Start, r.End)
		if err != nil {
			return err
		}
		return publish.Row(u.Step, k, untyped.Row{Kind: kind, TypedKey: key, Value: value})
	}

	a.Windows = u.Windows.WithGrace(0) // the step's clock stays behind instead, so nothing stored depends on the grace period
	a.Emit = windowing.Updates
	a.Exact = true
	a.Output = func(k *call.Key, r windowing.Result[A], _ int64) error {
		if r.Retracted {
			return emit(k, r, rows.Deleted, nil)
		}
		return emit(k, r, rows.Present, valueOf(r.Value))
	}
	a.Dropped = func(k *call.Key, r windowing.Result[A], _ int64) error { return emit(k, r, u.droppedKind(k), nil) }
	return a
}

// droppedKind says what becomes of a dropped window's row. Deleting it leaves the table with exactly the stored
// windows. A final row keeps its value, and a Regroup can forget it.
func (u UpdatingStep) droppedKind(k *call.Key) rows.Kind {
	// In a bounded run, time can pass where a live run's would not, long before the step's own time ends: a
	// source partition that has ended holds nothing back, and the last timers of earlier steps advance it too.
	isBounded := u.Step.Job.Config.Bounded || k.TimeHasEnded()
	if u.Windows.Expires() && !isBounded {
		return rows.Deleted
	}
	return rows.Final
}
