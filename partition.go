package persistence

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/bounded"
	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/consumer"
	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/failing"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/keyorder"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/ownerctx"
	"github.com/kafkafence/persistence/internal/producer"
	"github.com/kafkafence/persistence/internal/replica"
	"github.com/kafkafence/persistence/internal/restore"
	"github.com/kafkafence/persistence/internal/snapshotcache"
	"github.com/kafkafence/persistence/internal/stall"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// This file defines Partition, the handle of one ownership, and its state transitions. Its write
// methods are in groupcommit.go and its recovery methods in recovery.go.

// Partition is the handle to an assigned partition for one ownership. It is valid from the takeover
// until the partition is released. After that its writes fail, even if the same member owns the
// partition again.
//
// Its methods are safe for concurrent use, but Poll must be called sequentially to preserve the
// order of records.
type Partition struct {
	m   *Module
	id  int32
	log *slog.Logger

	inputs           *consumer.Inputs
	outstanding      *consumer.Outstanding
	cache            snapshotcache.Cache[cachedSnapshot] // serves Module.Recover
	order            keyorder.Checker                    // checks the program that uses the cache
	lease            atomic.Pointer[replica.Lease]       // the local copy; nil without a store, and until the handler starts
	history          string                              // see format.Metadata.History; set by the claim
	hasEarlierCommit bool                                // see owned.Partition.HasEarlierCommit; set by the claim
	bounded          *bounded.Partition                  // nil unless the run is bounded
	loadedHandler    Handler                             // what the PositionLoader has returned; nil without one
	queue            *commit.Queue
	submitter        commit.Submitter    // holds the batches of Module.Submit
	commit           *commit.GroupCommit // nil until the takeover claims the partition

	recovery     atomic.Pointer[RecoveryInfo]      // progress of the current or last recovery
	failedLoad   atomic.Pointer[RecoveryInfo]      // the last recovery for Module.Recover, if it has failed
	lastProgress wait.AtomicTime                   // when the handler last made progress
	activeCalls  atomic.Int32                      // number of Apply and Module.Recover calls in progress
	stuck        atomic.Pointer[HandlerStuckError] // non-nil while the handler is stuck
	workMonitor  atomic.Pointer[workMonitor]
	reportedWork workItem // the work item last reported as stuck; only the watchdog uses it
	progress     progressState
	eventTime    atomic.Pointer[func() *EventTimeHealth] // set by a flow
	external     atomic.Pointer[ExternalHealth]          // see ReportExternal
	failing      failing.Tracker
	rebuildKeys  []restore.KnownKey // keys that a rebuild deletes before the handler starts

	expectsRecover bool // the previous owner's poll loop used Module.Recover; set by the claim

	rebuilding  atomic.Bool // set until rebuildKeys are deleted; nothing else may be written meanwhile
	collections atomic.Bool // writes may contain the records of collections

	submitFailure atomic.Pointer[SubmitError] // the submitted batch whose failure has ended the ownership
	turnedAway    atomic.Bool                 // a call has failed with ErrNotOwned, so the program may have dropped a record

	inLoop         atomic.Bool // the records go to Module.Poll
	warnedUnpolled atomic.Bool // see warnOfUnpolledEvent

	// ctx covers the ownership's I/O and is canceled when the ownership ends. The other two contexts
	// derive from it. takeoverCtx is canceled as soon as the release begins. handlerCtx adds the values
	// that identify the ownership.
	ctx            context.Context
	cancel         context.CancelCauseFunc
	takeoverCtx    context.Context
	cancelTakeover context.CancelCauseFunc
	handlerCtx     context.Context
	cancelRecords  context.CancelCauseFunc // see recordsContext

	nothingPending chan struct{} // closed when no previous owner has a pending offset commit, or the takeover has failed
	handlerDone    chan struct{} // closed when the handler has returned or will never run
	commitDone     chan struct{} // closed when the group commit has stopped or will never run
	callsEnded     chan struct{} // closed by endCalls
	released       chan struct{} // closed when the ownership has ended and its cleanup is complete

	failOrderOnce      sync.Once
	endCallsOnce       sync.Once
	nothingPendingOnce sync.Once
	startFetching      sync.Once
	mu                 struct {
		sync.Mutex
		state         ownershipState
		reason        error              // why the partition is being released; nil until then
		producer      *producer.Producer // nil before the takeover
		commitStarted bool               // the group commit was started; never reset
		polled        bool               // the handler has called Poll
	}
}

// Poll blocks until input records are available and returns them in offset order. Records of several
// inputs are merged by timestamp; see [MergeWait]. Fetching starts with the first call. The caller
// owns the returned records.
//
// Each record's Context identifies this ownership, keeps the values that kgo hooks have set, and is
// encoded as null in JSON. It is canceled with the handler's if the program uses [Partition.Done],
// [Revoked], or the Module's Recover, Write, Apply or Done. Otherwise it is canceled only if the handler
// outlasts its own context by half of [RevokeTimeout], so the records can be passed to another producer.
//
// Poll retries transient errors; see [StageInterrupted]. Besides ctx's error, it returns:
//
//   - [ErrRevoked] or [ErrClosed] as soon as a graceful release begins. Flush and return
//     from the handler; writes work for up to [RevokeTimeout].
//   - [ErrLost] or [ErrFenced] if the ownership has ended. Writes fail too.
//   - [ErrInput] if the next offset is no longer in the input log.
//   - [ErrInputUnreadable] if the input cannot be read until an operator intervenes.
func (p *Partition) Poll(ctx context.Context) ([]*kgo.Record, error) {
	p.progress.polls.Begin()
	defer p.progress.polls.End()
	return p.poll(ctx, noRecordLimit)
}

// Advance marks r and all earlier records of its input as processed. Call it only when their effects
// are committed, or if they have none. The offset is committed with the next write, at the next
// [CommitInterval], or on a graceful release, but never before the batches of earlier calls of [Module.Submit].
//
// Advance does not block, and never moves an offset backwards. It fails without effect if r belongs
// to another partition or the ownership has ended. Like [Partition.Done], it fails with [ErrKeyOrder]
// if one of those records was overtaken.
func (p *Partition) Advance(r *kgo.Record) error {
	in, err := p.inputs.InputOf(r)
	if err != nil {
		return fmt.Errorf("persistence: Advance: %w", err)
	}
	if err := p.checkCallable(); err != nil {
		return err
	}
	if p.cache.Used() {
		if err := p.failIfOvertaken(p.checkThrough(r)); err != nil {
			return fmt.Errorf("persistence: Advance: %w", err)
		}
	}
	p.submitter.Finish(slices.Index(p.inputs.All, in), offsets.Through(offsets.After(r)))
	p.markProgress()
	return nil
}

// Revoked returns a channel that is closed when the release of the partition begins, for any reason.
// Use it in a handler that blocks on something other than Poll.
func (p *Partition) Revoked() <-chan struct{} { return p.takeoverCtx.Done() }

// ID returns the partition number, which is the same in all inputs and in the snapshot topic.
func (p *Partition) ID() int32 { return p.id }

// Topic returns the name of the input topic. With several inputs, it returns the primary input, to
// which Snapshot.SourceOffset refers.
func (p *Partition) Topic() string { return p.inputs.Primary.Topic.Name }

// Input describes one input topic of a [Partition].
type Input struct {
	Topic  string
	Resume int64 // offset at which this ownership started consuming
}

// Inputs returns all inputs in a new slice, the primary input first.
func (p *Partition) Inputs() []Input {
	all := make([]Input, len(p.inputs.All))
	for i, in := range p.inputs.All {
		all[i] = Input{in.Topic.Name, in.ResumePosition().Offset}
	}
	return all
}

// String returns the partition number and the primary input, as in "partition 3 of orders".
func (p *Partition) String() string { return p.inputs.Primary.String() }

// Logger returns the module's logger with topic and partition attributes added.
func (p *Partition) Logger() *slog.Logger { return p.log }

// Resume returns the offset of the primary input at which this ownership started consuming.
func (p *Partition) Resume() int64 { return p.inputs.Primary.ResumePosition().Offset }

// SetStreamTime declares the stream time of r's input once everything up to and including r is done:
// normally the highest timestamp of those records. The time is stored, in milliseconds, by every
// commit of an offset past r, so call it before Advance or Apply. Stream time never goes back. The
// call does not block, and fails only for a record of another partition.
//
// SetStreamTime is a hook for frameworks built on this package. Package flow calls it for its users.
func (p *Partition) SetStreamTime(r *kgo.Record, t time.Time) error {
	in, err := p.inputs.InputOf(r)
	if err != nil {
		return fmt.Errorf("persistence: SetStreamTime: %w", err)
	}
	in.Offsets.StreamTime.Raise(r.Offset+1, t.UnixMilli())
	return nil
}

// StreamTime returns an input's stream time at its committable offset, as this owner or an earlier
// one declared it with SetStreamTime. Call it after Recover, which restores the time from the
// snapshots if the last commit had none. It is zero if no time is known, after a Rebuild, and for a
// topic that is not an input. It does not block.
func (p *Partition) StreamTime(topic string) time.Time {
	if in, err := p.inputs.InputOf(&kgo.Record{Topic: topic, Partition: p.id}); err == nil {
		if millis := in.Offsets.StreamTime.At(in.Offsets.Committable().Offset); millis > 0 {
			return time.UnixMilli(millis)
		}
	}
	return time.Time{}
}

// ownershipState is the lifecycle state of a Partition. It only moves forward, and may skip states.
type ownershipState int

const (
	stateTakingOver ownershipState = iota
	stateOwned
	stateReleasing // Poll fails, but writes still work
	stateEnded
)

func (m *Module) newPartition(id int32) *Partition {
	p := &Partition{
		m: m, id: id,
		log:            m.cfg.logger.With("topic", m.topics.Primary().Name, "partition", id),
		queue:          commit.NewQueue(),
		nothingPending: make(chan struct{}),
		handlerDone:    make(chan struct{}),
		commitDone:     make(chan struct{}),
		released:       make(chan struct{}),
		callsEnded:     make(chan struct{}),
	}
	p.ctx, p.cancel = context.WithCancelCause(context.Background())
	p.takeoverCtx, p.cancelTakeover = context.WithCancelCause(p.ctx)
	p.handlerCtx = ownerctx.With(p.ctx, p)
	p.failing.Limit = m.cfg.deadLetterLimit
	p.failing.Log = p.log
	p.inputs = consumer.NewInputs(p.takeoverCtx, m.topics.Inputs(), id, consumer.Config{
		Logger: m.cfg.logger, MergeWait: m.cfg.mergeWait, TieOrder: m.cfg.tieOrder, ReleaseReason: p.releaseReason, OnProgress: p.markProgress,
		OnMergeExpiry: func(w consumer.MergeWaitInfo) { m.cfg.trace.MergeWaitExpired(MergeWaitInfo(w)) },
	})
	if m.bounded != nil {
		p.bounded = m.bounded.NewPartition(p.inputs, p.log, func() { p.commit.CommitSoon() })
	}
	p.outstanding = consumer.NewOutstanding(p.recordsContext(), p.inputs, m.cfg.maxOutstanding)
	p.cache.Source, p.order.Horizon = p.cacheSource(), p.outstanding.Horizon
	p.outstanding.Handle = p
	p.progress.history = m.histories.Of(id)
	p.initSubmitter()
	m.ownerships.Add(1)
	return p
}

// checkWritable returns nil until the ownership has ended, and then the reason why it ended.
func (p *Partition) checkWritable() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mu.state == stateEnded {
		return p.mu.reason
	}
	return nil
}

// endCalls makes all later calls of the application fail. Queued writes and the final offsets can still
// commit. The release must have begun.
func (p *Partition) endCalls() { p.endCallsOnce.Do(func() { close(p.callsEnded) }) }

// checkCallable returns nil until endCalls has been called, and then the reason for the release.
func (p *Partition) checkCallable() error {
	select {
	case <-p.callsEnded:
		return p.releaseReason()
	default:
		return nil
	}
}

// releaseReason returns nil until the release begins, and then the reason for the release.
func (p *Partition) releaseReason() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.reason
}

func (p *Partition) producer() *producer.Producer {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.producer
}

// setProducer installs next as the partition's producer. If the ownership has ended, it closes next
// and returns false.
func (p *Partition) setProducer(next *producer.Producer) bool {
	p.mu.Lock()
	if p.mu.state != stateEnded {
		p.mu.producer = next
		p.mu.Unlock()
		return true
	}
	p.mu.Unlock()
	next.Close()
	return false
}

// closeProducer closes the producer after an ownership has ended or a takeover has failed. It aborts
// an open transaction if there may be no next owner, that is, at shutdown or after a failed takeover.
// Otherwise the next owner's InitProducerID aborts it.
func (p *Partition) closeProducer() {
	pr := p.producer()
	if pr == nil {
		return
	}
	if reason := p.releaseReason(); reason == nil || errors.Is(reason, ErrClosed) {
		pr.AbortLast()
	}
	pr.Close()
}

// beginRelease starts a graceful release: Poll returns reason, and a running takeover or recovery is
// canceled. Writes still work.
func (p *Partition) beginRelease(reason error) {
	p.mu.Lock()
	if p.mu.state == stateEnded || p.mu.state == stateReleasing {
		p.mu.Unlock()
		return
	}
	p.mu.state, p.mu.reason = stateReleasing, reason
	p.cancelTakeover(reason)
	p.mu.Unlock()
}

// terminate ends the ownership immediately. Queued and future writes fail with reason, and nothing
// more is sent. It does not wait for the cleanup, whose end closes p.released. Any goroutine may
// call it; only the first call has an effect.
func (p *Partition) terminate(reason error) {
	p.mu.Lock()
	if p.mu.state == stateEnded {
		p.mu.Unlock()
		return
	}
	p.mu.state, p.mu.reason = stateEnded, reason
	commitStarted := p.mu.commitStarted
	p.endCalls()
	p.cancel(reason) // under the lock, so that ctx is canceled before any goroutine sees the new state
	p.endRecordsContext(reason)
	p.mu.Unlock()

	p.m.ownerships.Add(-1)
	p.queue.Fail(reason, p.writeError)
	if !commitStarted {
		close(p.commitDone)
	}
	for _, in := range p.inputs.All {
		in.Drop()
	}
	p.cache.Close(reason)
	go func() {
		<-p.commitDone
		if commitStarted {
			p.closeProducer()
		}
		close(p.released)
	}()
}

// startGroupCommit marks the partition as owned and starts its group commit goroutine. It returns
// false if the release has already begun.
func (p *Partition) startGroupCommit() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mu.state != stateTakingOver {
		return false
	}
	p.mu.state, p.mu.commitStarted = stateOwned, true
	go func() {
		defer close(p.commitDone)
		p.commit.Run(p.ctx)
	}()
	return true
}

// wasTakenOver reports whether the takeover completed. It stays true after the ownership has ended.
func (p *Partition) wasTakenOver() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.commitStarted
}

// pendingWrites returns the number of writes that are queued or in flight.
func (p *Partition) pendingWrites() int {
	if !p.wasTakenOver() {
		return p.queue.Len()
	}
	return p.queue.Len() + p.commit.InFlight() + p.submitter.Merged()
}

// isOwned reports whether the takeover has completed and the ownership has not ended.
func (p *Partition) isOwned() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.state == stateOwned || p.mu.state == stateReleasing && p.mu.commitStarted
}

func (p *Partition) markNothingPending() { p.nothingPendingOnce.Do(func() { close(p.nothingPending) }) }

// flowPartition is an ownership as flows and transforms use it. It implements Partition of package flow/internal/owned,
// which documents the methods.
type flowPartition struct{ *Partition }

func init() { ownerctx.ForFlow = func(p any) any { return flowPartition{p.(*Partition)} } }

func (p flowPartition) MergeBy(timeOf func(*kgo.Record) int64) { p.inputs.MergeBy(timeOf) }
func (p flowPartition) TieOrder() []string                     { return p.m.cfg.tieOrder }
func (p flowPartition) WakePoll()                              { p.inputs.WakePoll() }
func (p flowPartition) Bounded() (*bounded.Partition, bool)    { return p.bounded, p.bounded == nil }
func (p flowPartition) HasStore() bool                         { return p.m.cfg.store != nil }
func (p flowPartition) HasEarlierCommit() bool                 { return p.hasEarlierCommit }
func (p flowPartition) RaiseWatermark(millis int64)            { p.commit.RaiseWatermark(millis) }
func (p flowPartition) Grace() (*format.Grace, int64)          { return p.commit.Grace() }
func (p flowPartition) SetGrace(grace format.Grace)            { p.commit.SetGrace(grace) }
func (p flowPartition) Client() *kgo.Client                    { return p.m.Client() }
func (p flowPartition) Assigned() int                          { return len(p.m.assigned.Handles()) }
func (p flowPartition) ReportWaits(waits func() stall.Flow)    { p.progress.flowWaits.Store(&waits) }
func (p flowPartition) HandlerAllowance() time.Duration        { return p.m.cfg.handlerAllowance() }
func (p flowPartition) Failing() *failing.Tracker              { return &p.failing }

func (p flowPartition) ReportEventTime(health func() *EventTimeHealth) { p.eventTime.Store(&health) }

func (p flowPartition) OpenCopy(ctx context.Context) (*replica.Lease, error) { return p.openCopy(ctx) }

func (p flowPartition) Pace(maxRecords int, hold func(string, time.Time) ownerctx.Hold) {
	p.inputs.Pace(maxRecords, hold)
}

func (p flowPartition) EnableCollections() {
	p.commit.SetFormat(format.CollectionsFormat) // first, so that no such record commits without it
	p.collections.Store(true)
}

func (p flowPartition) IsProcessed(ctx context.Context, topic string) (bool, error) {
	in, err := p.inputs.InputOf(&kgo.Record{Topic: topic, Partition: p.id})
	if err != nil {
		return false, err
	}
	log, err := in.Topic.Span(ctx, p.id)
	if err == nil {
		err = p.m.followSource(ctx) // the caller may advance the time without a fetch
	}
	return err == nil && in.Offsets.Committable().Offset >= log.End, err
}

func (p flowPartition) ReadBack(ctx context.Context, topic string, from, to int64, visit func(*kgo.Record) bool) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(p.takeoverCtx, cancel)()
	return cursor.ReadBack(ctx, p.m.reader, topic, p.id, from, to, visit)
}

func (p flowPartition) FindRecord(ctx context.Context, topic string, partition int32, match func(*kgo.Record) bool) (found bool, err error) {
	timeout := p.m.cfg.stallTimeout
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("timed out after %v (RecoveryStallTimeout)", timeout))
	defer cancel()
	defer context.AfterFunc(p.takeoverCtx, cancel)() // a revocation must not wait for the read
	err = p.retry(ctx, "reading "+topic, func() (err error) {
		found, err = cursor.Find(ctx, p.m.reader, topic, partition, match)
		if errors.Is(err, kerr.UnknownTopicOrPartition) && wire.IsAbsent(ctx, p.m.reader, topic, partition) {
			return nil
		}
		return err
	})
	return found, err
}
