// Package jsoncompat finds the types that encoding/json itself writes differently in Go 1.26 and Go 1.27.
package jsoncompat

import (
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
	"unicode"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// Warning is the log message for an error of Check. Such a type is not refused, because it works as long as the version stays.
const Warning = "the JSON of a stored type depends on the version of Go; change the type before you build with another version"

// Check returns an error for the first part of t that one version may not read as the other has written it. It does not look
// into interfaces, or into types that marshal themselves.
func Check(t reflect.Type) error { return visited{}.check(t, t.String()) }

type visited map[reflect.Type]bool

// check returns an error if the JSON of t, or of a type within it, depends on the version of Go. path names t
// in the error. A type with its own marshal method is not inspected.
func (seen visited) check(t reflect.Type, path string) error {
	if seen[t] {
		return nil
	}
	seen[t] = true

	pointer := reflect.PointerTo(t)
	if jsontype.HasMarshaler(pointer) {
		return nil
	}
	if jsontype.HasAppendText(pointer) {
		return fmt.Errorf("%s: only Go 1.27 and later call the AppendText of %v; add a MarshalJSON that writes what is stored", path, t)
	}

	switch t.Kind() {
	case reflect.Pointer:
		return seen.check(t.Elem(), path)
	case reflect.Slice, reflect.Array:
		return seen.check(t.Elem(), path+"[]")
	case reflect.Map:
		if !isPortableKey(t.Key()) {
			return fmt.Errorf("%s: Go 1.26 has no map keys of type %v; use strings, integers or a type with MarshalText", path, t.Key())
		}
		return seen.check(t.Elem(), path+"[]")
	case reflect.Struct:
		for f := range t.Fields() {
			if err := seen.checkField(f, path+"."+f.Name); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkField returns an error if versions of Go encode a struct field differently, because of its tag or its
// type.
func (seen visited) checkField(f reflect.StructField, path string) error {
	if jsontype.IsIgnored(f) {
		return nil
	}

	tag := jsontype.TagOf(f)
	if strings.ContainsFunc(tag.Name, invalidatesName) {
		return fmt.Errorf("%s: Go 1.26 ignores the name %q, and stores the field as %q; "+
			"use that name in the tag, with a flow.Upgrade if a later Go has stored it", path, tag.Name, f.Name)
	}
	for _, option := range tag.Options {
		embedsNamedField := option == "embed" && !f.Anonymous
		if embedsNamedField || strings.HasPrefix(option, "format:") {
			return fmt.Errorf("%s: Go 1.26 ignores the option %q; remove it, with a flow.Upgrade if a later Go has stored the field", path, option)
		}
	}
	if f.Anonymous && f.Type == reflect.TypeFor[json.Number]() {
		return fmt.Errorf("%s: Go 1.27 and later write only the embedded json.Number; give that field a name", path)
	}

	return seen.check(f.Type, path)
}

// invalidatesName reports whether Go 1.26 ignores a tag's name that has the character.
func invalidatesName(r rune) bool {
	if r >= ' ' && r <= '~' {
		return strings.ContainsRune("\"'`\\", r)
	}
	return !unicode.IsLetter(r) && !unicode.IsDigit(r)
}

func isPortableKey(t reflect.Type) bool {
	return jsontype.IsBasicKey(t) || jsontype.HasMarshalText(t)
}
