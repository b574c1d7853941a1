package stream_test

import (
	"encoding/json"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// readCents reads 12.5 as 1250, and is written as 1250.
type readCents int

func (c *readCents) UnmarshalJSON(data []byte) error {
	amount, err := strconv.ParseFloat(string(data), 64)
	*c = readCents(amount * 100)
	return err
}

// keptCents follows the advice for readCents.
type keptCents int

func (c *keptCents) UnmarshalJSON(data []byte) error { return (*readCents)(c).UnmarshalJSON(data) }

func (c keptCents) MarshalJSON() ([]byte, error) { return json.Marshal(float64(c) / 100) }

func eachJSONCodec[T any](t *testing.T, test func(*testing.T, flow.Codec[T])) {
	for name, codec := range map[string]flow.Codec[T]{"default": nil, "explicit": flow.JSON[T](2), "older": flow.WriteOlder(flow.JSON[T](2), nil)} {
		t.Run(name, func(t *testing.T) { test(t, codec) })
	}
}

// runOnRecord sends one record to the topic "in", and ends the input.
func runOnRecord(d *stream.TestDriver, key, value string) error {
	if err := d.SendRecords(&kgo.Record{Topic: "in", Key: []byte(key), Value: []byte(value)}); err != nil {
		return err
	}
	return d.EndInput()
}

func printBehindLink[T any](s stream.Stream[T]) {
	stream.Fold("print", stream.By(s, func(T) string { return "all" }), func(k *streamtest.WordKey, e stream.Event[T]) error {
		k.Emit(fmt.Sprint(e.Value))
		return nil
	}, nil).To("out", nil, nil)
}

func TestALinkForwardsWhatItCannotEncodeAgain(t *testing.T) {
	type sale struct{ Price readCents }
	eachJSONCodec(t, func(t *testing.T, codec flow.Codec[sale]) {
		j := stream.NewJob("j", stream.Config{})
		source := stream.Source[sale]{Codec: codec}
		printBehindLink(stream.Merge(stream.From(j, "other", source), stream.From(j, "in", source)).Filter(func(sale) bool { return true }))
		d := streamtest.DriverOf(t, j)
		require.NoError(t, runOnRecord(d, "a", "\ufeff"+`{"Price":12.5,"price":1}`))
		require.Equal(t, []string{"{1250}"}, streamtest.ValuesOf[string](t, d, "out"))
	})
}

func TestAValueThatWouldChangeIsRefusedEverywhere(t *testing.T) {
	carryEverywhere[readCents](t, func(t *testing.T, err error) {
		require.ErrorContains(t, err, "(stream_test.readCents) would change")
	})
	carryEverywhere[keptCents](t, func(t *testing.T, err error) { require.NoError(t, err) })
}

func carryEverywhere[T ~int](t *testing.T, check func(*testing.T, error)) {
	eachJSONCodec(t, func(t *testing.T, codec flow.Codec[T]) {
		items := flow.NewMap[int]("items", flow.JSON[T](1))
		var options []stream.StepOption
		if codec != nil {
			items = flow.NewMap[int]("items", codec)
			options = append(options, stream.StateCodec(codec))
		}
		fold := func(s stream.Stream[T], f func(*stream.Key[string, T, int], T)) {
			stream.Fold("f", stream.ByRecordKey(s), func(k *stream.Key[string, T, int], e stream.Event[T]) error {
				f(k, e.Value)
				return nil
			}, nil, append(options, stream.Collections(items))...).To("out", nil, nil)
		}
		for place, define := range map[string]func(stream.Stream[T]){
			"output":     func(s stream.Stream[T]) { s.To("out", codec, nil) },
			"link":       func(s stream.Stream[T]) { printBehindLink(stream.Map(s, func(v T) T { return v })) },
			"state":      func(s stream.Stream[T]) { fold(s, func(k *stream.Key[string, T, int], v T) { k.State = v }) },
			"collection": func(s stream.Stream[T]) { fold(s, func(k *stream.Key[string, T, int], v T) { items.Of(k).Put(1, v) }) },
			"aggregate": func(s stream.Stream[T]) {
				last := stream.Aggregate("a", stream.ByRecordKey(s), window.Tumbling(time.Hour, 0), func(_ T, e stream.Event[T]) (T, error) { return e.Value, nil }, options...)
				stream.Map(last, func(w stream.Windowed[string, T]) int { return int(w.Value) }).To("out", nil, nil)
			},
		} {
			t.Run(place, func(t *testing.T) {
				j := stream.NewJob("j", stream.Config{})
				define(stream.From(j, "in", stream.Source[T]{Codec: codec}))
				check(t, runOnRecord(streamtest.DriverOf(t, j), "a", "12.5"))
			})
		}
	})
}

func copyRecord[T any](t *testing.T, codec flow.Codec[T], value string) ([]T, error) {
	j := stream.NewJob("j", stream.Config{})
	stream.From(j, "in", stream.Source[T]{Codec: codec}).To("out", flow.JSON[T](1), nil)
	d := streamtest.DriverOf(t, j)
	err := runOnRecord(d, "a", value)
	return streamtest.ValuesOf[T](t, d, "out"), err
}

func TestASourceKeepsLargeIntegers(t *testing.T) {
	eachJSONCodec(t, func(t *testing.T, codec flow.Codec[map[string]any]) {
		got, err := copyRecord(t, codec, `{"id":1413617112501850121,"n":2}`)
		require.NoError(t, err)
		require.Equal(t, []map[string]any{{"id": json.Number("1413617112501850121"), "n": 2.0}}, got)
	})
}

func TestASourceRefusesWhatItsTypeCannotHold(t *testing.T) {
	const latin1 = "\"M\xfcller\""
	eachJSONCodec(t, func(t *testing.T, codec flow.Codec[string]) {
		for value, advice := range map[string]string{latin1: "not valid UTF-8", "null": "read a *string"} {
			_, err := copyRecord(t, codec, value)
			require.ErrorContains(t, err, advice)
		}
	})
	converted, err := copyRecord(t, flow.NewCodec("latin1", 1, flow.JSON[string](1).Encode, func(data []byte) (string, error) {
		var text []rune
		for _, b := range data {
			text = append(text, rune(b))
		}
		return flow.JSON[string](1).Decode([]byte(string(text)), 1)
	}), latin1)
	require.NoError(t, err)
	require.Equal(t, []string{"Müller"}, converted)
	pointers, err := copyRecord[*string](t, nil, "null")
	require.NoError(t, err)
	require.Equal(t, []*string{nil}, pointers)
}

func TestAWindowKeepsABinaryKey(t *testing.T) {
	const key = "\x00\x80"
	type lastCount = stream.Windowed[string, streamtest.WordCount]
	eachJSONCodec(t, func(t *testing.T, codec flow.Codec[lastCount]) {
		j := stream.NewJob("j", stream.Config{})
		hours := window.Tumbling(time.Hour, 0)
		counts := stream.Count("n", stream.ByRecordKey(streamtest.WordsOf(j, "in", 0)), hours)
		stream.Aggregate("last", stream.ByRecordKey(counts), hours, func(_ streamtest.WordCount, e stream.Event[streamtest.WordCount]) (streamtest.WordCount, error) {
			return e.Value, nil
		}).To("out", codec, nil)
		d := streamtest.DriverOf(t, j)
		require.NoError(t, runOnRecord(d, key, `"x"`))
		got := streamtest.ResultsOf[lastCount](t, d, "out")[0]
		require.Equal(t, []string{key, key, key}, []string{string(got.Key), got.Value.Key, got.Value.Value.Key})
	})
}

// An encoder writes the escape \u0061 as "a", so the escape shows that a document was forwarded.
func TestALinkForwardsOnlyCanonicalJSON(t *testing.T) {
	type sale struct {
		Shop  string
		Cents int
	}
	const canonical, encoded = `{"Shop":"\u0061","Cents":0}`, `{"Shop":"a","Cents":0}`
	others := []string{`{"shop":"a","Cents":0}`, `{"Shop":"a"}`, `{"Shop":"a","Cents":0,"Card":1}`, `{"Cents":0,"Shop":"\u0061"}`}
	ownTime := func(e stream.Event[sale]) (time.Time, error) { return e.Time, nil }
	older := flow.WriteOlder(flow.JSON[sale](2), func(s sale) ([]byte, error) { return json.Marshal(s) })

	for _, source := range []stream.Source[sale]{{}, {Time: ownTime, Codec: flow.JSON[sale](1)}} {
		streamtest.Run(t, 1, func(s *streamtest.Cluster) {
			j := stream.NewJob("j", stream.Config{})
			sales := stream.From(j, "visits", source)
			addFold := func(name string, in stream.Stream[sale]) {
				ignore := func(*streamtest.WordKey, stream.Event[sale]) error { return nil }
				stream.Fold(name, stream.By(in, func(s sale) string { return s.Shop }), ignore, nil).To("out", nil, nil)
			}
			addFold("filtered", sales.Filter(func(sale) bool { return true }))
			addFold("mapped", stream.Map(sales, func(s sale) sale { return s }))
			addFold("older", sales.WithCodec(older))

			producer := s.Client()
			for _, value := range append([]string{"\ufeff" + `{ "Shop": "\u0061", "Cents" : 0 }`}, others...) {
				require.NoError(s, producer.ProduceSync(s.Ctx, &kgo.Record{Topic: "visits", Value: []byte(value)}).FirstErr())
			}
			s.StartJob(j).AwaitReady()

			for name, first := range map[string]string{"filtered": canonical, "mapped": encoded, "older": encoded} {
				var got []string
				s.Eventually("the link has all events", func() bool {
					got = nil
					for _, r := range s.ReadUnpacked("j."+name+".in.source-visits", 0) {
						if string(r.Key) == "a" {
							got = append(got, string(r.Value[1:]))
						}
					}
					return len(got) > len(others)
				})
				require.Equal(s, []string{first, encoded, encoded, encoded, encoded}, got, name)
			}
		})
	}
}
