package waiting

import (
	"strings"

	"github.com/kafkafence/persistence/internal/format"
)

// SourceRecord says which record a stored event was.
type SourceRecord struct {
	Topic             string
	Partition         int32
	Offset, Timestamp int64
}

// SourceRecordOf reads the start of an event's first entry. For any other data, the result is meaningless.
func SourceRecordOf(value []byte) SourceRecord {
	f := format.NewFields(value)
	var source SourceRecord
	source.Partition = int32(f.Int())
	source.Offset = f.Int()
	source.Timestamp = f.Int()
	f.Int() // the number of headers
	length := max(f.Int(), 0)
	source.Topic = string(f.Take(min(length, int64(len(f.Rest())))))
	return source
}

// OrderIn returns the link.Order in the subkey of a stored event. It is empty unless the event is from a link.
func OrderIn(subkey string) string {
	const rankBytes = 2
	escaped, _, _ := strings.Cut(subkey[min(len(subkey), timeBytes+rankBytes):], "\x00\x00")
	return strings.ReplaceAll(escaped, "\x00\xff", "\x00")
}
