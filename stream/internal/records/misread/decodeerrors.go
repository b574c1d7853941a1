package misread

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/kafkafence/persistence/internal/base/usercode"
)

// This file explains why a record cannot be decoded. Each explanation is empty, or starts with "; " so that it can
// follow an error's text.

// ExplainFraming explains data that starts like a well-known format around a payload.
func ExplainFraming(data []byte) string {
	if len(data) >= 5 && data[0] == 0 { // a registry's frame is a zero byte and a schema ID of four
		if id := int32(binary.BigEndian.Uint32(data[1:])); id > 0 { // a small binary integer starts with more zeros
			return fmt.Sprintf("; it seems to have the framing of a schema registry, with the schema ID %d, "+
				"which needs %s from the module github.com/kafkafence/persistence/registry", id, registryCodecFor(data[5:]))
		}
	}

	for _, f := range framings {
		if bytes.HasPrefix(data, []byte(f.prefix)) {
			return fmt.Sprintf("; it seems to be %s, which needs a codec from flow.NewCodec", f.name)
		}
	}
	return ""
}

var framings = []struct{ prefix, name string }{
	{"\x1f\x8b", "compressed with gzip"},
	{"\x28\xb5\x2f\xfd", "compressed with zstd"},
	{"Obj\x01", "an Avro container file"},
	{"\xc3\x01", "in Avro's single-object encoding"},
	{"\xff\xfe", "UTF-16"},
	{"\xfe\xff", "UTF-16"},
}

func registryCodecFor(payload []byte) string {
	if json.Valid(payload) {
		return "registry.JSON"
	}
	return "avro.Codec or protobuf.Codec"
}

// ExplainDecodeError explains why a document cannot be decoded into t. encoding/json names no field if a method has refused it.
func ExplainDecodeError(t reflect.Type, data []byte) string {
	document := parse(data)
	if document == nil {
		return explainNonFinite(data)
	}

	root := nodeOf(t)
	if text, isText := document.(string); isText && root.isStruct() && json.Valid([]byte(text)) {
		return "; the document is a string with JSON in it, so its producer has encoded it twice"
	}
	return root.explainValue(document, "$", false)
}

// explainNonFinite explains a document whose syntax fails at NaN or Infinity.
func explainNonFinite(data []byte) string {
	syntax, ok := errors.AsType[*json.SyntaxError](json.Unmarshal(data, new(json.RawMessage)))
	if !ok {
		return ""
	}

	// Versions of Go differ in whether the offset includes the wrong byte.
	rest := data[max(syntax.Offset-1, 0):]
	for _, word := range []string{"NaN", "Infinity"} {
		if i := bytes.Index(rest, []byte(word)); i >= 0 && i <= len(":-") {
			return "; " + word + " is not JSON, even in a field that the type lacks, so make the producer write null; " +
				"Python's json.dumps writes it unless allow_nan is False"
		}
	}
	return ""
}

// explainValue explains the first part of a value that cannot be decoded on its own.
func (n *typeNode) explainValue(value any, path string, isQuoted bool) (explanation string) {
	members, isObject := value.(object)
	elems, isArray := value.([]any)
	isMap := n.typ.Kind() == reflect.Map
	try := func(part *typeNode, value any, path string, isQuoted bool) {
		if explanation == "" && value != nil {
			explanation = part.explainValue(value, path, isQuoted)
		}
	}

	switch {
	case isObject && n.isStruct():
		for _, name := range slices.Sorted(maps.Keys(members)) {
			if f := n.fieldFor(name); f != nil {
				try(f.node, members[name], path+"."+name, hasOption(f.Field, "string"))
			}
		}
	case isObject && isMap && n.elem != nil:
		for _, name := range slices.Sorted(maps.Keys(members)) {
			try(n.elem, members[name], path+"[]", false)
		}
	case isArray && !isMap && n.elem != nil:
		for i, elem := range elems {
			try(n.elem, elem, fmt.Sprintf("%s[%d]", path, i), false)
		}
	case path != "$": // the error is about the whole document already
		return n.explainLeaf(value, path, isQuoted)
	}
	return explanation
}

// explainLeaf explains why a value cannot be decoded into n, if so. It decodes it as a struct's field, because only a tag can have
// the option "string".
func (n *typeNode) explainLeaf(value any, path string, isQuoted bool) string {
	onlyField := reflect.StructField{Name: "V", Type: n.typ}
	if isQuoted {
		onlyField.Tag = `json:",string"`
	}
	target := reflect.New(reflect.StructOf([]reflect.StructField{onlyField})).Interface()
	data, _ := json.Marshal(value) // it comes from parse

	err := usercode.Guard(func() error { return json.Unmarshal(fmt.Appendf(nil, `{"V":%s}`, data), target) })
	if err == nil {
		return ""
	}
	return fmt.Sprintf("; %s is %s that a %v does not accept%s", path, kindOf(value), n.typ, remedyFor(n.typ, value, isQuoted))
}

// kindOf describes a result of parse in an error, which must not quote it.
func kindOf(value any) string {
	switch value.(type) {
	case object:
		return "an object"
	case []any:
		return "an array"
	case string:
		return "a string"
	case bool:
		return "a boolean"
	}
	return "a number"
}

// remedyFor returns advice for the common reasons why t refuses a value.
func remedyFor(t reflect.Type, value any, isQuoted bool) string {
	text, isText := value.(string)
	number, isNumber := value.(json.Number)
	isTime := t == reflect.TypeFor[time.Time]()
	zero := reflect.Zero(t)
	isInteger := zero.CanInt() || zero.CanUint()
	isNumeric := isInteger || zero.CanFloat()
	lacksOption := isText && !isQuoted && isBasic(t) && json.Unmarshal([]byte(text), reflect.New(t).Interface()) == nil

	// For a number, the option "string" is no remedy: it would refuse the records and stored rows that have the other form.
	const bothForms = "read it as a json.Number, which accepts a number with or without quotes"
	switch {
	case isTime && isNumber:
		return "; read it as a number, and convert that with " + conversionOf(number)
	case isTime:
		return "; a time must look like 2006-01-02T15:04:05+07:00, so read it as a string, and convert that with time.Parse"
	case isQuoted && isNumber && isNumeric:
		return `; remove the option "string" from the field's tag, and ` + bothForms
	case isQuoted && !isText:
		return `; remove the option "string" from the field's tag`
	case lacksOption && isNumeric && text != "null":
		return "; " + bothForms
	case lacksOption:
		return "; for a value in quotes, give the field's tag the option \"string\", as in `json:\",string\"`"
	case isInteger && strings.ContainsAny(string(number), ".eE"):
		return "; read it as a float64 or json.Number, and convert that; pandas writes integers as floats if their column has missing values"
	case isNumeric && isBase64(text):
		return "; it may be a decimal of Kafka Connect in base64, so set the converter's decimal.format to NUMERIC, " +
			"or read it as a []byte, which is the unscaled integer in big-endian two's complement"
	}
	return ""
}

// isBase64 reports whether text is base64, and not a number in quotes.
func isBase64(text string) bool {
	data, err := base64.StdEncoding.Strict().DecodeString(text)
	return err == nil && len(data) > 0 && !json.Valid([]byte(text))
}

// isBasic reports whether t is predeclared, so that decoding it calls no method.
func isBasic(t reflect.Type) bool { return t.Name() != "" && t.PkgPath() == "" }

// ExplainEmptyFields explains why fields of t stay empty when a document is decoded into it.
func ExplainEmptyFields(t reflect.Type, data []byte) string {
	e := observations{}
	e.addValue(nodeOf(t), parse(data))

	var explanation strings.Builder
	for _, subject := range slices.Sorted(maps.Keys(e)) {
		if problem := e[subject].problem; problem != "" {
			explanation.WriteString("; " + problem)
		}
	}
	return explanation.String()
}

// ExplainKeyError explains how to read a key in JSON that cannot be decoded into t without a codec.
func ExplainKeyError(t reflect.Type, key []byte) string {
	if len(key) == 0 {
		return ""
	}

	switch format := formatOf(key); format.encoding {
	case jsonString:
		if decodesInto(t, key) {
			return fmt.Sprintf("; it is a JSON string in quotes, which needs the codec flow.JSON[%v](1)", t)
		}
		return "; it is a JSON string in quotes, so read it as a string " + format.decodingAdvice()
	case connectStruct, jsonObject, connectEnvelope:
		return "; read such keys " + format.decodingAdvice()
	}
	return ""
}

func decodesInto(t reflect.Type, data []byte) bool {
	return usercode.Guard(func() error { return json.Unmarshal(data, reflect.New(t).Interface()) }) == nil
}
