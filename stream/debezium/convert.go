package debezium

import (
	"bytes"
	"fmt"
	"strconv"

	"github.com/kafkafence/persistence/internal/values/cdc"
)

// This file rewrites a row as the JSON that its Go type accepts.

// unavailable replaces the placeholder, or a value that cannot be converted, in a column that no field reads. The row is stored with
// it, and a field that is added to the type later fails to decode it, instead of taking it for the value.
const unavailable = `{"` + cdc.Placeholder + `":true}`

// convertRow returns an object with converted columns, in new memory.
func (c columns) convertRow(row value, s *schema) ([]byte, error) {
	out := append(make([]byte, 0, len(row)), '{')
	for quotedName, column := range row.members() {
		name := quotedName.text()

		var err error
		if f := c.readerOf(name, row); f != nil {
			column, err = f.target.convertColumn(name, column, s.field(name))
		} else {
			column = convertUnread(column, s.field(name))
		}
		if err != nil {
			return nil, err
		}

		out = appendSeparator(out)
		out = append(out, quotedName...)
		out = append(out, ':')
		out = append(out, column...)
	}
	return append(out, '}'), nil
}

// appendSeparator adds a comma, unless out is only the start of an object or array.
func appendSeparator(out []byte) []byte {
	if len(out) == 1 {
		return out
	}
	return append(out, ',')
}

// convertUnread returns the form in which a column without a field is stored. Such a column must not make its row fail.
func convertUnread(column value, s *schema) value {
	if isPlaceholder(column) {
		return value(unavailable)
	}

	converted, err := anyTarget.convertElements(column, s)
	if err != nil {
		return value(unavailable)
	}
	return converted
}

func (t target) convertColumn(name []byte, column value, s *schema) (value, error) {
	if isPlaceholder(column) {
		return nil, cdc.PlaceholderError(string(name))
	}

	converted, err := t.convertElements(column, s)
	if err != nil {
		return nil, fmt.Errorf("debezium: column %.100q %w", name, err)
	}
	return converted, nil
}

// convertElements converts each element of an array, and any other value as a whole.
func (t target) convertElements(column value, s *schema) (value, error) {
	if !column.isArray() {
		return t.convert(column, s)
	}

	out := []byte{'['}
	count := 0
	for element := range column.elements() {
		converted, err := t.convert(element, s.items())
		if err != nil {
			return nil, fmt.Errorf("has an element that %w", err)
		}
		out = append(appendSeparator(out), converted...)
		count++
	}

	if t.length > 0 && count > t.length { // encoding/json would drop the rest
		return nil, fmt.Errorf("has %d elements, but its field holds %d; %s", count, t.length, retypeRemedy(column, s))
	}
	return append(out, ']'), nil
}

// convert returns v itself if it needs no conversion. The text of its error follows a column's name.
func (t target) convert(v value, s *schema) (value, error) {
	switch {
	case v.isNull():
		return v, nil
	case isDecimal(s):
		return t.convertDecimal(v, s)
	case isInstant(s):
		return t.convertInstant(v, s)
	case isDuration(s):
		return t.convertDuration(v, s)
	case s.hasType("bytes"):
		return t.convertBytes(v, s)
	case t.kind.isNumeric():
		return t.convertPlainNumber(v, s)
	case t.kind == asTime, t.kind == asDuration:
		return t.convertPlainTime(v, s)
	case t.kind == asBool && v.isNumber():
		return t.convertNumberToBool(v, s)
	case t.kind == asString && isFloatNumber(v, s): // the column's NaN and infinities are strings already
		return quote(string(v)), nil
	case t.kind == asBytes && v.isString() && s.name() != "": // only a string without a logical type can be binary.handling.mode=base64
		return nil, fmt.Errorf("is an %s; %s", s.Name, typeRemedy(v, s))
	}
	return v, nil
}

// convertBytes refuses the types that cannot hold base64. A string can, and a job reports it; see rowCodec.Base64Columns.
func (t target) convertBytes(v value, s *schema) (value, error) {
	if t.kind == asBytes || t.kind == asCustom || t.kind == asText || t.kind == asString {
		return v, nil
	}
	return nil, fmt.Errorf("has bytes, which the record has in base64; %s", retypeRemedy(v, s))
}

// placeholderNumbers is the placeholder in an array of numbers.
var placeholderNumbers = func() value {
	out := []byte{'['}
	for _, b := range []byte(cdc.Placeholder) {
		out = strconv.AppendInt(appendSeparator(out), int64(b), 10)
	}
	return append(out, ']')
}()

// isPlaceholder knows the forms of text, bytes, arrays and maps.
func isPlaceholder(column value) bool {
	for element := range column.elements() { // only the first can be it
		return cdc.IsPlaceholder(element.text()) || bytes.Equal(column, placeholderNumbers)
	}
	for name := range column.members() {
		return cdc.IsPlaceholder(name.text())
	}
	return cdc.IsPlaceholder(column.text())
}

// literal returns a number or boolean, in quotes if the field's tag calls for them.
func (t target) literal(text string) value {
	if t.isQuoted {
		return quote(text)
	}
	return value(text)
}

// quote returns the string for a text that needs no escapes.
func quote(text string) value { return value(`"` + text + `"`) }
