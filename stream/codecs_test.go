package stream_test

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

func protoTextsOf(j *stream.Job, topic string) stream.Stream[*streamtest.ProtoText] {
	return stream.From(j, topic, stream.Source[*streamtest.ProtoText]{Codec: streamtest.ProtoTexts, Tombstone: func([]byte) (*streamtest.ProtoText, error) { return nil, nil }})
}

func TestATombstoneCrossesALinkWithAnyCodec(t *testing.T) {
	lenient := flow.NewCodec("protoText", 1, func(o *streamtest.ProtoText) ([]byte, error) {
		if o == nil || o.GetText() == "" || o.GetText() == "deleted k" {
			return nil, nil
		}
		return streamtest.ProtoTexts.Encode(o)
	}, func(data []byte) (*streamtest.ProtoText, error) { return streamtest.ProtoTexts.Decode(data, 1) })

	for _, codec := range []flow.Codec[*streamtest.ProtoText]{streamtest.ProtoTexts, lenient} {
		for _, tombstone := range []func([]byte) (*streamtest.ProtoText, error){
			func([]byte) (*streamtest.ProtoText, error) { return nil, nil },
			func(key []byte) (*streamtest.ProtoText, error) {
				return streamtest.NewProtoText("deleted " + string(key)), nil
			},
		} {
			j := stream.NewJob("j", stream.Config{})
			got := streamtest.BehindLink("f", stream.From(j, "in", stream.Source[*streamtest.ProtoText]{Codec: codec, Tombstone: tombstone}))
			d := streamtest.DriverOf(t, j)
			require.NoError(t, d.SendRecords(&kgo.Record{Topic: "in", Key: []byte("k")}))
			require.NoError(t, runOnRecord(d, "k", ""))
			want, _ := tombstone([]byte("k"))
			require.Equal(t, []*streamtest.ProtoText{want, {}}, *got)
		}
	}
}

func TestATombstoneKeepsItsTimestampAndBypassesTheOutputsCodec(t *testing.T) {
	for _, timeOf := range []func(stream.Event[*streamtest.ProtoText]) (time.Time, error){
		func(e stream.Event[*streamtest.ProtoText]) (time.Time, error) {
			return time.Parse(time.RFC3339, e.Value.GetText())
		},
		func(stream.Event[*streamtest.ProtoText]) (time.Time, error) { return time.Parse(time.RFC3339, "") },
		func(stream.Event[*streamtest.ProtoText]) (time.Time, error) { return time.UnixMilli(0), nil },
		func(stream.Event[*streamtest.ProtoText]) (time.Time, error) { return time.Time{}, nil },
	} {
		j := stream.NewJob("j", stream.Config{})
		in := stream.From(j, "in", stream.Source[*streamtest.ProtoText]{Codec: streamtest.ProtoTexts, Time: timeOf, Tombstone: func([]byte) (*streamtest.ProtoText, error) { return nil, nil }})
		stream.Merge(in, stream.Map(in, func(o *streamtest.ProtoText) *streamtest.ProtoText { return o })).To("out", nil, nil)
		d := streamtest.DriverOf(t, j)
		require.NoError(t, d.SendRecords(&kgo.Record{Topic: "in", Timestamp: streamtest.Second(5)}))
		require.Equal(t, []stream.Event[*streamtest.ProtoText]{{Time: streamtest.Second(5)}, {Time: streamtest.Second(5)}}, streamtest.ResultsOf[*streamtest.ProtoText](t, d, "out"))
	}
}

func TestResultsCrossLinksWithTheCodecsOfTheirParts(t *testing.T) {
	type pair = stream.Pair[*streamtest.ProtoText, *streamtest.ProtoText]
	const key = "\x80"
	j := stream.NewJob("j", stream.Config{})
	in := stream.ByRecordKey(protoTextsOf(j, "in"))
	table := stream.FromTable(j, "table", stream.TableTopic[string, *streamtest.ProtoText]{Codec: streamtest.ProtoTexts})
	pairs := stream.Lookup("lookup", in, table)
	last := func(_ *streamtest.ProtoText, e stream.Event[*streamtest.ProtoText]) (*streamtest.ProtoText, error) {
		return e.Value, nil
	}
	joined := stream.JoinTables("joined", table, table, func(k string, _ *streamtest.ProtoText) (string, bool) { return k, true },
		func(l *streamtest.ProtoText, r **streamtest.ProtoText) (pair, bool) {
			return pair{Left: &l, Right: r}, r != nil
		})

	looked := streamtest.BehindLink("a", pairs)
	lefts := streamtest.BehindLink("b", stream.Map(pairs, func(p pair) *streamtest.ProtoText { return *p.Left }))
	rights := streamtest.BehindLink("c", stream.Map(pairs, func(p pair) **streamtest.ProtoText { return p.Right }))
	rows := streamtest.BehindLink("d", stream.Latest("latest", stream.ByRecordKey(pairs), nil).Rows())
	windows := streamtest.BehindLink("e", stream.Aggregate("last", in, window.Tumbling(time.Hour, 0), last, stream.StateCodec(streamtest.ProtoTexts)))
	unmatched := streamtest.BehindLink("f", stream.LeftJoin("join", in, stream.ByRecordKey(protoTextsOf(j, "other")), stream.Within{}))
	joinedRows := streamtest.BehindLink("g", joined.Rows())
	d := streamtest.DriverOf(t, j)
	require.NoError(t, d.SendRecords(&kgo.Record{Topic: "table", Key: []byte(key), Value: []byte("row")}))
	require.NoError(t, runOnRecord(d, key, "event"))

	event, row := streamtest.NewProtoText("event"), streamtest.NewProtoText("row")
	want := pair{Left: &event, Right: &row}
	start := time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)
	require.Equal(t, []pair{want}, *looked)
	require.Equal(t, []*streamtest.ProtoText{event}, *lefts)
	require.Equal(t, []**streamtest.ProtoText{&row}, *rights)
	require.Equal(t, []stream.Row[string, pair]{{Key: key, Value: &want}}, *rows)
	require.Equal(t, []stream.Windowed[string, *streamtest.ProtoText]{{Key: key, Start: start, End: start.Add(time.Hour), Value: event}}, *windows)
	require.Equal(t, []pair{{Left: &event}}, *unmatched)
	require.Equal(t, []stream.Row[string, pair]{{Key: key, Value: &pair{Left: &row, Right: &row}}}, *joinedRows)
}

// framedText has the frame of a schema registry.
var framedText = flow.NewCodec("framed", 1, func(s string) ([]byte, error) { return []byte("\x00\x00\x00\x00\x09" + s), nil },
	func(data []byte) (string, error) { return string(data[5:]), nil })

func TestOnlyPairsThatJSONCannotStoreHaveParts(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	texts := stream.ByRecordKey(stream.From(j, "texts", stream.Source[string]{Codec: framedText}))
	streamtest.BehindLink("plain", stream.AsOf("a", texts, texts, nil))
	streamtest.BehindLink("mixed", stream.AsOf("b", texts, stream.ByRecordKey(protoTextsOf(j, "in")), nil))
	d, err := streamtest.Describe(j)
	require.NoError(t, err)

	values := make(map[string]*definition.Encoding)
	for _, s := range d.Steps {
		values[s.Name] = s.Inputs[0].Values
	}
	require.Equal(t, "json", values["plain"].Codec)
	require.Equal(t, "framed", values["mixed"].Parts["Left"].Codec)
	require.Equal(t, "protoText", values["mixed"].Parts["Right"].Codec)
}

func TestKeysWithDifferentSchemaIDsMeetOrAreReported(t *testing.T) {
	count := func(group func(stream.Stream[string]) stream.Keyed[string, string], keys ...string) (results int, warned bool) {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			for _, key := range keys {
				require.NoError(s, s.Client().ProduceSync(s.Ctx, &kgo.Record{Topic: "visits", Key: []byte(key), Value: []byte(`"x"`), Timestamp: streamtest.Second(0)}).FirstErr())
			}
			s.RunBoundedCount(group)
			results = len(s.Read("out", 0))
			warned = strings.Contains(s.Logged(), "different schema IDs")
		})
		return results, warned
	}
	framed := []string{"\x00\x00\x00\x00\x01milk", "\x00\x00\x00\x00\x02milk"}

	results, warned := count(func(s stream.Stream[string]) stream.Keyed[string, string] { return stream.ByDecodedKey(s, framedText) }, framed...)
	require.Equal(t, 1, results)
	require.False(t, warned)
	_, warned = count(stream.ByRecordKey, framed...)
	require.True(t, warned)
	_, warned = count(stream.ByRecordKey, "\x00\x00\x00\x00\x01abc", "\x00\x00\x00\x00\x02abd")
	require.False(t, warned, "these are Java's longs")
}

type hexID [2]byte

func (id hexID) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, id[:]), nil }

func (id *hexID) UnmarshalText(text []byte) error {
	_, err := hex.Decode(id[:], text)
	return err
}

func TestAnOutputWritesItsKeyAsStoredAsTextOrWithACodec(t *testing.T) {
	type count = stream.Windowed[hexID, int64]
	j := stream.NewJob("j", stream.Config{})
	in, hours := streamtest.WordsOf(j, "in", 0), window.Tumbling(time.Hour, 0)
	counts := stream.Count("n", stream.By(in, func(string) hexID { return hexID{1, 255} }), hours).Filter(func(count) bool { return true })
	counts.To("out", nil, nil)
	counts.ToWith("out", stream.Output[count]{TextKey: true})
	counts.ToWith("out", stream.Output[count]{EncodedKey: stream.EncodeKey[count](flow.JSON[hexID](1), nil)})
	counts.ToWith("out", stream.Output[count]{EncodedKey: stream.EncodeKey(framedText, func(c count) string { return fmt.Sprint(c.Value) })})
	stream.Count("text", stream.ByDecodedKey[hexID](in, nil), hours).To("text", nil, nil)
	stream.Count("all", stream.By(in, func(string) string { return "" }), hours).ToWith("all", stream.Output[streamtest.WordCount]{TextKey: true})
	d := streamtest.DriverOf(t, j)
	require.NoError(t, runOnRecord(d, "01ff", `"x"`))

	var keys []string
	for _, e := range streamtest.ResultsOf[count](t, d, "out") {
		keys = append(keys, string(e.Key))
	}
	require.Equal(t, []string{"[1,255]", "01ff", `"01ff"`, "\x00\x00\x00\x00\x091"}, keys)
	require.Equal(t, "01ff", string(streamtest.ResultsOf[count](t, d, "text")[0].Key))
	require.Equal(t, []byte{}, streamtest.ResultsOf[streamtest.WordCount](t, d, "all")[0].Key)
}

func TestTheErrorForAJavaIntegerHasItsCodec(t *testing.T) {
	read := func(codec flow.Codec[int]) (*stream.TestDriver, error) {
		j := stream.NewJob("j", stream.Config{})
		stream.FromTable(j, "in", stream.TableTopic[int, string]{KeyCodec: codec}).To("out", nil)
		d := streamtest.DriverOf(t, j)
		return d, runOnRecord(d, "\xff\xff\xff\xfe", `"x"`)
	}
	_, err := read(nil)
	require.ErrorContains(t, err, `IntegerSerializer, whose codec is flow.NewCodec("java", 1, `+
		`func(k int) ([]byte, error) { return binary.Append(nil, binary.BigEndian, int32(k)) }, `+
		`func(b []byte) (int, error) { var n int32; _, err := binary.Decode(b, binary.BigEndian, &n); return int(n), err })`)

	d, err := read(flow.NewCodec("java", 1,
		func(k int) ([]byte, error) { return binary.Append(nil, binary.BigEndian, int32(k)) },
		func(b []byte) (int, error) {
			var n int32
			_, err := binary.Decode(b, binary.BigEndian, &n)
			return int(n), err
		}))
	rows, rowsErr := stream.ResultRows[int, string](d, "out")
	require.NoError(t, errors.Join(err, rowsErr))
	require.Equal(t, -2, rows[0].Key)
}

func TestAFilterKeepsHalfAnEmojiAndOnRequestAllBytes(t *testing.T) {
	type post struct{ Text string }
	const document = `{"text": "한 \ud83d", "card": 1}`
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{Bounded: true})
		posts := stream.From(j, "visits", stream.Source[post]{}).Filter(func(post) bool { return true })
		posts.To("out", nil, nil)
		posts.ToWith("clicks", stream.Output[post]{Verbatim: true})
		require.NoError(s, s.Client().ProduceSync(s.Ctx, &kgo.Record{Topic: "visits", Value: []byte(document)}).FirstErr())
		require.NoError(s, s.StartJob(j).Wait())
		require.Equal(s, `{"Text":"한 \ud83d"}`, string(s.Read("out", 0)[0].Value))
		require.Equal(s, document, string(s.Read("clicks", 0)[0].Value))
	})
}

func TestAMessageIsNotWrittenAsJSONByDefault(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	in := stream.ByRecordKey(protoTextsOf(j, "visits"))
	stream.AsOf("a", in, in, nil).To("out", nil, nil)
	_, err := j.Describe()
	require.ErrorContains(t, err, "writes a Protobuf message with encoding/json")
}

func TestMistakesWithKeysAndVerbatim(t *testing.T) {
	for want, output := range map[string]stream.Output[string]{
		"only one of Key, TextKey":             {TextKey: true, Key: func(string) []byte { return nil }},
		"only one of Codec and Verbatim":       {Verbatim: true, Codec: framedText},
		"use only Filter and Merge":            {Verbatim: true},
		"the codec of EncodeKey":               {EncodedKey: stream.EncodeKey[string, string](nil, nil)},
		"pass a function that returns the key": {EncodedKey: stream.EncodeKey[string](framedText, nil)},
	} {
		j := stream.NewJob("j", stream.Config{})
		stream.Map(streamtest.WordsOf(j, "in", 0), strings.ToUpper).ToWith("out", output)
		_, err := j.Describe()
		require.ErrorContains(t, err, want)
	}

	j := stream.NewJob("j", stream.Config{})
	stream.ByDecodedKey(stream.Count("n", stream.ByRecordKey(streamtest.WordsOf(j, "in", 0)), window.Tumbling(time.Hour, 0)), framedText)
	_, err := j.Describe()
	require.ErrorContains(t, err, "has the keys of a step or table")
}

// schemaText is like a codec of the schema registry.
type schemaText struct{ flow.Codec[string] }

func (c schemaText) ForStorage() codecs.Info { return c }

func (schemaText) Unframe([]byte) ([]byte, error) { return nil, nil }

func (c schemaText) ForTopic(string, bool) codecs.Codec[any] {
	return flow.NewCodec(c.ID(), 1, func(s any) ([]byte, error) { return c.Encode(s.(string)) }, func(data []byte) (any, error) { return c.Decode(data, 1) })
}

func TestACodecWithASchemaForwardsRecordsAndFollowsItsPart(t *testing.T) {
	const record = "\x00\x00\x00\x00\x01tea"
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{Bounded: true})
		texts := stream.From(j, "visits", stream.Source[string]{Codec: schemaText{framedText}})
		texts.Filter(func(string) bool { return true }).ToWith("clicks", stream.Output[string]{Verbatim: true})
		pairs := stream.AsOf("a", stream.ByRecordKey(texts), stream.ByRecordKey(texts), nil)
		stream.Map(pairs, func(p stream.Pair[string, string]) string { return *p.Left }).To("out", nil, nil)
		require.NoError(s, s.Client().ProduceSync(s.Ctx, &kgo.Record{Topic: "visits", Key: []byte("k"), Value: []byte(record)}).FirstErr())
		require.NoError(s, s.StartJob(j).Wait())
		require.Equal(s, record, string(s.Read("clicks", 0)[0].Value))
		require.Equal(s, "\x00\x00\x00\x00\x09tea", string(s.Read("out", 0)[0].Value))
	})
}

func TestATombstoneDoesNotHideAFatalErrorOfItsTime(t *testing.T) {
	cause := errors.New("wrong credentials")
	j := stream.NewJob("j", stream.Config{})
	stream.From(j, "in", stream.Source[string]{
		Tombstone: func([]byte) (string, error) { return "", nil },
		Time:      func(stream.Event[string]) (time.Time, error) { return time.Time{}, failure.Fatal(cause) },
	}).To("out", nil, nil)
	require.ErrorIs(t, streamtest.DriverOf(t, j).SendRecords(&kgo.Record{Topic: "in"}), cause)
}

func TestTheTextNullIsNoTombstoneOutsideJSON(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	stream.From(j, "in", stream.Source[*streamtest.ProtoText]{
		Codec:     streamtest.ProtoTexts,
		Tombstone: func([]byte) (*streamtest.ProtoText, error) { return nil, nil },
		Time: func(e stream.Event[*streamtest.ProtoText]) (time.Time, error) {
			return time.Parse(time.RFC3339, e.Value.GetText())
		},
	}).To("out", nil, nil)
	require.ErrorContains(t, runOnRecord(streamtest.DriverOf(t, j), "k", "null"), "cannot parse")
}

func TestATombstonesTimestampMakesNoEventLate(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	in := stream.From(j, "in", stream.Source[int64]{
		Grace:     time.Second,
		Tombstone: func([]byte) (int64, error) { return 0, nil },
		Time:      func(e stream.Event[int64]) (time.Time, error) { return time.Unix(e.Value, 0), nil },
	})
	got := streamtest.BehindLink("f", in.Filter(func(at int64) bool { return at != 0 }))
	d := streamtest.DriverOf(t, j)
	for _, value := range [][]byte{[]byte("100"), nil, []byte("101")} {
		require.NoError(t, d.SendRecords(&kgo.Record{Topic: "in", Key: []byte("k"), Value: value, Timestamp: time.Unix(5000, 0)}))
	}
	require.NoError(t, d.EndInput())
	require.Equal(t, []int64{100, 101}, *got)
}

func TestATombstoneWithoutATimeIsFoldedWhenItsPartitionIsIdle(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{})
		in := stream.From(j, "visits", stream.Source[int64]{
			Grace:       time.Second,
			IdleTimeout: 5 * time.Second,
			Tombstone:   func([]byte) (int64, error) { return 0, nil },
			Time:        func(e stream.Event[int64]) (time.Time, error) { return time.Unix(e.Value, 0), nil },
		})
		echo := func(k *stream.Key[string, int, int64], e stream.Event[int64]) error {
			k.Emit(e.Value)
			return nil
		}
		stream.Fold("direct", stream.ByRecordKey(in), echo, nil).To("out", nil, nil)
		stream.Fold("linked", stream.ByRecordKey(stream.Merge(in)), echo, nil).To("clicks", nil, nil)

		old := fmt.Append(nil, time.Now().Add(-time.Hour).Unix())
		for _, value := range [][]byte{old, nil, old} {
			s.ProduceAll(&kgo.Record{Topic: "visits", Key: []byte("k"), Value: value})
		}
		s.StartJob(j)
		for _, topic := range []string{"out", "clicks"} {
			s.Await("all events in "+topic, func() bool { return len(s.Read(topic, 0)) == 3 })
		}
	})
}
