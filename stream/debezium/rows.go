package debezium

import (
	"bytes"
	"cmp"
	"fmt"
	"reflect"
	"slices"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/cdc"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// rowCodec is the topicCodec for the values of records.
type rowCodec struct {
	info
	goType    reflect.Type
	json      exactjson.External
	columns   columns
	unwrapper unwrapper
}

func newRowCodec(t reflect.Type, upgrades []flow.Upgrade) *rowCodec {
	external, _ := exactjson.For(t)
	return &rowCodec{info: info{slices.Clone(upgrades)}, goType: t, json: external, columns: columnsOf(t)}
}

func (c *rowCodec) CodecMistake() error {
	if i := slices.IndexFunc(c.upgrades, func(u flow.Upgrade) bool { return u == nil }); i >= 0 {
		return fmt.Errorf("debezium.Table: upgrade %d is nil; pass a function, which may return its input", i+1)
	}

	t := jsontype.Indirect(c.goType)
	hasColumns := t.Kind() == reflect.Struct || t.Kind() == reflect.Map || t.Kind() == reflect.Interface || decodesItself(t)
	if !hasColumns {
		return fmt.Errorf("debezium.Table: a %v cannot hold a row; declare a struct with a field for each column that you need", c.goType)
	}

	for _, name := range []string{cdc.After, "payload"} {
		if f := c.columns.readerOf([]byte(name), nil); f != c.columns.anyColumn && hasFields(f.Type) {
			return fmt.Errorf("debezium.Table: the field %s of %v is for an envelope, which the codec removes; pass the type of the row itself",
				f.Name, c.goType)
		}
	}
	return nil
}

// convertedMark ends a result of Encode that would be taken for something else, such as the nanoseconds of a time.Duration for a time
// without a unit. JSON ignores it, and Kafka Connect never writes it.
const convertedMark = " \t"

func (c *rowCodec) Encode(row any) ([]byte, error) {
	data, err := c.json.Marshal(row)
	if err != nil {
		return nil, err
	}

	if converted, _ := c.Unframe(data); !bytes.Equal(converted, data) { // also after an error, for which converted is nil
		data = append(data, convertedMark...)
	}
	return data, nil
}

func (c *rowCodec) Decode(data []byte, _ int) (any, error) {
	document, err := c.Unframe(data)
	if err != nil {
		return nil, err
	}

	row, err := c.json.Decode(document)
	if err != nil {
		return nil, fmt.Errorf("%w%s", err, c.remedyFor(data))
	}
	return row, nil
}

// remedyFor returns the end of the error for a row that was converted, but cannot be decoded. It is empty if no field is at fault.
func (c *rowCodec) remedyFor(data []byte) string {
	row, s, _ := c.findRow(data) // Unframe has succeeded
	for quotedName, column := range row.members() {
		name := quotedName.text()
		if f := c.columns.readerOf(name, row); f == nil || f.target.isAny {
			continue
		}

		alone, _ := c.columns.convertRow(fmt.Appendf(nil, "{%s:%s}", quotedName, column), s)
		if _, err := c.json.Decode(alone); err != nil {
			return fmt.Sprintf("; column %.100q does not fit its field, so %s", name, retypeRemedy(column, s.field(name)))
		}
	}
	return ""
}

func (c *rowCodec) JSONDocument(data []byte) []byte {
	document, _ := c.Unframe(data) // Decode reports the error
	return document
}

// Base64Columns returns the columns of bytes that a string field reads. A job reports them as possible misreads.
func (c *rowCodec) Base64Columns(data []byte) (names []string) {
	row, s, _ := c.findRow(data) // Decode reports the error
	for quotedName := range row.members() {
		name := quotedName.text()
		column := cmp.Or(s.field(name).items(), s.field(name))
		hasBytes := column.hasType("bytes") && !isDecimal(column)

		if f := c.columns.readerOf(name, row); hasBytes && f != nil && f.target.kind == asString {
			names = append(names, string(name))
		}
	}
	return names
}

// Unframe returns the converted row, with all its columns.
func (c *rowCodec) Unframe(data []byte) ([]byte, error) {
	if converted, isConverted := bytes.CutSuffix(data, []byte(convertedMark)); isConverted {
		return converted, nil
	}

	row, s, err := c.findRow(data)
	if err != nil {
		return nil, err
	}
	return c.columns.convertRow(row, s)
}

// findRow returns the row in a record as it is written, with its schema.
func (c *rowCodec) findRow(data []byte) (value, *schema, error) {
	payload, s, err := c.unwrapper.unwrap(data)
	if err != nil {
		return nil, nil, err
	}
	row, s, err := rowOf(payload, s)
	if err != nil {
		return nil, nil, err
	}
	if !row.isObject() {
		return nil, nil, fmt.Errorf("debezium: the record is %s, but a change event or a row is an object", row.kind())
	}
	return row, s, nil
}
