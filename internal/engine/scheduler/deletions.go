package scheduler

import (
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
)

// This file bounds the memory of the keys that are deleted while a stuck call holds the offset back.
//
// Without a ledger, only a deleted key's tombstone says that its events were folded. The owner must remember the key to renew that
// tombstone, and the next owner must load it. Only backpressure can therefore bound that memory.

// maxPassingDeletions is how many deletions may commit during one call. Each takes about 360 bytes until the offset passes it.
const maxPassingDeletions = 500_000

// passingDeletions counts the deletions that have passed each running call. It only reads the other parts of its scheduler, and
// needs the same lock.
type passingDeletions struct {
	running *runningCalls
	inbox   *inbox
	store   *keystate.Store
	spec    *call.Spec

	limit   int
	recent  int                    // since the last commit
	byCall  map[*ScheduledCall]int // only running calls
	atLimit int                    // the number of calls in byCall that have reached the limit
}

// countCommit runs after each commit, and charges the newly deleted keys to each running call that
// holds the offset back. Deleted keys stay in memory until the offset passes them, so obstacleTo applies
// backpressure once a call has reached the limit. With a ledger, deleted keys need not wait for the offset, and
// nothing is counted.
func (d *passingDeletions) countCommit() {
	recent := d.recent
	d.recent = 0
	if recent == 0 || d.spec.HasLedger {
		return
	}

	d.atLimit = 0
	for _, s := range d.running.all {
		if d.holdsOffset(s) {
			d.byCall[s] += recent
		}
		if d.byCall[s] >= d.limit {
			d.atLimit++
		}
	}
}

// countInherited takes a replayed event that its key contains. It counts a key that an earlier owner has deleted, at the key's
// last event. Otherwise each takeover would raise the limit.
func (d *passingDeletions) countInherited(e *keystate.Entry, event keystate.InputOffset) {
	event.Offset++
	if !e.Live() && !d.store.Contains(e, event) {
		d.recent++
	}
}

// holdsOffset reports whether the offset waits for a running call. For a timer, it does so only if the key has uncommitted events.
func (d *passingDeletions) holdsOffset(s *ScheduledCall) bool {
	hasFoldedEvents := s.change != nil && s.change.hasEvents()
	return s.isEvent() || hasFoldedEvents || d.inbox.byKey[s.Key] != nil
}

func (d *passingDeletions) callEnded(s *ScheduledCall) {
	if len(d.byCall) == 0 {
		return
	}

	if d.byCall[s] >= d.limit {
		d.atLimit--
	}
	delete(d.byCall, s)
}
