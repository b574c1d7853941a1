package format

import (
	"bytes"
	"encoding/binary"
	"hash/fnv"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

// MissingRows locates the records of a table's topic that a step could not decode, and that no later record has replaced.
type MissingRows struct {
	Count int
	// Ranges have the offsets of all such records, and may have others. They are ascending, and at most MaxMissingRanges.
	Ranges []OffsetRange
	// IsListed says that the snapshot topic has an entry for each of these offsets; see MissingRowKey. An owner that does not
	// keep those entries current drops this field.
	IsListed bool
	// MayReturn says that the next or the present owner may still apply some of the records, so the committed offset does not
	// show that the table is complete.
	MayReturn bool
}

// MemberHash returns the value of Metadata.Member for a member ID. That begins with the user's client ID, so it can be long and
// have any character.
func MemberHash(memberID string) string {
	hash := fnv.New64a()
	hash.Write([]byte(memberID))
	return strconv.FormatUint(hash.Sum64(), 36)
}

// MissingRowPrefix begins the keys of the empty key's collection "flow:missing", in generation 0.
const MissingRowPrefix = EntryPrefix + "\x00\x0cflow:missing\x00\x00\x00\x00\x00\x00\x00\x00"

// MissingRowKey returns the key of the entry that lists the offset of a missing row's record. Its value is empty.
func MissingRowKey(offset int64) []byte {
	return binary.BigEndian.AppendUint64([]byte(MissingRowPrefix), uint64(offset))
}

// ParseMissingRowKey reverses MissingRowKey. It returns false for any other key.
func ParseMissingRowKey(key []byte) (offset int64, ok bool) {
	subkey, hasPrefix := bytes.CutPrefix(key, []byte(MissingRowPrefix))
	if !hasPrefix || len(subkey) != 8 {
		return 0, false
	}
	return int64(binary.BigEndian.Uint64(subkey)), true
}

// MissingRowHeaders returns the headers of such an entry. Its tombstone has only the first.
func MissingRowHeaders() []kgo.RecordHeader {
	return []kgo.RecordHeader{KindEntry.Header(), {Key: FlowCodec, Value: []byte("entry flow:missing uint none/1")}}
}

// OffsetRange is the offsets from First to Last, both included.
type OffsetRange struct{ First, Last int64 }

// MaxMissingRanges keeps the commit metadata small.
const MaxMissingRanges = 32

// Covers reports whether an offset is in one of the ranges.
func (m MissingRows) Covers(offset int64) bool {
	for _, r := range m.Ranges {
		if offset <= r.Last {
			return offset >= r.First
		}
	}
	return false
}

// String returns the value of the field "missing" in the commit metadata, such as "3,17-18,40-40".
func (m MissingRows) String() string {
	b := strconv.AppendInt(nil, int64(m.Count), 10)
	for _, r := range m.Ranges {
		b = strconv.AppendInt(append(b, ','), r.First, 10)
		b = strconv.AppendInt(append(b, '-'), r.Last, 10)
	}
	return string(b)
}

// parseMissingRows reverses MissingRows.String. It returns the zero value for anything else.
func parseMissingRows(value string) MissingRows {
	fields := strings.Split(value, ",")
	m := MissingRows{Count: int(parseOffset([]byte(fields[0])))}
	if m.Count <= 0 || len(fields) < 2 {
		return MissingRows{}
	}

	previous := int64(-1)
	for _, field := range fields[1:] {
		first, last, _ := strings.Cut(field, "-")
		r := OffsetRange{parseOffset([]byte(first)), parseOffset([]byte(last))}
		if r.First <= previous || r.Last < r.First {
			return MissingRows{}
		}
		m.Ranges = append(m.Ranges, r)
		previous = r.Last
	}
	return m
}
