package commit

import (
	"context"
	"time"

	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/tombstones"
)

// This file keeps a tombstone from expiring before the offsets have passed its events; see package tombstones. It is here because
// only the goroutine that commits knows that a key has no newer snapshot.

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

// plan returns the value for the metadata of a transaction. logEnd is a lower bound of the snapshot log's end before it.
func (k *tombstoneKeeper) plan(batch []*Write, positions []offsets.Position, lists []format.Progress, logEnd int64) format.NeededTombstones {
	set := k.cfg.Tombstones
	if set == nil {
		return format.NeededTombstones{}
	}

	next := offsetsOf(positions)
	changes := k.changesOf(batch, next)
	oldest := set.Oldest(next)
	if oldest == nil && len(changes) == 0 {
		return format.NeededTombstones{}
	}

	needed := format.NeededTombstones{Since: time.Now().Unix(), From: logEnd}
	if oldest != nil {
		needed = format.NeededTombstones{Since: oldest.Written.Unix(), From: oldest.LogOffset}
	}
	for input, offset := range next {
		replay := tombstones.Replay{Input: input, Offset: offset}
		if lists != nil && lists[input].IsComplete(k.cfg.MaxProgressBits) {
			replay.List = &lists[input]
		}
		needed.Counts = append(needed.Counts, set.Count(replay, changes))
	}
	return needed
}

// changesOf returns the needed tombstones that a batch adds or replaces.
func (k *tombstoneKeeper) changesOf(batch []*Write, next []int64) tombstones.Changes {
	set := k.cfg.Tombstones
	changes := make(tombstones.Changes)
	for _, w := range batch {
		for i := range w.Snapshots.Len() {
			s := w.Snapshots.At(i)
			written := tombstones.Tombstone{SourceOffset: s.SourceOffset, Headers: s.Headers}
			previous := set.Get(s.Key)

			switch {
			case s.Value == nil && set.IsNeeded(&written, next):
				changes[string(s.Key)] = new(written)
			case previous != nil && set.IsNeeded(previous, next):
				changes[string(s.Key)] = nil
			case changes[string(s.Key)] != nil: // the batch has deleted the key before
				delete(changes, string(s.Key))
			}
		}
	}
	return changes
}

// onCommitted follows each transaction.
func (k *tombstoneKeeper) onCommitted(positions []offsets.Position, lists []format.Progress) {
	if k.cfg.Tombstones != nil {
		k.committed = offsetsOf(positions)
		k.cfg.Tombstones.Prune(k.committed)
		k.cfg.Tombstones.PruneFinished(lists)
	}
}

// afterBatch takes a batch that has committed, or may have. logEnd is as for plan.
func (k *tombstoneKeeper) afterBatch(batch []*Write, result outcome, logEnd int64) {
	set := k.cfg.Tombstones
	if set == nil || (result != committed && result != outcomeUnknown) {
		return
	}

	now := time.Now()
	for _, w := range batch {
		if _, isRenewal := w.Snapshots.(renewedTombstones); isRenewal && result == outcomeUnknown {
			continue // its keys are deleted either way, so their tombstones stay due
		}

		for i := range w.Snapshots.Len() {
			s := w.Snapshots.At(i)
			if s.Value != nil || result == outcomeUnknown {
				set.Forget(s.Key)
				continue
			}
			set.Add(tombstones.Tombstone{Key: s.Key, SourceOffset: s.SourceOffset, Headers: s.Headers, Written: now, LogOffset: logEnd}, k.committed)
		}
	}
}

// nextRenewal returns the write for the tombstones that are due, or nil.
func (k *tombstoneKeeper) nextRenewal(now time.Time) *Write {
	set := k.cfg.Tombstones
	if set == nil || k.committed == nil {
		return nil
	}
	dueBefore := now.Add(-tombstones.RenewalInterval(k.cfg.TombstoneRetention))
	if k.failedAt.After(dueBefore) {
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
	return &Write{Snapshots: renewedTombstones(due), Bytes: bytes, done: make(chan error, 1), queuedAt: now}
}

// renewedTombstones implements SnapshotList.
type renewedTombstones []*tombstones.Tombstone

func (r renewedTombstones) Len() int { return len(r) }

func (r renewedTombstones) At(i int) Snapshot {
	return Snapshot{Key: r[i].Key, SourceOffset: r[i].SourceOffset, Headers: r[i].Headers}
}

// renewTombstones commits some of the tombstones that are due. They have their own transaction, so that no write fails with them.
func (g *GroupCommit) renewTombstones(ctx context.Context) {
	w := g.tombstones.nextRenewal(time.Now())
	if w == nil || g.rebuilding || g.Queue.isClosed() {
		return
	}

	// A recovery would not read the new tombstone, and the cleaner could remove the old one before it gets there.
	if !g.HasRecovered() {
		return
	}

	g.commit(ctx, []*Write{w})
	g.producer.abortIfIdle(ctx)
	err := <-w.done
	if err == nil {
		g.Queue.signal() // more may be due
		return
	}

	g.tombstones.failedAt = time.Now()
	if g.Broker.CheckOwned() == nil {
		g.Log.WarnContext(repeats.Limited, "cannot renew the tombstones that the committed offset has not passed; retrying later", "error", err)
	}
}
