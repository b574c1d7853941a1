package pollloop

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/pollloop/perkey"
)

// This file has the methods that a Call needs only under a dispatcher, that is, under ProcessAtomically.

// concurrentCall is the part of a Call that only a dispatcher needs.
type concurrentCall struct {
	dispatcher *dispatcher    // runs the call
	task       perkey.Task    // its Value is the Call
	record     *kgo.Record    // nil once the call has begun
	deferred   *deferredBatch // the batch that waits for earlier records, or nil; guarded by dispatcher.mu
}

// runAtomically calls the program's function. It then submits all that the function has written as one batch, unless that
// conflicts with another call.
func (c *Call) runAtomically(record *kgo.Record) error {
	a := concurrentAtomicCall{&c.atomic}
	a.start()
	defer a.release()
	defer a.stopWatchingForConflicts()

	isReplay, err := a.collect(record)
	if isReplay {
		if err := a.dropReplay(err); err != nil {
			return err
		}
		return c.finish()
	}
	if err != nil {
		return err
	}

	if err := a.checkReads(); err != nil {
		return err
	}
	if a.isEmpty() {
		return c.finish()
	}

	if err := a.awaitRoom(); err != nil {
		return err
	}
	if err := a.beginWrites(); err != nil {
		return err
	}

	isDeferred := a.mustDefer() && a.deferBatch()
	if !isDeferred {
		err := a.submit()
		a.endWrites(a.states, err != nil)
		if err != nil {
			return err
		}
	}
	c.tracker.Outstanding.MarkDone(c.polled)
	return nil
}

// finish marks the call's record as processed, or returns ErrNotOwned if the ownership accepts no more calls.
// Unlike Tracker.Done, it does not use the kgo.Record, which the function may have modified.
func (c *Call) finish() error {
	t := c.tracker
	if err := t.checkOwned(); err != nil {
		return err
	}

	t.finish(c.polled)
	return nil
}

// deferredBatch is a submitted batch that waits for the earlier records of its partition. It shares no bytes with the program.
//
// A batch without snapshots is always deferred. That keeps such outputs in the order of the input. It also makes them commit together with the
// offset of their record, so that an owner without the progress list does not repeat them. The key's next record waits too: if its
// snapshot committed first, the state would contain a record whose outputs a crash can still lose.
type deferredBatch struct {
	submission commit.Submission
	snapshots  []commit.SizedSnapshot
	outputs    []*kgo.Record
	events     []context.Context

	onSubmitted func()
}

// deferBatch delays a batch until the partition's earlier records have finished. If it returns false, the caller must submit the
// batch immediately.
func (c *Call) deferBatch(b *deferredBatch) (isDeferred bool) {
	d := c.dispatcher
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.queue.IsOldest(&c.task) { // it has nothing to wait for
		return false
	}

	size := b.submission.OutputBytes + (len(b.outputs)+len(b.snapshots))*recordMemory
	for i := range b.snapshots {
		size += b.snapshots[i].Bytes
	}
	c.deferred = b
	d.queue.AddResult(&c.task, size)
	return true
}

// isOldest reports whether all earlier records of the partition have finished.
func (c *Call) isOldest() bool {
	c.dispatcher.mu.Lock()
	defer c.dispatcher.mu.Unlock()
	return c.dispatcher.queue.IsOldest(&c.task)
}

// submitDeferredLocked passes the call's deferred batch, which must exist, to the submitter. The batch stays deferred if
// that fails. The caller holds dispatcher.mu.
func (c *Call) submitDeferredLocked() error {
	b := c.deferred
	if err := c.tracker.submitter.Submit(b.submission, b.snapshots, b.outputs, b.events); err != nil {
		return err
	}

	c.deferred = nil
	b.onSubmitted()
	return nil
}
