package eventtime

import (
	"time"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/eventtime/arrival"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/graph"
)

// This file has the rule of lateness: an event counts at its event time, unless its step has closed what it would change.
//
// An event that is behind its partition by more than the wait is delayed. Its ordering time is then the earliest
// time that the steps have not yet passed, and the steps process the event at that time instead of its event time.
// Both times travel in the links, so a sender knows what its receivers have closed. Times are Unix milliseconds.
//
// An event can be found late by five checks, in this order. The checks cannot be merged, because the later
// checks need a key's state, which only that key's call may read.
//
//  1. Its sender asks isLate of each receiver, in LateLinks, and reports the event instead of writing it to
//     that link.
//  2. The receiver's dispatcher finds it behind the cutoff, and asks the same function through acceptsDelayed.
//     call.Spec.tooLateToWait only acts on that decision, and only in a flow.
//  3. Before a delayed row of an AsOf is stored, call.Call.isSuperseded looks for a newer one of its key.
//     Such a row is both delayed and late.
//  4. When its turn has come, program.foldRecord asks WindowHasClosed again, because a stored event may have
//     been accepted by other rules or settings.
//  5. The operation's fold returns ErrLate: for a closed session, a join's partner that is gone, a replaced
//     row of an AsOf, or a replayed event that a Latest cannot order. Updating windows judge by their expiry
//     clock, and return windowing.ErrPartlyClosed if only some have been dropped.
//
// Checks 1, 2 and 4 let an event pass if one of its sliding windows is open. The fold counts it there, and returns
// windowing.MissedWindows. Its sender has usually written the late record already; see publish.PartlyLateLinks.
// The fold returns ErrLate instead if the ordering time is in the future, so that the event can be replayed after a reset.

// Arrival describes an event as it reaches a step. The zero value is not delayed.
type Arrival struct {
	EventTime, OrderTime int64
	LinkOrderTime        int64  // the ordering time of its results; see call.Times
	CanBeReset           bool   // it is delayed, and its ordering time is in the future
	Redriven             bool   // an operator has replayed it
	Sequence             string // see format.StreamSequence
	TimeRange            arrival.Range
}

// IsDelayed reports whether the event was delayed beyond the wait, so that the step has already passed its
// time.
func (a Arrival) IsDelayed() bool { return a.EventTime < a.OrderTime }

// timerTolerance is how far an event may be behind a fold with timers. The job cannot know what those have closed.
const timerTolerance = time.Minute

// isLate reports whether the step has closed what an event would change. Where that depends on the key's
// state, it returns false, and the step's fold returns ErrLate: for a closed session, a deleted or unmatched
// partner, or a replaced row. It also does so for updating windows, because only their step knows which it
// has dropped.
func isLate(in *graph.StepInput, a Arrival) bool {
	switch s := in.Step; {
	case !a.IsDelayed(), s.Kind == definition.KindSource, in.IsAsOfTable: // a source's step closes nothing, and an AsOf judges a row by its key's state
		return false
	case in.HasGrace && !a.Redriven: // Grace would make the replay of a late event late again
		return true
	case a.CanBeReset && s.FinalWindows != nil && s.FinalWindows.AreSliding(): // it must stay replayable into all its windows
		return true
	case s.HasTimer:
		return a.OrderTime-a.EventTime > timerTolerance.Milliseconds() && !a.Redriven
	default:
		return WindowHasClosed(s, a)
	}
}

// WindowHasClosed is the part of isLate that applies to a count or aggregate.
func WindowHasClosed(s *graph.Step, a Arrival) bool {
	switch {
	case s.FinalWindows == nil, !a.IsDelayed():
		return false
	case s.FinalWindows.AreSessions():
		return !ExpectsDelayed(s) // it has not kept track of its closed sessions
	default:
		return s.FinalWindows.RefuseEvent(a.EventTime, a.OrderTime)
	}
}

// ErrLate makes a fold report its event as late. The fold must have changed nothing.
var ErrLate = windowing.ErrClosed

// ExpectsDelayed reports whether delayed events can reach the step other than by an operator's replay. They
// can if a source upstream has no Grace. The step must then remember more of what it has closed.
func ExpectsDelayed(s *graph.Step) bool { return s.Upstream.AnyWithoutGrace }

// storesDelayed is for a step that judges a delayed event by its key's state. It reports whether the step should
// store the event until the earlier events of all inputs have arrived, so that every replay decides alike. Only
// Source.Wait promises that, because the default wait also ends on the wall clock.
func storesDelayed(s *graph.Step, layout definition.Step) bool {
	orderOfInputsVaries := !layout.InOrder && len(s.DirectInputs) != 1
	return s.Upstream.AnyWithWait && orderOfInputsVaries && layout.TimerOffset() == 0
}

// LateLinks returns the links of s for whose steps an event or result is late.
func LateLinks(s *graph.Step, a Arrival) (links []string) {
	a.OrderTime = a.LinkOrderTime // the receivers see only its ordering time in the link
	if !a.IsDelayed() {
		return nil
	}

	for _, link := range s.Links {
		if isLate(s.Receivers[link], a) {
			links = append(links, link)
		}
	}
	return links
}

// DeletionRetention is how long a Latest or AsOf remembers a deletion, in event time.
const DeletionRetention = 24 * time.Hour
