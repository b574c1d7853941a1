package persistence

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/state/pollloop"
	"github.com/kafkafence/persistence/internal/state/topics"
)

// This file holds the API of internal/state/pollloop: Module.Poll, Submit, Flush, Done, and the lookup of an
// ownership from a context. Module.Write and Module.Apply are in groupcommit.go, and Module.Recover is
// in recovery.go.

// Poll blocks until input records are available, and returns fewer than 1,000 of them. It is the alternative to
// [Module.Process] and [Module.Run] for programs with their own loop; using two of them is an error. The first call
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
	records, err := m.loop.Poll(ctx, m.shutdownCtx, m.startPolling)
	if !errors.Is(err, pollloop.ErrShutdown) {
		return records, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.mu.recordFailure != nil {
		return nil, m.mu.recordFailure
	}
	return nil, errPollClosed
}

var errPollClosed = fmt.Errorf("persistence: Poll: %w", ErrClosed)

// startPolling starts the module on the first call.
func (m *Module) startPolling() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.loop.IsStarted():
		return nil
	case m.mu.handler != nil:
		return errRunAndPoll
	case m.assigned.HasEnded():
		return errPollClosed
	}
	m.loop.Start()
	m.mu.handler = func(ctx context.Context, p *Partition) error {
		return m.loop.Serve(ctx, p.tracker, m.closing.Made(), m.shutdownCtx.Done())
	}
	go m.run(context.Background()) // Poll and Close return its errors
	return nil
}

// trackerConfig connects the partition's tracker to the module.
func (p *Partition) trackerConfig() pollloop.Config {
	m := p.m
	return pollloop.Config{
		Handle: p, Account: p.openAccount(), MaxOutstanding: m.cfg.maxOutstanding, MaxExempt: m.cfg.maxExempt, MaxRecords: m.cfg.maxWrites, MaxBytes: m.cfg.maxBytes,
		RevokeTimeout: m.cfg.revokeTimeout, RecoverAtTakeover: m.cfg.recoverAtTakeover,
		StartFetching: p.startFetching, Go: m.handlers.Go, SubmitFailed: p.submitFailed,
		Observe: func(records []*kgo.Record) { m.placement.monitor.ObserveRecords(records) },
		HandlerRunning: func() bool {
			_, running := m.runningHandlers.Load(p)
			return running
		},
		Load: p.loadForLookups,
	}
}

var errRunAndPoll = errors.New("persistence: a Module is driven either by Run or by Poll, not by both, and Process counts as Run; inside a handler, use Partition.Poll")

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
	return p.tracker.Done(record)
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
// Submit blocks while the partition has 64 MiB of uncommitted batches or its share of the [MemoryBudget],
// or a [LocalStore] is behind. [Module.Poll] leaves out a partition that is at its share, and its loop may exceed that
// by 4 MiB while the budget lasts, so that the other partitions continue. If the
// context of the last [Module.Poll] has ended, it waits for at most a tenth of [RevokeTimeout]. It then accepts batches
// beyond those limits, so that the loop can stop, and the next Poll waits instead.
//
// If Submit returns an error, nothing was submitted and the record is not done. The error is a [*SubmitError] with
// a cause as for [Module.Apply], unless the record has no ownership of this module. After [ErrNotOwned], carry on.
// After any other, submit another batch for the record or stop. A record that is done cannot have another batch.
//
// If a batch fails later or its outcome stays unknown, the ownership ends, and nothing more of it commits. The next
// owner continues from the last commit. Unless the partition has moved or the cause is an outage, the module fails too:
// Poll, Run, Flush and Close return a *SubmitError, and the ownership's other calls ErrNotOwned.
//
// Submit itself returns [ErrRecordTooLarge] if the batch could not commit by itself, because a record exceeds its topic's
// max.message.bytes. The size includes the library's headers, and counts after compression unless the topic has
// compression.type=uncompressed. Submit waits up to 2 s for these settings at the topic's first record over 512 bytes, and
// before a rejection if they are over a second old. A failed request is repeated in the background, about once a minute
// if it keeps failing. Submit leaves a record to the broker if:
//
//   - the settings cannot be read, for example without the DescribeConfigs ACL;
//   - the limit was lowered since it was read;
//   - the record is too large only in the topic's own codec, or with what hooks or longer offsets add to its headers;
//   - it consists of nearly the same bytes as a recent record that fit, so that Submit does not compress it.
//
// A record that only the broker refuses, such as one without a key for a compacted topic, stops the module after every
// restart too. Correct the record or the topic, or pass the batch to Apply, whose [*RefusedError] does not end the ownership.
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

// submit implements Module.Submit.
func (p *Partition) submit(record *kgo.Record, b *Batch) error {
	c, err := p.tracker.CheckSubmit(record, b.isEmpty())
	if err != nil {
		return err
	}
	if p.tracker.HasCalls() {
		return p.submitForCall(c, record.Context, b)
	}
	return p.submitPolled(c, record.Context, b)
}

// submitPolled submits the batch of a record that may be finished. event is the record's Context.
func (p *Partition) submitPolled(c *consumer.Polled, event context.Context, b *Batch) error {
	overtaken, err := b.checkPolled(p.tracker)
	if err != nil {
		return err
	}
	through, err := b.through().Positions(p.inputs)
	if err != nil {
		return err
	}
	admitted, err := b.admit(c, p.tracker, true)
	if err != nil {
		return err
	}
	if b.isEmpty() {
		p.tracker.SubmitEmpty(c, through)
	} else {
		err = p.enqueue(c, event, b, through)
	}
	admitted.End(err != nil)
	p.tracker.FailIfPassed(overtaken)
	return err
}

// enqueue validates the batch of a polled record, and passes it to the tracker. event is the record's Context.
func (p *Partition) enqueue(c *consumer.Polled, event context.Context, b *Batch, through []offsets.Position) (err error) {
	submission := commit.Submission{Through: through}
	_, submission.OutputBytes, err = p.checkRecords(b, p.m.topics.Limits.SubmittedRecord)
	if err != nil {
		return err
	}
	if err = p.checkBrokerLimits(b); err != nil {
		return err
	}

	var few [2]commit.Sized // saves an allocation
	snapshots := few[:min(len(b.Snapshots), len(few))]
	if len(b.Snapshots) > len(few) {
		snapshots = make([]commit.Sized, len(b.Snapshots))
	}
	for i := range snapshots {
		s := &b.Snapshots[i]
		to := &snapshots[i]
		to.Key = s.Key
		to.Value = s.Value
		to.SourceOffset = s.SourceOffset
		to.Headers = s.Headers
		to.Bytes = topics.RecordSize(s.Key, s.Value, s.Headers) + commit.MaxHeaderOverhead
	}
	events := slices.Clip(b.Events)
	if c.Hooked() || event != context.Context(c) {
		events = append(events, event)
	}
	if b.Through != nil {
		events = append(events, b.Through.Context)
	}
	return p.tracker.Submit(c, submission, snapshots, b.Outputs, events)
}

// Flush blocks until the batches that were submitted so far to ctx's ownership have committed. ctx must be or derive
// from the Context of a polled record, or a handler's ctx. Other partitions are not waited for, and neither are the
// offsets of records without effects.
//
// If a batch has not committed, the error is ctx's cause, which leaves the batches queued, or a [*SubmitError]. That
// matches [ErrNotOwned] if the partition has moved, or was released in an outage. Flush also fails once any method of the Module, such as Recover
// or Submit, has returned ErrNotOwned for the ownership, because that call's record was dropped. Otherwise it returns nil, even if the
// ownership has ended since. After an error, some of the batches may have committed.
func (m *Module) Flush(ctx context.Context) error {
	p, err := m.findOwnership(ctx)
	if err != nil {
		return fmt.Errorf("persistence: Flush: %w", err)
	}
	return p.tracker.Flush(ctx, func(reason error) error { return notOwnedError{reason} })
}

// submitFailed implements commit.Submitter.Failed.
func (p *Partition) submitFailed(origin commit.Origin, err error) error {
	failure := &SubmitError{Topic: p.inputs.All[origin.Input].Topic.Name, Partition: p.id, Offset: origin.Offset, Err: err}
	if reason := p.own.CheckWritable(); reason != nil {
		p.own.Queue.Drain(reason) // terminate may not have closed it yet
		failure.Err = p.markIfReleased(err)
		return failure
	}
	failure.Err = withRestartAdvice(err, p.m.topics.BrokerLimits.IsUnreadable)
	p.m.submitFailure.CompareAndSwap(nil, failure)
	p.tracker.FailSubmitted(failure)
	return failure
}

// Revoked returns [Partition.Revoked] of the ownership that ctx belongs to: a channel that is closed
// when its release begins. Writes work until ctx itself is canceled. For a context without an
// ownership, the channel is already closed.
func Revoked(ctx context.Context) <-chan struct{} {
	if p := partitionOf(ctx); p != nil {
		p.m.loop.NoteContextUse()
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
	return p, p.markIfReleased(p.own.CheckCallable())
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
// more calls. It is the first source of that error for an ownership; see pollloop.Tracker.TurnAway.
func (p *Partition) markIfReleased(err error) error {
	if err == nil {
		return nil
	}
	reason := p.tracker.TurnAway(err)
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
