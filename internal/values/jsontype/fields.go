// Package jsontype tells how encoding/json sees a Go type: which fields it stores and under which names (fields.go), and
// which methods it calls instead (methods.go).
//
// It states facts and refuses nothing. The packages that use it each answer their own question:
//   - codecs: would a flow's state be lost, or differ from its decoded copy?
//   - shape: which paths does a job store, and does the type survive a round trip?
//   - exactjson: does this particular value survive?
//   - quickjson: is the type simple enough for the fast decoder and encoder?
package jsontype

import (
	"cmp"
	"reflect"
	"slices"
	"strings"
)

type Tag struct {
	// Name is empty if the tag gives none. It is not validated.
	Name    string
	Options []string
}

// TagOf parses the tag of a field that is not excluded.
func TagOf(f reflect.StructField) Tag {
	parts := strings.Split(f.Tag.Get("json"), ",")
	return Tag{Name: parts[0], Options: parts[1:]}
}

func NameOf(f reflect.StructField) string { return cmp.Or(TagOf(f).Name, f.Name) }

// IsExcluded reports whether the author of a type has left a field out on purpose: it is blank, or tagged `json:"-"`.
func IsExcluded(f reflect.StructField) bool { return f.Name == "_" || f.Tag.Get("json") == "-" }

// IsIgnored reports whether a field cannot affect the JSON of its struct, or is excluded. An embedded field can affect it
// even if it is unexported, through its own fields or methods.
func IsIgnored(f reflect.StructField) bool {
	isPrivate := !f.IsExported() && !f.Anonymous
	return isPrivate || IsExcluded(f)
}

// IsVisible reports whether encoding/json can read the content of a field, whatever its tag says. An embedded struct of an
// unexported type is visible, because it may have exported fields.
func IsVisible(f reflect.StructField) bool { return f.IsExported() || IsEmbeddedStruct(f) }

// IsSettable is IsVisible for decoding: reflection cannot set an embedded pointer to an unexported type.
func IsSettable(f reflect.StructField) bool {
	embedsByValue := f.Anonymous && f.Type.Kind() == reflect.Struct
	return f.IsExported() || embedsByValue
}

// IsEmbeddedStruct reports whether a field embeds a struct, or a pointer to one.
func IsEmbeddedStruct(f reflect.StructField) bool {
	return f.Anonymous && Indirect(f.Type).Kind() == reflect.Struct
}

// IsInlined reports whether the fields of f are written as if the enclosing struct had declared them.
func IsInlined(f reflect.StructField) bool { return IsEmbeddedStruct(f) && TagOf(f).Name == "" }

// Indirect returns the type that t points to, or t itself if it is not a pointer.
func Indirect(t reflect.Type) reflect.Type {
	if t.Kind() == reflect.Pointer {
		return t.Elem()
	}
	return t
}

// Role is what encoding/json does with a field that is not excluded.
type Role int

const (
	Member  Role = iota // written under its name, unless another field has that name; see Resolve
	Inlined             // an embedded struct whose fields are written in its place
	Dropped             // not written, because it is unexported
)

func roleOf(f reflect.StructField) Role {
	switch {
	case IsInlined(f):
		return Inlined
	case IsVisible(f):
		return Member
	}
	return Dropped
}

// Field is a field of a struct, or of a struct that is inlined in it. Its Index starts at the outermost struct.
type Field struct {
	reflect.StructField
	Role          Role
	JSONName      string
	BehindPointer bool // one of the inlined structs around it is embedded as a pointer
}

// Flatten returns the fields of a struct in the order of their declaration. Each inlined struct is followed by its own
// fields. It leaves out the excluded fields and those that skip accepts, with all that they contain.
func Flatten(t reflect.Type, skip func(reflect.StructField) bool) []Field {
	return flatten(t, skip, nil)
}

// flatten is Flatten for a struct that is inlined in the structs outer.
func flatten(t reflect.Type, skip func(reflect.StructField) bool, outer []reflect.Type) (all []Field) {
	if slices.Contains(outer, t) { // it embeds a pointer to itself, so its fields are listed already
		return nil
	}

	for f := range t.Fields() {
		if IsExcluded(f) || skip(f) {
			continue
		}
		role := roleOf(f)
		all = append(all, Field{StructField: f, Role: role, JSONName: NameOf(f)})
		if role != Inlined {
			continue
		}

		for _, inner := range flatten(Indirect(f.Type), skip, append(outer, t)) {
			inner.Index = slices.Concat(f.Index, inner.Index)
			if f.Type.Kind() == reflect.Pointer {
				inner.BehindPointer = true
			}
			all = append(all, inner)
		}
	}
	return all
}

// Resolve applies the rule of encoding/json for members of one name to a result of Flatten: the least nested wins, and then
// one that a tag names. It returns the winners, and the members that tie for first place, of which none is written.
func Resolve(fields []Field) (written, ambiguous []Field) {
	for i, f := range fields {
		if f.Role != Member {
			continue
		}

		var loses, ties bool
		for j, rival := range fields {
			if j == i || rival.Role != Member || rival.JSONName != f.JSONName {
				continue
			}
			if rival.beats(f) {
				loses = true
			} else if !f.beats(rival) {
				ties = true
			}
		}

		switch {
		case loses:
			// Another field hides it, so it is neither written nor the cause of an ambiguity.
		case ties:
			ambiguous = append(ambiguous, f)
		default:
			written = append(written, f)
		}
	}
	return written, ambiguous
}

// beats reports whether f takes precedence over another member with its name.
func (f Field) beats(other Field) bool {
	if len(f.Index) != len(other.Index) {
		return len(f.Index) < len(other.Index)
	}
	return TagOf(f.StructField).Name != "" && TagOf(other.StructField).Name == ""
}

// IsBasicKey reports whether t can be the key of a map without having methods.
func IsBasicKey(t reflect.Type) bool {
	zero := reflect.Zero(t)
	return t.Kind() == reflect.String || zero.CanInt() || zero.CanUint()
}
