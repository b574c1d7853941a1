package coding

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/json"
	"maps"
	"math"
	"reflect"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file compares a row from before a deploy with the row that replaces it.

// DiffersOnlyInForm reports whether two results of Encode agree in all fields that the types of both have. It is false if either is "".
//
// A stored row does not show whether a field was empty or did not exist, so newFields has the paths that the deploy has added; see
// shape.Of. The path "$" says that they are unknown, and any field that the old row lacks then counts as new.
func (r *Rows) DiffersOnlyInForm(old, now string, newFields []string) bool {
	if old == "" || now == "" {
		return false
	}
	if r.DecodeAlike(old, now) {
		return true
	}

	c := comparison{newFields: newFields}
	before, oldIsJSON := parseJSON(withoutVersion(old))
	after, newIsJSON := parseJSON(withoutVersion(now))
	if oldIsJSON && newIsJSON {
		c.hasOlderLayout = !r.HasNewestVersion(now)
		return c.agree("$", r.Codec.ValueType, before, after)
	}

	c.zeroIsNew = true
	before, oldIsReadable := r.decodeToJSON(old)
	after, newIsReadable := r.decodeToJSON(now)
	hasHiddenChange := !c.mayBeNew("$") && reflect.DeepEqual(before, after) // as in an unexported field
	return oldIsReadable && newIsReadable && !hasHiddenChange && c.agree("$", r.Codec.ValueType, before, after)
}

func withoutVersion(encoded string) []byte {
	data := []byte(encoded)
	_, size := binary.Uvarint(data)
	return data[max(size, 0):]
}

func parseJSON(data []byte) (value any, ok bool) {
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	err := decoder.Decode(&value)
	return value, err == nil && json.Valid(data)
}

// decodeToJSON decodes a stored row and returns it as a generic JSON value, so that the rows of any codec can
// be compared field by field. ok is false if user code fails or panics.
func (r *Rows) decodeToJSON(encoded string) (_ any, ok bool) {
	var data []byte
	err := usercode.Guard(func() error {
		value, err := r.Decode(encoded)
		if err == nil {
			data, err = json.Marshal(value)
		}
		return err
	})
	if err != nil {
		return nil, false
	}
	return parseJSON(data)
}

// comparison compares two results of parseJSON.
type comparison struct {
	newFields      []string
	zeroIsNew      bool     // the old row was decoded, so a field that it lacks appears as zero
	hasOlderLayout bool     // flow.WriteOlder has written the new row, which can therefore lack fields of its type
	parents        []parent // the structs that contain the compared values
}

type parent struct {
	structType reflect.Type
	path       string
}

func (c comparison) mayBeNew(path string) bool {
	return slices.Contains(c.newFields, path) || slices.Contains(c.newFields, "$")
}

// agree reports whether two values at a path differ only in form. t is the present type of that path. A value whose JSON
// type has changed counts as equal, except for a change to or from null.
func (c comparison) agree(path string, t reflect.Type, old, now any) bool {
	if c.zeroIsNew && isZero(old) && c.mayBeNew(path) {
		return true
	}

	t = jsontype.Indirect(t)
	if t == reflect.TypeFor[json.RawMessage]() { // its keys and JSON types are data
		return reflect.DeepEqual(old, now)
	}
	if reflect.TypeOf(old) != reflect.TypeOf(now) {
		isRetyped := old != nil && now != nil
		return isRetyped
	}

	elementsAgree := func(old, now any) bool { return c.agree(path+"[]", elementOf(t), old, now) }
	switch old := old.(type) {
	case map[string]any:
		if t.Kind() == reflect.Struct {
			return c.fieldsAgree(path, t, old, now.(map[string]any))
		}
		return maps.EqualFunc(old, now.(map[string]any), elementsAgree) // the keys of a map are data
	case []any:
		return slices.EqualFunc(old, now.([]any), elementsAgree)
	case json.Number:
		return isSameNumber(old, now.(json.Number))
	}
	return old == now
}

// fieldsAgree is agree for the struct t.
func (c comparison) fieldsAgree(path string, t reflect.Type, old, now map[string]any) bool {
	// shape.Of lists the fields of a recursive type only at the type's outermost path.
	if i := slices.IndexFunc(c.parents, func(p parent) bool { return p.structType == t }); i >= 0 {
		path = c.parents[i].path
	} else {
		c.parents = append(c.parents, parent{t, path})
	}

	fields := declaredFields(t)
	for name, earlier := range old {
		value, isShared := now[name]
		if !isShared && c.mayHaveBecomeEmpty(fields, name, earlier) {
			return false
		}
		if isShared && !c.agree(path+"."+name, cmp.Or(fields[name].Type, unknownType), earlier, value) {
			return false
		}
	}

	for name := range now {
		f, isDeclared := fields[name]
		_, isShared := old[name]
		mayHaveBeenEmpty := !isDeclared || isOmittable(f)
		if !isShared && mayHaveBeenEmpty && !c.mayBeNew(path+"."+name) {
			return false
		}
	}
	return true
}

// declaredFields returns the fields of a struct by their JSON names, or nil if the struct marshals itself.
func declaredFields(t reflect.Type) map[string]jsontype.Field {
	if jsontype.CallsMarshaler(reflect.PointerTo(t)) {
		return nil
	}

	fields := make(map[string]jsontype.Field)
	written, _ := jsontype.Resolve(jsontype.Flatten(t, jsontype.IsIgnored))
	for _, f := range written {
		fields[f.JSONName] = f
	}
	return fields
}

// mayHaveBecomeEmpty reports whether the new row may lack a field of the old row because the field's value has changed.
// fields is a result of declaredFields.
func (c comparison) mayHaveBecomeEmpty(fields map[string]jsontype.Field, name string, earlier any) bool {
	f, isDeclared := fields[name]
	switch {
	case fields == nil: // only another version or schema suggests that the type has dropped the field
		return !c.mayBeNew("$")
	case !isDeclared: // the type has dropped the field
		return false
	case !isOmittable(f):
		return !c.hasOlderLayout
	}

	// A row from before the field became optional can contain the zero value.
	return f.BehindPointer || !decodesToZero(earlier, f.Type)
}

// decodesToZero reports whether a result of parseJSON stands for the zero value of t.
func decodesToZero(value any, t reflect.Type) bool {
	data, _ := json.Marshal(value) // parsed JSON can always be encoded
	decoded := reflect.New(t)
	err := usercode.Guard(func() error { return json.Unmarshal(data, decoded.Interface()) })
	return err == nil && decoded.Elem().IsZero()
}

// unknownType is the type of the JSON values that a codec or a marshal method writes in its own way.
var unknownType = reflect.TypeFor[any]()

func elementOf(t reflect.Type) reflect.Type {
	switch t.Kind() {
	case reflect.Map, reflect.Slice, reflect.Array:
		return t.Elem()
	}
	return unknownType
}

func isOmittable(f jsontype.Field) bool {
	options := jsontype.TagOf(f.StructField).Options
	return f.BehindPointer || slices.Contains(options, "omitempty") || slices.Contains(options, "omitzero")
}

func isZero(value any) bool {
	switch value {
	case nil, false, "", json.Number("0"), "0001-01-01T00:00:00Z":
		return true
	}
	list, isList := value.([]any)
	return isList && len(list) == 0
}

// isSameNumber allows for the rounding of floats, because a backfill adds a sum's rows in another order.
func isSameNumber(a, b json.Number) bool {
	if !strings.ContainsAny(string(a+b), ".eE") {
		return a == b
	}

	const relativeError = 1e-12
	x, _ := a.Float64()
	y, _ := b.Float64()
	return a == b || math.Abs(x-y) <= relativeError*math.Abs(x)
}
