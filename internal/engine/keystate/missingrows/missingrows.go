// Package missingrows keeps track of the rows that one partition of a table's topic lacks, because their records could not be decoded.
// It does no I/O.
//
// Only the offsets of those records are stored: each as an entry of the snapshot topic, and all as a few ranges in the commit metadata.
// The entries commit with the records' effects, so they are exact. The ranges are a summary, but a stored partition may have only those.
//
// A new owner reads the topic from the first offset: a [Scan] finds the records that are still their keys' last, and which of them
// its program can read. To send all rows again, the owner finds the keys' last records one [Page] at a time.
package missingrows

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/format"
)

// Set has the offset of each missing row's record, by the row's key. It is safe for concurrent use.
type Set struct {
	publish func(format.MissingRows)
	count   atomic.Int64

	mu        sync.Mutex
	offsets   map[string]int64
	ranges    []format.OffsetRange // never modified in place, because publish has got them
	mayReturn bool
	unwritten map[int64]bool // by offset: true if its entry has yet to be written, and false if it has yet to be deleted
}

// NewSet returns a set of missing rows, and takes ownership of offsets, which maps each row's key to the
// offset of its undecodable record. listed has the offsets that already have an entry in the snapshot topic.
// The first TakeEntries returns the difference between the two.
//
// The set calls publish after each later change, with its lock held. Publishing declares the stored entries to
// be exact, so commit the result of TakeEntries first.
func NewSet(offsets map[string]int64, listed []int64, publish func(format.MissingRows)) *Set {
	s := &Set{publish: publish, offsets: offsets, unwritten: make(map[int64]bool)}
	s.count.Store(int64(len(offsets)))

	for _, offset := range listed {
		s.unwritten[offset] = false
	}
	for _, offset := range offsets {
		if _, isListed := s.unwritten[offset]; isListed {
			delete(s.unwritten, offset)
		} else {
			s.unwritten[offset] = true
		}
	}

	s.summarizeLocked()
	return s
}

// IsEmpty reports whether no row is missing. It is cheap enough for every record.
func (s *Set) IsEmpty() bool { return s.count.Load() == 0 }

// Note records whether the record at an offset leaves its key's row missing, because it could not be decoded.
// If that changes the set, Note queues the entries for TakeEntries and publishes the new summary. A replayed
// record that is older than the key's undecodable record changes nothing.
func (s *Set) Note(key string, offset int64, isMissing bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	known, wasMissing := s.offsets[key]
	isOlder := wasMissing && offset < known
	if isOlder || (!wasMissing && !isMissing) {
		return
	}

	// The ranges keep a replaced offset, because computing them for each row would take quadratic time.
	if wasMissing {
		delete(s.offsets, key)
		s.unwritten[known] = false
	}
	if isMissing {
		s.offsets[key] = offset
		s.unwritten[offset] = true
		s.ranges = withOffset(s.ranges, offset)
	}
	s.publishLocked()
}

// MarkRestored removes a row whose record the next transaction applies. It publishes nothing, because the metadata could commit before that.
func (s *Set) MarkRestored(key string) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.unwritten[s.offsets[key]] = false
	delete(s.offsets, key)
}

// Publish publishes the present rows, with format.MissingRows.MayReturn. The effects of all calls of MarkRestored must have committed.
func (s *Set) Publish(mayReturn bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.mayReturn = mayReturn
	s.summarizeLocked()
	s.publishLocked()
}

// Entry is a change of the stored list.
type Entry struct {
	Offset    int64
	IsMissing bool // otherwise the entry is deleted
}

// TakeEntries returns the changes since its last call, in order. They must commit in the next transaction.
func (s *Set) TakeEntries() (entries []Entry) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if len(s.unwritten) == 0 {
		return nil
	}
	for _, offset := range slices.Sorted(maps.Keys(s.unwritten)) {
		entries = append(entries, Entry{offset, s.unwritten[offset]})
	}
	s.unwritten = make(map[int64]bool)
	return entries
}

func (s *Set) summarizeLocked() {
	s.ranges = nil
	for _, offset := range slices.Sorted(maps.Values(s.offsets)) {
		s.ranges = withOffset(s.ranges, offset)
	}
}

func (s *Set) publishLocked() {
	s.count.Store(int64(len(s.offsets)))
	if len(s.offsets) == 0 {
		s.ranges = nil
		s.publish(format.MissingRows{})
		return
	}
	s.publish(format.MissingRows{Count: len(s.offsets), Ranges: s.ranges, IsListed: true, MayReturn: s.mayReturn})
}

// withOffset returns sorted ranges that also cover an offset, and does not modify its argument. It merges the
// two nearest ranges if they touch, or if there would be more than format.MaxMissingRanges. The result may
// therefore cover offsets that were never added.
func withOffset(ranges []format.OffsetRange, offset int64) []format.OffsetRange {
	i, _ := slices.BinarySearchFunc(ranges, offset, func(r format.OffsetRange, offset int64) int { return cmp.Compare(r.Last, offset) })
	if i < len(ranges) && ranges[i].First <= offset {
		return ranges
	}
	ranges = slices.Insert(slices.Clone(ranges), i, format.OffsetRange{First: offset, Last: offset})
	if len(ranges) == 1 {
		return ranges
	}

	gapAfter := func(i int) int64 { return ranges[i+1].First - ranges[i].Last - 1 }
	nearest := 0
	for i := range len(ranges) - 1 {
		if gapAfter(i) < gapAfter(nearest) {
			nearest = i
		}
	}
	if gapAfter(nearest) == 0 || len(ranges) > format.MaxMissingRanges {
		ranges[nearest].Last = ranges[nearest+1].Last
		ranges = slices.Delete(ranges, nearest+1, nearest+2)
	}
	return ranges
}
