package table

import (
	"bytes"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
)

// Version is a key's state at one time.
type Version struct {
	Value   []byte // nil if the key has no state
	Source  int64  // the source offset of the primary input
	Headers []byte // from format.AppendHeaders; nil without headers

	// Deadline is zero unless the version is a value of a named state that expires. Headers lacks those of format.AppendNamedHeaders.
	Deadline int64

	// Writer is zero unless a record of another key has written the version. It stands for the format.WritersHeader, which
	// Headers then lacks; see AllHeaders.
	Writer      format.WriterID
	WriterInput uint8

	// IsSettled says that the version has nothing that a later record must check or keep. A settled tombstone is
	// forgotten once it has committed.
	IsSettled bool
}

// Absent is the version of a key that has never been written.
var Absent = Version{Source: offsets.NoPosition, IsSettled: true}

// Stored returns the version of a snapshot in the log or in a local store. It retains value.
func Stored(value []byte, source int64, headers []kgo.RecordHeader) Version {
	v := Version{Value: value, Source: max(source, offsets.NoPosition)}
	headers, v.Deadline = format.CutNamedHeaders(headers)
	if len(headers) > 0 {
		v.Headers = format.AppendHeaders(nil, headers)
	}
	return v
}

// The usual sizes of the headers that Writer and Deadline stand for.
const (
	writersBytes  = 64
	deadlineBytes = 32
)

// Size returns about how many bytes the value and the headers have in the snapshot topic.
func (v *Version) Size() int {
	size := len(v.Value) + len(v.Headers)
	if v.Writer != 0 {
		size += writersBytes
	}
	if v.Deadline != 0 {
		size += deadlineBytes
	}
	return size
}

// OwnHeaders returns the headers without the one that Writer stands for. They share their bytes with v.
func (v *Version) OwnHeaders() []kgo.RecordHeader {
	if v.Headers == nil {
		return nil
	}
	fields := format.NewFields(v.Headers)
	return fields.Headers()
}

// AllHeaders is OwnHeaders with that header. inputs has the names of the inputs in those headers.
func (v *Version) AllHeaders(inputs []string) []kgo.RecordHeader {
	if v.Writer == 0 {
		return v.OwnHeaders()
	}
	return v.WithWriter(v.OwnHeaders(), inputs)
}

// WithWriter appends the header that v.Writer stands for to the version's own headers.
func (v *Version) WithWriter(headers []kgo.RecordHeader, inputs []string) []kgo.RecordHeader {
	// Records take effect in order, so the state contains all records before that of its writer.
	value := make([]byte, 0, writersBytes*len(inputs))
	for input, name := range inputs {
		w := format.Writers{Source: v.Source}
		if input > 0 {
			w.Source = format.SourceOf(headers, name)
		}
		w.CompletedPrefix = w.Source
		if input == int(v.WriterInput) {
			w.CompletedPrefix--
			w.Recent = []format.Writer{{ID: v.Writer, Offset: w.Source}}
		}
		value = format.AppendWriters(value, name, w)
	}
	return append(headers, kgo.RecordHeader{Key: format.WritersHeader, Value: value})
}

// Copy receives the result of a read, and owns its bytes.
type Copy struct {
	Key []byte
	Version

	// These are set before the read. OmitsValue also leaves out the key, and makes the value empty unless that is nil.
	OmitsKey, OmitsValue bool
}

// Fill copies a key and its version.
func (c *Copy) Fill(key []byte, v *Version) {
	c.Version = *v
	if v.Headers != nil {
		c.Headers = bytes.Clone(v.Headers)
	}

	if c.OmitsValue {
		if v.Value != nil {
			c.Value = []byte{}
		}
		return
	}

	if c.OmitsKey {
		key = nil
	}
	both := make([]byte, len(key)+len(v.Value)) // saves an allocation
	c.Key = both[:copy(both, key):len(key)]
	if v.Value != nil {
		c.Value = both[len(key):]
		copy(c.Value, v.Value)
	}
}
