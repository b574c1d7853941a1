package persistence

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/ownership"
)

// This file reports why a partition is blocked: as the Diagnosis of a stalled recovery, and through transactionWatch for a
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
