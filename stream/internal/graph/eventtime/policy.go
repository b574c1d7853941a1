package eventtime

import (
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/stream/internal/graph"
)

// This file builds the timing.Policy of a step. wait.go decides on the delay of its input.

// Needs is what an operation says about time. The rest follows from the step's inputs and its stored layout.
type Needs struct {
	LinkDelay time.Duration // how far its results can be behind its clock

	KeepsClosedState bool // see timing.Immediate
	// DependsOnOrder says that its fold judges a delayed event by a key's state, so the order of the inputs can change
	// the results. It requires KeepsClosedState wherever events can be delayed.
	DependsOnOrder bool

	StateRetention time.Duration // if it is set, the operation's timers only drop state; see timing.Expiring
}

// Policy returns the step's treatment of time. layout is that of graph.Step.Build.
func Policy(s *graph.Step, needs Needs, layout definition.Step) (timing.Policy, error) {
	if s.ReadsOnlyRows() {
		return timing.Rows(s.ReadsOneSource()), nil
	}

	// A step without links gets no link delay, which would keep a step with one source from folding at once.
	var linkDelay time.Duration
	if len(s.Links) > 0 {
		linkDelay = needs.LinkDelay
	}
	accepts := func(record *kgo.Record, eventTime, orderTime int64) bool {
		return acceptsDelayed(s, record, eventTime, orderTime)
	}
	return timing.Step(chooseInputWait(s), chooseMode(s, needs, layout), linkDelay, accepts)
}

// chooseMode chooses when the step folds an event: at once, or when its time has come. layout can differ from the
// step after a deploy.
func chooseMode(s *graph.Step, needs Needs, layout definition.Step) timing.Mode {
	switch {
	case needs.StateRetention > 0:
		return timing.Expiring{Keep: needs.StateRetention}
	case layout.InOrder:
		// The layout stays in order after the user has added AnyOrder. A join goes on sorting, because its
		// order is not the user's choice.
		isDraining := !s.InOrder && s.Kind != definition.KindJoin
		return timing.Sorted{Draining: isDraining, MayFollowLog: !s.HasStableTieOrder, KeepsClosedState: needs.KeepsClosedState}
	case needs.DependsOnOrder && storesDelayed(s, layout): // only delayed events wait, so that replays agree on them
		return timing.StoresDelayed{}
	case s.Kind == definition.KindSource: // it has no timers, and its link delay already holds the time back by the grace period
		return timing.Immediate{InTimers: s.Grace()}
	}
	return timing.Immediate{InTimers: layout.TimerOffset(), KeepsClosedState: needs.KeepsClosedState}
}

// KeepsDeadlines reports whether the step is a fold with timers downstream of Source.ArrivalTime, or passes single
// events on to one. Keeping a deadline moves all earlier events of the key, so no source may have event times of
// its own.
func KeepsDeadlines(s *graph.Step) bool {
	passesEvents := s.Kind == definition.KindSource || s.Kind == definition.KindFold || s.Kind == definition.KindLookup || s.Kind == definition.KindAsOf
	hasOnlyArrivalTime := s.Upstream.AnyWithArrivalTime && !s.Upstream.AnyWithoutArrivalTime
	if !hasOnlyArrivalTime || !passesEvents || s.EmitsRows {
		return false
	}
	return s.HasTimer || slices.ContainsFunc(s.Links, func(link string) bool { return KeepsDeadlines(s.Receivers[link].Step) })
}

// acceptsDelayed reports whether the step takes a delayed event instead of finding it late. A record for other steps is
// not accepted, so that it is skipped at once instead of being stored.
func acceptsDelayed(s *graph.Step, record *kgo.Record, eventTime, orderTime int64) bool {
	a := Arrival{EventTime: eventTime, OrderTime: orderTime, Redriven: RedriveHeader(record) != nil}
	return !IsForOtherSteps(s, record) && !isLate(s.InputsByTopic[record.Topic], a)
}
