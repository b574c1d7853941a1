// Package wire reads Avro's binary encoding, within limits that keep the work in proportion to the size of a value.
package wire

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
)

// The limits for one value. A null or an empty record takes no bytes, so a short value could stand for any number of them.
const (
	maxDepth           = 1000 // of records, arrays and maps
	maxEmptyParts      = 1 << 16
	emptyPartsForAByte = 4 // allowed on top of maxEmptyParts
)

var (
	errMalformed = errors.New("avro: the value is malformed")
	errTooDeep   = fmt.Errorf("avro: the value is nested more than %d levels deep", maxDepth)
	errTooMany   = errors.New("avro: the value is malformed, or has too many nulls and empty records for its size")
)

// Input is the unread part of a value. It keeps the first error, after which the results of its methods mean nothing.
type Input struct {
	data       []byte
	depth      int
	emptyParts int // how many more are allowed
	err        error
}

// Conversion reads one value, and appends it in another encoding.
type Conversion func(out []byte, in *Input) []byte

// Apply converts data into new memory. It fails if bytes follow the value.
func (c Conversion) Apply(data []byte) ([]byte, error) {
	const roomToGrow = 16
	in := newInput(data)
	out := c(make([]byte, 0, len(data)+roomToGrow), &in)
	return out, in.finish()
}

func newInput(data []byte) Input {
	return Input{data: data, emptyParts: maxEmptyParts + emptyPartsForAByte*len(data)}
}

func (in *Input) finish() error { return cmp.Or(in.err, CheckEnd(in.data)) }

// CheckEnd fails if any bytes are left after a value.
func CheckEnd(rest []byte) error {
	if len(rest) > 0 {
		return fmt.Errorf("avro: %d bytes follow the value", len(rest))
	}
	return nil
}

// Fail ends the reading, unless err is nil.
func (in *Input) Fail(err error) {
	if in.err == nil {
		in.err = err
	}
}

// Take returns the next bytes, which belong to the input.
func (in *Input) Take(size int64) []byte {
	if size < 0 || size > int64(len(in.data)) {
		in.Fail(errMalformed)
		return nil
	}

	taken := in.data[:size]
	in.data = in.data[size:]
	return taken
}

// Long reads an int or a long.
func (in *Input) Long() int64 {
	n, size := binary.Varint(in.data)
	if size <= 0 {
		in.Fail(errMalformed)
		return 0
	}

	in.data = in.data[size:]
	return n
}

// Bytes reads bytes or a string. The result belongs to the input.
func (in *Input) Bytes() []byte { return in.Take(in.Long()) }

// Index reads which of count branches or symbols a value has.
func (in *Input) Index(count int) (_ int, ok bool) {
	i := in.Long()
	if i < 0 || i >= int64(count) {
		in.Fail(errMalformed)
	}
	return int(i), in.err == nil
}

// Record calls read for each of a record's fields.
func (in *Input) Record(fields int, read func(i int)) {
	in.descend()
	for i := 0; i < fields && in.err == nil; i++ {
		before := len(in.data)
		read(i)
		in.countIfEmpty(before)
	}
	in.depth--
}

func (in *Input) descend() {
	in.depth++
	if in.depth > maxDepth {
		in.Fail(errTooDeep)
	}
}

// Blocks reads an array or a map. It calls begin with the length of each block, the last of which is empty, and read for each element.
func (in *Input) Blocks(begin func(length int64), read func()) {
	in.descend()
	for in.err == nil {
		length := in.Long()
		if length < 0 { // the block's size in bytes follows
			length = -length
			in.Long()
		}
		if length < 0 || length > int64(len(in.data)+in.emptyParts) {
			in.Fail(errTooMany)
		}

		begin(length)
		if length == 0 {
			break
		}
		for ; length > 0 && in.err == nil; length-- {
			before := len(in.data)
			read()
			in.countIfEmpty(before)
		}
	}
	in.depth--
}

// countIfEmpty follows a field or element, before which the input had that length.
func (in *Input) countIfEmpty(before int) {
	if len(in.data) < before {
		return
	}

	in.emptyParts--
	if in.emptyParts < 0 {
		in.Fail(errTooMany)
	}
}

// AppendIndex appends the index of a branch or symbol.
func AppendIndex(out []byte, i int) []byte { return binary.AppendVarint(out, int64(i)) }

// AppendBytes appends bytes or a string.
func AppendBytes(out, data []byte) []byte {
	return append(binary.AppendVarint(out, int64(len(data))), data...)
}
