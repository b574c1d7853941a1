package eventops

import (
	"context"
	"fmt"
	"reflect"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

// FoldStep is what the calls of a fold share.
type FoldStep struct {
	*graph.Step
	// TimerDelay is added to the stored timers. It makes them wait for the grace period if neither a link nor
	// the time order does.
	TimerDelay time.Duration
	pastExpiry pastExpiry
}

// Emit publishes a result of the fold. The result has the time of the event or timer that has caused it.
func (s *FoldStep) Emit(k *call.Key, result untyped.Event, cause eventtime.Arrival) error {
	result.Time = untyped.UTC(cause.EventTime)
	return publish.Result(s.Step, k, result, cause, result.Time)
}

// FoldFuncs has the arguments of Fold without their types.
type FoldFuncs struct {
	Codec       codecs.Untyped
	Collections []call.Collection
	Fold        func(context.Context, *FoldStep, *call.Key, eventtime.Arrival, untyped.Event) error
	Timer       func(_ context.Context, _ *FoldStep, _ *call.Key, _ eventtime.Arrival, name string) error // may be nil
}

// BeginFold adds the step of a stream.Fold. The caller applies the options, which needs the type
// of the state, and then completes the step.
func BeginFold(name string, in streams.Keyed, key reflect.Type, hasFunction bool) *graph.Step {
	j := in.Usage.Consume("Fold")
	j.Require(hasFunction, "Fold "+name, "the function")
	return graph.NewKeyedStep(j, name, definition.KindFold, key)
}

// CompleteFold connects a step from BeginFold to its input, and returns its results.
func CompleteFold(s *graph.Step, in streams.Keyed, f FoldFuncs, result reflect.Type) streams.Stream {
	setFold(s, connectFold(s, in, f.Timer != nil), f)
	return streams.Results(s, s.Job.NewUsage("Fold"), coding.Derive(result, in.Codec, s.StateCodec))
}

func setFold(s *graph.Step, readers map[string]untyped.Reader, f FoldFuncs) {
	s.HasTimer = f.Timer != nil
	if s.ReadsOnlyRows() { // rows have no event time to sort by
		s.AllowAnyOrder()
	}
	if s.Workers > 0 && s.InOrder {
		s.Job.Failf("step %q: Workers: add AnyOrder, or a quiet partition would hold up all calls; each key still gets its events in the "+
			"order of their arrival", s.Name)
	}

	// The events do not wait for the grace period, so the timers must. The definition keeps that period in
	// Windows, and TimerOffset reads it from there, so that stored timers keep their meaning when
	// Source.Grace changes.
	if !s.InOrder && s.Grace() > 0 {
		s.SetWindows(fmt.Sprintf("grace(%v)", s.Grace()))
	}

	program.SetBuild(s, func(layout definition.Step) (program.Program, error) {
		shared := &FoldStep{Step: s}
		if !layout.InOrder {
			shared.TimerDelay = layout.TimerOffset()
		}

		p := program.Program{Codec: f.Codec, Collections: f.Collections, Time: eventtime.Needs{LinkDelay: shared.TimerDelay}}
		if f.Timer != nil {
			p.Timer = func(ctx context.Context, k *call.Key, name string) error {
				// The stored timer includes the delay, which the user's function must not see.
				due := k.EventTime().Add(-shared.TimerDelay).UnixMilli()
				err := f.Timer(ctx, shared, k, eventtime.Arrival{EventTime: due, OrderTime: due}, name)
				shared.logPastExpiry(ctx)
				return err
			}
		}

		foldEvent := program.ReadEvents(s, readers, func(ctx context.Context, k *call.Key, _ *kgo.Record, e untyped.Event, a eventtime.Arrival) error {
			if s.HasTimer && s.Upstream.AnyWithArrivalTime { // a deadline must not count from an estimate that may be too early
				a.OrderTime = k.ArrivedBy(a.TimeRange)
			}
			return f.Fold(ctx, shared, k, a, e)
		})
		p.Fold = func(ctx context.Context, k *call.Key, record *kgo.Record, a eventtime.Arrival) error {
			err := foldEvent(ctx, k, record, a)
			shared.logPastExpiry(ctx)
			return err
		}
		return p, nil
	})
}
