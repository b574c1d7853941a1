package codecs

import (
	"reflect"
)

// This file copies and measures the values whose only references are pointers and slices.

// CanDetach reports whether References.Detach supports type t, and each value that it has copied is like a decoded one.
func CanDetach(t reflect.Type) bool {
	return !MayChangeInEncoding(t) && hasOnlyPointersAndSlices(t, make(map[reflect.Type]bool))
}

// hasOnlyPointersAndSlices reports whether all references in t are pointers and slices that reflection can set,
// which Detach needs in order to copy them. seen ends the recursion of a type that contains itself.
func hasOnlyPointersAndSlices(t reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[t] || isMadeOfValues(t, isTextScalar) {
		return true
	}
	seen[t] = true

	switch t.Kind() {
	case reflect.Array, reflect.Slice, reflect.Pointer:
		return hasOnlyPointersAndSlices(t.Elem(), seen)
	case reflect.Struct:
		for f := range t.Fields() {
			isSettable := f.IsExported() || (f.Anonymous && f.Type.Kind() == reflect.Struct)
			if !isSettable || !hasOnlyPointersAndSlices(f.Type, seen) {
				return false
			}
		}
		return true
	}
	return false
}

// Detach replaces all that v refers to by copies. v must be addressable, and must not contain itself.
func (r *References) Detach(v reflect.Value) {
	if r == nil {
		return
	}

	switch v.Kind() {
	case reflect.Struct:
		for i, field := range r.fields {
			field.Detach(v.Field(i))
		}
	case reflect.Pointer:
		if !v.IsNil() {
			target := reflect.New(v.Type().Elem())
			target.Elem().Set(v.Elem())
			v.Set(target)
			r.elem.Detach(target.Elem())
		}
	case reflect.Slice:
		if !v.IsNil() {
			elements := reflect.MakeSlice(v.Type(), v.Len(), v.Len())
			reflect.Copy(elements, v)
			v.Set(elements)
		}
		r.detachElements(v)
	case reflect.Array:
		r.detachElements(v)
	}
}

func (r *References) detachElements(v reflect.Value) {
	for i := 0; r.elem != nil && i < v.Len(); i++ {
		r.elem.Detach(v.Index(i))
	}
}

// FitsIn reports whether v takes at most the given memory, with its strings and all that it refers to. Its cost is limited by that
// size, so v may contain itself.
func (r *References) FitsIn(v reflect.Value, bytes int) bool {
	return r.roomAfter(v, bytes-int(v.Type().Size())) >= 0
}

// roomAfter subtracts the memory that v refers to from room, until that is negative.
func (r *References) roomAfter(v reflect.Value, room int) int {
	switch kind := v.Kind(); {
	case room < 0:
	case kind == reflect.String:
		room -= v.Len()
	case kind == reflect.Struct:
		for i := range v.NumField() {
			room = r.field(i).roomAfter(v.Field(i), room)
		}
	case kind == reflect.Array:
		room = r.roomAfterElements(v, room)
	case r == nil: // a time or a decimal refers to nothing that counts
	case kind == reflect.Slice:
		room = r.roomAfterElements(v, room-v.Len()*max(int(r.elemSize), 1))
	case kind == reflect.Pointer && !v.IsNil():
		room = r.elem.roomAfter(v.Elem(), room-max(int(r.elemSize), 1))
	}
	return room
}

func (r *References) roomAfterElements(v reflect.Value, room int) int {
	var elem *References
	if r != nil {
		elem = r.elem
	}
	for i := 0; room >= 0 && i < v.Len(); i++ {
		room = elem.roomAfter(v.Index(i), room)
	}
	return room
}

func (r *References) field(i int) *References {
	if r == nil {
		return nil
	}
	return r.fields[i]
}
