package debezium_test

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"math/big"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/debezium"
)

// This file reads each ordinary type of column as each Go type, and follows the remedy of each refusal.

// goType reads the column c. Its functions return the JSON of the field.
type goType struct {
	read       func(record string) (string, error)
	store      func(record string) ([]byte, error)
	readStored func(row []byte, upgrade flow.Upgrade) (string, error)
}

func goTypeOf[T any]() goType {
	type row = struct{ C T }
	codec := debezium.Table[int, row]().Codec
	describe := func(r row, err error) (string, error) {
		text, _ := json.Marshal(&r.C)
		return string(text), err
	}

	return goType{
		read:  func(record string) (string, error) { return describe(codec.Decode([]byte(record), 1)) },
		store: func(record string) ([]byte, error) { return codec.(codecs.Framed).Unframe([]byte(record)) },
		readStored: func(stored []byte, upgrade flow.Upgrade) (string, error) {
			return describe(codecs.ForStorage(debezium.Table[int, row](upgrade).Codec).Decode(stored, 1))
		},
	}
}

var goTypes = map[string]goType{
	"bool":            goTypeOf[bool](),
	"uint8":           goTypeOf[uint8](),
	"int64":           goTypeOf[int64](),
	"float64":         goTypeOf[float64](),
	"json.Number":     goTypeOf[json.Number](),
	"*big.Int":        goTypeOf[*big.Int](),
	"*big.Rat":        goTypeOf[*big.Rat](),
	"string":          goTypeOf[string](),
	"[]byte":          goTypeOf[[]byte](),
	"time.Time":       goTypeOf[time.Time](),
	"time.Duration":   goTypeOf[time.Duration](),
	"netip.Addr":      goTypeOf[netip.Addr](),
	"json.RawMessage": goTypeOf[json.RawMessage](),
	"any":             goTypeOf[any](),
	"struct":          goTypeOf[struct{ X, Y float64 }](),
	"map[string]any":  goTypeOf[map[string]any](),
	"[1]int64":        goTypeOf[[1]int64](),
	"[]int64":         goTypeOf[[]int64](),
	"[]json.Number":   goTypeOf[[]json.Number](),
	"[]string":        goTypeOf[[]string](),
	"[]time.Time":     goTypeOf[[]time.Time](),
	"[]time.Duration": goTypeOf[[]time.Duration](),
}

// readings has the JSON of a field for each Go type that reads a value. A key can name several types. All others must refuse the value.
type readings map[string]string

func (r readings) of(typeName string) (want string, isRead bool) {
	for names, want := range r {
		if slices.Contains(strings.Fields(names), typeName) {
			return want, true
		}
	}
	return "", false
}

// columnValue is a value as Debezium writes it. An unusual one names an ordinary value that the same topic can have before it.
type columnValue struct {
	name, record string
	readings     readings
	follows      string
}

func plain(kind, value string) string { return withSchema(`"type":"`+kind+`"`, value) }

func named(kind, name, value string) string {
	return withSchema(fmt.Sprintf(`"type":%q,"name":"io.debezium.%s"`, kind, name), value)
}

func arrayOf(items, value string) string {
	return withSchema(`"type":"array","items":{`+items+`}`, value)
}

func asText(value string) readings { return readings{"string any": value} }

// asInstant is for a date or timestamp that is written as a number beyond the range of a uint8.
func asInstant(number, text string, isTime bool) readings {
	var rounded float64
	_ = json.Unmarshal([]byte(number), &rounded)
	roundedText, _ := json.Marshal(rounded)

	r := readings{"int64 json.Number *big.Int": number, "float64": string(roundedText), "*big.Rat": `"` + number + `"`, "string any": text}
	if isTime {
		r["time.Time"] = text
	}
	return r
}

func instant(name, number, text string) columnValue {
	return columnValue{name: name, record: named("int64", "time."+name, number), readings: asInstant(number, text, true)}
}

func beyond(name, number, text string) columnValue {
	return columnValue{name + " " + number, named("int64", "time."+name, number), asInstant(number, text, false), name}
}

func asDuration(nanoseconds string) readings {
	return readings{"time.Duration *big.Int any": nanoseconds}
}

const integers = "uint8 int64 *big.Int"

var columnValues = []columnValue{
	{"boolean", plain("boolean", `true`), readings{"bool any": `true`, integers + " float64 json.Number": `1`, "*big.Rat": `"1"`}, ""},
	{"BOOLEAN as a number", plain("int16", `1`), readings{"bool": `true`, integers + " float64 json.Number any": `1`, "*big.Rat": `"1"`}, "boolean"},
	{"BOOLEAN that is false", plain("int8", `0`), readings{"bool": `false`, integers + " float64 json.Number any": `0`, "*big.Rat": `"0"`}, "boolean"},
	{"BOOLEAN that is 2", plain("int16", `2`), readings{integers + " float64 json.Number any": `2`, "*big.Rat": `"2"`}, "boolean"},
	{"bigint", plain("int64", `7`), readings{integers + " float64 json.Number any": `7`, "*big.Rat": `"7"`}, ""},
	{"negative bigint", plain("int64", `-7`), readings{"int64 *big.Int float64 json.Number any": `-7`, "*big.Rat": `"-7"`}, "bigint"},
	{"YEAR", named("int32", "time.Year", `2024`), readings{"int64 *big.Int float64 json.Number any": `2024`, "*big.Rat": `"2024"`}, ""},

	{"double", plain("double", `3.0`), readings{integers + " float64 json.Number any": `3`, "*big.Rat": `"3"`, "string": `"3.0"`}, ""},
	{"fraction", plain("double", `0.25`), readings{"float64 json.Number any": `0.25`, "*big.Rat": `"1/4"`, "string": `"0.25"`}, "double"},
	{"real", plain("float", `2.5E-4`), readings{"float64 json.Number any": `0.00025`, "*big.Rat": `"1/4000"`, "string": `"2.5E-4"`}, ""},
	{"NaN", plain("double", `"NaN"`), asText(`"NaN"`), "double"},
	{"negative infinity", plain("double", `"-Infinity"`), asText(`"-Infinity"`), "double"},

	{"numeric", withSchema(decimal(2), `"BLA="`), readings{integers + " float64 json.Number": `12`, "*big.Rat string any": `"12"`}, ""},
	{"numeric with a fraction", withSchema(decimal(2), `"Au4="`), readings{"float64 json.Number": `7.5`, "*big.Rat": `"15/2"`, "string any": `"7.5"`}, "numeric"},
	{"numeric without a scale", named("struct", "data.VariableScaleDecimal", `{"scale":1,"value":"Sw=="}`),
		readings{"float64 json.Number": `7.5`, "*big.Rat": `"15/2"`, "string any": `"7.5"`}, ""},
	{"numeric as text", plain("string", `"7.50"`), readings{"float64 json.Number": `7.5`, "*big.Rat": `"15/2"`, "string any": `"7.50"`}, ""},
	{"NaN as text", plain("string", `"NAN"`), asText(`"NAN"`), "numeric as text"},
	{"infinity as text", plain("string", `"POSITIVE_INFINITY"`), asText(`"POSITIVE_INFINITY"`), "numeric as text"},

	{"text", plain("string", `"tea for two"`), asText(`"tea for two"`), ""},
	{"inet", plain("string", `"10.0.0.1"`), readings{"string any netip.Addr": `"10.0.0.1"`}, ""},
	{"uuid", named("string", "data.Uuid", `"a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"`), asText(`"a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"`), ""},
	{"enum that looks like base64", named("string", "data.Enum", `"paid"`), asText(`"paid"`), ""},
	{"jsonb", named("string", "data.Json", `"{\"x\":1}"`), asText(`"{\"x\":1}"`), ""},
	{"bytea that looks like a number", plain("bytes", `"1234"`), readings{"[]byte string any": `"1234"`}, ""},
	{"bytea as text", plain("string", `"AP8Q"`), readings{"[]byte string any": `"AP8Q"`}, ""},
	{"bit(8)", named("bytes", "data.Bits", `"BQ=="`), readings{"[]byte string any": `"BQ=="`}, ""},
	{"point", named("struct", "data.geometry.Point", `{"x":1.5,"y":2}`), readings{"struct": `{"X":1.5,"Y":2}`, "map[string]any any": `{"x":1.5,"y":2}`}, ""},

	instant("Date", `19782`, `"2024-02-29T00:00:00Z"`),
	beyond("Date", `-2147472692`, `"infinity"`),
	beyond("Date", `2146033979`, `"infinity"`),
	beyond("Date", `-622191234`, `"infinity"`),
	beyond("Date", `-2147472691`, `"-infinity"`),
	beyond("Date", `-625821272`, `"-infinity"`),
	beyond("Date", `2932897`, `"+10000-01-01T00:00:00Z"`),
	beyond("Date", `-735160`, `"-0043-03-15T00:00:00Z"`),
	instant("Timestamp", `1500`, `"1970-01-01T00:00:01.5Z"`),
	beyond("Timestamp", `9223372036825200000`, `"infinity"`),
	beyond("Timestamp", `9223372036825200`, `"infinity"`),
	beyond("Timestamp", `-9223372036832400`, `"-infinity"`),
	instant("MicroTimestamp", `9223372036825200`, `"2262-04-11T23:47:16.8252Z"`),
	beyond("MicroTimestamp", `9223372036854775807`, `"infinity"`),
	beyond("MicroTimestamp", `-9223372036854775808`, `"-infinity"`),
	beyond("MicroTimestamp", `-9223372036832400000`, `"-infinity"`),
	instant("NanoTimestamp", `1500`, `"1970-01-01T00:00:00.0000015Z"`),
	beyond("NanoTimestamp", `9223372036854775807`, `"infinity"`),
	{"date as text", named("string", "time.IsoDate", `"2024-02-29Z"`), readings{"time.Time": `"2024-02-29T00:00:00Z"`, "string any": `"2024-02-29Z"`}, ""},
	{"timestamptz", named("string", "time.ZonedTimestamp", `"2024-02-29T07:04:56.5Z"`), readings{"time.Time string any": `"2024-02-29T07:04:56.5Z"`}, ""},
	{"infinite timestamptz", named("string", "time.ZonedTimestamp", `"infinity"`), asText(`"infinity"`), "timestamptz"},
	{"distant timestamptz", named("string", "time.ZonedTimestamp", `"+10000-01-01T00:00:00Z"`), asText(`"+10000-01-01T00:00:00Z"`), "timestamptz"},

	{"time(3)", named("int32", "time.Time", `1500`), asDuration(`1500000000`), ""},
	{"time", named("int64", "time.MicroTime", `86400000000`), asDuration(`86400000000000`), ""},
	{"timetz", named("string", "time.ZonedTime", `"00:01:00.5Z"`), readings{"time.Duration": `60500000000`, "string any": `"00:01:00.5Z"`}, ""},
	{"timetz at midnight", named("string", "time.ZonedTime", `"24:00:00Z"`), readings{"time.Duration": `86400000000000`, "string any": `"24:00:00Z"`}, "timetz"},
	{"interval", named("int64", "time.MicroDuration", `-1500`), asDuration(`-1500000`), ""},
	{"interval of 300 years", named("int64", "time.MicroDuration", `9467280000000000`), readings{"*big.Int any": `9467280000000000000`}, "interval"},
	{"interval as text", named("string", "time.Interval", `"P1Y2M3DT4H5M6.78S"`), asText(`"P1Y2M3DT4H5M6.78S"`), ""},

	{"integer[]", arrayOf(`"type":"int32"`, `[7,300]`), readings{"[]int64 []json.Number any": `[7,300]`}, ""},
	{"text[]", arrayOf(`"type":"string"`, `["a b"]`), readings{"[]string any": `["a b"]`}, ""},
	{"numeric[]", arrayOf(decimal(2), `["Au4="]`), readings{"[]json.Number": `[7.5]`, "[]string any": `["7.5"]`}, ""},
	{"date[]", arrayOf(logical("Date"), `[1]`), readings{"[1]int64 []int64 []json.Number": `[1]`, "[]time.Time []string any": `["1970-01-02T00:00:00Z"]`}, ""},
	{"time[]", arrayOf(logical("MicroTime"), `[1]`), readings{"[]time.Duration any": `[1000]`}, ""},

	{"boolean without a schema", withoutSchema(`false`), readings{"bool any": `false`, integers + " float64 json.Number": `0`, "*big.Rat": `"0"`}, ""},
	{"text without a schema", withoutSchema(`"tea for two"`), asText(`"tea for two"`), ""},
	{"double without a schema", withoutSchema(`0.25`), readings{"float64 json.Number any": `0.25`, "*big.Rat": `"1/4"`, "string": `"0.25"`}, ""},
	{"infinity without a schema", withoutSchema(`"Infinity"`), readings{"string any []byte": `"Infinity"`}, "double without a schema"},
}

func columnValueNamed(name string) columnValue {
	return columnValues[slices.IndexFunc(columnValues, func(c columnValue) bool { return c.name == name })]
}

func TestEachColumnIsReadRightOrRefusedByEachType(t *testing.T) {
	for _, c := range columnValues {
		for typeName, goType := range goTypes {
			pair := c.name + " as " + typeName
			got, err := goType.read(c.record)
			if typeName == "json.RawMessage" { // it takes any JSON
				assert.NoError(t, err, pair)
				continue
			}

			want, isRead := c.readings.of(typeName)
			if !isRead {
				assert.Error(t, err, "%s: got %s", pair, got)
				continue
			}

			if assert.NoError(t, err, pair) {
				assert.Equal(t, want, got, pair)
			}
		}
	}
}

var typeInRemedy = regexp.MustCompile(`read it as (?:the type|an?) ([^\s,;]+)`)

// advisedType returns the Go type that an error names.
func advisedType(err error) string {
	match := typeInRemedy.FindStringSubmatch(err.Error())
	switch {
	case match == nil:
		return ""
	case strings.Contains(err.Error(), "has an element that"):
		return "[]" + match[1]
	}
	return match[1]
}

func TestTheTypeInARefusalReadsTheColumn(t *testing.T) {
	for _, c := range columnValues {
		for typeName, goType := range goTypes {
			_, err := goType.read(c.record)
			if err == nil {
				continue
			}

			advised := advisedType(err)
			require.Contains(t, goTypes, advised, "%s as %s: %v", c.name, typeName, err)
			require.NotContains(t, advised, "any", "a job cannot store an interface")
			_, err = goTypes[advised].read(c.record)

			// A type that reads no value of the column is first pointed to the one for its ordinary values.
			ordinary := columnValueNamed(cmp.Or(c.follows, c.name))
			if _, readsOrdinary := ordinary.readings.of(typeName); err != nil && c.follows != "" && !readsOrdinary {
				advised = advisedType(err)
				_, err = goTypes[advised].read(c.record)
			}
			assert.NoError(t, err, "%s as %s, then as %s", c.name, typeName, advised)
		}
	}
}

// advisedUpgrade returns the upgrade that an error describes, or nil.
func advisedUpgrade(err error) flow.Upgrade {
	switch {
	case strings.Contains(err.Error(), "upgrade, which returns its input"):
		return func(row []byte) ([]byte, error) { return row, nil }
	case strings.Contains(err.Error(), "upgrade, which replaces the column's true and false with 1 and 0"):
		return func(row []byte) ([]byte, error) { return bytes.ReplaceAll(row, []byte("true"), []byte("1")), nil }
	case strings.Contains(err.Error(), "upgrade, which puts quotes around the column's numbers"):
		number := regexp.MustCompile(`:([-+.\deE]+)`)
		return func(row []byte) ([]byte, error) { return number.ReplaceAll(row, []byte(`:"$1"`)), nil }
	}
	return nil
}

func TestTheRemedyForAnUnusualValueReadsTheEarlierRecordsAndStoredRows(t *testing.T) {
	for _, c := range columnValues {
		earlier := columnValueNamed(cmp.Or(c.follows, c.name))
		for typeName, goType := range goTypes {
			_, earlierErr := goType.read(earlier.record)
			_, refusal := goType.read(c.record)
			if earlierErr != nil || refusal == nil {
				continue
			}

			pair := fmt.Sprintf("%s as %s: %v", c.name, typeName, refusal)
			advised, upgrade := goTypes[advisedType(refusal)], advisedUpgrade(refusal)
			require.NotNil(t, upgrade, pair)
			_, err := advised.read(earlier.record)
			assert.NoError(t, err, pair)

			stored, err := goType.store(earlier.record)
			require.NoError(t, err, pair)
			_, err = advised.readStored(stored, upgrade)
			assert.NoError(t, err, pair)
		}
	}
}

func TestAStringThatHasStoredBytesCanBecomeASlice(t *testing.T) {
	stored, err := goTypes["string"].store(plain("bytes", `"AP8Q"`))
	require.NoError(t, err)

	got, err := goTypes["[]byte"].readStored(stored, func(row []byte) ([]byte, error) { return row, nil })
	require.NoError(t, err)
	require.Equal(t, `"AP8Q"`, got)
}

func TestAKeyOfBytesIsItsBase64(t *testing.T) {
	got, err := key[string](plain("bytes", `"AP8Q"`))
	require.NoError(t, err)
	require.Equal(t, "AP8Q", got)

	got, err = key[struct{ C string }](plain("bytes", `"AP8Q"`))
	require.NoError(t, err)
	require.Equal(t, "{AP8Q}", got)
}

func TestTheBase64OfBytesMatchesTheirKey(t *testing.T) {
	record := plain("bytes", `"AP8Q"`)
	row, err := debezium.Table[int, struct{ C []byte }]().Codec.Decode([]byte(record), 1)
	require.NoError(t, err)
	primaryKey, err := key[string](record)
	require.NoError(t, err)
	require.Equal(t, primaryKey, base64.StdEncoding.EncodeToString(row.C))
}

func TestAnUnusualTimeInAKeyKeepsItsStoredText(t *testing.T) {
	for record, want := range map[string]string{
		named("int32", "time.Date", `19782`):                          "2024-02-29T00:00:00Z",
		named("int32", "time.Date", `-2147472692`):                    "-2147472692",
		named("int32", "time.Date", `2932897`):                        "2932897",
		named("int64", "time.MicroTimestamp", `9223372036854775807`):  "9223372036854775807",
		named("int64", "time.MicroTimestamp", `9223372036825200000`):  "infinity",
		named("int64", "time.MicroTimestamp", `-9223372036832400000`): "-infinity",
	} {
		got, err := key[string](record)
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
}

func TestTheSettingInARefusalMakesTheColumnReadable(t *testing.T) {
	for _, c := range []struct {
		typeName, record, remedy string
		newTypeName, newRecord   string
	}{
		{"*big.Rat", withoutSchema(`"Au4="`), "decimal.handling.mode to string", "*big.Rat", withoutSchema(`"7.50"`)},
		{"*big.Rat", withoutSchema(`"Au4="`), "schemas.enable to true", "*big.Rat", withSchema(decimal(2), `"Au4="`)},
		{"time.Time", withoutSchema(`19782`), "time.precision.mode to isostring", "time.Time", withoutSchema(`"2024-02-29Z"`)},
		{"time.Duration", withoutSchema(`1500`), "time.precision.mode to isostring", "time.Duration", withoutSchema(`"00:00:01.5Z"`)},
		{"time.Duration", withoutSchema(`1500`), "an interval, which that mode does not change, as an int64", "int64", withoutSchema(`1500`)},
		{"*big.Int", named("int64", "time.MicroDuration", `-9223372036854775808`), "interval.handling.mode to string, and read it as a string",
			"string", named("string", "time.Interval", `"P-178000000Y0M0DT0H0M0S"`)},
	} {
		_, err := goTypes[c.typeName].read(c.record)
		assert.ErrorContains(t, err, c.remedy)
		_, err = goTypes[c.newTypeName].read(c.newRecord)
		assert.NoError(t, err, c.remedy)
	}
}

func TestAnIntervalThatIsTooLongIsNotMisreadByAFieldThatIsAddedLater(t *testing.T) {
	for _, microseconds := range []string{`9467280000000000`, `9223372036854775807`} {
		got, err := addedLater[time.Duration](named("int64", "time.MicroDuration", microseconds))
		assert.Error(t, err, got)
	}
}

// requireJoins passes records with the keys 0, 1 and so on through a join that stores them.
func requireJoins[T any](t *testing.T, want string, records ...string) {
	type row struct{ C T }
	job := stream.NewJob("job", stream.Config{})
	in := stream.FromTable(job, "in", debezium.Table[int, row]())
	stream.JoinTables("join", in, in,
		func(key int, _ row) (int, bool) { return key, true },
		func(_ row, right *row) (*row, bool) { return right, right != nil }).To("out", nil)
	d, err := stream.NewTestDriver(job)
	require.NoError(t, err)

	for i, value := range records {
		require.NoError(t, d.SendRecords(record(fmt.Sprint(i), value)))
	}

	var got []T
	for _, result := range results[int, *row](t, d) {
		got = append(got, (*result.Value).C)
	}
	require.Equal(t, want, fmt.Sprint(got))
	require.Empty(t, d.Misreads())
}

func TestTheTypesForUnusualValuesPassThroughAJob(t *testing.T) {
	requireJoins[string](t, "[0.25 NaN]", plain("double", `0.25`), plain("double", `"NaN"`))
	requireJoins[bool](t, "[true false]", plain("int16", `1`), plain("boolean", `false`))
	requireJoins[*big.Int](t, "[9467280000000000000]", named("int64", "time.MicroDuration", `9467280000000000`))
}
