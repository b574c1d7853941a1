package misread

import (
	"bytes"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"unicode"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file describes the types into which documents are decoded.

// typeNode describes a type without its pointers. A type that decodes itself has neither fields nor elements. Only typeGraph.add
// writes a node, so a finished graph needs no lock.
type typeNode struct {
	typ  reflect.Type
	name string // for messages and subjects, as in "main.Order"; an unnamed type has the label of the field that declares it

	elem       *typeNode // the elements of a slice, array or map; otherwise nil
	fields     []field   // the fields of a struct that JSON is decoded into
	unexported []field   // the fields that JSON skips, which can explain why a member is not read
}

// field is a field of a struct.
type field struct {
	jsontype.Field
	node       *typeNode // describes the field's type; nil in typeNode.unexported
	label      string    // the subject of its observations, as in "main.Order.Amount"
	spelling   string    // the letters and digits of its JSON name, in lower case
	isOptional bool      // its declaration shows that documents may lack it
}

func nodeOf(t reflect.Type) *typeNode { return typeGraph{}.add(t, "value") }

// typeGraph ends the recursion of a type that contains itself.
type typeGraph map[reflect.Type]*typeNode

// add returns the node of a type, and adds those of the types within it. name is used if the type has none of its own.
func (g typeGraph) add(t reflect.Type, name string) *typeNode {
	// JSON is decoded through pointers. A named one is not followed, because it can point to itself.
	if t.Kind() == reflect.Pointer && t.Name() == "" {
		return g.add(t.Elem(), name)
	}
	if n := g[t]; n != nil {
		return n
	}

	n := &typeNode{typ: t, name: name}
	g[t] = n // before its elements and fields, which may lead back to it
	if t.Name() != "" {
		n.name = t.String()
	}

	// A type that decodes itself can read any members, so its fields say nothing about a document.
	if jsontype.CallsUnmarshaler(reflect.PointerTo(t)) {
		return n
	}

	switch t.Kind() {
	case reflect.Slice, reflect.Array, reflect.Map:
		n.elem = g.add(t.Elem(), n.name)
	case reflect.Struct:
		g.addFields(n)
	}
	return n
}

// addFields adds the fields that JSON reads, and apart from them the unexported ones, which can explain a member that is not read.
func (g typeGraph) addFields(n *typeNode) {
	describe := func(f jsontype.Field) field {
		return field{Field: f, label: n.name + "." + f.Name, spelling: spellingOf(f.JSONName), isOptional: isOptional(f)}
	}

	all := jsontype.Flatten(n.typ, jsontype.IsExcluded)
	for _, f := range all {
		if f.Role == jsontype.Dropped {
			n.unexported = append(n.unexported, describe(f))
		}
	}

	read, _ := jsontype.Resolve(all)
	for _, f := range read {
		described := describe(f)
		described.node = g.add(f.Type, described.label)
		n.fields = append(n.fields, described)
	}
}

// isOptional reports whether a field's declaration shows that documents may lack it.
func isOptional(f jsontype.Field) bool {
	kind := f.Type.Kind()
	return kind == reflect.Pointer || kind == reflect.Interface || f.BehindPointer || hasOption(f, "omitempty") || hasOption(f, "omitzero")
}

func hasOption(f jsontype.Field, option string) bool {
	return slices.Contains(jsontype.TagOf(f.StructField).Options, option)
}

// spellingOf returns what the spellings of a name have in common: its letters and digits, in lower case.
func spellingOf(name string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsLetter(r) || unicode.IsDigit(r) {
			return unicode.ToLower(r)
		}
		return -1
	}, name)
}

func (n *typeNode) isStruct() bool { return len(n.fields)+len(n.unexported) > 0 }

func (n *typeNode) hasRequiredField() bool {
	return slices.ContainsFunc(n.fields, func(f field) bool { return !f.isOptional })
}

// fieldFor returns the field into which a member is decoded, or nil.
func (n *typeNode) fieldFor(member string) *field { return bestMatch(n.fields, member) }

func bestMatch(fields []field, member string) *field {
	if i, _ := jsontype.BestMatch(fields, func(f *field) string { return f.JSONName }, member); i >= 0 {
		return &fields[i]
	}
	return nil
}

// isDeletedRow reports whether a struct has the mark with which Debezium passes on the earlier row of a deletion.
func (n *typeNode) isDeletedRow(v reflect.Value) bool {
	return slices.ContainsFunc(n.fields, func(f field) bool {
		part, _ := v.FieldByIndexErr(f.Index)
		return f.isCalled("deleted") && isTrue(part)
	})
}

// object is a JSON object in a result of parse.
type object = map[string]any

// parse returns the first JSON value in data, or nil if there is none.
func parse(data []byte) (document any) {
	decoder := json.NewDecoder(bytes.NewReader(bytes.TrimPrefix(data, []byte("\ufeff"))))
	decoder.UseNumber()
	_ = decoder.Decode(&document) // the source's own decoder reports the error
	return document
}
