// Package quickjson decodes ordinary documents into ordinary types in one pass, and encodes the values of flat types, several
// times faster than encoding/json. It reports no errors: it gives up on anything invalid or unusual, and the caller then uses
// encoding/json.
//
// Invariant: where it succeeds, encoding/json does so with the same result, and has replaced no text and set no field twice.
// Only names differ: they also match without regard to "_" and "-".
package quickjson

import (
	"reflect"
	"regexp"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// Codec decodes and encodes the values of one type. It is safe for concurrent use.
type Codec struct {
	typ    reflect.Type
	kind   reflect.Kind
	isTime bool
	isFlat bool // it has no pointer, slice or map, and no method or option that Encode does not know

	hasCanonicalForm bool // no part has such a method or option; only set in the result of For
	elem             *Codec
	fields           []field
}

type field struct {
	*Codec
	name       string
	label      string // the name in quotes, and a colon
	index      []int
	omitsEmpty bool
}

func (f *field) valueIn(v reflect.Value) reflect.Value {
	for _, i := range f.index {
		v = v.Field(i)
	}
	return v
}

// For returns nil unless the type consists of booleans, numbers, strings, times, structs, pointers, slices and maps with
// string keys, none of which has its own way to be decoded.
func For(t reflect.Type) *Codec {
	all := codecs{known: make(map[reflect.Type]*Codec)}
	c := all.add(t)
	if c != nil {
		c.hasCanonicalForm = !all.isWrittenOtherwise
	}
	return c
}

// Decode reports whether it has decoded a document other than null into target, which must point to a zero value of the
// codec's type. Otherwise it leaves target unchanged, as a nil Codec always does. The value shares no memory with data.
func (c *Codec) Decode(data []byte, target any) bool {
	p := parser{data: data}
	p.abandonCanonical() // which saves the checks for the canonical form
	return c.decode(&p, target)
}

// DecodeCanonical is like Decode. If the document has the members that json.Marshal would write for the value, in that order, it
// usually also returns those bytes, apart from the choice of escapes in strings. They may be data itself.
func (c *Codec) DecodeCanonical(data []byte, target any) (canonical []byte, ok bool) {
	p := parser{data: data}
	if c == nil || !c.hasCanonicalForm {
		p.abandonCanonical()
	}
	if !c.decode(&p, target) {
		return nil, false
	}
	return p.canonical(), true
}

// decode reports whether it has parsed the whole document into target, which must point to a zero value of the
// codec's type. It returns false for a nil codec and for the document null. After a failure, target is as it
// was, so that the caller can pass it to encoding/json.
func (c *Codec) decode(p *parser, target any) bool {
	pointer := reflect.ValueOf(target)
	if c == nil || pointer.Kind() != reflect.Pointer || pointer.IsNil() {
		return false
	}

	v := pointer.Elem()
	if v.Type() != c.typ || !v.IsZero() || p.peek() == 'n' { // 'n' begins null
		return false
	}

	// Only white space may follow the value. peek returns 0 for a NUL byte too, so the position is checked as well.
	if p.value(c, v) && p.peek() == 0 && p.at == len(p.data) {
		return true
	}
	v.SetZero()
	return false
}

// codecs builds the codecs of a type's parts.
type codecs struct {
	known              map[reflect.Type]*Codec // ends the recursion of a type that contains itself
	isWrittenOtherwise bool                    // a part has a method or option that affects only its encoding
}

func (all *codecs) noteOwnEncoding(c *Codec) {
	c.isFlat = false
	all.isWrittenOtherwise = true
}

// add returns the codec of t, or nil if the type is not supported.
func (all *codecs) add(t reflect.Type) *Codec {
	if c := all.known[t]; c != nil {
		return c
	}

	c := &Codec{typ: t, kind: t.Kind(), isTime: t == reflect.TypeFor[time.Time]()}
	all.known[t] = c
	if !all.complete(c) {
		return nil
	}
	return c
}

// complete gives the new codec c the codecs of its fields or elements, and reports whether this package can
// decode its type. It also sets c.isFlat, which says that Encode supports the type too: the type has no
// pointer, slice or map, and no method or tag option that Encode does not know.
func (all *codecs) complete(c *Codec) bool {
	// time.Time has its own JSON methods, so the next check would reject it. This package handles times
	// specially.
	if c.isTime {
		c.isFlat = true
		return true
	}
	if hasOwnFormat(c.typ) {
		return false
	}

	// The type is flat until something below shows otherwise. A marshal method affects only the encoding, so a
	// type that has one can still be decoded.
	c.isFlat = true
	if marshalsItself(c.typ) {
		all.noteOwnEncoding(c)
	}
	switch c.kind {
	case reflect.Bool, reflect.String:
		return true
	case reflect.Struct:
		return all.addFields(c)
	case reflect.Pointer, reflect.Slice, reflect.Map:
		c.isFlat = false
		if !isOrdinaryContainer(c.typ) {
			return false
		}
		c.elem = all.add(c.typ.Elem())
		return c.elem != nil
	}

	// Of the remaining kinds, only integers and floats are supported.
	zero := reflect.Zero(c.typ)
	return zero.CanInt() || zero.CanUint() || zero.CanFloat()
}

// isOrdinaryContainer reports whether a pointer, slice or map is supported if its elements are.
func isOrdinaryContainer(t reflect.Type) bool {
	switch t.Kind() {
	case reflect.Pointer:
		return t.Name() == ""
	case reflect.Slice:
		return t.Elem().Kind() != reflect.Uint8 // bytes are written in base64
	}
	return t.Key() == reflect.TypeFor[string]()
}

// hasOwnFormat reports whether encoding/json decodes t differently from other types of its kind.
func hasOwnFormat(t reflect.Type) bool {
	return jsontype.CallsUnmarshaler(reflect.PointerTo(t))
}

func marshalsItself(t reflect.Type) bool { return jsontype.CallsMarshaler(reflect.PointerTo(t)) }

// maxFields lets a set of fields fit a uint64.
const maxFields = 64

var ordinaryName = regexp.MustCompile(`^[\w@$.-]*$`)

// isOrdinaryTag reports whether a tag affects decoding only by its name.
func isOrdinaryTag(tag jsontype.Tag) bool {
	for _, option := range tag.Options {
		if option != "omitempty" && option != "omitzero" {
			return false
		}
	}
	return ordinaryName.MatchString(tag.Name)
}

// addFields gives the codec of a struct its fields. It fails if one is not supported, or if two compete for a name.
func (all *codecs) addFields(c *Codec) bool {
	for _, f := range jsontype.Flatten(c.typ, jsontype.IsIgnored) {
		tag := jsontype.TagOf(f.StructField)
		if !isOrdinaryTag(tag) {
			return false
		}
		if f.Role == jsontype.Inlined && f.Type.Kind() == reflect.Struct {
			if marshalsItself(f.Type) {
				all.noteOwnEncoding(c)
			}
			continue // its fields follow
		}
		if f.Anonymous { // no other form of embedding is supported
			return false
		}

		codec := all.add(f.Type)
		isNameTaken := c.findField([]byte(f.JSONName), 0) >= 0
		if codec == nil || isNameTaken {
			return false
		}

		omitsEmpty := slices.Contains(tag.Options, "omitempty") && codec.kind != reflect.Struct
		c.fields = append(c.fields, field{Codec: codec, name: f.JSONName, label: `"` + f.JSONName + `":`, index: f.Index, omitsEmpty: omitsEmpty})
		c.isFlat = c.isFlat && codec.isFlat
		if slices.Contains(tag.Options, "omitzero") {
			all.noteOwnEncoding(c)
		}
	}
	return len(c.fields) <= maxFields
}

// findField returns the field with a name in any spelling that jsontype.Match accepts, or -1. The search starts at the likely one.
func (c *Codec) findField(name []byte, likely int) int {
	if likely < len(c.fields) && c.fields[likely].name == string(name) {
		return likely
	}
	text := string(name)
	for n := range c.fields {
		if i := (likely + n) % len(c.fields); jsontype.MatchOf(c.fields[i].name, text) != jsontype.NoMatch {
			return i
		}
	}
	return -1
}
