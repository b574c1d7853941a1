package persistence

import (
	"context"
	"errors"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/slots"
	"github.com/kafkafence/persistence/internal/state/pollloop"
)

// This file holds Module.Process, which internal/state/pollloop implements with a handler around Poll and Done.

// Process runs the module like [Module.Run], and calls process for each input record. process typically calls
// [Module.Recover], and then [Module.Write], [Module.Apply] or [Module.Submit], all with the record's Context. It may keep
// the record. Call [Module.Close] afterwards.
//
// The records of one key come in order, one at a time, also across inputs. Different keys come at once, on up to
// [MaxConcurrentCalls] goroutines, and their writes share transactions. A record whose key is nil or empty waits for no other.
// So process must be safe for concurrent use, and cannot keep a state that records of different keys update: a batch is
// refused if it updates only states whose keys do not include the record's, unless MaxConcurrentCalls is 1.
//
// A key that waits in Write takes one transaction for each record, so use Submit if one can be hot. A partition is paused while it is
// [MaxOutstandingRecords] ahead of its oldest unfinished record, or those records have its share of the [MemoryBudget].
//
// The result of process decides what becomes of the record:
//
//   - After nil it is finished. Do not call [Module.Done], and do not set Batch.Through, which is refused.
//   - After [ErrNotOwned] it is left to the partition's next owner. So it is after any error once its Context has ended, and after
//     the error of ctx.
//   - Any other error, or a panic, ends Process, whose error names the record. No later record of its key has been passed to process.
//
// Submit finishes the record too, whatever process then returns, and no write may follow it.
//
// The next owner receives all records from the oldest unfinished one on. Skip those that the state contains; see
// [Snapshot.Contains]. If process does not ask, its write for such a record is left out, with a warning. Such a function may
// write its record's key only once, and if it writes other keys, a replay fails instead.
//
// Outputs are produced exactly once if their batch has a snapshot of the record's key, or if they are passed to Submit without
// snapshots. In that case the batch, and the key's next record, wait in the background until all earlier records of the partition
// are finished, or the call waits in [Module.Flush]. A replay can repeat other outputs, and a warning says so. Outputs alone are
// refused after the snapshot of the record's key, because a crash between the two would lose them.
//
// Process blocks until ctx is canceled, Close is called or there is a fatal error, and returns nil after a clean stop. A stop or a
// revocation waits up to [RevokeTimeout] for the running calls, and then cancels their records' contexts. In the first quarter of
// that time, it also processes the records that others have overtaken. If some remain, the next owner receives those others again.
//
// A call that hangs is reported with its key; see [HandlerTimeout]. Its time in the module's methods does not count. If it does
// not return during the shutdown, the error names it, and its goroutine is abandoned.
//
// Process can be called only once, not after Close, and not together with Run or [Module.Poll]. process must not call Close.
func (m *Module) Process(ctx context.Context, process func(*kgo.Record) error) error {
	if process == nil {
		return errors.New("persistence: Process: a function is required")
	}
	if wrap := m.cfg.extension.WrapProcess; wrap != nil {
		process = wrap(process)
	}

	processor := &pollloop.Processor{
		Func:    process,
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

// checkForCall prepares a batch of a call of Process, as pollloop.Call.Check describes. call may be nil. If a snapshot has to
// change, b gets a copy of the caller's slice.
func (b *Batch) checkForCall(ctx context.Context, call *pollloop.Call, submitted bool) (pollloop.Effect, error) {
	if call == nil {
		return pollloop.LeavesRecord, nil
	}

	var one [1]pollloop.Snapshot // saves an allocation
	snapshots := one[:]
	if len(b.Snapshots) != 1 {
		snapshots = make([]pollloop.Snapshot, len(b.Snapshots))
	}
	for i := range snapshots {
		b.Snapshots[i].copyTo(&snapshots[i])
	}

	checked := pollloop.CallBatch{
		Snapshots:  snapshots,
		HasOutputs: len(b.Outputs) > 0,
		HasThrough: b.Through != nil || len(b.FurtherThrough) > 0,
		Submitted:  submitted,
	}
	effect, err := call.Check(ctx, &checked)

	if checked.IsChanged {
		b.Snapshots = append([]Snapshot(nil), b.Snapshots...) // slices.Clone would move the caller's slice to the heap
		for i := range snapshots {
			b.Snapshots[i].copyFrom(&snapshots[i])
		}
	}
	return effect, err
}
