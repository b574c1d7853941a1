package exactjson

import (
	"bytes"
	"encoding"
	"encoding/json"
	"reflect"
	"slices"
	"unicode/utf8"
)

// This file decides whether encoding a value replaces invalid UTF-8 with U+FFFD. The JSON alone cannot tell, because an encoder
// may spell that replacement like a U+FFFD that the value really has.

var (
	literalReplacement = []byte("\ufffd")
	escapedReplacement = []byte(`\ufffd`)

	// replacements has what the linked encoding/json writes for an invalid byte, and the escape that other encoders write.
	replacements = slices.CompactFunc([][]byte{bytes.Trim(encode(reflect.ValueOf("\xff")), `"`), escapedReplacement}, bytes.Equal)
)

// mayHaveReplacement is a quick test that spares almost all values the other checks of this file.
func mayHaveReplacement(data []byte) bool {
	return slices.ContainsFunc(replacements, func(replacement []byte) bool { return bytes.Contains(data, replacement) })
}

// losesText reports whether json.Marshal, which must have accepted the value, replaces invalid UTF-8 in it.
func losesText(v reflect.Value) bool {
	_, found := findLostText(v)
	return found
}

// findLostText reports whether v has invalid UTF-8 that JSON would replace, and returns the path from v to that
// text.
func findLostText(v reflect.Value) (path string, found bool) {
	if !v.IsValid() { // behind a nil pointer or interface
		return "", false
	}
	n := nodeOf(v.Type())
	if n.marshalsItself(v) && v.CanInterface() {
		return "", methodLosesText(v, n)
	}

	switch n.Kind() {
	case reflect.String:
		return "", !utf8.ValidString(v.String())
	case reflect.Pointer, reflect.Interface:
		return findLostText(v.Elem())
	case reflect.Slice, reflect.Array, reflect.Map:
		for key, elem := range v.Seq2() {
			if keyLosesText(key) {
				return "", true
			}
			if path, found := findLostText(elem); found {
				return "[]" + path, true
			}
		}
	case reflect.Struct:
		for _, f := range n.fields {
			part, _ := v.FieldByIndexErr(f.index) // not valid behind a nil pointer
			if path, found := findLostText(part); found {
				return "." + f.name + path, true
			}
		}
	}
	return "", false
}

// keyLosesText is losesText for the key of a map. JSON ignores the methods of a key that is a string.
func keyLosesText(key reflect.Value) bool {
	switch {
	case key.Kind() == reflect.String:
		return !utf8.ValidString(key.String())
	case key.Kind() == reflect.Interface && !key.IsNil():
		return keyLosesText(key.Elem())
	case key.Kind() == reflect.Pointer && key.IsNil():
		return false
	}
	marshaler, ok := reflect.TypeAssert[encoding.TextMarshaler](key)
	return ok && marshalsInvalidText(marshaler)
}

func marshalsInvalidText(marshaler encoding.TextMarshaler) bool {
	text, _ := marshaler.MarshalText() // it has succeeded for json.Marshal
	return !utf8.Valid(text)
}

// methodLosesText is losesText for a value that marshals itself.
func methodLosesText(v reflect.Value, n *node) bool {
	data := encode(v)
	if !mayHaveReplacement(data) {
		return false
	}

	receiver := addressOf(v).Interface()
	_, writesJSON := receiver.(json.Marshaler)
	if marshaler, writesText := receiver.(encoding.TextMarshaler); writesText && !writesJSON {
		return marshalsInvalidText(marshaler)
	}

	return EncoderLosesText(receiver, data, func() (any, error) {
		decoded := reflect.New(n.Type).Interface()
		return decoded, Stored{root: n}.readBack(data, decoded)
	})
}

// EncoderLosesText reports whether a function of the user's has replaced invalid UTF-8 when it encoded value as data. Which parts
// of the value it writes is unknown. So the evidence is that invalid text does not come back from decode, and that a U+FFFD appears.
func EncoderLosesText(value any, data []byte, decode func() (any, error)) bool {
	if !mayHaveReplacement(data) {
		return false
	}
	before := countTexts(value)
	if before.invalid == 0 {
		return false
	}

	var after textCounts
	if decoded, err := decode(); err == nil { // the type of an output need not be readable
		after = countTexts(decoded)
	}

	lostInvalidText := after.invalid < before.invalid
	gainedReplacement := max(after.replacements, countReplacements(data)) > before.replacements
	return lostInvalidText && gainedReplacement
}

// textCounts describes the strings in a value, and the bytes from which a method could make strings.
type textCounts struct {
	invalid      int // texts that are not UTF-8
	replacements int // occurrences of U+FFFD
}

func countTexts(value any) (counts textCounts) {
	visited{}.hasPart(reflect.ValueOf(value), func(part reflect.Value) bool {
		text := textOf(part)
		if !utf8.Valid(text) {
			counts.invalid++
		}
		counts.replacements += countReplacements(text)
		return false // visits all parts
	})
	return counts
}

func countReplacements(text []byte) int {
	return bytes.Count(text, literalReplacement) + bytes.Count(text, escapedReplacement)
}

// textOf returns the content of a string, or of a slice or array of bytes. For other types it returns nil.
func textOf(v reflect.Value) (text []byte) {
	if v.Kind() == reflect.String {
		return []byte(v.String())
	}
	isList := v.Kind() == reflect.Slice || v.Kind() == reflect.Array
	if isList && v.Type().Elem().Kind() == reflect.Uint8 {
		for i := range v.Len() { // v.Bytes needs an addressable array
			text = append(text, byte(v.Index(i).Uint()))
		}
	}
	return text
}
