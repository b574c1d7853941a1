package persistence

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/consumer"
	"github.com/kafkafence/persistence/internal/keyorder"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/ownerctx"
	"github.com/kafkafence/persistence/internal/replica"
	"github.com/kafkafence/persistence/internal/topics"
	"github.com/kafkafence/persistence/internal/wait"
)

// This file supports programs with their own poll loop: Module.Poll, Submit, Flush, Done, and the lookup of an
// ownership from a context. Module.Write and Module.Apply are in groupcommit.go, and Module.Recover is
// in recovery.go.

// Poll blocks until input records are available, and returns fewer than 1,000 of them. It is the
// alternative to [Module.Run] for programs with their own loop; using both is an error. The first call
// checks the cluster and joins the group. Call Poll from one goroutine: the records of a partition are
// then in the order of [Partition.Poll]. The caller owns them.
//
// Each record's Context identifies the ownership that it came from, and is canceled when that ends. Pass
// it to [Module.Recover], [Module.Write] and [Module.Apply], and call [Module.Submit] or [Module.Done] for
// every record.
// A partition is paused while it has [MaxOutstandingRecords].
//
// A revocation waits up to [RevokeTimeout] for the partition's outstanding records, and writes work in
// the meantime. When such a wait begins, [Revoked] is closed and Poll returns once with no records and
// no error, so that a caller that holds records back can flush them.
//
// Rebalances and transient broker errors are not returned. The error is one of:
//
//   - ctx's cause; see [context.Cause]. The module keeps running.
//   - [ErrClosed], after [Module.Close] or the end of kgo.WithContext.
//   - The fatal error that [Module.Run] would return, such as a [*SubmitError]. The caller may flush, and
//     must call Close.
func (m *Module) Poll(ctx context.Context) ([]*kgo.Record, error) {
	m.loop.ctx.Store(&ctx)
	m.loop.calls.Step()
	defer m.loop.calls.Step()
	m.loopStopped.Store(false)
	defer func() { m.loopStopped.Store(errors.Is(ctx.Err(), context.Canceled)) }()
	if err := ctx.Err(); err != nil {
		return nil, context.Cause(ctx)
	}
	m.polls.Begin()
	defer m.polls.End()
	handoff, err := m.startPolling()
	if err != nil {
		return nil, err
	}
	if err := m.awaitRoom(ctx); err != nil {
		return nil, err
	}
	if m.shutdownCtx.Err() == nil {
		if records := handoff.Take(ctx, m.shutdownCtx.Done()); len(records) > 0 || m.shutdownCtx.Err() == nil {
			if len(records) == 0 {
				err = context.Cause(ctx)
			}
			return records, err
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.mu.recordFailure != nil {
		return nil, m.mu.recordFailure
	}
	return nil, errPollClosed
}

// loopState is what the calls of Module.Poll reveal about the program's loop.
type loopState struct {
	calls    keyorder.Polls
	ctx      atomic.Pointer[context.Context] // of the newest call
	overfull atomic.Bool                     // Submit has stopped waiting for room, so Poll must wait instead
}

// mayBeStopping reports whether the context of the newest Poll has ended. That is also the case in a running loop
// that has a context for each call.
func (l *loopState) mayBeStopping() bool {
	ctx := l.ctx.Load()
	return ctx != nil && (*ctx).Err() != nil
}

// awaitRoom makes up for the waits that Submit has skipped, which bounds the memory of a loop that did not stop.
func (m *Module) awaitRoom(ctx context.Context) error {
	if !m.loop.overfull.Load() {
		return nil
	}
	for _, p := range m.assigned.Handles() {
		owned, cancel := p.untilReleased(ctx)
		_ = p.awaitRoom(owned, p.lease.Load()) // the next Submit reports a failure of the store
		cancel()
	}
	err := context.Cause(ctx)
	m.loop.overfull.Store(err != nil)
	return err
}

var errPollClosed = fmt.Errorf("persistence: Poll: %w", ErrClosed)

// startPolling starts the module on the first call, and returns the source of Poll's records.
func (m *Module) startPolling() (*consumer.Handoff, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.mu.handoff != nil:
		return m.mu.handoff, nil
	case m.mu.handler != nil:
		return nil, errRunAndPoll
	case m.assigned.HasEnded():
		return nil, errPollClosed
	}
	handoff := consumer.NewHandoff()
	m.mu.handoff = handoff
	m.usesRecordContexts.Store(true)
	m.mu.handler = func(ctx context.Context, p *Partition) error { return p.offerRecords(ctx, handoff) }
	go m.run(context.Background()) // Poll and Close return its errors
	return handoff, nil
}

// isPolled reports whether the module is driven by Poll.
func (m *Module) isPolled() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.handoff != nil
}

var errRunAndPoll = errors.New("persistence: a Module is driven either by Run or by Poll, not by both; inside a handler, use Partition.Poll")

// offerRecords is the handler of a module that is driven by Poll. When the partition is released, it
// waits for the outstanding records, and has each advance committed in case RevokeTimeout expires.
func (p *Partition) offerRecords(ctx context.Context, handoff *consumer.Handoff) error {
	p.inLoop.Store(true)
	p.order.Follow(&p.m.loop.calls)
	err := handoff.Offer(p.outstanding, func(max int) ([]*kgo.Record, error) { return p.poll(ctx, max) })
	if p.releaseReason() == nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		defer cancel()
		select {
		case <-p.m.closing:
		case <-ctx.Done():
		}
		if !p.m.loopStopped.Load() { // a handover keeps serving until the shutdown begins
			select {
			case <-p.m.shutdownCtx.Done():
			case <-ctx.Done():
			}
		}
	}()
	p.outstanding.Drain(ctx, p.callsEnded, p.commit.CommitSoon)
	return err
}

// recordsContext returns the parent of the polled records' contexts, and sets cancelRecords.
//
// kgo drops a produced record whose Context is canceled. A handler that does not know about record
// contexts may hand its records to a producer that outlives the ownership, so whether they are canceled
// is left to endRecordsContext.
func (p *Partition) recordsContext() (ctx context.Context) {
	if p.m.usesRecordContexts.Load() {
		p.cancelRecords = p.cancel
		return p.handlerCtx
	}
	ctx, p.cancelRecords = context.WithCancelCause(context.WithoutCancel(p.handlerCtx))
	return ctx
}

// endRecordsContext cancels the contexts of an ended ownership's records if the program uses them, or if
// the handler does not return and so may be waiting for one. It does not block.
func (p *Partition) endRecordsContext(reason error) {
	if p.m.usesRecordContexts.Load() {
		p.cancelRecords(reason)
	} else if _, running := p.m.runningHandlers.Load(p); running {
		go func() {
			select {
			case <-p.handlerDone:
			case <-time.After(p.m.cfg.revokeTimeout / 2):
				p.cancelRecords(reason)
			}
		}()
	}
}

// noteRecordContextUse sets usesRecordContexts. It writes only once, because it runs for every record.
func (m *Module) noteRecordContextUse() {
	if !m.usesRecordContexts.Load() {
		m.usesRecordContexts.Store(true)
	}
}

// poll implements Partition.Poll, with a limit on the number of records.
func (p *Partition) poll(ctx context.Context, max int) (records []*kgo.Record, err error) {
	p.startFetching.Do(func() {
		p.mu.Lock()
		p.mu.polled = true
		if !ownerctx.IsManaged(ctx) && (p.m.cfg.recoverAtTakeover || p.expectsRecover || p.m.loopRecovers.Load()) {
			p.startRecoveryLocked()
		}
		p.mu.Unlock()
		p.m.poller.Start(p.inputs)
	})
	if ownerctx.IsManaged(ctx) { // a flow tracks its records itself
		records, err = p.inputs.Poll(ctx)
	} else {
		p.order.Polls.Step()
		records, err = p.outstanding.Poll(ctx, max)
		p.order.Polls.Step()
		consumer.NoteKeys(records)
	}
	p.m.placement.monitor.ObserveRecords(records)
	return records, err
}

// noRecordLimit makes poll return everything that is buffered.
const noRecordLimit = math.MaxInt

// Done marks one polled record as processed, like [Partition.Done]. The record's Context selects the
// partition. If its ownership has ended, the error matches [ErrNotOwned].
func (m *Module) Done(record *kgo.Record) error {
	if record == nil {
		return errNilRecord
	}
	p, err := m.ownershipOf(record.Context)
	if err != nil {
		return fmt.Errorf("persistence: Done: %w", err)
	}
	return p.markIfReleased(p.Done(record))
}

var errNilRecord = errors.New("persistence: Done: the record is nil")

// Done marks one polled record as processed. Call it when the record's effects are committed, or if it
// has none. Unlike [Partition.Advance], it accepts records in any order: the committable offset is that
// of the oldest record that is not done. Records above it are replayed after a takeover, even if they
// are done; see [Snapshot.Contains].
//
// Once Done has been called, Poll blocks while the partition has [MaxOutstandingRecords].
//
// Done does not block, and a second call for a record has no effect. It takes effect once the batches of
// earlier calls of [Module.Submit] have committed, because the record may depend on them. It fails if the ownership has
// ended, or if the record's Context is not derived from the one that this ownership's Poll set. It fails
// with [ErrKeyOrder] for a record that a later one of its key has overtaken.
func (p *Partition) Done(record *kgo.Record) error {
	if record == nil {
		return errNilRecord
	}
	p.m.noteRecordContextUse()
	if err := p.checkCallable(); err != nil {
		return err
	}
	c, err := p.checkFinish(record)
	if err != nil {
		return fmt.Errorf("persistence: Done: %w", err)
	}
	p.finish(c)
	return nil
}

// checkFinish returns the context of a polled record, unless finishing the record would lose it.
func (p *Partition) checkFinish(record *kgo.Record) (*consumer.Polled, error) {
	c, err := p.outstanding.Find(record)
	if err == nil && p.cache.Used() {
		err = p.failIfOvertaken(p.order.CheckFinish(c.Order(), record.Key))
	}
	return c, err
}

func (p *Partition) finish(c *consumer.Polled) {
	if p.outstanding.MarkDone(c) {
		p.submitter.Finish(c.Range())
	}
	p.markProgress()
}

// Submit hands over all effects of a polled record, and returns without waiting for their commit. The record is
// done when they have committed, so do not call [Module.Done]. An empty batch is allowed, and is like Done.
// Submit works with [Module.Poll] and in a [Handler]. It copies the batch, including the keys of [PlaceBy], so the
// caller may reuse its bytes.
//
// [Module.Recover] returns the snapshots at once, so its results may be uncommitted. Call [Module.Flush] before
// acting on them outside Kafka. A partition's batches commit atomically, and in one order with its writes and
// offsets. A transaction has one submitted snapshot for each key, the newest. If the records of a partition are
// submitted in order, their offsets commit together with their batches, so outputs are produced exactly once even
// without snapshots. A revocation and [Module.Close] commit what was submitted.
//
// Submit blocks only while the partition has 64 MiB of uncommitted batches, or a [LocalStore] is behind. If the
// context of the last [Module.Poll] has ended, it waits for at most a tenth of [RevokeTimeout]. It then accepts batches
// beyond those limits, so that the loop can stop, and the next Poll waits instead.
//
// If Submit returns an error, nothing was submitted and the record is not done. The error is a [*SubmitError] with
// a cause as for [Module.Apply], unless the record has no ownership of this module. After [ErrNotOwned], carry on.
// After any other, submit another batch for the record or stop. A record that is done cannot have another batch.
//
// If a batch fails later or its outcome stays unknown, the ownership ends, and nothing more of it commits. The next
// owner continues from the last commit. Unless the cause is that the partition has moved, the module fails too:
// Poll, Run, Flush and Close return a *SubmitError, and the ownership's other calls ErrNotOwned.
//
// A record that only the broker refuses, for example for its topic's max.message.bytes, therefore stops the module
// after every restart too. Set kgo.ProducerBatchMaxBytesFn below each topic's limit, so that Submit itself rejects a
// record that is too large. Or pass a doubtful batch to Apply, whose [*RefusedError] does not end the ownership.
func (m *Module) Submit(record *kgo.Record, b Batch) error {
	if record == nil {
		return errors.New("persistence: Submit: the record is nil")
	}
	p, err := m.ownershipOf(record.Context)
	if p == nil {
		return fmt.Errorf("persistence: Submit: %w", err)
	}
	if err == nil {
		err = p.submit(record, &b)
	}
	if err != nil {
		return &SubmitError{Topic: record.Topic, Partition: record.Partition, Offset: record.Offset, Err: p.markIfReleased(p.writeError(err))}
	}
	return nil
}

var errAlreadyDone = errors.New("the record is already done, so its offset could commit without this batch; " +
	"pass all effects of a record to one call of Submit, and do not complete it with Done, Advance or Batch.Through before")

// submit implements Module.Submit.
func (p *Partition) submit(record *kgo.Record, b *Batch) error {
	c, err := p.checkFinish(record)
	if err != nil {
		return err
	}
	isEmpty := len(b.Snapshots)+len(b.Outputs) == 0
	if !isEmpty && c.IsDone() {
		return errAlreadyDone
	}
	overtaken, err := p.checkPolled(b)
	if err != nil {
		return err
	}
	through, err := p.throughPositions(*b)
	if err != nil {
		return err
	}
	admitted, err := p.admit(c, b, true)
	if err != nil {
		return err
	}
	if isEmpty {
		p.finish(c)
		for input, to := range through {
			if to.Offset != offsets.NoPosition {
				p.submitter.Finish(input, offsets.Through(to))
			}
		}
	} else if err = p.enqueue(c, record.Context, b, through); err == nil {
		p.outstanding.MarkDone(c)
	}
	admitted.End(err != nil)
	if overtaken != nil {
		p.m.fail(overtakenError(overtaken))
	}
	return err
}

// enqueue validates the batch of a polled record, and passes it to the submitter. event is the record's Context.
func (p *Partition) enqueue(c *consumer.Polled, event context.Context, b *Batch, through []offsets.Position) (err error) {
	submission := commit.Submission{Through: through}
	submission.Input, submission.Record = c.Range()
	if _, submission.OutputBytes, err = p.checkRecords(b); err != nil {
		return err
	}
	if err = p.awaitRoomOrStop(b); err != nil {
		return err
	}
	snapshots := make([]commit.Sized, 0, 2) // on the stack
	for i := range b.Snapshots {
		s := &b.Snapshots[i]
		snapshots = append(snapshots, commit.Sized{Bytes: topics.RecordSize(s.Key, s.Value, s.Headers) + maxHeaderOverhead,
			Snapshot: commit.Snapshot{Key: s.Key, Value: s.Value, SourceOffset: s.SourceOffset, Headers: s.Headers}})
	}
	events := slices.Clip(b.Events)
	if c.Hooked() || event != context.Context(c) {
		events = append(events, event)
	}
	if b.Through != nil {
		events = append(events, b.Through.Context)
	}
	return p.submitter.Submit(submission, snapshots, b.Outputs, events)
}

// awaitRoomOrStop blocks until there is room for a batch, or the poll loop seems to be stopping.
func (p *Partition) awaitRoomOrStop(b *Batch) error {
	loop, lease := &p.m.loop, p.lease.Load()
	if len(b.Snapshots) == 0 {
		lease = nil
	}
	if p.submitter.HasRoom() && (lease == nil || lease.HasRoom()) || loop.overfull.Load() && loop.mayBeStopping() {
		return nil
	}
	ctx, cancel := context.WithCancel(p.handlerCtx)
	defer cancel()
	go wait.Every(ctx, max(p.m.cfg.revokeTimeout/10, time.Millisecond), func() {
		if loop.mayBeStopping() {
			loop.overfull.Store(true)
			cancel()
		}
	})
	if err := p.awaitRoom(ctx, lease); ctx.Err() == nil {
		return err
	}
	return p.checkWritable()
}

// awaitRoom blocks until the submitter and lease, which may be nil, have room, or ctx ends.
func (p *Partition) awaitRoom(ctx context.Context, lease *replica.Lease) (err error) {
	if lease != nil {
		p.activeCalls.Add(1)
		err = lease.AwaitRoom(ctx)
		p.activeCalls.Add(-1)
	}
	if err == nil {
		p.submitter.AwaitRoom(ctx)
	}
	return err
}

// Flush blocks until the batches that were submitted so far to ctx's ownership have committed. ctx must be or derive
// from the Context of a polled record, or a handler's ctx. Other partitions are not waited for, and neither are the
// offsets of records without effects.
//
// If a batch has not committed, the error is ctx's cause, which leaves the batches queued, or a [*SubmitError]. That
// matches [ErrNotOwned] if the partition has moved. Flush also fails once any call of the ownership, such as Recover
// or Submit, has returned ErrNotOwned, because that call's record was dropped. Otherwise it returns nil, even if the
// ownership has ended since. After an error, some of the batches may have committed.
func (m *Module) Flush(ctx context.Context) error {
	p, err := m.findOwnership(ctx)
	if err != nil {
		return fmt.Errorf("persistence: Flush: %w", err)
	}
	if err = p.submitter.Flush(ctx, p.handlerCtx); err == nil && p.turnedAway.Load() {
		err = fmt.Errorf("persistence: Flush: the ownership ended before all its records were processed: %w", notOwnedError{p.releaseReason()})
	}
	if failure := p.submitFailure.Load(); failure != nil && err != nil {
		return failure // the other batches have failed because of this one
	}
	return err
}

// minBacklog is the number of fetched records from which a partition puts throughput before latency.
const minBacklog = 1000

// initSubmitter connects the partition's submitter.
func (p *Partition) initSubmitter() {
	s, cfg := &p.submitter, &p.m.cfg
	s.Queue, s.MaxRecords, s.MaxBytes, s.Failed, s.Progress = p.queue, cfg.maxWrites, cfg.maxBytes, p.submitFailed, p.markProgress
	for _, in := range p.inputs.All {
		s.Offsets = append(s.Offsets, &in.Offsets)
	}
	s.Backlogged = func() bool {
		return p.outstanding.Unpolled() >= minBacklog && !p.outstanding.Full() && p.releaseReason() == nil
	}
	p.outstanding.Exempt = func() int { return min(s.Records(), cfg.maxExempt/max(int(p.m.ownerships.Load()), 1)) }
}

// submitFailed implements commit.Submitter.Failed.
func (p *Partition) submitFailed(origin commit.Origin, err error) error {
	failure := &SubmitError{Topic: p.inputs.All[origin.Input].Topic.Name, Partition: p.id, Offset: origin.Offset, Err: err}
	if reason := p.checkWritable(); reason != nil {
		p.queue.Drain(reason) // terminate may not have closed it yet
		failure.Err = p.markIfReleased(err)
		return failure
	}
	failure.Err = withRestartAdvice(err)
	p.submitFailure.Store(failure)
	p.m.submitFailure.CompareAndSwap(nil, failure)
	// The reason does not wrap the failure, or later calls would take its refused records or unknown outcome for their own.
	p.terminate(fmt.Errorf("%w after a failure of %v", ErrClosed, failure.Error()))
	p.m.fail(failure)
	return failure
}

// Revoked returns [Partition.Revoked] of the ownership that ctx belongs to: a channel that is closed
// when its release begins. Writes work until ctx itself is canceled. For a context without an
// ownership, the channel is already closed.
func Revoked(ctx context.Context) <-chan struct{} {
	if p := partitionOf(ctx); p != nil {
		p.m.noteRecordContextUse()
		return p.Revoked()
	}
	closed := make(chan struct{})
	close(closed)
	return closed
}

var (
	errNoOwnership = errors.New("the context belongs to no ownership; pass the Context of a record from Module.Poll or Partition.Poll, or a handler's ctx. " +
		"Records of another consumer cannot be used, because its partitions are not fenced")
	errOtherModule = errors.New("the context belongs to an ownership of another Module; call the Module that polled the record")
	errManaged     = errors.New("called from inside a flow, which manages the state and the offsets itself; use Key.State and Key.Emit, or return the outputs")
)

// partitionOf returns the handle that ctx carries, or nil. It is fastest for the Context of a polled record.
func partitionOf(ctx context.Context) *Partition {
	if c, ok := ctx.(*consumer.Polled); ok {
		return c.Handle().(*Partition)
	}
	return ownerctx.Handle[Partition](ctx)
}

// ownershipOf returns the ownership that ctx belongs to. It fails if that has ended.
func (m *Module) ownershipOf(ctx context.Context) (*Partition, error) {
	p, err := m.findOwnership(ctx)
	if err != nil {
		return nil, err
	}
	return p, p.markIfReleased(p.checkCallable())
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
	m.noteRecordContextUse()
	return p, nil
}

// markIfReleased makes err match ErrNotOwned if the release has caused it, or the ownership accepts no
// more calls. It is the first source of that error for an ownership, and it ends the calls first. So a
// caller that carries on cannot complete a later event after skipping an earlier one, or see Flush succeed.
func (p *Partition) markIfReleased(err error) error {
	if err == nil {
		return nil
	}
	reason := p.checkCallable()
	if reason == nil {
		if reason = p.releaseReason(); reason == nil || !errors.Is(err, reason) {
			return err
		}
		p.endCalls()
	}
	p.turnedAway.Store(true)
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
