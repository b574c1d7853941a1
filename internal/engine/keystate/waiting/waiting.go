// Package waiting keeps the events of a key that wait for the watermark, in the order in which they are to be folded.
// They are entries of the collection format.WaitingCollection, so an event that is added and taken between two commits
// costs no record. docs/internals/format.md specifies the entries. Times are Unix milliseconds.
package waiting

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/format"
)

// Event is a record as it was polled, with its event time.
type Event struct {
	Record *kgo.Record
	Time   int64
}

// maxPartBytes limits the value of an entry. A larger event is split, so that one which fits its input topic
// can always wait, although the entry's key and headers add to its size.
const maxPartBytes = 8 << 10

// Add stores an event of the given key. Among events of the same time, those with a lower rank come first. Add retains
// no memory of the record. Errors come from the editor's store.
func Add(editor *entries.Editor, key string, event Event, rank int) error {
	first := string(appendSubkey(make([]byte, 0, 128), event, rank))
	for { // the subkey is taken only if ranks or partitions have changed
		_, taken, err := editor.Get(format.WaitingCollection, first)
		if err != nil {
			return err
		}
		if !taken {
			break
		}
		first += "\x01" // sorts after the parts of the other event, which continue with a zero byte
	}

	// A large event is split into several entries, because a single entry could exceed the limit on a record's
	// size.
	data := encodeRecord(event.Record, key)
	for part := 0; len(data) > 0; part++ {
		n := min(len(data), maxPartBytes)
		if err := editor.Put(format.WaitingCollection, entries.Row{Subkey: partSubkey(first, part), Value: data[:n:n], Tag: format.WaitingTag}); err != nil {
			return err
		}
		data = data[n:]
	}
	return nil
}

// Take removes and returns a key's first event, which shares no memory with the collection. Its Record is nil if there
// is none. next is the time of the following event, or -1.
func Take(editor *entries.Editor, key string) (event Event, next int64, err error) {
	cursor := editor.Range(format.WaitingCollection, "", "")
	row, ok, err := cursor.Next()
	if !ok {
		return Event{}, -1, err
	}

	// Join the event's parts and delete them. Afterward, row is the first part of the following event, if ok is set.
	var data []byte
	first := row.Subkey
	for part := 0; ok && isPart(row.Subkey, first, part); part++ {
		data = append(data, row.Value...)

		deletion := entries.Row{Subkey: row.Subkey}
		if err := editor.Put(format.WaitingCollection, deletion); err != nil {
			return Event{}, -1, err
		}
		if row, ok, err = cursor.Next(); err != nil {
			return Event{}, -1, err
		}
	}

	// The entries come from the snapshot topic, so both subkeys are checked before timeOf slices them.
	event.Record = decodeRecord(data, key)
	nextIsMalformed := ok && len(row.Subkey) < timeBytes
	if event.Record == nil || len(first) < timeBytes || nextIsMalformed {
		return Event{}, -1, fmt.Errorf("the entry %.64x is malformed or incomplete", first)
	}

	event.Time = timeOf(first)
	next = -1
	if ok {
		next = timeOf(row.Subkey)
	}
	return event, next, nil
}

// Before returns the stored events of the given rank that are later than the time after, and would be taken before event. It
// reads at most limit entries, and leaves out events that are split.
func Before(editor *entries.Editor, key string, event Event, rank int, after int64, limit int) (found []*kgo.Record, _ error) {
	to := string(appendSubkey(nil, event, rank))
	from := string(binary.BigEndian.AppendUint64(nil, uint64(after+1)))
	cursor := editor.Range(format.WaitingCollection, from, to)

	for range limit {
		row, ok, err := cursor.Next()
		if !ok {
			return found, err
		}

		hasRank := len(row.Subkey) > timeBytes && strings.HasPrefix(row.Subkey[timeBytes:], to[timeBytes:timeBytes+rankBytes])
		if !hasRank {
			continue
		}
		if r := decodeRecord(bytes.Clone(row.Value), key); r != nil { // nil for a part of a split event
			found = append(found, r)
		}
	}
	return found, nil
}

// Contains reports whether one of a key's first events matches. It reads at most limit events.
func Contains(editor *entries.Editor, key string, limit int, matches func(*kgo.Record) bool) (bool, error) {
	cursor := editor.Range(format.WaitingCollection, "", "")
	row, ok, err := cursor.Next()
	for ; ok && limit > 0; limit-- {
		// A large event is stored in several adjacent entries, which are joined here.
		var data []byte
		first := row.Subkey
		for part := 0; ok && isPart(row.Subkey, first, part); part++ {
			data = append(data, row.Value...)
			row, ok, err = cursor.Next()
		}

		if r := decodeRecord(data, key); r != nil && matches(r) {
			return true, err
		}
	}
	return false, err
}

// A subkey begins with the event's time and rank.
const (
	timeBytes = 8
	rankBytes = 2
)

func timeOf(subkey string) int64 { return int64(binary.BigEndian.Uint64([]byte(subkey[:timeBytes]))) }

// partSubkey returns the subkey of one part of an event. The parts are adjacent, because no other subkey continues
// the first one with a zero byte.
func partSubkey(first string, part int) string {
	if part == 0 {
		return first
	}
	return first + "\x00" + string(binary.BigEndian.AppendUint32(nil, uint32(part)))
}

// isPart reports whether subkey is the given part of the event that begins at first. The test of the prefix only saves building a
// subkey for the following event.
func isPart(subkey, first string, part int) bool {
	return strings.HasPrefix(subkey, first) && subkey == partSubkey(first, part)
}

// appendSubkey appends the event's time, its rank, its order within the input, and its offset. The offset comes last,
// because those of a link differ between runs.
func appendSubkey(b []byte, event Event, rank int) []byte {
	r := event.Record
	b = binary.BigEndian.AppendUint64(b, uint64(event.Time))
	b = binary.BigEndian.AppendUint16(b, uint16(rank))

	var order link.Order
	if format.RekeyedHeader(r) != nil {
		order = link.OrderOf(r)
	}
	// The escaping and the terminator keep the offset from being compared with the rest of a longer order.
	for _, c := range order {
		b = append(b, c)
		if c == 0 {
			b = append(b, 0xff)
		}
	}
	return binary.BigEndian.AppendUint64(append(b, 0, 0), uint64(r.Offset))
}
