package commit

import (
	"time"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/commit/tombstones"
)

// A tombstone's source offsets identify the replayed events of a deleted key, so the tombstone is "needed"
// until the committed offsets have passed those events; see package tombstones. This file tracks the needed
// tombstones, which GroupCommit.renewTombstones writes again before Kafka removes them. The renewal belongs to this
// package because only the goroutine that commits knows that a key has no newer snapshot.

// maxRenewedTombstones limits one transaction of renewals, so that it hardly delays the writes.
const maxRenewedTombstones = 4000

// tombstoneKeeper connects Config.Tombstones to the transactions. Only the goroutine that commits uses it.
type tombstoneKeeper struct {
	cfg       *Config
	committed []int64   // the offset of each input in the last commit; nil before the claim
	failedAt  time.Time // of the last renewal that has failed
}

func offsetsOf(positions []offsets.Position) []int64 {
	next := make([]int64, len(positions))
	for i, position := range positions {
		next[i] = position.Offset
	}
	return next
}

// plan describes the tombstones that are still needed after a transaction, for its commit metadata: when and
// where the oldest was written, and how many a replay of each input needs. The next takeover uses this to
// detect expired tombstones. logEnd is a lower bound of the snapshot log's end before the transaction.
func (k *tombstoneKeeper) plan(batch []*Write, positions []offsets.Position, lists []format.Progress, logEnd int64) format.NeededTombstones {
	set := k.cfg.Tombstones
	if set == nil {
		return format.NeededTombstones{}
	}

	resume := offsetsOf(positions)
	changes := k.changesOf(batch, resume)
	oldest := set.Oldest(resume)
	if oldest == nil && len(changes) == 0 {
		return format.NeededTombstones{}
	}

	// If no earlier tombstone is needed, the oldest is in this batch.
	needed := format.NeededTombstones{Since: time.Now().Unix(), From: logEnd}
	if oldest != nil {
		needed = format.NeededTombstones{Since: oldest.Written.Unix(), From: oldest.LogOffset}
	}
	for input, offset := range resume {
		replay := tombstones.Replay{Input: input, Offset: offset}

		// The next owner skips finished records, but count on that only if the list has all of them.
		if lists != nil && lists[input].UnlistedEnd == 0 {
			replay.List = &lists[input]
		}
		needed.Counts = append(needed.Counts, set.Count(replay, changes))
	}
	return needed
}

// changesOf returns how a batch changes the set of needed tombstones, given the resume offsets that commit with
// it. A key maps to its new tombstone, or to nil if the batch replaces a needed tombstone with a value or with
// a tombstone that is not needed.
func (k *tombstoneKeeper) changesOf(batch []*Write, resume []int64) tombstones.Changes {
	set := k.cfg.Tombstones
	changes := make(tombstones.Changes)
	for _, w := range batch {
		for i := range w.Snapshots.Len() {
			s := w.Snapshots.At(i)
			written := tombstones.Tombstone{SourceOffset: s.SourceOffset, Headers: s.Headers}
			previous := set.Get(s.Key)

			switch {
			case s.Value == nil && set.IsNeeded(&written, resume):
				changes[string(s.Key)] = new(written)
			case previous != nil && set.IsNeeded(previous, resume):
				changes[string(s.Key)] = nil
			case changes[string(s.Key)] != nil: // the batch has deleted the key before
				delete(changes, string(s.Key))
			}
		}
	}
	return changes
}

// onCommitted forgets the tombstones that are no longer needed now that the given positions and progress lists
// have committed.
func (k *tombstoneKeeper) onCommitted(positions []offsets.Position, lists []format.Progress) {
	if k.cfg.Tombstones != nil {
		k.committed = offsetsOf(positions)
		k.cfg.Tombstones.Prune(k.committed)
		k.cfg.Tombstones.PruneFinished(lists)
	}
}

// afterBatch updates the set of tombstones after a batch that has committed or may have: it adds the batch's
// tombstones, and forgets the tombstones that the batch replaces. logEnd is a lower bound of the snapshot log's
// end before the batch.
func (k *tombstoneKeeper) afterBatch(batch []*Write, result outcome, logEnd int64) {
	set := k.cfg.Tombstones
	mayHaveCommitted := result == committed || result == outcomeUnknown
	if set == nil || !mayHaveCommitted {
		return
	}

	now := time.Now()
	for _, w := range batch {
		if _, isRenewal := w.Snapshots.(renewedTombstones); isRenewal && result == outcomeUnknown {
			continue // its keys are deleted either way, so their tombstones stay due
		}

		for i := range w.Snapshots.Len() {
			s := w.Snapshots.At(i)

			// Renewing the tombstone of a key that has a state would delete the state. After an unknown
			// outcome, any key of the batch may have a state.
			mayHaveState := s.Value != nil || result == outcomeUnknown
			if mayHaveState {
				set.Forget(s.Key)
				continue
			}
			set.Add(tombstones.Tombstone{Key: s.Key, SourceOffset: s.SourceOffset, Headers: s.Headers, Written: now, LogOffset: logEnd}, k.committed)
		}
	}
}

// nextRenewal returns a write that repeats the needed tombstones which are older than the renewal interval, as
// many as fit into one transaction. It returns nil if no tombstone is due, or if a renewal has failed within
// the last interval.
func (k *tombstoneKeeper) nextRenewal(now time.Time) *Write {
	set := k.cfg.Tombstones
	if set == nil || k.committed == nil {
		return nil
	}

	dueBefore := now.Add(-tombstones.RenewalInterval(k.cfg.TombstoneRetention))
	hasFailedRecently := k.failedAt.After(dueBefore)
	if hasFailedRecently {
		return nil
	}

	count, bytes := 0, 0
	maxCount := min(k.cfg.MaxRecords, maxRenewedTombstones)
	maxBytes := min(k.cfg.MaxBytes, k.cfg.Size.Bytes())
	due := set.WrittenBefore(dueBefore, k.committed, func(t *tombstones.Tombstone) bool {
		if count >= maxCount || bytes >= maxBytes {
			return false
		}
		count++
		bytes += len(t.Key) + MaxHeaderOverhead
		return true
	})
	if len(due) == 0 {
		return nil
	}
	return &Write{Snapshots: renewedTombstones(due), Bytes: bytes, done: make(chan struct{}), queuedAt: now}
}

type renewedTombstones []*tombstones.Tombstone

func (r renewedTombstones) Len() int { return len(r) }

func (r renewedTombstones) At(i int) Snapshot {
	return Snapshot{Key: r[i].Key, SourceOffset: r[i].SourceOffset, Headers: r[i].Headers}
}
