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
	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
	"github.com/kafkafence/persistence/internal/state/pollloop"
	"github.com/kafkafence/persistence/internal/state/topics"
)

// This file holds what a program needs to run a loop of its own: Module.Poll, Done, Submit, Flush and Revoked. Module.Write and
// Module.Apply are in groupcommit.go, and Module.Recover is in recovery.go.

// Poll blocks until input records are available, and returns fewer than 1,000 of them. The caller owns the
// records. The first call checks the cluster and joins the group.
//
// Use Poll if your program has its own consumer loop. It cannot be combined with [Module.Run] or
// the Process methods. Call Poll from a single goroutine, so that each partition's records arrive in the order
// described at [Partition.Poll].
//
// Each record's Context identifies the ownership that the record came from, and is canceled when the ownership
// ends. Pass this context to [Module.Recover], [Module.Write] and [Module.Apply]. Finish every record by
// calling either [Module.Submit] or [Module.Done]. A partition is paused while it is at the limit of
// [MaxOutstandingRecords].
//
// # Revocations
//
// When a partition is revoked, the module waits up to [RevokeTimeout] for you to finish its outstanding
// records, and writes keep working in the meantime. When this wait begins, the channel returned by [Revoked] is
// closed, and Poll returns once with no records and no error. If you buffer records, flush them at that point.
//
// # Errors
//
// Poll does not return errors for rebalances or transient broker failures. It returns:
//
//   - The cause of ctx, if ctx is canceled; see [context.Cause]. The module keeps running.
//   - [ErrClosed], after [Module.Close] was called or the context of kgo.WithContext was canceled.
//   - The fatal error that [Module.Run] would return, such as a [*SubmitError]. You may still flush, and you
//     must call Close.
func (m *Module) Poll(ctx context.Context) ([]*kgo.Record, error) {
	records, err := m.pollLoop.Poll(ctx, m.shutdownCtx, m.startPolling)
	if !errors.Is(err, pollloop.ErrShutdown) {
		return records, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.mu.fatalErr != nil {
		return nil, m.mu.fatalErr
	}
	return nil, errPollClosed
}

var errPollClosed = fmt.Errorf("persistence: Poll: %w", ErrClosed)

// startPolling starts the module on the first call.
func (m *Module) startPolling() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.pollLoop.HasStarted():
		return nil
	case m.mu.handler != nil:
		return secondLoopError(m.loop.Kind())
	case m.assigned.HasEnded():
		return errPollClosed
	}
	if err := m.checkTicksLocked(pollloop.Poll); err != nil {
		return err
	}
	m.pollLoop.Start()
	m.mu.handler = func(ctx context.Context, p *Partition) error {
		return m.pollLoop.Serve(ctx, p.tracker, m.closing.Made(), m.shutdownCtx.Done())
	}
	go func() { m.logStop(m.run(context.Background())) }() // Poll and Close return its errors
	return nil
}

// secondLoopError refuses a program that calls both Module.Poll and the method that kind names, in either order.
func secondLoopError(kind pollloop.Kind) error {
	if kind == pollloop.Run {
		return errors.New("persistence: a Module is driven either by Run or by Poll, not by both; inside a handler, use Partition.Poll")
	}
	return fmt.Errorf("persistence: a Module is driven by one loop, not by both %v and Module.Poll; call only one of %v, Run and Module.Poll", kind, kind)
}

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

// Done marks one polled record as processed. Call it when the record's effects are committed, or if the record
// has no effects. Done does not block, and calling it again for the same record has no effect. Under
// [Module.ProcessSequentially] and [Module.ProcessAtomically], Done does nothing.
//
// Unlike [Partition.Advance], Done accepts records in any order. The committed offset advances only up to the
// oldest record that is not done. After a takeover, the records above that offset are redelivered even if they
// were done; use [Snapshot.Contains] to skip them.
//
// If batches from earlier calls of [Module.Submit] are still uncommitted, Done takes effect once they have
// committed, because the record may depend on them. From the first call of Done on, Poll blocks while the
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

// Submit queues a batch with all the effects of a polled record, and returns without waiting for the commit.
// The record is marked as processed when the batch has committed, so do not call [Module.Done] for it.
// Submitting an empty batch is equivalent to calling Done.
//
// Submit works under [Module.Process], with [Module.Poll] and in a [Handler]. It copies the batch, so you may
// reuse the bytes. Under [Module.ProcessSequentially] and
// [Module.ProcessAtomically], Submit only adds the batch to its call, as Apply does, and the rest of this comment does not apply.
//
// [Module.Recover] returns submitted snapshots immediately, even before they have committed. Call
// [Module.Flush] before you act on them outside Kafka.
//
// # Ordering
//
// Each batch commits atomically, and a partition's submitted batches, writes and offsets all commit in order.
// If several submitted snapshots of a key fall into one transaction, only the newest is written. A revocation
// and [Module.Close] commit everything that was submitted.
//
// If you submit the records of a partition in order, each record's offset commits together with its batch.
// Outputs are then produced exactly once, even without snapshots.
//
// # Backpressure
//
// Submit blocks while the partition's uncommitted batches have reached 64 MiB or the partition's share of the
// [MemoryBudget], and while a [LocalStore] is lagging.
//
// In a poll loop, a blocked Submit would hold up all other partitions. Module.Poll therefore returns no records
// for a partition that has used up its share. In addition, the loop may exceed the share by 4 MiB, as long as
// the overall budget has room.
//
// Once the context of the last Module.Poll has been canceled, Submit blocks for at most a tenth of
// [RevokeTimeout]. It then accepts batches beyond the limits, so that the loop can stop. The next Poll blocks
// instead.
//
// # Errors
//
// If Submit returns an error, nothing was submitted and the record is not marked as processed. After
// [ErrNotOwned], continue with the next record. After any other error, either submit a different batch for the
// record or stop. You cannot submit another batch for a record that is already done.
//
// The error is a [*SubmitError], with the same causes as for [Module.Apply]. Only a record that belongs to no
// ownership of this module causes a plain error.
//
// # Failures after Submit has returned
//
// If a batch fails to commit or its outcome stays unknown, the ownership ends and commits nothing more. The
// next owner continues from the last commit. If the cause is an outage, or the partition has moved, the module
// keeps running. Any other cause stops the module: Poll, Run, Flush and Close return a *SubmitError, and the
// other calls for the ownership return ErrNotOwned.
//
// Some invalid records are detected only by the broker, such as an output without a key for a compacted topic.
// The same record then stops the module again after every restart. Correct the record or the topic, or pass the
// batch to Apply, which returns a [*RefusedError] without ending the ownership.
//
// # Oversized records
//
// Submit returns [ErrRecordTooLarge] if a record exceeds its topic's max.message.bytes, so that the batch could
// not commit even in its own transaction. The size includes the library's headers. It is measured after
// compression, except if the topic has compression.type=uncompressed.
//
// Submit reads these topic settings when it first sees a record over 512 bytes for the topic. Before it rejects
// a record, it reads them again if they are more than a second old. Each time, it waits up to 2 s. A failed
// request is retried in the background, about once a minute if it keeps failing.
//
// In the following cases, Submit accepts an oversized record, and leaves it to the broker to reject:
//
//   - The settings cannot be read, for example because the DescribeConfigs ACL is missing.
//   - The limit was lowered after Submit read it.
//   - The record is too large only with the topic's own compression codec, or only after hooks or longer
//     offsets have enlarged its headers.
//   - The record has nearly the same bytes as a recent record that fit, so Submit does not compress it to
//     measure its size.
func (m *Module) Submit(record *kgo.Record, b Batch) error {
	if record == nil {
		return errors.New("persistence: Submit: the record is nil")
	}
	return m.submitWith(record, func(p *Partition) error { return p.submit(record, &b) })
}

// submitWith calls submit with the ownership of a polled record, and gives a failure the form that Submit documents.
func (m *Module) submitWith(record *kgo.Record, submit func(*Partition) error) error {
	p, err := m.ownershipOf(record.Context)
	if p == nil {
		return fmt.Errorf("persistence: Submit: %w", err)
	}
	if err == nil {
		err = submit(p)
	}
	if err != nil {
		return &SubmitError{Topic: record.Topic, Partition: record.Partition, Offset: record.Offset, Err: p.markIfReleased(p.writeError(err))}
	}
	return nil
}

// submit queues the batch of a polled record without waiting for its commit. Under an atomic loop, it adds the batch to the
// record's call instead.
func (p *Partition) submit(record *kgo.Record, b *Batch) error {
	switch p.tracker.Kind {
	case pollloop.ProcessSequentially, pollloop.ProcessAtomically:
		return p.addToCall(record.Context, b)
	case pollloop.Process:
		return p.submitForCall(record, b)
	}

	c, err := p.tracker.Order.CheckSubmit(record, b.isEmpty())
	if err != nil {
		return err
	}
	const checksKeyOrder = true
	return p.submitPolled(c, record.Context, b, checksKeyOrder)
}

// submitPolled submits the batch of a record that may be finished. event is the record's Context.
func (p *Partition) submitPolled(c *consumer.Polled, event context.Context, b *Batch, checksKeyOrder bool) error {
	overtaken, err := b.checkPolled(p.tracker)
	if err != nil {
		return err
	}
	through, err := b.through().Positions(p.inputs)
	if err != nil {
		return err
	}

	var orderedWrite *keyorder.Write
	if checksKeyOrder {
		orderedWrite, err = b.checkKeyOrder(c, p.tracker, true)
		if err != nil {
			return err
		}
	}

	if b.isEmpty() {
		p.tracker.SubmitEmpty(c, through)
	} else {
		err = p.enqueue(c, event, b, through)
	}
	orderedWrite.End(err != nil)
	p.tracker.FailIfOffsetPassed(overtaken)
	return err
}

// enqueue validates the batch of a polled record, and passes it to the tracker. event is the record's Context.
func (p *Partition) enqueue(c *consumer.Polled, event context.Context, b *Batch, through []offsets.Position) (err error) {
	submission := commit.Submission{Through: through}
	submission.OutputBytes, err = p.checkSubmitted(b)
	if err != nil {
		return err
	}

	var few [2]commit.SizedSnapshot // saves an allocation
	snapshots := few[:min(len(b.Snapshots), len(few))]
	if len(b.Snapshots) > len(few) {
		snapshots = make([]commit.SizedSnapshot, len(b.Snapshots))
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
	mayHaveSpan := c.HasHookContext() || event != context.Context(c)
	if mayHaveSpan {
		events = append(events, event)
	}
	if b.Through != nil {
		events = append(events, b.Through.Context)
	}
	return p.tracker.Submit(c, submission, snapshots, b.Outputs, events)
}

// Flush blocks until all batches that were submitted so far have committed, for one ownership of one partition. Those are
// the batches passed to [Module.Submit], or the writes of an atomic loop's earlier calls.
//
// ctx selects the ownership: pass the Context of a polled record, the ctx of a [Handler], or
// a context derived from either. Flush does not wait for other partitions, or for the offsets of records that
// had no effects.
//
// Flush returns an error in the following cases. Some of the batches may have committed nevertheless.
//
//   - ctx was canceled before the batches committed. Flush returns the cause of ctx, and the batches stay
//     queued.
//   - A batch failed to commit. Flush returns a [*SubmitError], which matches [ErrNotOwned] if the partition
//     has moved or was released during an outage.
//   - ctx belongs to a call of [Module.ProcessSequentially] or [Module.ProcessAtomically] that has written. Those
//     writes commit only after the call.
//   - Another method of the Module, such as Recover or Submit, has already returned ErrNotOwned for this
//     ownership, which means that a record was dropped.
//
// In all other cases Flush returns nil, even if the ownership has ended since the batches committed.
func (m *Module) Flush(ctx context.Context) error {
	p, err := m.findOwnership(ctx)
	if err != nil {
		return fmt.Errorf("persistence: Flush: %w", err)
	}
	return p.tracker.Flush(ctx, func(reason error) error { return notOwnedError{reason} })
}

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
