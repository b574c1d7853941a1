package commit

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// Broker is a GroupCommit's access to Kafka and to the group membership. The functions are called
// one at a time by the goroutine that commits, except Member and CheckOwned, which must be safe for
// concurrent use.
type Broker struct {
	// Member returns the consumer's current member ID and generation.
	Member func() wire.Member
	// CheckOwned returns nil while the ownership may write, and afterwards the reason why it ended.
	CheckOwned func() error
	// Txn runs transactions on the partition's own producer.
	Txn
	// ReplaceProducer creates a new producer. Its InitProducerID aborts or completes any transaction
	// that the old one left open.
	ReplaceProducer func(ctx context.Context, reason error) error
	// StableCommit fetches the group's committed offset for the primary input. It fails with
	// UNSTABLE_OFFSET_COMMIT while a transactional commit is pending.
	StableCommit func(ctx context.Context) (wire.Commit, error)
	// LatestCommit is like StableCommit but ignores pending commits.
	LatestCommit func(ctx context.Context) (wire.Commit, error)
	// TxnStatus reads the log to find out whether the transaction that produced r committed.
	TxnStatus func(ctx context.Context, r *kgo.Record) (cursor.TxnStatus, error)
	// KnowsAssignment reports whether the member has received its assignment for the current generation.
	KnowsAssignment func() bool
	// HasUnansweredRequest reports whether, since the previous call, a transactional request got no
	// response and could still reach the broker.
	HasUnansweredRequest func() bool
	// LoseIfOutage ends the ownership if the group coordinator was unreachable after the given time.
	LoseIfOutage func(since time.Time)
	// RefreshAtEnd reports whether an ownership that ends now should commit an unchanged offset.
	RefreshAtEnd func() bool
}

// Txn runs a partition's transactions one at a time, either on its own producer or as a participant
// in a shared transaction. After an error, the underlying producer must be replaced.
type Txn struct {
	// CommitOffsets opens the transaction and adds one offset per input to it, primary input first.
	CommitOffsets func(ctx context.Context, m wire.Member, commits []wire.Commit) error
	// Produce sends the records, waits for their acknowledgements and sets their offsets. See
	// producer.Producer.Produce for isolateRecords and the errors.
	Produce func(ctx context.Context, records iter.Seq[*kgo.Record], isolateRecords bool) []error
	// End commits the transaction.
	End func(ctx context.Context) error
	// Leave is called after every attempt. If End was not reached, it keeps a shared transaction from
	// committing.
	Leave func()
}

// Config holds the values that the takeover determines. They do not change afterwards.
type Config struct {
	// Topic and Partition identify the owned partition of the primary input.
	Topic         string
	Partition     int32
	SnapshotTopic string        // name of the snapshot topic
	SnapshotID    string        // ID of the snapshot topic, for the commit metadata
	LogStart      int64         // start offset of the snapshot log at the takeover
	Owner         string        // identifies this ownership in the commit metadata
	Since         int64         // start of the ownership, in Unix seconds
	Address       string        // address that the member advertises for queries, if any
	InputID       string        // topic ID of the primary input, for the commit metadata
	Secondary     []wire.Topic  // secondary inputs
	Former        []string      // topics that are no longer inputs, for the commit metadata
	Inherited     wire.Commit   // the group's commit at the takeover
	MaxWrites     int           // limit on the records in one transaction
	MaxBytes      int           // limit on the bytes in one transaction
	Timeout       time.Duration // how long a batch is retried (TransactionTimeout)
	FenceWait     time.Duration // wait for a new generation after a rejected one; see OwnershipWait
	Linger        time.Duration // wait for more writes before a transaction that is not shared
	Broker        Broker
	Shared        *SharedCommitter // nil disables shared transactions
	Queue         *Queue
	Offsets       Trackers
	EndOwnership  func(error) // ends the ownership and fails the queued writes
	Hooks         Hooks
	Log           *slog.Logger

	Member  wire.Member // the membership before the inherited commit was fetched
	LogEnd  int64       // end offset of the snapshot log at the takeover, or format.Unknown without snapshots
	Rebuild bool        // the first writes are the tombstones of a rebuild
}

// NewGroupCommit returns a group commit that is ready for Claim and Run.
func NewGroupCommit(cfg Config) *GroupCommit {
	g := &GroupCommit{Config: cfg, verifiedMember: cfg.Member, rebuilding: cfg.Rebuild}
	g.snapshotsEnd.Store(cfg.LogEnd)
	return g
}

// SnapshotsEnd returns a lower bound of the snapshot log's end. It is safe for concurrent use.
func (g *GroupCommit) SnapshotsEnd() int64 { return g.snapshotsEnd.Load() }

// InFlight returns the number of writes in the current transaction. It is safe for concurrent use.
func (g *GroupCommit) InFlight() int { return int(g.inFlight.Load()) }

// GroupCommit commits the writes and input offsets of one ownership. Call Claim, then Run. The
// package comment describes the protocol and its invariants.
type GroupCommit struct {
	Config

	// These fields are shared with other goroutines.
	inFlight     atomic.Int64 // number of writes in the current transaction
	offsetDue    atomic.Bool  // set by CommitSoon: commit advanced offsets even without a write
	snapshotsEnd atomic.Int64 // lower bound of the snapshot log's end offset

	// The remaining fields are used only by Claim and then by Run's goroutine.

	// running is set when Run starts, that is, after the takeover.
	running bool
	// rebuilding is set until all tombstones of a rebuild have committed. It suppresses offset-only
	// commits, which would hide from the next owner that a rebuild is needed.
	rebuilding bool
	// finalCommit is set once the queue is closed and empty: the next commit is the ownership's last.
	finalCommit bool
	// sequence is the number of the latest transaction attempt.
	sequence int64
	// lastProgress is when a transaction last committed or had records rejected.
	lastProgress time.Time
	// markerPending is set if the commit marker that follows the latest snapshots is not yet counted in
	// snapshotsEnd.
	markerPending bool
	// markerSize is the size of a transaction marker as observed by this ownership.
	markerSize markerSize
	// committedAt is the time of the last successful commit.
	committedAt time.Time
	// markerSession is the shared session that writes the pending marker, or nil for the partition's own
	// producer.
	markerSession *producerSession
	// lastCommitSession is the shared session of the last committed transaction, or nil for the
	// partition's own producer.
	lastCommitSession *producerSession
	// session is the shared session whose transactions the partition may join, or nil.
	session *producerSession
	// sharedID is the shared transactional ID that the committed metadata names or may name.
	sharedID string
	// verifiedMember is the member ID and generation at the last check that no other owner had
	// committed. It is cleared when the producer is replaced.
	verifiedMember wire.Member
	// conflicts counts producer fences to detect another user of the transactional ID.
	conflicts conflictDetector
	// replaceReason, if not nil, is why the producer must be replaced before its next use.
	replaceReason error
	// unresolved is the previous transaction, if its outcome could not be determined.
	unresolved *attemptResult
	// unansweredAt is when a request that could still reach the broker was last detected.
	unansweredAt time.Time
	// recommitted holds the positions last scheduled for a second commit because the committed offset
	// was unreliable.
	recommitted []offsets.Position
	// isolateRecords makes the next attempt send one record per batch, to find out which records the
	// broker rejects.
	isolateRecords bool
}

// Run commits queued writes and advanced offsets. It returns after the final commit once the queue
// is closed and empty, or when ctx, the ownership's context, ends.
func (g *GroupCommit) Run(ctx context.Context) {
	g.running = true
	g.Shared.markActive()
	defer g.Shared.markIdle()
	refresh := time.NewTimer(offsetRefreshInterval)
	defer refresh.Stop()
	for drained := false; !drained; {
		if g.Queue.Len() > 0 {
			g.waitForMoreWrites(ctx)
		}
		var batch []*Write
		batch, drained = g.Queue.take(g.MaxWrites, g.MaxBytes)
		due := g.offsetDue.Swap(false) || drained
		g.finalCommit = drained
		switch {
		case len(batch) > 0 || !g.rebuilding && (due && g.Offsets.dirty() || drained && (g.sharedID != "" || g.Address != "")):
			g.inFlight.Store(int64(len(batch)))
			g.commit(ctx, batch)
			g.inFlight.Store(0)
			g.abortIfIdle(ctx)
		case drained && time.Since(g.committedAt) > finalRefreshAge && g.Broker.RefreshAtEnd():
			bounded, cancel := context.WithTimeout(ctx, finalRefreshTimeout)
			g.refreshOffsets(bounded)
			cancel()
		case !drained:
			g.Shared.markIdle()
			select {
			case <-g.Queue.wake:
			case <-refresh.C:
				if time.Since(g.committedAt) >= offsetRefreshInterval {
					g.refreshOffsets(ctx)
				}
				refresh.Reset(max(offsetRefreshInterval-time.Since(g.committedAt), offsetRefreshRetry))
			case <-ctx.Done():
			}
			g.Shared.markActive()
			if ctx.Err() != nil {
				g.failWrites(g.Queue.closeAndTakeAll(g.stopReason(ctx)), g.stopReason(ctx))
				return
			}
		}
	}
}

// Under KIP-848 an offset's retention period starts at its last commit, and the offset is deleted
// as soon as the group is empty after that period. So unchanged offsets are committed again.
const (
	offsetRefreshInterval = 10 * time.Minute
	offsetRefreshRetry    = time.Minute
	finalRefreshAge       = 10 * time.Second // newer commits are not repeated at a graceful shutdown
	finalRefreshTimeout   = 5 * time.Second  // limits how long unreachable brokers delay the shutdown
)

// refreshOffsets commits the offsets of all inputs, changed or not.
func (g *GroupCommit) refreshOffsets(ctx context.Context) {
	if !g.rebuilding {
		g.commit(ctx, nil)
		g.abortIfIdle(ctx)
	}
}

// waitForMoreWrites lets the next batch grow. A partition whose last transaction was shared waits
// for the next shared one to start; any other waits for Linger.
func (g *GroupCommit) waitForMoreWrites(ctx context.Context) {
	switch {
	case g.lastCommitSession != nil && g.lastCommitSession == g.Shared.currentSession():
		g.Shared.waitAtGate(ctx)
	case g.Linger > 0:
		wait.Sleep(ctx, g.Linger)
	}
}

// CommitSoon asks Run to commit offsets that have advanced, even if no write is queued. It does not
// block and is safe for concurrent use.
func (g *GroupCommit) CommitSoon() {
	g.offsetDue.Store(true)
	g.Queue.signal()
}

// Claim commits the ownership's starting offsets. The commit metadata names this ownership, which is
// how earlier owners learn that they are stale. Claim must return before Run is called.
func (g *GroupCommit) Claim(ctx context.Context) error { return g.commitWithRetries(ctx, nil).err }

// abortIfIdle replaces a failed producer when no write is queued, so that its open transaction does
// not block read_committed consumers until the next write. A fenced producer is left to
// prepareProducer, which first checks for a newer owner.
func (g *GroupCommit) abortIfIdle(ctx context.Context) {
	g.checkUnansweredRequests()
	if g.replaceReason != nil && !errdefs.IsProducerFenced(g.replaceReason) && g.Broker.CheckOwned() == nil && g.Queue.Len() == 0 {
		bounded, cancel := context.WithTimeout(ctx, g.Timeout)
		defer cancel()
		if err := g.replaceProducer(bounded); err != nil {
			g.Log.Warn("replacing the producer failed; retrying with the next write", "error", err)
		}
	}
}

// checkUnansweredRequests marks the producer for replacement, and the committed offset as
// unreliable, if an unanswered request could still reach the broker.
func (g *GroupCommit) checkUnansweredRequests() {
	if g.Broker.HasUnansweredRequest() {
		g.replaceReason = cmp.Or(g.replaceReason, errUnansweredRequest)
		g.markOffsetUnreliable()
	}
}

// markOffsetUnreliable stops trusting the committed offset for maxRequestDelay and schedules it to
// be committed again. Older group coordinators (seen with Kafka 3.3 and 3.9) reject a delayed
// TxnOffsetCommit for its stale epoch, but also drop the offset commit that is pending at that
// moment. The group's offset then lags behind the committed transaction.
func (g *GroupCommit) markOffsetUnreliable() {
	g.unansweredAt = time.Now()
	g.Offsets.markDirty()
}

// stopReason returns why the group commit can no longer write. It never returns nil.
func (g *GroupCommit) stopReason(ctx context.Context) error {
	if err := g.Broker.CheckOwned(); err != nil {
		return err
	}
	if err := context.Cause(ctx); err != nil {
		return err
	}
	return errdefs.ErrClosed
}

func (g *GroupCommit) failWrites(writes []*Write, err error) {
	for _, w := range writes {
		g.complete(w, 0, err)
	}
}

// complete delivers a write's result to its caller. It must be called once per write.
func (g *GroupCommit) complete(w *Write, generation int32, err error) {
	if err != nil {
		err = g.Hooks.WriteError(generation, err)
	}
	w.done <- err
}

// commit commits a batch and completes all its writes. Writes with rejected records fail, and the
// others are retried without them, in order. An empty batch commits only the offsets.
func (g *GroupCommit) commit(ctx context.Context, batch []*Write) {
	result := g.commitWithRetries(ctx, batch)
	for result.outcome == recordsRejected {
		g.lastProgress = time.Now()
		rest := make([]*Write, 0, len(batch)-len(result.rejected))
		for _, w := range batch {
			if err := result.rejected[w]; err != nil {
				g.complete(w, result.generation, err)
			} else {
				rest = append(rest, w)
			}
		}
		if batch = rest; len(batch) == 0 {
			return
		}
		result = g.commitWithRetries(ctx, batch)
	}
	if result.fatal {
		// End the ownership before completing the writes. A handler may return the error at once, which
		// would count as a handler failure if the partition were still owned.
		g.EndOwnership(result.err)
	}
	if len(batch) == 0 && result.err != nil && g.Broker.CheckOwned() == nil {
		g.Log.Warn("offset commit failed; retrying with the next write or CommitInterval", "error", result.err)
	}
	for _, w := range batch {
		g.complete(w, result.generation, result.err)
	}
	if result.timedOut {
		g.failWrites(g.takeOverdue(), fmt.Errorf("timed out in the queue behind a failed transaction: %w", result.err))
	}
}

// batchResult is the final result of all attempts to commit one batch.
type batchResult struct {
	outcome    outcome
	generation int32
	offset     int64
	attempts   int
	err        error
	rejected   map[*Write]error // the writes that can never succeed, if the outcome is recordsRejected
	fatal      bool             // the ownership must end
	timedOut   bool             // the batch's deadline passed
}

// commitWithRetries retries a batch until it commits, fails permanently or reaches its deadline. A
// failed offset-only commit is not retried if writes are queued, since they will carry the offset.
func (g *GroupCommit) commitWithRetries(ctx context.Context, batch []*Write) (result batchResult) {
	start := time.Now()
	defer func() { g.traceBatch(batch, result, time.Since(start)) }()
	deadline := g.batchDeadline(batch, start)
	var lastErr error
	var brokerErr errdefs.LastBrokerError
	for pause := time.Duration(0); ; pause = wait.Backoff(pause, 500*time.Millisecond) {
		if err := cmp.Or(g.Broker.CheckOwned(), context.Cause(ctx)); err != nil {
			result.outcome, result.err = notCommitted, errdefs.WithCause(err, lastErr)
			return result
		}
		if len(batch) == 0 && lastErr != nil && g.Queue.Len() > 0 {
			result.outcome, result.err = notCommitted, lastErr
			return result
		}
		if remaining := time.Until(deadline); remaining <= 0 {
			result.outcome, result.timedOut, result.err = notCommitted, true, fmt.Errorf("not committed within %v (TransactionTimeout), after %d attempts: %w", g.Timeout, result.attempts, lastErr)
			g.Broker.LoseIfOutage(deadline.Add(-g.Timeout))
			if probed, err := g.probeOwnership(ctx); err != nil {
				result.outcome, result.err, result.fatal = probed, errdefs.WithCause(err, lastErr), probed == generationRejected
			}
			return result
		}
		if pause > 0 && !wait.Sleep(ctx, pause) {
			continue
		}
		g.checkUnansweredRequests()
		a := g.prepareProducer(ctx, deadline)
		if a.err == nil {
			result.attempts++
			a = g.attempt(ctx, batch, deadline)
		}
		result.generation, lastErr = a.generation, brokerErr.Explain(a.err)
		if len(a.positions) > 0 {
			result.offset = a.positions[0].Offset
		}
		if a.outcome == outcomeUnknown {
			// Resolving the outcome is worth exceeding the batch's deadline.
			unresolved := a
			if a = g.resolveOutcome(ctx, a, wait.Later(deadline, time.Now().Add(g.Timeout/2))); a.outcome == outcomeUnknown {
				g.unresolved = &unresolved
				g.Broker.LoseIfOutage(start)
				a.err = errdefs.WithCause(a.err, g.Broker.CheckOwned())
			}
			lastErr = a.err
		}
		switch a.outcome {
		case committed:
			result.outcome, result.err = committed, nil
			if result.attempts == 1 {
				g.conflicts.recordCleanCommit()
			}
			g.reportFenceSurvived(a.survivedFence)
			return result
		case generationRejected:
			// No newer generation arrived, or another owner has committed.
			result.outcome, result.err, result.fatal = generationRejected, a.err, true
			return result
		case producerGone:
			if errdefs.IsProducerFenced(a.err) && g.conflicts.recordFence(a.generation, time.Now()) {
				result.outcome, result.err, result.fatal = producerGone, fmt.Errorf("%w (%w)", errdefs.ErrProducerConflict, a.err), true
				return result
			}
		case recordsRejected, nonRetriable, outcomeUnknown:
			result.outcome, result.err, result.rejected = a.outcome, a.err, a.rejected
			return result
		}
		g.Log.Debug("transaction failed; retrying", "attempt", result.attempts, "error", lastErr)
	}
}

// batchDeadline returns when to stop retrying a batch. Timeout counts from when its newest write was
// queued, or from lastProgress if that is later. The batch always gets at least minBatchTime.
func (g *GroupCommit) batchDeadline(batch []*Write, now time.Time) time.Time {
	since := now
	if n := len(batch); n > 0 {
		since = wait.Later(batch[n-1].queuedAt, g.lastProgress)
	}
	return wait.Later(since.Add(g.Timeout), now.Add(g.minBatchTime()))
}

// minBatchTime returns the time that a batch gets however long it was queued. If Timeout allows, it
// is enough to wait for the next generation after a rejected one.
func (g *GroupCommit) minBatchTime() time.Duration {
	return min(g.Timeout*4/5, max(g.Timeout/10, g.FenceWait+time.Second))
}

// takeOverdue removes and returns the queued writes that would have waited for more than twice
// Timeout, without any progress, if the next batch failed too.
func (g *GroupCommit) takeOverdue() []*Write {
	cutoff := time.Now().Add(g.minBatchTime() - 2*g.Timeout)
	if !g.lastProgress.Before(cutoff) {
		return nil
	}
	return g.Queue.takeBefore(cutoff)
}

// traceBatch reports a batch's result to the Transaction hook, or to the OffsetsCommitted hook if
// the batch has no records.
func (g *GroupCommit) traceBatch(batch []*Write, result batchResult, took time.Duration) {
	records, completed := countRecords(batch), len(batch)
	if result.outcome == recordsRejected {
		completed = len(result.rejected) // the other writes are reported with their retry
	}
	switch {
	case records > 0:
		g.Hooks.Transaction(TransactionInfo{Topic: g.Topic, Partition: g.Partition, Generation: result.generation, Writes: completed,
			Records: records, Offset: result.offset, Attempts: result.attempts, Took: took, Err: result.err, Batch: &batch})
	default:
		info := OffsetsInfo{Topic: g.Topic, Generation: result.generation, Offsets: make(map[int32]int64), Took: took, Err: result.err}
		if result.err == nil {
			info.Offsets[g.Partition] = result.offset
		}
		g.Hooks.OffsetsCommitted(info)
	}
}
