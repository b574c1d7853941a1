package registry_test

import (
	"math/big"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/proto"

	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
	pb "github.com/kafkafence/persistence/registry/internal/interop/shop"
	"github.com/kafkafence/persistence/registry/protobuf"
	"github.com/kafkafence/persistence/stream"
)

func TestAnOutputHasAnUndeclaredFieldOnlyOnRequest(t *testing.T) {
	noted := frame(notedID, "\x06tea\x04\x0csecret")
	s := newServer()
	s.SeedSchema("out-value", 1, 9, sr.Schema{Schema: orderSchema})
	codec := avro.Codec[Order](s.connect(), orderSchema)
	filtering := func(output stream.Output[Order]) *stream.Job {
		job := stream.NewJob("j", stream.Config{Bounded: true})
		stream.From(job, "orders", stream.Source[Order]{Codec: codec}).Filter(func(Order) bool { return true }).ToWith("out", output)
		return job
	}

	require.ErrorContains(t, errorOf(filtering(stream.Output[Order]{}).Describe()), "set Output.Verbatim")

	for want, output := range map[string]stream.Output[Order]{
		string(frame(9, "\x06tea\x04")): {Codec: codec},
		string(noted):                   {Verbatim: true},
	} {
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			c.CreateTable("orders", &kgo.Record{Key: []byte("o"), Value: noted})
			c.CreateTopic("out")
			require.NoError(t, start(c, filtering(output)).Wait())
			require.Equal(t, want, string(c.Read("out")[0].Value))
		})
	}
}

func TestOnlyAStateKeepsTheUnknownFieldsOfAMessage(t *testing.T) {
	const unknown = "\x7a\x06secret" // field 15
	codec := protobuf.Codec[*pb.Price](registry.ForTests())
	price := &pb.Price{Sku: "tea", Amount: &pb.Money{Cents: 7}, Tiers: []*pb.Price_Tier{{Quantity: 1}}}
	want := must(codec.Encode(price))

	for _, part := range []proto.Message{price.Tiers[0], price.Amount, price} {
		part.ProtoReflect().SetUnknown([]byte(unknown))
		require.Equal(t, want, must(codec.Encode(price)))
		require.Contains(t, string(must(codecs.ForStorage(codec).Encode(price))), unknown)
		part.ProtoReflect().SetUnknown(nil)
	}
}

// readingError returns the error for a payload that a writer's schema describes.
func readingError[T any](writer, reader, payload string) error {
	s := newServer()
	s.SeedSchema("in", 1, 9, sr.Schema{Schema: writer})
	return errorOf(avro.Codec[T](s.connect(), reader).Decode(frame(9, payload), 1))
}

func TestAnErrorQuotesNoValue(t *testing.T) {
	const nanos = `{"type":"long","logicalType":"timestamp-nanos"}`
	const uuid = `{"type":"string","logicalType":"uuid"}`
	secret, secretText := varint(4111_0000_0000_000), "\x084111"
	enum := func(symbol string) string { return `{"type":"enum","name":"E","symbols":["` + symbol + `"]}` }
	reg := registry.ForTests()

	for name, err := range map[string]error{
		"no frame":          errorOf(registry.JSON[Order](reg).Decode([]byte("4111"), 1)),
		"a unit":            readingError[time.Time](milliSchema, nanos, secret),
		"a decimal":         readingError[*big.Rat](decimalOf(9, 0), decimalOf(2, 0), "\x10\x0f"),
		"a symbol":          readingError[string](enum("S4111"), enum("A"), "\x00"),
		"a small type":      readingError[int8](`"long"`, `"long"`, secret),
		"a UUID":            readingError[[16]byte](uuid, uuid, secretText),
		"a method":          readingError[netip.Addr](`"string"`, `"string"`, secretText),
		"a written symbol":  errorOf(avro.Codec[string](reg, enum("A")).Encode("4111")),
		"a written decimal": errorOf(avro.Codec[*big.Rat](reg, decimalOf(9, 0)).Encode(big.NewRat(4111, 2))),
		"a type hint":       errorOf(avro.Codec[any](reg, transferSchema).Encode(map[string]any{"-type": "4111"})),
	} {
		require.Error(t, err, name)
		assert.NotContains(t, err.Error(), "4111", name)
	}

	fields := recordOf(`N "long"`)
	require.ErrorContains(t, readingError[struct{ N int8 }](fields, fields, secret), "field N: cannot use int8 with Avro type long")
}
