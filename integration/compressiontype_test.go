package integration

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// A broker checks a batch's size as it arrives, and again in the topic's compression.type. The in-process cluster does
// only the first.
func TestTheSizeCheckOfACallAgreesWithABrokerThatRecompresses(t *testing.T) {
	tier.Long(t)
	cluster := kafkatest.Shared(t, kafkatest.TransactionVersion(2))

	// With 16 letters in random order, gzip nearly halves the size. Snappy saves little, because it only finds repetitions.
	random := rand.New(rand.NewPCG(1, 2))
	letters := make([]byte, 3000)
	for i := range 2500 { // the rest stays zero, because the client stores data without any repetition as it is
		letters[i] = 'a' + byte(random.IntN(16))
	}

	for name, c := range map[string]struct {
		client          kgo.CompressionCodec
		topic           string
		fits, tooLarge  []byte
		onlyBrokerKnows bool
	}{
		"the topic does not compress": {client: kgo.SnappyCompression(), topic: "uncompressed", fits: make([]byte, 1930), tooLarge: make([]byte, 1931)},
		"only the topic compresses":   {client: kgo.NoCompression(), topic: "gzip", fits: make([]byte, 1930), tooLarge: make([]byte, 1931)},
		"the topic compresses better": {client: kgo.SnappyCompression(), topic: "gzip", fits: make([]byte, 10_000), tooLarge: letters},
		"the topic compresses worse":  {client: kgo.GzipCompression(), topic: "snappy", fits: make([]byte, 10_000), tooLarge: letters, onlyBrokerKnows: true},
	} {
		t.Run(name, func(t *testing.T) {
			w := kit.NewEnv(t, kit.Backend{Brokers: cluster.Brokers(), TransactionVersion: 2}, 1)
			out := w.Input + "-out"
			w.CreateTopic(out, 1, map[string]string{"max.message.bytes": "2000", "compression.type": c.topic})
			compression := []kgo.Opt{kgo.ProducerBatchCompression(c.client)}
			batch := func(value []byte) persistence.Batch {
				return persistence.Batch{Outputs: []*kgo.Record{{Topic: out, Value: value}}}
			}

			blocking := w.StartKafka(false, compression)
			require.ErrorIs(t, blocking.Own().Apply(w.Ctx, batch(c.tooLarge)), kerr.MessageTooLarge)
			require.NoError(t, blocking.Stop())

			module, err := persistence.New(w.Options(compression)...)
			require.NoError(t, err)
			defer module.Close(w.Ctx)

			values := [][]byte{c.fits, c.tooLarge}
			applied := make(chan error, len(values))
			stopped := make(chan error, 1)
			go func() {
				stopped <- module.ProcessSequentially(w.Ctx, func(event *kgo.Record) error {
					applied <- module.Apply(event.Context, batch(values[event.Offset]))
					return nil
				})
			}()

			w.Produce(0, "k")
			require.NoError(t, kit.Await(t, applied))
			w.Eventually("the output that fits has committed", func() bool { return len(w.Read(out, 0)) == 1 })

			w.Produce(0, "k")
			err = kit.Await(t, applied)
			if c.onlyBrokerKnows {
				require.NoError(t, err)
				err = kit.Await(t, stopped)
				require.ErrorContains(t, err, "3070 bytes before compression")
				require.ErrorContains(t, err, "compression.type")
				require.NotContains(t, err.Error(), "DescribeConfigs")
			}
			require.ErrorIs(t, err, persistence.ErrRecordTooLarge)
		})
	}
}
