package stream_test

import (
	"encoding/json"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

type webhook struct {
	Body json.RawMessage `json:",omitempty"`
}

// webhookDocuments are as an output writes them.
var webhookDocuments = []string{`{}`, `{"Body":null}`, `{"Body":{"q": "a&b<\u0063\/",` + "\n" + `"n": 1.0}}`}

func TestARawMessageKeepsItsBytesEverywhere(t *testing.T) {
	type hooks = stream.Stream[webhook]
	type key = stream.Key[string, webhook, webhook]
	all := func(webhook) string { return "a" }
	items := flow.NewMap[int]("items", flow.JSON[webhook](1))

	// Each function gets the same record twice, and returns the first event at least once.
	places := map[string]func(hooks) hooks{
		"output": func(s hooks) hooks { return s },
		"link and waiting events": func(s hooks) hooks {
			return stream.Fold("f", stream.By(stream.Map(s, func(w webhook) webhook { return w }), all), func(k *key, e stream.Event[webhook]) error {
				k.Emit(e.Value)
				return nil
			}, nil)
		},
		"collection": func(s hooks) hooks {
			return stream.Fold("f", stream.ByRecordKey(s), func(k *key, e stream.Event[webhook]) error {
				if stored, found := items.Of(k).Get(1); found {
					k.Emit(stored)
				}
				items.Of(k).Put(1, e.Value)
				return nil
			}, nil, stream.Collections(items))
		},
		"aggregate": func(s hooks) hooks {
			keepLast := func(_ webhook, e stream.Event[webhook]) (webhook, error) { return e.Value, nil }
			last := stream.Aggregate("a", stream.ByRecordKey(s), window.Tumbling(time.Hour, 0), keepLast)
			return stream.Map(last, func(w stream.Windowed[string, webhook]) webhook { return w.Value })
		},
		"table": func(s hooks) hooks {
			rows := stream.Lookup("both", stream.By(s, all), stream.Latest("rows", stream.By(s, all), nil))
			found := rows.Filter(func(p stream.Pair[webhook, webhook]) bool { return p.Right != nil })
			return stream.Map(found, func(p stream.Pair[webhook, webhook]) webhook { return *p.Right })
		},
	}

	for place, pass := range places {
		for _, document := range webhookDocuments {
			t.Run(place, func(t *testing.T) {
				j := stream.NewJob("j", stream.Config{})
				pass(stream.From(j, "in", stream.Source[webhook]{})).To("out", nil, nil)
				d := streamtest.DriverOf(t, j)
				require.NoError(t, d.SendRecords(documentIn("in", document)))
				require.NoError(t, runOnRecord(d, "a", document))

				var want webhook
				require.NoError(t, json.Unmarshal([]byte(document), &want))
				require.Contains(t, streamtest.ValuesOf[webhook](t, d, "out"), want)
			})
		}
	}
}

func TestARawMessageInAStateSurvivesARestart(t *testing.T) {
	type state struct{ Bodies []json.RawMessage }
	job := func() *stream.Job {
		j := stream.NewJob("j", stream.Config{})
		hooks := stream.ByRecordKey(stream.From(j, "visits", stream.Source[webhook]{}))
		stream.Fold("f", hooks, func(k *stream.Key[string, state, string], e stream.Event[webhook]) error {
			k.State.Bodies = append(k.State.Bodies, e.Value.Body)

			var bodies []string // from Go 1.27 on, fmt prints a nil RawMessage as null
			for _, body := range k.State.Bodies {
				bodies = append(bodies, string(body))
			}
			k.Emit(fmt.Sprintf("%x", bodies))
			return nil
		}, nil, stream.AnyOrder()).To("out", nil, nil)
		return j
	}

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		var bodies, want []string
		for _, body := range []string{"", `[1, "&"]`, "null"} {
			m := s.StartJob(job()).AwaitReady()
			document := `{}`
			if body != "" {
				document = `{"body":` + body + `}`
			}
			s.ProduceAll(documentIn("visits", document))

			bodies = append(bodies, body)
			want = append(want, fmt.Sprintf("%x", bodies))
			s.Expect(want...)
			m.Stop()
		}
	})
}

func TestARawMessageKeepsItsBytesInAnOutputButIsCompactInAKey(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		j := stream.NewJob("j", stream.Config{Bounded: true})
		key := stream.EncodeKey(flow.JSON[webhook](1), func(w webhook) webhook { return w })
		stream.From(j, "visits", stream.Source[webhook]{}).ToWith("out", stream.Output[webhook]{EncodedKey: key})
		var records []*kgo.Record
		for _, document := range webhookDocuments {
			records = append(records, documentIn("visits", document))
		}
		s.ProduceAll(records...)
		require.NoError(s, s.StartJob(j).Wait())

		var keys, values []string
		for _, record := range s.Read("out", 0) {
			keys = append(keys, string(record.Key))
			values = append(values, string(record.Value))
		}
		require.Equal(s, webhookDocuments, values)
		require.Equal(s, []string{`{}`, `{"Body":null}`, `{"Body":{"q":"a\u0026b\u003c\u0063\/","n":1.0}}`}, keys)
	})
}

func TestTheJSONCodecOfAFlowKeepsARawMessageInAState(t *testing.T) {
	type call struct{ Body json.RawMessage }
	public := flow.JSON[[]call](1)
	codec := codecs.ForFlowState(public)
	state := []call{{}, {json.RawMessage("null")}, {json.RawMessage(`[1, "&"]` + "\n")}}
	data, err := codec.Encode(state)
	require.NoError(t, err)
	got, err := codec.Decode(data, 1)
	require.NoError(t, err)
	require.Equal(t, state, got)

	key, err := public.Encode(state)
	require.NoError(t, err)
	require.Equal(t, `[{"Body":null},{"Body":null},{"Body":[1,"\u0026"]}]`, string(key), "a program may make its keys with Encode")
}

func TestAnAbsentRawMessageCrossesALinkAndIsNullInAnOutput(t *testing.T) {
	type call struct {
		Body     json.RawMessage
		IsAbsent bool
	}
	j := stream.NewJob("j", stream.Config{})
	calls := stream.By(stream.From(j, "in", stream.Source[call]{}), func(call) string { return "a" })
	stream.Fold("f", calls, func(k *stream.Key[string, bool, call], e stream.Event[call]) error {
		k.Emit(call{e.Value.Body, e.Value.Body == nil})
		return nil
	}, nil, stream.AnyOrder()).To("out", nil, nil)

	d := streamtest.DriverOf(t, j)
	require.NoError(t, d.SendRecords(documentIn("in", `{}`), documentIn("in", `{"body":null}`)))
	null := json.RawMessage("null")
	require.Equal(t, []call{{null, true}, {null, false}}, streamtest.ValuesOf[call](t, d, "out"))
}
