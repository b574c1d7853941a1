package rows

import (
	"fmt"
	"math"
	"reflect"
	"slices"
)

// AddFunc adds a decoded row to a sum, or takes it out. It may modify the sum, for which nil stands for the zero value.
type AddFunc func(sum, row any, sign int) any

// CheckReversible fails if a row leaves a trace in a group that has only one other row. An empty group would not do, because a sum
// may keep what all of its rows share, or divide by their number. Nor would the real group, which may be large.
func CheckReversible(add AddFunc, stays, leaves any) error {
	want := add(nil, stays, +1)
	both := add(add(nil, stays, +1), leaves, +1)

	// The floats of the sum of both rows set the scale for rounding errors. They are read first, because add may modify that sum.
	var c comparison
	eachNumber(reflect.ValueOf(both), 0, func(n reflect.Value) {
		if n.CanFloat() {
			c.scale = max(c.scale, math.Abs(n.Float()))
		}
	})

	got := add(both, leaves, -1)
	if c.alike(reflect.ValueOf(want), reflect.ValueOf(got), 0) {
		return nil
	}
	return fmt.Errorf("stream: add is not reversible: the %T of one row is another one after a second row was added and removed again; "+
		"the sign -1 must undo the sign +1, so for a maximum or a set, count each value in a map", want)
}

// maxDepth ends the walk through a cyclic value.
const maxDepth = 16

// comparison tells whether two sums mean the same. In doubt they do, because a difference stops the job.
type comparison struct {
	scale float64 // the largest float that was involved, which bounds the rounding errors
}

// alike compares two parts of sums. An invalid value is a missing entry or a nil pointer.
func (c comparison) alike(a, b reflect.Value, depth int) bool {
	switch {
	case depth > maxDepth:
		return true
	case !a.IsValid() || !b.IsValid():
		return isEmptyEntry(a) && isEmptyEntry(b)
	case a.Type() != b.Type():
		return false
	}

	switch a.Kind() {
	case reflect.Pointer, reflect.Interface:
		return c.alike(a.Elem(), b.Elem(), depth+1)
	case reflect.Float32:
		return c.near(a.Float(), b.Float(), 1e-3)
	case reflect.Float64:
		return c.near(a.Float(), b.Float(), 1e-7)
	case reflect.Struct:
		return c.alikeFields(a, b, depth+1)
	case reflect.Map:
		return c.hasEntriesOf(a, b, depth+1) && c.hasEntriesOf(b, a, depth+1)
	case reflect.Slice, reflect.Array:
		return c.alikeElements(a, b, depth+1)
	case reflect.Func, reflect.Chan, reflect.Complex64, reflect.Complex128:
		return true
	}
	return a.Equal(b)
}

// near compares floats. Its tolerances are about the square root of their precision, which a standard deviation needs.
func (c comparison) near(a, b, tolerance float64) bool {
	differ := math.Abs(a-b) > tolerance*max(c.scale, math.Abs(a), math.Abs(b)) // false for NaN and infinities
	return !differ
}

// alikeFields compares the exported fields of two structs. It skips unexported fields, because they can hold
// caches, or several forms of one number. A struct without exported fields is compared by its Equal method,
// and counts as alike if it has none.
func (c comparison) alikeFields(a, b reflect.Value, depth int) bool {
	isOpaque := true
	for i := range a.NumField() {
		if !a.Field(i).CanInterface() {
			continue
		}
		isOpaque = false
		// A field that JSON omits is not stored, so it may differ.
		if !c.alike(a.Field(i), b.Field(i), depth) && a.Type().Field(i).Tag.Get("json") != "-" {
			return false
		}
	}
	if !isOpaque {
		return true
	}

	equal := a.MethodByName("Equal")
	signature := reflect.FuncOf([]reflect.Type{a.Type()}, []reflect.Type{reflect.TypeFor[bool]()}, false)
	return !equal.IsValid() || equal.Type() != signature || equal.Call([]reflect.Value{b})[0].Bool()
}

// hasEntriesOf reports whether a has an alike value for each entry of b that is not vacant.
func (c comparison) hasEntriesOf(a, b reflect.Value, depth int) bool {
	for entry := b.MapRange(); entry.Next(); {
		if !c.alike(a.MapIndex(entry.Key()), entry.Value(), depth) {
			return false
		}
	}
	return true
}

// alikeElements reports whether two slices or arrays have matching elements, in any order. An element needs no
// match if it is empty or its count is back at zero (see isEmptyEntry).
func (c comparison) alikeElements(a, b reflect.Value, depth int) bool {
	var unmatched []reflect.Value
	for i := range b.Len() {
		unmatched = append(unmatched, b.Index(i))
	}

	for i := range a.Len() {
		match := slices.IndexFunc(unmatched, func(v reflect.Value) bool { return c.alike(a.Index(i), v, depth) })
		if match >= 0 {
			unmatched[match] = unmatched[0]
			unmatched = unmatched[1:]
		} else if !isEmptyEntry(a.Index(i)) {
			return false
		}
	}
	return !slices.ContainsFunc(unmatched, func(v reflect.Value) bool { return !isEmptyEntry(v) })
}

// isEmptyEntry reports whether an entry or element may stand for none: it is empty, or has a count or sum that is back at zero.
func isEmptyEntry(v reflect.Value) bool {
	if !v.IsValid() {
		return true
	}
	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		return isEmptyEntry(v.Elem())
	case reflect.String, reflect.Bool:
		return v.IsZero()
	}

	hasNumber, hasZero := false, false
	eachNumber(v, 0, func(n reflect.Value) {
		hasNumber = true
		hasZero = hasZero || n.IsZero() || (n.CanFloat() && math.Abs(n.Float()) < 1e-6)
	})

	// The struct{} of a set has no count, so its presence is the trace.
	isSetMember := v.Kind() == reflect.Struct && v.NumField() == 0
	return !isSetMember && (hasZero || !hasNumber)
}

// eachNumber visits the numbers in the exported parts of a value.
func eachNumber(v reflect.Value, depth int, visit func(reflect.Value)) {
	if depth > maxDepth || !v.IsValid() || !v.CanInterface() {
		return
	}

	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		eachNumber(v.Elem(), depth+1, visit)
	case reflect.Struct:
		for _, field := range v.Fields() {
			eachNumber(field, depth+1, visit)
		}
	case reflect.Map, reflect.Slice, reflect.Array:
		for _, element := range v.Seq2() {
			eachNumber(element, depth+1, visit)
		}
	default:
		if v.CanInt() || v.CanUint() || v.CanFloat() {
			visit(v)
		}
	}
}
