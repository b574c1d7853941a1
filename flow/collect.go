package flow

import (
	"math"
	"slices"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/wait"
)

// pendingWrite is a change on its way.
type pendingWrite[S any] struct {
	worker    *worker[S]
	change    *change[S]
	snapshot  persistence.Snapshot
	secondary sourceOffsets
}

// containsEntry reports whether one of the writes is for the given key.
func containsEntry[S any](writes []pendingWrite[S], e *entry[S]) bool {
	return slices.ContainsFunc(writes, func(p pendingWrite[S]) bool { return p.change.entry == e })
}

// workerBatch is a worker's part of a transaction.
type workerBatch[S any] struct {
	writes           []pendingWrite[S]
	deadLetters      []deadLetter
	firstUncollected position // the first event that is not persisted with it
	more             bool     // there was too much for one transaction, or a key has two parts
	err              error
}

// selection says which changes are to be persisted besides those whose turn has come, and how many
// at the most.
type selection struct {
	until int64 // all that began when no later event had been handed out; -1: none
	limit int
}

var selectAll = selection{math.MaxInt64, math.MaxInt}

// collect gives what is to be persisted now. A key that is busy gives its part after the step that it
// is at, for the next time.
func (w *worker[S]) collect(want selection) (batch workerBatch[S]) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.fatalErr != nil {
		return workerBatch[S]{err: w.fatalErr}
	}
	w.queries.commitInFlight = true
	batch = w.buffer.collect(want, w.exec.busy, w.takeWrite)
	for _, p := range batch.writes {
		if p.snapshot.Value == nil {
			until := p.snapshot.SourceOffset
			if w.sequencer.multiInput() {
				until = w.inbox.lastDispatched
			}
			w.store.addTombstoneInOrder(p.change.key, until)
		}
	}
	batch.firstUncollected = w.firstUncollectedLocked()
	return batch
}

// takeWrite makes a change a part of a transaction. What is done to its key from now on is another change.
func (w *worker[S]) takeWrite(ch *change[S]) (p pendingWrite[S], err error) {
	snapshot, err := w.codec.snapshot(ch, w.store.newerVersion(ch.entry))
	if err != nil {
		return p, w.changeError(ch, err)
	}
	w.buffer.markInFlight(ch)
	return pendingWrite[S]{w, ch, snapshot, w.store.secondaryOffsets(ch.entry)}, nil
}

// takeDeferredWrite gives a key's part that was asked for during the step that is over: the key may be busy again
// before anybody can ask.
func (w *worker[S]) takeDeferredWrite(ch *change[S]) error {
	if ch == nil || !ch.collectAfterCall || ch.list == nil {
		return nil
	}
	p, err := w.takeWrite(ch)
	if err == nil {
		w.buffer.addDeferred(p)
	}
	return err
}

// hasChanges reports whether something is not persisted.
func (w *worker[S]) hasChanges() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.buffer.hasChanges()
}

// firstUncollected is the first event whose effect is in nothing that was collected.
func (w *worker[S]) firstUncollected() position {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.firstUncollectedLocked()
}

func (w *worker[S]) firstUncollectedLocked() position {
	first := w.inbox.first()
	first.lower(w.exec.first())
	first.lower(w.buffer.first())
	return first
}

// onCommitted forgets what is persisted, with all events before a place, and the inputs up to offsets.
func (w *worker[S]) onCommitted(writes []pendingWrite[S], before int64, done []int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.buffer.onCommitted(writes)
	w.store.dropTombstones(before, done, w.buffer.dirty, w.exec.busy)
	w.store.pruneSecondary(done)
	if !w.exec.hasCalls() && !w.inbox.replaying() { // otherwise a replayed event may set a timer again
		w.rejections.pruneTimers(&w.store)
	}
	if w.rejections.hasIsolatedKeys() {
		wait.Notify(w.wake)
	}
}

// flushUndoable is writeBuffer.flushUndoable with the lock held.
func (w *worker[S]) flushUndoable() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.buffer.flushUndoable()
}
