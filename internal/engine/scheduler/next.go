package scheduler

import (
	"math"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
)

// choice is the next call in the partition's sequence.
type choice struct {
	kind  choiceKind
	at    sequenceKey
	event *call.Task      // set for an eventCall; valid until the inbox changes
	key   string          // set for a timerCall
	entry *keystate.Entry // nil if the key is not in memory
	now   int64           // the time up to which timers are due
}

type choiceKind uint8

const (
	noCall choiceKind = iota
	eventCall
	timerCall
	storedTimerCall // the local store may have a due timer
)

// Ready reports whether Next has anything to do. wall is the wall clock, in Unix milliseconds.
func (sched *Scheduler) Ready(wall int64) bool {
	var next choice
	return sched.plan(wall, &next)
}

// Next begins the next call, whose key is then busy until Finish. Up to Spec.Workers calls can run at a time. If the key
// must be read first, it returns a load instead, for Loaded. If it returns neither, Status.WaitReason says why.
func (sched *Scheduler) Next(wall int64) (*ScheduledCall, Load) {
	var next choice
	for sched.plan(wall, &next) {
		if sched.loader.isMissing(&next) {
			load := sched.loader.begin(&next, &sched.inbox)
			if load != nil {
				return nil, load
			}
			continue // the key of the stored timer is in memory already
		}

		sched.timerClock = sched.hold.clock(wall)
		sched.lastWasTimer = next.kind == timerCall
		if next.kind == timerCall {
			return sched.beginTimer(&next), nil
		}
		if sched.hold.isWaiting {
			sched.hold.noteEvent(next.event.Event.Timestamp.UnixMilli(), wall)
		}
		s := sched.beginEvent(&next)
		if s != nil {
			return s, nil
		}
	}
	return nil, nil
}

// plan finds the next call, stores it in next, and reports whether it may begin. It begins nothing, so that Ready can ask too.
func (sched *Scheduler) plan(wall int64, next *choice) bool {
	sched.obstacle = nil // it explains a stall, and must not outlast the choice that it was about

	hasFreeWorker := sched.running.active() < sched.spec.Workers
	if sched.stopped || sched.tick.running || !hasFreeWorker { // a tick can change any key, so no call runs beside it
		return false
	}

	// If the latest call is still running, choose must find its key busy, and must not find its timers.
	sched.markLatestConcurrent()
	if sched.waitsForOnlyKey() { // all events have the busy key, and choose would park them, which prevents event batches
		return false
	}

	sched.choose(wall, next)
	if next.kind == noCall {
		sched.running.dropSpareCalls() // the partition may stay idle for long, and they keep old states alive
		return false
	}

	// No other call is tried instead, because it would overtake this one.
	sched.obstacle = sched.obstacleTo(next)
	return sched.obstacle == nil
}

// choose finds the earliest event or timer whose key is free. Under the wall clock, events and due timers alternate.
func (sched *Scheduler) choose(wall int64, next *choice) {
	*next = choice{at: sequenceKey{sched.inbox.clock, math.MaxInt64}, now: wall}

	// Find the first event that can run, and park those before it.
	for t := sched.inbox.peek(); t != nil; t = sched.inbox.peek() {
		e := sched.Store.GetBytes(t.Key)
		if !sched.running.busy(e) && !sched.skipsIsolatedKey(e) && !sched.inbox.isParked(t.Key) {
			next.kind = eventCall
			next.at = sequenceKeyOf(t)
			next.event = t
			next.entry = e
			break
		}
		sched.inbox.park()
	}

	switch {
	case sched.eventTime:
		next.now = next.at.time // the time of that event, or without one, the clock after the last poll
	case sched.hold.isActive:
		if isFinal := sched.chooseDuringHold(next); isFinal {
			return
		}
	case next.kind == eventCall && sched.lastWasTimer:
		return // it is the event's turn
	}

	// A due timer goes before the event.
	timers := &sched.Store.Timers
	switch due := timers.Earliest(); {
	case due > next.now || due == timer.Never:
		// No timer is due.
	case !timers.HasDue(due): // no key in memory has that timer
		*next = choice{kind: storedTimerCall, at: timerSequenceKey(due), now: next.now}
	default:
		key, _ := timers.Peek()
		sched.chooseTimer(next, key, due)
	}

	// A timer that was set in the past is not in the index. It has the sequence key of the call that set it.
	if k := sched.overdue.first(); k != nil && !next.at.before(k.at) {
		*next = choice{kind: timerCall, at: k.at, key: k.key, entry: k.entry, now: next.now}
	}
}

// chooseTimer replaces a choice with the first timer of a key in memory, unless other keys must go first.
func (sched *Scheduler) chooseTimer(next *choice, key string, due int64) {
	e := sched.Store.Get(key)
	if !sched.skipsIsolatedKey(e) {
		*next = choice{kind: timerCall, at: timerSequenceKey(due), key: key, entry: e, now: next.now}
	}
}

// skipsIsolatedKey reports whether other keys go first, because this one is isolated and waits for a commit. Under event time
// they do not: its call keeps its position, and obstacleTo holds the sequence back.
func (sched *Scheduler) skipsIsolatedKey(e *keystate.Entry) bool {
	return !sched.eventTime && sched.isolation.awaitsCommit(e)
}

// obstacleTo returns why a call must not begin, or nil. A call that uncommitted outputs wait for passes most obstacles,
// because only the commit of those outputs would remove them.
func (sched *Scheduler) obstacleTo(next *choice) *stall.Wait {
	awaited := sched.order.awaits(next.at)
	switch {
	case sched.loader.isLoading() && sched.loader.isMissing(next): // only one load runs at a time
		return sched.loader.wait
	case sched.isSendingPages && next.kind == eventCall: // timers still have to send the pages of an earlier record
		return stall.WaitDueTimers
	case sched.order.holdsBack(next.at):
		return stall.WaitEarlierCalls
	case !awaited && sched.isReleasing() && !sched.delaysRelease(next.at): // the call is left to the next owner
		return stall.WaitEarlierCalls
	case !awaited && sched.tick.holdsCalls(sched.running.stuck) && !sched.order.replaysBeforeCommitted(next.at):
		return stall.WaitTick
	case !awaited && sched.deletions.atLimit > 0:
		return stall.WaitDeletedKeys
	case sched.eventTime && sched.isolation.blocks(next.entry, awaited):
		return stall.WaitIsolatedKey
	}

	limit := sched.reachedLimit()
	if limit == nil || !awaited {
		return limit
	}

	// An awaited call may exceed the limit, unless a transaction in flight is about to make room.
	if !sched.committing && sched.buffer.bufferedBytes < maxCatchUpBytes {
		return nil
	}
	sched.order.restartDeadline()
	return limit
}

// reachedLimit returns the limit that the uncommitted results have reached, or nil.
func (sched *Scheduler) reachedLimit() *stall.Wait {
	switch {
	case sched.buffer.bufferedBytes >= sched.buffer.limit:
		return stall.WaitOutputs
	case len(sched.order.queued()) >= sched.maxKeys:
		return stall.WaitOutputKeys
	case sched.Cache.Full():
		return stall.WaitEvictedKeys
	}
	return nil
}

// beginEvent takes the chosen event from the inbox, and begins its call. It returns nil for a replayed event that the state
// already contains.
func (sched *Scheduler) beginEvent(next *choice) *ScheduledCall {
	t := next.event
	sched.timerProgress.netAdded = 0 // an event ends a series of timers

	e := next.entry
	if e == nil {
		e = &keystate.Entry{SourceOffset: -1} // not put in the store yet, because the call may have no effect
	} else {
		sched.Cache.Use(e, t.Position.Offset)
		if sched.Store.Contains(e, t.Source) {
			sched.deletions.countInherited(e, t.Source)
			sched.inbox.finish(t.Bytes)
			sched.inbox.pop()
			return nil
		}
	}

	var s *ScheduledCall
	if ch := sched.buffer.get(e); ch != nil {
		s = sched.begin(ch.key, e, ch, next.at) // saves allocating the key again
	} else {
		s = sched.begin(string(t.Key), e, nil, next.at)
	}

	isHotKey := s.change != nil && s.change.callCount >= 2 // decoding its state for each event would cost more than it saves
	s.LeavesEncoded = sched.spec.StaysEncoded && !isHotKey
	s.isNew = next.entry == nil
	s.event = *t
	s.Task = &s.event
	s.Clock = t.InputTime
	s.BatchedUpTo = sched.inbox.lastBatchedFolded[t.Source.Input]

	// If this is a replay after a rollback, the call may have to fail for a cause that is known already.
	s.Cause = sched.rejections.takeCause(callID{offset: t.Position.Offset}, 0, 0)

	beginsEventBatch := sched.mayBeginEventBatch(s)
	sched.inbox.pop() // clears *t
	if beginsEventBatch {
		s.BeginEventBatch(sched.inbox.firstOffer())
	}
	return s
}

// beginTimer begins a key's earliest timer. Timers are taken one at a time, because each may move or cancel the next one.
func (sched *Scheduler) beginTimer(next *choice) *ScheduledCall {
	e := next.entry
	sched.Cache.Use(e, -1)
	s := sched.begin(next.key, e, sched.buffer.get(e), next.at)

	t := e.Timers()[0]
	s.Timer = t.Name
	s.Clock = t.At
	s.sourceSum = sched.Store.SourceSum(e)
	if sched.spec.HasLedger { // source offsets do not move, so only the due time identifies the call
		s.sourceSum = t.At
	}
	if t.Name != timer.Waiting { // a waiting event is not known yet, so AttachEvent looks its cause up
		s.Cause = sched.rejections.takeTimerCause(s, sched.spec.HasLedger)
	}
	return s
}

// begin makes a key busy with a new call. ch is the key's pending change, or nil.
func (sched *Scheduler) begin(key string, e *keystate.Entry, ch *change, at sequenceKey) *ScheduledCall {
	sched.Queries.beforeCall(key, e)
	s := sched.running.add()
	s.init(sched, key, e, ch, at)
	s.wasOverdue = sched.overdue.forget(e)
	s.bypassed = sched.order.isBypassed(key)
	return s
}
