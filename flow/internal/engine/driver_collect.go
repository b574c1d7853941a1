package engine

import (
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/stall"
	"github.com/kafkafence/persistence/internal/wait"
)

// transaction is the snapshots, outputs, dead letters and input offsets that are committed together.
type transaction struct {
	d                *driver
	writes           []pendingWrite
	snapshotWrites   []int // for each snapshot in the batch except cleanup, its index in writes
	unsortedOutputs  []int // for each output of the writes in the batch, its index before sortOutputs; nil if that is the same
	deadLetters      []deadLetter
	outputs          []*kgo.Record          // records emitted by a tick itself, or watermark records
	cleanup          []persistence.Snapshot // tombstones of dropped collections
	atomic           bool                   // a tick's transaction, which fails as a whole if a record is rejected
	last             position               // last event dispatched before the collection
	firstUncollected position               // first event whose effect is not included
	firstDelayed     position               // first event whose effect waits only for Spec.Persist
	through          position               // last event that the committed offset passes; offset -1 if none
	events           []*kgo.Record          // cached result of inputOffsets
	done             []int64                // cached result of inputOffsets; nil after through changes
	postponed        []deadLetter           // dead letters of events after through, left for a later transaction
	more             bool                   // changes remain that need another transaction
	collected        bool                   // built by collect, so the workers' queries wait for the outcome
	tickFailure      *Failure               // set if the transaction carries the dead letter of a tick
	err              error
}

func (t *transaction) empty() bool {
	return len(t.writes)+len(t.deadLetters)+len(t.outputs)+len(t.cleanup) == 0
}

// nextTransaction returns the changes that are due, together with the driver's own records.
func (d *driver) nextTransaction() *transaction {
	t := d.collectDue()
	var cleanup, persist *stall.Wait
	if d.cleaner.Len() >= maxCleanupBacklog {
		cleanup = waitCleanup
	} else if t.firstDelayed != noPosition && t.firstDelayed == t.firstUncollected {
		persist = d.persistWait
	}
	d.waits.cleanup.Store(cleanup)
	d.waits.persist.Store(persist)
	d.addCleanup(t)
	d.addAnnouncements(t)
	return t
}

// collectDue collects the changes that are due. If there are none, or the workers must catch up first, the
// transaction only moves the offset.
func (d *driver) collectDue() *transaction {
	if d.cleaner.Len() >= maxCleanupBacklog {
		return d.offsetOnlyTransaction()
	}
	if d.flushUntil < 0 && d.dispatcher.inFlightLimit() != nil && d.workers.idle() {
		// The in-flight limit is filled by dead letters. They wait for the offset, which unwritten changes
		// hold back.
		d.flushAllChanges()
	}
	if d.offsetLimit() != nil {
		d.flushAllChanges()
	}
	ready := slices.ContainsFunc(d.workers, func(w *worker) bool { return w.buffer.flushRequested.Load() })
	if !ready && (d.flushUntil < 0 || !d.workers.hasChanges()) {
		return d.offsetOnlyTransaction()
	}
	t := d.collectInOrder(selection{d.flushUntil, d.workers.keysPerWorker()})
	if t == nil {
		return d.offsetOnlyTransaction()
	}
	if !t.more {
		d.flushUntil = -1
	}
	return t
}

// flushAllChanges marks all changes made so far as due.
func (d *driver) flushAllChanges() { d.flushUntil = max(d.dispatcher.last.offset, 0) }

// collect builds a transaction from the changes of all workers, which are encoded in parallel.
func (d *driver) collect(want selection, last position) *transaction {
	batches := make([]workerBatch, len(d.workers))
	var collecting sync.WaitGroup
	for i, w := range d.workers {
		collecting.Go(func() {
			wait.OnGoexit(func() { batches[i] = w.collect(want) }, func() { batches[i].err = fmt.Errorf("flow: encoding state: %w", wait.ErrExited) })
		})
	}
	collecting.Wait()
	t := &transaction{d: d, last: last, firstUncollected: noPosition, firstDelayed: noPosition, deadLetters: d.postponed, collected: true}
	d.postponed = nil
	writes := 0
	for _, batch := range batches {
		writes += len(batch.writes)
	}
	t.writes = make([]pendingWrite, 0, writes)
	for _, batch := range batches {
		t.err = errors.Join(t.err, batch.err)
		t.writes = append(t.writes, batch.writes...)
		t.deadLetters = append(t.deadLetters, batch.deadLetters...)
		t.firstUncollected.lower(batch.firstUncollected)
		t.firstDelayed.lower(batch.firstDelayed)
		t.more = t.more || batch.more
	}
	t.computeThrough()
	return t
}

// offsetOnlyTransaction builds a transaction without snapshots. It moves the offset past events that
// left nothing to write, and includes the dead letters that waited for that offset.
func (d *driver) offsetOnlyTransaction() *transaction {
	t := &transaction{d: d, last: d.dispatcher.last, firstUncollected: noPosition, firstDelayed: noPosition, deadLetters: d.postponed}
	d.postponed = nil
	for _, w := range d.workers {
		first, delayed := w.firstUncollected()
		t.firstUncollected.lower(first)
		t.firstDelayed.lower(delayed)
	}
	t.computeThrough()
	return t
}

// computeThrough sets through to the event before firstUncollected, and postpones the dead letters
// of later events.
func (t *transaction) computeThrough() {
	t.done = nil
	t.through = t.last
	if t.firstUncollected.offset <= t.last.offset {
		t.through = position{t.firstUncollected.offset - 1, t.firstUncollected.epoch, t.firstUncollected.streamTime}
	}
	if t.through.offset < t.d.sequencer.begin {
		t.through = position{offset: -1}
	}
	included := t.deadLetters[:0]
	for _, l := range t.deadLetters {
		if l.position.offset <= t.through.offset {
			included = append(included, l)
		} else {
			t.postponed = append(t.postponed, l)
		}
	}
	t.deadLetters = included
}

const (
	// minCleanupRecords is the number of tombstones for dropped collections that a transaction may add to its
	// other records. It is small enough not to delay them noticeably.
	minCleanupRecords = 4000
	// maxCleanupBacklog is the number of dropped collections at which transactions do nothing but delete them.
	maxCleanupBacklog = 50_000
)

// addCleanup adds tombstones for dropped collections to a transaction whose failure ends the ownership. It
// deletes at least as many entries as the transaction writes, so that cleanup keeps up.
func (d *driver) addCleanup(t *transaction) {
	if d.cleaner.Len() == 0 || t.err != nil {
		return
	}
	limit := minCleanupRecords
	for _, write := range t.writes {
		if write.entries != nil {
			limit += len(write.entries.Records)
		}
	}
	var err error
	if t.cleanup, err = d.cleaner.Next(limit); err != nil {
		t.err = fmt.Errorf("flow: deleting a dropped collection: %w", err)
	}
}
