// Package binding encodes and decodes the values of one Go type under one schema. It leaves the work to github.com/twmb/avro, and
// adds what that lacks: a check that the type fits, and ways to keep the branch of a union. A union's struct has a field for each
// branch, and a record in a map can be marked with its name. A value whose branch would still be lost is refused.
package binding

import (
	"errors"
	"fmt"
	"reflect"

	"github.com/twmb/avro"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/avro/internal/wire"
)

// Binding is a codec for values in a schema's encoding. It is safe for concurrent use.
type Binding struct {
	goType reflect.Type
	codec  *avro.Schema

	// root is set if a union has a struct or marked variants. The codec then has the schema root.layout; see layout.go.
	root     *node
	hasMarks bool

	// branches is set if the Go type has any other type for a union of several branches besides null.
	branches *branchCheck
}

// New binds a type to a schema, which parsed also describes. It fails if the type cannot hold the schema's values or has a field that
// they would never set, unless isUnchecked is true.
func New(goType reflect.Type, t *schema.Type, parsed *avro.Schema, isUnchecked bool) (*Binding, error) {
	binder := binder{bound: map[use]*node{}}
	root := binder.bind(goType, t, goType.String())
	if binder.problem != nil && !isUnchecked {
		return nil, binder.problem
	}

	b := &Binding{goType: goType, codec: parsed, hasMarks: binder.hasMarks}
	if binder.hasUnionStruct || binder.hasMarks {
		codec, err := avro.Parse(root.layout.TextWithDefaults(), avro.WithLaxNames(nil))
		if err != nil {
			return nil, fmt.Errorf("%v has a union's struct within a field with a default; remove that field's tag option omitzero: %w", goType, err)
		}
		b.codec = codec
		b.root = root
		t = root.layout
	}

	b.branches = newBranchCheck(t, b.codec)
	return b, nil
}

// Append appends the encoding of a value of the Go type.
func (b *Binding) Append(prefix []byte, value any) ([]byte, error) {
	pointer := reflect.New(b.goType) // so that the methods with pointer receivers are found
	if value != nil {
		pointer.Elem().Set(reflect.ValueOf(value))
	}
	if b.root == nil {
		return b.codec.AppendEncode(prefix, pointer.Interface())
	}

	laidOut, err := b.codec.Encode(pointer.Interface())
	if err != nil {
		return nil, err
	}
	data, err := wire.Conversion(b.root.fromLayout).Apply(laidOut)
	return append(prefix, data...), err
}

// Decode returns a value of the Go type, which shares no memory with data. The error matches ErrLostBranch if the value is valid,
// but encoding it again would change the branch of a union.
func (b *Binding) Decode(data []byte) (any, error) {
	if b.root == nil {
		return b.decode(data)
	}

	// Only a value that needs marks gets them, because a program may not expect another key in its maps.
	value, err := b.convertAndDecode(b.root.toLayout, data)
	if b.hasMarks && errors.Is(err, ErrLostBranch) {
		if marked, err := b.convertAndDecode(b.root.toMarkedLayout, data); err == nil || errors.Is(err, ErrLostBranch) {
			return marked, err
		}
	}
	return value, err
}

func (b *Binding) convertAndDecode(convert wire.Conversion, data []byte) (any, error) {
	laidOut, err := convert.Apply(data)
	if err != nil {
		return nil, err
	}
	return b.decode(laidOut)
}

func (b *Binding) decode(data []byte) (any, error) {
	pointer := reflect.New(b.goType)
	rest, err := b.codec.Decode(data, pointer.Interface())
	if err != nil {
		return nil, err
	}
	if err := wire.CheckEnd(rest); err != nil {
		return nil, err
	}

	if b.branches != nil {
		if err := b.branches.check(data, pointer.Interface()); err != nil {
			return nil, err
		}
	}
	return pointer.Elem().Interface(), nil
}
