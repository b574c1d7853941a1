package binding

import (
	"reflect"
	"slices"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
)

// This file builds the layout for a value in an any, whose records are maps.
//
// Two records of a union can have the same fields. To keep them apart, a second layout has a hinted variant of each, whose map has the
// record's name under typeHintKey. Encoding takes the first of the branches that keep the most keys of a map. So the variants come first,
// and the next branch catches a map whose type hint does not fit:
//
//	schema: ["null", A, B]
//	layout: ["null", hinted A, hinted B, any hint, A, B]

// typeHintKey is the key that fastavro, and so Confluent's Python client, has for the same purpose. It is no valid name of a field.
const typeHintKey = "-type"

// bindUntyped returns the node for a type whose Go type says nothing about its parts.
func (b *binder) bindUntyped(t *schema.Type) *node {
	switch t.Kind {
	case schema.Record:
		return b.bindUntypedRecord(t)
	case schema.Union:
		return b.addHintedVariants(b.bindBranches(t, b.bindUntyped))
	case schema.Array, schema.Map:
		return container(t, b.bindUntyped(t.Element))
	}
	return &node{schema: t, layout: t}
}

// bindUntypedRecord returns the node for a record that is decoded into a map. The node also has a hinted
// variant, whose extra first field holds the record's name and so tells similar records in a union apart. The
// plain layout keeps the record's name, because a program may choose its branch with a map from that name
// to its value.
func (b *binder) bindUntypedRecord(record *schema.Type) *node {
	if n, isBound := b.bound[typePair{nil, record}]; isBound {
		return n
	}

	// A type with one symbol fails at once for the type hint of another record.
	hint := &schema.Type{Kind: schema.Enum, Name: b.newName("mark"), Symbols: []string{record.Name}}
	fields := append([]schema.Field{{Name: typeHintKey, Type: hint}}, record.Fields...)
	n := &node{
		schema:       record,
		layout:       &schema.Type{Kind: schema.Record, Name: record.Name, Fields: fields[1:]},
		withTypeHint: &schema.Type{Kind: schema.Record, Name: b.newName(record.Name), Fields: fields},
	}
	b.bound[typePair{nil, record}] = n

	for i, field := range record.Fields {
		part := b.bindUntyped(field.Type)
		n.layout.Fields[i].Type = part.layout // n.withTypeHint shares these fields
		n.parts = append(n.parts, part)
	}
	return n
}

// addHintedVariants adds a branch to the union's layout for each record, in which the record carries its name
// under typeHintKey. This keeps records with the same fields apart. The new branches come first, because encoding
// takes the first branch that keeps the most keys. They are followed by a branch that catches a wrong name.
func (b *binder) addHintedVariants(union *node) *node {
	alternatives := union.schema.Alternatives()
	hasKind := func(kind schema.Kind) bool {
		return slices.ContainsFunc(alternatives, func(branch *schema.Type) bool { return branch.Kind == kind })
	}
	if !b.addsTypeHints || len(alternatives) < 2 || !hasKind(schema.Record) {
		return union
	}
	b.hasTypeHints = true

	position := 0
	if union.schema.NullBranch() == 0 { // a leading null is the default of its field, so it stays in front
		position = 1
	}
	prepend := func(v variant, layout *schema.Type) {
		union.variants = slices.Insert(union.variants, position, v)
		union.layout.Branches = slices.Insert(union.layout.Branches, position, layout)
	}

	if !hasKind(schema.Map) { // a map may have any key
		anyHint := []schema.Field{{Name: typeHintKey, Type: &schema.Type{Kind: schema.String}}}
		prepend(variant{branch: noBranch, hasTypeHint: true}, &schema.Type{Kind: schema.Record, Name: b.newName("mark"), Fields: anyHint})
	}
	for i, part := range union.parts {
		if part.withTypeHint != nil {
			prepend(variant{branch: i, hasTypeHint: true}, part.withTypeHint)
		}
	}
	return union
}

func hasTypeHint(t *schema.Type) bool { return len(t.Fields) > 0 && t.Fields[0].Name == typeHintKey }

// maxSearchDepth is beyond what can be encoded. It ends the search of a value that contains itself.
const maxSearchDepth = 4000

// mayHaveTypeHint reports whether a value has a map with typeHintKey, or is too deep to tell.
func mayHaveTypeHint(v reflect.Value, depth int) bool {
	if depth > maxSearchDepth {
		return true
	}

	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		return mayHaveTypeHint(v.Elem(), depth+1)
	case reflect.Struct:
		for field, part := range v.Fields() {
			isEncoded := (field.IsExported() || field.Anonymous) && field.Tag.Get("avro") != "-"
			if isEncoded && mayHaveTypeHint(part, depth+1) {
				return true
			}
		}
	case reflect.Map, reflect.Slice, reflect.Array:
		if v.Kind() != reflect.Map && v.Type().Elem().Kind() == reflect.Uint8 {
			return false
		}
		for key, element := range v.Seq2() {
			isTypeHint := key.Kind() == reflect.String && key.String() == typeHintKey
			if isTypeHint || mayHaveTypeHint(element, depth+1) {
				return true
			}
		}
	}
	return false
}
