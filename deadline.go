package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/ownership"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

// This file contains the recovery's deadline, which turns an endless wait into an error that names the cause.
//
// A recovery must reach the high watermark (see recovery.go), but a read_committed fetch stops at the first
// open transaction, and a hanging transaction never ends. A limit on the total time would also fail a large
// recovery that is healthy, so RecoveryStallTimeout limits only the time without progress:
//
//  1. A stall clock starts with the lookup of the high watermark, and starts again with the read.
//  2. If a transaction is open below the high watermark, warnIfBlocked logs it immediately.
//  3. The clock restarts whenever the position advances. Time in the caller's callback does not count.
//  4. A fetch that fails or does not advance is retried. Every fetch ends by the deadline, so an unresponsive
//     broker cannot postpone the error.
//  5. At the deadline, the reader asks the brokers about the partition, and newStalledError turns their
//     responses into a RecoveryStalledError with the cause and the remedy. A read that finds the log truncated
//     fails with the same error immediately.
//  6. If isStalledByOutage blames the cluster, the ownership ends with that error, and the next ownership
//     recovers again.
//
// withStallDeadline sets this up for every reader of snapshots. The clock is in
// internal/state/snapshotlog/stall.go, and the loop that consults it is in fetcher.go of the same package. With a
// local store, localcopy.Lease.Sync applies the same timeout to the position of the copy, and fails with the same
// error.

// withStallDeadline returns cfg for a read that fails with a *RecoveryStalledError after timeout without progress.
func withStallDeadline(cfg snapshotlog.Config, timeout time.Duration) snapshotlog.Config {
	cfg.StallTimeout = timeout
	cfg.Hooks.Blocked = warnIfBlocked
	cfg.Hooks.Stalled = newStalledError
	return cfg
}

// warnIfBlocked logs why a recovery is waiting, unless the partition has become readable.
func warnIfBlocked(log *slog.Logger, f diagnose.Facts, timeout time.Duration) {
	if d := diagnose.Explain(f); d.Condition != Readable {
		log.WarnContext(repeats.Limited, "recovery is waiting for the snapshot partition to become readable", "target", f.Target,
			"last_stable_offset", d.LastStableOffset, "waits_at_most", timeout, "condition", d.Condition, "diagnosis", d)
	}
}

func newStalledError(f diagnose.Facts, position int64, stalled time.Duration, cause error) error {
	return &RecoveryStalledError{
		Topic:     f.Topic,
		Partition: f.Partition,
		Target:    f.Target,
		Position:  position,
		Stalled:   stalled,
		Diagnosis: diagnose.ExplainStall(f),
		Cause:     cause,
	}
}

// isStalledByOutage reports whether err is a *RecoveryStalledError that a transient fault of the cluster has caused. Any other
// stall needs an operator, or another producer to end its transaction.
func isStalledByOutage(err error) bool {
	stalled, ok := errors.AsType[*RecoveryStalledError](err)
	if !ok {
		return false
	}

	d := &stalled.Diagnosis
	switch d.Condition {
	case LeaderUnreachable:
		return stalled.Cause == nil || errdefs.IsTransient(stalled.Cause) // rejected credentials also make a leader unreachable
	case TransactionOpen:
		// The coordinator keeps trying to write the markers of a transaction that has ended.
		return len(d.Transactions) > 0 && d.Transactions[0].AwaitsMarkers()
	case ConditionUnknown:
		return errdefs.IsTransient(stalled.Cause)
	}
	return false
}

// RecoveryStalledError reports that a recovery made no progress for [RecoveryStallTimeout], or
// cannot make any. Its Diagnosis gives the cause and the remedy, based on broker lookups at the time
// of the failure.
type RecoveryStalledError struct {
	Topic     string // snapshot topic
	Partition int32
	Target    int64         // offset at which the recovery would have ended; -1 if unknown
	Position  int64         // next offset to read; -1 if reading has not started
	Stalled   time.Duration // time since the last progress
	Diagnosis Diagnosis
	Cause     error // last request error, or nil
}

func (e *RecoveryStalledError) Error() string {
	var b strings.Builder
	d := &e.Diagnosis
	fmt.Fprintf(&b, "persistence: recovery of partition %d of snapshot topic %s made no progress for %v (%v)",
		e.Partition, e.Topic, e.Stalled.Round(time.Millisecond), d.Condition)
	fmt.Fprintf(&b, "\nposition %d, target %d, log start %d, last stable offset %d, high watermark %d",
		e.Position, e.Target, d.LogStart, d.LastStableOffset, d.HighWatermark)
	if e.Cause != nil {
		fmt.Fprintf(&b, "\nlast error: %v", e.Cause)
	}
	fmt.Fprintf(&b, "\n%v", d) // last, because it may end in a command to copy
	return b.String()
}

func (e *RecoveryStalledError) Unwrap() error { return e.Cause }

// The rest of this file reports why a partition is blocked: as the Diagnosis of a stalled recovery, and through transactionWatch for a
// running member. internal/kafka/diagnose collects the facts and explains them.

// Diagnosis explains whether one partition of a snapshot topic can be read to its end, and what to do if it cannot. Its field
// Condition classifies the cause, and its String method gives the cause, the remedy and the commands to run. It also has the
// log's offsets, and the partition's open transactions. "fencectl transactions" reports the same on request.
type Diagnosis = diagnose.Diagnosis

// OpenTransaction is an element of Diagnosis.Transactions. It has the producer, the start offset and the timeout of a transaction.
type OpenTransaction = diagnose.OpenTransaction

// Condition classifies what prevents a snapshot partition from being read up to its high watermark.
type Condition = diagnose.Condition

const (
	// ConditionUnknown means that the cause could not be determined. Diagnosis.Notes lists the lookups
	// that failed.
	ConditionUnknown = diagnose.ConditionUnknown
	// Readable means that nothing blocks the partition.
	Readable = diagnose.Readable
	// TransactionOpen means that an open transaction holds back the last stable offset. If a coordinator knows
	// the transaction, the transaction ends no later than its timeout. If this client could not verify that a
	// coordinator knows it, Diagnosis.Notes says so.
	TransactionOpen = diagnose.TransactionOpen
	// TransactionHanging means that the partition has an open transaction that no coordinator will end.
	// It needs an operator.
	TransactionHanging = diagnose.TransactionHanging
	// LogTruncated means that the log has lost records below the target offset.
	LogTruncated = diagnose.LogTruncated
	// LeaderUnreachable means that the partition has no leader, or that the leader does not respond.
	LeaderUnreachable = diagnose.LeaderUnreachable
)

// inspectionInterval is how often a member looks for transactions that stay open.
const inspectionInterval = 2 * time.Second

// transactionWatch completes or reports the transactions that block a member's partitions.
type transactionWatch struct {
	m       *Module
	pending []*Partition                         // the takeovers that waited for a stable offset in the last inspection
	reasons atomic.Pointer[map[*Partition]error] // why they wait, for those that have done so for two inspections
}

// inspect completes the hanging transactions that it can, and reports the takeovers that wait for a stable offset. Calls must
// not overlap.
func (w *transactionWatch) inspect(ctx context.Context) {
	m := w.m
	starting := slices.DeleteFunc(m.assigned.Handles(), func(p *Partition) bool { return !p.isStarting() })
	m.producers.Guard.Watch(snapshotPartitions(starting)...)
	previouslyPending := w.pending
	w.pending = withPendingOffset(ctx, starting)
	if len(w.pending) > 0 {
		m.producers.Guard.WatchOffsets(ctx)
	}
	m.producers.Guard.Inspect(ctx)
	for _, id := range m.producers.Guard.ProducersToReplace() {
		w.replaceProducerSoon(id)
	}

	// A claim that keeps failing leaves its own offsets pending between its attempts, and reports the cause itself.
	waiting := slices.DeleteFunc(previouslyPending, func(p *Partition) bool { return p.hasBegunClaim.Load() })
	w.reportPendingOffsets(ctx, withPendingOffset(ctx, waiting))
}

func newGuard(cfg *config, cl *kgo.Client) *diagnose.Guard {
	newWriter := func() (*kgo.Client, error) { return kgo.NewClient(cfg.user.ReaderOptions()...) }
	g := diagnose.NewGuard(diagnose.Finder{Client: cl, NewWriter: newWriter, Prefix: cfg.prefix}, cfg.user.Group, cfg.logger)
	g.DetectOnly = cfg.noRepair
	return g
}

// replaceProducerSoon asks the user of one of this member's transactional IDs to take a new epoch.
func (w *transactionWatch) replaceProducerSoon(id string) {
	partition, _ := format.ParseTransactionalID(w.m.cfg.prefix, id)
	if partition < 0 {
		w.m.shared.ReplaceProducerSoon()
		return
	}
	p, _ := w.m.assigned.Find(partition)
	if p != nil && p.ownership.WasTakenOver() {
		p.ownership.Commit.ReplaceProducerSoon()
	}
}

// isStarting reports whether the partition is in its takeover or recovery.
func (p *Partition) isStarting() bool {
	state, polled := p.ownership.Status()
	return state < ownership.Releasing && !polled
}

// withPendingOffset selects the partitions whose takeover waits for a stable offset.
func withPendingOffset(ctx context.Context, partitions []*Partition) []*Partition {
	ctx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()
	pending := make([]*Partition, len(partitions))
	var lookups sync.WaitGroup
	for i, p := range partitions {
		lookups.Go(func() {
			if !p.ownership.WasTakenOver() && slices.ContainsFunc(p.inputs.All, func(in *consumer.InputPartition) bool {
				_, err := in.Topic.Committed.Get(ctx, p.id)
				return errors.Is(err, kerr.UnstableOffsetCommit)
			}) {
				pending[i] = p
			}
		})
	}
	lookups.Wait()
	return slices.DeleteFunc(pending, func(p *Partition) bool { return p == nil })
}

// reportPendingOffsets publishes why takeovers wait, and logs each new reason.
func (w *transactionWatch) reportPendingOffsets(ctx context.Context, waiting []*Partition) {
	if len(waiting) == 0 {
		w.reasons.Store(nil)
		return
	}
	err := diagnose.Finder{Client: w.m.reader, Prefix: w.m.cfg.prefix}.ExplainPending(ctx, w.m.cfg.user.Group)
	reasons := make(map[*Partition]error)
	for _, p := range waiting {
		logged := w.pendingOffset(p)
		if logged == nil || logged.Error() != err.Error() {
			p.log.WarnContext(repeats.Limited, "the takeover is waiting for a stable offset", "error", err)
		}
		reasons[p] = err
	}
	w.reasons.Store(&reasons)
}

// pendingOffset returns why the takeover is waiting for a stable offset, or nil if it is not.
func (w *transactionWatch) pendingOffset(p *Partition) error {
	reasons := w.reasons.Load()
	if reasons != nil && !p.ownership.WasTakenOver() {
		return (*reasons)[p]
	}
	return nil
}

// blockingTransaction returns an error that describes the transaction blocking the partition, or
// nil. It sends no request.
func (p *Partition) blockingTransaction() error {
	return cmp.Or(p.m.producers.Guard.Err(p.id), p.m.transactions.pendingOffset(p))
}
