package missingrows

import (
	"cmp"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
)

// Scan examines the records of a partition in their order, from the first stored offset to the end.
type Scan struct {
	stored format.MissingRows
	listed []int64

	offsets  map[string]int64
	readable map[string]bool

	broken map[string]int64 // the offsets of the rows that were not missing, but cannot be read; nil without Recheck
}

// NewScan begins the scan for what an earlier owner has stored. listed has the ascending offsets of the stored entries.
func NewScan(stored format.MissingRows, listed []int64) *Scan {
	return &Scan{stored: stored, listed: listed, offsets: make(map[string]int64), readable: make(map[string]bool)}
}

// Recheck makes the scan decode all records, because the rows' type has changed since they were applied.
func (s *Scan) Recheck() {
	s.broken = make(map[string]int64)
}

// First returns the offset at which to start, or false if no row is missing.
func (s *Scan) First() (offset int64, ok bool) {
	switch {
	case s.broken != nil:
		return 0, true
	case s.stored.IsListed && len(s.listed) > 0:
		return s.listed[0], true
	case s.stored.IsListed || s.stored.Count == 0:
		return 0, false
	}
	return s.stored.Ranges[0].First, true
}

// Add examines the next record, which supersedes all earlier records of its key. If an earlier owner may have
// failed to decode the record, Add notes its row as missing, and calls isReadable to learn whether the row can
// now be restored. After Recheck it also calls isReadable for all other records, and notes the unreadable ones
// as broken. Errors come from isReadable.
func (s *Scan) Add(key string, offset int64, isReadable func() (bool, error)) error {
	delete(s.offsets, key)
	delete(s.readable, key)
	delete(s.broken, key)
	mayBeMissing := s.MayBeMissing(offset)
	if !mayBeMissing && s.broken == nil {
		return nil
	}

	readable, err := isReadable()
	if err != nil {
		return err
	}
	if !mayBeMissing {
		if !readable {
			s.broken[key] = offset
		}
		return nil
	}

	s.offsets[key] = offset
	if readable {
		s.readable[key] = true
	}
	return nil
}

// MayBeMissing reports whether an earlier owner may have failed to decode the record at an offset.
func (s *Scan) MayBeMissing(offset int64) bool {
	if !s.stored.IsListed {
		return s.stored.Covers(offset)
	}
	_, isListed := slices.BinarySearch(s.listed, offset)
	return isListed
}

// Row is a row of the table, and the offset of its record. It is a missing row unless a flag is set.
type Row struct {
	Key       string
	Offset    int64
	IsBroken  bool // the row has yet to be removed; see Scan.Recheck
	IsApplied bool // the row is from a Page, and is to be sent again
}

func compareOffsets(a, b Row) int { return cmp.Compare(a.Offset, b.Offset) }

// Result returns the offsets of all missing rows, and the rows that return or are broken, in their order.
func (s *Scan) Result() (offsets map[string]int64, changed []Row) {
	for key := range s.readable {
		changed = append(changed, Row{Key: key, Offset: s.offsets[key]})
	}
	for key, offset := range s.broken {
		changed = append(changed, Row{Key: key, Offset: offset, IsBroken: true})
	}
	slices.SortFunc(changed, compareOffsets)
	return s.offsets, changed
}

// Unreadable returns the number of rows that will be missing once the result is applied.
func (s *Scan) Unreadable() int { return len(s.offsets) - len(s.readable) + len(s.broken) }

// Surplus returns how many rows of the result were certainly not missing. Only ranges without entries can cause that.
func (s *Scan) Surplus() int {
	if s.stored.IsListed {
		return 0
	}
	return max(len(s.offsets)-s.stored.Count, 0)
}
