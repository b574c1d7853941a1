package blackbox

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// backlogRun has a backlog in partition 0. Partition 1 is on the same broker.
type backlogRun struct {
	perBatch time.Duration // the time that the handler takes
	budget   int
	trickle  bool // partition 1 gets records too
	kafka    []kgo.Opt
}

// run returns the time that each batch of the backlog took, and the longest wait of a record of partition 1.
func (c backlogRun) run(t *testing.T) (perBatch, latency time.Duration) {
	const batches = 100
	faketest.Bubble(t, func(t *testing.T) {
		w := newWideCluster(t, 1, 2, 2)
		producer := w.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerLinger(0))
		for range batches {
			require.NoError(t, producer.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Value: make([]byte, 32<<10)}).FirstErr())
		}
		m, err := persistence.New(persistence.Stateless(), persistence.TransactionalIDPrefix("g"), persistence.Logger(slog.New(slog.DiscardHandler)),
			partitionapi.BudgetOption(budget.New(c.budget)), persistence.Kafka(c.kafka...),
			persistence.Kafka(kgo.SeedBrokers(w.Brokers...), kgo.Dialer(w.Dial), kgo.ConsumerGroup("g"), kgo.ConsumeTopics(w.Input)))
		require.NoError(t, err)
		var handled atomic.Int32
		var began time.Time
		ended := make(chan error, 1)
		go func() {
			ended <- m.Run(w.Ctx, func(ctx context.Context, p *persistence.Partition) error {
				for {
					records, err := p.Poll(ctx)
					if err != nil {
						return err
					}
					for _, r := range records {
						if r.Partition == 1 {
							latency = max(latency, time.Since(r.Timestamp))
							continue
						}
						if r.Offset == 0 {
							began = time.Now()
						}
						time.Sleep(c.perBatch)
						perBatch = time.Since(began) / time.Duration(handled.Add(1))
					}
				}
			})
		}()
		for handled.Load() < batches && w.Ctx.Err() == nil {
			if time.Sleep(170 * time.Millisecond); c.trickle && handled.Load() > 10 {
				producer.Produce(w.Ctx, &kgo.Record{Topic: w.Input, Partition: 1}, nil)
			}
		}
		require.NoError(t, m.Close(w.Ctx))
		require.NoError(t, <-ended)
	})
	return perBatch, latency
}

// A fetch that lacks the paused partition would take kgo.FetchMaxWait, which is longer than these buffers last.
func TestAnIdlePartitionDoesNotSlowABacklogWithASmallBudget(t *testing.T) {
	for _, c := range []backlogRun{{perBatch: 110 * time.Millisecond, budget: 256 << 10}, {perBatch: 40 * time.Millisecond, budget: 1 << 20}} {
		perBatch, _ := c.run(t)
		require.Less(t, perBatch, c.perBatch*4/3, "%+v", c)
	}
}

// The handler is so slow that its input is paused, and so misses a fetch that waits for the idle partition.
func TestALongFetchMaxWaitDoesNotSlowABacklogWithASmallBudget(t *testing.T) {
	c := backlogRun{perBatch: 300 * time.Millisecond, budget: 1 << 20, kafka: []kgo.Opt{kgo.FetchMaxWait(5 * time.Second)}}
	perBatch, _ := c.run(t)
	require.Less(t, perBatch, c.perBatch*4/3)
}

// Aborted records are decoded but never polled. If they counted toward the limit on decoding, kgo would back off each time
// that they reach it.
func TestALargeAbortedTransactionIsSkippedWithoutRepeatedBackoffs(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		const backoff = 10 * time.Second
		w := newWideCluster(t, 1, 2, 1)
		upstream := w.Client(kgo.TransactionalID("upstream"), kgo.ProducerBatchMaxBytes(64<<10), kgo.ProducerBatchCompression(kgo.SnappyCompression()))
		require.NoError(t, upstream.BeginTransaction())
		value := make([]byte, 16<<10)
		for range 1000 {
			upstream.Produce(w.Ctx, &kgo.Record{Topic: w.Input, Value: value}, nil)
		}
		require.NoError(t, upstream.Flush(w.Ctx))
		require.NoError(t, upstream.EndTransaction(w.Ctx, kgo.TryAbort))
		require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input}).FirstErr())

		took := make(chan time.Duration, 1)
		w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			began := time.Now()
			_, _ = p.Poll(ctx)
			took <- time.Since(began)
			_, err := p.Poll(ctx)
			return err
		}, []kgo.Opt{w.distant(), kgo.RetryBackoffFn(func(int) time.Duration { return backoff })}, persistence.MemoryBudget(4<<20))
		require.Less(t, <-took, 2*backoff, "only the first fetch, whose size is a guess, may exceed the limit")
	})
}

// fetchResponses counts the responses to fetches.
type fetchResponses struct{ atomic.Int64 }

func (f *fetchResponses) OnBrokerRead(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	if kmsg.Key(key) == kmsg.Fetch {
		f.Add(1)
	}
}

// A batch that exceeds the limit on decoding shrinks the fetches until the next poll. Here no poll ends before the marker,
// because the only partition returns only aborted records.
func TestALargeAbortedBatchDoesNotLeaveOneBatchPerFetch(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		const smallBatches = 500
		w := newWideCluster(t, 1, 2, 1)
		var responses fetchResponses
		handled := make(chan struct{})
		handle := func(context.Context, *kgo.Record) ([]*kgo.Record, error) {
			close(handled)
			return nil, nil
		}
		defer startBudgetStep(w, "step", w.Input, false, handle, persistence.MemoryBudget(1<<20), persistence.Kafka(kgo.WithHooks(&responses)))()
		time.Sleep(5 * time.Second) // until the partition is being fetched

		upstream := w.Client(kgo.TransactionalID("upstream"), kgo.ProducerBatchCompression(kgo.GzipCompression()), kgo.ProducerLinger(0))
		produce := func(value []byte) {
			require.NoError(t, upstream.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Value: value}).FirstErr())
		}
		incompressible := make([]byte, 40<<10)
		_, _ = rand.NewChaCha8([32]byte{}).Read(incompressible)
		require.NoError(t, upstream.BeginTransaction())
		produce(incompressible)
		produce(make([]byte, 512<<10)) // its neighbors leave this batch alone in its response
		produce(incompressible)
		for range smallBatches {
			produce(incompressible[:300])
		}
		require.NoError(t, upstream.EndTransaction(w.Ctx, kgo.TryAbort))

		before := responses.Load()
		require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input}).FirstErr())
		<-handled
		require.Less(t, responses.Load()-before, int64(smallBatches/10))
	})
}

// The budget leaves room for both partitions in a response, because kfake, unlike Kafka, does not let them take turns.
func TestABacklogDelaysAnotherPartitionByAtMostTwoPolls(t *testing.T) {
	tier.Long(t)
	for _, millis := range []time.Duration{20, 40, 80, 400} {
		_, latency := backlogRun{perBatch: millis * time.Millisecond, budget: 1 << 20, trickle: true}.run(t)
		require.LessOrEqual(t, latency, 501*time.Millisecond) // timestamps are rounded down
	}
}
