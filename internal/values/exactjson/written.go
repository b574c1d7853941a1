package exactjson

import (
	"bytes"
	"fmt"
	"reflect"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file decides whether JSON states a value correctly, for a reader whose type is unknown.

// checkWritten returns the first part of v that json.Marshal has lost or misstated. A type's own marshal method is trusted.
func checkWritten(v reflect.Value, n *node) *change {
	if n.isPlain || v.IsZero() {
		return nil
	}
	if lost := checkFields(v, n); lost != nil || n.marshalsItself(v) {
		return lost
	}
	if n.unmarshals { // it may read another format than it writes, but not the same format in other units
		after := reflect.New(n.Type)
		if (Stored{root: n}).readBack(encode(v), after.Interface()) == nil {
			if changed := (comparison{seen: visited{}, onlyNumbers: true}).compare(v, after.Elem()); changed != nil {
				return changed
			}
		}
	}
	switch n.Kind() {
	case reflect.Interface:
		return checkWritten(v.Elem(), nodeOf(v.Elem().Type()))
	case reflect.Pointer:
		return checkWritten(v.Elem(), n.elem)
	case reflect.Slice, reflect.Array, reflect.Map:
		for _, elem := range v.Seq2() {
			if changed := checkWritten(elem, n.elem); changed != nil {
				return changed.withPathPrefix("[]")
			}
		}
	case reflect.Struct:
		for _, f := range n.fields {
			if part, err := v.FieldByIndexErr(f.index); err == nil {
				if changed := checkWritten(part, f.node); changed != nil {
					return changed.withPathPrefix("." + f.name)
				}
			}
		}
	}
	return nil
}

// checkFields returns the data of a struct that json.Marshal drops by accident.
func checkFields(v reflect.Value, n *node) *change {
	switch {
	case n.marshalsItself(v):
		return checkPromoted(v, n)
	case n.isOpaque && !v.IsZero() && n.pointerMarshals:
		return &change{what: "would be written as {}, because its marshal method has a pointer receiver", remedy: fmt.Sprintf("use a *%v", n.Type)}
	case n.isOpaque && !v.IsZero():
		return &change{what: fmt.Sprintf("would be written as {}, because %v has no exported fields", n.Type), remedy: "use another type, or tag the field `json:\"-\"`"}
	}
	for _, f := range n.ambiguous {
		if part, err := v.FieldByIndexErr(f.index); err == nil && !isEmpty(part) {
			return &change{"." + f.name, "would be lost, because two fields have this name", "give the embedded field a name"}
		}
	}
	return nil
}

// checkPromoted returns a field that is lost because a struct is written by the marshal method of a field that it embeds.
// Reflection does not tell a promoted method from a declared one, so it looks at what they write.
func checkPromoted(v reflect.Value, n *node) *change {
	if !n.embedsMarshaler {
		return nil
	}

	for embedded, inner := range v.Fields() {
		inner = reflect.Indirect(inner)
		if !isEmbeddedMarshaler(embedded) || !inner.IsValid() || !v.CanInterface() {
			continue
		}
		if !inner.CanInterface() { // its type is unexported, so reflection can call its methods only through a new pointer
			address := reflect.Indirect(addressOf(v).Elem().Field(embedded.Index[0])).Addr()
			inner = reflect.NewAt(inner.Type(), address.UnsafePointer()).Elem()
		}

		lost := checkPromoted(inner, nodeOf(inner.Type()))
		if lost == nil {
			lost = fieldLostBeside(v, embedded)
		}
		if lost != nil && bytes.Equal(encode(v), encode(inner)) && !usesOtherFields(v) {
			return lost
		}
	}
	return nil
}

// fieldLostBeside returns the first field with data that the struct v would lose if only its embedded field were written.
func fieldLostBeside(v reflect.Value, embedded reflect.StructField) *change {
	for f, part := range v.Fields() {
		shouldBeWritten := !isOmitted(f) && jsontype.IsVisible(f)
		if f.Name == embedded.Name || !shouldBeWritten || isEmpty(part) {
			continue
		}
		what := fmt.Sprintf("would be lost, because the marshal method of the embedded %v writes all of %v",
			jsontype.Indirect(embedded.Type), v.Type())
		return &change{path: "." + f.Name, what: what, remedy: "give the embedded field a name"}
	}
	return nil
}

// usesOtherFields reports whether a struct's JSON depends on more than its embedded marshaler, as that of a nullable time
// does on its flag.
func usesOtherFields(v reflect.Value) (uses bool) {
	defer func() { uses = recover() != nil || uses }() // the method has followed a pointer that is nil now
	alone := reflect.New(v.Type()).Elem()
	alone.Set(v)
	for f, part := range alone.Fields() {
		if part.CanSet() && !isEmbeddedMarshaler(f) {
			part.SetZero()
		}
	}
	return !bytes.Equal(encode(v), encode(alone))
}
