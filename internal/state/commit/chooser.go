package commit

import (
	"slices"
	"time"
)

// txnChooser decides whether a partition's next transaction is a shared one. The partition may join a session only after
// a commit has named the session's transactional ID in its metadata, so that the next owner knows what to fence. Only the
// goroutine that commits uses it.
type txnChooser struct {
	cfg         *Config
	offsetTrust *offsetTrust

	// session is the shared session whose transactions the partition may join, or nil.
	session *producerSession
	// sharedID is the shared transactional ID that the committed metadata names or may name.
	sharedID string
	// lastCommitSession is the shared session of the last committed transaction, or nil for the
	// partition's own producer.
	lastCommitSession *producerSession

	// lastProduceSlow keeps the partition out of shared transactions until it has produced records in the usual time.
	// A shared request does not show whose records delayed it, so all participants then try alone, and only the slow ones
	// stay out.
	lastProduceSlow bool
	// offsetCommitTimes has the durations of the last offset commits that did not overlap with their records, oldest first.
	offsetCommitTimes []time.Duration
}

// offsetCommitSamples is the number of recent offset commits whose shortest duration counts as the usual
// duration. A single sample says little, because the request may have had to wait for a connection or open one.
const offsetCommitSamples = 4

// choose returns the Txn for a batch: either a part in a shared transaction together with its session, or the
// partition's own producer and a nil session. A batch that must isolate its records is never shared.
func (c *txnChooser) choose(batch []*Write, isolateRecords bool) (Txn, *producerSession) {
	current := c.cfg.Shared.currentSession()
	if c.session != nil && c.session != current {
		// The session has ended. The partition may join the next one only after a commit on its own producer.
		if c.session.hasUnansweredRequest.Load() {
			c.offsetTrust.suspend() // the delayed request could make the coordinator drop a later offset commit
		}
		c.session = nil
	}

	// Ask even if the partition cannot join, because shouldShare also measures the load and requests a session.
	wanted := c.cfg.Shared != nil && c.cfg.Shared.shouldShare(c.cfg.Partition, batch)
	wouldDelayOthers := c.lastProduceSlow && countRecords(batch) > 0
	mayJoin := c.session != nil && !isolateRecords && !wouldDelayOthers
	if wanted && mayJoin && c.cfg.Broker.KnowsAssignment() {
		return c.cfg.Shared.newTxn(current, c.cfg.Partition, countBytes(batch), c.cfg.Broker.CheckOwned), current
	}

	c.cfg.Shared.leaveRound(c.cfg.Partition)
	return c.cfg.Broker.Txn, nil
}

// planSharedID returns the shared transactional ID that the next commit names in its metadata, and the session
// that the partition may join once that commit succeeds. It remembers the ID immediately, because the
// transaction may commit even if it returns an error.
func (c *txnChooser) planSharedID(isFinalCommit bool) (sharedID string, session *producerSession) {
	current := c.cfg.Shared.currentSession()
	if current == nil {
		return c.sharedID, nil // keep the ID: the previous session may have left a transaction open
	}
	if isFinalCommit {
		// Name no ID. The next owner would fence it, and this member's other partitions still use that
		// producer.
		return "", nil
	}

	c.sharedID = current.name
	return current.name, current
}

// onOffsetsSent records the duration of an offset commit. onProduced compares with the most recent durations.
func (c *txnChooser) onOffsetsSent(took time.Duration) {
	if len(c.offsetCommitTimes) == offsetCommitSamples {
		c.offsetCommitTimes = slices.Delete(c.offsetCommitTimes, 0, 1)
	}
	c.offsetCommitTimes = append(c.offsetCommitTimes, took)
}

// onProduced records whether producing a transaction's records took unusually long compared with an offset
// commit. If so, choose keeps the partition's records out of shared transactions, where they would delay other
// partitions.
func (c *txnChooser) onProduced(took time.Duration) {
	var usualOffsetCommit time.Duration
	if len(c.offsetCommitTimes) > 0 {
		usualOffsetCommit = slices.Min(c.offsetCommitTimes)
	}
	c.lastProduceSlow = isSlowProduce(took, usualOffsetCommit)
}

// onCommitted records the shared ID that a committed transaction has named, which allows the partition to join
// that ID's session from now on. It also records the session that ran the transaction, for isSharing.
func (c *txnChooser) onCommitted(a *attemptResult) {
	c.session = a.nextSession
	c.sharedID = a.sharedID
	c.lastCommitSession = a.session
}

// isSharing reports whether the last commit was shared, in a session that still exists.
func (c *txnChooser) isSharing() bool {
	return c.lastCommitSession != nil && c.lastCommitSession == c.cfg.Shared.currentSession()
}
