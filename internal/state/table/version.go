package table

import (
	"bytes"
	"encoding/binary"
	"slices"
	"unsafe"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
)

// Version is a key's state at one time.
type Version struct {
	Value   []byte // nil if the key has no state
	Source  int64  // the source offset of the primary input
	Headers []byte // from format.AppendHeaders; nil without headers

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
	if len(headers) > 0 {
		v.Headers = format.AppendHeaders(nil, headers)
	}
	return v
}

// writersBytes is the usual size of a format.WritersHeader.
const writersBytes = 64

// Size returns about how many bytes the value and the headers have in the snapshot topic.
func (v *Version) Size() int {
	size := len(v.Value) + len(v.Headers)
	if v.Writer != 0 {
		size += writersBytes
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

// AllHeaders returns the headers that the version has in the snapshot topic. inputs has the names of the inputs in those headers.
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

	// OmitsValue is set before the read. It leaves out the key, and makes the value empty unless that is nil.
	OmitsValue bool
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

	both := make([]byte, len(key)+len(v.Value)) // saves an allocation
	c.Key = both[:copy(both, key):len(key)]
	if v.Value != nil {
		c.Value = both[len(key):]
		copy(c.Value, v.Value)
	}
}

// Row is the newest version of a key, in 48 bytes. The table's lock guards it.
type Row struct {
	data        []byte // the value, the headers, and the writer if there is one
	source      int64
	change      int64 // the number of the row's newest change; 0 if it has none
	valueLength int32 // format.NilLength for a tombstone
	writerInput uint8
	hasWriter   bool
	isSettled   bool
	isDropped   bool // the table no longer has the row
}

// addRow adds a row without a state, and returns it. A short key shares the row's allocation, so that a lookup finds both with one miss of
// the CPU's cache. rows may be nil, which adds the row nowhere.
func addRow(rows Rows, key []byte) *Row {
	var row *Row
	var space []byte
	switch n := len(key); {
	case n <= 16:
		both := new(rowWith[[16]byte])
		row, space = &both.Row, both.key[:]
	case n <= 32:
		both := new(rowWith[[32]byte])
		row, space = &both.Row, both.key[:]
	default:
		row, space = new(Row), make([]byte, n)
	}

	row.source = offsets.NoPosition
	row.valueLength = format.NilLength
	if rows != nil {
		rows[unsafe.String(unsafe.SliceData(space), copy(space, key))] = row
	}
	return row
}

type rowWith[Key any] struct {
	Row
	key Key
}

const writerLength = 8

// view fills v with the row's version, with which it then shares its bytes.
func (r *Row) view(v *Version) {
	*v = Version{Source: r.source, IsSettled: r.isSettled}

	rest := r.data
	if n := r.valueLength; n != format.NilLength {
		v.Value, rest = rest[:n:n], rest[n:]
	}
	if r.hasWriter {
		at := len(rest) - writerLength
		v.Writer = format.WriterID(binary.LittleEndian.Uint64(rest[at:]))
		v.WriterInput = r.writerInput
		rest = rest[:at]
	}
	if len(rest) > 0 {
		v.Headers = slices.Clip(rest)
	}
}

// size returns the Size of the row's version.
func (r *Row) size() int {
	if r.hasWriter {
		return len(r.data) - writerLength + writersBytes
	}
	return len(r.data)
}

// set copies v into the row. It overwrites the row's bytes if they are about the right size, so those must not be shared.
func (r *Row) set(v *Version) {
	r.source = v.Source
	r.isSettled = v.IsSettled
	r.hasWriter = v.Writer != 0
	r.writerInput = v.WriterInput
	r.valueLength = int32(len(v.Value))
	if v.Value == nil {
		r.valueLength = format.NilLength
	}

	n := len(v.Value) + len(v.Headers)
	if r.hasWriter {
		n += writerLength
	}
	const maxSpareBytes = 32
	if fits := r.data != nil && n <= cap(r.data) && cap(r.data) <= n+n/4+maxSpareBytes; !fits {
		r.data = slices.Grow([]byte{}, n)
	}

	r.data = append(r.data[:0], v.Value...)
	if v.Headers != nil {
		r.data = append(r.data, v.Headers...)
	}
	if r.hasWriter {
		r.data = binary.LittleEndian.AppendUint64(r.data, uint64(v.Writer))
	}
}
