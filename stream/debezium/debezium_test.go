package debezium_test

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"math/big"
	"reflect"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/debezium"
)

func TestMain(m *testing.M) {
	slog.SetDefault(slog.New(slog.DiscardHandler))
	m.Run()
}

type product struct {
	Name string `json:"name"`
}

func envelope(operation, after string) string {
	return fmt.Sprintf(`{"before":null,"after":%s,"source":{"table":"t"},"op":%q,"ts_ms":1}`, after, operation)
}

// withSchema returns an object with the single column c, whose schema has these members.
func withSchema(schema, column string) string {
	return fmt.Sprintf(`{"schema":{"type":"struct","fields":[{%s,"field":"c"}]},"payload":{"c":%s}}`, schema, column)
}

func withoutSchema(column string) string { return `{"c":` + column + `}` }

func decimal(scale int) string {
	return fmt.Sprintf(`"name":"org.apache.kafka.connect.data.Decimal","parameters":{"scale":"%d"}`, scale)
}

func logical(name string) string { return `"name":"io.debezium.time.` + name + `"` }

func record(key, value string) *kgo.Record {
	r := &kgo.Record{Topic: "in", Key: []byte(key), Value: []byte(value)}
	if key == "" {
		r.Key = nil
	}
	if value == "" {
		r.Value = nil
	}
	return r
}

// copying returns the driver of a job that copies a table from the topic "in" to "out".
func copying[K comparable, V any](t *testing.T, config stream.Config) *stream.TestDriver {
	job := stream.NewJob("job", config)
	stream.FromTable(job, "in", debezium.Table[K, V]()).To("out", nil)
	d, err := stream.NewTestDriver(job)
	require.NoError(t, err)
	return d
}

func results[K comparable, V any](t *testing.T, d *stream.TestDriver) []stream.Row[K, V] {
	rows, err := stream.ResultRows[K, V](d, "out")
	require.NoError(t, err)
	return rows
}

func TestEachFormOfARecordSetsOrDeletesItsRow(t *testing.T) {
	tea := &product{"tea"}
	for value, want := range map[string]*product{
		`{"name":"tea"}`:                                                  tea,
		` { "na\u006de" : "tea" , "x" : [ ] } `:                           tea,
		`{"name":"tea","__deleted":"false"}`:                              tea,
		`{"schema":null,"payload":{"name":"tea"}}`:                        tea,
		envelope("r", `{"name":"tea"}`):                                   tea,
		envelope("c", `{"name":"tea"}`):                                   tea,
		`{"payload":` + envelope("u", `{"name":"tea"}`) + `,"schema":{}}`: tea,

		// These tables only have columns with the names of an envelope's members.
		`{"name":"tea","op":"d","before":"{}","after":null,"source":"web"}`: tea,
		`{"name":"tea","schema":"public","payload":"{}"}`:                   tea,

		``:                                      nil,
		`null`:                                  nil,
		`{"schema":null,"payload":null}`:        nil,
		`{"name":"tea","__deleted":"true"}`:     nil,
		`{"name":null,"__deleted":true}`:        nil,
		`{"op":"d","before":null,"after":null}`: nil,
		`{"op":"d","before":{"name":"tea"}}`:    nil,
		`{"schema":{},"payload":` + envelope("d", "null") + `}`: nil,
	} {
		d := copying[int, product](t, stream.Config{})
		require.NoError(t, d.SendRecords(record(`{"id":1}`, value)), value)
		assert.Equal(t, []stream.Row[int, product]{{Key: 1, Value: want}}, results[int, product](t, d), value)
		assert.Empty(t, d.Misreads(), value)
	}
}

func TestADeletionIsNoRowForATypeThatCanBeNil(t *testing.T) {
	d := copying[int, *product](t, stream.Config{})
	require.NoError(t, d.SendRecords(record(`{"id":1}`, envelope("d", "null"))))
	require.Equal(t, []stream.Row[int, *product]{{Key: 1}}, results[int, *product](t, d))
}

func TestARecordThatIsNoChangeOfARowIsRefused(t *testing.T) {
	for want, r := range map[string]*kgo.Record{
		"is a TRUNCATE":                    record("", envelope("t", "null")),
		"message.key.columns":              record("", envelope("c", `{}`)),
		`operation "m" changes no row`:     record("1", envelope("m", "null")),
		`operation "u" has no row`:         record("1", envelope("u", `"{}"`)),
		"is an object":                     record("1", `[1]`),
		"read Avro with debezium.Avro":     record("1", "\x00\x00\x00\x00\x01\x02"),
		"is not one of Kafka Connect":      record("1", `{"schema":{"fields":1},"payload":{}}`),
		"$.name is a number that a string": record("1", envelope("c", `{"name":1}`)),
	} {
		assert.ErrorContains(t, copying[int, product](t, stream.Config{}).SendRecords(r), want)
	}
}

// column decodes the column c of a record as a T, and returns its JSON.
func column[T any](record string) (string, error) {
	row, err := debezium.Table[int, struct{ C T }]().Codec.Decode([]byte(record), 1)
	text, _ := json.Marshal(row.C)
	return string(text), err
}

// quotedColumn is column for an int64 with the tag option "string".
func quotedColumn(record string) (string, error) {
	type row struct {
		C int64 `json:",string"`
	}
	decoded, err := debezium.Table[int, row]().Codec.Decode([]byte(record), 1)
	return fmt.Sprint(decoded.C), err
}

type conversion struct {
	decode func(record string) (string, error)
	record string
	want   string
}

var conversions = []conversion{
	{column[json.Number], withSchema(decimal(2), `"BNI="`), `12.34`},
	{column[json.Number], withSchema(decimal(4), `"/w=="`), `-0.0001`},
	{column[json.Number], withSchema(decimal(0), `"AIA="`), `128`},
	{column[json.Number], withSchema(decimal(-2), `"gA=="`), `-12800`},
	{column[json.Number], withSchema(decimal(-2), `"AA=="`), `0`},
	{column[json.Number], withSchema(decimal(2), `"1234"`), `-26588.24`}, // base64 can look like a number
	{column[json.Number], withSchema(decimal(2), `"Au4="`), `7.5`},
	{column[json.Number], withSchema(decimal(8), `0E-8`), `0`},
	{column[json.Number], withSchema(decimal(9), `-7.50E-7`), `-0.00000075`},
	{column[json.Number], withSchema(decimal(-2), `1.0E+3`), `1000`},
	{column[json.Number], withoutSchema(`"100.00"`), `100`},
	{column[json.Number], withoutSchema(`1e99999`), `1e99999`},
	{column[*big.Rat], withSchema(decimal(2), `"BNI="`), `"617/50"`},
	{column[*big.Rat], withSchema(decimal(2), `12.34`), `"617/50"`},
	{column[*big.Rat], withSchema(decimal(2), `null`), `null`},
	{column[*big.Int], withSchema(decimal(2), `"BLA="`), `12`},
	{column[int], withSchema(decimal(2), `"BLA="`), `12`},
	{quotedColumn, withSchema(decimal(2), `"BLA="`), `12`},
	{column[float64], withSchema(decimal(2), `"BNI="`), `12.34`},
	{column[string], withSchema(decimal(2), `"BNI="`), `"12.34"`},
	{column[any], withSchema(decimal(2), `"BNI="`), `"12.34"`},
	{column[json.RawMessage], withSchema(decimal(2), `"BNI="`), `12.34`},
	{column[[]*float64], withSchema(`"items":{`+decimal(1)+`}`, `["AQ==",null]`), `[0.1,null]`},
	{column[float64], withoutSchema(`{"scale":2,"value":"BNI="}`), `12.34`},
	{column[float64], withoutSchema(`"12.34"`), `12.34`},
	{column[int64], withoutSchema(`9007199254740993`), `9007199254740993`},
	{column[[]byte], withSchema(`"type":"bytes"`, `"BNI="`), `"BNI="`},

	{column[time.Time], withSchema(logical("Date"), `-1`), `"1969-12-31T00:00:00Z"`},
	{column[time.Time], withSchema(logical("Timestamp"), `-1`), `"1969-12-31T23:59:59.999Z"`},
	{column[time.Time], withSchema(logical("MicroTimestamp"), `1`), `"1970-01-01T00:00:00.000001Z"`},
	{column[time.Time], withSchema(logical("NanoTimestamp"), `1`), `"1970-01-01T00:00:00.000000001Z"`},
	{column[time.Time], withSchema(`"name":"org.apache.kafka.connect.data.Timestamp"`, `1000`), `"1970-01-01T00:00:01Z"`},
	{column[time.Time], withoutSchema(`"2024-02-29Z"`), `"2024-02-29T00:00:00Z"`},
	{column[string], withSchema(logical("Date"), `1`), `"1970-01-02T00:00:00Z"`},
	{column[string], withSchema(logical("MicroTimestamp"), `9223372036825200000`), `"infinity"`},
	{column[string], withSchema(logical("MicroTimestamp"), `-9223372036832400000`), `"-infinity"`},
	{column[string], withSchema(logical("Date"), `-2147472692`), `"infinity"`},
	{column[int64], withSchema(logical("MicroTimestamp"), `9223372036825200000`), `9223372036825200000`},
	{column[time.Duration], withSchema(logical("Time"), `2`), `2000000`},
	{column[time.Duration], withSchema(logical("MicroDuration"), `-2`), `-2000`},
	{column[time.Duration], withoutSchema(`"00:01:00.5Z"`), `60500000000`},
}

func TestColumnsAreConvertedByTheirSchema(t *testing.T) {
	for _, c := range conversions {
		got, err := c.decode(c.record)
		assert.NoError(t, err, c.record)
		assert.Equal(t, c.want, got, c.record)
	}
}

const placeholder = `"__debezium_unavailable_value"`

var refusals = []conversion{
	{column[*big.Rat], withoutSchema(`"BNI="`), "decimal.handling.mode"},
	{column[json.Number], withoutSchema(`"BNI="`), "decimal.handling.mode"},
	{column[[]float64], withoutSchema(`["BNI="]`), "decimal.handling.mode"},
	{column[time.Time], withoutSchema(`19782`), "time.precision.mode"},
	{column[time.Duration], withoutSchema(`1000`), "time.precision.mode"},
	{column[*big.Rat], withoutSchema(`"BNI="`), "TableTopic.NewestWins"},
	{column[time.Time], withoutSchema(`19782`), "TableTopic.NewestWins"},

	{column[int], withSchema(decimal(2), `"BNI="`), `column "c" has a fraction, which an integer cannot hold`},
	{column[[]byte], withSchema(decimal(2), `"BNI="`), "is a decimal"},
	{column[float64], withSchema(decimal(1<<30), `"BNI="`), "must be an integer within"},
	{column[float64], withSchema(decimal(2), `""`), "calls for a decimal"},
	{column[float64], withoutSchema(`"NAN"`), "not a number"},
	{column[time.Time], withSchema(logical("MicroTimestamp"), `9223372036825200000`), "infinity or outside the years 0 to 9999; read it as a string"},
	{column[time.Time], withSchema(logical("ZonedTimestamp"), `"-infinity"`), "read it as a string"},
	{column[time.Time], withSchema(logical("Date"), `213503982334602`), "infinity"},
	{column[time.Time], withSchema(`"type":"int64"`, `1`), "does not call a time"},
	{column[time.Duration], withSchema(logical("Date"), `1`), "read it as a time.Time"},
	{column[int64], withSchema(logical("MicroTime"), `1`), "read it as a time.Duration"},
	{column[time.Duration], withSchema(logical("MicroDuration"), `9223372036854776`), "cannot hold"},

	{column[string], withoutSchema(placeholder), "REPLICA IDENTITY FULL"},
	{column[json.RawMessage], withoutSchema(placeholder), "REPLICA IDENTITY FULL"},
	{column[map[string]string], withoutSchema(`{` + placeholder + `:` + placeholder + `}`), "REPLICA IDENTITY FULL"},
	{column[[]string], withoutSchema(`["b68a35a7-17ad-35b3-af2a-ae46edb4545a"]`), "REPLICA IDENTITY FULL"},
}

func TestAColumnThatWouldBeMisreadIsRefused(t *testing.T) {
	for _, c := range refusals {
		_, err := c.decode(c.record)
		assert.ErrorContains(t, err, c.want, c.record)
	}
}

func TestAColumnWithoutAFieldRefusesNoRow(t *testing.T) {
	for _, c := range refusals {
		_, err := debezium.Table[int, product]().Codec.Decode([]byte(c.record), 1)
		assert.NoError(t, err, c.record)
	}
}

func TestEachRecordIsReadWithItsOwnSchema(t *testing.T) {
	codec := debezium.Table[int, struct{ C *big.Rat }]().Codec
	for i := range 60 {
		scale := i / 2 % 12 // each twice in a row, and more than the codec remembers
		row, err := codec.Decode([]byte(withSchema(decimal(scale), `"AQ=="`)), 1)
		require.NoError(t, err)
		want, _ := new(big.Rat).SetString(fmt.Sprint("1e-", scale))
		require.Equal(t, want.String(), row.C.String())
	}
}

// addedLater stores a record with a type that lacks the column c, and reads that with a type that has it.
func addedLater[T any](record string) (string, error) {
	stored, err := debezium.Table[int, product]().Codec.(codecs.Framed).Unframe([]byte(record))
	if err != nil {
		return "", err
	}
	row, err := codecs.ForStorage(debezium.Table[int, struct{ C T }]().Codec).Decode(stored, 1)
	text, _ := json.Marshal(row.C)
	return string(text), err
}

func TestAFieldThatIsAddedLaterFindsItsValueInStoredRowsOrFails(t *testing.T) {
	for _, c := range []conversion{
		{addedLater[string], withoutSchema(`"tea"`), `"tea"`},
		{addedLater[*big.Rat], withSchema(decimal(2), `"BNI="`), `"617/50"`},
		{addedLater[json.Number], withSchema(decimal(2), `"BNI="`), `12.34`},
		{addedLater[time.Time], withSchema(logical("Date"), `1`), `"1970-01-02T00:00:00Z"`},
		{addedLater[time.Duration], withSchema(logical("Time"), `1`), `1000000`},
	} {
		got, err := c.decode(c.record)
		assert.NoError(t, err, c.record)
		assert.Equal(t, c.want, got, c.record)
	}

	for _, decode := range []func(string) (string, error){addedLater[string], addedLater[[]byte], addedLater[map[string]string]} {
		_, err := decode(withoutSchema(placeholder))
		assert.Error(t, err)
	}
}

// awkward has the values whose plain JSON could be taken for something of Debezium's.
type awkward struct {
	Wait    time.Duration
	Share   *big.Rat
	At      time.Time
	Text    string
	Deleted string `json:"__deleted"`
}

func TestRowsSurviveTheTestDriverLinksStateAndOutputs(t *testing.T) {
	row := awkward{time.Second, big.NewRat(1, 3), time.Unix(1, 1).UTC(), "__debezium_unavailable_value", "true"}
	job := stream.NewJob("job", stream.Config{})
	in := stream.FromTable(job, "in", debezium.Table[string, awkward]())
	stream.JoinTables("join", in, in,
		func(key string, _ awkward) (string, bool) { return key, true },
		func(left awkward, right *awkward) (awkward, bool) { return left, reflect.DeepEqual(&left, right) }).To("out", nil)
	d, err := stream.NewTestDriver(job)
	require.NoError(t, err)

	sent := stream.Row[string, awkward]{Key: "a", Value: &row}
	require.NoError(t, stream.SendRows(d, "in", sent))
	require.Equal(t, []stream.Row[string, awkward]{sent}, results[string, awkward](t, d))
}

func TestAnOutputHasPlainKeysAndRows(t *testing.T) {
	job := stream.NewJob("job", stream.Config{})
	stream.FromTable(job, "in", debezium.Table[string, product]()).To("out", flow.JSON[product](1))
	d, err := stream.NewTestDriver(job)
	require.NoError(t, err)

	require.NoError(t, d.SendRecords(record(withSchema(`"type":"string"`, `"p1"`), envelope("c", `{"name":"tea"}`))))
	events, err := stream.Results[product](d, "out")
	require.NoError(t, err)
	require.Len(t, events, 1)
	require.Equal(t, "p1", string(events[0].Key))

	encoded, err := debezium.Table[string, product]().Codec.Encode(product{"tea"})
	require.NoError(t, err)
	require.Equal(t, `{"name":"tea"}`, string(encoded))
}

func TestAColumnInAnotherSpellingIsRead(t *testing.T) {
	type order struct{ ID, CustomerID int }
	d := copying[int, order](t, stream.Config{})
	require.NoError(t, d.SendRecords(record(`{"id":1}`, envelope("c", `{"id":1,"i_d":"no number","_customer_id":"no number","customer_id":"2"}`))))
	require.Equal(t, []stream.Row[int, order]{{Key: 1, Value: &order{1, 2}}}, results[int, order](t, d))
	require.Empty(t, d.Misreads())
}

func TestAFieldWithoutAColumnIsReported(t *testing.T) {
	type order struct {
		ID     int
		Amount *int
		Note   string `json:",omitzero"`
	}
	const with, without = `{"id":1,"amount":null}`, `{"id":1,"total":2}`
	for name, c := range map[string]struct {
		rows []string
		want string
	}{
		"it never appears": {[]string{without}, `records have no column "Amount"`},
		"it disappears":    {[]string{with, without}, `records no longer have the column "Amount"`},
		"it was added":     {[]string{without, without, with}, ""},
	} {
		d := copying[int, order](t, stream.Config{})
		for _, row := range c.rows {
			require.NoError(t, d.SendRecords(record("1", envelope("u", row)), record("2", envelope("d", "null"))))
		}

		if c.want == "" {
			assert.Empty(t, d.Misreads(), name)
		} else if assert.Len(t, d.Misreads(), 1, name) {
			assert.Contains(t, d.Misreads()[0].Problem, c.want)
		}
	}
}

func TestAnErrorLeavesOutTheSchemaOfAKey(t *testing.T) {
	for _, r := range []*kgo.Record{record(withSchema(`"type":"int32"`, "7"), "[]"), record(withSchema(`"type":"int32"`, "7.5"), "{}")} {
		err := copying[int, product](t, stream.Config{}).SendRecords(r)
		require.ErrorContains(t, err, `{\"c\":7`)
		require.NotContains(t, err.Error(), "int32")
	}
}

func TestATypeThatIsNoRowIsAMistake(t *testing.T) {
	type wrapper struct {
		Row *product `json:"after"`
	}
	job := stream.NewJob("job", stream.Config{})
	stream.FromTable(job, "a", debezium.Table[int, wrapper]()).To("c", nil)
	stream.FromTable(job, "b", debezium.Table[int, string]()).To("d", nil)

	_, err := stream.NewTestDriver(job)
	require.ErrorContains(t, err, "pass the type of the row itself")
	require.ErrorContains(t, err, "a string cannot hold a row")
}

func key[K comparable](data string) (string, error) {
	decoded, err := debezium.Table[K, product]().KeyCodec.Decode([]byte(data), 1)
	return fmt.Sprint(decoded), err
}

type lineKey struct {
	OrderID int `json:"order_id"`
	Line    int
}

func TestKeysAreReadInEachForm(t *testing.T) {
	for _, c := range []conversion{
		{key[int], `{"id":1}`, "1"},
		{key[int], `1`, "1"},
		{key[int], `{"schema":{"type":"int32"},"payload":1}`, "1"},
		{key[int], withSchema(decimal(0), `"AQ=="`), "1"},
		{key[json.Number], withSchema(decimal(1), `"Sw=="`), "7.5"},
		{key[json.Number], withSchema(decimal(2), `"Au4="`), "7.5"},
		{key[string], withSchema(decimal(2), `"Au4="`), "7.5"},
		{key[struct{ C json.Number }], withoutSchema(`"7.50"`), "{7.5}"},
		{key[string], `{"code":"p1"}`, "p1"},
		{key[string], `"p1"`, "p1"},
		{key[string], `p1`, "p1"},
		{key[string], `12`, "12"},
		{key[time.Time], withSchema(logical("Date"), `1`), "1970-01-02 00:00:00 +0000 UTC"},
		{key[time.Time], `1970-01-02T00:00:00Z`, "1970-01-02 00:00:00 +0000 UTC"},
		{key[lineKey], `{"line":2,"order_id":1}`, "{1 2}"},
	} {
		got, err := c.decode(c.record)
		assert.NoError(t, err, c.record)
		assert.Equal(t, c.want, got, c.record)
	}
}

func TestAKeyThatCouldMergeRowsIsRefused(t *testing.T) {
	for _, c := range []conversion{
		{key[int], `{"order_id":1,"line":2}`, `the columns ["order_id" "line"], but a int holds one`},
		{key[int], `{"id":null}`, "is NULL"},
		{key[int], `{"schema":null,"payload":null}`, "message.key.columns"},
		{key[string], `Struct{code=p1}`, "key.converter"},
		{key[time.Time], `{"day":1}`, "as an int64"},
		{key[lineKey], `{"order_id":1}`, "must be the same"},
		{key[lineKey], `{"order_id":1,"line":2,"shop":3}`, "must be the same"},
		{key[lineKey], `{"order_id":1,"line":2,"LINE":3}`, "must be the same"},
		{key[lineKey], `{"order_id":1,"line":null}`, "is NULL"},
		{key[lineKey], `1`, "single value"},
		{key[struct{ Order int }], `{"order_id":1}`, "`json:\"order_id\"`"},
	} {
		_, err := c.decode(c.record)
		assert.ErrorContains(t, err, c.want, c.record)
	}
}

func TestADateInAKeyWithoutASchemaIsReadAsItsNumber(t *testing.T) {
	key := []byte(`{"day":19782}`)
	_, err := debezium.Table[time.Time, product]().KeyCodec.Decode(key, 1)
	require.ErrorContains(t, err, "declare that column of the key as an int64")

	day, err := debezium.Table[int64, product]().KeyCodec.Decode(key, 1)
	require.NoError(t, err)
	require.EqualValues(t, 19782, day)
}
