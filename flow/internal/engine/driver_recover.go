package engine

import (
	"bytes"
	"context"
	"fmt"
	"strconv"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/internal/format"
)

// restore checks the flow against a partition's inputs, and returns a driver that holds the
// partition's recovered state. Its workers do not run yet.
func (f *Flow) restore(ctx context.Context, p partition) (*driver, error) {
	spec := &f.spec
	if err := checkDeadLettersNotConsumed(p, spec.Poison, spec.TimerPoison); err != nil {
		return nil, err
	}
	if err := spec.checkFolds(p); err != nil {
		return nil, err
	}
	if err := checkLinksNotConsumed(spec.linkTargets(p.Inputs())); err != nil {
		return nil, err
	}
	spec.warnOfUnusedFold(p)
	if f.codecLoss != nil {
		p.Logger().Warn("a part of the state is not stored, and is empty after a recovery", "error", f.codecLoss)
	}
	d := f.newDriver(p)
	for _, w := range d.workers {
		w.failing = p.Failing()
	}
	if err := d.enableInOrder(); err != nil {
		return nil, err
	}
	var err error
	if d.end.run, err = boundedPartition(p, spec.Bounded, spec.LinkInputs); err != nil {
		return nil, err
	}
	hasCollections, err := d.recoverState(ctx)
	if err == nil {
		err = d.enableCollections(ctx, hasCollections)
	}
	if err == nil {
		err = d.startLinks(ctx)
	}
	if err != nil {
		return nil, classifyRecoveryError(err)
	}
	d.startClock()
	if err := d.startGrace(); err != nil {
		return nil, err
	}
	d.startEnd()
	d.startMonitor()
	return d, nil
}

// enableInOrder gives the workers what Spec.InOrder needs, if it is set.
func (d *driver) enableInOrder() error {
	spec := &d.f.spec
	if !spec.InOrder {
		return nil
	}
	ranks, err := spec.tieRanks(d.sequencer.inputs, d.p.TieOrder())
	for _, w := range d.workers {
		w.tieRanks, w.codec.timerDelay = ranks, strconv.AppendInt(nil, spec.timerDelay(), 10)
	}
	return err
}

// recoverState opens the partition's local copy, or else reads its snapshots into memory.
func (d *driver) recoverState(ctx context.Context) (hasCollections bool, err error) {
	if d.p.HasStore() {
		err = d.openCopy(ctx)
		return err == nil && d.lease.Summary().HasCollections, err
	}
	restorer := d.newRestorer()
	err = restorer.run(ctx, d.p)
	d.cleaner.Add(restorer.entries.Garbage())
	return restorer.entries.Used(), err
}

// restorer loads a partition's snapshots into the workers' state stores and timer indexes. It runs before
// the workers start, so it takes no locks.
type restorer struct {
	spec      *Spec
	sequencer *sequencer
	workers   workerSet
	entries   entries.Loader
	grace     *storedGrace

	committed       sourceOffsets // last committed offsets of the secondary inputs
	previousKey     []byte        // key of the previous snapshot
	previousOffsets sourceOffsets // secondary source offsets of the previous snapshot
}

func (d *driver) newRestorer() *restorer {
	return &restorer{spec: &d.f.spec, sequencer: d.sequencer, workers: d.workers, grace: &d.storedGrace}
}

// run recovers the partition. It fails if the codec cannot read the version of a key's latest snapshot.
func (r *restorer) run(ctx context.Context, p partition) error {
	r.committed = sourceOffsets(nil).raisedTo(r.sequencer, r.sequencer.done)
	read, err := p.Recover(ctx, r.apply, r.reset)
	if err != nil {
		return err
	}
	if err := r.spec.checkSnapshotTopic(read.Topic); err != nil {
		return err
	}
	for _, w := range r.workers {
		w.store.compact(read.Tombstones / int64(len(r.workers)))
		w.timers.Compact()
		if err := r.finish(&w.store); err != nil {
			return err
		}
	}
	return nil
}

// apply replaces a key's state and timers with those of a snapshot, or loads a record of a collection.
func (r *restorer) apply(s persistence.Snapshot) error {
	if kind := format.KindOf(s.Headers); kind != format.KindSnapshot {
		return r.entries.Add(kind, s)
	}
	r.grace.observe(s.LogOffset, s.Headers)
	w := r.workers.forKey(s.Key)
	old := w.store.getBytes(s.Key)
	if old != nil {
		w.timers.Update("", &old.scheduled, nil)
		w.store.setCollections(old, nil)
	}
	secondary, err := parseSourceOffsets(s)
	if err != nil {
		return err
	}
	if !bytes.Equal(s.Key, r.previousKey) {
		r.sequencer.inferFormerInputs(secondary, r.previousOffsets)
	}
	r.previousKey, r.previousOffsets = s.Key, secondary
	if secondary.coveredBy(r.committed) {
		secondary = nil
	}
	if s.Value == nil {
		// A deleted key needs an entry only to skip events that may be replayed.
		w.store.delete(string(s.Key))
		e := &entry{source: s.SourceOffset}
		if w.store.setSecondary(e, secondary); w.store.mayBeReplayed(e, r.sequencer.done) {
			w.store.put(string(s.Key), e)
		} else {
			w.store.setSecondary(e, nil)
		}
		return nil
	}
	e, timers, err := entryFromSnapshot(r.spec.Codec, s)
	if err != nil {
		return err
	}
	collections, err := parseCollections(s)
	if err != nil {
		return err
	}
	if old != nil {
		*old = *e
		w.store.setCollections(old, collections)
		w.store.setSecondary(old, secondary)
		if len(timers) > 0 {
			w.timers.Update(string(s.Key), &old.scheduled, timers)
		}
		return nil
	}
	key := string(s.Key)
	w.store.put(key, e)
	w.store.setCollections(e, collections)
	w.store.setSecondary(e, secondary)
	w.timers.Update(key, &e.scheduled, timers)
	return nil
}

// reset drops the keys loaded so far, when recovery restarts.
func (r *restorer) reset() {
	r.entries = entries.Loader{}
	for _, w := range r.workers {
		w.store.reset()
		w.timers.Reset()
	}
}

// finish gives the keys their entries, checks that everything is readable, and schedules the deleted keys to
// be dropped.
func (r *restorer) finish(store *stateStore) error {
	for key, e := range store.all() {
		if err := e.checkReadable(r.spec.Codec, key); err != nil {
			return err
		}
		if set := store.collectionsOf(e); set != nil {
			if err := r.entries.Attach(key, set, r.spec.checkEntryTag); err != nil {
				return err
			}
		}
		if store.recount(e); !e.live() {
			until := e.source
			if r.sequencer.multiInput() {
				until = 0 // positions are not offsets, so check at the first commit
			}
			store.addTombstone(key, until)
		}
	}
	store.sortTombstones()
	return nil
}

// enableCollections switches the recovered partition to snapshot format 2, if the flow has collections or
// Spec.InOrder, or used is set because the partition has some.
func (d *driver) enableCollections(ctx context.Context, used bool) error {
	if !used && len(d.f.spec.Collections) == 0 && !d.f.spec.InOrder {
		return nil
	}
	key, err := d.findReservedKey(ctx)
	if err != nil {
		return err
	}
	if key != "" {
		return persistence.RefusePartition(fmt.Errorf("flow: enabling collections: key %.80q has a state, but %w; delete that key first", key, errReservedKey))
	}
	d.dispatcher.reservesKeys = true
	d.p.EnableCollections()
	if d.lease != nil {
		return d.cleaner.Resume()
	}
	return nil
}

// findReservedKey returns a key that has a state and starts with format.KeyPrefix, or "".
func (d *driver) findReservedKey(ctx context.Context) (string, error) {
	if d.lease != nil {
		row, err := newRowCursor(d.lease, []byte(format.KeyPrefix[:len(format.KeyPrefix)-1]), 1).next(ctx)
		if row == nil || !format.HasKeyPrefix(row.Key) {
			return "", err
		}
		return string(row.Key), nil
	}
	for _, w := range d.workers {
		for key, e := range w.store.all() {
			if e.exists() && format.HasKeyPrefix([]byte(key)) {
				return key, nil
			}
		}
	}
	return "", nil
}

// checkPlacement reports the recovered keys as evidence about the partitioner. The workers must not run yet.
func (d *driver) checkPlacement() {
	if d.f.customKey {
		d.placement.IgnoreRecordKeys()
		return
	}
	if d.lease != nil {
		d.observeStoredKeys()
		return
	}
	d.placement.Observe(d.p.ID(), func(yield func(string) bool) {
		for _, w := range d.workers {
			for key, e := range w.store.all() {
				if e.exists() && !yield(key) {
					return
				}
			}
		}
	})
}
