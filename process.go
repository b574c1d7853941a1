package persistence

import (
	"context"
	"errors"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/slots"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/pollloop"
)

// This file holds Module.Process, which internal/state/pollloop implements with a handler around Poll and Done.
// Process finishes records out of order, so applyForCall and submitForCall check each of its batches for
// conflicts and replays before the batch takes the usual path in groupcommit.go or poll.go.

// Process joins the consumer group and calls fn for each input record. It blocks until ctx is canceled,
// [Module.Close] is called or a fatal error occurs, and returns nil after a clean shutdown. Call Close after
// Process has returned. The module starts and stops as described at [Module.Run].
//
// A typical fn reads the state of the record's key, skips the record if the state already contains it, and
// otherwise writes the new state:
//
//	func(record *kgo.Record) error {
//		state, _, err := module.Recover(record.Context, record.Key)
//		if err != nil || state.Contains(record) {
//			return err
//		}
//		return module.Write(record.Context, state.Update(record, fold(state.Value, record)))
//	}
//
// Instead of [Module.Write], fn can commit its batch with [Module.Apply] or [Module.Submit]. Always pass the
// record's Context to the module's methods. fn may retain the record.
//
// With this pattern, each record takes effect exactly once, even if fn uses states whose keys differ from the
// record's key. Every commit lists the finished records, and the partition's next owner skips them. A record
// that was not listed yet is redelivered, and [Snapshot.Contains] then reports which states the record has
// already written. If two calls would overwrite each other's update, one of the batches is rejected before any
// part of it commits.
//
// # Concurrency
//
// Records with the same key are processed in order, one at a time, even if they come from different inputs.
// Records with different keys are processed concurrently, on up to [MaxConcurrentCalls] goroutines, and their
// writes share transactions. fn must therefore be safe for concurrent use. A record with a nil or empty key
// does not wait for any other record.
//
// With Write, each record of a key needs its own transaction, so use Submit if a key can be hot; see
// [PartitionHealth.HotKey].
//
// Process applies backpressure per partition. It pauses a partition that is [MaxOutstandingRecords] ahead of
// its oldest unfinished record, or whose outstanding records have used up its share of the [MemoryBudget].
//
// # The result of fn
//
// If fn returns nil, the record is marked as processed. Do not call [Module.Done], and do not set
// Batch.Through: a batch with Through is rejected. A submitted batch also finishes the record when it commits,
// regardless of what fn returns afterwards, and fn must not write again after Submit. A later write is rejected,
// and a restart does not retry it once the submitted batch has committed.
//
// If fn returns [ErrNotOwned], the partition has been revoked or lost. Process keeps running, and the record is
// redelivered to the partition's next owner. Errors during a rebalance or shutdown are not fatal either: the
// record is also redelivered if fn returns the cancellation error of ctx, or returns any error after
// record.Context was canceled.
//
// Any other error, or a panic, stops Process with an error that names the record. No later record with the same
// key has been passed to fn.
//
// # Outputs
//
// Output records are produced exactly once in each of these cases:
//
//   - They are passed to Submit.
//   - Their batch also writes a state that fn has read with [Module.Recover], and updated with the record.
//   - Their batch also writes the state of the record's key.
//
// Any other outputs can be duplicated when a record is redelivered, and Process logs a warning about them.
//
// Do not write the snapshot first and send the outputs in a second batch, because a crash between the two
// batches can lose the outputs. If the snapshot has the record's key, Process rejects the second batch, but
// the snapshot stays committed, so a restart does not send the missing outputs. After an update of any other
// state, Process logs a warning.
//
// A submitted batch without snapshots is held in the background until the partition's earlier records are
// finished, or until fn calls [Module.Flush]. The next record with the same key waits too. If the partition is
// released first, the batch is dropped and its record is redelivered.
//
// # States that several record keys update
//
// If records with different keys update the same state, such as a total, set MaxConcurrentCalls to 1. Note that
// each partition has its own states.
//
// With a higher limit, records with different keys read and update the shared state in any order, and their
// calls can conflict. A batch fails with [ErrKeyOrder] if another call is updating one of the batch's states,
// or has written the state since fn read it. Conflicts may not appear until the service is under load. With a
// limit above 1, Process therefore rejects a batch even without a conflict if none of the state keys that the
// batch updates includes the record's key.
//
// # Redelivered records
//
// To recognize a redelivered record, fn must call Contains on a state that the record's first delivery has
// written. Take extra care if fn could choose a different state the second time:
//
//   - If fn finds the state through a pointer that fn also advances, such as the next invoice number, it must
//     call Contains on the pointer's state too. persistencetest.Check tests this rule.
//   - If the choice depends on anything else that can change, such as the clock or another key's state, fn must
//     also write a state with a fixed key, and call Contains on that state.
//
// Process logs a warning if fn writes for a redelivered record without having recognized it.
//
// After the group's offsets are reset, even finished records are redelivered. To skip them, call Contains on
// every state that fn reads and that belongs to the record's key.
//
// If fn updates a state with the record in two batches, Contains is true after the first batch. fn must then not
// skip a redelivered record, but check the state's value and complete the writes that are missing.
//
// If fn never calls Contains, Process drops a duplicate batch that writes the state of the record's key, and logs a
// warning. fn may then not write again once that state contains the record. For other states, Process cannot always
// tell a duplicate from the record's next step. It rejects a redelivered record's update of a state that already
// contains the record. For any other doubtful batch, it either returns an error or logs a warning.
//
// Build each snapshot with [Snapshot.Update], and pass a nil event for an intermediate state that does not
// contain the record yet. A struct literal or a modified result of Recover contains the record only if it has the
// record's key, or if fn sets its SourceOffset to the offset of a record of the primary input. Otherwise a
// redelivered record repeats the write, and Process logs a warning when fn first updates a state in this way.
//
// Call Recover even for a state that fn only overwrites or deletes. Otherwise a redelivered record can overwrite
// the state again. Later updates of the state are then lost, or repeated together with their outputs.
//
// # Stopping
//
// During a shutdown or revocation, Process waits up to [RevokeTimeout] for the running calls, and then cancels
// their records' contexts. Because keys are processed concurrently, some records may still be waiting although
// later records of the partition have been processed. Process uses the first quarter of RevokeTimeout to
// process these waiting records too.
//
// A call that hangs is reported together with its key; see [HandlerTimeout]. Time spent inside the module's
// methods does not count toward that timeout. If a call does not return during the shutdown, Process abandons
// its goroutine and returns an error that names the call.
//
// Process can be called only once, and not after Close. It cannot be combined with Run or [Module.Poll]. fn
// must not call Close.
func (m *Module) Process(ctx context.Context, fn func(*kgo.Record) error) error {
	if fn == nil {
		return errors.New("persistence: Process: a function is required")
	}
	if wrap := m.cfg.extension.WrapProcess; wrap != nil {
		fn = wrap(fn)
	}

	processor := &pollloop.Processor{
		Func:    fn,
		Context: ctx,
		Slots:   slots.NewSharedPool(m.cfg.maxCalls, "MaxConcurrentCalls", m.assigned.Len),
		Fail:    m.fail,
		Log:     m.cfg.logger.With("group", m.cfg.user.Group),
	}
	err := m.setHandler("Process", func(ctx context.Context, p *Partition) error { return processor.Serve(ctx, p.forProcessor()) })
	if err != nil {
		return err
	}
	m.loop.StartProcessing()
	err = m.run(ctx)

	// The module only logs a failure that comes after its shutdown has begun.
	if failure := processor.Failure(); failure != nil && !errors.Is(err, failure) {
		err = errors.Join(failure, err)
	}

	waitCtx, cancel := m.stopDeadline.ForCleanup()
	defer cancel()
	return errors.Join(err, processor.AwaitCalls(waitCtx))
}

func (p *Partition) forProcessor() pollloop.Partition {
	return pollloop.Partition{
		Tracker:          p.tracker,
		Poll:             p.poll,
		Account:          p.openAccount(),
		Assigned:         p.m.assigned.Len(),
		Watchdog:         p.watched,
		HandlerAllowance: p.m.watchdog.HandlerAllowance(),
	}
}

// applyForCall implements Module.Apply and Partition.Apply under Process.
func (p *Partition) applyForCall(ctx context.Context, b *Batch, method pollloop.Method) error {
	call := pollloop.CallOf(ctx)
	call.BeginWait()
	defer call.EndWait()

	checked := b.forCall(method)
	defer checked.Release()
	mustWrite, err := checked.Begin(ctx, p.tracker)
	if !mustWrite {
		return p.writeError(err)
	}
	b.takeChanges(checked)

	if method == pollloop.PartitionApply {
		err = p.admitAndWrite(ctx, *b)
	} else {
		err = p.applyPolled(ctx, b)
	}
	checked.End(err)
	return err
}

// submitForCall is submitPolled under Process.
func (p *Partition) submitForCall(c *consumer.Polled, event context.Context, b *Batch) error {
	call := pollloop.CallOf(c)
	call.BeginWait()
	defer call.EndWait()

	checked := b.forCall(pollloop.ModuleSubmit)
	defer checked.Release()
	mustWrite, err := checked.Begin(c, p.tracker)
	if err != nil {
		return err
	}
	if !mustWrite {
		p.tracker.SubmitEmpty(c, nil)
		return nil
	}
	b.takeChanges(checked)

	err = p.submitPolled(c, event, b)
	checked.End(err)
	return err
}

// forCall converts the batch. The caller must release the result.
func (b *Batch) forCall(method pollloop.Method) *pollloop.CallBatch {
	converted := pollloop.NewCallBatch(method, len(b.Snapshots))
	converted.HasOutputs = len(b.Outputs) > 0
	converted.HasThrough = b.Through != nil || len(b.FurtherThrough) > 0
	for i := range b.Snapshots {
		b.Snapshots[i].copyTo(&converted.Changes[i].Snapshot)
	}
	return converted
}

// takeChanges gives b the snapshots that CallBatch.Begin has changed, in a copy of the caller's slice.
func (b *Batch) takeChanges(checked *pollloop.CallBatch) {
	if !checked.IsChanged {
		return
	}

	b.Snapshots = make([]Snapshot, len(checked.Changes))
	for i := range b.Snapshots {
		b.Snapshots[i].copyFrom(&checked.Changes[i].Snapshot)
	}
}
