package binding

import (
	"encoding"
	"fmt"
	"maps"
	"reflect"
	"slices"

	"github.com/twmb/avro"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
)

// This file walks a Go type and a schema together. It checks that they fit, and builds the nodes that layout.go converts.

// typePair is a part of the schema with the Go type that it has in some place.
type typePair struct {
	goType reflect.Type
	schema *schema.Type
}

type binder struct {
	addsTypeHints bool               // see untyped.go
	bound         map[typePair]*node // of records, which can be used many times and within themselves
	names         int                // how many have been generated
	defaults      []fieldDefault

	// These are the results.
	root           *node
	goTypes        map[*schema.Type]reflect.Type
	problem        error // the first one; the walk goes on, because a codec may be unchecked
	hasUnionStruct bool
	hasTypeHints   bool
}

// fieldDefault is a field of a struct's layout that has a default.
type fieldDefault struct {
	field     *schema.Field
	path      string
	omitsZero bool
}

func bindAll(goType reflect.Type, t *schema.Type, addsTypeHints bool) *binder {
	b := &binder{addsTypeHints: addsTypeHints, bound: map[typePair]*node{}, goTypes: map[*schema.Type]reflect.Type{}}
	b.root = b.bind(goType, t, goType.String())
	if b.hasUnionStruct {
		b.dropUnsuitableDefaults()
	}
	return b
}

// dropUnsuitableDefaults removes the defaults that would be invalid in the layout of a union's struct. Encoding a struct uses a
// default only in place of an omitted zero.
func (b *binder) dropUnsuitableDefaults() {
	for _, d := range b.defaults {
		value := string(d.field.Default)
		isEmpty := value == "null" || (d.field.Type.Element != nil && (value == "[]" || value == "{}"))
		if isEmpty || !d.field.Type.Contains(isUnionStructLayout) {
			continue
		}

		d.field.Default = nil
		if d.omitsZero {
			b.failf("%s has a union's struct, so it cannot stand for its default; remove the tag option omitzero", d.path)
		}
	}
}

func (b *binder) failf(format string, args ...any) {
	if b.problem == nil {
		b.problem = fmt.Errorf(format, args...)
	}
}

// newName returns a name for a record of the layout. A valid Avro name has no "#".
func (b *binder) newName(base string) string {
	b.names++
	return fmt.Sprint(base, "#", b.names)
}

// bind returns the node for a Go type in one place. path names that place in messages.
func (b *binder) bind(goType reflect.Type, t *schema.Type, path string) *node {
	if t.Kind == schema.Union {
		return b.bindUnion(goType, t, path, canBeNil(goType))
	}

	goType = indirect(goType)
	b.goTypes[t] = goType

	kind := goType.Kind()
	acceptsElements := (t.Kind == schema.Array && (kind == reflect.Slice || kind == reflect.Array)) || (t.Kind == schema.Map && kind == reflect.Map)
	acceptsAnyRecord := kind == reflect.Interface || kind == reflect.Map || kind == reflect.Slice

	switch {
	case t.Kind == schema.Record && kind == reflect.Struct:
		return b.bindRecord(goType, t, path)
	case acceptsElements:
		return container(t, b.bind(goType.Elem(), t.Element, path+"[]"))
	case t.Kind == schema.Record && !acceptsAnyRecord, refusesZero(goType, t):
		b.failf("%s is a %v, which cannot hold an Avro %s; change one of them", path, goType, t.Kind)
	}
	return b.bindUntyped(t)
}

func container(t *schema.Type, element *node) *node {
	return &node{schema: t, layout: &schema.Type{Kind: t.Kind, Element: element.layout}, parts: []*node{element}}
}

// bindRecord matches the fields of a struct with the fields of a record, and reports a field that only one of
// them has. It registers the node before it binds the fields, because a record can contain itself.
func (b *binder) bindRecord(goType reflect.Type, record *schema.Type, path string) *node {
	if n, isBound := b.bound[typePair{goType, record}]; isBound {
		return n
	}
	n := &node{schema: record, layout: &schema.Type{Kind: schema.Record, Name: b.newName(record.Name)}}
	b.bound[typePair{goType, record}] = n
	n.layout.Fields = slices.Clone(record.Fields)

	unused := fieldsOf(goType)
	for i, field := range record.Fields {
		goField, isFound := unused[field.Name]
		delete(unused, field.Name)

		var part *node
		if isFound {
			part = b.bindField(goField, field.Type, path+"."+goField.Name)
		} else {
			part = b.bindUntyped(field.Type)
			b.failf("%s lacks the schema's field %q; tag a field with `avro:%[2]q`, or remove it from the schema", path, field.Name)
		}

		n.layout.Fields[i].Type = part.layout
		n.parts = append(n.parts, part)
		if field.Default != nil {
			b.defaults = append(b.defaults, fieldDefault{&n.layout.Fields[i], path + "." + goField.Name, hasOption(goField, "omitzero")})
		}
	}

	if names := slices.Sorted(maps.Keys(unused)); len(names) > 0 {
		b.failf("the schema has no field %q, so %s.%s would stay zero; add it to the schema, or tag it with `avro:\"-\"`",
			names[0], path, unused[names[0]].Name)
	}
	return n
}

func (b *binder) bindField(goField reflect.StructField, t *schema.Type, path string) *node {
	if t.Kind == schema.Union && hasOption(goField, "omitzero") {
		return b.bindUnion(goField.Type, t, path, true)
	}
	return b.bind(goField.Type, t, path)
}

// bindUnion returns the node for a Go type that holds a union, and reports a type that cannot hold it.
// acceptsNull says whether the Go type has a value that stands for null.
func (b *binder) bindUnion(goType reflect.Type, union *schema.Type, path string, acceptsNull bool) *node {
	if isUnionStruct(indirect(goType), union) {
		return b.bindUnionStruct(indirect(goType), union, path)
	}

	if union.NullBranch() >= 0 && !acceptsNull {
		b.failf("%s can be null, which would become a zero; make it a *%v, or add the tag option omitzero", path, goType)
	}

	switch kind := indirect(goType).Kind(); {
	case len(union.Alternatives()) == 1:
		return b.bindBranches(union, func(branch *schema.Type) *node { return b.bind(goType, branch, path) })
	case kind == reflect.Interface, kind == reflect.Map:
		return b.bindUntyped(union)
	case fitsNoBranch(indirect(goType), union):
		b.failf("%s is a %v, which can hold no branch of its union; declare it as %s", path, goType, unionStructDeclaration(union))
	}

	// Decoding fails for a branch that does not fit, and ambiguity.go finds a type that fits several.
	return b.bindBranches(union, b.bindUntyped)
}

// bindBranches returns the node for a union whose layout has the same branches.
func (b *binder) bindBranches(union *schema.Type, bind func(branch *schema.Type) *node) *node {
	n := &node{schema: union, layout: &schema.Type{Kind: schema.Union}}
	for i, branch := range union.Branches {
		part := bind(branch)
		n.parts = append(n.parts, part)
		n.variants = append(n.variants, variant{branch: i})
		n.layout.Branches = append(n.layout.Branches, part.layout)
	}
	return n
}

// refusesZero reports whether decoding a zero or empty value shows that a type is wrong.
func refusesZero(goType reflect.Type, t *schema.Type) bool {
	switch t.Kind {
	case schema.Null, schema.Fixed, schema.Record:
		return false
	case schema.String, schema.Bytes, schema.Enum:
		parsesText := reflect.PointerTo(goType).Implements(reflect.TypeFor[encoding.TextUnmarshaler]())
		if parsesText || t.Logical != "" || goType.Kind() == reflect.Array { // these may refuse only the empty value
			return false
		}
	case schema.Array, schema.Map:
		t = &schema.Type{Kind: t.Kind, Element: &schema.Type{Kind: schema.Null}} // an empty one has no elements to describe
	}

	codec, err := avro.Parse(t.Text(), avro.WithLaxNames(nil))
	if err != nil {
		return false
	}
	_, err = codec.Decode(make([]byte, 8), reflect.New(goType).Interface())
	return err != nil
}
