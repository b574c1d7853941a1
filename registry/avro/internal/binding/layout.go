package binding

import (
	"fmt"
	"reflect"
	"slices"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/avro/internal/wire"
)

// Package github.com/twmb/avro has no struct for a union. It therefore gets another schema, the layout, in which such a union is
// a record with a nullable field for each branch. If the union has a null, that record is nullable too:
//
//	schema: ["null", A, B]
//	layout: ["null", record{A: ["null", A], B: ["null", B]}]
//
// The layout of an untyped union differs too; see untyped.go.
//
// This file converts values between a schema and its layout. The layout never leaves the process.

// node is a part of the schema in one place of the Go type.
type node struct {
	schema, layout *schema.Type
	parts          []*node // for the results of schema.Parts

	unionStruct  reflect.Type // of a union that has one
	variants     []variant    // of any other union, for each branch of its layout
	withTypeHint *schema.Type // the hinted variant of an untyped record
}

// variant is a branch of a layout.
type variant struct {
	branch      int // its index in the schema, or noBranch
	hasTypeHint bool
}

// noBranch is the branch of the variant for a type hint that does not fit.
const noBranch = -1

// The branches of the layout's nullable types.
const (
	isNull = iota
	isSet
	nullableBranches
)

func (n *node) toLayout(out []byte, in *wire.Input) []byte {
	switch {
	case n.unionStruct != nil:
		return n.toUnionStruct(out, in)
	case n.schema.Kind == schema.Union:
		return n.toVariant(out, in)
	}
	return n.convertParts(out, in, (*node).toLayout)
}

// toVariant converts a union's value from the schema to the layout, the internal schema that the Avro library
// decodes. If the branch has a variant that has the record's name as a type hint, toVariant chooses that variant.
func (n *node) toVariant(out []byte, in *wire.Input) []byte {
	branch, ok := in.Index(len(n.parts))
	if !ok {
		return out
	}

	if hinted := slices.Index(n.variants, variant{branch, true}); hinted >= 0 {
		const onlySymbol = 0
		out = wire.AppendIndex(out, hinted)
		out = wire.AppendIndex(out, onlySymbol)
	} else {
		out = wire.AppendIndex(out, slices.Index(n.variants, variant{branch, false}))
	}
	return n.parts[branch].toLayout(out, in)
}

// toUnionStruct converts a union's value into a record with a nullable field for each branch, of which only
// the value's branch is set. The Avro library can decode that record into the union's Go struct.
func (n *node) toUnionStruct(out []byte, in *wire.Input) []byte {
	branch, ok := in.Index(len(n.parts))
	if !ok {
		return out
	}

	null := n.schema.NullBranch()
	if branch == null {
		return wire.AppendIndex(out, isNull)
	}
	if null >= 0 {
		out = wire.AppendIndex(out, isSet)
	}

	for i, part := range n.parts {
		switch i {
		case null: // it has no field
		case branch:
			out = part.toLayout(wire.AppendIndex(out, isSet), in)
		default:
			out = wire.AppendIndex(out, isNull)
		}
	}
	return out
}

func (n *node) fromLayout(out []byte, in *wire.Input) []byte {
	switch {
	case n.unionStruct != nil:
		return n.fromUnionStruct(out, in)
	case n.schema.Kind == schema.Union:
		return n.fromVariant(out, in)
	}
	return n.convertParts(out, in, (*node).fromLayout)
}

// fromVariant reverses toVariant: it restores the branch's index in the real schema, and drops the type hint that
// names the record. It fails if the type hint does not fit any record of the union.
func (n *node) fromVariant(out []byte, in *wire.Input) []byte {
	i, ok := in.Index(len(n.variants))
	if !ok {
		return out
	}

	v := n.variants[i]
	if v.branch == noBranch {
		in.Fail(fmt.Errorf("avro: a map has the key %q, but is no record of that full name in its union; declare the union as %s",
			typeHintKey, unionStructDeclaration(n.schema)))
		return out
	}
	if v.hasTypeHint {
		in.Long() // the type hint's symbol
	}
	return n.parts[v.branch].fromLayout(wire.AppendIndex(out, v.branch), in)
}

// fromUnionStruct reverses toUnionStruct. Exactly one field of the struct must be set, except that a struct
// with no field set stands for null if the union allows null.
func (n *node) fromUnionStruct(out []byte, in *wire.Input) []byte {
	null := n.schema.NullBranch()
	if null >= 0 && !readIsSet(in) {
		return wire.AppendIndex(out, null)
	}

	var set []string
	for i, part := range n.parts {
		if i != null && readIsSet(in) {
			set = append(set, part.schema.Label())
			out = part.fromLayout(wire.AppendIndex(out, i), in)
		}
	}

	switch {
	case len(set) == 0 && null >= 0:
		return wire.AppendIndex(out, null)
	case len(set) != 1:
		in.Fail(fmt.Errorf("avro: a %v has the branches %v, but a union has exactly one; set one of its fields", n.unionStruct, set))
	}
	return out
}

func readIsSet(in *wire.Input) bool {
	branch, ok := in.Index(nullableBranches)
	return ok && branch == isSet
}

// convertParts copies a value other than a union, and calls convert for its parts.
func (n *node) convertParts(out []byte, in *wire.Input, convert func(*node, []byte, *wire.Input) []byte) []byte {
	switch n.schema.Kind {
	case schema.Record:
		in.Record(len(n.parts), func(i int) { out = convert(n.parts[i], out, in) })
		return out
	case schema.Array, schema.Map:
		convertElement := func(out []byte, in *wire.Input) []byte { return convert(n.parts[0], out, in) }
		return in.ConvertElements(out, n.schema.Kind, convertElement)
	}
	return in.Copy(out, n.schema)
}
