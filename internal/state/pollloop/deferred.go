package pollloop

import (
	"bytes"
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/state/commit"
)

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

	onSubmitted func() // may be nil
}

// deferBatch delays a batch until the partition's earlier records have finished. If it returns false, the caller must submit the
// batch immediately.
func (c *Call) deferBatch(b *deferredBatch) (isDeferred bool) {
	d := c.dispatcher
	d.mu.Lock()
	defer d.mu.Unlock()

	// The oldest record has nothing to wait for. It is also too late to defer a batch once the call has ended, which happens
	// if one of the function's goroutines submits at that moment.
	if !c.task.IsRunning() || d.queue.IsOldest(&c.task) {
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

// deferOutputs copies a batch without snapshots, and delays it until the partition's earlier records have finished. If it
// returns false, the caller must submit the batch. c may be nil.
func (c *Call) deferOutputs(s commit.Submission, outputs []*kgo.Record, events []context.Context) (isDeferred bool) {
	if c == nil {
		return false
	}

	b := &deferredBatch{submission: s, events: slices.Clone(events)}
	for _, r := range outputs {
		b.outputs = append(b.outputs, cloneOutput(r))
	}
	return c.deferBatch(b)
}

// cloneOutput copies an output record, including the bytes that the program may reuse.
func cloneOutput(r *kgo.Record) *kgo.Record {
	clone := *r
	clone.Key = bytes.Clone(r.Key)
	clone.Value = bytes.Clone(r.Value)
	clone.Headers = cloneHeaders(r.Headers)
	producer.CopyPlacement(&clone, bytes.Clone)
	return &clone
}

func (c *Call) hasDeferredBatch() bool {
	c.dispatcher.mu.Lock()
	defer c.dispatcher.mu.Unlock()
	return c.deferred != nil
}

// submitDeferred submits the call's deferred batch ahead of its turn, if it has one, because the call is about to wait for its commit.
func (c *Call) submitDeferred() error {
	d := c.dispatcher
	d.mu.Lock()
	defer d.mu.Unlock()

	if c.deferred == nil {
		return nil
	}
	return c.submitDeferredLocked()
}

// submitDeferredLocked passes the call's deferred batch, which must exist, to the submitter. The batch stays deferred if
// that fails. The caller holds dispatcher.mu.
func (c *Call) submitDeferredLocked() error {
	b := c.deferred
	if err := c.tracker.submitter.Submit(b.submission, b.snapshots, b.outputs, b.events); err != nil {
		return err
	}

	c.deferred = nil
	if b.onSubmitted != nil {
		b.onSubmitted()
	}
	return nil
}
