package table

import (
	"encoding/binary"
	"slices"
	"unsafe"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
)

// Row is the newest version of a key, in 48 bytes. The table's lock guards it.
type Row struct {
	data        []byte // the value and the headers; then the deadline and the writer, if there are any
	source      int64
	change      int64 // the number of the row's newest change; 0 if it has none
	valueLength int32 // format.NilLength for a tombstone
	hasDeadline bool
	hasWriter   bool
	isSettled   bool
	isDropped   bool // the table no longer has the row
}

// maxInlineData is the size up to which a row's first data shares the row's allocation. The space is lost if the data outgrows it.
const maxInlineData = 16

// addRow adds a row without a state, whose first version will be v, and returns it. rows may be nil, which adds the row nowhere.
//
// A short key and short data share the row's allocation. A lookup then finds all three with one miss of the CPU's cache.
func addRow(rows Rows, key []byte, v *Version) *Row {
	needed := len(key)
	if n := dataLength(v); n <= maxInlineData {
		needed += n
	}

	var row *Row
	var space []byte
	switch {
	case needed <= 16:
		row, space = newRowWith[[16]byte]()
	case needed <= 32:
		row, space = newRowWith[[32]byte]()
	case needed <= 48:
		row, space = newRowWith[[48]byte]()
	default:
		row, space = new(Row), slices.Grow([]byte{}, needed)
	}

	space = append(space, key...)
	row.data = space[len(key):]
	row.source = offsets.NoPosition
	row.valueLength = format.NilLength
	if rows != nil {
		rows[unsafe.String(unsafe.SliceData(space), len(key))] = row // the key's bytes never change
	}
	return row
}

// newRowWith returns a zero row, and an empty slice of the byte array that follows it.
func newRowWith[Array any]() (*Row, []byte) {
	both := new(struct {
		row   Row
		array Array
	})
	return &both.row, unsafe.Slice((*byte)(unsafe.Pointer(&both.array)), unsafe.Sizeof(both.array))[:0]
}

// maxCopiedData is the size up to which a row keeps its bytes for good, and a cut gets copies. A larger row shares its bytes with the cut
// instead, and gets new ones when it next changes.
const maxCopiedData = 256

// HasState reports whether the row is no tombstone. Call it only before Table.Load.
func (r *Row) HasState() bool { return r.valueLength != format.NilLength }

func (r *Row) isSmall() bool { return cap(r.data) <= maxCopiedData }

// dataLength returns the length of Row.data for a version.
func dataLength(v *Version) int {
	n := len(v.Value) + len(v.Headers)
	if v.Writer != 0 {
		n += writerLength
	}
	if v.Deadline != 0 {
		n += deadlineLength
	}
	return n
}

const (
	writerLength   = 9 // the input, and the ID
	deadlineLength = 8
)

// view fills v with the row's version, with which it then shares its bytes.
func (r *Row) view(v *Version) {
	*v = Version{Source: r.source, IsSettled: r.isSettled}

	rest := r.data
	if n := r.valueLength; n != format.NilLength {
		v.Value, rest = rest[:n:n], rest[n:]
	}
	if r.hasWriter {
		at := len(rest) - writerLength
		v.Writer = format.WriterID(binary.LittleEndian.Uint64(rest[at+1:]))
		v.WriterInput = rest[at]
		rest = rest[:at]
	}
	if r.hasDeadline {
		at := len(rest) - deadlineLength
		v.Deadline = int64(binary.LittleEndian.Uint64(rest[at:]))
		rest = rest[:at]
	}
	if len(rest) > 0 {
		v.Headers = slices.Clip(rest)
	}
}

// size returns the Size of the row's version.
func (r *Row) size() int {
	size := len(r.data)
	if r.hasWriter {
		size += writersBytes - writerLength
	}
	if r.hasDeadline {
		size += deadlineBytes - deadlineLength
	}
	return size
}

// set copies v into the row. It overwrites the row's bytes if they are about the right size, so those must not be shared.
func (r *Row) set(v *Version) {
	r.source = v.Source
	r.isSettled = v.IsSettled
	r.hasWriter = v.Writer != 0
	r.hasDeadline = v.Deadline != 0
	r.valueLength = int32(len(v.Value))
	if v.Value == nil {
		r.valueLength = format.NilLength
	}

	n := dataLength(v)
	const maxSpareBytes = 32
	if fits := r.data != nil && n <= cap(r.data) && cap(r.data) <= n+n/4+maxSpareBytes; !fits {
		r.data = slices.Grow([]byte{}, n)
	}

	r.data = append(r.data[:0], v.Value...)
	if v.Headers != nil {
		r.data = append(r.data, v.Headers...)
	}
	if r.hasDeadline {
		r.data = binary.LittleEndian.AppendUint64(r.data, uint64(v.Deadline))
	}
	if r.hasWriter {
		r.data = binary.LittleEndian.AppendUint64(append(r.data, v.WriterInput), uint64(v.Writer))
	}
}
