package engine

import (
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/timeorder"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/wait"
)

// collect encodes and returns the worker's changes for the next transaction. A key that is in a call
// is encoded when the call returns, and goes into the following transaction.
func (w *worker) collect(want selection) (batch workerBatch) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.fatalErr != nil {
		return workerBatch{err: w.fatalErr}
	}
	w.queries.commitInFlight = true
	batch = w.buffer.collect(want, w.exec.busy, w.takeWrite)
	for _, write := range batch.writes {
		if write.snapshot.Value == nil {
			until := write.snapshot.SourceOffset
			if w.sequencer.multiInput() {
				until = w.inbox.lastDispatched
			}
			w.store.addTombstoneInOrder(write.change.key, until)
		}
	}
	batch.firstUncollected, batch.firstDelayed = w.firstUncollectedLocked(), w.buffer.firstDelayed()
	return batch
}

// takeWrite encodes a pending change and marks it as in flight. The caller holds w.mu.
func (w *worker) takeWrite(ch *change) (write pendingWrite, err error) {
	snapshot, err := w.codec.snapshot(ch, w.store.newerVersion(ch.entry), w.store.collectionsOf(ch.entry))
	if err != nil {
		return write, w.changeError(ch, err)
	}
	w.buffer.markInFlight(ch)
	if sequence := ch.entry.sequence; sequence != nil && w.scope.links != nil {
		snapshot.Headers = append(slices.Clip(snapshot.Headers), kgo.RecordHeader{Key: format.FlowSequence, Value: sequence.Bytes()})
	}
	changes := w.store.collectionsOf(ch.entry).Take(ch.key, w.store.cache != nil)
	if changes != nil {
		if w.store.setCollections(ch.entry, changes.Next); changes.Header != nil {
			snapshot.Headers = append(slices.Clip(snapshot.Headers), kgo.RecordHeader{Key: format.FlowCollections, Value: changes.Header})
		}
	}
	if cache := w.store.cache; cache != nil {
		cache.beginWrite(ch)
		w.resize(cache.item(ch.entry), len(snapshot.Value))
	}
	return pendingWrite{w, ch, snapshot, w.store.secondaryOffsets(ch.entry), changes}, nil
}

// takeDeferredWrite encodes a change that collect skipped during the call that just returned.
// Without this, a hot key could be busy at every collection. The caller holds w.mu.
func (w *worker) takeDeferredWrite(ch *change) error {
	if ch == nil || !ch.collectAfterCall || ch.list == nil {
		return nil
	}
	write, err := w.takeWrite(ch)
	if err == nil {
		w.buffer.addDeferred(write)
	}
	return err
}

// hasChanges reports whether any change waits to be collected.
func (w *worker) hasChanges() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.buffer.hasChanges()
}

// firstUncollected returns the first event whose effect has not been collected, or noPosition. The
// committed offset must not pass it. delayed is writeBuffer.firstDelayed.
func (w *worker) firstUncollected() (first, delayed position) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.firstUncollectedLocked(), w.buffer.firstDelayed()
}

func (w *worker) firstUncollectedLocked() position {
	first := w.inbox.first()
	first.lower(w.exec.first())
	first.lower(w.buffer.first())
	return first
}

// onCommitted frees the memory that a commit made unnecessary. All positions below before are
// committed, and done has the last committed offset of each input.
func (w *worker) onCommitted(writes []pendingWrite, before int64, done []int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.buffer.onCommitted(writes)
	w.store.dropTombstones(before, done, w.buffer.dirty, w.exec.busy)
	w.store.pruneSecondary(done)
	if !w.exec.hasCalls() && !w.inbox.replaying() { // otherwise a replayed event may set a timer again
		w.rejections.pruneTimers(&w.store)
	}
	if w.store.cache != nil {
		w.releaseCommitted(writes, before, done)
	}
	if w.rejections.hasIsolatedKeys() {
		wait.Notify(w.wake)
	}
}

// flushUndoable is writeBuffer.flushUndoable with the lock held.
func (w *worker) flushUndoable() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.buffer.flushUndoable()
}

// onRejected rolls back a change whose records the brokers will never accept. The key's steps are
// replayed, and the first one that caused a rejection fails; later steps may succeed without it. It
// returns the first replayed event, which the committed offset must not pass.
func (w *worker) onRejected(ch *change, rejected []rejectedRecord) (firstReplayed position, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if err := w.rejections.markFailedStep(ch, rejected); err != nil {
		return noPosition, w.changeError(ch, err)
	}
	return w.rollBack(ch), nil
}

// rollBack undoes a collected change and the key's later steps, and returns the first replayed event. The caller holds w.mu.
func (w *worker) rollBack(ch *change) (firstReplayed position) {
	w.buffer.onRejected(ch)
	if w.store.cache != nil {
		w.store.cache.endWrite(ch, false)
	}
	firstReplayed = ch.firstReplayed()
	if c := w.exec.callFor(ch.entry); c != nil {
		c.rejected = ch // rolled back when the call returns
	} else {
		w.revert(ch)
	}
	return firstReplayed
}

// revert restores a key to the base of a change's undo log, and queues the logged events for replay.
// The caller holds w.mu.
func (w *worker) revert(ch *change) {
	e, base, events := ch.entry, ch.base, ch.tasks()
	w.store.restore(e, base)
	w.timers.Update(ch.key, &e.scheduled, base.timers)
	w.store.recount(e)
	ch.outputs, ch.traceContexts, ch.encoded, ch.base, ch.steps, ch.readOnly = nil, nil, nil, nil, nil, false
	ch.emissions, w.buffer.emitters.stale, w.order.notBefore = nil, true, timeorder.First
	w.buffer.releaseBytes(ch)
	if ch.basePersisted {
		w.buffer.remove(ch)
		if w.store.isBlank(e) {
			w.store.delete(ch.key)
		}
	} else {
		w.buffer.requestFlush(ch)
	}
	w.inbox.replay(events)
	wait.Notify(w.wake)
}

// revertAll rolls back all pending changes, which must all come from the failed tick.
func (w *worker) revertAll() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, ch := range w.buffer.pending {
		w.revert(ch)
	}
}

// changeError returns the flow.FoldError for a change that cannot be written, attributed to its last
// event.
func (cfg *workerConfig) changeError(ch *change, cause error) error {
	e := &Failure{Topic: cfg.topic, Partition: cfg.partition, Offset: -1, Key: []byte(ch.key), Attempts: 1, Err: cause}
	if ch.first != noPosition {
		source := cfg.sequencer.at(ch.latest)
		e.Topic, e.Offset = cfg.sequencer.inputs[source.input].Topic, source.offset
	}
	if ch.stepCount > 1 {
		first := ""
		if !cfg.sequencer.multiInput() && ch.first != noPosition {
			first = fmt.Sprintf(", starting at offset %d", ch.first.offset)
		}
		e.Err = fmt.Errorf("caused by one of the %d changes since the last snapshot%s: %w", ch.stepCount, first, cause)
	}
	return cfg.spec.AsError(e)
}
