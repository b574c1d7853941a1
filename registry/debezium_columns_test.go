package registry_test

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"math/big"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/debezium"
)

// This file reads each type of column under each declaration. Confluent's and Apicurio's converters write the same types: only
// Connect's own types get a logicalType, and Debezium's have only a connect.name.

func debeziumType(kind, name string) string {
	return fmt.Sprintf(`{"type":%q,"connect.version":1,"connect.name":"io.debezium.%s"}`, kind, name)
}

func connectType(kind, name, logical string) string {
	return fmt.Sprintf(`{"type":%q,"connect.version":1,"connect.name":"org.apache.kafka.connect.data.%s",%s}`, kind, name, logical)
}

func logicalType(kind, name string) string {
	return fmt.Sprintf(`{"type":%q,"logicalType":%q}`, kind, name)
}

func avroDouble(f float64) string {
	return string(binary.LittleEndian.AppendUint64(nil, math.Float64bits(f)))
}

const (
	mysqlBoolean    = `{"type":"int","connect.type":"int16"}`
	variableDecimal = `{"type":"record","name":"VariableScaleDecimal","namespace":"io.debezium.data","fields":[{"name":"scale","type":"int"},
		{"name":"value","type":"bytes"}],"connect.name":"io.debezium.data.VariableScaleDecimal"}`
	point = `{"type":"record","name":"Point","namespace":"io.debezium.data.geometry","fields":[{"name":"x","type":"double"},
		{"name":"y","type":"double"},{"name":"wkb","type":["null","bytes"]},{"name":"srid","type":["null","int"]}]}`

	leapDay     = 19782
	leapMicros  = 1709190296789000
	leapInstant = "2024-02-29T07:04:56.789Z"
)

var (
	microTimestamp  = debeziumType("long", "time.MicroTimestamp")
	zonedTimestamp  = debeziumType("string", "time.ZonedTimestamp")
	microDuration   = debeziumType("long", "time.MicroDuration")
	timestampMicros = logicalType("long", "timestamp-micros")
	timeMicros      = logicalType("long", "time-micros")
)

// column is a value as a converter writes it.
type column struct {
	schema, data string
	means        string // the value in the form of show
	alsoMeans    string // other right forms, with spaces between them

	isPlain bool  // the producer does not say what the number or the bytes stand for
	number  int64 // of a time, for a reader that asks for it
}

func plainColumn(schema, data, means, alsoMeans string) column {
	return column{schema: schema, data: data, means: means, alsoMeans: alsoMeans, isPlain: true}
}

func textColumn(schema, text, alsoMeans string) column {
	return column{schema: schema, data: avroText(text), means: text, alsoMeans: alsoMeans}
}

func timeColumn(schema string, number int64, means, alsoMeans string) column {
	return column{schema: schema, data: avroLong(number), means: means, alsoMeans: alsoMeans, number: number}
}

func decimalColumn(logical, unscaled, means, alsoMeans string) column {
	return column{schema: connectType("bytes", "Decimal", logical), data: avroText(unscaled), means: means, alsoMeans: alsoMeans}
}

var columns = map[string]column{
	"boolean":        {schema: `"boolean"`, data: "\x01", means: "true", alsoMeans: "1 1ns"},
	"MySQL BOOLEAN":  plainColumn(mysqlBoolean, avroLong(1), "1", "true 1ns"),
	"smallint":       plainColumn(mysqlBoolean, avroLong(2), "2", "2ns"),
	"integer":        plainColumn(`"int"`, avroLong(-70000), "-70000", "-70µs"),
	"bigint":         plainColumn(`"long"`, avroLong(5e9), "5000000000", "5s"),
	"real":           {schema: `"float"`, data: "\x00\x00\x80\x3e", means: "0.25"},
	"double":         {schema: `"double"`, data: avroDouble(0.25), means: "0.25"},
	"double NaN":     {schema: `"double"`, data: avroDouble(math.NaN()), means: "NaN"},
	"double -inf":    {schema: `"double"`, data: avroDouble(math.Inf(-1)), means: "-Inf"},
	"numeric(10,2)":  decimalColumn(`"logicalType":"decimal","precision":10,"scale":2`, "\x04\xe2", "12.5", "12.50 12.5000 0x04e2"),
	"numeric(2,-3)":  decimalColumn(`"connect.parameters":{"scale":"-3"}`, "\x0c", "12000", "12000.0000 0x0c"),
	"numeric(2,5)":   decimalColumn(`"logicalType":"decimal","precision":2,"scale":5`, "\x0c", "0.00012", "0x0c"),
	"numeric":        {schema: variableDecimal, data: avroLong(1) + avroText("\x83"), means: "-12.5", alsoMeans: "-12.5000"},
	"numeric, fine":  {schema: variableDecimal, data: avroLong(6) + avroText("\x01"), means: "0.000001"},
	"numeric as NAN": textColumn(`"string"`, "NAN", ""),
	"numeric as 1.5": textColumn(`"string"`, "1.5", ""),

	"text":   textColumn(`"string"`, "tea", ""),
	"jsonb":  textColumn(debeziumType("string", "data.Json"), `{"a":1}`, ""),
	"enum":   textColumn(debeziumType("string", "data.Enum"), "open", ""),
	"uuid":   textColumn(debeziumType("string", "data.Uuid"), "0f8fad5b-d9cb-469f-a165-70867728950e", ""),
	"bytea":  plainColumn(`"bytes"`, avroText("\xff\x00"), "\xff\x00", ""),
	"bit(9)": textColumn(debeziumType("bytes", "data.Bits"), "\x05\x01", ""),

	"date":                timeColumn(debeziumType("int", "time.Date"), leapDay, "2024-02-29T00:00:00Z", "2024-02-29"),
	"date inf":            timeColumn(debeziumType("int", "time.Date"), -2147472692, "infinity", ""),
	"date -inf":           timeColumn(debeziumType("int", "time.Date"), -2147472691, "-infinity", ""),
	"date inf, snapshot":  timeColumn(debeziumType("int", "time.Date"), -622191234, "infinity", ""),
	"date -inf, snapshot": timeColumn(debeziumType("int", "time.Date"), -625821272, "-infinity", ""),
	"date of Connect":     timeColumn(connectType("int", "Date", `"logicalType":"date"`), leapDay, "2024-02-29T00:00:00Z", "2024-02-29"),
	"date as text":        textColumn(debeziumType("string", "time.IsoDate"), "2024-02-29Z", ""),
	"MySQL YEAR":          timeColumn(debeziumType("int", "time.Year"), 2024, "2024", ""),

	"timestamp":            timeColumn(microTimestamp, leapMicros, leapInstant, ""),
	"timestamp 9999":       timeColumn(microTimestamp, 253402214400e6, "9999-12-31T00:00:00Z", ""),
	"timestamp inf":        timeColumn(microTimestamp, math.MaxInt64, "infinity", ""),
	"timestamp -inf":       timeColumn(microTimestamp, math.MinInt64, "-infinity", ""),
	"timestamp inf, old":   timeColumn(microTimestamp, 9223372036825200000, "infinity", ""),
	"timestamp(3)":         timeColumn(debeziumType("long", "time.Timestamp"), leapMicros/1000, leapInstant, ""),
	"timestamp(3) inf":     timeColumn(debeziumType("long", "time.Timestamp"), 9223372036825200000, "infinity", ""),
	"timestamp(3) -inf":    timeColumn(debeziumType("long", "time.Timestamp"), -9223372036832400, "-infinity", ""),
	"timestamp(9)":         timeColumn(debeziumType("long", "time.NanoTimestamp"), leapMicros*1000, leapInstant, ""),
	"timestamp(9) inf":     timeColumn(debeziumType("long", "time.NanoTimestamp"), math.MaxInt64, "infinity", ""),
	"timestamp of Connect": timeColumn(connectType("long", "Timestamp", `"logicalType":"timestamp-millis"`), leapMicros/1000, leapInstant, ""),
	"timestamp as text":    textColumn(debeziumType("string", "time.IsoTimestamp"), leapInstant, ""),
	"timestamptz":          textColumn(zonedTimestamp, "2024-02-29T08:04:56.789000+01:00", leapInstant),
	"timestamptz 9999":     textColumn(zonedTimestamp, "9999-12-31T00:00:00Z", ""),
	"timestamptz BC":       textColumn(zonedTimestamp, "-0043-03-15T12:00:00.000000Z", ""),
	"timestamptz inf":      textColumn(zonedTimestamp, "infinity", ""),

	"time":             timeColumn(debeziumType("long", "time.MicroTime"), 90e6, "1m30s", "1970-01-01T00:01:30Z"),
	"time(3)":          timeColumn(debeziumType("int", "time.Time"), 90e3, "1m30s", "1970-01-01T00:01:30Z"),
	"time(9)":          timeColumn(debeziumType("long", "time.NanoTime"), 90e9, "1m30s", "1970-01-01T00:01:30Z"),
	"time of Connect":  timeColumn(connectType("int", "Time", `"logicalType":"time-millis"`), 90e3, "1m30s", "1970-01-01T00:01:30Z"),
	"timetz":           textColumn(debeziumType("string", "time.ZonedTime"), "07:04:56.789Z", ""),
	"interval":         timeColumn(microDuration, -90e6, "-1m30s", "1969-12-31T23:58:30Z"),
	"interval(9)":      timeColumn(debeziumType("long", "time.NanoDuration"), 90e9, "1m30s", "1970-01-01T00:01:30Z"),
	"interval, long":   timeColumn(microDuration, 1e16, "10000000000000000", ""),
	"interval as text": textColumn(debeziumType("string", "time.Interval"), "P1Y2M3DT4H5M6.78S", ""),

	"NULL":      {schema: `[` + microTimestamp + `,"null"]`, data: avroLong(1), means: "<nil>"},
	"nullable":  {schema: `["null",` + zonedTimestamp + `]`, data: avroPresent + avroText(leapInstant), means: leapInstant},
	"integer[]": plainColumn(`{"type":"array","items":["null","int"]}`, "\x04\x02\x0e\x00\x00", "[7 <nil>]", ""),
	"timestamp[] inf": {schema: `{"type":"array","items":["null",` + microTimestamp + `]}`,
		data: "\x02\x02" + avroLong(math.MaxInt64) + "\x00", means: "[infinity]"},
	"hstore": {schema: `{"type":"map","values":["null","string"]}`, data: "\x02\x02k\x00\x00", means: "map[k:<nil>]"},
	"point":  {schema: point, data: avroDouble(1) + avroDouble(2) + "\x00\x00", means: "map[srid:<nil> wkb:<nil> x:1 y:2]"},
}

// declaration is how a program reads a column.
type declaration struct{ schema, goType string }

// declarations returns the plausible ones.
func declarations() (all []declaration) {
	const (
		integers = "int32 int64 float64 json.Number time.Duration any"
		instants = "time.Time string int64 time.Duration any"
		times    = "time.Duration time.Time int64 any"
	)
	for schema, goTypes := range map[string]string{
		`"boolean"`:      "bool any",
		`"int"`:          integers,
		`"long"`:         integers,
		`"double"`:       "float64 time.Duration",
		`"string"`:       "string []byte time.Time *big.Rat any",
		`"bytes"`:        "[]byte string",
		decimalOf(20, 4): "*big.Rat json.Number float64 string int64",

		logicalType("string", "uuid"):                 "string",
		logicalType("int", "date"):                    instants,
		logicalType("long", "timestamp-millis"):       instants,
		timestampMicros:                               instants,
		logicalType("long", "timestamp-nanos"):        instants,
		logicalType("long", "local-timestamp-micros"): instants,
		logicalType("int", "time-millis"):             times,
		timeMicros:                                    times,
		microDuration:                                 "time.Duration",
		microTimestamp:                                "int32",
		zonedTimestamp:                                "time.Time",

		`["null",` + timestampMicros + `]`:                          "*time.Time",
		`{"type":"array","items":"int"}`:                            "[]int32",
		`{"type":"array","items":["null",` + timestampMicros + `]}`: "[]*time.Time",
	} {
		for goType := range strings.FieldsSeq(goTypes) {
			all = append(all, declaration{schema, goType})
		}
	}
	return all
}

type cell[T any] struct {
	V T `avro:"v"`
}

func rowOf(column string) string { return recordOf("v " + column) }

// cellReader decodes the column of a record. If a table would keep the writer's schema, it also checks the stored row.
type cellReader func(t *testing.T, record []byte) (any, error)

func newCellReader[T any](reg *registry.Registry, schema string) cellReader {
	codec := debezium.Avro[int64, cell[T]](reg, `"long"`, rowOf(schema)).Codec
	return func(t *testing.T, record []byte) (any, error) {
		require.NoError(t, codecs.Mistake(codec))
		row, err := codec.Decode(record, 1)
		if err != nil {
			return nil, err
		}

		if stored := must(codec.(codecs.Framed).Unframe(record)); stored != nil {
			require.Equal(t, show(row.V), show(must(codecs.ForStorage(codec).Decode(stored, 1)).V))
		}
		return row.V, nil
	}
}

var cellReaders = map[string]func(*registry.Registry, string) cellReader{
	"any":                newCellReader[any],
	"bool":               newCellReader[bool],
	"int32":              newCellReader[int32],
	"int64":              newCellReader[int64],
	"float32":            newCellReader[float32],
	"float64":            newCellReader[float64],
	"json.Number":        newCellReader[json.Number],
	"*big.Rat":           newCellReader[*big.Rat],
	"string":             newCellReader[string],
	"[]byte":             newCellReader[[]byte],
	"time.Time":          newCellReader[time.Time],
	"*time.Time":         newCellReader[*time.Time],
	"*string":            newCellReader[*string],
	"time.Duration":      newCellReader[time.Duration],
	"[]int32":            newCellReader[[]int32],
	"[]*int32":           newCellReader[[]*int32],
	"[]*time.Time":       newCellReader[[]*time.Time],
	"[]*string":          newCellReader[[]*string],
	"map[string]*string": newCellReader[map[string]*string],
	"map[string]any":     newCellReader[map[string]any],
}

// columnFixture keeps a codec for each declaration, because creating one takes far longer than using it.
type columnFixture struct {
	server  *server
	reg     *registry.Registry
	readers map[declaration]cellReader
	lastID  int
}

func newColumnFixture() *columnFixture {
	s := newDebeziumServer()
	return &columnFixture{server: s, reg: s.connect(), readers: map[declaration]cellReader{}, lastID: 100}
}

func (f *columnFixture) read(t *testing.T, d declaration, record []byte) (any, error) {
	if f.readers[d] == nil {
		require.Contains(t, cellReaders, d.goType)
		f.readers[d] = cellReaders[d.goType](f.reg, d.schema)
	}
	return f.readers[d](t, record)
}

// register returns a record of a new schema.
func (f *columnFixture) register(schema, data string) []byte {
	f.lastID++
	f.server.SeedSchema(fmt.Sprint("captured-", f.lastID), 1, f.lastID, sr.Schema{Schema: schema})
	return frame(uint32(f.lastID), data)
}

// narrowRow returns a record with only the column v. A table stores it under the codec's schema.
func (f *columnFixture) narrowRow(c column) []byte { return f.register(rowOf(c.schema), c.data) }

// wideRow returns a record with one more column. A table stores it under the writer's schema.
func (f *columnFixture) wideRow(c column) []byte {
	schema := `{"type":"record","name":"Value","fields":[{"name":"v","type":` + c.schema + `},{"name":"other","type":"int"}]}`
	return f.register(schema, c.data+avroLong(0))
}

// show returns a text that does not depend on the Go type.
func show(value any) string {
	switch v := value.(type) {
	case *big.Rat:
		digits, _ := v.FloatPrec()
		return v.FloatString(digits)
	case time.Time:
		return v.UTC().Format(time.RFC3339Nano)
	case float64:
		return strconv.FormatFloat(v, 'f', -1, 64)
	case []byte:
		return string(v)
	}

	switch v := reflect.ValueOf(value); {
	case v.Kind() == reflect.Pointer && !v.IsNil():
		return show(v.Elem().Interface())
	case v.Kind() == reflect.Slice:
		var elements []string
		for _, element := range v.Seq2() {
			elements = append(elements, show(element.Interface()))
		}
		return fmt.Sprint(elements)
	case v.Kind() == reflect.Pointer:
		return "<nil>"
	}
	return fmt.Sprint(value)
}

var unitOfDeclaration = regexp.MustCompile(`"logicalType":"(date|[a-z-]*time[a-z-]*)"`)

// isRight reports whether a value is one that the column can stand for.
func (f *columnFixture) isRight(t *testing.T, c column, d declaration, record []byte, value any) bool {
	forms := append(strings.Fields(c.alsoMeans), c.means)
	data, isBytes := value.([]byte)
	if slices.Contains(forms, show(value)) || (isBytes && slices.Contains(forms, fmt.Sprintf("%#x", data))) {
		return true
	}

	hasUnit := unitOfDeclaration.MatchString(d.schema)
	isNumber := slices.Contains([]string{"int32", "int64", "float64", "json.Number", "any"}, d.goType)
	switch {
	case c.isPlain:
		return strings.Contains(d.schema, "logicalType") || d.schema == microTimestamp // the reader says what it means
	case d.schema == microTimestamp && isNumber: // the same unit as timestampMicros
		return f.isRight(t, c, declaration{timestampMicros, "int64"}, record, reflect.ValueOf(value).Int())
	case isNumber && !hasUnit:
		return c.number != 0 && slices.Contains([]string{fmt.Sprint(c.number), show(float64(c.number))}, show(value))
	case d.goType == "int64": // it counts in the unit of the declaration
		asTime, err := f.read(t, declaration{d.schema, "time.Time"}, record)
		return value == c.number || (err == nil && slices.Contains(forms, show(asTime)))
	}
	return false
}

var columnRemedy = regexp.MustCompile(`; (?:declare the column as (\S+), and )?give its field the type ([^\s;:]+)`)

// follow returns the declaration that an error asks for.
func (d declaration) follow(t *testing.T, err error) declaration {
	require.Error(t, err)
	if strings.HasSuffix(err.Error(), "raise the precision or scale in the codec's schema") {
		return declaration{decimalOf(30, 10), "*big.Rat"}
	}

	remedy := columnRemedy.FindStringSubmatch(err.Error())
	require.NotNil(t, remedy, "no remedy for %v: %v", d, err)
	if remedy[1] == "" {
		return declaration{d.schema, remedy[2]}
	}
	return declaration{remedy[1], remedy[2]}
}

func TestEachAvroColumnIsReadRightOrRefusedWithARemedyThatWorks(t *testing.T) {
	f := newColumnFixture()
	for _, name := range slices.Sorted(maps.Keys(columns)) {
		t.Run(name, func(t *testing.T) {
			c := columns[name]
			record := f.narrowRow(c)

			for _, d := range declarations() {
				value, err := f.read(t, d, record)

				// A remedy for a type does not know the values, so one such as infinity can need a second remedy.
				const maxRemedies = 2
				for remedies := 0; err != nil && remedies < maxRemedies; remedies++ {
					d = d.follow(t, err)
					value, err = f.read(t, d, record)
				}

				require.NoError(t, err, d)
				assert.True(t, f.isRight(t, c, d, record, value), "%v reads %q", d, show(value))
			}
		})
	}
}

func TestAnAvroColumnIsReadUnderItsUsualDeclarations(t *testing.T) {
	f := newColumnFixture()
	for _, test := range []struct {
		column string
		declaration
		want string
	}{
		{"timestamptz", declaration{timestampMicros, "time.Time"}, leapInstant},
		{"timestamptz", declaration{`"string"`, "time.Time"}, leapInstant},
		{"nullable", declaration{`["null",` + timestampMicros + `]`, "*time.Time"}, leapInstant},
		{"timestamp", declaration{`"string"`, "string"}, leapInstant},
		{"timestamp", declaration{timestampMicros, "string"}, leapInstant},
		{"timestamp", declaration{`"long"`, "int64"}, fmt.Sprint(leapMicros)},
		{"timestamp inf", declaration{timestampMicros, "int64"}, fmt.Sprint(math.MaxInt64)},
		{"date", declaration{`["string","long"]`, "any"}, fmt.Sprint(leapDay)},
		{"interval", declaration{timeMicros, "time.Duration"}, "-1m30s"},
		{"interval", declaration{`"long"`, "int64"}, "-90000000"},
		{"time(9)", declaration{`"long"`, "time.Duration"}, "1m30s"},
		{"bigint", declaration{`"long"`, "time.Duration"}, "5s"},
		{"bigint", declaration{logicalType("long", "timestamp-millis"), "time.Time"}, "1970-02-27T20:53:20Z"},
		{"boolean", declaration{`"int"`, "int32"}, "1"},
		{"MySQL BOOLEAN", declaration{`"boolean"`, "bool"}, "true"},
		{"numeric", declaration{decimalOf(20, 4), "*big.Rat"}, "-12.5"},
		{"numeric", declaration{variableDecimal, "map[string]any"}, "map[scale:1 value:[131]]"},
		{"numeric(10,2)", declaration{`"bytes"`, "[]byte"}, "\x04\xe2"},
		{"bytea", declaration{`"string"`, "string"}, "\xff\x00"},
	} {
		value, err := f.read(t, test.declaration, f.wideRow(columns[test.column]))
		if assert.NoError(t, err, test) {
			assert.Equal(t, test.want, show(value), test)
		}
	}
}

func TestAnAvroNumberThatItsGoTypeCannotHoldNamesAnother(t *testing.T) {
	f := newColumnFixture()
	record := f.narrowRow(columns["double NaN"])
	for _, goType := range []string{"int64", "json.Number"} {
		d := declaration{`"double"`, goType}
		_, err := f.read(t, d, record)
		require.Equal(t, "NaN", show(must(f.read(t, d.follow(t, err), record))))
	}
}

// A table must read a row that it has accepted under weaker checks, or no later record could replace that row.
func TestAStoredAvroRowIsNotRefusedForItsMeaning(t *testing.T) {
	f := newColumnFixture()
	infinite := f.wideRow(columns["timestamp inf"])
	codec := debezium.Avro[int64, cell[time.Time]](f.reg, `"long"`, rowOf(timestampMicros)).Codec
	require.ErrorContains(t, errorOf(codec.Decode(infinite, 1)), "is infinite")

	stored := must(codec.(codecs.Framed).Unframe(infinite))
	require.Equal(t, time.UnixMicro(math.MaxInt64).UTC(), must(codecs.ForStorage(codec).Decode(stored, 1)).V)
}
