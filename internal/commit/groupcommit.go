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
	ReplaceProducer func(ctx context.Context, why error) error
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
	CommitOffsets func(ctx context.Context, m wire.Member, of []wire.Commit) error
	// Produce sends the records and waits for all of them. It fills in their
	// offsets, and returns why some failed, as producer.Produce does.
	Produce func(ctx context.Context, records iter.Seq[*kgo.Record], singly bool) []error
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
	g := &GroupCommit{Config: cfg, seen: cfg.Member, wiping: cfg.Rebuild}
	g.end.Store(cfg.LogEnd)
	return g
}

// SnapshotsEnd returns a lower bound of the snapshot log's end. It is safe for concurrent use.
func (g *GroupCommit) SnapshotsEnd() int64 { return g.end.Load() }

// InFlight returns the number of writes in the current transaction. It is safe for concurrent use.
func (g *GroupCommit) InFlight() int { return int(g.inFlight.Load()) }

// GroupCommit is one ownership's group commit.
type GroupCommit struct {
	Config

	// What other goroutines read or set.
	inFlight  atomic.Int64
	offsetDue atomic.Bool  // CommitInterval has passed
	end       atomic.Int64 // of the snapshot partition, as far as known; recoveries read it, too

	// What only the owning goroutine touches, save that the takeover claims before it runs.
	begun       bool        // the takeover is over
	wiping      bool        // the tombstones of a rebuild are the first that is committed: an offset without them would hide why they must be
	parting     bool        // nothing comes after this
	sequence    int64       // of the last transaction
	answered    time.Time   // when something was last committed, or refused for its own sake
	marker      bool        // the last transaction's follows, if it is not there yet
	markerSize  markerSize  // what this ownership has observed
	committedAt time.Time   // of the last commit
	markedBy    *session    // which that was in; nil: the partition's own
	lastBy      *session    // which the last transaction was in that committed; nil: the partition's own
	session     *session    // of shared transactions, in which the partition takes part; nil: in none
	named       string      // the shared id that a commit may name
	seen        wire.Member // under whom nobody else was seen to have committed; none with a new producer
	rivals      rivalry
	needsRenew  error              // why the producer must be replaced before it is used
	lost        *attempt           // the last transaction, if it may have committed and nobody could tell
	doubted     time.Time          // when a request was last found that may still arrive
	again       []offsets.Position // that were to be committed a second time for that
	singly      bool               // the next records are sent one by one, to find out which are refused
}

// Run is the owning goroutine. It returns when the queue is drained and the last offset
// committed, or ctx, the ownership's own, ends.
func (g *GroupCommit) Run(ctx context.Context) {
	g.begun = true
	g.Shared.enter()
	defer g.Shared.leave()
	refresh := time.NewTimer(offsetRefreshInterval)
	defer refresh.Stop()
	for last := false; !last; {
		if g.Queue.Len() > 0 {
			g.fill(ctx)
		}
		var batch []*Write
		batch, last = g.Queue.take(g.MaxWrites, g.MaxBytes)
		due := g.offsetDue.Swap(false) || last
		g.parting = last
		switch {
		case len(batch) > 0 || !g.wiping && (due && g.Offsets.dirty() || last && (g.named != "" || g.Address != "")):
			g.inFlight.Store(int64(len(batch)))
			g.commit(ctx, batch)
			g.inFlight.Store(0)
			g.tidy(ctx)
		case last && time.Since(g.committedAt) > finalRefreshAge && g.Broker.RefreshAtEnd():
			bounded, cancel := context.WithTimeout(ctx, finalRefreshTimeout)
			g.refreshOffsets(bounded)
			cancel()
		case !last:
			g.Shared.leave()
			select {
			case <-g.Queue.wake:
			case <-refresh.C:
				if time.Since(g.committedAt) >= offsetRefreshInterval {
					g.refreshOffsets(ctx)
				}
				refresh.Reset(max(offsetRefreshInterval-time.Since(g.committedAt), offsetRefreshRetry))
			case <-ctx.Done():
			}
			g.Shared.enter()
			if ctx.Err() != nil {
				g.refuse(g.Queue.clear(g.why(ctx)), g.why(ctx))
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
	if !g.wiping {
		g.commit(ctx, nil)
		g.tidy(ctx)
	}
}

// fill gives the next transaction time to become larger.
func (g *GroupCommit) fill(ctx context.Context) {
	switch {
	case g.lastBy != nil && g.lastBy == g.Shared.current():
		g.Shared.turn(ctx)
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
func (g *GroupCommit) Claim(ctx context.Context) error { return g.attempts(ctx, nil).err }

// tidy replaces a producer that may have something open, so that nothing stays
// pinned until the next write.
func (g *GroupCommit) tidy(ctx context.Context) {
	g.doubt()
	if g.needsRenew != nil && !errdefs.IsProducerFenced(g.needsRenew) && g.Broker.CheckOwned() == nil && g.Queue.Len() == 0 {
		bounded, cancel := context.WithTimeout(ctx, g.Timeout)
		defer cancel()
		if err := g.renew(bounded); err != nil {
			g.Log.Warn("replacing the producer failed; retrying with the next write", "error", err)
		}
	}
}

// doubt condemns a producer whose last requests may still be on their way.
func (g *GroupCommit) doubt() {
	if g.Broker.HasUnansweredRequest() {
		g.needsRenew = cmp.Or(g.needsRenew, errDoubtful)
		g.distrust()
	}
}

// distrust does not count on the committed offset for a while. An old coordinator (seen with Kafka 3.3 and
// 3.9) refuses a late TxnOffsetCommit for its epoch, but forgets the one that is pending meanwhile:
// the offset then stays behind what was committed.
func (g *GroupCommit) distrust() {
	g.doubted = time.Now()
	g.Offsets.forget()
}

func (g *GroupCommit) why(ctx context.Context) error {
	if err := g.Broker.CheckOwned(); err != nil {
		return err
	}
	if err := context.Cause(ctx); err != nil {
		return err
	}
	return errdefs.ErrClosed
}

func (g *GroupCommit) refuse(ws []*Write, err error) {
	for _, w := range ws {
		g.answer(w, 0, err)
	}
}

func (g *GroupCommit) answer(w *Write, generation int32, err error) {
	if err != nil {
		err = g.Hooks.WriteError(generation, err)
	}
	w.done <- err
}

// commit brings one batch to its end and answers all of it. Writes that can never be made
// are taken out, and the others are committed without them, in their order.
func (g *GroupCommit) commit(ctx context.Context, batch []*Write) {
	t := g.attempts(ctx, batch)
	for t.verdict == refused {
		g.answered = time.Now()
		rest := make([]*Write, 0, len(batch)-len(t.refused))
		for _, w := range batch {
			if err := t.refused[w]; err != nil {
				g.answer(w, t.generation, err)
			} else {
				rest = append(rest, w)
			}
		}
		if batch = rest; len(batch) == 0 {
			return
		}
		t = g.attempts(ctx, batch)
	}
	if t.fatal {
		// First, for a handler may return the error at once, which is a failure of its
		// own as long as it has the partition.
		g.EndOwnership(t.err)
	}
	if len(batch) == 0 && t.err != nil && g.Broker.CheckOwned() == nil {
		g.Log.Warn("offset commit failed; retrying with the next write or CommitInterval", "error", t.err)
	}
	for _, w := range batch {
		g.answer(w, t.generation, t.err)
	}
	if t.late {
		g.refuse(g.overdue(), fmt.Errorf("timed out in the queue behind a failed transaction: %w", t.err))
	}
}

// trial is where the attempts at one batch ended.
type trial struct {
	verdict    verdict
	generation int32
	offset     int64
	attempts   int
	err        error
	refused    map[*Write]error // with the verdict refused: those that can never be made
	fatal      bool             // the ownership is over
	late       bool             // its time was up
}

// attempts tries a batch until it committed, cannot, or its time is up. One without
// writes, for the offset alone, gives way to writes if it fails.
func (g *GroupCommit) attempts(ctx context.Context, batch []*Write) (t trial) {
	began := time.Now()
	defer func() { g.traced(batch, t, time.Since(began)) }()
	deadline := g.deadline(batch, began)
	var last error
	var said errdefs.LastBrokerError
	for pause := time.Duration(0); ; pause = wait.Backoff(pause, 500*time.Millisecond) {
		if err := cmp.Or(g.Broker.CheckOwned(), context.Cause(ctx)); err != nil {
			t.verdict, t.err = unlanded, errdefs.WithCause(err, last)
			return t
		}
		if len(batch) == 0 && last != nil && g.Queue.Len() > 0 {
			t.verdict, t.err = unlanded, last
			return t
		}
		if left := time.Until(deadline); left <= 0 {
			t.verdict, t.late, t.err = unlanded, true, fmt.Errorf("not committed within %v (TransactionTimeout), after %d attempts: %w", g.Timeout, t.attempts, last)
			g.Broker.LoseIfOutage(deadline.Add(-g.Timeout))
			if v, err := g.disowned(ctx); err != nil {
				t.verdict, t.err, t.fatal = v, errdefs.WithCause(err, last), v == askOwnership
			}
			return t
		}
		if pause > 0 && !wait.Sleep(ctx, pause) {
			continue
		}
		g.doubt()
		a := g.ready(ctx, deadline)
		if a.err == nil {
			t.attempts++
			a = g.attempt(ctx, batch, deadline)
		}
		t.generation, last = a.generation, said.Explain(a.err)
		if len(a.pos) > 0 {
			t.offset = a.pos[0].Offset
		}
		if a.verdict == unsettled {
			// However late it is, an answer is worth some more time.
			lost := a
			if a = g.settle(ctx, a, wait.Later(deadline, time.Now().Add(g.Timeout/2))); a.verdict == unsettled {
				g.lost = &lost
				g.Broker.LoseIfOutage(began)
				a.err = errdefs.WithCause(a.err, g.Broker.CheckOwned())
			}
			last = a.err
		}
		switch a.verdict {
		case committed:
			t.verdict, t.err = committed, nil
			if t.attempts == 1 {
				g.rivals.undisturbed()
			}
			g.survived(a.survived)
			return t
		case askOwnership:
			// Stayed refused, or somebody else has committed: it is his.
			t.verdict, t.err, t.fatal = askOwnership, a.err, true
			return t
		case producerGone:
			if errdefs.IsProducerFenced(a.err) && g.rivals.fenced(a.generation, time.Now()) {
				t.verdict, t.err, t.fatal = producerGone, fmt.Errorf("%w (%w)", errdefs.ErrProducerConflict, a.err), true
				return t
			}
		case refused, impossible, unsettled:
			t.verdict, t.err, t.refused = a.verdict, a.err, a.refused
			return t
		}
		g.Log.Debug("transaction failed; retrying", "attempt", t.attempts, "error", last)
	}
}

// deadline is until when a batch is tried. What its writes have waited counts, unless transactions were answered
// meanwhile. There is always time for an attempt.
func (g *GroupCommit) deadline(batch []*Write, now time.Time) time.Time {
	since := now
	if n := len(batch); n > 0 {
		since = wait.Later(batch[n-1].since, g.answered)
	}
	return wait.Later(since.Add(g.Timeout), now.Add(g.turn()))
}

// turn is what each batch has at least: the time in which a refused generation is followed by another, or is not,
// if TransactionTimeout is longer.
func (g *GroupCommit) turn() time.Duration {
	return min(g.Timeout*4/5, max(g.Timeout/10, g.FenceWait+time.Second))
}

// overdue takes out of the queue what would wait for more than twice TransactionTimeout if the next batch failed, too.
func (g *GroupCommit) overdue() []*Write {
	before := time.Now().Add(g.turn() - 2*g.Timeout)
	if !g.answered.Before(before) {
		return nil
	}
	return g.Queue.takeBefore(before)
}

// traced tells what became of a batch.
func (g *GroupCommit) traced(batch []*Write, t trial, took time.Duration) {
	records, answered := countRecords(batch), len(batch)
	if t.verdict == refused {
		answered = len(t.refused) // the others are in the next one
	}
	switch {
	case records > 0:
		g.Hooks.Transaction(TransactionInfo{Topic: g.Topic, Partition: g.Partition, Generation: t.generation, Writes: answered,
			Records: records, Offset: t.offset, Attempts: t.attempts, Took: took, Err: t.err, Batch: &batch})
	default:
		info := OffsetsInfo{Topic: g.Topic, Generation: t.generation, Offsets: make(map[int32]int64), Took: took, Err: t.err}
		if t.err == nil {
			info.Offsets[g.Partition] = t.offset
		}
		g.Hooks.OffsetsCommitted(info)
	}
}
