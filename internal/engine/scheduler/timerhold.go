package scheduler

import (
	"cmp"
	"math"

	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/format"
)

// timerHold keeps the wall-clock timers that a takeover has recovered from overtaking the backlog, which may cancel them.
//
// Say a timer is due at 10:01:00, the owner crashes at 10:00:30, and the next owner starts at 10:05:00. The recovered timers then
// have a clock of their own, which is paused at 10:00:30 until the backlog has been processed. So an event of 10:00:50 can still
// cancel the timer. An event of 10:02:00 cannot: the timer fires before it, if both have the same key. The timestamps of other keys
// release no timer, because one producer with a fast clock would release all of them.
//
// Say the previous owner had 500 events left when it crashed. It was lagging, and would not have waited for those either. The clock
// runs while they are folded, so a lagging service's timers are late only by the downtime and lagAllowance.
//
// If the partition moves again at 10:06:00, the third owner continues the hold. It cannot tell which of the timers that are due after
// 10:05:00 the second owner has set. Such a timer may have to flush a busy key, so it waits for at most one event of its key.
type timerHold struct {
	isActive  bool  // the timer index separates the recovered timers from the new ones
	isWaiting bool  // when the last call was chosen, an event of the backlog could still begin or arrive
	end       int64 // the position of the backlog's last event; math.MaxInt64 until that event is offered
	endedAt   int64 // when isWaiting first became false; 0 until then

	previous     format.TimerClock // what the previous owner has committed
	firstEventAt int64             // when this owner's first event began; 0 until then
	events       int64             // the number of events that have begun
	timeOnLag    int64             // the milliseconds spent on events that were waiting at the stop
	lagEventTime int64             // when the latest event began, if it was such an event; otherwise 0
}

// lagAllowance is the time in milliseconds for the old events that any takeover can find: those that were in flight at the stop.
// Only an owner that needs longer for them counts as lagging.
const lagAllowance = 5000

// clock returns the time up to which recovered timers are due.
func (h *timerHold) clock(wall int64) int64 {
	if !h.isWaiting {
		return wall
	}
	return min(h.previous.At+max(h.timeOnLag-lagAllowance, 0), wall)
}

// noteEvent counts the time between two consecutive events that were waiting at the stop. Their number alone would not do,
// because after a crash in a catch-up it includes the events of the first downtime.
func (h *timerHold) noteEvent(written, wall int64) {
	h.firstEventAt = cmp.Or(h.firstEventAt, wall)
	h.events++
	wasWaiting := h.events <= h.previous.Lag && written < h.previous.At
	if !wasWaiting {
		h.lagEventTime = 0
		return
	}
	if h.lagEventTime > 0 {
		h.timeOnLag += max(wall-h.lagEventTime, 0)
	}
	h.lagEventTime = wall
}

// HoldTimers makes the present timers wait for the events that are offered until EndBacklog. It requires the wall clock, and no call
// may have run yet.
func (sched *Scheduler) HoldTimers(previous format.TimerClock) {
	sched.hold = timerHold{isActive: true, isWaiting: true, previous: previous, end: math.MaxInt64}
	sched.Store.Timers.SeparateNew()
}

// EndBacklog says that held timers need not wait for events that are offered later. Only the first call counts.
func (sched *Scheduler) EndBacklog() {
	sched.hold.end = min(sched.hold.end, sched.inbox.lastOffered.Offset)
}

// chooseDuringHold is given the next event, if any, and replaces it with a timer that must go first. Unless that choice is final, it
// sets next.now to the time up to which the recovered timers are due.
func (sched *Scheduler) chooseDuringHold(next *choice) (isFinal bool) {
	hold := &sched.hold
	timers := &sched.Store.Timers
	wall := next.now
	isEvent := next.kind == eventCall

	// The parked events of a busy key hold no other key's timers back. They are next as soon as their key is free.
	isBacklogNext := isEvent && next.event.Position.Offset <= hold.end
	hold.isWaiting = isBacklogNext || !sched.Status().HasBacklogEnded()
	if !hold.isWaiting {
		hold.endedAt = cmp.Or(hold.endedAt, wall)
		if timers.Earliest() > hold.endedAt && sched.inbox.firstPosition().Offset > hold.end {
			hold.isActive = false
			timers.MergeNew()
			return isEvent && sched.lastWasTimer
		}
	}

	if isEvent && next.entry != nil {
		due := next.entry.Scheduled.RecoveredDue()
		if due <= wall && sched.firesBeforeEvent(next, due) {
			sched.chooseTimer(next, string(next.event.Key), due)
			return true
		}
	}

	if isEvent && sched.lastWasTimer {
		return true // it is the event's turn
	}

	next.now = hold.clock(wall)
	key, due := timers.PeekNew()
	isRecoveredFirst := timers.Earliest() <= min(next.now, due)
	if due <= wall && !isRecoveredFirst {
		sched.chooseTimer(next, key, due)
		return true
	}
	return false
}

// firesBeforeEvent reports whether a recovered timer that is due must go before the chosen event of its key.
func (sched *Scheduler) firesBeforeEvent(next *choice, due int64) bool {
	if cameTooLate := next.event.Event.Timestamp.UnixMilli() >= due; cameTooLate {
		return true
	}

	hold := &sched.hold
	mayBeFromCatchUp := hold.previous.HeldSince > 0 && due >= hold.previous.HeldSince
	isCatchUpLong := hold.firstEventAt > 0 && next.now-hold.firstEventAt >= lagAllowance
	if !mayBeFromCatchUp || !isCatchUpLong {
		return false
	}

	input := next.event.Source.Input
	firstOfOwnership := keystate.InputOffset{Input: input, Offset: max(sched.Store.Inputs.All[input].Resume, 0)}
	return sched.Store.Contains(next.entry, firstOfOwnership)
}

// timerClockSample is a reading of the recovered timers' clock that waits for the events before it to commit.
type timerClockSample struct {
	clock     int64
	lastBegun int64 // no event after this position had begun
}

// CommittedTimerClock returns the time from which the next owner's held timers continue, or 0 if there is no news. It is a time that
// the clock had reached before any uncommitted event began. So no event that is replayed can have canceled a timer that was due by then.
func (sched *Scheduler) CommittedTimerClock(wall int64) (clock int64) {
	if sched.offset.committed < sched.clockSample.lastBegun {
		return 0
	}

	clock = sched.clockSample.clock
	sched.clockSample = timerClockSample{clock: sched.hold.clock(wall), lastBegun: sched.inbox.lastOffered.Offset}
	if len(sched.inbox.offers) > 0 {
		sched.clockSample.lastBegun = sched.inbox.firstOffer()[0].Position.Offset - 1
	}
	return clock
}

// HoldsTimers reports whether recovered timers are waiting for the backlog, and whether one of them is due.
func (s Status) HoldsTimers(wall int64) (isWaiting, isDue bool) {
	return s.sched.hold.isWaiting && !s.sched.stopped, s.sched.Store.Timers.Earliest() <= wall
}

// HasBacklogEnded reports whether Scheduler.EndBacklog has been called.
func (s Status) HasBacklogEnded() bool { return s.sched.hold.end != math.MaxInt64 }

// HasOverdueRecoveredTimers reports whether a hold has yet to end. It does once the timers that have waited have fired.
func (s Status) HasOverdueRecoveredTimers() bool { return s.sched.hold.isActive && !s.sched.stopped }
