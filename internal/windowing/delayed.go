package windowing

import (
	"errors"
	"time"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/call/collection"
)

// This file decides whether a delayed event is late. An event is delayed if it is older than Event.Now allows
// for, and late if the operation has already closed something that the event would change. With Exact, a
// delayed event either has its full effect at its own time, or no effect at all. Only a table and sliding windows can
// apply an event partly; see ErrPartlyClosed.

// ErrClosed is the error of a Fold with Exact for an event that is late. The fold has changed nothing.
var ErrClosed = errors.New("the event is late")

// ErrPartlyClosed says that some of an event's windows have closed. The fold has updated the others, and its call must succeed.
var ErrPartlyClosed = errors.New("the event is late for some of its windows")

// MissedWindows is the ErrPartlyClosed of sliding windows. The event counts in none of the windows that end from FirstEnd to LastEnd, inclusive.
type MissedWindows struct{ FirstEnd, LastEnd int64 }

func (MissedWindows) Error() string { return ErrPartlyClosed.Error() }
func (MissedWindows) Unwrap() error { return ErrPartlyClosed }

// MissedBy returns the sliding windows that have closed at the time now for an event of the time at, if it has open ones too.
func (w Windows) MissedBy(at, now int64) (missed MissedWindows, isPartlyClosed bool) {
	if w.kind != sliding {
		return MissedWindows{}, false
	}
	first, firstOpen, last := w.slidingRules().assign(at, now)
	return MissedWindows{FirstEnd: first, LastEnd: firstOpen - 1}, first < firstOpen && firstOpen <= last
}

// RefuseEvent reports whether an event of the time at can count in no window at the time now. Sliding windows take it while one of them is
// open, and others only while all are. It always returns false for sessions, whose bounds depend on the key's state, so that only the fold can tell.
func (w Windows) RefuseEvent(at, now int64) bool {
	if w.kind == sessions {
		return false
	}
	if w.kind == sliding {
		_, firstOpen, last := w.slidingRules().assign(at, now)
		return firstOpen > last
	}
	first, firstOpen, _ := w.grid().assign(at, now)
	return firstOpen > first
}

// hasClosed reports whether a delayed event may belong to a closed session. joined has the stored sessions that it would join.
func (r sessionRules) hasClosed(k *call.Key, joined []string, at, now int64) bool {
	closed := closedSession(r)
	if len(joined) == 0 {
		return closed.mayInclude(k, at, now)
	}
	if r.due(joined[0]) <= now {
		return true // the session is due, and is only still stored because a slower input holds back its timer
	}

	// A closed session is more than a gap before the open ones, so only an event before their start can reach it.
	movesStart := at < sessionSpan(joined[0]).start
	return movesStart && closed.mayInclude(k, at, now)
}

// closedSession remembers the end of a key's last closed session, and keeps the key for one more gap. A delayed
// event could otherwise start a new session when it should have extended the closed session. It implements
// anyQueue, so that the close timer removes it.
//
// It uses State's extra fields, which sessions do not need otherwise.
type closedSession sessionRules

func (s *State) hasClosedSession() bool        { return s.extraCount > 0 }
func (s *State) closedSessionEnd() int64       { return s.extraValue }
func (s *State) setClosedSessionEnd(end int64) { s.extraValue, s.extraCount = end, 1 }
func (s *State) forgetClosedSession()          { s.extraCount = 0 }

// remember notes the end of a session that has closed. Sessions close in order, so it replaces an earlier one.
func (closedSession) remember(k *call.Key, id string) {
	stateOf(k).setClosedSessionEnd(sessionSpan(id).end)
}

// mayInclude reports whether an event at the time at, which is outside all open sessions, may belong to a
// closed session. It also returns true if the state no longer has the information to rule that out.
func (c closedSession) mayInclude(k *call.Key, at, now int64) bool {
	s := stateOf(k)

	// A session that ended one gap before the event would have been forgotten by now.
	mayBeForgotten := at+c.gap+c.grace < now

	// A session that includes the event closes at at+grace+1 or later, which may be before closed sessions were
	// kept.
	mayPrecedeMemory := at+c.grace+1 < k.KeptFrom()

	isRemembered := s.hasClosedSession() && at <= s.closedSessionEnd()+c.gap
	return mayBeForgotten || mayPrecedeMemory || isRemembered
}

// due returns when the session is forgotten, which is a gap after it has closed.
func (c closedSession) due(s *State) int64 { return s.closedSessionEnd() + 2*c.gap + c.grace + 1 }

// closeFirst forgets the closed session if it is due, and reports whether it did.
func (c closedSession) closeFirst(k *call.Key, _ string) (bool, error) {
	s := stateOf(k)
	if !s.hasClosedSession() || c.due(s) > s.due {
		return false, nil
	}
	s.forgetClosedSession()
	return true, nil
}

// scheduleFirst sets the close timer for forgetting the closed session. If an open session has already set the
// timer, it does nothing, because the key is kept anyway.
func (c closedSession) scheduleFirst(k *call.Key) {
	if s := stateOf(k); s.hasClosedSession() && s.due == 0 {
		scheduleClose(k, c.due(s))
	}
}

// hasClosed reports whether an event is too late for an exact join. An event is too late if one of its partners
// may already have been deleted or emitted as unmatched, or if its own unmatched result is overdue. at is the
// event's time, and now is the current time.
func (j *joiner) hasClosed(k *call.Key, side *joinSide, at, now int64) bool {
	if at >= now {
		return false // it is not delayed
	}

	other := j.opposite(side)
	earliestPartner, latestPartner := at-other.windowLength, at+side.windowLength
	if earliestPartner+other.retention < now {
		return true // a partner may have been deleted
	}
	dueWithoutExtra := earliestPartner + other.retention - j.ExtraRetention.Milliseconds() + 1
	if max(dueWithoutExtra, 1) < k.KeptFrom() {
		return true // an earlier owner without ExtraRetention may have deleted a partner
	}

	// All partners are still stored. Only the oldest matters, because its window closes first.
	firstPartner := int64(-1)
	for key := range collection.Of(k, other.Map).Subkeys(sortable(earliestPartner)) {
		firstPartner = leadingNumber(key)
		break
	}
	hasNoPartner := firstPartner < 0 || firstPartner > latestPartner
	if hasNoPartner {
		return side.unmatched != nil && latestPartner < now // the time for its own unmatched result has passed
	}
	return other.unmatched != nil && firstPartner+other.windowLength < now // that partner may have been emitted as unmatched
}

// exactLinkDelay returns how far a result's timestamp can be behind the clock in a join with Exact. A pair has
// the time of its later event, so only unmatched events, which wait for their window to close, are behind.
func exactLinkDelay(kind JoinKind, before, after int64) time.Duration {
	switch kind {
	case InnerJoin:
		return 0
	case LeftJoin:
		return delayOf(after + closeDelay)
	}
	return delayOf(max(before, after) + closeDelay)
}
