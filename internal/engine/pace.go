package engine

import (
	"time"

	"github.com/kafkafence/persistence/internal/engine/chain"
)

// This file makes a partition's transactions wait: for the member's next round, and until their ledgers are paid for.
// Calls continue meanwhile, so the transaction grows.

// untilCommit returns how long the next transaction must wait, if the result is positive. The caller holds the lock.
func (d *driver) untilCommit(state *loopState, now time.Time) time.Duration {
	status := d.core.Status()
	isAwaited := status.NeedsCommit() || state.tickDue || d.pollLimit() != nil || d.pollWaitsForCommit()
	switch {
	case isAwaited:
		return 0
	case state.round.IsJoined():
		return state.round.Until(now)
	case !status.HasDueChanges(): // joining would use up a round that a later event may need
		return 0
	}

	if rest := d.ledgerBudget.until(now, false); rest > 0 {
		hasResults := status.HasOutputs() || d.links.MayAnnounce(d.optimisticProgress(), d.placement, now)
		if rest = d.ledgerBudget.until(now, hasResults); rest > 0 {
			return rest
		}
	}
	state.round.Join(d.p, now)
	return state.round.Until(now)
}

// optimisticProgress returns the most that the next transaction could announce.
func (d *driver) optimisticProgress() *chain.Progress {
	return &chain.Progress{Partition: d.p, Watermark: d.dispatcher.Watermark()}
}

// pace leaves watermark records to the next round, if a transaction has nothing else. It ends the round of one that is not empty.
func (d *driver) pace(state *loopState, c *commit) {
	if c.HasOnlyAnnouncements() && state.releaseErr == nil {
		now := time.Now()
		state.round.Join(d.p, now)
		if state.round.Until(now) > 0 {
			d.links.Announcer.Withdraw()
			c.Outputs = nil
			d.wake() // the next plan waits for the round
		}
	}

	if !c.Empty() && !c.More { // changes that did not fit belong to the same round
		state.round.Leave()
	}
}

const (
	// ledgerByteTime limits a partition's ledgers to 50 KB a second.
	ledgerByteTime = 20 * time.Microsecond
	// maxLedgerTime is the most that one ledger costs, and the longest wait after it.
	maxLedgerTime = time.Second
	// ledgerCredit is the number of ledgers by which transactions with results may exceed the limit. The results of a window
	// thus do not wait.
	ledgerCredit = 4
)

// ledgerBudget limits the bytes of a partition's ledgers. Each transaction writes the whole ledger, and that grows with the time for
// which events wait. So without a limit, a longer wait would multiply the writes.
type ledgerBudget struct {
	lastSpent time.Time
	lastCost  time.Duration
	paidUntil time.Time // when all ledgers so far are paid for
}

// spend notes that a ledger is being written.
func (b *ledgerBudget) spend(bytes int, now time.Time) {
	b.lastSpent = now
	b.lastCost = min(time.Duration(bytes)*ledgerByteTime, maxLedgerTime)

	// Transactions that could not wait, as in a backlog, must not build up a debt beyond the credit.
	debt := min(max(b.paidUntil.Sub(now), 0), ledgerCredit*b.lastCost)
	b.paidUntil = now.Add(debt + b.lastCost)
}

// until returns how long the next transaction must wait, if the result is positive.
func (b *ledgerBudget) until(now time.Time, hasResults bool) time.Duration {
	rest := b.paidUntil.Sub(now)
	if hasResults {
		rest -= ledgerCredit * b.lastCost
	}
	return min(rest, maxLedgerTime-now.Sub(b.lastSpent))
}
