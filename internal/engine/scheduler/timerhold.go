package scheduler

import (
	"cmp"
	"math"
	"slices"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/format"
)

// After downtime, many wall-clock timers are overdue, and the events that would have canceled them are still unread. So the timers
// that a takeover has recovered get a clock of their own, which is paused until the backlog has been processed.
//
// The invariant is that a recovered timer does not overtake an event of its key that was written before the timer was due, however
// long the events of the downtime take. The duration of a catch-up says nothing about a service that had stayed up: other partitions
// compete for the workers, members are missing, and inputs are merged in another order. There are two exceptions:
//
//   - The clock runs during the lag, which is the events that were already waiting at the stop. No downtime has delayed those.
//   - A timer fires if its key's state would otherwise outgrow a record; see stategrowth.go.
//
// Owners that do not finish the backlog change nothing about the invariant, but their progress adds up: once the events that existed
// at their first takeover have committed, no timer that was due by then waits any more. The same then holds for the takeover of the
// owner that has committed them.
//
// Say each event cancels its key's timer. The timers of ann and bob are due at 10:01:00, and that of dee at 10:03:00. The owner
// commits the time 10:00:30 and crashes. The next owner starts at 10:05:00, and would fire all three timers before its first poll.
// With the hold, their clock stays at 10:00:30 until the backlog of offsets 70 to 72 has been processed:
//
//	offset   key   written    what happens
//	70       cy    10:04:00   the event is folded, and no timer fires
//	71       ann   10:00:50   the event was written before 10:01:00, and cancels ann's timer
//	72       bob   10:02:00   the event was written after 10:01:00, so bob's timer fires first
//	end                       the clock moves to the wall clock, and dee's timer fires
//
// The timestamp of cy releases no timer of another key, because one producer with a fast clock would release all of them. Timers
// that the new owner sets are not held.
//
// Say instead that the previous owner knew of offsets up to 569 when it crashed, and that each event takes 20 ms. Its timers would not
// have waited for that lag of 500 events, which takes 500 * 20 ms = 10 s. So the clock runs while the lag is folded, after a lagAllowance
// of 5 s. A timer that was due at 10:00:32 had 2 s left, and fires 5 s + 2 s after the start, at 10:05:07. At the end of the lag, the clock
// pauses at 10:00:30 + 10 s - 5 s = 10:00:35. Ann's timer of 10:01:00 therefore waits for the events from offset 570 on.
//
// Say instead that the backlog takes an hour, and that eve has a timer at 10:30:00. At 10:05:02, a fold sets a timer of 15 s to flush
// fay, which is due at 10:05:17. A second later the partition moves, with the clock still at 10:00:30. The third owner continues the
// hold, but a snapshot does not say when its timers were set. As a recovered timer, fay's would wait for the rest of the hour.
//
// To avoid that, the second owner has committed a gap in which no older timer is due. The gap begins at its takeover, 10:05:00, and
// ends at the first recovered timer after the takeover, which is eve's at 10:30:00. Fay's timer is in the gap, so it was set at
// 10:05:00 or later, for at most 10:05:17 - 10:05:00 = 17 s. The third owner therefore fires it 17 s after beginning its first event
// (see isDueInGap). A timer that is due at 10:30:00 or later may be an old one like eve's, so it follows the held clock even if the
// second owner has set it.
//
// The driver finds the end of the backlog, commits the clock, and follows the backlog of one takeover at a time, in ../timerhold.go.

// timerHold is the state of that wait. Its times are Unix milliseconds.
type timerHold struct {
	isActive  bool  // the timer index separates the recovered timers from the new ones
	isWaiting bool  // when the last call was chosen, an event of the backlog could still begin or arrive
	end       int64 // the position of the backlog's last event; math.MaxInt64 until that event is offered
	endedAt   int64 // when isWaiting first became false; 0 until then

	previous     format.TimerClock // what the previous owner has committed
	lagEnds      []int64           // see Takeover.LagEnds
	firstEventAt int64             // when this owner's first event began; 0 until then
	oldEvents    int64             // the number of events that have begun, and were written before the stop
	timeOnLag    int64             // the milliseconds spent on events that were waiting at the stop
	lagEventTime int64             // when the latest event began, if it was such an event; otherwise 0

	releasedUntil int64 // the time of a takeover whose backlog has committed; 0 if none is known

	gap   format.TimerGap // the previous owner's, or one that begins at this takeover; calls can only narrow it
	inGap []timer.Stored  // the timers in memory that were in the gap at the takeover, latest first; some may be gone

	growth stateGrowth
}

// Takeover is what a hold begins with.
type Takeover struct {
	Previous format.TimerClock // what the previous owner has committed
	// LagEnds has, by input, the offset after the last event that was waiting at the stop. It is nil after a commit without
	// a timer clock, such as a tool's.
	LagEnds          []int64
	Gap              format.TimerGap // the previous owner's, or one that begins at this takeover
	MaxSnapshotBytes int
}

// lagAllowance is the time in milliseconds for the old events that any takeover can find: those that were in flight at the stop.
// Only an owner that needs longer for them counts as lagging.
const lagAllowance = 5000

// outagePause is the time in milliseconds between two events from which it counts as downtime, and not as work on the lag. Only its
// length tells a slow call from a call that waits for a database that is down.
const outagePause = 60_000

// clock returns the time up to which recovered timers are due.
func (h *timerHold) clock(wall int64) int64 {
	if !h.isWaiting {
		return wall
	}
	return h.heldClock(wall)
}

// heldClock returns the time of the timers whose keys still have events in the backlog.
func (h *timerHold) heldClock(wall int64) int64 {
	afterLag := h.previous.At + max(h.timeOnLag-lagAllowance, 0)
	return min(max(afterLag, h.releasedUntil), wall)
}

// noteEvent counts the time between two consecutive events that were waiting at the stop.
func (h *timerHold) noteEvent(event *call.Task, wall int64) {
	h.firstEventAt = cmp.Or(h.firstEventAt, wall)
	isOld := h.wasWrittenBeforeStop(event)
	if isOld { // newer events can overtake those of a busy key
		h.oldEvents++
	}

	wasWaiting := isOld && h.oldEvents <= h.previous.Lag
	if !wasWaiting {
		h.lagEventTime = 0
		return
	}

	pause := max(wall-h.lagEventTime, 0)
	if h.lagEventTime > 0 && pause < outagePause {
		h.timeOnLag += pause
	}
	h.lagEventTime = wall
}

// wasWrittenBeforeStop prefers offsets, because a backfill has old timestamps, and a producer with a fast clock has new ones.
func (h *timerHold) wasWrittenBeforeStop(event *call.Task) bool {
	if h.lagEnds == nil {
		return event.Event.Timestamp.UnixMilli() < h.previous.StoppedAt
	}
	return event.Source.Offset < h.lagEnds[event.Source.Input]
}

// isDueInGap reports whether a key's first timer is from a catch-up, and this owner has run for as long as that timer can have been
// set for. The time of earlier owners does not count, because a crash loop would add it up without any progress.
func (h *timerHold) isDueInGap(due, wall int64) bool {
	return h.gap.Contains(due) && h.hasRunUntil(due, wall)
}

func (h *timerHold) hasRunUntil(due, wall int64) bool {
	return h.firstEventAt > 0 && due <= min(h.gap.From+wall-h.firstEventAt, wall)
}

// narrowGap precedes a change of a key's timers. The gap was found from the keys' first timers, because a local store indexes no
// others. So behind a timer from before the gap there can be old timers in it, which the change may make the first.
func (h *timerHold) narrowGap(timers timer.Set, overflows bool) {
	if timers.RecoveredDue() >= h.gap.From {
		return
	}

	h.gap.Until = min(h.gap.Until, timers.RecoveredFrom(h.gap.From))
	if overflows { // the other timers are not in memory
		h.gap.Until = h.gap.From
	}
}

// HoldTimers makes the present timers wait for the events that are offered until EndBacklog. It requires the wall clock, and no call
// may have run yet.
func (sched *Scheduler) HoldTimers(t Takeover) {
	sched.hold = timerHold{isActive: true, isWaiting: true, end: math.MaxInt64, previous: t.Previous, lagEnds: t.LagEnds, gap: t.Gap}
	sched.hold.inGap = timersIn(t.Gap, &sched.Store.Timers)
	sched.hold.growth = newStateGrowth(t.MaxSnapshotBytes)
	sched.Store.Timers.SeparateNew()
}

// timersIn returns the timers in a gap, latest first.
func timersIn(gap format.TimerGap, index *timer.Index) (found []timer.Stored) {
	for key, timers := range index.All() {
		for _, t := range timers {
			if !gap.Contains(t.At) {
				break
			}
			found = append(found, timer.Stored{At: t.At, Key: key})
		}
	}
	slices.SortFunc(found, func(a, b timer.Stored) int { return cmp.Compare(b.At, a.At) })
	return found
}

// EndBacklog says that held timers need not wait for events that are offered later. Only the first call counts.
func (sched *Scheduler) EndBacklog() {
	sched.hold.end = min(sched.hold.end, sched.inbox.lastOffered.Offset)
}

// ReleaseTimers says that the events which existed at a takeover have committed. It returns the latest such takeover.
func (sched *Scheduler) ReleaseTimers(takenAt int64) (releasedUntil int64) {
	sched.hold.releasedUntil = max(sched.hold.releasedUntil, takenAt)
	return sched.hold.releasedUntil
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
			hold.inGap = nil
			hold.growth.large = nil
			timers.MergeNew()
			return isEvent && sched.lastWasTimer
		}
	}

	if isEvent && next.entry != nil {
		due := next.entry.Scheduled.RecoveredDue()
		cameTooLate := due <= min(next.event.Event.Timestamp.UnixMilli(), wall)
		isDueInGap := hold.isDueInGap(due, wall) // inGap lacks the keys of a local store
		mustMakeRoom := due <= wall && hold.growth.isNearLimit(next.event.Key)
		if cameTooLate || isDueInGap || mustMakeRoom {
			sched.chooseTimer(next, string(next.event.Key), due)
			return true
		}
	}

	if isEvent && sched.lastWasTimer {
		return true // it is the event's turn
	}

	if key, due := sched.nextDueInGap(wall); due != timer.Never {
		sched.chooseTimer(next, key, due)
		return true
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

// nextDueInGap returns a free key whose first timer is due by timerHold.isDueInGap. due is timer.Never if there is none.
func (sched *Scheduler) nextDueInGap(wall int64) (key string, due int64) {
	hold := &sched.hold
	for i := len(hold.inGap) - 1; i >= 0 && hold.hasRunUntil(hold.inGap[i].At, wall); i-- {
		key := hold.inGap[i].Key
		e := sched.Store.Get(key)

		isGone := e == nil || !hold.isDueInGap(e.Scheduled.RecoveredDue(), wall)
		if isGone {
			hold.inGap = slices.Delete(hold.inGap, i, i+1)
		} else if !sched.running.busy(e) && !sched.skipsIsolatedKey(e) {
			return key, e.Scheduled.RecoveredDue()
		}
	}
	return "", timer.Never
}

// savedTimerClock is what Scheduler.CommittedTimerClock remembers.
type savedTimerClock struct {
	clock   int64 // the last result
	foundAt int64 // when that was computed

	beforeReplay int64 // the clock before the first call of the events that were rolled back or interrupted
	replayEnd    int64 // none of those events is at or after this position
}

// timerClockInterval is how often, in milliseconds, CommittedTimerClock visits all pending changes.
const timerClockInterval = 1000

// CommittedTimerClock returns the time from which the next owner's held timers continue, or 0 if it is unknown. It is a time that the
// clock has reached, such that no event that has begun and is not committed can cancel a timer that was due by then. No transaction
// may be in flight.
//
// The committed offset cannot show that time. It stays behind the first waiting event of a busy key, while other keys move on.
func (sched *Scheduler) CommittedTimerClock(wall int64) int64 {
	saved := &sched.savedClock
	if sched.err != nil { // the failed event is neither running nor queued, and an offset may still commit
		return saved.clock
	}

	isRecent := saved.foundAt <= wall && wall < saved.foundAt+timerClockInterval
	if !isRecent || !sched.buffer.hasChanges() {
		saved.clock = sched.clockBeforeUncommittedEvents(wall)
		saved.foundAt = wall
	}
	return saved.clock
}

func (sched *Scheduler) clockBeforeUncommittedEvents(wall int64) int64 {
	clock := wall
	if sched.Status().IsCatchingUp() {
		clock = sched.hold.heldClock(wall)
	}
	if sched.isReleasing() { // the events that arrive now are left to the next owner
		clock = min(clock, sched.timerClock)
	}
	if sched.hasUncommittedReplay() {
		clock = min(clock, sched.savedClock.beforeReplay)
	}

	for _, s := range sched.running.all {
		mayCancelDueTimer := keystate.FirstDue(s.Entry.Timers()) <= wall || s.rejected != nil // a rollback restores other timers
		if mayCancelDueTimer {
			clock = min(clock, s.timerClock)
		} else { // one slow call must not hold the clock back, but no timer fires while all workers are stuck
			clock = min(clock, sched.timerClock)
		}
	}
	for ch := sched.buffer.withEvents.head; ch != nil; ch = ch.next {
		clock = min(clock, ch.timerClock)
	}
	for _, write := range sched.buffer.deferred {
		clock = min(clock, write.change.timerClock)
	}
	return clock
}

// replay returns a key's events to the inbox. It keeps the committed clock at or before timerClock until they have committed.
func (sched *Scheduler) replay(key string, events []call.Task, timerClock int64) {
	sched.inbox.replay(key, events)
	if len(events) == 0 {
		return
	}

	saved := &sched.savedClock
	if sched.hasUncommittedReplay() {
		timerClock = min(timerClock, saved.beforeReplay)
	}
	saved.beforeReplay = timerClock
	saved.replayEnd = max(saved.replayEnd, events[len(events)-1].Position.Offset+1)
}

func (sched *Scheduler) hasUncommittedReplay() bool {
	return sched.offset.committed+1 < sched.savedClock.replayEnd
}

// IsCatchingUp reports whether recovered timers may be waiting for an event of the backlog that has not begun.
func (s Status) IsCatchingUp() bool {
	hold := &s.sched.hold
	if hold.isWaiting {
		return true
	}
	return hold.isActive && s.sched.inbox.firstPosition().Offset <= hold.end // an event is parked
}

// HoldsTimers reports whether recovered timers are waiting for the backlog, and whether one of them is due.
func (s Status) HoldsTimers(wall int64) (isWaiting, isDue bool) {
	due := s.sched.Store.Timers.Earliest()
	for _, running := range s.sched.running.all { // the index lacks the timers of busy keys
		due = min(due, running.Entry.Scheduled.RecoveredDue())
	}
	return s.IsCatchingUp() && !s.sched.stopped, due <= wall
}

// HasBacklogEnded reports whether Scheduler.EndBacklog has been called.
func (s Status) HasBacklogEnded() bool { return s.sched.hold.end != math.MaxInt64 }

// HasOverdueRecoveredTimers reports whether a hold has yet to end. It does once the timers that have waited have fired.
func (s Status) HasOverdueRecoveredTimers() bool { return s.sched.hold.isActive && !s.sched.stopped }

// HasCommittedBacklog reports whether the committed offsets have passed the backlog of a hold.
func (s Status) HasCommittedBacklog() bool { return s.sched.offset.committed >= s.sched.hold.end }

// TimerGap returns the gap for the next owner, which is zero after the catch-up.
func (s Status) TimerGap() format.TimerGap {
	if !s.IsCatchingUp() {
		return format.TimerGap{}
	}
	return s.sched.hold.gap
}
