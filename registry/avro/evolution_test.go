package avro

import (
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/avro"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
	"github.com/twmb/franz-go/pkg/sr/srfake"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/internal/serde"
	"github.com/kafkafence/persistence/stream"
)

func TestMain(m *testing.M) {
	slog.SetDefault(slog.New(slog.DiscardHandler))
	m.Run()
}

var (
	firstSeed = flag.Uint64("seed", 1, "the first seed of the random schemas")
	seeds     = flag.Uint64("seeds", 150, "the number of random schemas")
)

func TestAValuePassesAJobUnchangedOrIsRefused(t *testing.T) {
	var counts outcomes
	for seed := *firstSeed; seed < *firstSeed+*seeds; seed++ {
		g := &generator{Rand: rand.New(rand.NewPCG(seed, 0))}
		root := g.record(3)
		if seed%4 == 0 { // a topic with several kinds of events
			root = g.union(2, false)
		}

		t.Run(fmt.Sprint(seed, "/any"), func(t *testing.T) {
			passSamples(t, g.Rand, root, reflect.TypeFor[any](), &counts)
		})
		t.Run(fmt.Sprint(seed, "/struct"), func(t *testing.T) {
			passSamples(t, g.Rand, root, root.declare(nil), &counts)
		})
	}

	t.Logf("%+v", counts)
	require.Greater(t, counts.unchanged, counts.unfit+counts.ambiguous, "the generator must make mostly values that pass")
}

type outcomes struct{ unchanged, unfit, ambiguous int }

const (
	writerID = 1
	readerID = 2

	samples = 10 // for each schema and Go type
)

func passSamples(t *testing.T, random *rand.Rand, root *model, goType reflect.Type, counts *outcomes) {
	written := root.text(writerSide, map[string]bool{})
	read := root.text(readerSide, map[string]bool{})
	t.Logf("writer: %s\nreader: %s", written, read)

	server := srfake.NewRegistry()
	server.SeedSchema("in-value", 1, writerID, sr.Schema{Schema: written})
	server.SeedSchema("out-value", 1, readerID, sr.Schema{Schema: read + " "}) // the fake gives equal texts one ID

	// This is Codec for a type that is only known now.
	options := serde.Apply([]registry.Option{registry.Subject("out-value")})
	format := newFormat(read, goType, false)
	codec := serde.NewEvolving[any]((*serde.Registry)(connect(t, server)), format, options, format.newStorage)

	if err := format.CheckUse(serde.AsValue); err != nil { // an any cannot hold the branches of some unions
		require.Contains(t, goType.String(), "interface {}")
		counts.ambiguous += samples
		return
	}

	driver, err := stream.NewTestDriver(relay(codec))
	require.NoError(t, err)
	oracle := avro.MustParse(read)

	for range samples {
		s := root.sample(random, 0)
		for range 2 {
			require.NoError(t, driver.SendRecords(&kgo.Record{Topic: "in", Value: frame(writerID, s.encoded[writerSide])}))
		}
		refusals := driver.DeadLetters()

		switch {
		case s.isUnfit:
			require.Len(t, refusals, 2, "%x does not fit", s.encoded[writerSide])
			counts.unfit++
		default:
			require.Empty(t, refusals, "%x fits", s.encoded[writerSide])
			outputs, err := stream.Results[[]byte](driver, "out")
			require.NoError(t, err)
			require.Len(t, outputs, 1)
			output := outputs[0].Value[len(frame(readerID, nil)):]
			require.Equal(t, decodeWithBranches(t, oracle, s.encoded[readerSide]), decodeWithBranches(t, oracle, output))
			counts.unchanged++
		}
	}
}

// relay takes a value through a link into a state. The next one takes it from there to the output, as its encoded bytes.
func relay(codec flow.Codec[any]) *stream.Job {
	job := stream.NewJob("relay", stream.Config{DeadLetters: true})
	values := stream.By(stream.From(job, "in", stream.Source[any]{Codec: codec}), func(any) string { return "key" })

	hold := func(k *stream.Key[string, any, []byte], e stream.Event[any]) error {
		if !k.Exists() {
			k.State = e.Value
			return nil
		}

		encoded, err := codec.Encode(k.State)
		k.Emit(encoded)
		k.Delete()
		return err
	}
	stream.Fold("hold", values, hold, nil, stream.StateCodec(codec), stream.AnyOrder()).To("out", nil, nil)
	return job
}

// decodeWithBranches returns a value that does not depend on the order of maps or the padding of decimals.
func decodeWithBranches(t *testing.T, oracle *avro.Schema, data []byte) (value any) {
	rest, err := oracle.Decode(data, &value, avro.TaggedUnions())
	require.NoError(t, err)
	require.Empty(t, rest)
	return value
}

func frame(id byte, payload []byte) []byte { return append([]byte{0, 0, 0, 0, id}, payload...) }

// handlerTransport calls a server without a network.
type handlerTransport struct{ http.Handler }

func (h handlerTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	response := httptest.NewRecorder()
	h.ServeHTTP(response, request)
	return response.Result(), nil
}

func connect(t *testing.T, server *srfake.Registry) *registry.Registry {
	transport := handlerTransport{server.Handler()}
	client, err := sr.NewClient(sr.URLs("http://registry.invalid"), sr.HTTPClient(&http.Client{Transport: transport}))
	require.NoError(t, err)
	return registry.New(client)
}
