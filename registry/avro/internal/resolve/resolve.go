// Package resolve converts the values of a writer's schema to the encoding of a reader's.
//
// Avro's own resolution refuses a writer unless all its values fit, refuses another scale of a decimal, and ignores the units of
// times. This package converts scales and units, and fails only for a value that does not fit. It also finds the mismatches that
// Avro's rules accept in silence.
package resolve

import (
	"cmp"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/avro/internal/wire"
)

// Findings has the first finding of each kind about two schemas.
type Findings struct {
	Lost         string // what reading drops
	Incompatible error  // why some values cannot be read as they are
	Renamed      error  // a record loses one field and gains another
	Misspelled   error  // a record loses one field and gains another with a nearly equal name
}

// Refusal returns why a program must not change its own schema in this way.
func (f Findings) Refusal() error { return cmp.Or(f.Renamed, f.Incompatible) }

// Resolution converts the values of one writer. It is safe for concurrent use.
type Resolution struct {
	Findings
	convert wire.Conversion // nil if both schemas encode a value alike
	checked *schema.Type    // if it is set, a value that is not converted is checked against it
}

// New compares two schemas, in time proportional to their size. The defaults of the reader must be valid.
func New(writer, reader *schema.Type) *Resolution { return new(planner).resolve(writer, reader) }

// Convert returns a value in the reader's encoding, which may be data itself. The result is safe to pass to a decoder.
func (r *Resolution) Convert(data []byte) ([]byte, error) {
	switch {
	case r.convert != nil:
		return r.convert.Apply(data)
	case r.checked != nil:
		return data, wire.Check(r.checked, data)
	}
	return data, nil
}
