package format

import (
	"encoding/binary"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Fields reads the varints and byte strings of a stored value, in order. The byte strings share memory with the value.
//
// After a malformed field, nothing is left to read and each read returns a zero value, so one check at the end is enough.
type Fields struct {
	rest   []byte
	failed bool
}

func NewFields(value []byte) Fields { return Fields{rest: value} }

func (f *Fields) Rest() []byte { return f.rest }

func (f *Fields) HasMore() bool { return len(f.rest) > 0 }

// Failed reports whether a field was malformed.
func (f *Fields) Failed() bool { return f.failed }

// IsComplete reports whether the whole value has been read, and no field was malformed.
func (f *Fields) IsComplete() bool { return !f.failed && !f.HasMore() }

// Require marks the value as malformed unless isValid is true.
func (f *Fields) Require(isValid bool) {
	if !isValid {
		*f = Fields{failed: true}
	}
}

// Uint reads an unsigned varint.
func (f *Fields) Uint() uint64 {
	n, size := binary.Uvarint(f.rest)
	f.skipVarint(size)
	return n
}

// Int reads a signed varint.
func (f *Fields) Int() int64 {
	n, size := binary.Varint(f.rest)
	f.skipVarint(size)
	return n
}

// skipVarint takes a size from package binary, which is not positive if the varint is cut off or overflows.
func (f *Fields) skipVarint(size int) {
	f.rest = f.rest[max(size, 0):]
	f.Require(size > 0)
}

// Take reads n bytes. The result has no spare capacity, so appending to it cannot overwrite the next field.
func (f *Fields) Take(n int64) []byte {
	f.Require(n >= 0 && n <= int64(len(f.rest)))
	if f.failed {
		return nil
	}

	taken := f.rest[:n:n]
	f.rest = f.rest[n:]
	return taken
}

// AppendBytes appends a byte string after its length, which is an unsigned varint.
func AppendBytes[T string | []byte](b []byte, field T) []byte {
	return append(binary.AppendUvarint(b, uint64(len(field))), field...)
}

// Bytes reads a field that AppendBytes has written.
func (f *Fields) Bytes() []byte { return f.Take(int64(f.Uint())) }

// NilLength is the length that AppendNullable writes for nil, which Kafka distinguishes from an empty byte string.
const NilLength = -1

// AppendNullable appends a byte string after its length, which is a signed varint.
func AppendNullable(b, field []byte) []byte {
	if field == nil {
		return binary.AppendVarint(b, NilLength)
	}
	return append(binary.AppendVarint(b, int64(len(field))), field...)
}

// AppendNonNull appends a string in the encoding of AppendNullable.
func AppendNonNull(b []byte, field string) []byte {
	return append(binary.AppendVarint(b, int64(len(field))), field...)
}

// Nullable reads a field that AppendNullable or AppendNonNull has written.
func (f *Fields) Nullable() []byte {
	length := f.Int()
	if length == NilLength {
		return nil
	}
	return f.Take(length)
}

// AppendHeaders appends record headers after their number.
func AppendHeaders(b []byte, headers []kgo.RecordHeader) []byte {
	b = binary.AppendVarint(b, int64(len(headers)))
	for i := range headers {
		b = AppendNonNull(b, headers[i].Key)
		b = AppendNullable(b, headers[i].Value)
	}
	return b
}

// Headers reads a field that AppendHeaders has written. It returns nil if there are no headers.
func (f *Fields) Headers() (headers []kgo.RecordHeader) {
	for n := f.Int(); n > 0 && !f.Failed(); n-- {
		name := f.Nullable()
		headers = append(headers, kgo.RecordHeader{Key: string(name), Value: f.Nullable()})
	}
	return headers
}
