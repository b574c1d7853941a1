package jsontype

import (
	"encoding"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"reflect"
)

// The functions of this file look at the methods of exactly the type that they get. Pass reflect.PointerTo(t) to include the
// methods with a pointer receiver, which encoding/json calls when it decodes, and when it encodes an addressable value.

// HasMarshaler reports whether t has MarshalJSON or MarshalText.
func HasMarshaler(t reflect.Type) bool {
	return t.Implements(reflect.TypeFor[json.Marshaler]()) || HasMarshalText(t)
}

// HasUnmarshaler reports whether t has UnmarshalJSON or UnmarshalText.
func HasUnmarshaler(t reflect.Type) bool {
	return t.Implements(reflect.TypeFor[json.Unmarshaler]()) || t.Implements(reflect.TypeFor[encoding.TextUnmarshaler]())
}

// HasMarshalText reports whether t has the method that also writes the key of a map.
func HasMarshalText(t reflect.Type) bool {
	return t.Implements(reflect.TypeFor[encoding.TextMarshaler]())
}

// CallsMarshaler reports whether encoding/json encodes t by one of its methods, which include those of encoding/json/v2.
func CallsMarshaler(t reflect.Type) bool {
	return HasMarshaler(t) || t.Implements(reflect.TypeFor[jsonv2.MarshalerTo]()) || t.Implements(reflect.TypeFor[encoding.TextAppender]())
}

// CallsUnmarshaler reports whether encoding/json decodes t by one of its methods, which include that of encoding/json/v2.
func CallsUnmarshaler(t reflect.Type) bool {
	return HasUnmarshaler(t) || t.Implements(reflect.TypeFor[jsonv2.UnmarshalerFrom]())
}
