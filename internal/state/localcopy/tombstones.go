package localcopy

import (
	"iter"
	"time"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/store"
)

// This file removes tombstones, so that the size of a copy follows its live keys.
//
// A service needs a tombstone only to skip replays of the key's events, so its copy drops one as soon as the
// committed offsets have passed it. The log keeps it longer, and an operator may rewind. The summary therefore
// records how far the dropped tombstones reach, and an owner that resumes within that range loads the copy again.
//
// A key that is created again inherits its tombstone's source offsets. For an input, the committed offset can stand
// in for them; for a removed one, nothing can. A member therefore keeps the tombstones that name a topic which it
// does not consume, and loads a copy again that has dropped one.

type tombstoneAction int

const (
	postpone tombstoneAction = iota // decide later: the sweep ends, and the next one starts here
	drop                            // delete it
	retain                          // keep it until the key is written again, or the next process decides otherwise
	pin                             // keep it until the key is written again; no sweep visits it any more
)

// sourcesOf iterates over the inputs in which a row has a source offset, starting with format.Primary.
func sourcesOf(row *Row) iter.Seq2[string, int64] {
	return func(yield func(string, int64) bool) {
		if row.Source >= 0 && !yield(format.Primary, row.Source) {
			return
		}
		for topic, offset := range format.Sources(format.LastHeader(row.Headers, format.FlowSources)) {
			if !yield(string(topic), offset) {
				return
			}
		}
	}
}

// tombstoneNeeds contains the facts outside a copy that decide which of its tombstones are needed.
type tombstoneNeeds struct {
	isInput       func(topic string) bool // Config.IsInput
	ownerOffsets  map[string]InputOffsets // the lowest offsets of the copy's owners; empty if it has none
	expiredBefore time.Time               // the log may have lost tombstones that are older
}

// isNotConsumed reports whether a result of sourcesOf names a topic that this member does not consume.
func (d tombstoneNeeds) isNotConsumed(input string) bool {
	return input != format.Primary && d.isInput != nil && !d.isInput(input)
}

// actionFor decides about a tombstone in a service's copy. It is dropped unless one of its inputs still needs it.
func (s *Summary) actionFor(tombstone *Row, needs tombstoneNeeds) tombstoneAction {
	result := drop
	for input, source := range sourcesOf(tombstone) {
		if needs.isNotConsumed(input) {
			return retain
		}

		// The offset that the log's newest transaction has committed, if its writer consumed the input.
		committed, consumed := s.Headers.NewestSecondary[input]
		if input == format.Primary {
			committed = s.Headers.Committable
			consumed = committed >= 0
		}
		owner, owned := needs.ownerOffsets[input]

		switch {
		case owned && source >= owner.Unfinished:
			result = postpone // the owner may still process the event
		case owned && source < owner.Committed:
		// The event is committed. The log may not show that, because a commit need not have snapshots.
		case consumed && source >= committed && !tombstone.Timestamp.Before(needs.expiredBefore):
			result = postpone // the next owner may replay the event, and would find the tombstone in the log
		case !consumed && input != format.Primary:
			// The log's writer has stopped consuming the input, so there is no commit to wait for.
			uncommitted := source >= s.Headers.Secondary[input] && source > s.CommittedSources[input]
			if uncommitted && result == drop {
				result = retain
			}
		}
	}
	return result
}

// noteDropped records that a tombstone is not stored. The first one with a source offset raises the layout
// version, because a reader that ignores Summary.Dropped would fold replayed events again.
func (w *writer) noteDropped(tombstone *Row) {
	for input, source := range sourcesOf(tombstone) {
		if w.summary.Dropped == nil {
			w.summary.Dropped = make(map[string]int64)
			w.ops = append(w.ops, store.Op{Key: []byte{versionPrefix}, Value: []byte(sparseLayoutVersion)})
		}
		w.summary.Dropped[input] = max(w.summary.Dropped[input], source)
	}
}

// sweep visits tombstones in log order, and adds the operations that carry out the decision for each. more is set if it
// stopped at the limit. No operation may be pending.
func (w *writer) sweep(decide func(*Row) tombstoneAction, limit int) (more bool, err error) {
	for page := 16; limit > 0; page *= 2 { // a small page first, because its first tombstone may end the sweep
		offsets, keys, err := w.nextTombstones(min(page, limit))
		if len(keys) == 0 || err != nil {
			return false, err
		}

		for i, key := range keys {
			postponed, err := w.sweepOne(key, offsets[i], decide)
			if postponed || err != nil {
				return false, err
			}
			w.sweptUntil = offsets[i] + 1
			w.unswept = max(w.unswept-1, 0)
			limit--
		}
	}
	return true, nil
}

// nextTombstones returns the log offsets and store keys of up to limit indexed tombstones that have not been swept.
func (w *writer) nextTombstones(limit int) (offsets []int64, keys [][]byte, err error) {
	from := deletedKey(w.id, w.sweptUntil)
	to := dataKey(w.id, kindDeleted+1, 0)
	err = w.db.Scan(from, to, func(index, key []byte) bool {
		offsets = append(offsets, indexedOffset(index))
		keys = append(keys, rowKey(w.id, key))
		return len(keys) < limit
	})
	return offsets, keys, err
}

// sweepOne adds the operations for one result of nextTombstones, unless the decision is postponed.
func (w *writer) sweepOne(key []byte, offset int64, decide func(*Row) tombstoneAction) (postponed bool, err error) {
	row, found, err := getRow(w.db, key)
	if err != nil {
		return false, err
	}

	// An index entry outlives its tombstone if the key is written again or trimmed.
	isCurrent := found && row.Offset == offset && row.Value == nil
	if isCurrent {
		switch decide(&row) {
		case postpone:
			return true, nil
		case retain:
			return false, nil // the index entry stays for the next process
		case drop:
			w.noteDropped(&row)
			w.ops = append(w.ops, store.Op{Kind: store.Delete, Key: key})
		case pin:
			// The tombstone stays. Its index entry is deleted below, so that no sweep visits it again.
		}
	}

	w.ops = append(w.ops, store.Op{Kind: store.Delete, Key: deletedKey(w.id, offset)})
	return false, nil
}
