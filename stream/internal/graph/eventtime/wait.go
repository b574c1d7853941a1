package eventtime

import (
	"math"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/records/usertopic"
)

// This file decides where a job waits for events that are out of order. Only the steps that read a source do,
// because the time of their links includes that wait.

// dependsOnTime reports whether the step's own results are worth a wait that the user has not asked for. A
// fold of one input without timers closes nothing, and takes a delayed event after the others.
func dependsOnTime(s *graph.Step) bool {
	switch s.Kind {
	case definition.KindSource, definition.KindUpdatingCount, definition.KindUpdatingAggregate:
		return false
	case definition.KindFold:
		mergesInputs := s.InOrder && countEventInputs(s) > 1
		// A step with AnyOrder cannot store events. In one log, a wait would let them overtake the timers
		// that they otherwise follow.
		timersFollowLog := !s.InOrder && len(s.DirectInputs) == 1
		return mergesInputs || (s.HasTimer && !timersFollowLog)
	}
	return !definition.IsTableKind(s.Kind)
}

// countEventInputs returns how many inputs with event time the step would have if each Lookup before it were a Map.
func countEventInputs(s *graph.Step) int {
	n := len(s.DirectInputs)
	for _, sender := range s.Senders {
		switch {
		case sender.EmitsRows: // rows have no event time
		case sender.Kind == definition.KindLookup:
			n += countEventInputs(sender)
		default:
			n++
		}
	}
	return n
}

// linksNeedingWait returns the links of s that lead to a step which dependsOnTime, directly or not.
func linksNeedingWait(s *graph.Step) []string {
	waits := make(map[*graph.Step]bool)
	// Receivers come after their senders, so one pass backward is enough. No time passes through a table.
	for _, later := range slices.Backward(s.Job.Steps) {
		waits[later] = waits[later] || dependsOnTime(later)
		for _, sender := range later.Senders {
			waits[sender] = waits[sender] || (waits[later] && !sender.EmitsRows)
		}
	}
	return slices.DeleteFunc(slices.Clone(s.Links), func(link string) bool { return s.EmitsRows || !waits[s.Receivers[link].Step] })
}

// chooseInputWait decides how long the step waits for events that are out of order. The source's settings come first. Without
// them, the default wait applies only if this step or a later step depends on time.
func chooseInputWait(s *graph.Step) timing.Input {
	if s.Source == nil {
		return timing.Links()
	}

	waitingFor := func(delay timing.GraceOrWait) timing.Input { return timing.Sources(len(s.Inputs), delay) }
	noWait := waitingFor(nil)
	switch {
	case s.Source.HasArrivalTime: // no event is out of order
		return noWait
	case s.Source.Grace > 0:
		return waitingFor(timing.Grace(s.Source.Grace))
	case s.Source.Wait > 0:
		// Filtering out jumps in time makes results depend on the wall clock, which only an IdleTimeout has already accepted.
		return waitingFor(timing.Wait{Period: s.Source.Wait, FiltersJumps: s.Source.IdleTimeout > 0})
	}

	// The results of a bounded run must not depend on the wall clock, and its end ends the wait.
	defaultWait := timing.DefaultWait{Period: usertopic.DefaultWait, EndsOnWallClock: !s.Job.Config.Bounded}
	if dependsOnTime(s) {
		return waitingFor(defaultWait)
	}

	// From here on, the step waits only for the sake of later steps. A later step in time order must get a
	// fold's results in the order of their emission, so that fold has to sort its events.
	mustSort := s.InOrder && s.HasStableTieOrder
	keepsLogOrder := !mustSort && len(s.Inputs) == 1
	waitingLinks := linksNeedingWait(s)
	if keepsLogOrder && s.Kind == definition.KindFold { // with a wait, an AsOf would sort the fold's results, and keep an earlier state
		waitingLinks = slices.DeleteFunc(waitingLinks, func(link string) bool { return s.Receivers[link].IsAsOfTable })
	}

	switch {
	case len(waitingLinks) == 0:
		return noWait
	case keepsLogOrder: // the step folds at once, and only the time of those links waits
		return timing.OneSourceDelayingLinks(waitingLinks, defaultWait)
	}
	return waitingFor(defaultWait)
}

// LeadsToTimers reports whether the step is a fold with timers, or passes its time on to one.
func LeadsToTimers(s *graph.Step) bool {
	leads := make(map[*graph.Step]bool)
	for _, later := range slices.Backward(s.Job.Steps) { // receivers come after their senders
		leads[later] = leads[later] || later.HasTimer
		for _, sender := range later.Senders {
			leads[sender] = leads[sender] || (leads[later] && !sender.EmitsRows)
		}
	}
	return leads[s]
}

// LiveAge returns how old the step's newest event can be without a backlog, because earlier steps hold their
// results back.
func LiveAge(s *graph.Step) (age time.Duration) {
	delays := make(map[*graph.Step]time.Duration) // how far the time of a step's links can be behind the present
	for _, each := range s.Job.Steps {
		if each.EmitsRows { // rows have no event time
			continue
		}

		var inputDelay time.Duration
		if each.Source != nil {
			inputDelay = sumOfDelays(chooseInputWait(each).GraceOrWait(), each.Source.IdleTimeout)
		}
		for _, sender := range each.Senders {
			inputDelay = max(inputDelay, delays[sender])
		}
		delays[each] = sumOfDelays(inputDelay, each.ResultDelay)
	}

	for _, sender := range s.Senders {
		if sender.Kind != definition.KindSource { // a source holds back only its time, and not its events
			age = max(age, delays[sender])
		}
	}
	return age
}

// sumOfDelays stops at the longest duration instead of overflowing.
func sumOfDelays(delays ...time.Duration) (sum time.Duration) {
	for _, delay := range delays {
		sum += min(max(delay, 0), math.MaxInt64-sum)
	}
	return sum
}

// WaitsForTime reports whether some of the step's results come only when the time of all inputs advances.
func WaitsForTime(s *graph.Step) bool {
	switch s.Kind {
	case definition.KindSource, definition.KindUpdatingCount, definition.KindUpdatingAggregate:
		return false
	case definition.KindJoin:
		return s.InOrder || !s.IsInnerJoin() // only time shows that an event has no partner
	case definition.KindFold:
		// With a single source, each event advances the time itself, and the default wait ends on the wall clock.
		foldsWithoutLaterEvents := s.ReadsOneSource() && !s.Source.HasWaitOrGrace()
		return s.HasTimer || (s.InOrder && !foldsWithoutLaterEvents)
	}
	return !definition.IsTableKind(s.Kind)
}
