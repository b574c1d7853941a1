package scheduler

import (
	"math"
	"time"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
)

// firstTickTimeout is how long other keys wait for the running calls before a tick, at the first attempt.
const firstTickTimeout = 10 * time.Millisecond

// tickState pauses the sequence for a tick, which needs all keys to be free and commits all outputs.
//
// New calls are held back so that the running ones can end. If those miss a deadline, the other keys continue until the slow
// calls have ended, and the next attempt waits twice as long.
//
// A tick takes its time from the next call, so after a rollback it waits until the replay has reached the committed outputs.
type tickState struct {
	wanted    bool          // set from the first TickPause.Request until TickPause.End
	deadline  time.Time     // until when new calls wait for the running ones; zero if they do not
	timeout   time.Duration // the time from the start of an attempt to its deadline
	slowCalls int           // the number of calls that were running at the last deadline and still are

	running  bool        // set from TickPause.Begin until TickPause.End
	undoable bool        // the visits may have to be rolled back
	at       sequenceKey // of the running or latest tick
}

// holdsCalls reports whether new calls wait for the tick. They do not while it waits for a slow or stuck one.
func (t *tickState) holdsCalls(stuck int) bool { return t.wanted && t.slowCalls+stuck == 0 }

func (t *tickState) callEnded(s *ScheduledCall) {
	if s.delaysTick {
		t.slowCalls--
	}
}

// TickPause is the scheduler's interface for a tick: call Request until it returns true, then Begin, and finally End.
// If AwaitsReplay is true after the commit that follows Begin, call Yield in place of End, and start again.
type TickPause struct{ sched *Scheduler }

// Request holds back new calls, and reports whether the tick can begin. The caller repeats it until the result
// is true. If the running calls miss a deadline, other keys continue until those slow calls have ended, and the
// next attempt waits twice as long.
func (p TickPause) Request(now time.Time) bool {
	sched := p.sched
	t := &sched.tick
	if !t.wanted {
		t.wanted = true
		t.timeout = firstTickTimeout
	}

	if len(sched.running.all) == 0 {
		t.deadline = time.Time{}
		// A tick must not add keys during a load. It commits all outputs, so the calls before them must have run.
		return !sched.loader.isLoading() && !sched.order.awaits(sched.completedPrefixEnd()) && !p.AwaitsReplay()
	}

	switch {
	case !t.holdsCalls(sched.running.stuck): // no attempt begins until the slow and stuck calls have ended
		t.deadline = time.Time{}
	case t.deadline.IsZero():
		t.deadline = now.Add(t.timeout)
	case !now.Before(t.deadline):
		t.postpone(sched.running.all)
	}
	return false
}

// postpone lets other keys continue until the calls that have missed the deadline have ended.
func (t *tickState) postpone(slow []*ScheduledCall) {
	for _, s := range slow {
		s.delaysTick = true
	}
	t.slowCalls = len(slow)
	t.deadline = time.Time{}
	t.timeout *= 2
}

// Begin suspends calls, queries and evictions, and makes the changes due that the brokers might reject. No transaction may be
// in flight.
func (p TickPause) Begin() {
	p.sched.tick.running = true
	p.sched.buffer.flushUndoable()
}

// AwaitsReplay reports whether the tick must wait for the replay of a key that was rolled back.
func (p TickPause) AwaitsReplay() bool {
	return p.sched.order.replaysBeforeCommitted(p.sched.completedPrefixEnd())
}

// Yield reverses Begin, so that a replay can run. The tick stays requested, or further rejections could starve it.
func (p TickPause) Yield() {
	p.sched.tick.running = false
	p.sched.Queries.retry()
}

// IsActive reports whether a tick is using the keys.
func (p TickPause) IsActive() bool { return p.sched.tick.running }

// BeginAttempt prepares one attempt of a tick, and returns the event time that its visits see. That is the time
// of the next call, which is behind the clock in a backlog. With undoable, each visit is logged so that Undo
// can roll it back.
func (p TickPause) BeginAttempt(undoable bool) (now int64) {
	sched := p.sched
	sched.tick.undoable = undoable
	sched.order.endReplay() // Review cannot see that during a tick, and afterwards a timer that a visit has set may shorten the completed prefix

	at := earlier(sched.completedPrefixEnd(), sequenceKey{sched.inbox.clock, math.MaxInt64})
	sched.overdue.reindex() // a visit may move or cancel their timers

	if at.time < 0 { // the stored timers have not been read yet, so the completed prefix is unknown
		return sched.inbox.clock
	}
	sched.tick.at = later(sched.tick.at, at) // the sequence keys of ticks never go back
	return sched.tick.at.time
}

// BeginVisit returns the call for Visit, which EndVisit must follow. e is nil for a key without an entry.
func (p TickPause) BeginVisit(key string, e *keystate.Entry, now int64) *ScheduledCall {
	sched := p.sched
	isNew := e == nil
	if isNew {
		e = &keystate.Entry{SourceOffset: -1} // not put in the store yet, because the visit may have no effect
	}

	s := new(ScheduledCall)
	s.init(sched, key, e, sched.buffer.get(e), sched.tick.at)
	s.isNew = isNew
	s.Clock = now
	return s
}

// Visit runs a visitor and computes its result, which may read the local store. It needs no lock, because only the tick changes
// keys while it runs.
func (p TickPause) Visit(s *ScheduledCall, visitor func(*call.Key) error) (changed bool, err error) {
	changed, err = s.Visit(visitor, p.sched.tick.undoable)
	if changed {
		s.ApplyVisit(p.sched.Store.CollectionsOf(s.Entry))
	}
	return changed, err
}

// EndVisit stores the result of a visit if it has changed the key. An error ends the flow.
//
// A visitor may itself visit all keys, including its own. So what BeginVisit has noted about the key can be out of date.
func (p TickPause) EndVisit(s *ScheduledCall, changed bool) error {
	sched := p.sched
	if !changed {
		return nil // a visit that has only read or has failed must not cause a snapshot
	}

	s.change = sched.buffer.get(s.Entry) // a nested visit may have begun the key's change
	if s.FatalErr != nil {
		sched.Fail(s.FatalErr) // returning it is not enough, because the user's tick may ignore the error
		return s.FatalErr
	}

	if s.isNew {
		sched.Store.Put(s.Key, s.Entry)
	}

	// storeResult sets the collections only if they differ from those before the visit, which a nested one may have replaced.
	sched.Store.SetCollections(s.Entry, s.Collections)
	sched.storeResult(s)
	return nil
}

// IsChanged reports whether a key has a pending change.
func (p TickPause) IsChanged(e *keystate.Entry) bool { return p.sched.buffer.get(e) != nil }

// Undo rolls back an undoable attempt. t is its rejected transaction, or nil.
func (p TickPause) Undo(t *Transaction) {
	sched := p.sched
	if t != nil {
		sched.offset.postpone(t.deadLetters...) // they are not the tick's, so a later transaction writes them
		for _, write := range t.writes {
			sched.rollBack(write.change)
		}
	}

	// All earlier changes were committed before an undoable tick, so the pending ones are its own.
	for ch := range sched.buffer.all {
		sched.revert(ch)
	}
	sched.committing = false
}

// End lets the calls continue, after the tick or instead of it.
func (p TickPause) End() {
	t := &p.sched.tick
	*t = tickState{at: t.at, slowCalls: t.slowCalls} // slow calls may still run, and callEnded subtracts them
	p.sched.Queries.retry()
}
