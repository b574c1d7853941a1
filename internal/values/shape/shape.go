// Package shape describes the JSON documents that encoding/json writes for a Go type, so that a job can refuse a type
// that loses data, and a deploy can be compared with the stored types.
package shape

import (
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// Of maps each path in the JSON form of t to its kind: "string", "integer", "float", "bool", "bytes", "array",
// "map", "object", or "custom" for a type that marshals itself. The root is "$", and paths look like "$.Bids[].Price".
// It fails if a value of type t would not survive encoding and decoding, but still returns the other paths.
func Of(t reflect.Type) (map[string]string, error) {
	kinds := make(kindsByPath)
	err := kinds.add("$", t, nil)

	for path, kind := range kinds {
		if kind == number { // jobs have stored this kind for it
			kinds[path] = "string"
		}
	}
	return kinds, err
}

// Numbers returns the paths in the result of Of at which a json.Number accepts any number, with or without quotes.
func Numbers(t reflect.Type) (paths []string) {
	kinds := make(kindsByPath)
	_ = kinds.add("$", t, nil) // Of reports the error

	for path, kind := range kinds {
		if kind == number {
			paths = append(paths, path)
		}
	}
	slices.Sort(paths)
	return paths
}

// number is the kind of a json.Number within this package.
const number = "number"

type kindsByPath map[string]string

// add records the kind of t at path, and the paths below it. parents are the types that contain t.
func (kinds kindsByPath) add(path string, t reflect.Type, parents []reflect.Type) error {
	if slices.Contains(parents, t) { // a recursive type
		return nil
	}
	parents = append(parents, t)

	switch v := reflect.Zero(t); {
	case t.Kind() == reflect.Pointer:
		err := kinds.add(path, t.Elem(), parents)
		if nilIsNull(t.Elem()) {
			return fmt.Errorf("%s: JSON restores a pointer to a nil %v as a nil pointer; "+
				"put that value in a struct, or use another codec", path, t.Elem())
		}
		return err
	case t == reflect.TypeFor[json.Number]():
		kinds[path] = number
	case unmarshalsItself(t):
		kinds[path] = "custom"
	case jsontype.HasMarshaler(reflect.PointerTo(t)):
		kinds[path] = "custom"
		return fmt.Errorf("%s: type %v marshals itself, but does not unmarshal itself; add that method, or use another codec", path, t)
	case t.Kind() == reflect.String, t.Kind() == reflect.Bool:
		kinds[path] = t.Kind().String()
	case v.CanInt(), v.CanUint():
		kinds[path] = "integer"
	case v.CanFloat():
		kinds[path] = "float"
	case t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.Uint8:
		kinds[path] = "bytes"
	case t.Kind() == reflect.Slice, t.Kind() == reflect.Array:
		kinds[path] = "array"
		return kinds.add(path+"[]", t.Elem(), parents)
	case t.Kind() == reflect.Map:
		if !jsontype.IsBasicKey(t.Key()) && !unmarshalsItself(t.Key()) {
			return fmt.Errorf("%s: JSON has no map keys of type %v; use strings or integers, or another codec", path, t.Key())
		}
		kinds[path] = "map"
		return kinds.add(path+"[]", t.Elem(), parents)
	case t.Kind() == reflect.Struct:
		kinds[path] = "object"
		err := kinds.addFields(path, t, parents)
		_, isMessage := reflect.PointerTo(t).MethodByName("ProtoReflect")
		if err != nil && isMessage { // its code is generated, so advice about its fields is of no use
			return fmt.Errorf("%s: JSON does not restore a Protobuf message; give the message its own codec, "+
				"such as protobuf.Codec[*%v] from the module registry", path, t)
		}
		return err
	case t.Kind() == reflect.Interface:
		kinds[path] = t.Kind().String()
		return fmt.Errorf("%s: JSON does not restore a value of type %v; "+
			"use a concrete type, json.RawMessage for arbitrary JSON, or another codec", path, t)
	default:
		kinds[path] = t.Kind().String()
		return fmt.Errorf("%s: JSON does not restore a value of type %v; use a concrete type, or another codec", path, t)
	}
	return nil
}

// addFields adds all fields of a struct, and returns the first error.
//
// It does not use jsontype.Flatten, because an inlined struct goes through add like any other value: its marshal methods
// count, and they decide the kind that jobs have stored for path.
func (kinds kindsByPath) addFields(path string, t reflect.Type, parents []reflect.Type) (first error) {
	for f := range t.Fields() {
		err := kinds.addField(path, f, parents)
		first = cmp.Or(first, err)
	}
	return first
}

// addField records the JSON kinds of a field of the struct at structPath, and fails if JSON would not restore
// the field. The fields of an inlined struct are recorded directly below structPath.
func (kinds kindsByPath) addField(structPath string, f reflect.StructField, parents []reflect.Type) error {
	if jsontype.IsExcluded(f) {
		return nil
	}
	if jsontype.IsInlined(f) && jsontype.IsSettable(f) {
		return kinds.add(structPath, f.Type, parents)
	}

	path := structPath + "." + jsontype.NameOf(f)
	if !f.IsExported() {
		return fmt.Errorf("%s: JSON drops the unexported field; export it, tag it `json:\"-\"`, or use another codec", path)
	}
	if kinds[path] != "" {
		return fmt.Errorf("%s: two fields have this name, and JSON drops one of them; rename one field with a tag", path)
	}

	err := kinds.add(path, f.Type, parents)

	// With the option "string", a json.Number no longer accepts a number without quotes.
	needsQuotes := slices.Contains(jsontype.TagOf(f).Options, "string")
	if kinds[path] == number && needsQuotes {
		kinds[path] = "string"
	}
	return err
}

// nilIsNull reports whether t is a pointer, slice or map whose nil is stored as null, just like a nil pointer to t.
func nilIsNull(t reflect.Type) bool {
	switch t.Kind() {
	case reflect.Pointer:
		return true
	case reflect.Slice, reflect.Map:
		return !unmarshalsItself(t)
	}
	return false
}

func unmarshalsItself(t reflect.Type) bool { return jsontype.HasUnmarshaler(reflect.PointerTo(t)) }
