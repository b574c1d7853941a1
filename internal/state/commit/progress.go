package commit

import (
	"cmp"
	"slices"
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/commit/progress"
)

// progressKeeper connects the progress lists of the atomic loops to the transactions; see package progress. Its slices have one element
// for each input, and are nil for handlers and flows. Only the goroutine that commits uses it, except for maxBits.
type progressKeeper struct {
	trackers  Trackers
	known     []format.Progress // true whether or not the next transaction commits; a record's status here only rises
	committed []format.Progress // in the last commit

	room          atomic.Int64 // the bits that each list may have in a commit
	mayChangeRoom bool         // the inherited lists are empty and nothing has committed yet, so room may still be measured
}

// init starts from the inherited progress lists, and makes the trackers collect finished records for
// addFinished. Without a list it leaves the keeper empty, so that the other methods do nothing.
func (k *progressKeeper) init(cfg *Config) {
	if cfg.Progress == nil {
		return
	}

	k.trackers = cfg.Offsets
	k.known = slices.Clone(cfg.Progress)
	k.committed = cfg.Progress
	for _, tracker := range k.trackers {
		tracker.CollectFinished()
	}

	k.room.Store(int64(cmp.Or(cfg.ProgressRoom, format.MaxProgressBits)))
	k.mayChangeRoom = !slices.ContainsFunc(cfg.Progress, func(list format.Progress) bool { return len(list.Runs) > 0 })
}

// maxBits returns the room for each list in a commit.
func (k *progressKeeper) maxBits() int { return int(k.room.Load()) }

// addFinished adds the records that have finished since its last call to the known lists.
func (k *progressKeeper) addFinished() {
	for input, finished := range offsets.TakeFinished(k.trackers) {
		k.known[input] = progress.Mark(k.known[input], finished, format.RecordFinished)
	}
}

// plan returns the progress lists to commit with the given batch and positions. A record with a submitted batch
// is listed as finished.
//
// The lists include every record that finished before one of the writes was queued: either the record has
// reached its tracker, or it is waiting for a merged write that is ahead in the queue, and so belongs to this
// batch.
func (k *progressKeeper) plan(batch []*Write, positions []offsets.Position) (lists []format.Progress) {
	k.addFinished()

	for input := range k.known {
		var submitted offsets.Ranges
		for _, w := range batch {
			if w.merged != nil {
				submitted = append(submitted, w.merged.finishes[input]...)
			}
		}

		list := progress.Advance(k.known[input], positions[input].Offset)
		lists = append(lists, progress.Mark(list, submitted, format.RecordFinished))
	}
	return lists
}

// onCommitted records that the lists from plan have committed, and forgets the records below the committed
// offsets.
func (k *progressKeeper) onCommitted(lists []format.Progress) {
	k.mayChangeRoom = false
	k.committed = lists
	for input := range lists {
		k.known[input] = progress.Advance(k.known[input], lists[input].Start)
	}
}

// hasUncommittedChange reports whether a transaction without writes would commit other lists than the last one did.
func (k *progressKeeper) hasUncommittedChange() bool {
	k.addFinished()
	return !slices.EqualFunc(k.known, k.committed, func(a, b format.Progress) bool { return slices.Equal(a.Runs, b.Runs) })
}
