package registry_test

import (
	"encoding/binary"
	"fmt"
	"math/big"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
)

// readAs decodes a payload that was written with another schema.
func readAs[T any](writer, reader, payload string) (T, error) {
	s := newServer()
	s.SeedSchema("writer", 1, 9, sr.Schema{Schema: writer})
	return avro.Codec[T](s.connect(), reader).Decode(frame(9, payload), 1)
}

func varint(n int64) string { return string(binary.AppendVarint(nil, n)) }

func decimalOf(precision, scale any) string {
	return fmt.Sprintf(`{"type":"bytes","logicalType":"decimal","precision":%v,"scale":%v}`, precision, scale)
}

func fixedDecimalOf(size, precision, scale int) string {
	return fmt.Sprintf(`{"type":"fixed","name":"F%d","size":%[1]d,"logicalType":"decimal","precision":%d,"scale":%d}`, size, precision, scale)
}

func TestADecimalIsRescaledUnlessItDoesNotFit(t *testing.T) {
	const plus1280, minus1280 = "\x04\x05\x00", "\x04\xfb\x00"
	for name, test := range map[string]struct{ writer, reader, payload, want, problem string }{
		"wider":             {decimalOf(12, 2), decimalOf(14, 2), plus1280, "12.8000", ""},
		"narrower":          {decimalOf(14, 2), decimalOf(4, 2), minus1280, "-12.8000", ""},
		"finer":             {decimalOf(12, 2), decimalOf(14, 4), minus1280, "-12.8000", ""},
		"coarser":           {decimalOf(12, 2), decimalOf(12, 1), plus1280, "12.8000", ""},
		"one byte less":     {decimalOf(12, 2), decimalOf(12, 1), minus1280, "-12.8000", ""},
		"to fixed":          {decimalOf(12, 2), fixedDecimalOf(8, 18, 3), minus1280, "-12.8000", ""},
		"a longer fixed":    {fixedDecimalOf(2, 4, 2), `["null",` + fixedDecimalOf(4, 9, 2) + `]`, minus1280[1:], "-12.8000", ""},
		"a negative scale":  {decimalOf(5, -2), decimalOf(9, 0), plus1280, "128000.0000", ""},
		"no precision":      {decimalOf("null", `"2"`), decimalOf(9, 4), plus1280, "12.8000", ""},
		"of old Connect":    {`{"type":"bytes","connect.name":"org.apache.kafka.connect.data.Decimal","connect.parameters":{"scale":"2"}}`, decimalOf(9, 4), plus1280, "12.8000", ""},
		"too many digits":   {decimalOf(14, 2), decimalOf(3, 2), plus1280, "", "is a decimal(14,2) whose value does not fit decimal(3,2)"},
		"needs rounding":    {decimalOf(12, 2), decimalOf(12, 0), plus1280, "", "raise the precision or scale"},
		"an invalid scale":  {decimalOf(12, `"two"`), decimalOf(12, 0), plus1280, "", "scale is invalid"},
		"a huge scale":      {decimalOf(12, 1<<30), decimalOf(12, 0), plus1280, "", "beyond 65536"},
		"a huge value":      {decimalOf(12, 2), decimalOf(12, 0), varint(1<<20) + strings.Repeat("9", 1<<20), "", "at most 32768"},
		"written as a text": {`"string"`, decimalOf(12, 2), "\x0812.8", "", "is written as string"},
	} {
		t.Run(name, func(t *testing.T) {
			value, err := readAs[map[string]*big.Rat](recordOf("sum "+test.writer), recordOf("sum "+test.reader), test.payload)
			if test.problem != "" {
				require.ErrorContains(t, err, test.problem)
				return
			}
			require.NoError(t, err)
			require.Equal(t, test.want, value["sum"].FloatString(4))
		})
	}
}

func TestAStoredDecimalMayOnlyGainDigits(t *testing.T) {
	storage := func(schema string) codecs.Codec[*big.Rat] {
		return codecs.ForStorage(avro.Codec[*big.Rat](registry.ForTests(), schema))
	}
	old := decimalOf(12, 2)
	compare := storage(old).(codecs.Evolving).Compare

	stored := must(storage(old).Encode(big.NewRat(1234, 100)))
	for _, wider := range []string{decimalOf(14, 2), decimalOf(14, 4)} {
		require.NoError(t, errorOf(compare(old, wider)))
		require.Equal(t, "12.34", must(storage(wider).Decode(stored, 1)).FloatString(2))
	}

	for _, narrower := range []string{decimalOf(11, 2), decimalOf(12, 4), decimalOf(20, 1)} {
		require.ErrorContains(t, errorOf(compare(old, narrower)), "do not all fit")
	}
	require.ErrorIs(t, errorOf(storage(decimalOf(20, 1)).Decode(stored, 1)), registry.ErrSetup)
}

func TestAWritersFlawsDoNotMatter(t *testing.T) {
	const text = "\x02x"
	for extra, payload := range map[string]string{
		`"string","default":null`:                                text,
		`"string","order":"random","aliases":["id"]`:             text,
		`["null","long"],"default":"null"`:                       "\x00",
		`["string","string"]`:                                    "\x02" + text,
		`{"type":"array","items":"long"},"default":null`:         "\x00",
		`{"type":{"type":"string"}}`:                             text,
		`{"type":"enum","name":"E","symbols":["a b","a b"]}`:     "\x02",
		`{"type":"enum","name":"E","symbols":["A"],"default":1}`: "\x00",
		decimalOf(2, 5):                                          text,
		decimalOf(`"many"`, "[]"):                                text,
		decimalOf(10, 5) + `,"default":"AA=="`:                   text,
		fixedDecimalOf(1, 30, 0):                                 "x",
	} {
		s := newServer()
		s.SeedSchema("writer", 1, 9, sr.Schema{Schema: recordOf("extra "+extra, `id "long","default":"none"`)})
		codec := avro.Codec[map[string]int64](s.connect(), recordOf(`id "long"`))
		data := frame(9, payload+"\x0e")

		value, err := codec.Decode(data, 1)
		require.NoError(t, err, extra)
		require.EqualValues(t, 7, value["id"], extra)

		row := must(codec.(codecs.Framed).Unframe(data))
		require.Equal(t, value, must(codecs.ForStorage(codec).Decode(row, 1)), "a table's row has the flawed schema: %s", extra)
	}
}

func TestUnitsAreConvertedInASecondUseOfARecursiveType(t *testing.T) {
	type row struct {
		At     time.Time `avro:"at"`
		Parent *row      `avro:"parent"`
	}
	type envelope struct {
		After *row `avro:"after"`
	}
	rowIn := func(unit string) string {
		return `["null",{"type":"record","name":"Row","fields":[{"name":"at","type":{"type":"long","logicalType":"timestamp-` + unit +
			`"}},{"name":"parent","type":["null","Row"]}]}]`
	}

	payload := "\x00" + "\x02" + varint(5000) + "\x02" + varint(3000) + "\x00"
	value := must(readAs[envelope](recordOf("before "+rowIn("micros"), `after ["null","Row"]`), recordOf("after "+rowIn("millis")), payload))
	require.EqualValues(t, 5, value.After.At.UnixMilli())
	require.EqualValues(t, 3, value.After.Parent.At.UnixMilli())
}

const fewMegabytes = 20 << 20

// linkedRecords returns records that all refer to each other.
func linkedRecords(count int) string {
	schema := `"null"`
	for i := count - 1; i >= 0; i-- {
		fields := []string{`{"name":"at","type":{"type":"long","logicalType":"timestamp-micros"}}`}
		if i < count-1 {
			fields = append(fields, `{"name":"next","type":["null",`+schema+`]}`)
		}
		for j := range count {
			fields = append(fields, fmt.Sprintf(`{"name":"link%d","type":["null","T%[1]d"]}`, j))
		}
		schema = fmt.Sprintf(`{"type":"record","name":"T%d","fields":[%s]}`, i, strings.Join(fields, ","))
	}
	return schema
}

func TestLinkedAvroTypesArePreparedInProportionToTheirText(t *testing.T) {
	const count = 20
	writer := linkedRecords(count)
	reader := strings.ReplaceAll(writer, "micros", "millis")

	allocated := allocatedBy(func() {
		value := must(readAs[map[string]any](writer, reader, varint(5000)+strings.Repeat("\x00", count+1)))
		require.EqualValues(t, 5, value["at"].(time.Time).UnixMilli())
	})
	require.Less(t, allocated, fewMegabytes)
}

func TestAShortAvroValueCannotClaimMuchMemory(t *testing.T) {
	doubling := `{"type":"record","name":"E0","fields":[]}`
	for i := 1; i <= 22; i++ {
		doubling = fmt.Sprintf(`{"type":"record","name":"E%d","fields":[{"name":"a","type":%s},{"name":"b","type":"E%d"}]}`, i, doubling, i-1)
	}

	for name, test := range map[string]struct{ schema, payload string }{
		"arrays of nulls": {`{"type":"array","items":{"type":"array","items":"null"}}`, varint(5000) + strings.Repeat(varint(4000)+"\x00", 5000) + "\x00"},
		"nested lengths":  {recordOf(`all {"type":"array","items":"R"}`), strings.Repeat(varint(50_000), 300) + strings.Repeat("\x00", 50_000)},
		"nested arrays":   {recordOf("all " + strings.Repeat(`{"type":"array","items":`, 300) + `"R"` + strings.Repeat("}", 300)), strings.Repeat("\x02", 200_000)},
		"empty records":   {doubling, ""},
	} {
		t.Run(name, func(t *testing.T) {
			allocated := allocatedBy(func() { require.Error(t, errorOf(readAs[any](test.schema, test.schema, test.payload))) })
			require.Less(t, allocated, fewMegabytes)
		})
	}
}

func TestAWritersNamesAreLimited(t *testing.T) {
	long := strings.Replace(recordOf(), `"n"`, `"`+strings.Repeat("n", 2000)+`"`, 1)
	require.ErrorContains(t, errorOf(readAs[any](long, recordOf(), "")), "at most 1024 are allowed")
}
