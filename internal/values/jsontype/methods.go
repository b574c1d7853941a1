package jsontype

import (
	"encoding"
	"encoding/json"
	"reflect"
)

// The functions of this file look at the methods of exactly the type that they get. Pass reflect.PointerTo(t) to include the
// methods with a pointer receiver, which encoding/json calls when it decodes, and when it encodes an addressable value.

// HasMarshaler reports whether t has MarshalJSON or MarshalText, which all versions of Go call.
func HasMarshaler(t reflect.Type) bool {
	return t.Implements(reflect.TypeFor[json.Marshaler]()) || HasMarshalText(t)
}

// HasUnmarshaler reports whether t has UnmarshalJSON or UnmarshalText, which all versions of Go call.
func HasUnmarshaler(t reflect.Type) bool {
	return t.Implements(reflect.TypeFor[json.Unmarshaler]()) || t.Implements(reflect.TypeFor[encoding.TextUnmarshaler]())
}

// HasMarshalText reports whether t has the method that also writes the key of a map.
func HasMarshalText(t reflect.Type) bool {
	return t.Implements(reflect.TypeFor[encoding.TextMarshaler]())
}

// HasAppendText reports whether t has that method, which only Go 1.27 and later call.
func HasAppendText(t reflect.Type) bool {
	return t.Implements(reflect.TypeFor[encoding.TextAppender]())
}

// HasUnmarshalJSONFrom reports whether t has that method, which only Go 1.27 and later call. It goes by the name,
// because a build with GOEXPERIMENT=nojsonv2 lacks the interface.
func HasUnmarshalJSONFrom(t reflect.Type) bool {
	_, found := t.MethodByName("UnmarshalJSONFrom")
	return found
}

func hasMarshalJSONTo(t reflect.Type) bool {
	_, found := t.MethodByName("MarshalJSONTo")
	return found
}

// CallsMarshaler reports whether this program's version of encoding/json encodes t by one of its methods.
func CallsMarshaler(t reflect.Type) bool {
	if HasMarshaler(t) {
		return true
	}
	return callsV2Methods && (hasMarshalJSONTo(t) || HasAppendText(t))
}

// CallsUnmarshaler reports whether this program's version of encoding/json decodes t by one of its methods.
func CallsUnmarshaler(t reflect.Type) bool {
	if HasUnmarshaler(t) {
		return true
	}
	return callsV2Methods && HasUnmarshalJSONFrom(t)
}

// callsV2Methods tells whether encoding/json also calls the methods that encoding/json/v2 knows, as it does
// unless the program is built with GOEXPERIMENT=nojsonv2.
var callsV2Methods = func() bool {
	data, _ := json.Marshal(appenderProbe{})
	return string(data) == `""`
}()

// appenderProbe is written as "" if its method is called, and as {} otherwise.
type appenderProbe struct{}

func (appenderProbe) AppendText(b []byte) ([]byte, error) { return b, nil }
