package engine

import (
	"time"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/limits"
)

// This file decides when polling pauses. Its callers hold the lock.

// budgetInterval is how often a partition at its share of the memory budget checks whether the share has grown. Nothing else
// wakes it if its events wait behind a stuck key.
const budgetInterval = 250 * time.Millisecond

// pollLimit returns why polling must pause, or nil.
func (d *driver) pollLimit() *stall.Wait {
	if limit := d.inFlightLimit(); limit != nil {
		return limit
	}
	if d.scheduler.Status().DueKeys() >= 2*limits.MaxKeysPerCommit {
		return stall.WaitChangedKeys
	}
	if d.dispatcher.Commits.LedgerIsFull() {
		return stall.WaitLedger
	}
	if d.dispatcher.AwaitsScan() {
		return stall.WaitOutageScan
	}
	return d.storage.pollLimit()
}

// inFlightLimit returns the limit that the queued and running events have reached, or nil. It also reports the
// memory of those events to the member's budget, which all partitions share.
func (d *driver) inFlightLimit() *stall.Wait {
	events, bytes := d.scheduler.Status().Unfinished()
	memberFull := d.eventMemory.Full(bytes + events*limits.EventOverhead)
	switch {
	case events >= d.f.spec.MaxInFlight:
		return stall.WaitMaxInFlight
	case bytes >= limits.MaxBytesInFlight:
		return stall.WaitEventBytes
	case memberFull:
		return stall.WaitMemberLoad
	}
	return nil
}

// flushIfPollWaits overrides Spec.Persist if polling waits for the offset, which unwritten changes hold back. That is the case if
// dead letters fill the in-flight limit, or source offsets the cache. It does the same for a ledger that has grown too large.
func (d *driver) flushIfPollWaits() {
	if d.pollWaitsForCommit() {
		d.scheduler.Flush()
	}
}

func (d *driver) pollWaitsForCommit() bool {
	onlyCommitMakesRoom := d.scheduler.Status().IsIdle() && d.inFlightLimit() != nil
	return onlyCommitMakesRoom || d.storage.pollLimit() != nil || d.dispatcher.Commits.LedgerNeedsFlush()
}

// This file makes a partition's transactions wait: for the member's next round, and until their ledgers are paid for.
// Calls continue meanwhile, so the transaction grows.

// isCommitAwaited reports whether the next transaction must not be delayed. The caller holds the lock.
func (d *driver) isCommitAwaited(state *loopState) bool {
	if d.f.spec.Bounded { // it has only a backlog, and someone waits for its end
		return true
	}
	return d.scheduler.Status().NeedsCommit() || state.tickDue || d.pollLimit() != nil || d.pollWaitsForCommit()
}
