package tombstones

import (
	"iter"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
)

// This file counts the tombstones that a replay needs. Every commit does that, so a count avoids visiting the whole set.
//
// The counts are stored with the committed offset. If that offset has expired, a job's step finds them in its position record,
// and a loop or a flow finds them in a header of its newest snapshot.

// Replay describes the records of one input that the next owner receives.
type Replay struct {
	Input  int // 0 is the primary input
	Offset int64
	List   *format.Progress // a complete progress list, or nil
}

// Changes has the last record of each key in a transaction that has yet to commit. Nil stands for a snapshot with a value.
type Changes map[string]*Tombstone

// Count returns how many tombstones a replay needs once the changes have committed. It does not modify the set.
func (s *Set) Count(replay Replay, changes Changes) format.TombstoneCount {
	count := format.TombstoneCount{Offset: replay.Offset, Begun: format.Unknown}
	isAhead := func(t *Tombstone) bool { return t != nil && s.isAhead(t, replay.Input, replay.Offset) }

	count.Ahead = s.sources[replay.Input].countFrom(replay.Offset)
	for key, t := range changes {
		if isAhead(s.byKey[key]) {
			count.Ahead--
		}
		if isAhead(t) {
			count.Ahead++
		}
	}

	if replay.List != nil {
		count.Begun = s.countBegun(replay, changes)
	}
	return count
}

// countBegun counts the tombstones that contain a begun record. Finished records are not redelivered, and unstarted records have
// written nothing.
func (s *Set) countBegun(replay Replay, changes Changes) (count int64) {
	for _, t := range s.unfinished {
		_, isReplaced := changes[string(t.Key)]
		if s.isCurrent(t) && !isReplaced && s.namesRecordWithStatus(t, replay.Input, replay.List, format.RecordBegun) {
			count++
		}
	}
	for _, t := range changes {
		if t != nil && s.namesRecordWithStatus(t, replay.Input, replay.List, format.RecordBegun) {
			count++
		}
	}
	return count
}

// namesRecordWithStatus reports whether a tombstone names a record of an input that has the given status in the list.
func (s *Set) namesRecordWithStatus(t *Tombstone, input int, list *format.Progress, status format.RecordStatus) bool {
	if !s.isAhead(t, input, list.Start) {
		return false
	}
	if list.StatusOf(s.sourceOf(t, input)) == status {
		return true
	}

	// If several record keys share the state, a finished record can delete what an unfinished record has written.
	topic := format.Primary
	if input > 0 {
		topic = s.secondary[input-1]
	}
	writers, _ := format.ParseWriters(format.LastHeader(t.Headers, format.WritersHeader), topic, nil)
	return slices.ContainsFunc(writers.Recent, func(w format.Writer) bool { return w.Offset >= list.Start && list.StatusOf(w.Offset) == status })
}

// PruneFinished keeps later counts from visiting the tombstones whose records are all finished. lists has the committed progress list of
// each input, or is nil if the owner commits no lists.
func (s *Set) PruneFinished(lists []format.Progress) {
	s.unfinished = slices.DeleteFunc(s.unfinished, func(t *Tombstone) bool {
		for input := range lists {
			list := &lists[input]
			if s.namesRecordWithStatus(t, input, list, format.RecordBegun) || s.namesRecordWithStatus(t, input, list, format.RecordUnstarted) {
				return !s.isCurrent(t)
			}
		}
		return true
	})
}

// countSources adds a tombstone's source offsets to the counters, or removes them if delta is -1.
func (s *Set) countSources(t *Tombstone, delta int64) {
	for input := range s.sources {
		s.sources[input].add(s.sourceOf(t, input), delta)
	}
}

// offsetCounter is a multiset of offsets. It ignores the offsets below start.
type offsetCounter struct {
	start  int64
	counts map[int64]int64
	total  int64
}

// add changes the number of occurrences of an offset by delta. Offsets below c.start are not counted.
func (c *offsetCounter) add(offset, delta int64) {
	if offset < c.start {
		return
	}
	if c.counts == nil {
		c.counts = make(map[int64]int64)
	}

	c.total += delta
	c.counts[offset] += delta
	if c.counts[offset] == 0 {
		delete(c.counts, offset)
	}
}

// countFrom returns the number of offsets at or above limit.
func (c *offsetCounter) countFrom(limit int64) int64 {
	count := c.total
	for offset := range c.below(limit) {
		count -= c.counts[offset]
	}
	return count
}

func (c *offsetCounter) dropBelow(limit int64) {
	for offset := range c.below(limit) {
		c.total -= c.counts[offset]
		delete(c.counts, offset)
	}
	c.start = max(c.start, limit)
}

// below yields at least the stored offsets below limit. It walks the range or the map, whichever is shorter.
func (c *offsetCounter) below(limit int64) iter.Seq[int64] {
	return func(yield func(int64) bool) {
		if limit-c.start <= int64(len(c.counts)) {
			for offset := c.start; offset < limit; offset++ {
				if !yield(offset) {
					return
				}
			}
			return
		}

		for offset := range c.counts {
			if offset < limit && !yield(offset) {
				return
			}
		}
	}
}
