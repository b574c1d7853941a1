package debezium

import (
	"encoding/json"
	"math/big"
	"reflect"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file sorts Go types by the JSON that they accept.

// jsonKind is the JSON that a Go type accepts for a column.
type jsonKind int

const (
	asText     jsonKind = iota // an interface, a type with UnmarshalText, a string in a key, and all that has no other form
	asString                   // a string in a row
	asBool                     // true or false
	asCustom                   // a type with UnmarshalJSON
	asInteger                  // a number without a point
	asNumber                   // a float or json.Number
	asBig                      // a number in quotes
	asTime                     // RFC 3339
	asDuration                 // nanoseconds
	asBytes                    // base64
)

func (f jsonKind) isNumeric() bool { return f == asInteger || f == asNumber || f == asBig }

// target is the Go type that reads a column.
type target struct {
	kind     jsonKind // of the elements, if the type has any
	isQuoted bool     // the field's tag has the option "string"
	isAny    bool     // the type is an interface, or is not known
	isFloat  bool
	isBigInt bool
	isKey    bool
	length   int // of a Go array; 0 for any other type
}

// anyTarget accepts each column in its most exact form.
var anyTarget = target{isAny: true}

func targetOf(t reflect.Type) target {
	t = jsontype.Indirect(t)
	length := 0
	hasElements := t.Kind() == reflect.Slice || t.Kind() == reflect.Array
	if hasElements && jsonKindOf(t) == asText && !decodesItself(t) {
		if t.Kind() == reflect.Array {
			length = t.Len()
		}
		t = jsontype.Indirect(t.Elem())
	}

	return target{
		kind:     jsonKindOf(t),
		isAny:    t.Kind() == reflect.Interface,
		isFloat:  jsonKindOf(t) == asNumber && reflect.Zero(t).CanFloat(),
		isBigInt: t == reflect.TypeFor[big.Int](),
		length:   length,
	}
}

// inKey returns the target for a column of a key.
func (t target) inKey() target {
	if t.kind == asString {
		t.kind = asText
	}
	t.isKey = true
	return t
}

func jsonKindOf(t reflect.Type) jsonKind {
	switch t {
	case reflect.TypeFor[time.Time]():
		return asTime
	case reflect.TypeFor[time.Duration]():
		return asDuration
	case reflect.TypeFor[json.Number]():
		return asNumber
	case reflect.TypeFor[big.Int]():
		return asInteger
	case reflect.TypeFor[big.Rat](), reflect.TypeFor[big.Float]():
		return asBig
	}

	switch zero := reflect.Zero(t); {
	case reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]()):
		return asCustom
	case decodesItself(t):
		return asText
	case t.Kind() == reflect.String:
		return asString
	case t.Kind() == reflect.Bool:
		return asBool
	case zero.CanInt(), zero.CanUint():
		return asInteger
	case zero.CanFloat():
		return asNumber
	case t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.Uint8:
		return asBytes
	}
	return asText
}

func decodesItself(t reflect.Type) bool { return jsontype.CallsUnmarshaler(reflect.PointerTo(t)) }

// hasFields reports whether encoding/json fills the fields of t, or of what it points to.
func hasFields(t reflect.Type) bool {
	t = jsontype.Indirect(t)
	return t.Kind() == reflect.Struct && !decodesItself(t)
}

// field is a field of a struct that reads a column.
type field struct {
	jsontype.Field
	target target
}

// columns says which columns a Go type reads.
type columns struct {
	fields    []field
	byName    map[string]*field
	anyColumn *field // reads each column; nil for a struct
}

func columnsOf(t reflect.Type) columns {
	t = jsontype.Indirect(t)
	switch {
	case t.Kind() == reflect.Map && !decodesItself(t):
		return columns{anyColumn: &field{target: targetOf(t.Elem())}}
	case !hasFields(t):
		return columns{anyColumn: &field{target: anyTarget}}
	}

	var c columns
	written, _ := jsontype.Resolve(jsontype.Flatten(t, jsontype.IsIgnored))
	for _, f := range written {
		target := targetOf(f.Type)
		target.isQuoted = slices.Contains(jsontype.TagOf(f.StructField).Options, "string")
		c.fields = append(c.fields, field{f, target})
	}

	c.byName = make(map[string]*field)
	for i := range c.fields {
		c.byName[c.fields[i].JSONName] = &c.fields[i]
	}
	return c
}

// readerOf returns the field that reads a column of a row, or nil. row may be nil.
func (c columns) readerOf(name []byte, row value) *field {
	if exact := c.byName[string(name)]; exact != nil {
		return exact
	}

	i, match := jsontype.BestMatch(c.fields, func(f *field) string { return f.JSONName }, string(name))
	if i < 0 {
		return c.anyColumn
	}
	if match == jsontype.MatchesLetters {
		for other := range row.members() {
			if jsontype.MatchOf(c.fields[i].JSONName, string(other.text())) > match { // such as "userid" beside "user_id"
				return nil
			}
		}
	}
	return &c.fields[i]
}
