package localcopy

import (
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/follow"
)

// This file changes the copies: it stores what the follower has read, removes tombstones, and trims rows that the log has lost.

// idleSaveInterval is how often the checkpoint of an idle partition is written, to keep it fresh.
const idleSaveInterval = 10 * time.Second

// sink passes the follower's results to the copies of a Set. Its methods may ignore the error of Set.withWriter, which
// has already stopped the follower.
type sink struct{ *Set }

var _ follow.OwnedSink = sink{}

// withWriter calls do with exclusive access to a copy's writer, unless the store has failed. An error of do
// fails the store.
func (s *Set) withWriter(id int32, do func(c *localCopy) error) error {
	s.mu.Lock()
	c := s.copyLocked(id)
	s.mu.Unlock()

	c.writing.Lock()
	defer c.writing.Unlock()
	if err := s.failure(); err != nil {
		return err
	}
	return s.fail(do(c))
}

// Apply only collects store operations, which the next Progress writes with their checkpoint.
//
// If the records begin a rebuild, Apply ends the copy's open leases, because the state that they have read is
// being deleted.
func (s sink) Apply(id int32, records []*kgo.Record) error {
	if s.cfg.ForView {
		if err := CheckKinds(id, records); err != nil {
			return err
		}
	}

	return s.withWriter(id, func(c *localCopy) error {
		var rebuilt bool
		var err error
		if s.cfg.ForView {
			err = c.writer.applyForView(records, s.cfg.Inspect)
		} else {
			rebuilt, err = c.writer.apply(records, s.tombstoneNeedsOf(c))
		}

		bytes := 0
		for _, r := range records {
			bytes += len(r.Key) + len(r.Value)
		}
		s.mu.Lock()
		c.bytes += int64(bytes)
		c.records += int64(len(records))
		s.mu.Unlock()

		if rebuilt {
			s.endLeases(c, "another owner has rebuilt the state")
		}
		if l := s.openLease(c); l != nil && l.cfg.OnRecords != nil {
			l.cfg.OnRecords(c.writer.summary.Headers.Origins)
		}
		return err
	})
}

func (s sink) Discard(id int32) {
	_ = s.withWriter(id, func(c *localCopy) error { return s.discard(c) })
}

// discard deletes a copy. The caller holds c.writing.
func (s *Set) discard(c *localCopy) error {
	// End all reading first, so that nobody mistakes a deleted row for a key without state.
	s.mu.Lock()
	s.resetLocked(c)
	s.endReaderLocked()
	s.mu.Unlock()
	s.endLeases(c, "it no longer matches the log")

	c.savedCheckpoint = follow.Checkpoint{}
	c.unpublished = false
	return c.writer.discard()
}

// resetLocked marks a copy as empty, so that no Lease opens on it.
func (s *Set) resetLocked(c *localCopy) {
	if c.hasCheckpoint {
		c.discards++
	}
	c.progress = follow.Progress{Loading: true}
	c.summary = newSummary()
	c.hasCheckpoint = false
	c.notifyLocked()
}

// Progress brings the store up to p, and only then shows p to the copy's readers.
func (s sink) Progress(id int32, p follow.Progress) {
	_ = s.withWriter(id, func(c *localCopy) error {
		hasPosition := !p.Fresh.IsZero() // false until a load has looked up the log's bounds
		if hasPosition {
			if err := s.sweep(c, p); err != nil {
				return err
			}
			if err := s.save(c, p.Checkpoint); err != nil {
				return err
			}
			if err := s.trim(c, p.LogStart); err != nil {
				return err
			}
		}
		s.publish(c, p)
		return nil
	})

	if s.cfg.OnProgress != nil && s.failure() == nil {
		s.cfg.OnProgress(id, p)
	}
}

// publish tells the leases or the Reader that the store has reached p. The caller holds c.writing.
func (s *Set) publish(c *localCopy, p follow.Progress) {
	s.mu.Lock()
	defer s.mu.Unlock()

	c.progress = p
	c.untrimmed = c.savedCheckpoint.LogStart < p.LogStart
	if c.unpublished {
		c.summary = c.writer.summary.clone()
		c.hasCheckpoint = true
		c.unpublished = false
	}

	for l := range c.leases {
		l.overlay.dropBelow(p.Next)
	}
	if s.cfg.ForView {
		s.updateReaderLocked(c)
	}
	c.notifyLocked()
}

// save writes the pending operations with their checkpoint, unless nothing has changed. The caller holds c.writing.
func (s *Set) save(c *localCopy, next follow.Checkpoint) error {
	if !c.savedCheckpoint.Fresh.IsZero() {
		next.LogStart = min(next.LogStart, c.savedCheckpoint.LogStart) // only trim raises it
	}

	// Fresh moves even on an idle partition. That alone is worth a write only once in idleSaveInterval.
	refreshed := c.savedCheckpoint
	refreshed.Fresh = next.Fresh
	idle := len(c.writer.ops) == 0 && refreshed == next
	if idle && next.Fresh.Sub(c.savedCheckpoint.Fresh) < idleSaveInterval {
		return nil
	}
	return c.commit(next)
}

// commit writes the pending operations with a checkpoint. The caller holds c.writing.
func (c *localCopy) commit(next follow.Checkpoint) error {
	c.savedCheckpoint = next
	c.unpublished = true
	return c.writer.commit(next)
}

// SetReading notes whether the follower may still change a copy.
func (s sink) SetReading(id int32, reading bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.copyLocked(id).reading = reading
}

func (sink) Loaded(int32) {}

func (s sink) Ready() {
	if s.cfg.OnReady != nil {
		s.cfg.OnReady()
	}
}

const (
	sweepInterval     = time.Second
	viewSweepInterval = 10 * time.Second
	// One sweep visits minSweep tombstones, plus those that this process has stored, up to maxSweep.
	minSweep = 4 << 10
	maxSweep = 64 << 10
)

// sweep adds the operations that remove a copy's tombstones, if that is due. The caller holds c.writing.
func (s *Set) sweep(c *localCopy, p follow.Progress) error {
	w := &c.writer
	interval := sweepInterval
	if s.cfg.ForView {
		interval = viewSweepInterval
	}
	hasPendingOps := len(w.ops) > 0 // a sweep reads the store, which does not have them yet
	viewIsLoading := s.cfg.ForView && p.Loading
	if hasPendingOps || viewIsLoading || time.Since(c.sweptAt) < interval {
		return nil
	}

	var decide func(*Row) tombstoneAction
	if s.cfg.ForView {
		decide = s.expireForView(w, p.Next)
	} else {
		needs := s.tombstoneNeedsOf(c)
		decide = func(tombstone *Row) tombstoneAction {
			action := w.summary.actionFor(tombstone, needs)
			if action == retain && p.Loading {
				return postpone // the rest of the log may show that the input is consumed
			}
			return action
		}
	}

	more, err := w.sweep(decide, min(minSweep+w.unswept, maxSweep))
	if !more {
		c.sweptAt = time.Now()
	}
	return err
}

// tombstoneNeedsOf returns the current needs of a copy. The caller holds c.writing.
func (s *Set) tombstoneNeedsOf(c *localCopy) tombstoneNeeds {
	var owners []func() map[string]InputOffsets
	s.mu.Lock()
	for l := range c.leases {
		if l.cfg.Offsets != nil {
			owners = append(owners, l.cfg.Offsets)
		}
	}
	s.mu.Unlock()

	needs := tombstoneNeeds{isInput: s.cfg.IsInput, ownerOffsets: make(map[string]InputOffsets)}
	for _, offsets := range owners {
		for input, at := range offsets() {
			if other, ok := needs.ownerOffsets[input]; ok {
				at.Unfinished = min(at.Unfinished, other.Unfinished)
				at.Committed = min(at.Committed, other.Committed)
			}
			needs.ownerOffsets[input] = at
		}
	}
	if c.savedCheckpoint.Retention > 0 {
		needs.expiredBefore = time.Now().Add(-c.savedCheckpoint.Retention)
	}
	return needs
}

// ReasonToReload rejects a copy that may have missed a rebuild, or that has dropped tombstones
// which are needed now.
func (s sink) ReasonToReload(id int32, newHistory bool) (reason string) {
	_ = s.withWriter(id, func(c *localCopy) error {
		summary := &c.writer.summary
		allKeysDeleted := summary.Headers.Records > 0 && summary.Keys() == 0
		if newHistory && allKeysDeleted && !summary.Headers.Rebuild {
			reason = "the state may have been rebuilt, which leaves no trace in a log without keys"
		}

		needs := s.tombstoneNeedsOf(c)
		for input, source := range summary.Dropped {
			if needs.isNotConsumed(input) {
				reason = "the input " + input + " was removed, and the copy has dropped tombstones with its source offsets"
			} else if owner, owned := needs.ownerOffsets[input]; owned && source >= owner.Unfinished {
				reason = "an input was rewound to events of keys whose tombstones the copy has dropped"
			}
		}
		return nil
	})
	return reason
}

// The rest of this file handles a log start that rises, through DeleteRecords or retention.
//
// An owner with its state in memory loses nothing then, so neither may one with a copy: the rows stay until its
// Lease ends, and the next takeover reports the loss. The ownership ends only if nothing was committed above the new log start.
//
// Under retention, the log start of a view's topic rises all the time, and a trim reads all rows. So a Reader hides
// the rows below the log start, and they are deleted only when it has risen by a part of the log's length.
//
// The stored checkpoint keeps the previous log start until the rows are gone, so a restart repeats the trim.

// Trim deletes the rows below a log start that has risen, except that an owner who is
// reading the copy keeps the rows until its Lease ends. If the log has lost all snapshots, Trim ends the Lease.
//
// Trim always returns true, meaning that no reload is needed, because each row stores its log offset.
func (s sink) Trim(id int32, logStart int64) bool {
	_ = s.withWriter(id, func(c *localCopy) error { // an error stops the follower
		l := s.openLease(c)
		if l == nil {
			return s.trim(c, logStart)
		}

		lost, err := c.writer.hasRowBelow(logStart)
		switch {
		case err != nil:
			return err
		case !lost:
			trimmed := c.savedCheckpoint
			trimmed.LogStart = logStart
			return c.commit(trimmed)
		case logStart >= c.savedCheckpoint.Next && !l.writing() && !l.wroteAbove(logStart):
			// Nothing was committed above the log start, so the next takeover can still report the loss.
			s.endLeases(c, "all snapshots were deleted from the log")
		default:
			s.cfg.Logger.Warn("records were deleted from the snapshot log; this owner keeps its state, "+
				"but the next takeover will report SnapshotsEmptied",
				"partition", id, "log_start", logStart)
		}
		return s.trim(c, logStart)
	})
	return true
}

var errAwaitsWrite = errors.New("the log start has passed the local copy, which is waiting for the outcome of a write")

// SupplyDeletedRecords is called when records were deleted from the log before the copy could read
// them. If this member owns the partition, it wrote those records itself, and still has them in the Lease's
// overlay: the committed writes that have not been read back. SupplyDeletedRecords fills the gap from the overlay.
//
// If supplied is true, reading continues at logStart. Otherwise the copy is discarded. errAwaitsWrite postpones
// the decision, because the follower calls SupplyDeletedRecords again after an error.
func (s sink) SupplyDeletedRecords(id int32, logStart int64) (supplied bool, err error) {
	awaitsWrite := false
	err = s.withWriter(id, func(c *localCopy) error {
		l := s.openLease(c)
		if l == nil {
			return nil
		}

		// Without a write above the log start, the copy is discarded, so that a takeover reports the loss. A
		// transaction in flight may yet turn out to be such a write.
		// Ask writing first: in the other order, both calls could miss a transaction that commits in between.
		writing := l.writing()
		supplied = l.wroteAbove(logStart)
		if !supplied {
			awaitsWrite = writing
			return nil
		}

		// The overlay does not know the log offsets of its rows, so store them all just below the log start. A
		// row that is still in the log is replaced when it is read, and the others are trimmed after the Lease
		// ends.
		for _, row := range l.overlay.rows() {
			row.Offset = logStart - 1
			if err := c.writer.put(&row); err != nil {
				return err
			}
		}
		return c.commit(c.savedCheckpoint)
	})

	if awaitsWrite {
		return false, errAwaitsWrite
	}
	return supplied, err
}

// viewTrimDivisor bounds the rows that a view's trim reads for each offset that has left the log.
const viewTrimDivisor = 8

// trim deletes the rows below logStart, unless an open Lease needs them or a view can wait. The caller holds
// c.writing, and no operation is pending.
//
// A trim reads all rows, so a view, whose Reader hides the rows below the log start anyway, waits until the log
// start has risen by a fraction of the log's length.
func (s *Set) trim(c *localCopy, logStart int64) error {
	risen := logStart - c.savedCheckpoint.LogStart
	viewCanWait := s.cfg.ForView && risen < (c.savedCheckpoint.Next-logStart)/viewTrimDivisor
	if risen <= 0 || viewCanWait {
		return nil
	}

	s.mu.Lock()
	c.untrimmed = true // no Lease opens from now on
	s.mu.Unlock()
	if s.openLease(c) != nil {
		return nil
	}

	trimmed := c.savedCheckpoint
	if err := c.writer.trim(logStart, trimmed); err != nil {
		return err
	}
	trimmed.LogStart = logStart
	return c.commit(trimmed)
}
