package engine

import "time"

// This file lets a job's transactions grow in a backlog. A larger one writes each changed key once for more events, fills its
// packs, and shares its requests among more records.

const (
	// growthTime is the time between the starts of two transactions in a backlog.
	growthTime = 100 * time.Millisecond
	// backlogAge is the age from which events count as a backlog. growthTime is then a small part of their delay.
	backlogAge = 20 * growthTime
	// backlogEvents is the size from which a transaction delays the next one. Sparse events do not wait, however old they are.
	backlogEvents = 200
)

// growth decides how long the next transaction waits for more changes.
type growth struct {
	through int64 // the last position of the previous transaction
	until   time.Time
}

// collected notes a transaction up to a position. expected is when the newest event would have arrived without a backlog.
func (g *growth) collected(through int64, expected, now time.Time) {
	if through-g.through >= backlogEvents && now.Sub(expected) >= backlogAge {
		g.until = now.Add(growthTime)
	}
	g.through = max(g.through, through)
}

// letsGrow reports whether the due changes should wait. They do not if anything waits for their commit. The caller holds the lock.
func (d *driver) letsGrow(state *loopState, now time.Time) bool {
	if !d.f.spec.GrowsInBacklog() || !now.Before(state.growth.until) {
		return false
	}
	return !d.core.Status().NeedsCommit() && !d.pollWaitsForCommit()
}
