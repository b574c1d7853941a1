package debezium

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"

	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/misread"
)

// keyCodec is the topicCodec for the keys of records. It refuses a key that differs from its type in any column, because different
// rows would become one.
type keyCodec struct {
	info
	goType       reflect.Type
	json         exactjson.External
	defaultCodec *coding.Codec
	unwrapper    unwrapper

	isStruct bool
	columns  columns // of a struct
	target   target  // of any other type
}

func newKeyCodec(t reflect.Type) *keyCodec {
	external, _ := exactjson.For(t)
	columns := columnsOf(t)
	for i, f := range columns.fields {
		columns.fields[i].target = f.target.inKey()
	}
	return &keyCodec{goType: t, json: external, defaultCodec: coding.DefaultKeyCodec(t), isStruct: hasFields(t), columns: columns, target: targetOf(t).inKey()}
}

func (c *keyCodec) CodecMistake() error {
	if err := coding.CheckDefaultKeyCodec(c.goType); err != nil {
		return fmt.Errorf("debezium.Table: %w; declare a struct with exactly the columns of the primary key", err)
	}
	return nil
}

func (c *keyCodec) Encode(key any) ([]byte, error) { return c.defaultCodec.Encode(key) }

func (c *keyCodec) Decode(data []byte, _ int) (any, error) {
	if c.isPlainText(data) {
		return c.defaultCodec.Decode(data, 1)
	}

	document, err := c.Unframe(data)
	if err != nil {
		return nil, err
	}
	return c.json.Decode(document)
}

// isPlainText reports whether data is the text of a single column, as from Encode, or from ExtractField and the StringConverter.
func (c *keyCodec) isPlainText(data []byte) bool {
	isTextual := c.target.kind == asText || c.target.kind == asCustom || c.target.kind == asTime
	if c.isStruct || !isTextual {
		return false
	}

	isOtherFormat := bytes.HasPrefix(data, []byte("Struct{")) || bytes.HasPrefix(data, []byte{0}) // a whole key as text, or a registry's frame
	document := parse(data)
	isDaysOrUnits := c.target.kind == asTime && document.isNumber()
	return !isOtherFormat && !isDaysOrUnits && !document.isObject() && !document.isString()
}

func (c *keyCodec) JSONDocument(data []byte) []byte {
	document, _ := c.Unframe(data) // Decode reports the error
	return document
}

// Unframe returns the converted key.
func (c *keyCodec) Unframe(data []byte) ([]byte, error) {
	key, s, err := c.unwrapper.unwrap(data)
	switch {
	case err != nil:
		return nil, err
	case key.isNull():
		return nil, errors.New("debezium: the key is null; give the table a primary key, or set the connector's message.key.columns")
	case !c.isStruct:
		return c.convertSingle(key, s)
	}

	if err := c.checkColumns(key); err != nil {
		return nil, err
	}
	return c.columns.convertRow(key, s)
}

func (c *keyCodec) convertSingle(key value, s *schema) ([]byte, error) {
	name, column := []byte("key"), key // ExtractField leaves a column without its name
	if key.isObject() && !isDecimal(s) {
		names := namesIn(key)
		if len(names) != 1 {
			return nil, fmt.Errorf("debezium: the key has the columns %.40q, but a %v holds one; declare a struct with a field for each key column", names, c.goType)
		}
		for quotedName, member := range key.members() {
			name, column = quotedName.text(), member
		}
		s = s.field(name)
	}

	if column.isNull() {
		return nil, nullColumnError(name)
	}
	return c.target.convertColumn(name, column, s)
}

// checkColumns fails unless each column of a key has its own field, and each field has a column.
func (c *keyCodec) checkColumns(key value) error {
	isRead := make(map[*field]bool)
	for name, column := range key.members() {
		f := c.columns.readerOf(name.text(), key)
		if f == nil || isRead[f] {
			return c.mismatch(key)
		}
		if column.isNull() {
			return nullColumnError(name.text())
		}
		isRead[f] = true
	}

	if !key.isObject() || len(isRead) < len(c.columns.fields) {
		return c.mismatch(key)
	}
	return nil
}

func (c *keyCodec) mismatch(key value) error {
	if !key.isObject() {
		return fmt.Errorf("debezium: the key is the single value %.40s; read it as the type of its column instead of %v", key, c.goType)
	}

	var fields []string
	for _, f := range c.columns.fields {
		fields = append(fields, f.JSONName)
	}
	return fmt.Errorf("debezium: the key has the columns %.40q, but %v has the fields %q, and they must be the same%s",
		namesIn(key), c.goType, fields, misread.ExplainEmptyFields(c.goType, key))
}

func nullColumnError(name []byte) error {
	return fmt.Errorf("debezium: column %.100q of the key is NULL, which would collide with the key whose value is zero; "+
		"name only NOT NULL columns in the connector's message.key.columns", name)
}

func namesIn(object value) (names []string) {
	for name := range object.members() {
		names = append(names, string(name.text()))
	}
	return names
}
