package integration

import (
	"context"
	"crypto/rand"
	"log/slog"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// Four events fail: with a state of 2 MiB, a state that cannot be encoded, an output timestamp hours ahead
// of the broker's clock, and a panic. Each becomes a dead letter, and all other events are processed.
func TestFourBadEventsAreFourDeadLetters(t *testing.T) {
	tier.Long(t)
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	for name, policy := range map[string]flow.Persist{"each event": flow.Every(0), "at intervals": flow.Every(time.Second)} {
		t.Run(name, func(t *testing.T) {
			w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 1)
			out, dead := w.Input+"-out", w.Input+"-dead"
			// The limit of an hour is the default of Kafka 4.
			w.CreateTopic(out, 1, map[string]string{"message.timestamp.after.max.ms": "3600000"})
			w.CreateTopic(dead, 1, nil)
			type state struct {
				Count int
				Mean  float64
				Noise []byte
			}
			f, err := flow.New(flow.Spec[state]{Codec: flow.JSON[state](1), Persist: policy, Poison: flow.DeadLetters(dead),
				Fold: func(_ context.Context, k *flow.Key[state], e *kgo.Record) error {
					k.State.Count++
					switch o := (&kgo.Record{Topic: out, Key: e.Key, Value: e.Value}); string(e.Value) {
					case "large":
						k.State.Noise = make([]byte, 2<<20)
						_, _ = rand.Read(k.State.Noise)
					case "nan":
						k.State.Mean = math.NaN()
					case "ahead":
						o.Timestamp = time.Now().Add(3 * time.Hour)
						k.Emit(o)
					case "panic":
						panic("on purpose")
					default:
						k.Emit(o)
					}
					return nil
				}})
			require.NoError(t, err)
			m, err := persistence.New(w.Options([]kgo.Opt{kgo.ProducerBatchMaxBytes(8 << 20)}, persistence.Logger(slog.New(slog.DiscardHandler)))...)
			require.NoError(t, err)
			ctx, stop := context.WithCancel(w.Ctx)
			ended := make(chan error, 1)
			go func() { ended <- f.Run(ctx, m) }()

			var bad, good []string
			for i, value := range []string{"1", "large", "2", "nan", "3", "ahead", "4", "panic", "5"} {
				require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Key: []byte("k"), Value: []byte(value)}).FirstErr())
				if i%2 == 1 {
					bad = append(bad, value)
				} else {
					good = append(good, value)
				}
			}
			w.Eventually("all events are committed", func() bool { return w.Committed(0).Offset == int64(len(bad)+len(good)) })
			stop()
			require.NoError(t, <-ended)
			require.NoError(t, m.Close(w.Ctx))
			require.Equal(t, map[string]string{"k": `{"Count":5,"Mean":0,"Noise":null}`}, w.Values(0))
			values := func(topic string) (all []string) {
				for _, r := range w.Read(topic, 0) {
					all = append(all, string(r.Value))
				}
				return all
			}
			require.Equal(t, good, values(out))
			require.Equal(t, bad, values(dead))
		})
	}
}
