package registry_test

import (
	"context"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
	"github.com/kafkafence/persistence/stream"
)

type span struct {
	From int64 `avro:"from"`
	To   int64 `avro:"to"`
}

const (
	spanSchema     = `{"type":"record","name":"Span","fields":[{"name":"from","type":"long"},{"name":"to","type":"long"}]}`
	reversedSchema = `{"type":"record","name":"Span","fields":[{"name":"to","type":"long"},{"name":"from","type":"long"}]}`
	spanID         = 20
)

// oneTwo is span{1, 2} in the context .eu, and span{2, 1} in the default context.
var oneTwo = frame(spanID, "\x02\x04")

func newContexts() *proxy {
	p := newProxy()
	for _, subject := range []string{"spans", "home-value", "home-key"} {
		p.SeedSchema(subject, 1, spanID, sr.Schema{Schema: reversedSchema})
	}
	for _, subject := range []string{":.eu:spans", ":.eu:abroad-value", ":.eu:abroad-key"} {
		p.SeedSchema(subject, 1, spanID, sr.Schema{Schema: spanSchema})
	}
	return p
}

func TestASubjectsContextHasItsOwnIDs(t *testing.T) {
	p := newContexts()
	shared := p.connect()
	home := avro.Codec[span](shared, spanSchema)
	require.Equal(t, span{2, 1}, must(home.Decode(oneTwo, 1)))

	for name, codec := range map[string]flow.Codec[span]{
		"qualified":  avro.Codec[span](shared, spanSchema, registry.Subject(":.eu:spans")),
		"registered": avro.Codec[span](shared, spanSchema, registry.Subject(":.eu:new"), registry.Register()),
		"client":     avro.Codec[span](p.connect(sr.DefaultSchemaContext(".eu")), spanSchema, registry.Subject("spans")),
	} {
		require.Equal(t, span{1, 2}, must(codec.Decode(oneTwo, 1)), name)
		require.Equal(t, oneTwo, must(codec.Encode(span{1, 2})), name)
	}
}

func TestAClientsContextAlsoHasTheIDsOfOtherSubjects(t *testing.T) {
	for name, option := range map[string]sr.ClientOpt{
		"option":    sr.DefaultSchemaContext(".eu"),
		"URL":       sr.URLs("http://registry.invalid/contexts/.eu"),
		"parameter": sr.DefaultParams(sr.Subject(":.eu:")),
	} {
		codec := avro.Codec[span](newContexts().connect(option), spanSchema, registry.Subject("home-value"))
		require.Equal(t, span{1, 2}, must(codec.Decode(oneTwo, 1)), name)
	}
}

func TestReadingNeedsNoPermissionForTheTopicsSubject(t *testing.T) {
	p := newContexts()
	p.answer = func(w http.ResponseWriter, r *http.Request) bool {
		return r.URL.Query().Has("subject") && respond(w, 403, `{"error_code":40301}`)
	}
	require.Equal(t, span{2, 1}, must(avro.Codec[span](p.connect(), spanSchema, registry.Subject("other")).Decode(oneTwo, 1)))
}

func TestAReferenceIsInTheContextOfItsSchema(t *testing.T) {
	type trip struct{ Span span }
	const fields = `{"type":"record","name":"Trip","fields":[{"name":"Span","type":`
	const text, whole = fields + `"Span"}]}`, fields + spanSchema + `}]}`
	reference := sr.SchemaReference{Name: "Span", Subject: "spans", Version: 1}
	p := newContexts()
	p.SeedSchema(":.eu:trips", 1, 21, sr.Schema{Schema: text, References: []sr.SchemaReference{reference}})
	data, want := frame(21, "\x02\x04"), trip{span{1, 2}}

	for _, subject := range []string{":.eu:trips", "trips"} {
		require.Equal(t, want, must(avro.Codec[trip](p.connect(), whole, registry.Subject(subject)).Decode(data, 1)))
	}
	subject := registry.Subject(":.eu:trips")
	require.Equal(t, data, must(avro.Codec[trip](p.connect(), whole, subject).Encode(want)))
	require.Equal(t, data, must(avro.Codec[trip](p.connect(), whole, subject, registry.Schema(text, reference)).Encode(want)))
}

func TestOneCodecReadsTopicsOfTwoContexts(t *testing.T) {
	codec, plain := avro.Codec[span](newContexts().connect(), spanSchema), flow.JSON[span](1)
	job := stream.NewJob("j", stream.Config{})
	home, abroad := stream.From(job, "home", stream.Source[span]{Codec: codec}), stream.From(job, "abroad", stream.Source[span]{Codec: codec})
	both := stream.Merge(home, abroad)
	both.To("values", plain, nil)
	stream.Fold("keys", stream.ByDecodedKey(both, codec), func(k *stream.Key[span, bool, span], _ stream.Event[span]) error {
		k.Emit(k.Key)
		return nil
	}, nil, stream.AnyOrder()).ToWith("keys", stream.Output[span]{Codec: plain, TextKey: true})

	d := must(stream.NewTestDriver(job))
	for _, topic := range []string{"home", "abroad"} {
		require.NoError(t, d.SendRecords(&kgo.Record{Topic: topic, Key: oneTwo, Value: oneTwo}))
	}
	require.NoError(t, d.EndInput())
	for _, topic := range []string{"values", "keys"} {
		results := must(stream.Results[span](d, topic))
		require.Equal(t, []span{{2, 1}, {1, 2}}, []span{results[0].Value, results[1].Value}, topic)
	}
}

func TestATableStoresItsRowsWithTheSchemaOfItsContext(t *testing.T) {
	job := stream.NewJob("j", stream.Config{})
	rows := stream.FromTable(job, "abroad", stream.TableTopic[string, span]{Codec: avro.Codec[span](newContexts().connect(), spanSchema)})
	pairs := stream.Lookup("find", stream.ByRecordKey(stream.From(job, "in", stream.Source[int]{})), rows)
	stream.Map(pairs, func(p stream.Pair[int, span]) int64 { return p.Right.From }).To("out", nil, nil)

	d := must(stream.NewTestDriver(job))
	require.NoError(t, d.SendRecords(&kgo.Record{Topic: "abroad", Key: []byte("k"), Value: oneTwo}))
	require.NoError(t, d.SendRecords(&kgo.Record{Topic: "in", Key: []byte("k"), Value: []byte("0")}))
	require.NoError(t, d.EndInput())
	require.EqualValues(t, 1, must(stream.Results[int64](d, "out"))[0].Value)
}

func TestAViewReadsTheContextOfItsTopic(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTable("abroad", &kgo.Record{Key: []byte("k"), Value: oneTwo})
		view := must(flow.NewView(flow.ViewConfig[span]{Topic: "abroad", Codec: avro.Codec[span](newContexts().connect(), spanSchema)}))
		runView(c, view.Run)
		require.NoError(t, view.Ready(context.Background()))

		row, _ := view.Get("k")
		require.Equal(t, span{1, 2}, row)
	})
}

// copying returns what a job makes of oneTwo, as the readers of its output see it. Without an output codec, the job forwards it.
func copying(codec flow.Codec[span], from, to string, output flow.Codec[span]) (span, error) {
	job := stream.NewJob("j", stream.Config{})
	stream.From(job, from, stream.Source[span]{Codec: codec}).ToWith(to, stream.Output[span]{Codec: output, Verbatim: output == nil})

	d := must(stream.NewTestDriver(job))
	if err := d.SendRecords(&kgo.Record{Topic: from, Value: oneTwo}); err != nil {
		return span{}, err
	}
	return must(stream.Results[span](d, to))[0].Value, nil
}

func TestAnIDIsNotForwardedIntoAnotherContext(t *testing.T) {
	p := newContexts()
	p.SeedSchema("copy-value", 1, spanID+1, sr.Schema{Schema: spanSchema + " "})
	codec := avro.Codec[span](p.connect(), spanSchema)

	require.Equal(t, span{2, 1}, must(copying(codec, "home", "no-subject", nil)))
	require.ErrorContains(t, errorOf(copying(codec, "abroad", "copy", nil)), "replace Output.Verbatim with a codec")
	require.Equal(t, span{1, 2}, must(copying(codec, "abroad", "copy", codec)))
}

func TestTheSubjectOfAnotherTopicAppliesOnlyToATopicWithoutItsOwn(t *testing.T) {
	codec := avro.Codec[span](newContexts().connect(), spanSchema, registry.Subject(":.eu:abroad-value"))
	require.Equal(t, span{2, 1}, must(copying(codec, "home", "abroad", codec)))
	require.Equal(t, span{1, 2}, must(copying(codec, "mirror.abroad", "abroad", codec)))
}

func TestRejectedCredentialsDoNotLeadToTheDefaultContext(t *testing.T) {
	p := newContexts()
	p.answer = func(w http.ResponseWriter, r *http.Request) bool {
		return r.URL.Query().Has("subject") && respond(w, 401, `{"error_code":40101}`)
	}
	codec := avro.Codec[span](p.connect(), spanSchema, registry.Subject("abroad-value"))
	require.ErrorIs(t, errorOf(codec.Decode(oneTwo, 1)), registry.ErrSetup)
}
