package persistence

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/failing"
	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/base/txnsize"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/commit/flowmeta"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/bounded"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/state/ownership"
	"github.com/kafkafence/persistence/internal/state/pollloop"
	"github.com/kafkafence/persistence/internal/state/recovery"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
	"github.com/kafkafence/persistence/internal/state/validate"
	"github.com/kafkafence/persistence/internal/state/watchdog"
)

// This file defines Partition, the handle of one ownership. It also finds the ownership that a context belongs to.
// The write methods are in groupcommit.go, and the recovery methods in recovery.go.

// Partition is the handle to an assigned partition for one ownership. It is valid from the takeover
// until the partition is released. After that its writes fail, even if the same member owns the
// partition again.
//
// Its methods are safe for concurrent use, but Poll must be called sequentially to preserve the
// order of records.
type Partition struct {
	sealedPartitionHooks

	m         *Module
	ownership *ownership.Ownership // the state from the takeover to the release, with the queue of writes
	tracker   *pollloop.Tracker    // the polled records, and the states that the program reads and writes for them
	recovery  *recovery.Partition  // reads the snapshots, or waits for the local copy
	validator *validate.Validator  // checks the records of each write
	keys      *placement.Keys      // looks for keys that another partition has too
	watchdog  *watchdog.Partition  // notices if the handler is stuck or the partition has stalled
	bounded   *bounded.Partition   // the offsets at which a bounded run ends; nil in any other run

	// Short names for fields of ownership.
	id     int32
	log    *slog.Logger
	inputs *consumer.Inputs

	recoveredOrigins snapshotlog.Origins // from the recovery.OtherInputError that has ended the previous ownership, if any

	// The takeover sets these fields.
	history          string                 // names the snapshot log's history; a local copy of another history is discarded
	isDrained        bool                   // see reconcile.Facts.IsDrained
	hasEarlierCommit bool                   // the takeover has found the library's metadata of an earlier owner
	appliedEnds      []int64                // see pollloop.TickStart
	loadedHandler    Handler                // what the positionLoader has returned; nil without one
	rebuildKeys      []snapshotlog.KnownKey // keys that a rebuild deletes before the handler starts
	rebuilding       atomic.Bool            // set until rebuildKeys are deleted; nothing else may be written meanwhile

	// The handler sets these fields, usually through a flow.
	collections atomic.Bool                             // writes may contain the records of collections
	flowFields  *flowmeta.Fields                        // the engine's part of the commit metadata
	eventTime   atomic.Pointer[func() *EventTimeHealth] // provides PartitionHealth.EventTime
	backlog     atomic.Pointer[ownerctx.Backlog]        // the events that wait in a flow's ledger, for Health
	timerWait   atomic.Value                            // the string for PartitionHealth.TimerWait
	external    atomic.Pointer[ExternalHealth]          // the last argument of ReportExternal
	failing     failing.Tracker                         // counts the dead letters for DeadLetterLimit

	noPendingOffsets     chan struct{} // closed when no previous owner has a pending offset commit, or the takeover has failed
	noPendingOffsetsOnce sync.Once     // closes noPendingOffsets
	hasBegunClaim        atomic.Bool   // the takeover has begun its commit, so a pending offset commit is this ownership's own
	fetchingOnce         sync.Once     // starts fetching at the first poll
	givenUpOnce          sync.Once     // calls Trace.GivenUp
}

// Poll blocks until input records are available and returns them in offset order. Records of several
// inputs are merged by timestamp; see [MergeWait]. Fetching starts with the first call. The caller
// owns the returned records.
//
// Each record's Context identifies this ownership, keeps the values that kgo hooks have set, and is encoded as
// null in JSON. If the program uses [Partition.Done], [Revoked], or the Module's Recover, Write or Apply,
// the record's Context is canceled together with the handler's context. In other programs it stays valid, so
// that you can pass the records to another producer. It is then canceled only if the handler is still running
// half of [RevokeTimeout] after the handler's context was canceled.
//
// Poll retries transient errors; see [StageInterrupted]. Besides ctx's error, it returns:
//
//   - [ErrRevoked] or [ErrClosed] as soon as a graceful release begins. Flush and return
//     from the handler; writes work for up to [RevokeTimeout].
//   - [ErrLost] or [ErrFenced] if the ownership has ended. Writes fail too.
//   - [ErrInput] if the next offset is no longer in the input log.
//   - [ErrInputUnreadable] if the input cannot be read until an operator intervenes.
func (p *Partition) Poll(ctx context.Context) ([]*kgo.Record, error) {
	p.watchdog.Polls.Begin()
	defer p.watchdog.Polls.End()
	return p.tracker.Order.Poll(ctx, math.MaxInt)
}

// pollForCalls is Poll for a pollloop.Processor, which keeps each key in order itself.
func (p *Partition) pollForCalls(ctx context.Context, max int) ([]*kgo.Record, error) {
	p.watchdog.Polls.Begin()
	defer p.watchdog.Polls.End()
	return p.tracker.Poll(ctx, max)
}

// Advance marks r and all earlier records of its input as processed. Call it only when their effects
// are committed, or if they have none. The offset is committed with the next write, at the next
// [CommitInterval], or on a graceful release, but never before the letters of earlier calls of [Module.DeadLetter].
//
// Advance does not block, and never moves an offset backwards. It fails without effect if r belongs to another
// partition or the ownership has ended. Like [Partition.Done], it fails with [ErrKeyOrder] if a record that it
// would mark was overtaken by a later record with the same key.
func (p *Partition) Advance(r *kgo.Record) error {
	return p.tracker.Advance(r)
}

var errNilRecord = errors.New("persistence: Done: the record is nil")

// Done marks one polled record as processed. Call it when the record's effects are committed, or if the record
// has no effects. Done does not block, and calling it again for the same record has no effect. Under
// [Module.ProcessSequentially] and [Module.ProcessAtomically], Done does nothing.
//
// Unlike [Partition.Advance], Done accepts records in any order. The committed offset advances only up to the
// oldest record that is not done. After a takeover, the records above that offset are redelivered even if they
// were done; use [Snapshot.Contains] to skip them.
//
// If letters from earlier calls of [Module.DeadLetter] are still uncommitted, Done takes effect once they have
// committed. From the first call of Done on, Poll blocks while the
// partition is at the limit of [MaxOutstandingRecords].
//
// Done fails if the ownership has ended, or if the record's Context is not derived from the context that this
// ownership's Poll gave it. It fails with [ErrKeyOrder] if a later record with the same key has overtaken the
// record.
func (p *Partition) Done(record *kgo.Record) error {
	if record == nil {
		return errNilRecord
	}
	return p.tracker.Done(record)
}

// Revoked returns a channel that is closed when the release of the partition begins, for any reason.
// Use it in a handler that blocks on something other than Poll.
func (p *Partition) Revoked() <-chan struct{} { return p.ownership.TakeoverCtx.Done() }

// Revoked returns a channel that is closed when the module begins to release the partition that ctx belongs to;
// see [Partition.Revoked]. Writes keep working until ctx itself is canceled. If ctx belongs to no ownership,
// the returned channel is already closed.
func Revoked(ctx context.Context) <-chan struct{} {
	if p := partitionOf(ctx); p != nil {
		p.m.loop.NoteContextUse()
		return p.Revoked()
	}
	closed := make(chan struct{})
	close(closed)
	return closed
}

// ID returns the partition number, which is the same in all inputs and in the snapshot topic.
func (p *Partition) ID() int32 { return p.id }

// Topic returns the name of the input topic. With several inputs, it returns the primary input, to which
// Snapshot.SourceOffset refers. The primary input is the topic that the service started with. If the service
// started with several topics, it is the topic whose name sorts first.
func (p *Partition) Topic() string { return p.inputs.Primary.Topic.Name }

// String returns the partition number and the primary input, as in "partition 3 of orders".
func (p *Partition) String() string { return p.inputs.Primary.String() }

// Logger returns the module's logger with topic and partition attributes added.
func (p *Partition) Logger() *slog.Logger { return p.log }

// Resume returns the offset of the primary input at which this ownership started consuming.
func (p *Partition) Resume() int64 { return p.inputs.Primary.ResumePosition().Offset }

// newPartition returns the handle of a new ownership. outages is the tracker of the partition's assignment, and firstBytes limits
// the ownership's first transaction.
func (m *Module) newPartition(id int32, outages *outage.Tracker, firstBytes int) *Partition {
	member := ownership.Member{
		Topics: m.topics, Checkpoints: m.checkpoints, Group: m.group, Producers: m.producers,
		Stateless: m.cfg.stateless, Positions: m.cfg.extension.Positions,
		TxnTimeout: m.cfg.txnTimeout, StallTimeout: m.cfg.stallTimeout, Fail: m.fail, IsStopping: m.isStopping,
	}
	own := ownership.New(member, id, consumer.Config{
		Logger: m.cfg.logger, MergeWait: m.cfg.mergeWait, TieOrder: m.cfg.tieOrder, Barrier: m.cfg.extension.Barrier,
		OnMergeExpiry: func(w consumer.MergeWaitInfo) { m.cfg.trace.MergeWaitExpired(MergeWaitInfo(w)) },
		Meter:         m.throughput.Meter(id),
	})
	p := &Partition{m: m, ownership: own, id: id, log: own.Log, inputs: own.Inputs, noPendingOffsets: make(chan struct{})}
	p.sealedPartitionHooks = sealed.New(&partitionHooks{p})
	own.HandlerCtx = ownerctx.With(own.HandlerCtx, p)
	own.WriteError = p.writeError
	own.Outage = outages
	own.Size = txnsize.New(firstBytes, m.cfg.txnTimeout)
	p.keys = &placement.Keys{Splits: m.placement.Splits, Guard: m.placement.Guard, Partition: id, Log: p.log}
	p.validator = p.newValidator()
	p.tracker = m.loop.Track(own, p.trackerConfig())
	p.recovery = recovery.New(own, p.recoveryConfig())
	p.watchdog = m.watchdog.NewPartition(own, p.tracker, p.isWaitingForExternal)
	p.failing.Limit = m.cfg.deadLetterLimit
	p.failing.Log = p.log

	commitSoon := func() { own.Commit.CommitSoon() } // the takeover sets own.Commit
	p.flowFields = flowmeta.New(len(p.inputs.All), commitSoon)
	if m.bounded != nil {
		p.bounded = m.bounded.NewPartition(p.inputs, p.log, commitSoon)
	}
	return p
}

// startFetching must precede each poll. Only the first call has an effect.
func (p *Partition) startFetching() {
	p.fetchingOnce.Do(func() {
		p.ownership.MarkPolled()
		p.m.poller.Start(p.inputs)
		if p.m.cfg.extension.IsAwaited {
			go p.inputs.OnAdvance(p.ownership.Commit.CommitSoon)
		}
	})
}

// openAccount returns a part of the memory budget, which lasts until the ownership ends.
func (p *Partition) openAccount() *budget.Account {
	account := p.m.cfg.budget.Work.Open()
	context.AfterFunc(p.ownership.Ctx, account.Close)
	return account
}

func (p *Partition) markNoPendingOffsets() {
	p.noPendingOffsetsOnce.Do(func() { close(p.noPendingOffsets) })
}

func (p *Partition) trackerConfig() pollloop.Config {
	m := p.m
	return pollloop.Config{
		Handle: p, Account: p.openAccount(), MaxOutstanding: m.cfg.maxOutstanding, MaxExempt: m.cfg.maxExempt, MaxRecords: m.cfg.maxWrites, MaxBytes: m.cfg.maxBytes,
		RevokeTimeout: m.cfg.revokeTimeout, RecoverAtTakeover: m.cfg.recoverAtTakeover,
		StartFetching: p.startFetching, Go: m.handlers.Go, SubmitFailed: p.submitFailed,
		Observe: func(records []*kgo.Record) { m.placement.ObserveRecords(records) },
		HandlerRunning: func() bool {
			_, running := m.runningHandlers.Load(p)
			return running
		},
		CheckSession: m.group.CheckSession, Load: p.loadForLookups, Keys: p.keys, PartitionOf: m.placement.PartitionOf, Validator: p.validator,
	}
}

// submitFailed returns the error of a submitted batch that has not committed. It ends the ownership and the module, unless the
// ownership has ended already.
func (p *Partition) submitFailed(source commit.SourceRecord, err error) error {
	failure := &SubmitError{Topic: p.inputs.All[source.Input].Topic.Name, Partition: p.id, Offset: source.Offset, Err: err}
	if reason := p.ownership.CheckWritable(); reason != nil {
		p.ownership.Queue.Drain(reason) // Terminate may not have closed it yet
		failure.Err = p.markIfReleased(err)
		return failure
	}
	failure.Err = withRestartAdvice(err, p.tracker.Kind, p.m.topics.BrokerLimits.IsUnreadable)
	p.m.submitFailure.CompareAndSwap(nil, failure)
	p.tracker.FailSubmitted(failure)
	return failure
}

var (
	errNoOwnership = errors.New("the context belongs to no ownership; " +
		"pass the Context of the record, or under Run the handler's ctx. " +
		"Records of another consumer cannot be used, because its partitions are not fenced")
	errOtherModule = errors.New("the context belongs to an ownership of another Module; call the Module that polled the record")
	errManaged     = errors.New("called from inside a flow, which manages the state and the offsets itself; use Key.State and Key.Emit, or return the outputs")
)

// partitionOf returns the handle that ctx carries, or nil.
func partitionOf(ctx context.Context) *Partition {
	t := pollloop.TrackerOf(ctx)
	if t == nil {
		return nil
	}
	return t.Handle().(*Partition)
}

// ownershipOf returns the ownership that ctx belongs to. It fails if that has ended.
func (m *Module) ownershipOf(ctx context.Context) (*Partition, error) {
	p, err := m.findOwnership(ctx)
	if err != nil {
		return nil, err
	}
	return p, p.markIfReleased(p.ownership.CheckCallable())
}

// findOwnership returns the ownership that ctx belongs to, even if that has ended.
func (m *Module) findOwnership(ctx context.Context) (*Partition, error) {
	p := partitionOf(ctx)
	_, isPolled := ctx.(*consumer.Polled) // a flow's records have other contexts
	switch {
	case p == nil:
		return nil, errNoOwnership
	case p.m != m:
		return nil, errOtherModule
	case !isPolled && ownerctx.IsManaged(ctx):
		return nil, errManaged
	}
	m.loop.NoteContextUse()
	return p, nil
}

// markIfReleased makes err match ErrNotOwned if the release has caused it, or the ownership accepts no
// more calls. It is the first source of that error for an ownership; see pollloop.Tracker.RejectIfReleasing.
func (p *Partition) markIfReleased(err error) error {
	if err == nil {
		return nil
	}
	reason := p.tracker.RejectIfReleasing(err)
	if reason == nil {
		return err
	}
	if write, ok := err.(*WriteError); ok {
		marked := *write
		marked.Err = p.markIfReleased(write.Err)
		return &marked
	}
	if !errors.Is(err, reason) {
		err = fmt.Errorf("%w: %w", reason, err)
	}
	return notOwnedError{err}
}

// notOwnedError adds ErrNotOwned to the reason why an ownership has ended, without changing its text.
type notOwnedError struct{ error }

func (e notOwnedError) Unwrap() []error { return []error{e.error, ErrNotOwned} }
