package engine

import (
	"math"
	"slices"
	"sync/atomic"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/flow/internal/timeorder"
)

// pendingWrite is a collected change with its encoded snapshot.
type pendingWrite struct {
	worker    *worker
	change    *change
	snapshot  persistence.Snapshot
	secondary sourceOffsets
	entries   *entries.Write // nil if the key has no collections
}

// containsEntry reports whether one of the writes is for the given key.
func containsEntry(writes []pendingWrite, e *entry) bool {
	return slices.ContainsFunc(writes, func(p pendingWrite) bool { return p.change.entry == e })
}

// workerBatch is one worker's contribution to a transaction.
type workerBatch struct {
	writes           []pendingWrite
	deadLetters      []deadLetter
	firstUncollected position // first event that the transaction's offset must not pass
	firstDelayed     position // see writeBuffer.firstDelayed
	more             bool     // another transaction is needed: the limit was reached, or a key has a second write
	err              error
}

// selection says which changes to collect in addition to those queued by requestFlush.
type selection struct {
	until int64 // include changes whose createdAt is at most this position; -1 for none
	limit int   // maximum number of writes per worker
}

var selectAll = selection{math.MaxInt64, math.MaxInt}

// writeBuffer holds a worker's uncommitted changes and tracks which of them the next transaction
// must include. A change is pending until it is collected, and then in flight until it is committed
// or rolled back. A step is an event, timer or tick applied to a key, and a call runs the step's
// user code. A change has an undo log if its base is not nil.
//
// The buffer is guarded by worker.mu, except for the atomic fields, which the driver uses.
type writeBuffer struct {
	pending       map[*entry]*change // changes not collected yet, at most one per key
	inFlight      map[*entry]*change // collected changes that have an undo log
	withEvents    changeList         // pending changes that contain an event
	withoutEvents changeList         // pending changes made only by timers or ticks
	ready         []*change          // queue for the next transaction; items without change.ready are stale
	deferred      []pendingWrite     // writes of keys that were in a call during the last collection

	emitters   emitters
	cut        *timeorder.Stamp // if set, the next collection takes all outputs up to here, and no later ones
	addedBytes int64            // what addBytes has counted since the worker's lead last observed it

	standaloneDeadLetters []deadLetter // committed with the offset, without a snapshot

	flushThreshold     int64 // value of bufferedBytes from which Spec.Persist is overridden
	overFlushThreshold bool  // the threshold has triggered a flush; checked again after each commit
	undoableTick       bool  // a tick is running whose changes may have to be rolled back

	bufferedBytes  atomic.Int64 // size of the outputs and undo logs that wait for a commit, except those that collect released for busy keys
	throttled      atomic.Bool  // pauses the worker while the partition buffers maxBufferedBytes or more
	flushRequested atomic.Bool  // something is queued for the next transaction
	backlog        atomic.Int64 // number of keys queued for the next transaction
}

// newWriteBuffer returns the buffer for one of the given number of workers.
func newWriteBuffer(workers int) writeBuffer {
	return writeBuffer{
		pending:        make(map[*entry]*change),
		inFlight:       make(map[*entry]*change),
		flushThreshold: maxBufferedBytes / 2 / int64(workers),
	}
}

// get returns a key's pending change, or nil.
func (b *writeBuffer) get(e *entry) *change { return b.pending[e] }

// dirty reports whether a key has a pending change, or one in flight that can be rolled back.
func (b *writeBuffer) dirty(e *entry) bool { return b.pending[e] != nil || b.inFlight[e] != nil }

// hasChanges reports whether any change waits to be collected.
func (b *writeBuffer) hasChanges() bool { return len(b.pending)+len(b.deferred) > 0 }

// add makes a change pending.
func (b *writeBuffer) add(c *change) {
	b.pending[c.entry] = c
	if c.first == noPosition {
		b.withoutEvents.insert(c)
	} else {
		b.withEvents.insert(c)
	}
}

func (b *writeBuffer) remove(c *change) {
	c.unlink()
	c.ready = false
	b.emitters.stale = b.emitters.stale || len(c.emissions) > 0
	delete(b.pending, c.entry)
}

// setFirstEvent records the first event of a change that had none, so that the offset does not pass
// the event before the change is committed.
func (b *writeBuffer) setFirstEvent(ch *change, at position) {
	if ch.first == noPosition {
		ch.unlink()
		ch.first, ch.latest = at, at.offset
		b.add(ch)
	}
}

// logUnbufferedStep logs a call whose result is not buffered, if the key has an undo log. If earlier steps
// are rolled back, the event must be replayed too, and may then have an effect.
func (b *writeBuffer) logUnbufferedStep(c *call) {
	ch := c.change
	if ch == nil || ch.base == nil {
		ch = b.inFlight[c.entry]
	}
	if ch != nil {
		s := c.step()
		s.outputs = len(ch.outputs)
		if n := len(ch.steps); n > 0 {
			s.size = ch.steps[n-1].size
		}
		b.logStep(ch, s)
		// A change is on a list while it is pending.
		if c.task != nil && ch.list != nil {
			b.setFirstEvent(ch, c.task.position)
		}
	}
}

// logStep appends a step to a change's undo log and accounts for the event that it retains.
func (b *writeBuffer) logStep(ch *change, s step) {
	ch.steps = append(ch.steps, s)
	bytes := recordOverhead
	if s.task != nil {
		bytes += s.task.bytes
	}
	b.addBytes(ch, bytes)
}

// addBytes accounts for memory that a change holds until it is committed.
func (b *writeBuffer) addBytes(ch *change, bytes int) {
	ch.bufferedBytes += bytes
	b.addedBytes += int64(bytes)
	b.bufferedBytes.Add(int64(bytes))
	if !b.overFlushThreshold {
		b.checkFlushThreshold()
	}
}

// releaseBytes stops accounting for a change's memory. It needs no lock for a collected change
// without an undo log.
func (b *writeBuffer) releaseBytes(ch *change) {
	b.bufferedBytes.Add(-int64(ch.bufferedBytes))
	ch.bufferedBytes = 0
}

// checkFlushThreshold flushes all changes that hold memory once flushThreshold is reached,
// regardless of Spec.Persist, so that the worker need not be throttled.
func (b *writeBuffer) checkFlushThreshold() {
	if b.overFlushThreshold = b.bufferedBytes.Load() >= b.flushThreshold; b.overFlushThreshold {
		for _, ch := range b.pending {
			if ch.bufferedBytes > 0 {
				b.requestFlush(ch)
			}
		}
	}
}

// requestFlush queues a change for the next transaction.
func (b *writeBuffer) requestFlush(ch *change) {
	if !ch.ready {
		ch.ready = true
		b.ready = append(b.ready, ch)
		b.backlog.Add(1)
	}
	b.flushRequested.Store(true)
}

// flushUndoable queues all pending changes that have an undo log.
func (b *writeBuffer) flushUndoable() {
	for _, ch := range b.pending {
		if ch.base != nil {
			b.requestFlush(ch)
		}
	}
}

// addDeadLetter queues a standalone dead letter for the next transaction.
func (b *writeBuffer) addDeadLetter(l deadLetter) {
	b.standaloneDeadLetters = append(b.standaloneDeadLetters, l)
	b.flushRequested.Store(true)
}

// addDeferred queues an encoded write for the next transaction.
func (b *writeBuffer) addDeferred(write pendingWrite) {
	b.deferred = append(b.deferred, write)
	b.flushRequested.Store(true)
}

// collect removes and returns the dead letters, the deferred writes, the ready changes and the
// changes that want selects; an until of math.MaxInt64 selects all. It stops at want.limit writes
// and then sets the batch's more field. takeWrite must encode a change and call markInFlight. A
// change whose key is busy stays pending, and is marked to be collected when the call returns. The
// changes before b.cut do not count for the limit.
func (b *writeBuffer) collect(want selection, busy func(*entry) bool, takeWrite func(*change) (pendingWrite, error)) (batch workerBatch) {
	batch.deadLetters, b.standaloneDeadLetters = b.standaloneDeadLetters, nil
	deferred, cut, changedAgain := b.deferred, b.cut, false
	b.deferred, b.cut = nil, nil
	batch.writes = append(make([]pendingWrite, 0, len(deferred)+min(len(b.pending), want.limit)), deferred...)
	b.flushRequested.Store(false)
	take := func(ch *change) (stillPending bool) {
		switch {
		case containsEntry(deferred, ch.entry): // a transaction has at most one write per key
			changedAgain = changedAgain || ch.ready || want.until == math.MaxInt64
			return true
		case cut != nil && len(ch.emissions) > 0 && cut.Before(ch.lastEmission()):
			return true
		case busy(ch.entry):
			ch.collectAfterCall, b.emitters.stale = true, true
			b.releaseBytes(ch)           // so that a stuck call does not throttle other keys
			b.overFlushThreshold = false // no commit may follow that would check it again
			return true
		}
		write, err := takeWrite(ch)
		if batch.err = err; err == nil {
			batch.writes = append(batch.writes, write)
		}
		return false
	}
	full := func() bool {
		batch.more = batch.more || len(batch.writes) >= want.limit
		return batch.more || batch.err != nil
	}
	if cut != nil && b.emitters.count() > 0 {
		for _, ch := range b.emitters.changes {
			if batch.err == nil && !take(ch) {
				want.limit++
			}
		}
	}
	var skipped []*change
	n := 0
	for ; n < len(b.ready) && !full(); n++ {
		if ch := b.ready[n]; ch.ready && take(ch) {
			skipped = append(skipped, ch)
		}
	}
	clear(b.ready[:n])
	b.ready = append(b.ready[n:], skipped...)
	for _, l := range []*changeList{&b.withEvents, &b.withoutEvents} {
		for ch := l.head; ch != nil && ch.createdAt <= want.until && !full(); {
			next := ch.next
			take(ch)
			ch = next
		}
	}
	b.backlog.Store(int64(len(b.ready)))
	if len(b.ready) > 0 {
		b.flushRequested.Store(true)
	} else {
		b.ready = nil
	}
	batch.more = batch.more || changedAgain
	return batch
}

// markInFlight records that a change was collected. The key's next step starts a new change.
func (b *writeBuffer) markInFlight(ch *change) {
	b.remove(ch)
	if ch.base != nil {
		b.inFlight[ch.entry] = ch
	}
}

// onCommitted drops committed changes.
func (b *writeBuffer) onCommitted(writes []pendingWrite) {
	for _, write := range writes {
		ch := write.change
		if b.inFlight[ch.entry] == ch {
			delete(b.inFlight, ch.entry)
		}
		b.releaseBytes(ch) // logUnbufferedStep can no longer add to it
	}
	b.checkFlushThreshold()
}

// onRejected makes a rejected change pending again, and merges the key's later steps into its undo log.
func (b *writeBuffer) onRejected(ch *change) {
	delete(b.inFlight, ch.entry)
	if later := b.get(ch.entry); later != nil {
		ch.steps, ch.bufferedBytes = append(ch.steps, later.steps...), ch.bufferedBytes+later.bufferedBytes
		b.remove(later)
	}
	ch.ready = false
	b.add(ch)
}

// first returns the position of the first event whose effect waits to be collected, or noPosition.
func (b *writeBuffer) first() position {
	first := noPosition
	if ch := b.withEvents.head; ch != nil {
		first.lower(ch.first)
	}
	for _, write := range b.deferred {
		first.lower(write.change.firstReplayed())
	}
	for _, l := range b.standaloneDeadLetters { // not sorted after a replay
		first.lower(l.position)
	}
	return first
}

// firstDelayed returns the first event of the oldest pending change if Spec.Persist alone keeps that change from being
// collected, and otherwise noPosition.
func (b *writeBuffer) firstDelayed() position {
	if ch := b.withEvents.head; ch != nil && !ch.ready && !ch.collectAfterCall {
		return ch.first
	}
	return noPosition
}
