package engine

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/kafkafence/persistence/flow/internal/codecs"
	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/replica"
	"github.com/kafkafence/persistence/internal/stall"
)

// This file connects a driver to its partition's copy in a local store.

const (
	// placementSample is how many stored rows a takeover reads as evidence about the partitioner.
	placementSample = 256
	// cacheShrinkInterval is how soon an idle partition frees the evicted keys that were in a call.
	cacheShrinkInterval = 2 * time.Second
)

// openCopy replaces the recovery into memory. It checks the local copy as restorer.run checks the snapshots,
// and gives each worker an empty cache.
func (d *driver) openCopy(ctx context.Context) (err error) {
	if d.lease, err = d.p.OpenCopy(ctx); err != nil {
		return err
	}
	if err := d.f.spec.checkSnapshotTopic(d.lease.Topic()); err != nil {
		return err
	}
	summary := d.lease.Summary()
	if err := d.checkStoredCodecs(ctx, &summary); err != nil {
		return err
	}
	for topic, offset := range summary.CommittedSources {
		if d.sequencer.index(topic) < 0 {
			d.sequencer.formerInputs = d.sequencer.formerInputs.with(topic, offset)
		}
	}
	d.cleaner.Store = d.lease
	for _, w := range d.workers {
		w.scope.store = d.lease
		w.store.cache = newStateCache(d.lease, len(d.workers), int(d.f.spec.Codec.Type().Size()), d.sequencer.done)
		w.timers.Window = timer.NewWindow(1) // worker.reportCache sets the size
	}
	return nil
}

// checkStoredCodecs fails if the codec cannot read a stored state. The summary also lists the tags of replaced
// snapshots, so the rows decide if one of them is unreadable.
func (d *driver) checkStoredCodecs(ctx context.Context, summary *replica.Summary) error {
	codec := d.f.spec.Codec
	if err := d.checkStoredEntries(ctx, summary); err != nil {
		return err
	}
	unreadable := func(tag string) bool {
		_, err := codecs.VersionOf(codec, tag)
		return err != nil && tag != format.WaitingSuffix && !strings.Contains(tag, " ") // only the tags of collections have spaces
	}
	if !summary.ManyCodecs && !slices.ContainsFunc(summary.Codecs, unreadable) {
		return nil
	}
	for rows := newRowCursor(d.lease, nil, maxRowChunk); ; {
		row, err := rows.next(ctx)
		if row == nil {
			return err
		}
		if _, _, err := entryFromRow(codec, *row); err != nil {
			return err
		}
		select {
		case <-d.p.Revoked():
			_, err := d.p.Poll(ctx) // returns the reason without blocking
			return err
		default:
		}
	}
}

// checkStoredEntries is checkStoredCodecs for the entries of collections.
func (d *driver) checkStoredEntries(ctx context.Context, summary *replica.Summary) error {
	spec := &d.f.spec
	if !summary.ManyCodecs && !slices.ContainsFunc(summary.Codecs, func(tag string) bool { return spec.checkEntryTag(tag) != nil }) {
		return nil
	}
	from := []byte(format.EntryPrefix)
	for end := format.PrefixEnd(from); from != nil && ctx.Err() == nil; {
		rows, next, err := d.lease.Entries(from, end, maxRowChunk)
		if from = next; err != nil {
			return err
		}
		for _, row := range rows {
			if err := spec.checkEntryTag(string(format.LastHeader(row.Headers, format.FlowCodec))); err != nil {
				return err
			}
		}
	}
	return context.Cause(ctx)
}

// observeStoredKeys passes the first stored keys to Placement.Observe.
func (d *driver) observeStoredKeys() {
	rows, _ := d.lease.Rows(nil, placementSample) // an error of the store also ends the ownership
	d.placement.Observe(d.p.ID(), func(yield func(string) bool) {
		for _, row := range rows {
			if row.Value != nil && !yield(string(row.Key)) {
				return
			}
		}
	})
}

// shareCaches makes the workers' caches, if they have any, share the member's budget until leave is called.
func (d *driver) shareCaches() (leave func()) {
	if d.lease == nil {
		return func() {}
	}
	for _, w := range d.workers {
		w.joinPool()
	}
	return func() {
		for _, w := range d.workers {
			w.leavePool()
		}
	}
}

// shrinkCaches calls worker.shrinkCache for all workers, if they have caches.
func (d *driver) shrinkCaches() {
	if d.lease != nil {
		for _, w := range d.workers {
			w.shrinkCache()
		}
	}
}

// offsetLimit returns a reason to pause polling if a cache is full of source offsets that only a higher committed
// offset releases, and otherwise nil.
func (d *driver) offsetLimit() *stall.Wait {
	if d.lease != nil && slices.ContainsFunc(d.workers, func(w *worker) bool { return w.store.cache.skipped.full.Load() }) {
		return waitSourceOffsets
	}
	return nil
}
