package registry

import (
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file decides whether the values of a Go type are valid under a JSON Schema. The answer selects the schema ID in each key, so
// it must never change.

// checkJSONFit accepts all that only a value can decide, such as nulls, ranges and alternatives.
func checkJSONFit(t reflect.Type, s *jsonSchema) error {
	f := jsonFit{seen: map[jsonPair]bool{}, fields: map[reflect.Type][]jsontype.Field{}}
	return f.checkAt("$", t, s)
}

type jsonFit struct {
	seen   map[jsonPair]bool // ends a recursion, and bounds the work
	fields map[reflect.Type][]jsontype.Field
	path   []string // joined only for an error, because it can be as long as the schema
}

type jsonPair struct {
	goType reflect.Type
	schema *jsonSchema
}

func (f *jsonFit) joinedPath() string { return strings.Join(f.path, "") }

// checkAt is check one step further down the path.
func (f *jsonFit) checkAt(step string, t reflect.Type, s *jsonSchema) error {
	f.path = append(f.path, step)
	err := f.check(t, s)
	f.path = f.path[:len(f.path)-1]
	return err
}

// check fails if the JSON that is written for t contradicts the schema s. It accepts a type whose JSON is
// unknown, such as a type with its own marshaler. Each pair is checked only once, because types and schemas
// can be recursive.
func (f *jsonFit) check(t reflect.Type, s *jsonSchema) error {
	if s == nil || f.seen[jsonPair{t, s}] {
		return nil
	}
	f.seen[jsonPair{t, s}] = true
	if s.allowsNothing {
		return fmt.Errorf("the schema does not allow %s", f.joinedPath())
	}

	t = jsontype.Indirect(t)
	kind := jsonKind(t)
	if kind == "" {
		return nil
	}
	for _, part := range s.allOf {
		if err := f.check(t, part); err != nil {
			return err
		}
	}

	switch {
	case !s.allows(kind):
		return fmt.Errorf("%s is written as %s, but the schema has %v", f.joinedPath(), kind, s.types)
	case t.Kind() == reflect.Struct:
		return f.checkFields(t, s)
	case kind == "array", kind == "object":
		return f.checkAt("[]", t.Elem(), s.element(t.Kind()))
	}
	return nil
}

// checkFields fails if the struct t may omit a property that s requires, or if a field does not fit its
// property.
func (f *jsonFit) checkFields(t reflect.Type, s *jsonSchema) error {
	fields, found := f.fields[t]
	if !found {
		fields = jsonFields(t)
		f.fields[t] = fields
	}

	for _, name := range s.required {
		i := slices.IndexFunc(fields, func(field jsontype.Field) bool { return field.JSONName == name })
		if i < 0 {
			return fmt.Errorf("the schema requires %s.%v, but no field has exactly that name or the tag `json:\"%[2]v\"`", f.joinedPath(), name)
		}
		if mayBeOmitted(fields[i]) {
			return fmt.Errorf("the schema requires %s.%v, so its tag must have neither omitempty nor omitzero", f.joinedPath(), name)
		}
	}

	for _, field := range fields {
		if err := f.checkAt("."+field.JSONName, writtenType(field), s.property(field.JSONName)); err != nil {
			return err
		}
	}
	return nil
}

func jsonFields(t reflect.Type) []jsontype.Field {
	fields, _ := jsontype.Resolve(jsontype.Flatten(t, jsontype.IsIgnored))
	return fields
}

func mayBeOmitted(field jsontype.Field) bool {
	omitsEmpty := hasOption(field, "omitempty") && field.Type.Kind() != reflect.Struct
	return omitsEmpty || hasOption(field, "omitzero")
}

// writtenType applies the option "string" to the type of a field.
func writtenType(field jsontype.Field) reflect.Type {
	isQuotable := slices.Contains([]string{"boolean", "integer", "number"}, jsonKind(jsontype.Indirect(field.Type)))
	if isQuotable && hasOption(field, "string") {
		return reflect.TypeFor[string]()
	}
	return field.Type
}

func hasOption(field jsontype.Field, option string) bool {
	return slices.Contains(jsontype.TagOf(field.StructField).Options, option)
}

// jsonKind returns the JSON Schema type as which t is written, or "" if that is not known.
func jsonKind(t reflect.Type) string {
	switch zero, kind := reflect.Zero(t), t.Kind(); {
	case jsontype.CallsMarshaler(reflect.PointerTo(t)), t == reflect.TypeFor[json.Number]():
		return ""
	case kind == reflect.String, kind == reflect.Slice && t.Elem().Kind() == reflect.Uint8 && jsonKind(t.Elem()) != "":
		return "string"
	case kind == reflect.Bool:
		return "boolean"
	case zero.CanInt(), zero.CanUint():
		return "integer"
	case zero.CanFloat():
		return "number"
	case kind == reflect.Slice, kind == reflect.Array:
		return "array"
	case kind == reflect.Struct, kind == reflect.Map:
		return "object"
	}
	return ""
}
