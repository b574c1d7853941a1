package format

import (
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

// NeededTombstones locates and counts the tombstones whose events the committed offsets have not passed. Since and From are lower
// bounds. The zero value means that there are none.
type NeededTombstones struct {
	Since int64 // when the oldest was written, in Unix seconds
	From  int64 // its offset in the snapshot topic

	// Counts has one element for the primary input, and then one for each of Metadata.Secondary. It is nil in a commit without
	// the field "deleted".
	Counts []TombstoneCount
}

// TombstoneCount says how many tombstones a replay of one input needs.
type TombstoneCount struct {
	Offset int64 // where the replay begins
	Ahead  int64 // the deleted keys whose source offset is at least Offset
	Begun  int64 // the part of Ahead that a replay with the progress list needs; Unknown unless the commit has a complete list
}

// Exist reports whether there may be any.
func (t NeededTombstones) Exist() bool { return t.Since > 0 }

// String returns the value of the field "tombstones" in the commit metadata, such as "1796812800,42".
func (t NeededTombstones) String() string { return encodeNumbers(t.Since, t.From) }

// parseNeededTombstones reverses NeededTombstones.String. It returns the zero value for anything else.
func parseNeededTombstones(value string) NeededTombstones {
	since, from, _ := strings.Cut(value, ",")
	t := NeededTombstones{Since: parseOffset([]byte(since)), From: parseOffset([]byte(from))}
	if t.Since <= 0 || t.From < 0 {
		return NeededTombstones{}
	}
	return t
}

// DeletedHeader repeats the counts of a commit in its transaction's last snapshot, in case the group's offsets expire. Its value is
// that of the commit's field "deleted", followed by ";TOPIC" for each secondary input.
const DeletedHeader = "persistence.deleted"

// AppendDeleted adds a DeletedHeader, unless no tombstone is needed.
func AppendDeleted(hs []kgo.RecordHeader, counts []TombstoneCount, secondary []string) []kgo.RecordHeader {
	if !slices.ContainsFunc(counts, func(c TombstoneCount) bool { return c.Ahead > 0 }) {
		return hs
	}

	value := []byte(encodeTombstoneCounts(counts))
	for _, topic := range secondary {
		value = append(append(value, ';'), topic...)
	}
	return append(hs, kgo.RecordHeader{Key: DeletedHeader, Value: value})
}

// ParseDeleted returns the fields of the commit that the value of a DeletedHeader repeats. The age and the place of the tombstones
// are unknown, so both get their lowest values.
func ParseDeleted(value string) Metadata {
	parts := strings.Split(value, ";")
	return Metadata{Tombstones: NeededTombstones{Since: 1, Counts: parseTombstoneCounts(parts[0])}, Secondary: parts[1:]}
}

// encodeTombstoneCounts returns the value of the field "deleted": OFFSET:AHEAD or OFFSET:AHEAD:BEGUN for each input, separated by
// commas. The element of an input that needs no tombstone is empty.
func encodeTombstoneCounts(counts []TombstoneCount) string {
	b := make([]byte, 0, 128)
	for i, count := range counts {
		if i > 0 {
			b = append(b, ',')
		}
		if count.Ahead == 0 {
			continue
		}

		b = strconv.AppendInt(b, count.Offset, 10)
		b = strconv.AppendInt(append(b, ':'), count.Ahead, 10)
		if count.Begun != Unknown {
			b = strconv.AppendInt(append(b, ':'), count.Begun, 10)
		}
	}
	return string(b)
}

// parseTombstoneCounts reverses encodeTombstoneCounts. An empty or malformed element becomes the zero value.
func parseTombstoneCounts(value string) (counts []TombstoneCount) {
	for element := range strings.SplitSeq(value, ",") {
		offset, rest, _ := strings.Cut(element, ":")
		ahead, begun, _ := strings.Cut(rest, ":")

		count := TombstoneCount{Offset: parseOffset([]byte(offset)), Ahead: parseOffset([]byte(ahead)), Begun: parseOffset([]byte(begun))}
		if count.Offset < 0 || count.Ahead <= 0 {
			count = TombstoneCount{}
		}
		counts = append(counts, count)
	}
	return counts
}
