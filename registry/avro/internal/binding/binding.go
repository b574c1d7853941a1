// Package binding encodes and decodes the values of one Go type under one schema. It leaves the work to github.com/twmb/avro, and
// adds what that lacks: a check that the type fits, and ways to keep the branch of a union. A union's struct has a field for each
// branch, and a record in a map can have a type hint, which is its name. A type that would still lose the branch is not written.
package binding

import (
	"reflect"

	"github.com/twmb/avro"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/avro/internal/wire"
	"github.com/kafkafence/persistence/registry/internal/serde"
)

// Binding is a codec for values in a schema's encoding. It is safe for concurrent use.
type Binding struct {
	goType        reflect.Type
	goTypes       map[*schema.Type]reflect.Type
	plain         *codec
	withTypeHints *codec // for the values that have or need type hints; nil if none can
	ambiguities   []ambiguity
}

// New binds a type to a schema, which parsed also describes. It fails if the type cannot hold the schema's values or has a field that
// they would never set, unless isUnchecked is true.
func New(goType reflect.Type, t *schema.Type, parsed *avro.Schema, isUnchecked bool) (_ *Binding, err error) {
	plain := bindAll(goType, t, false)
	if plain.problem != nil && !isUnchecked {
		return nil, plain.problem
	}

	b := &Binding{goType: goType, goTypes: plain.goTypes, plain: &codec{avro: parsed, branches: newBranchCheck(t, parsed)}}
	b.ambiguities = findAmbiguities(goType, t)
	if plain.hasUnionStruct {
		b.plain, err = newLayoutCodec(plain.root)
		if err != nil {
			return nil, err
		}
	}

	if hinted := bindAll(goType, t, true); hinted.hasTypeHints {
		b.withTypeHints, err = newLayoutCodec(hinted.root)
	}
	return b, err
}

// GoTypes returns the Go type, without pointers, of each part of the schema that has its own. The result must not be modified.
func (b *Binding) GoTypes() map[*schema.Type]reflect.Type { return b.goTypes }

// CheckUse fails if the Go type fits several branches of a union, and the choice between them matters for a use.
func (b *Binding) CheckUse(use serde.Use) error {
	for _, a := range b.ambiguities {
		if a.harms&use != 0 {
			return serde.Setupf("%s fits several branches of an Avro union, so it could be written as the wrong branch; declare the union as %s",
				a.path, unionStructDeclaration(a.union))
		}
	}
	return nil
}

// Append appends the encoding of a value of the Go type. The caller must have called CheckUse.
func (b *Binding) Append(prefix []byte, value any) ([]byte, error) {
	pointer := reflect.New(b.goType) // so that the methods with pointer receivers are found
	if value != nil {
		pointer.Elem().Set(reflect.ValueOf(value))
	}

	if b.withTypeHints != nil && mayHaveTypeHint(pointer, 0) {
		return b.withTypeHints.append(prefix, pointer.Interface())
	}
	return b.plain.append(prefix, pointer.Interface())
}

// Decode returns a value of the Go type, which shares no memory with data. If encoding the value again would change the branch of
// a union, Decode tries to prevent that with type hints: a record that is decoded into a map gets its name under the key "-type".
// A key that still loses a named branch is refused, because a Deposit and a Withdrawal would become one key.
func (b *Binding) Decode(data []byte, isKey bool) (any, error) {
	value, err := b.plain.decode(data, b.goType)
	if err != nil {
		return nil, err
	}
	if b.withTypeHints == nil && !isKey {
		return value.Elem().Interface(), nil
	}

	// Only a value that needs type hints gets them, because a program may not expect another key in its maps.
	lost := b.plain.checkBranches(data, value)
	if lost != nil && b.withTypeHints != nil {
		if hinted, err := b.withTypeHints.decode(data, b.goType); err == nil { // otherwise the Go type has no room for a type hint
			value = hinted
			lost = b.withTypeHints.checkBranches(data, value)
		}
	}

	if isKey && lost != nil {
		return nil, lost
	}
	return value.Elem().Interface(), nil
}

// codec applies either the schema itself, or one of its layouts.
type codec struct {
	avro     *avro.Schema
	root     *node        // nil for the schema itself
	branches *branchCheck // nil if no named branch can be lost
}

func newLayoutCodec(root *node) (*codec, error) {
	parsed, err := avro.Parse(root.layout.TextWithDefaults(), avro.WithLaxNames(nil))
	if err != nil {
		return nil, err
	}
	return &codec{avro: parsed, root: root, branches: newBranchCheck(root.layout, parsed)}, nil
}

// append appends the encoding of *pointer to prefix. If c.root is set, the Avro library encodes with an
// internal variant of the schema (see layout.go), so the bytes are converted to the real schema afterward.
func (c *codec) append(prefix []byte, pointer any) ([]byte, error) {
	if c.root == nil {
		data, err := c.avro.AppendEncode(prefix, pointer)
		return data, withoutValue(err)
	}

	laidOut, err := c.avro.Encode(pointer)
	if err != nil {
		return nil, withoutValue(err)
	}
	data, err := wire.Conversion(c.root.fromLayout).Apply(laidOut)
	return append(prefix, data...), err
}

// toLayout converts data to the internal variant of the schema (see layout.go), if the codec has one.
func (c *codec) toLayout(data []byte) ([]byte, error) {
	if c.root == nil {
		return data, nil
	}
	return wire.Conversion(c.root.toLayout).Apply(data)
}

// decode decodes all of data, and returns a pointer to the new value of goType.
func (c *codec) decode(data []byte, goType reflect.Type) (pointer reflect.Value, _ error) {
	data, err := c.toLayout(data)
	if err != nil {
		return pointer, err
	}

	pointer = reflect.New(goType)
	rest, err := c.avro.Decode(data, pointer.Interface())
	if err != nil {
		return pointer, withoutValue(err)
	}
	return pointer, wire.CheckEnd(rest)
}

// checkBranches fails if encoding the result of decode again would change a named branch of a union.
func (c *codec) checkBranches(data []byte, decoded reflect.Value) error {
	if c.branches == nil {
		return nil
	}
	data, _ = c.toLayout(data) // decode has converted it before
	return c.branches.check(data, decoded)
}
