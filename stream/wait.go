package stream

import (
	"math"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/engine/timing"
	"github.com/kafkafence/persistence/stream/internal/definition"
)

// This file decides where a job waits for events that are out of order. Only the steps that read a source do, because the time
// of their links includes that wait.

// defaultWait applies to a source with neither Wait nor Grace.
const defaultWait = 5 * time.Second

// dependsOnTime reports whether the step's own results are worth a wait that the user has not asked for. A fold of one input
// without timers closes nothing, and takes a delayed event after the others.
func (s *step) dependsOnTime() bool {
	switch s.Kind {
	case definition.KindSource, definition.KindUpdatingCount, definition.KindUpdatingAggregate:
		return false
	case definition.KindFold:
		mergesInputs := s.InOrder && s.countEventInputs() > 1
		// A step with AnyOrder cannot store events. In one log, a wait would let them overtake the timers that they otherwise follow.
		timersFollowLog := !s.InOrder && len(s.direct) == 1
		return mergesInputs || (s.hasTimer && !timersFollowLog)
	}
	return !definition.IsTableKind(s.Kind)
}

// countEventInputs returns how many inputs with event time the step would have if each Lookup before it were a Map.
func (s *step) countEventInputs() int {
	n := len(s.direct)
	for _, sender := range s.senders {
		switch {
		case sender.EmitsRows: // rows have no event time
		case sender.Kind == definition.KindLookup:
			n += sender.countEventInputs()
		default:
			n++
		}
	}
	return n
}

// waitingLinks returns the links of s that lead to a step which dependsOnTime, directly or not.
func (s *step) waitingLinks() []string {
	waits := make(map[*step]bool)
	// Receivers come after their senders, so one pass backward is enough. No time passes through a table.
	for _, later := range slices.Backward(s.job.steps) {
		waits[later] = waits[later] || later.dependsOnTime()
		for _, sender := range later.senders {
			waits[sender] = waits[sender] || (waits[later] && !sender.EmitsRows)
		}
	}
	return slices.DeleteFunc(slices.Clone(s.Links), func(link string) bool { return s.EmitsRows || !waits[s.receivers[link].step] })
}

// timeInput returns where the step's events come from, and how long it waits for them.
func (s *step) timeInput() timing.Input {
	if s.source == nil {
		return timing.Links()
	}

	ignoresFuture := s.hidesPartitionsFromUpdatingWindows()
	waitingFor := func(delay timing.Delay) timing.Input { return timing.Sources(len(s.Inputs), delay, ignoresFuture) }
	switch {
	case s.source.hasArrivalTime: // no event is out of order
		return waitingFor(nil)
	case s.source.grace > 0:
		return waitingFor(timing.Grace(s.source.grace))
	case s.source.wait > 0:
		// Doubting jumps makes results depend on the wall clock, which only an IdleTimeout has already accepted.
		return waitingFor(timing.Wait{Period: s.source.wait, DoubtsJumps: s.source.idleTimeout > 0})
	}

	// The results of a bounded run must not depend on the wall clock, and its end ends the wait.
	wait := timing.DefaultWait{Period: defaultWait, EndsOnWallClock: !s.job.config.Bounded}
	if s.dependsOnTime() {
		return waitingFor(wait)
	}

	// From here on, the step waits only for the sake of later steps. One in time order must get a fold's results in the order of
	// their emission, so that fold has to sort its events.
	mustSort := s.InOrder && s.tiesFixed
	keepsLogOrder := !mustSort && len(s.Inputs) == 1
	links := s.waitingLinks()
	if keepsLogOrder && s.Kind == definition.KindFold { // a table would sort its results, and so keep an earlier state
		links = slices.DeleteFunc(links, func(link string) bool { return s.receivers[link].isTable })
	}

	switch {
	case len(links) == 0:
		return waitingFor(nil)
	case keepsLogOrder:
		return timing.OneLogDelaying(links, wait, ignoresFuture)
	}
	return waitingFor(wait)
}

// hidesPartitionsFromUpdatingWindows reports whether the time of s reaches updating windows through a step that announces only the
// lowest time of several partitions. The windows then cannot see that one of those is in the future, and no longer holds them open.
func (s *step) hidesPartitionsFromUpdatingWindows() bool {
	leadsToWindows := make(map[*step]bool)
	isHidden := make(map[*step]bool)
	// Receivers come after their senders, so one pass backward is enough. A sender is hidden if a step lies between it and the windows.
	for _, later := range slices.Backward(s.job.steps) {
		for _, sender := range later.senders {
			if !sender.EmitsRows {
				leadsToWindows[sender] = leadsToWindows[sender] || leadsToWindows[later] || later.hasUpdatingWindows()
				isHidden[sender] = isHidden[sender] || leadsToWindows[later]
			}
		}
	}
	return isHidden[s] || (leadsToWindows[s] && len(s.Inputs) > 1) // with several sources, s itself announces only their lowest time
}

// leadsToTimers reports whether the step is a fold with timers, or passes its time on to one.
func (s *step) leadsToTimers() bool {
	leads := make(map[*step]bool)
	for _, later := range slices.Backward(s.job.steps) { // receivers come after their senders
		leads[later] = leads[later] || later.hasTimer
		for _, sender := range later.senders {
			leads[sender] = leads[sender] || (leads[later] && !sender.EmitsRows)
		}
	}
	return leads[s]
}

// liveAge returns how old the step's newest event can be without a backlog, because earlier steps hold their results back.
func (s *step) liveAge() (age time.Duration) {
	delays := make(map[*step]time.Duration) // how far the time of a step's links can be behind the present
	for _, each := range s.job.steps {
		if each.EmitsRows { // rows have no event time
			continue
		}

		var inputDelay time.Duration
		if each.source != nil {
			inputDelay = sumOfDelays(each.timeInput().Delay(), each.source.idleTimeout)
		}
		for _, sender := range each.senders {
			inputDelay = max(inputDelay, delays[sender])
		}
		delays[each] = sumOfDelays(inputDelay, each.resultDelay)
	}

	for _, sender := range s.senders {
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
