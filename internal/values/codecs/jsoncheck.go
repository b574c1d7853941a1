package codecs

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"sync"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file finds types whose content encoding/json drops without an error.

// checkJSON returns an error if a value of type t is or contains a struct with a field that JSON drops.
// Package exactjson checks the rest in each value, such as the content of an interface.
func checkJSON(t reflect.Type) error { return visited{}.check(value{Type: t}, "State") }

// value is a type in a position. json.Marshal calls pointer methods only on addressable values.
type value struct {
	Type        reflect.Type
	addressable bool
}

// marshals reports whether json.Marshal calls a method of v.
func (v value) marshals() bool {
	if jsontype.CallsMarshaler(v.Type) {
		return true
	}
	return v.addressable && jsontype.CallsMarshaler(reflect.PointerTo(v.Type))
}

// hasOwnFormat reports whether methods of v both write and read it. They are trusted to keep its data.
func (v value) hasOwnFormat() bool {
	return v.marshals() && jsontype.CallsUnmarshaler(reflect.PointerTo(v.Type))
}

// element returns the content of a pointer, slice, array or map.
func (v value) element() value {
	elem := value{Type: v.Type.Elem()}
	switch v.Type.Kind() {
	case reflect.Pointer, reflect.Slice:
		elem.addressable = true
	case reflect.Array:
		elem.addressable = v.addressable
	}
	return elem
}

// visited ends the recursion of a type that contains itself.
type visited map[value]bool

// stateless are types with nothing to persist.
var stateless = []reflect.Type{
	reflect.TypeFor[sync.Mutex](),
	reflect.TypeFor[sync.RWMutex](),
	reflect.TypeFor[sync.Once](),
	reflect.TypeFor[sync.WaitGroup](),
}

// check is checkJSON for the part of a state at path.
func (seen visited) check(v value, path string) error {
	if seen[v] || slices.Contains(stateless, v.Type) {
		return nil
	}
	seen[v] = true

	if v.hasOwnFormat() {
		return nil
	}
	switch v.Type.Kind() {
	case reflect.Pointer:
		return seen.check(v.element(), path)
	case reflect.Slice, reflect.Array, reflect.Map:
		return seen.check(v.element(), path+"[]")
	case reflect.Struct:
		return seen.checkStruct(v, path)
	}
	return nil
}

// checkStruct returns an error if JSON would lose a field of the struct v, or of a struct within it. path names v in the error.
func (seen visited) checkStruct(v value, path string) error {
	stored, dropped := fields(v)
	for _, f := range stored {
		if err := seen.check(f.value, path+"."+f.name); err != nil {
			return err
		}
	}

	pointer := reflect.PointerTo(v.Type)
	_, isMessage := pointer.MethodByName("ProtoReflect") // its unexported fields are generated, and hold no data
	mayRestoreField := len(stored) > 0 && jsontype.CallsUnmarshaler(pointer)
	switch {
	case dropped == "", isMessage, mayRestoreField:
		return nil
	case len(stored) > 0:
		return fmt.Errorf("%s.%s is unexported, so a restart would lose it; export it, "+
			"tag it `json:\"-\"` if it is a cache, or use another codec", path, dropped)
	case v.marshals():
		return fmt.Errorf("%s (%v) has only unexported fields, so it would not be restored; implement json.Unmarshaler", path, v.Type)
	case jsontype.CallsMarshaler(pointer):
		return fmt.Errorf("%s (%v) would be stored as {}, because its marshal method has a pointer receiver; "+
			"use %v, or a value receiver", path, v.Type, pointer)
	}
	return fmt.Errorf("%s (%v) has only unexported fields and would be stored as {}; export them, "+
		"implement json.Marshaler and json.Unmarshaler, or tag fields that need not persist with `json:\"-\"`", path, v.Type)
}

type field struct {
	value
	name string
}

// fields returns the fields that encoding/json stores, including promoted ones, and the name of one that it skips although it is
// not tagged to be skipped. A field that is a pointer is returned as its target.
func fields(v value) (stored []field, dropped string) {
	for _, f := range jsontype.Flatten(v.Type, hasNoData) {
		switch f.Role {
		case jsontype.Member:
			addressable := v.addressable || f.BehindPointer || f.Type.Kind() == reflect.Pointer
			target := value{jsontype.Indirect(f.Type), addressable}
			stored = append(stored, field{target, f.Name})
		case jsontype.Dropped:
			dropped = cmp.Or(dropped, f.Name)
		}
	}
	return stored, dropped
}

func hasNoData(f reflect.StructField) bool {
	return f.Type.Size() == 0 || slices.Contains(stateless, jsontype.Indirect(f.Type))
}
