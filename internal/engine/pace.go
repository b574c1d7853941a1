package engine

import (
	"time"

	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
)

// This file makes a partition's transactions wait: for the member's next round, until their ledgers are paid for, and in a backlog
// for more changes. Calls continue meanwhile, so the transaction grows.

// pacer decides how long the next transaction waits.
type pacer struct {
	d            *driver
	growth       growth                   // only the loop uses it
	round        partitionapi.CommitRound // the member's round that the next transaction has joined; only the loop uses it
	ledgerBudget ledgerBudget             // the running commit spends it, and the loop reads it while none is running
}

// untilCommit returns how long to delay a transaction for which isCommitAwaited is false. Zero or less means no
// delay. The transaction first waits until ledgerBudget allows another write of the ledger. untilCommit then
// joins the member's next round of commits (see persistence.TransactionInterval), and returns the time until
// that round. The caller holds the lock.
func (p *pacer) untilCommit(now time.Time) time.Duration {
	status := p.d.scheduler.Status()
	switch {
	case p.round.IsJoined():
		return p.round.Until(now)
	case !status.HasDueChanges(): // joining would use up a round that a later event may need
		return 0
	}

	if p.ledgerBudget.remainingDelay(now, 0) > 0 {
		if rest := p.ledgerBudget.remainingDelay(now, p.ledgerCredit(now)); rest > 0 {
			return rest
		}
	}
	p.round.Join(p.d.p, now)
	return p.round.Until(now)
}

// ledgerCredit returns the number of ledgers by which the next transaction may exceed the budget. The caller holds the lock.
func (p *pacer) ledgerCredit(now time.Time) int {
	d := p.d
	atBest := &chain.Progress{Partition: d.p, Watermark: d.dispatcher.Watermark()}
	switch {
	case d.scheduler.Status().HasOutputs():
		return outputCredit
	case d.links.MayAnnounce(atBest, d.placement, now):
		return announcementCredit
	}
	return 0
}

// applyCommitRound applies the member's rounds of commits (see persistence.TransactionInterval) to a prepared transaction.
// If the transaction may wait and has only watermark records, pace removes those records until the round
// begins. A transaction that does write uses up the partition's round, so the next transaction must join a new
// round.
func (p *pacer) applyCommitRound(c *commit, mayWait bool) {
	if mayWait && c.HasOnlyAnnouncements() {
		now := time.Now()
		p.round.Join(p.d.p, now)
		if p.round.Until(now) > 0 {
			p.d.links.Announcer.Withdraw()
			c.Outputs = nil
			p.d.wake() // the next plan waits for the round
		}
	}

	if !c.Empty() && !c.HasMore { // changes that did not fit belong to the same round
		p.round.Leave()
	}
}

// letsTransactionGrow reports whether the due changes should wait. They do not if anything waits for their commit. The caller holds the lock.
func (p *pacer) letsTransactionGrow(now time.Time) bool {
	if !p.d.f.spec.GrowsInBacklog() || !now.Before(p.growth.until) {
		return false
	}
	return !p.d.scheduler.Status().NeedsCommit() && !p.d.pollWaitsForCommit()
}

// growthTime is the time between the starts of two transactions in a backlog.
const growthTime = limits.BacklogAge / limits.BacklogDelayShare

// growth decides how long the next transaction waits for more changes in a job's backlog. A larger transaction writes each changed key
// once for more events, fills its packs, and shares its requests among more records.
type growth struct {
	previousEnd int64 // the last position of the previous transaction
	until       time.Time
}

// collected notes a transaction up to a position. expected is when the newest event would have arrived without a backlog.
func (g *growth) collected(through int64, expected, now time.Time) {
	isBacklog := through-g.previousEnd >= limits.BacklogEvents && now.Sub(expected) >= limits.BacklogAge
	if isBacklog {
		g.until = now.Add(growthTime)
	}
	g.previousEnd = max(g.previousEnd, through)
}

const (
	// ledgerByteTime limits a partition's ledgers to 50 KB a second.
	ledgerByteTime = 20 * time.Microsecond
	// maxLedgerTime is the most that one ledger costs, and the longest wait after it.
	maxLedgerTime = time.Second
	// outputCredit is the number of ledgers by which transactions with outputs may exceed the limit, so that a closing window does not
	// wait. That of announcements is lower, because steady ones would use it all up.
	outputCredit       = 6
	announcementCredit = 3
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
	debt := min(max(b.paidUntil.Sub(now), 0), outputCredit*b.lastCost)
	b.paidUntil = now.Add(debt + b.lastCost)
}

// remainingDelay returns how long a transaction with a credit of some ledgers must wait, if the result is positive.
func (b *ledgerBudget) remainingDelay(now time.Time, credit int) time.Duration {
	rest := b.paidUntil.Sub(now) - time.Duration(credit)*b.lastCost
	return min(rest, maxLedgerTime-now.Sub(b.lastSpent))
}
