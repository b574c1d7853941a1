package exactjson

import (
	"bytes"
	"encoding/json"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/kafkafence/persistence/internal/values/jsontype"
	"github.com/kafkafence/persistence/internal/values/quickjson"
)

// This file finds out, once for each type, how encoding/json treats it.

var (
	timeType   = reflect.TypeFor[time.Time]()
	numberType = reflect.TypeFor[json.Number]()
	rawType    = reflect.TypeFor[json.RawMessage]()
)

// node describes a type. It is immutable once nodeOf has returned it.
type node struct {
	Type reflect.Type
	kind reflect.Kind // Type.Kind()

	marshals        bool // encoding/json calls a method to encode any value of the type
	pointerMarshals bool // encoding/json calls a method to encode an addressable value
	unmarshals      bool // encoding/json calls a method to decode a value
	embedsMarshaler bool // an embedded field has a marshal method, which may be promoted to the type

	key  *node // a map's key; nil for other kinds
	elem *node // the element of a map, pointer, slice or array; nil for other kinds

	// Only a struct has these.
	fields       []field        // those that JSON has, including promoted ones
	byName       map[string]int // indexes in fields, by the name in JSON
	ambiguous    []field        // dropped, because they have the same name at the same depth
	isOpaque     bool           // a struct with only unexported fields
	formerNames  []formerName   // the members that only Go 1.26 wrote
	hasNewOption bool           // a field has a tag option that Go 1.26 ignored

	// These depend on the parts of the type, so nodeOf sets them once all nodes exist.
	isPlain        bool // every value survives, apart from invalid UTF-8 and omitted fields
	hasRaw         bool // the type is or contains a json.RawMessage
	hasInterface   bool // the type is or contains an interface
	differsInGo126 bool // Go 1.26 stored a part differently

	// Only the results of nodeOf have these.
	quick   *quickjson.Codec // the fast path; nil if package quickjson does not support the type
	targets *sync.Pool       // pointers to zero values, to decode into
}

// Kind saves the scanner a dynamic call.
func (n *node) Kind() reflect.Kind { return n.kind }

// field is a member of a struct's JSON object.
type field struct {
	*node
	name  string // in JSON
	index []int  // for reflect.Value.FieldByIndex
	isKey bool

	hasEmbedOption bool // its members are written in its place
	isStrict       bool // it reads only its exact name
}

var nodes sync.Map // by reflect.Type

// nodeOf returns the description of a type, which it builds at the first call.
func nodeOf(t reflect.Type) *node {
	if n, ok := nodes.Load(t); ok {
		return n.(*node)
	}

	all := graph{}
	root := all.add(t)
	for _, n := range all {
		n.isPlain = !n.needsChecks(map[*node]bool{})
		n.hasRaw = n.contains(func(part *node) bool { return part.Type == rawType }, map[*node]bool{})
		n.hasInterface = n.contains(func(part *node) bool { return part.Kind() == reflect.Interface }, map[*node]bool{})
		n.differsInGo126 = n.contains(func(part *node) bool { return part.hasMarshalerUnknownToGo126() || part.hasTagUnknownToGo126() }, map[*node]bool{})
	}

	root.quick = quickjson.For(t)
	root.targets = &sync.Pool{New: func() any { return reflect.New(t).Interface() }}
	nodes.Store(t, root)
	return root
}

// graph has the nodes of a type and of its parts while they are built. It ends the recursion of a type that contains itself.
type graph map[reflect.Type]*node

// add returns the node that describes t, and builds it and the nodes of its parts if g lacks them. A node
// enters g before its parts, so that a type may contain itself.
func (g graph) add(t reflect.Type) *node {
	if n := g[t]; n != nil {
		return n
	}
	n := &node{Type: t, kind: t.Kind()}
	g[t] = n

	// A json.Number has methods, but they keep every value.
	if t.Kind() != reflect.Pointer && t.Kind() != reflect.Interface && t != numberType {
		pointer := reflect.PointerTo(t)
		n.marshals = jsontype.CallsMarshaler(t)
		n.pointerMarshals = jsontype.CallsMarshaler(pointer)
		n.unmarshals = jsontype.CallsUnmarshaler(pointer)
	}

	switch t.Kind() {
	case reflect.Map:
		n.key = g.add(t.Key())
		n.elem = g.add(t.Elem())
	case reflect.Pointer, reflect.Slice, reflect.Array:
		n.elem = g.add(t.Elem())
	case reflect.Struct:
		g.addFields(n)
	}
	return n
}

// addFields completes the node of a struct.
func (g graph) addFields(n *node) {
	written, ambiguous := jsontype.Resolve(jsontype.Flatten(n.Type, isOmitted))
	n.byName = make(map[string]int)
	for i, f := range written {
		n.fields = append(n.fields, g.newField(f))
		n.byName[f.JSONName] = i
		n.formerNames = append(n.formerNames, formerNamesOf(f)...)
		n.hasNewOption = n.hasNewOption || hasOptionUnknownToGo126(f)
	}
	n.formerNames = slices.DeleteFunc(n.formerNames, n.isMember)
	for _, f := range ambiguous {
		n.ambiguous = append(n.ambiguous, g.newField(f))
	}

	members := slices.Concat(n.fields, n.ambiguous)
	for f := range n.Type.Fields() {
		if isEmbeddedMarshaler(f) {
			n.embedsMarshaler = true
		}
		isDropped := !isOmitted(f) && !jsontype.IsVisible(f)
		if isDropped && len(members) == 0 {
			n.isOpaque = true
		}
	}
}

func (g graph) newField(f jsontype.Field) field {
	options := jsontype.TagOf(f.StructField).Options
	return field{node: g.add(f.Type), name: f.JSONName, index: f.Index, isKey: isKey(f.StructField),
		hasEmbedOption: slices.Contains(options, "embed"), isStrict: slices.Contains(options, "case:strict")}
}

// isOmitted reports whether a field is not meant to be encoded.
func isOmitted(f reflect.StructField) bool {
	return jsontype.IsExcluded(f) || jsontype.Indirect(f.Type).PkgPath() == "sync"
}

// isKey reports whether a field holds a step's key, whose strings may be binary.
func isKey(f reflect.StructField) bool { return f.Tag.Get("stream") == "key" }

// needsChecks reports whether JSON may change some values of the type, so that each value must be checked.
func (n *node) needsChecks(seen map[*node]bool) bool {
	if n == nil || seen[n] || n.Type == timeType || n.Type == rawType {
		return false
	}
	seen[n] = true

	hasMethods := n.pointerMarshals || n.unmarshals || n.embedsMarshaler
	dropsFields := n.isOpaque || len(n.ambiguous) > 0
	if hasMethods || dropsFields || n.Kind() == reflect.Interface {
		return true
	}

	if n.key.needsChecks(seen) || n.elem.needsChecks(seen) {
		return true
	}
	return slices.ContainsFunc(n.fields, func(f field) bool { return f.needsChecks(seen) })
}

// contains reports whether the type or one of its parts in JSON matches.
func (n *node) contains(matches func(*node) bool, seen map[*node]bool) bool {
	if n == nil || seen[n] {
		return false
	}
	seen[n] = true

	if matches(n) || n.elem.contains(matches, seen) {
		return true
	}
	return slices.ContainsFunc(n.fields, func(f field) bool { return f.contains(matches, seen) })
}

func (n *node) mayHaveRaw() bool { return n.hasRaw || n.hasInterface }

func isEmbeddedMarshaler(f reflect.StructField) bool {
	return f.Anonymous && jsontype.CallsMarshaler(reflect.PointerTo(jsontype.Indirect(f.Type)))
}

// marshalsItself reports whether encoding/json calls a method of v, which has the node's type.
func (n *node) marshalsItself(v reflect.Value) bool {
	return n.marshals || (n.pointerMarshals && v.CanAddr())
}

// refusesNull reports whether a document is null, and the type has no such value.
func (n *node) refusesNull(data []byte) bool {
	switch n.Kind() {
	case reflect.Pointer, reflect.Interface, reflect.Map, reflect.Slice:
		return false
	}
	return !n.unmarshals && n.Type.Size() > 0 && string(bytes.TrimSpace(data)) == "null"
}

// pointsToRaw reports whether the type is one or more pointers to a json.RawMessage.
func (n *node) pointsToRaw() bool {
	return n.Kind() == reflect.Pointer && n.hasRaw && (n.elem.Type == rawType || n.elem.pointsToRaw())
}

// mayPromoteRaw reports whether v may be written by the method of a json.RawMessage that it embeds.
func (n *node) mayPromoteRaw(v reflect.Value) bool {
	return n.hasRaw && n.embedsMarshaler && n.marshalsItself(v) && v.CanInterface()
}

// findField returns the field that reads a member, or -1. It tries the likely one first.
func (n *node) findField(name []byte, likely int) (int, jsontype.Match) {
	if likely < len(n.fields) && n.fields[likely].name == string(name) {
		return likely, jsontype.MatchesExactly
	}
	if i, ok := n.byName[string(name)]; ok {
		return i, jsontype.MatchesExactly
	}

	i, match := jsontype.BestMatch(n.fields, func(f *field) string { return f.name }, string(name))
	if i >= 0 && n.fields[i].isStrict {
		return -1, jsontype.NoMatch
	}
	return i, match
}
