package binding

import (
	"fmt"
	"reflect"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/avro/internal/wire"
)

// Package github.com/twmb/avro has no struct for a union. It therefore gets another schema, the layout, in which such a union is
// a record with a nullable field for each branch. If the union has a null, that record is nullable too:
//
//	schema: ["null", A, B]
//	layout: ["null", record{A: ["null", A], B: ["null", B]}]
//
// This file converts values between the two. The layout never leaves the process.

// node is a part of the schema in one place of the Go type.
type node struct {
	schema, layout *schema.Type
	parts          []*node      // for the results of schema.Parts; nil if the layout is the schema itself
	unionStruct    reflect.Type // set if the node is a union with a struct
}

func leaf(t *schema.Type) *node { return &node{schema: t, layout: t} }

// The branches of the layout's nullable types.
const (
	isNull = iota
	isSet
	nullableBranches
)

func (n *node) toLayout(out []byte, in *wire.Input) []byte {
	if n.unionStruct == nil {
		return n.convertParts(out, in, (*node).toLayout)
	}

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
	if n.unionStruct == nil {
		return n.convertParts(out, in, (*node).fromLayout)
	}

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

// convertParts copies a value whose own encoding is the same on both sides, and calls convert for its parts.
func (n *node) convertParts(out []byte, in *wire.Input, convert func(*node, []byte, *wire.Input) []byte) []byte {
	switch {
	case n.parts == nil:
		return in.Copy(out, n.schema)
	case n.schema.Kind == schema.Record:
		in.Record(len(n.parts), func(i int) { out = convert(n.parts[i], out, in) })
		return out
	case n.schema.Kind == schema.Union:
		branch, ok := in.Index(len(n.parts))
		if !ok {
			return out
		}
		return convert(n.parts[branch], wire.AppendIndex(out, branch), in)
	}

	convertElement := func(out []byte, in *wire.Input) []byte { return convert(n.parts[0], out, in) }
	return in.ConvertElements(out, n.schema.Kind, convertElement)
}
