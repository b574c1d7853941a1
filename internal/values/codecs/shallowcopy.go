package codecs

import (
	"reflect"
	"time"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// IsShallowCopySafe reports whether a copy of a value of type t shares no mutable memory with the
// original.
func IsShallowCopySafe(t reflect.Type) bool { return isMadeOfValues(t, isKnownImmutable) }

// CanHoldBytes reports whether a value of type t can refer to a byte slice, at any depth.
func CanHoldBytes(t reflect.Type) bool { return canHoldBytes(t, make(map[reflect.Type]bool)) }

func canHoldBytes(t reflect.Type, visited map[reflect.Type]bool) bool {
	if visited[t] {
		return false
	}
	visited[t] = true

	switch t.Kind() {
	case reflect.Interface:
		return true
	case reflect.Slice:
		return t.Elem().Kind() == reflect.Uint8 || canHoldBytes(t.Elem(), visited)
	case reflect.Array, reflect.Map, reflect.Pointer:
		return canHoldBytes(t.Elem(), visited)
	case reflect.Struct:
		for field := range t.Fields() {
			if canHoldBytes(field.Type, visited) {
				return true
			}
		}
	}
	return false
}

// Frozen wraps a value that is never modified, so that a state which contains it can be copied by assignment.
type Frozen struct{ Value Pointer }

// isKnownImmutable accepts a time.Time, because it points only to a Location.
func isKnownImmutable(t reflect.Type) bool {
	return t == reflect.TypeFor[time.Time]() || t == reflect.TypeFor[Frozen]()
}

// isMadeOfValues reports whether t has no references, except in the structs that isImmutable accepts.
func isMadeOfValues(t reflect.Type, isImmutable func(reflect.Type) bool) bool {
	switch t.Kind() {
	case reflect.Array:
		return isMadeOfValues(t.Elem(), isImmutable)
	case reflect.Struct:
		if isImmutable(t) {
			return true
		}
		for field := range t.Fields() {
			if !isMadeOfValues(field.Type, isImmutable) {
				return false
			}
		}
		return true
	case reflect.String:
		return true
	default: // the kinds up to Complex128 are booleans and numbers
		return t.Kind() <= reflect.Complex128 && t.Kind() != reflect.Invalid
	}
}

// isTextScalar reports whether t is a single immutable value that its text restores. That is assumed of an array of bytes, such as
// a UUID, and of a struct that follows the conventions of time.Time, such as a decimal: it has no exported field, and its methods
// MarshalText and Equal take values.
func isTextScalar(t reflect.Type) bool {
	if !jsontype.HasMarshalText(t) || !jsontype.HasUnmarshaler(reflect.PointerTo(t)) {
		return false
	}

	switch t.Kind() {
	case reflect.Array:
		return t.Elem().Kind() == reflect.Uint8
	case reflect.Struct:
		for f := range t.Fields() {
			if jsontype.IsVisible(f) {
				return false
			}
		}
		equal, ok := t.MethodByName("Equal")
		return ok && equal.Type.NumIn() == 2 && equal.Type.In(1) == t
	}
	return false
}

// MayChangeInEncoding reports whether type t has parts that common codecs drop or convert: an interface, a type with its own
// JSON or text format, or a field that is unexported or that JSON omits. A program can then tell a value from its decoded copy.
// Times, UUIDs and decimals are not such parts; see isTextScalar.
func MayChangeInEncoding(t reflect.Type) bool { return mayChange(t, make(map[reflect.Type]bool)) }

// mayChange implements MayChangeInEncoding: it reports whether a codec may drop or convert a part of t. seen
// ends the recursion of a type that contains itself.
func mayChange(t reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[t] || isTextScalar(t) {
		return false
	}
	seen[t] = true

	pointer := reflect.PointerTo(t)
	if jsontype.HasMarshaler(pointer) || jsontype.HasUnmarshaler(pointer) {
		return true
	}

	switch t.Kind() {
	case reflect.Map:
		return mayChange(t.Key(), seen) || mayChange(t.Elem(), seen)
	case reflect.Array, reflect.Slice, reflect.Pointer:
		return mayChange(t.Elem(), seen)
	case reflect.Struct:
		for f := range t.Fields() {
			if jsontype.IsIgnored(f) || mayChange(f.Type, seen) {
				return true
			}
		}
	}
	return t.Kind() == reflect.Interface
}
