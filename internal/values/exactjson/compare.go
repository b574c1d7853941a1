package exactjson

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"reflect"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file decides whether a decoded value is the one that was encoded.

const matchMethods = "give the type a MarshalJSON with a value receiver and an UnmarshalJSON that undoes it, or use another codec"

// change is a part of a value that JSON does not keep.
type change struct{ path, what, remedy string }

func (c *change) errorFor(t reflect.Type) error {
	return fmt.Errorf("%w this %v: $%s %s; %s", ErrChanged, t, c.path, c.what, c.remedy)
}

func (c *change) withPathPrefix(path string) *change {
	c.path = path + c.path
	return c
}

// comparison ignores the differences that carry no data: nil and empty, time zones, caches and omitted fields.
type comparison struct {
	seen visited
	// onlyNumbers reports only numbers that turn into other numbers, and not into zero.
	onlyNumbers bool
}

// compare returns the first difference between a value before it was encoded and after it was decoded again, or
// nil. before must be addressable exactly if it was for json.Marshal, because that decides whether a marshal
// method with a pointer receiver applies.
func (c comparison) compare(before, after reflect.Value) *change {
	n := nodeOf(before.Type())
	if c.onlyNumbers && (before.IsZero() || after.IsZero() || n.marshalsItself(before)) {
		return nil
	}
	// A json.RawMessage differs only if a marshal method has written it, and then still has the same meaning.
	if n.Type == rawType || c.seen.wasSeenBefore(before) {
		return nil
	}

	if before.CanInterface() && n.marshalsItself(before) {
		if reflect.DeepEqual(before.Interface(), after.Interface()) {
			return nil
		}
		if same, known := callEqual(before, after); known {
			return c.changeUnless(same, before)
		}

		// The method decides what its unexported fields mean. It may write a set in any order, so the bytes
		// of the two encodings are compared without regard to their order.
		a, b := encode(before), encode(after)
		slices.Sort(a)
		slices.Sort(b)
		if !bytes.Equal(a, b) {
			return c.changeUnless(false, before)
		}
	}

	switch n.Kind() {
	case reflect.Pointer:
		if before.IsNil() || after.IsNil() {
			return c.changeUnless(before.IsNil() == after.IsNil(), before)
		}
		return c.compare(before.Elem(), after.Elem())
	case reflect.Interface:
		return c.compareInterfaces(before, after)
	case reflect.Struct:
		return c.compareFields(before, after, n)
	case reflect.Slice, reflect.Array, reflect.Map:
		return c.compareElements(before, after)
	case reflect.Func, reflect.Chan:
		return nil
	}

	bothNaN := !before.Equal(before) && !after.Equal(after)
	isEmptyNumber := n.Type == numberType && before.IsZero() // written as 0
	return c.changeUnless(before.Equal(after) || bothNaN || isEmptyNumber || isFloatError(before, after), before)
}

// isFloatError reports whether two floats differ only as 0.1+0.2 and 0.3 do. A type with fixed decimals removes that error.
func isFloatError(a, b reflect.Value) bool {
	return a.CanFloat() && math.Abs(a.Float()-b.Float()) < max(1e-9, 1e-12*math.Abs(a.Float()))
}

// changeUnless returns a change of the value before, unless it has stayed the same or the comparison ignores its type.
func (c comparison) changeUnless(same bool, before reflect.Value) *change {
	if same {
		return nil
	}
	if c.onlyNumbers && !isNumber(before) {
		return nil
	}

	return &change{what: fmt.Sprintf("(%v) would change", before.Type()), remedy: matchMethods}
}

func isNumber(v reflect.Value) bool { return v.CanInt() || v.CanUint() || v.CanFloat() }

// compareInterfaces refuses another dynamic type, such as a float64 for an int, because a type assertion would fail after a restart.
func (c comparison) compareInterfaces(before, after reflect.Value) *change {
	if !before.IsNil() && !after.IsNil() && before.Elem().Type() == after.Elem().Type() {
		return c.compare(before.Elem(), after.Elem())
	}
	if lost := checkWritten(before, nodeOf(before.Type())); lost != nil {
		return lost
	}

	if c.onlyNumbers || (before.IsNil() && after.IsNil()) {
		return nil
	}
	return &change{
		what:   fmt.Sprintf("(%v) would come back as %v", dynamicType(before), dynamicType(after)),
		remedy: "use a concrete type, or another codec; an interface keeps only a float64, string, bool, []any or map[string]any",
	}
}

func dynamicType(v reflect.Value) string {
	if v.IsNil() {
		return "nil"
	}
	return v.Elem().Type().String()
}

// compareElements returns the first difference between a slice, array or map and its decoded copy, or nil.
func (c comparison) compareElements(before, after reflect.Value) *change {
	if before.Len() != after.Len() {
		return c.changeUnless(false, before)
	}
	var byEncoding map[string]reflect.Value // for keys that == does not recognize, such as times
	for key, elem := range before.Seq2() {
		var other reflect.Value
		if before.Kind() != reflect.Map {
			other = after.Index(int(key.Int()))
		} else if other = after.MapIndex(key); !other.IsValid() {
			if byEncoding == nil {
				byEncoding = make(map[string]reflect.Value)
				for otherKey := range after.Seq() {
					byEncoding[string(encode(otherKey))] = otherKey
				}
			}
			otherKey, ok := byEncoding[string(encode(key))]
			if !ok || c.compare(key, otherKey) != nil {
				return c.changeUnless(false, before)
			}
			other = after.MapIndex(otherKey)
		}
		if changed := c.compare(elem, other); changed != nil {
			return changed.withPathPrefix("[]")
		}
	}
	return nil
}

// compareFields returns the first difference between a struct, whose type n describes, and its decoded copy, or
// nil.
func (c comparison) compareFields(before, after reflect.Value, n *node) *change {
	// Unexported fields are caches, or up to the marshal method, unless the type seems to lack one of its own.
	lacksMarshaler := (n.unmarshals || n.isOpaque) && !n.marshalsItself(before)
	countsUnexported := lacksMarshaler || n.embedsMarshaler

	for f, a := range before.Fields() {
		b := after.Field(f.Index[0])
		var changed *change
		switch {
		case isOmitted(f):
			// Its tag excludes it or its type is from package sync, so it is not meant to be stored.
		case jsontype.IsVisible(f):
			changed = c.compare(a, b)
		case countsUnexported && !c.onlyNumbers && !isEmpty(a):
			isScalar := isNumber(a) || a.Kind() == reflect.String
			isRestored := !isEmpty(b) && (!isScalar || a.Equal(b))
			changed = c.changeUnless(isRestored, a)
		}
		if changed == nil {
			continue
		}

		// If the struct's declaration explains the change, report that cause instead of its effect.
		if cause := checkFields(before, n); cause != nil {
			return cause
		}
		isWholeFieldLost := changed.path == "" && b.IsZero()
		if isWholeFieldLost {
			changed.remedy = "tag it `json:\"-\"` if it need not be kept, or " + changed.remedy
		}
		return changed.withPathPrefix("." + f.Name)
	}
	return nil
}

func isEmpty(v reflect.Value) bool {
	if v.Kind() == reflect.Map || v.Kind() == reflect.Slice {
		return v.Len() == 0
	}
	return v.IsZero()
}

// callEqual compares with the type's own Equal method, if it has one.
func callEqual(a, b reflect.Value) (same, known bool) {
	if a.CanConvert(timeType) {
		return a.Convert(timeType).Interface().(time.Time).Equal(b.Convert(timeType).Interface().(time.Time)), true
	}
	if method := addressOf(a).MethodByName("Equal"); method.IsValid() {
		for _, argument := range []reflect.Value{b, addressOf(b)} {
			if t := method.Type(); t.NumIn() == 1 && t.In(0) == argument.Type() && t.NumOut() == 1 && t.Out(0).Kind() == reflect.Bool {
				return method.Call([]reflect.Value{argument})[0].Bool(), true
			}
		}
	}
	return false, false
}

// addressOf returns a pointer to v, or to a copy.
func addressOf(v reflect.Value) reflect.Value {
	if v.CanAddr() {
		return v.Addr()
	}
	copied := reflect.New(v.Type())
	copied.Elem().Set(v)
	return copied
}

// encode returns the JSON of a part of a value, or nil if it has none.
func encode(v reflect.Value) []byte {
	if !v.CanInterface() {
		return nil
	}
	if v.CanAddr() {
		v = v.Addr()
	}
	data, _ := json.Marshal(v.Interface())
	return data
}

// visited ends the cycles that a type with its own methods, or an unexported field, can have.
type visited map[reference]bool

type reference struct {
	Type    reflect.Type
	address uintptr
}

// wasSeenBefore reports whether v is a pointer or map that it has seen before, and remembers v.
func (seen visited) wasSeenBefore(v reflect.Value) bool {
	isReference := v.Kind() == reflect.Pointer || v.Kind() == reflect.Map
	if !isReference || v.IsNil() {
		return false
	}

	r := reference{v.Type(), v.Pointer()}
	found := seen[r]
	seen[r] = true
	return found
}

func (seen visited) hasString(v reflect.Value, matches func(string) bool) bool {
	return seen.hasPart(v, func(part reflect.Value) bool { return part.Kind() == reflect.String && matches(part.String()) })
}

// hasPart reports whether v or any value in it matches.
func (seen visited) hasPart(v reflect.Value, matches func(reflect.Value) bool) bool {
	if seen.wasSeenBefore(v) {
		return false
	}
	if matches(v) {
		return true
	}
	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		return seen.hasPart(v.Elem(), matches)
	case reflect.Slice, reflect.Array, reflect.Map:
		for key, elem := range v.Seq2() {
			if seen.hasPart(key, matches) || seen.hasPart(elem, matches) {
				return true
			}
		}
	case reflect.Struct:
		for _, part := range v.Fields() {
			if seen.hasPart(part, matches) {
				return true
			}
		}
	}
	return false
}
