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

// Process runs the module like [Module.Run], and calls fn for each input record. fn typically calls [Module.Recover], returns if
// [Snapshot.Contains] is true for a state, and otherwise commits one batch with [Module.Write], [Module.Apply] or [Module.Submit]. It passes the
// record's Context to these methods, and may keep the record. Call [Module.Close] after Process has returned.
//
// Each record then takes effect exactly once, whichever states fn uses. Every commit lists the finished records, and the partition's next
// owner skips them. A record that was not listed yet is redelivered, and Contains then reports which states it has already written.
// If two calls would overwrite each other's update, one of the batches is refused before any part of it commits.
//
// # Concurrency
//
// The records of one key are processed in order, one at a time, also across inputs. Different keys are processed concurrently, on up
// to [MaxConcurrentCalls] goroutines, and their writes share transactions. fn must therefore be safe for concurrent use. A record whose
// key is nil or empty waits for no other record.
//
// With Write, each record of a key needs its own transaction, so use Submit if a key can be hot; see [PartitionHealth.HotKey].
// A partition is paused while it is [MaxOutstandingRecords] ahead of its oldest unfinished record, or while those records use
// its share of the [MemoryBudget].
//
// # The result of fn
//
// If fn returns nil, the record is finished. Do not call [Module.Done], and do not set Batch.Through, which is refused.
// Submit also finishes the record, whatever fn then returns, and no write may follow it.
//
// If fn returns [ErrNotOwned], the partition has moved. Process keeps running, and the record is redelivered to the next owner.
// The same applies to any error after the record's Context is canceled, and to the cancellation error of ctx.
//
// Any other error, or a panic, stops Process with an error that names the record. No later record of that key has been passed to fn.
//
// # States that several record keys update
//
// A batch fails with [ErrKeyOrder] if another call has written one of its states since fn read that state, or is updating it.
// Set MaxConcurrentCalls to 1 to avoid these conflicts. A conflict may first occur under load, so with a higher limit a batch is
// also refused if it updates only states whose keys do not include the record's key.
//
// With a higher limit, records of different keys also read and update a shared state in any order. Each partition has its own states.
//
// # Redelivered records
//
// fn must ask Contains of a state that the record's first delivery has written. If fn finds a state through a pointer that it also
// moves, such as the next invoice number, it must also ask Contains of the pointer. If the choice of the state depends on anything else that
// can change, such as the clock or another key's state, fn must also write and ask a state with a fixed key. persistencetest.Check
// tests the first rule, and a warning reports a redelivered record that writes without having recognized its replay.
//
// Finished records are redelivered too after a reset of the offsets. To skip those, ask Contains of every state of the record's key
// that fn reads.
//
// If fn does not ask Contains, a repeated batch is left out with a warning, and each state may be updated only once for a record.
// If Process cannot tell whether a batch is a repetition, it refuses the batch or logs a warning.
//
// A snapshot contains the record even if it is a struct literal or a modified result of Recover. To write an intermediate state
// that does not contain the record, use Update with a nil event.
//
// # Outputs
//
// Outputs are produced exactly once if they are passed to Submit, or if their batch writes a state that fn has read or that has
// the record's key. A replay can repeat other outputs, and a warning says so.
//
// Do not send outputs in a separate batch after the record's snapshot, because a crash between the
// two can lose them. That is refused after a snapshot with the record's key, and causes a warning after any other update.
//
// A submitted batch without snapshots waits in the background until the partition's earlier records are finished, or until fn
// calls [Module.Flush]. The key's next record waits too.
//
// # Stopping
//
// Process blocks until ctx is canceled, Close is called or there is a fatal error, and returns nil after a clean stop. A stop or a
// revocation waits up to [RevokeTimeout] for the running calls, and then cancels their records' contexts. In the first quarter of
// that time, it also processes the records that later records have overtaken.
//
// A call that hangs is reported with its key; see [HandlerTimeout]. Its time in the module's methods does not count. If the call does
// not return during the shutdown, the error names it, and its goroutine is abandoned.
//
// Process can be called only once, not after Close, and not together with Run or [Module.Poll]. fn must not call Close.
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
	notWritten := err != nil && !errors.Is(err, ErrUnknownOutcome)
	checked.End(notWritten)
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
	checked.End(err != nil)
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
