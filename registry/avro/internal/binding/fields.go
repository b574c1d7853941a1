package binding

import (
	"cmp"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// This file reads Go types as github.com/twmb/avro does.

func indirect(t reflect.Type) reflect.Type {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	return t
}

func canBeNil(t reflect.Type) bool {
	return slices.Contains([]reflect.Kind{reflect.Pointer, reflect.Interface, reflect.Slice, reflect.Map}, t.Kind())
}

// fieldsOf returns a struct's fields by their Avro names. outer has the structs into which it is inlined.
func fieldsOf(t reflect.Type, outer ...reflect.Type) map[string]reflect.StructField {
	if slices.Contains(outer, t) {
		return nil
	}

	own := map[string]reflect.StructField{}
	all := map[string]reflect.StructField{}
	for f := range t.Fields() {
		name, _, _ := strings.Cut(f.Tag.Get("avro"), ",")
		inner := indirect(f.Type)
		isInlined := (f.Anonymous && name == "") || hasOption(f, "inline")

		switch {
		case name == "-": // the tag excludes the field
		case isInlined && inner.Kind() == reflect.Struct:
			maps.Copy(all, fieldsOf(inner, append(outer, t)...))
		case f.IsExported():
			own[cmp.Or(name, f.Name)] = f
		}
	}

	maps.Copy(all, own) // a struct's own fields hide the inlined ones
	return all
}

func hasOption(f reflect.StructField, option string) bool {
	return slices.Contains(strings.Split(f.Tag.Get("avro"), ",")[1:], option)
}
