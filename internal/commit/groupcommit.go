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

// Group commit: one goroutine owns a partition's producer and runs its transactions one after
// another. Writes that come while one is in flight form the next. Nobody waits for a batch to fill,
// unless an option says so: a lone write goes at once. Where many partitions are busy, their
// transactions are shares of one (see shared.go). An offset that no write carries is committed in
// the same way, at every CommitInterval and at the end.
//
//	forever
//	  take what is queued, up to the bounds
//	  until it committed or can't
//	    read the generation, then check the handle
//	    if producer or generation are new: look who committed last
//	    commit the offset in the transaction     (a stale owner stops here)
//	      refused: ask again under the next generation, in this transaction
//	    produce snapshots and outputs
//	    end the transaction
//	      no answer: look for this transaction's name in the metadata of the
//	      committed offset; while it is pending, replace the producer; where
//	      the metadata can't tell, look at what it produced
//	  answer every caller
//
// Invariants: everything that is committed for the partition is in a transaction of its
// transactional id, or of one that it has named, with a live generation; between a takeover and any
// commit of its ownership no other ownership has committed (see fence.go); the offset is what was
// advanced to before the transaction began, or the batch's own; a batch is tried again only when it
// is certain that it did not commit; after any failure the producer is replaced before the next
// transaction, which aborts whatever was open; every caller is answered once.
//
// The obvious order, produce first, is several times slower from
// transaction.version 2 on (the broker then waits in steps of 20 ms for the
// last transaction's markers) and lets a stale owner's records into the log,
// to be aborted there.

// Broker is all that the group commit needs of the outside world. Each func is
// called by the owning goroutine only, one at a time, except open and member,
// which any goroutine may call.
type Broker struct {
	// Member reads the live membership.
	Member func() wire.Member
	// CheckOwned is nil while the ownership may write, and else why not.
	CheckOwned func() error
	// carrier is the partition's own producer.
	Txn
	// ReplaceProducer replaces the producer, which aborts or completes whatever the old
	// one left.
	ReplaceProducer func(ctx context.Context, reason error) error
	// StableCommit fetches the group's commit, if no transaction is pending on it; if
	// one is, UNSTABLE_OFFSET_COMMIT.
	StableCommit func(ctx context.Context) (wire.Commit, error)
	// LatestCommit fetches the group's commit, whatever is pending.
	LatestCommit func(ctx context.Context) (wire.Commit, error)
	// TxnStatus looks up what became of a record of an earlier transaction.
	TxnStatus func(ctx context.Context, r *kgo.Record) (cursor.TxnStatus, error)
	// KnowsAssignment reports whether the member knows what it has in the live generation.
	KnowsAssignment func() bool
	// HasUnansweredRequest reports, once, that a request of the last transactions got no
	// answer at some try, so that it may still arrive.
	HasUnansweredRequest func() bool
	// LoseIfOutage ends the ownership if the group coordinator was unreachable after the given time.
	LoseIfOutage func(since time.Time)
	// RefreshAtEnd reports whether an ownership that ends now should commit an unchanged offset.
	RefreshAtEnd func() bool
}

// Txn brings one transaction after the other to Kafka, or a share of one (see shared.go). After
// an error it must be replaced.
type Txn struct {
	// CommitOffsets puts the offsets of all inputs into the transaction, and opens it.
	CommitOffsets func(ctx context.Context, m wire.Member, commits []wire.Commit) error
	// Produce sends the records and waits for all of them. It fills in their
	// offsets, and returns why some failed, as producer.Produce does.
	Produce func(ctx context.Context, records iter.Seq[*kgo.Record], isolateRecords bool) []error
	// End commits the transaction.
	End func(ctx context.Context) error
	// Leave says that a transaction is not to be committed, if it has not come to an end.
	Leave func()
}

// Config holds the values that the takeover determines. They do not change afterwards.
type Config struct {
	Topic         string
	Partition     int32
	SnapshotTopic string       // topic
	SnapshotID    string       // for the commits
	LogStart      int64        // of the snapshot log when the partition was taken over
	Owner         string       // names this ownership's commits
	Since         int64        // when it began, in seconds since 1970
	Address       string       // of the member
	InputID       string       // the first input's id, for the commits
	Secondary     []wire.Topic // the other inputs
	Former        []string     // those that were taken away, for the commits
	Inherited     wire.Commit  // the group's commit at the takeover
	MaxWrites     int
	MaxBytes      int
	Timeout       time.Duration // how long a batch is tried
	FenceWait     time.Duration
	Linger        time.Duration // before a transaction of its own
	Broker        Broker
	Shared        *SharedCommitter
	Queue         *Queue
	Offsets       Trackers
	EndOwnership  func(error) // ends the ownership, and refuses what is queued
	Hooks         Hooks
	Log           *slog.Logger

	Member  wire.Member // the membership before the inherited commit was fetched
	LogEnd  int64       // of the snapshot log at the takeover, or format.Unknown without snapshots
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

// GroupCommit is one ownership's group commit.
type GroupCommit struct {
	Config

	// What other goroutines read or set.
	inFlight     atomic.Int64
	offsetDue    atomic.Bool  // CommitInterval has passed
	snapshotsEnd atomic.Int64 // of the snapshot partition, as far as known; recoveries read it, too

	// What only the owning goroutine touches, save that the takeover claims before it runs.
	running           bool             // the takeover is over
	rebuilding        bool             // the tombstones of a rebuild are the first that is committed: an offset without them would hide why they must be
	finalCommit       bool             // nothing comes after this
	sequence          int64            // of the last transaction
	lastProgress      time.Time        // when something was last committed, or refused for its own sake
	markerPending     bool             // the last transaction's follows, if it is not there yet
	markerSize        markerSize       // what this ownership has observed
	committedAt       time.Time        // of the last commit
	markerSession     *producerSession // which that was in; nil: the partition's own
	lastCommitSession *producerSession // which the last transaction was in that committed; nil: the partition's own
	session           *producerSession // of shared transactions, in which the partition takes part; nil: in none
	sharedID          string           // the shared id that a commit may name
	verifiedMember    wire.Member      // under whom nobody else was seen to have committed; none with a new producer
	conflicts         conflictDetector
	replaceReason     error              // why the producer must be replaced before it is used
	unresolved        *attemptResult     // the last transaction, if it may have committed and nobody could tell
	unansweredAt      time.Time          // when a request was last found that may still arrive
	recommitted       []offsets.Position // that were to be committed a second time for that
	isolateRecords    bool               // the next records are sent one by one, to find out which are refused
}

// Run is the owning goroutine. It returns when the queue is drained and the last offset
// committed, or ctx, the ownership's own, ends.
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
	finalRefreshAge       = 10 * time.Second // younger commits are not repeated at a graceful stop
	finalRefreshTimeout   = 5 * time.Second  // limits how long unreachable brokers delay the stop
)

// refreshOffsets commits the offsets of all inputs, changed or not.
func (g *GroupCommit) refreshOffsets(ctx context.Context) {
	if !g.rebuilding {
		g.commit(ctx, nil)
		g.abortIfIdle(ctx)
	}
}

// waitForMoreWrites gives the next transaction time to become larger.
func (g *GroupCommit) waitForMoreWrites(ctx context.Context) {
	switch {
	case g.lastCommitSession != nil && g.lastCommitSession == g.Shared.currentSession():
		g.Shared.waitAtGate(ctx)
	case g.Linger > 0:
		wait.Sleep(ctx, g.Linger)
	}
}

// CommitSoon has the offset committed, if it was advanced and no write carries it.
func (g *GroupCommit) CommitSoon() {
	g.offsetDue.Store(true)
	g.Queue.signal()
}

// Claim commits the offset that the ownership begins at, and so names the ownership to
// all others. Called before run.
func (g *GroupCommit) Claim(ctx context.Context) error { return g.commitWithRetries(ctx, nil).err }

// abortIfIdle replaces a producer that may have something open, so that nothing stays
// pinned until the next write.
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

// checkUnansweredRequests condemns a producer whose last requests may still be on their way.
func (g *GroupCommit) checkUnansweredRequests() {
	if g.Broker.HasUnansweredRequest() {
		g.replaceReason = cmp.Or(g.replaceReason, errUnansweredRequest)
		g.markOffsetUnreliable()
	}
}

// markOffsetUnreliable does not count on the committed offset for a while. An old coordinator (seen with Kafka 3.3 and
// 3.9) refuses a late TxnOffsetCommit for its epoch, but forgets the one that is pending meanwhile:
// the offset then stays behind what was committed.
func (g *GroupCommit) markOffsetUnreliable() {
	g.unansweredAt = time.Now()
	g.Offsets.markDirty()
}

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

func (g *GroupCommit) complete(w *Write, generation int32, err error) {
	if err != nil {
		err = g.Hooks.WriteError(generation, err)
	}
	w.done <- err
}

// commit brings one batch to its end and answers all of it. Writes that can never be made
// are taken out, and the others are committed without them, in their order.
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
		// First, for a handler may return the error at once, which is a failure of its
		// own as long as it has the partition.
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

// batchResult is where the attempts at one batch ended.
type batchResult struct {
	outcome    outcome
	generation int32
	offset     int64
	attempts   int
	err        error
	rejected   map[*Write]error // with the verdict refused: those that can never be made
	fatal      bool             // the ownership is over
	timedOut   bool             // its time was up
}

// commitWithRetries tries a batch until it committed, cannot, or its time is up. One without
// writes, for the offset alone, gives way to writes if it fails.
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
			// However late it is, an answer is worth some more time.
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
			// Stayed refused, or somebody else has committed: it is his.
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

// batchDeadline is until when a batch is tried. What its writes have waited counts, unless transactions were answered
// meanwhile. There is always time for an attempt.
func (g *GroupCommit) batchDeadline(batch []*Write, now time.Time) time.Time {
	since := now
	if n := len(batch); n > 0 {
		since = wait.Later(batch[n-1].queuedAt, g.lastProgress)
	}
	return wait.Later(since.Add(g.Timeout), now.Add(g.minBatchTime()))
}

// minBatchTime is what each batch has at least: the time in which a refused generation is followed by another, or is not,
// if TransactionTimeout is longer.
func (g *GroupCommit) minBatchTime() time.Duration {
	return min(g.Timeout*4/5, max(g.Timeout/10, g.FenceWait+time.Second))
}

// takeOverdue takes out of the queue what would wait for more than twice TransactionTimeout if the next batch failed, too.
func (g *GroupCommit) takeOverdue() []*Write {
	cutoff := time.Now().Add(g.minBatchTime() - 2*g.Timeout)
	if !g.lastProgress.Before(cutoff) {
		return nil
	}
	return g.Queue.takeBefore(cutoff)
}

// traceBatch tells what became of a batch.
func (g *GroupCommit) traceBatch(batch []*Write, result batchResult, took time.Duration) {
	records, completed := countRecords(batch), len(batch)
	if result.outcome == recordsRejected {
		completed = len(result.rejected) // the others are in the next one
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
