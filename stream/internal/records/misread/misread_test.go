package misread

import (
	"encoding/json"
	"log/slog"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

type line struct {
	UnitPrice int `json:",omitempty"`
	Sent      time.Time
}

type order struct {
	ID          string
	AmountCents int
	Lines       []*line         `json:",omitempty"`
	ByShop      map[string]line `json:",omitempty"`
	Count       int             `json:",string,omitempty"`
	Extra       *struct{ A *int }
	Private     *struct{ a int }
	Parent      *order
	Ignored     int `json:"-"`
}

var orderType = reflect.TypeFor[order]()

var documents = map[string]string{
	"\ufeff" + `{"id":"a","amount_cents":5}`:           "",
	`{"parent":{"byShop":{"a":{"PRICE":1}}}}`:          "line stays empty",
	`{"private":{"a":1}}`:                              "order.Private.a stays empty, because it is not exported",
	`{"private":{"b":1}}`:                              "no exported fields",
	`{"number":"a","total":5}`:                         `none of its fields ["ID" "AmountCents"], but ["number" "total"]`,
	`{"lines":[{"price":1}]}`:                          "line stays empty",
	`{"schema":{},"payload":{"id":"a"}}`:               `under "payload"`,
	`{"payload":{"before":null,"after":{"id":"a"}}}`:   "struct{ Value struct{ Op string; Before, After *misread.order } `json:\"payload\"` }",
	`{"id":"e","data":{"id":"a","amount_cents":5}}`:    `under "data"`,
	`{"id":"a","refund":{"id":"r","amountCents":5}}`:   "",
	`{"id":"a","amountCents":5,"data":{"lines":[]}}`:   "",
	`{"id":"a","other":1,"ignored":1,"extra":{"b":1}}`: "",
	`{"id":"a","_id":"b","amount_cents":null}`:         "",
	`{}`: "",
	`[`:  "",
}

func TestEmptyFieldsAreExplained(t *testing.T) {
	for document, want := range documents {
		got := ExplainEmptyFields(orderType, []byte(document))
		assert.Contains(t, got, want, document)
		assert.Equal(t, want == "", got == "", "%s: %s", document, got)
	}
}

func FuzzNoDocumentCausesAPanic(f *testing.F) {
	for document := range documents {
		f.Add([]byte(document))
	}
	f.Fuzz(func(_ *testing.T, data []byte) {
		_ = ExplainEmptyFields(orderType, data) + ExplainDecodeError(orderType, data) + ExplainFraming(data) + ExplainKeyError(orderType, data)
		observations{}.addKey(nodeOf(orderType), data)
	})
}

func TestDecodeErrorsAreExplained(t *testing.T) {
	for document, want := range map[string]string{
		`{"lines":[null,{"sent":1}]}`:                     `\$.lines\[1\].sent is a number .*time.UnixMilli`,
		`{"byShop":{"a":{"sent":"2025-05-01 12:00:00"}}}`: `\$.byShop\[\].sent .*time.Parse`,
		`{"count":"1","parent":{"amountCents":"5"}}`:      `\$.parent.amountCents .*read it as a json.Number`,
		`{"lines":[{"sent":1746100800}]}`:                 `time.Unix\(n, 0\), because it seems to count seconds`,
		`{"lines":[{"sent":1746100800000}]}`:              `time.UnixMilli, because`,
		`{"lines":[{"sent":1746100800000000}]}`:           `time.UnixMicro, because`,
		`{"lines":[{"sent":1746100800000000000}]}`:        `time.Unix\(0, n\), because`,
		`{"count":1}`:                      `\$.count .*remove the option.*json.Number`,
		`"{\"id\":\"a\"}"`:                 "encoded it twice",
		"\x00\x00\x00\x00\x07{}":           "schema ID 7, which needs registry.JSON",
		"\x00\x00\x00\x01\x00\x02":         "schema ID 256, which needs avro.Codec or protobuf.Codec",
		`{"x":NaN}`:                        "NaN is not JSON",
		`{"x": -Infinity}`:                 "Infinity is not JSON",
		`{"x":"NaN",}`:                     "^$",
		`{"amountCents":3.0}`:              "float64 or json.Number",
		`{"amountCents":"BNI="}`:           "decimal.format",
		"\x1f\x8b\x08":                     "gzip",
		"\x00\x00\x00\x00\x00\x00\x00\x07": "^$",
	} {
		assert.Regexp(t, want, ExplainFraming([]byte(document))+ExplainDecodeError(orderType, []byte(document)))
	}
}

func TestTheUnitOfATimeIsJudged(t *testing.T) {
	now := time.Date(2025, time.May, 1, 12, 0, 0, 0, time.UTC)
	for at, want := range map[time.Time]string{
		time.UnixMilli(now.Unix()):                   "seconds are read as milliseconds",
		time.UnixMilli(now.AddDate(-5, 0, 0).Unix()): "would be 2020-05-01T12:00:00Z",
		time.Unix(0, now.UnixMilli()):                "milliseconds are read as nanoseconds",
		time.Unix(0, now.Unix()):                     "when seconds are read as nanoseconds",
		time.Unix(now.UnixMilli(), 0):                "milliseconds are read as seconds",
		time.UnixMilli(now.UnixMicro() + 7):          "when microseconds are read as milliseconds, or",
		time.Unix(0, now.UnixMicro()+7):              "when microseconds are read as nanoseconds;",
		time.UnixMicro(now.UnixMilli() + 7):          "when milliseconds are read as microseconds, or",
		now:                                          "", {}: "", time.Unix(0, 0): "", time.UnixMilli(1500): "", time.Unix(1500, 0): "", time.Unix(1e6, 0): "",
	} {
		e := observations{}
		e.addTime(at, now, now, true)
		got := e["Source.Time"].problem
		assert.Contains(t, got, want, at)
		assert.Equal(t, want == "", got == "", got)
	}
}

func TestSourceTimeIsNotAdvisedWhereTheClockSkewWouldRejectIt(t *testing.T) {
	now := time.Date(2025, 5, 1, 12, 0, 0, 0, time.UTC)
	problemOf := func(timestamp time.Time) string {
		e := observations{}
		e.addTime(timestamp, timestamp, now, false)
		return e["Record.Timestamp"].problem
	}

	inSeconds := problemOf(time.UnixMilli(now.Unix()))
	assert.Contains(t, inSeconds, "have the producer write milliseconds")
	assert.NotContains(t, inSeconds, "Source.Time")
	assert.Contains(t, problemOf(time.UnixMilli(now.UnixMicro())), "or set Source.Time")
}

func TestATimestampInMicrosecondsDoesNotDiscreditSourceTime(t *testing.T) {
	now := time.Date(2025, 5, 1, 12, 0, 0, 0, time.UTC)
	e := observations{}
	e.addTime(now, time.UnixMilli(now.UnixMicro()), now, true)
	assert.Empty(t, e["Source.Time"].problem)
}

// feed passes records to a monitor in virtual time.
type feed struct {
	*Sampler
	offset, samples int64
}

func newFeed() *feed {
	m := New()
	m.SetLogger(slog.New(slog.DiscardHandler))
	return &feed{Sampler: m.Sampler(Reader{Type: orderType, Document: valueOf, Decode: decoderOf(orderType)})}
}

func valueOf(record *kgo.Record) []byte { return record.Value }

func decoderOf(t reflect.Type) func(*kgo.Record) any {
	return func(record *kgo.Record) any {
		value := reflect.New(t)
		if json.Unmarshal(record.Value, value.Interface()) != nil {
			return nil
		}
		return value.Elem().Interface()
	}
}

// send takes a letter for each record and a dot for each second. It returns "!" for each second with a finding, and else ".".
func (f *feed) send(script string) (alarms string) {
	values := map[rune]string{'f': `{"id":"a"}`, 's': `{"x":1}`, 'w': `{"id":"a","private":{"a":1}}`,
		'p': `{"id":"__debezium_unavailable_value"}`, 'u': `{"id":"a","unread":"__debezium_unavailable_value"}`}
	for _, c := range script {
		if c == '.' {
			time.Sleep(time.Second) // one tick of the monitor
			synctest.Wait()
			alarms += map[bool]string{false: ".", true: "!"}[f.monitor.Findings() != nil]
			continue
		}

		f.offset++
		if record := (&kgo.Record{Value: []byte(values[c]), Offset: f.offset}); f.Wants(record) {
			f.samples++
			f.Examine(record, time.Time{})
		}
	}
	return alarms
}

func TestWhenAMisreadIsReported(t *testing.T) {
	times := strings.Repeat
	for name, c := range map[string]struct{ script, want string }{
		"a single record":                {"s......f.", "....!!."},
		"a mix":                          {"s.s.f.s.s.s.s.s.s.s.f.", "..........."},
		"a mix in one batch":             {times("s", 500) + "f......", "......"},
		"a last event of another kind":   {"fs......", "......"},
		"a change of all fields":         {times("f", 100) + "." + times("sss.", 6), ".....!!"},
		"a change within a backlog":      {times("f", 100) + times("w", 10_000) + ".", "!"},
		"one placeholder in a backlog":   {times("f", 100) + "p" + times("f", 100) + ".", "!"},
		"placeholders that have ended":   {"p" + times(".", 300) + "f.", times("!", 300) + "."},
		"placeholders in another column": {times("u", 100) + ".", "."},
		"one of two producers":           {"f.wf.f.", ".!!"},
	} {
		synctest.Test(t, func(t *testing.T) { assert.Equal(t, c.want, newFeed().send(c.script), name) })
	}
}

func TestABusyTopicCostsFewSamplesAndAQuietOneNoTimer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFeed()
		f.send(strings.Repeat(strings.Repeat("f", 10_000)+".", 3))
		require.EqualValues(t, 3*samplesPerTick+3, f.samples)
		require.Nil(t, f.monitor.timer)

		f = newFeed()
		f.send(strings.Repeat("u", 1000) + ".")
		require.EqualValues(t, 2*samplesPerTick, f.samples, "with a placeholder in each record")
	})
}

func BenchmarkSampler(b *testing.B) {
	f := newFeed()
	defer f.monitor.Conclude()
	record := &kgo.Record{Value: []byte(`{"id":"a","amountCents":5,"note":"none","lines":[{"unitPrice":5,"sent":"2025-05-01T12:00:00Z"}]}`)}
	for b.Loop() {
		record.Offset++
		if f.Wants(record) {
			f.Examine(record, time.Time{})
		}
	}
}

func BenchmarkGroupSampler(b *testing.B) {
	m := New()
	defer m.Conclude()
	s := m.GroupSampler(Grouping{Type: orderType, KeyType: reflect.TypeFor[string](), Document: func(value []byte) []byte { return value }})
	key, value := []byte("ann"), []byte(`{"id":"ann","amountCents":5}`)
	for b.Loop() {
		if s.Wants(key) {
			s.Examine(key, value)
		}
	}
}
