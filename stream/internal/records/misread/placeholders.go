package misread

import (
	"bytes"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/values/cdc"
	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file finds the placeholder that Debezium sends for a large value of PostgreSQL (TOAST) that an UPDATE has not changed.
// It looks at decoded values, so it works with any format, and ignores the columns that a type does not read.

const (
	placeholder = cdc.Placeholder
	// placeholderNumbers starts the JSON for an array of numbers, which has one for each byte.
	placeholderNumbers = "[95,95,100,101,98,"
)

// placeholderTexts also has the form in a json.RawMessage.
var placeholderTexts = slices.Concat(cdc.PlaceholderTexts, []string{`"` + placeholder + `"`})

// mayHaveUsualPlaceholder is fast enough for every record. Each of its searches starts with a rare letter.
func mayHaveUsualPlaceholder(data []byte) bool {
	return bytes.Contains(data, []byte(placeholder[len("__debe"):])) || bytes.Contains(data, []byte(cdc.PlaceholderBase64))
}

// mayHavePlaceholder also knows the rare forms.
func mayHavePlaceholder(data []byte) bool {
	contains := func(text string) bool { return bytes.Contains(data, []byte(text)) }
	return slices.ContainsFunc(placeholderTexts, contains) || contains(placeholderNumbers)
}

// maxDepth ends the cycles that a codec can build.
const maxDepth = 32

// addPlaceholders adds the fields in v that hold the placeholder. v is described by n, and belongs to the field with the label.
func (e observations) addPlaceholders(v reflect.Value, n *typeNode, label string, depth int) {
	if !v.IsValid() || depth > maxDepth {
		return
	}

	// The earlier row of a change or deletion is skipped, because its consumers expect no more than the key there.
	switch kind := v.Kind(); {
	case kind == reflect.Pointer:
		e.addPlaceholders(v.Elem(), n, label, depth+1)
	case kind == reflect.Interface && !v.IsNil(): // n does not describe what it holds
		e.addPlaceholders(v.Elem(), typeGraph{}.add(v.Elem().Type(), label), label, depth+1)
	case isPlaceholder(v):
		e.add(label, observation{wrong, fmt.Sprintf("%s holds Debezium's placeholder %s instead of a large value that an UPDATE has not changed; "+
			"give the table REPLICA IDENTITY FULL, or use Debezium's ReselectColumnsPostProcessor; "+
			"if your code handles the placeholder, give the field a type with an UnmarshalText method", label, placeholder)})
	case n.elem != nil && !isDeletedMap(v):
		for key, elem := range v.Seq2() {
			if key.Kind() != reflect.String || key.String() != rowBeforeChange {
				e.addPlaceholders(elem, n.elem, label, depth+1)
			}
		}
	case kind == reflect.Struct && !n.isDeletedRow(v):
		for _, f := range n.fields {
			if !f.isCalled(rowBeforeChange) {
				part, _ := v.FieldByIndexErr(f.Index) // not valid behind a nil pointer
				e.addPlaceholders(part, f.node, f.label, depth+1)
			}
		}
	}
}

// isPlaceholder reports whether all of v is a form of the placeholder. A type that decodes itself is taken to know it.
func isPlaceholder(v reflect.Value) bool {
	decodesItself := v.Type() != reflect.TypeFor[json.RawMessage]() && jsontype.CallsUnmarshaler(reflect.PointerTo(v.Type()))
	switch {
	case decodesItself:
		return false
	case v.Kind() == reflect.String:
		return slices.Contains(placeholderTexts, v.String())
	case v.Kind() != reflect.Slice:
		return false
	case v.Type().Elem().Kind() == reflect.Uint8:
		return slices.Contains(placeholderTexts, string(v.Bytes()))
	case v.Len() != len(placeholder):
		return false
	}

	// In an array of numbers, the placeholder has one for each of its bytes. Their texts compare for any type of number.
	for i := range v.Len() {
		if fmt.Sprint(reflect.Indirect(v.Index(i))) != fmt.Sprint(placeholder[i]) {
			return false
		}
	}
	return true
}

func isDeletedMap(v reflect.Value) bool {
	key := reflect.ValueOf(cdc.DeletedMark)
	return v.Kind() == reflect.Map && v.Type().Key() == key.Type() && isTrue(v.MapIndex(key))
}

// isTrue also accepts the text, as which Debezium writes its mark.
func isTrue(v reflect.Value) bool { return strings.EqualFold(fmt.Sprint(reflect.Indirect(v)), "true") }

// isCalled reports whether a field has a spelling in JSON or in Avro.
func (f *field) isCalled(spelling string) bool {
	inAvro, _, _ := strings.Cut(f.Tag.Get("avro"), ",")
	return f.spelling == spelling || spellingOf(inAvro) == spelling
}
