package windowing

import (
	"errors"
	"time"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/collection"
)

// This file says whether an operation has closed something that a delayed event would change. Such an event is older than
// Event.Now allows for. With the setting Exact, it either has its whole effect at its own time, or none, except in a table.

// ErrClosed is the error of a Fold with Exact for an event that is late. The fold has changed nothing.
var ErrClosed = errors.New("the event is late")

// ErrPartlyClosed says that a table has dropped some of an event's windows. The fold has updated the others, and its call must succeed.
var ErrPartlyClosed = errors.New("the event is late for some of its windows")

// HaveClosed reports whether one of the windows of a time is closed at now. For sessions, only the fold can tell.
func (w Windows) HaveClosed(at, now int64) bool {
	if w.kind == sessions {
		return false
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
		return true // only a slower input has kept its timer from firing
	}

	// A closed session is more than a gap before the open ones, so only an event before their start can reach it.
	movesStart := at < sessionSpan(joined[0]).start
	return movesStart && closed.mayInclude(k, at, now)
}

// closedSession is a queue that keeps a key for one more gap after its last session has closed, with that session's end. A
// delayed event could otherwise start a session that it should have extended.
//
// It uses the fields of State that hold a count's newest window, which older releases ignore in sessions.
type closedSession sessionRules

// remember notes the end of a session that has closed. Sessions close in order, so it replaces an earlier one.
func (closedSession) remember(k *call.Key, id string) {
	s := stateOf(k)
	s.newestStart = sessionSpan(id).end
	s.newestCount = 1 // without a count, encodeState omits newestStart
}

// mayInclude reports whether a time outside all open sessions may belong to a closed one.
func (c closedSession) mayInclude(k *call.Key, at, now int64) bool {
	s := stateOf(k)
	mayBeForgotten := at+c.gap+c.grace < now        // a session that ended a gap before it is no longer remembered
	mayPrecedeMemory := at+c.grace+1 < k.KeptFrom() // a session that includes it closes no earlier
	isRemembered := s.newestCount > 0 && at <= s.newestStart+c.gap
	return mayBeForgotten || mayPrecedeMemory || isRemembered
}

// due returns when the session is forgotten, which is a gap after it has closed.
func (c closedSession) due(s *State) int64 { return s.newestStart + 2*c.gap + c.grace + 1 }

func (c closedSession) closeFirst(k *call.Key, _ string) (bool, error) {
	s := stateOf(k)
	if s.newestCount == 0 || c.due(s) > s.due {
		return false, nil
	}
	s.newestCount = 0
	return true, nil
}

// scheduleFirst sets no timer beside that of an open session, which keeps the key anyway.
func (c closedSession) scheduleFirst(k *call.Key) {
	if s := stateOf(k); s.newestCount > 0 && s.due == 0 {
		schedule(k, c.due(s))
	}
}

// hasClosed reports whether an event of a side comes too late to have all of its pairs, or contradicts an unmatched result.
func (j *joiner) hasClosed(k *call.Key, side *joinSide, at, now int64) bool {
	if at >= now {
		return false // it is not delayed
	}

	other := j.opposite(side)
	earliestPartner, latestPartner := at-other.reach, at+side.reach
	if earliestPartner+other.keep < now {
		return true // a partner may have been deleted
	}
	dueWithoutLinger := earliestPartner + other.keep - j.Linger.Milliseconds() + 1
	if max(dueWithoutLinger, 1) < k.KeptFrom() {
		return true // an earlier owner without Linger may have deleted a partner
	}

	firstPartner := int64(-1)
	for key := range collection.Of(k, other.Map).Subkeys(sortable(earliestPartner)) {
		firstPartner = leadingNumber(key)
		break
	}
	if firstPartner < 0 || firstPartner > latestPartner {
		return side.unmatched != nil && latestPartner < now // the time for its own unmatched result has passed
	}
	return other.unmatched != nil && firstPartner+other.reach < now // that partner may have been emitted as unmatched
}

// exactLinkDelay is joinLinkDelay with Exact. A pair has the time of its later event, so only unmatched events are behind the clock.
func exactLinkDelay(kind JoinKind, before, after int64) time.Duration {
	switch kind {
	case InnerJoin:
		return 0
	case LeftJoin:
		return delayOf(after + closeDelay)
	}
	return delayOf(max(before, after) + closeDelay)
}
