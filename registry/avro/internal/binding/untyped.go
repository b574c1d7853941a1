package binding

import (
	"slices"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
)

// This file builds the layout for a value in an any, whose records are maps.
//
// Two records of a union can have the same fields. To keep them apart, the layout has a marked variant of each, whose map has the
// record's name under markKey. The variants come first, because encoding takes the first branch that accepts a map:
//
//	schema: ["null", A, B]
//	layout: ["null", marked A, marked B, A, B]

// markKey is the key that fastavro, and so Confluent's Python client, has for the same purpose. It is no valid name of a field.
const markKey = "-type"

// bindUntyped returns the node for a type whose Go type says nothing about its parts.
func (b *binder) bindUntyped(t *schema.Type) *node {
	switch t.Kind {
	case schema.Record:
		return b.bindUntypedRecord(t)
	case schema.Union:
		return b.addMarkedVariants(b.bindBranches(t, b.bindUntyped))
	case schema.Array, schema.Map:
		return container(t, b.bindUntyped(t.Element))
	}
	return &node{schema: t, layout: t}
}

// bindUntypedRecord keeps the record's name, because a program may choose its branch with a map from that name to its value.
func (b *binder) bindUntypedRecord(record *schema.Type) *node {
	if n, isBound := b.bound[use{nil, record}]; isBound {
		return n
	}

	// A type with one symbol fails at once for the mark of another record.
	mark := &schema.Type{Kind: schema.Enum, Name: b.newName("mark"), Symbols: []string{record.Name}}
	fields := append([]schema.Field{{Name: markKey, Type: mark}}, record.Fields...)
	n := &node{
		schema: record,
		layout: &schema.Type{Kind: schema.Record, Name: record.Name, Fields: fields[1:]},
		marked: &schema.Type{Kind: schema.Record, Name: b.newName(record.Name), Fields: fields},
	}
	b.bound[use{nil, record}] = n

	for i, field := range record.Fields {
		part := b.bindUntyped(field.Type)
		n.layout.Fields[i].Type = part.layout // n.marked shares these fields
		n.parts = append(n.parts, part)
	}
	return n
}

func (b *binder) addMarkedVariants(union *node) *node {
	if len(union.schema.Alternatives()) < 2 {
		return union
	}

	position := 0
	if union.schema.NullBranch() == 0 { // a leading null is the default of its field, so it stays in front
		position = 1
	}
	for i, part := range union.parts {
		if part.marked == nil {
			continue
		}
		b.hasMarks = true
		union.variants = slices.Insert(union.variants, position, variant{branch: i, isMarked: true})
		union.layout.Branches = slices.Insert(union.layout.Branches, position, part.marked)
	}
	return union
}

func isMarked(t *schema.Type) bool { return len(t.Fields) > 0 && t.Fields[0].Name == markKey }
