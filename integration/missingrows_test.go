package integration

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// A lookup waits until the brokers list the owner of each missing row as an active member. This pins that they do.
func TestLookupsContinueWhileRunningMembersHaveMissingRows(t *testing.T) {
	tier.Nightly(t)
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))

	for name, protocol := range map[string][]kgo.Opt{"classic": nil, "KIP-848": {kgo.ServerSideBalancer()}} {
		t.Run(name, func(t *testing.T) {
			w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 2)
			prices, priced := w.Input+"-prices", w.Input+"-priced"
			w.CreateTopic(prices, w.Partitions, map[string]string{"cleanup.policy": "compact"})
			w.CreateTopic(priced, 1, nil)

			producer := w.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()))
			for p := range w.Partitions {
				unreadable := &kgo.Record{Topic: prices, Partition: p, Key: fmt.Append(nil, p), Value: []byte("not a number")}
				require.NoError(t, producer.ProduceSync(w.Ctx, unreadable).FirstErr())
			}

			job := stream.NewJob(w.Group, stream.Config{DeadLetters: true})
			orders := stream.By(stream.From(job, w.Input, stream.Source[int]{}), func(product int) int { return product })
			stream.Lookup("priced", orders, stream.FromTable(job, prices, stream.TableTopic[int, int]{})).To(priced, nil, nil)

			ctx, stop := context.WithCancel(t.Context())
			var running sync.WaitGroup
			defer running.Wait()
			defer stop()

			const ordersPerMember = 20 // enough to reach each partition of the lookup
			for members := 1; members <= 2; members++ {
				m, err := job.NewMember(persistence.Kafka(kgo.SeedBrokers(w.Brokers...)), persistence.Kafka(protocol...),
					persistence.Logger(slog.New(slog.DiscardHandler)))
				require.NoError(t, err)
				running.Go(func() { assert.NoError(t, m.Run(ctx)) })
				w.Eventually("the member has a partition of each step", func() bool { return hasPartitionOfEachStep(m) })

				for product := range ordersPerMember {
					order := &kgo.Record{Topic: w.Input, Value: fmt.Append(nil, product)}
					require.NoError(t, producer.ProduceSync(w.Ctx, order).FirstErr())
				}
				w.Eventually("each order has a result", func() bool { return len(w.Read(priced, 0)) == members*ordersPerMember })
			}
		})
	}
}

func hasPartitionOfEachStep(m *stream.Member) bool {
	health := m.Health()
	isIdle := func(step stream.StepHealth) bool { return len(step.Health.Partitions) == 0 }
	return health.Ready() == nil && !slices.ContainsFunc(health.Steps, isIdle)
}
