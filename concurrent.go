package persistence

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/state/pollloop"
)

// This file holds the two loops that process different keys concurrently. ProcessAtomically writes as in sequential.go.
// The batches of Process commit while their records are unfinished, so applyForCall and submitForCall check each batch for
// conflicts and replays before it is queued.

// ProcessAtomically is for a function that waits for another service, and whose record keys share no state. For any other
// function, use [Module.ProcessSequentially], which is faster and needs no rule about keys.
//
// Records with the same key are processed in order, one at a time. All others are processed concurrently, up to
// [MaxConcurrentCalls]. In other respects, ProcessAtomically is like ProcessSequentially: if fn returns nil, everything that it
// has written commits exactly once. Otherwise nothing does.
//
// # Further limits
//
//   - If calls for different keys use a state concurrently or out of order, and one of them writes it, they fail with
//     [ErrKeyOrder]. A call that only looks up another key's state may see an earlier or later version, which is logged once.
//   - Outputs of different record keys can commit in any order. But a call that writes only outputs, or writes a state without
//     reading it, commits after the partition's earlier records.
//   - After an offset reset, a record is skipped if a state that it writes, or the state of its key, shows that it has taken
//     effect. Any other record is processed again, and meets the newest states.
//
// # Switching loops
//
// ProcessSequentially, ProcessAtomically and [Module.Process] store the same data, so you can switch between them in a rolling
// deploy. Records that were finished out of order are skipped. Stop each member gracefully.
//
//   - To ProcessSequentially: slow calls no longer overlap within a partition. A record that was left unfinished can meet
//     later states, which is logged.
//   - From ProcessSequentially: if keys share states, set MaxConcurrentCalls(1) in the other version before you deploy it.
//     This option serializes all partitions of a member.
//   - To Process: make the function follow the rules in docs/loop/blocking-writes.md.
//   - From Process: check that the function does not rely on a commit before it returns. An old member can stop in the middle
//     of a record. Until the deploy has finished, keep calling Contains, so that the new member writes only what is missing.
func (m *Module) ProcessAtomically(ctx context.Context, fn func(*kgo.Record) error) error {
	return m.runProcessor(ctx, pollloop.ProcessAtomically, fn)
}

// Process is like [Module.ProcessAtomically], except that each write commits by itself: [Module.Write] and [Module.Apply]
// block until their transaction has committed. Choose Process if fn must act outside Kafka after the commit.
//
// A crash can therefore leave a record half done, and the record is then redelivered. fn must recognize it with
// [Snapshot.Contains], and should write all effects of a record in one batch:
//
//	func(record *kgo.Record) error {
//		state, _, err := module.Recover(record.Context, record.Key)
//		if err != nil || state.Contains(record) {
//			return err
//		}
//		return module.Write(record.Context, state.Update(record, fold(state.Value, record)))
//	}
//
// With this pattern, each record takes effect exactly once. Any other function must follow the rules in
// docs/loop/blocking-writes.md, or it can lose or repeat effects.
//
// If fn never calls Contains, Process drops a repeated write of the state of the record's key, and refuses or warns about
// other batches that may be repeats. If a snapshot was built without [Snapshot.Update], Process adds the record to it, but
// only if the snapshot has the record's key.
//
// Records with the same key are processed in order, one at a time, and all others concurrently; see [MaxConcurrentCalls].
// Each Write of a key needs its own transaction, so use [Module.Submit] if a key can be hot.
//
// If fn returns nil, the record is marked as processed. A submitted batch also finishes the record, whatever fn returns
// afterwards, so fn must not write again after Submit. Batch.Through is rejected.
//
// If fn fails because a rebalance or a shutdown has ended the ownership of the record's partition, as with [ErrNotOwned],
// Process keeps running, and the record is redelivered. Any other error, or a panic, stops Process with an error that names
// the record. The batches that fn has written stay committed, and no later record with the same key has been passed to fn.
//
// At a shutdown or revocation, Process waits up to [RevokeTimeout] for the running calls. In the first quarter of that time,
// it still starts calls for records that later records have overtaken.
//
// Process blocks until ctx is canceled, [Module.Close] is called or a fatal error occurs, and returns nil after a clean
// shutdown. Call Close afterwards, and not from fn. It can be called only once, and replaces [Module.Run] and [Module.Poll].
func (m *Module) Process(ctx context.Context, fn func(*kgo.Record) error) error {
	return m.runProcessor(ctx, pollloop.Process, fn)
}

// applyForCall writes a batch under Process and waits for the commit. It refuses a batch that conflicts with another call, and
// leaves out a batch that has committed before.
func (p *Partition) applyForCall(ctx context.Context, b *Batch, method pollloop.Method) error {
	if !p.tracker.HasDispatcher() { // no call has begun, so there is none to conflict with
		return p.checkOrderAndWrite(ctx, *b)
	}

	call := pollloop.CallOf(ctx)
	call.BeginWait()
	defer call.EndWait()

	checked := b.forCall(method)
	defer checked.Release()
	hasCommitted, err := checked.ResolveRetry(ctx, p.tracker, b.Outputs)
	if err != nil || hasCommitted {
		return p.writeError(err)
	}

	mustWrite, err := checked.Begin(ctx, p.tracker)
	if !mustWrite {
		return p.writeError(err)
	}
	b.takeChanges(checked)

	if method == pollloop.PartitionApply {
		err = p.write(ctx, *b)
	} else {
		err = p.applyPolled(ctx, b, p.write)
	}
	checked.End(err)
	return err
}

// submitForCall queues a batch under Process, with the same checks as applyForCall.
func (p *Partition) submitForCall(record *kgo.Record, b *Batch) error {
	c, err := p.tracker.CheckSubmit(record, b.isEmpty())
	if err != nil {
		return err
	}

	call := pollloop.CallOf(c)
	call.BeginWait()
	defer call.EndWait()

	checked := b.forCall(pollloop.ModuleSubmit)
	defer checked.Release()
	hasCommitted, err := checked.ResolveRetry(c, p.tracker, b.Outputs)
	mustWrite := false
	if err == nil && !hasCommitted {
		mustWrite, err = checked.Begin(c, p.tracker)
	}
	if err != nil {
		return err
	}
	if !mustWrite {
		p.tracker.SubmitEmpty(c, nil)
		return nil
	}
	b.takeChanges(checked)

	const checksKeyOrder = false // Process keeps each key in order itself
	err = p.submitPolled(c, record.Context, b, checksKeyOrder)
	checked.End(err)
	return err
}

// forCall converts the batch. The caller must release the result.
func (b *Batch) forCall(method pollloop.Method) *pollloop.CallBatch {
	converted := pollloop.NewCallBatch(method, len(b.Snapshots))
	converted.HasOutputs = len(b.Outputs) > 0
	converted.HasThrough = b.hasThrough()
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

// retake ends the ownership, so that the member takes the partition over again. That happens at most once for a partition,
// so it needs neither the pause nor the watchdog's count of a retake that a handler has requested.
func (p *Partition) retake(cause error) {
	if p.ownership.ReleaseReason() != nil { // a release that has begun keeps its reason, which decides whether a takeover follows
		p.ownership.EndCalls()
		return
	}

	p.log.Warn("taking the partition over again, so its unfinished records are redelivered; ProcessSequentially and ProcessAtomically avoid this", "cause", cause)
	p.ownership.Terminate(errdefs.RetakePartition(cause))
}
