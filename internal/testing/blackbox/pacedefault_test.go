package blackbox

import (
	"context"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

var unpaced = []persistence.Option{persistence.TransactionInterval(0)}

func (m *pacedMember) newOutputReader() *kgo.Client {
	return m.Client(kgo.ConsumeTopics(m.out), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
}

// sendRandomly writes events as a Poisson process with a mean rate per second. It waits for their outputs, and returns the median latency.
func (m *pacedMember) sendRandomly(reader *kgo.Client, events int, rate float64) time.Duration {
	began := time.Now()
	go func() {
		random := rand.New(rand.NewPCG(1, 0))
		for range events {
			time.Sleep(time.Duration(random.ExpFloat64() / rate * float64(time.Second)))
			event := &kgo.Record{Topic: m.Input, Partition: random.Int32N(m.Partitions), Key: []byte(time.Since(began).String())}
			m.Admin.ProduceSync(m.Ctx, event)
		}
	}()

	var latencies []time.Duration
	for len(latencies) < events {
		fetches := reader.PollFetches(m.Ctx)
		require.NoError(m, fetches.Err())
		for _, output := range fetches.Records() {
			sent, err := time.ParseDuration(string(output.Key))
			require.NoError(m, err)
			latencies = append(latencies, time.Since(began)-sent)
		}
	}

	slices.Sort(latencies)
	return latencies[events/2]
}

func TestTheDefaultPaceLimitsHeavyTrafficAndKeepsTheLatencyOfLightTraffic(t *testing.T) {
	tier.Long(t)

	measure := func(opts []persistence.Option) (heavyTransactionRate float64, lightLatency time.Duration) {
		withIdleMember(t, 6, time.Millisecond, pacedServices["flow"], opts, func(m *pacedMember) {
			reader := m.newOutputReader()
			m.sendRandomly(reader, 1200, 2000) // uses up the rounds that can follow a pause

			mark, began := m.network.Mark(), time.Now()
			m.sendRandomly(reader, 600, 2000)
			heavyTransactionRate = float64(m.network.Count(mark, kmsg.EndTxn)) / time.Since(began).Seconds()

			lightLatency = m.sendRandomly(reader, 100, 50)
		})
		t.Logf("%.0f transactions/s in heavy traffic, a median of %v in light traffic", heavyTransactionRate, lightLatency)
		return heavyTransactionRate, lightLatency
	}

	unpacedRate, unpacedLatency := measure(unpaced)
	require.Greater(t, unpacedRate, 120.0, "an interval of 0 replaces the default")

	rate, latency := measure(nil)
	require.LessOrEqual(t, rate, 60.0)
	require.Less(t, latency, unpacedLatency+time.Millisecond)
}

func TestTheDefaultPaceDoesNotSlowABacklog(t *testing.T) {
	tier.Long(t)
	const eventsPerPartition, maxInFlight = 1500, 20
	services := map[string]pacedService{
		"flow": func(ctx context.Context, m *persistence.Module, out string) error {
			f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), MaxInFlight: maxInFlight, Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
				k.Emit(&kgo.Record{Topic: out})
				return nil
			}})
			if err != nil {
				return err
			}
			return f.Run(ctx, m)
		},
		"transform": func(ctx context.Context, m *persistence.Module, out string) error {
			f, err := flow.NewTransform(flow.Transform{MaxInFlight: maxInFlight, Each: func(context.Context, *kgo.Record) ([]*kgo.Record, error) {
				return []*kgo.Record{{Topic: out}}, nil
			}})
			if err != nil {
				return err
			}
			return f.Run(ctx, m)
		},
	}

	catchUp := func(t *testing.T, service pacedService, opts []persistence.Option) (took time.Duration) {
		smallFetches := persistence.Kafka(kgo.FetchMaxPartitionBytes(1))
		withIdleMember(t, 3, time.Millisecond, service, append(slices.Clip(opts), smallFetches), func(m *pacedMember) {
			reader := m.newOutputReader()
			began := time.Now()
			for batch := range m.Partitions * eventsPerPartition / 10 {
				m.Produce(batch%m.Partitions, slices.Repeat([]string{strconv.Itoa(int(batch))}, 10)...)
			}

			for rest := int(m.Partitions) * eventsPerPartition; rest > 0; {
				fetches := reader.PollFetches(m.Ctx)
				require.NoError(t, fetches.Err())
				rest -= fetches.NumRecords()
			}
			took = time.Since(began)
		})
		t.Logf("caught up in %v", took)
		return took
	}

	for name, service := range services {
		t.Run(name, func(t *testing.T) {
			const lastRound = 20 * time.Millisecond // the last transaction is not full
			limit := catchUp(t, service, unpaced)*105/100 + lastRound
			require.LessOrEqual(t, catchUp(t, service, nil), limit)
		})
	}
}

func TestATransformKeepsTheUsersIntervalUntilMaxInFlight(t *testing.T) {
	transform := func(ctx context.Context, m *persistence.Module, out string) error {
		f, err := flow.NewTransform(flow.Transform{MaxInFlight: 9, Each: func(context.Context, *kgo.Record) ([]*kgo.Record, error) {
			return []*kgo.Record{{Topic: out}}, nil
		}})
		if err != nil {
			return err
		}
		return f.Run(ctx, m)
	}

	// Each partition gets about seven events in an interval.
	withPacedMember(t, transform, []persistence.Option{persistence.TransactionInterval(200 * time.Millisecond)}, func(m *pacedMember) {
		mark := m.network.Mark()
		m.sendSteadily(time.Second)
		require.InDelta(t, 5, m.network.Count(mark, kmsg.EndTxn), 1)
	})
}
