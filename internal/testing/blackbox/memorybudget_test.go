package blackbox

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// startBudgetStep runs a transform or a flow, which passes each event to each and emits its results.
func startBudgetStep(w wideCluster, name, input string, isFlow bool, each func(context.Context, *kgo.Record) ([]*kgo.Record, error), opts ...persistence.Option) (stop func()) {
	transform, err := flow.NewTransform(flow.Transform{Each: each, Workers: 4})
	require.NoError(w, err)
	run, state := transform.Run, []persistence.Option{persistence.Stateless()}
	if isFlow {
		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 4, Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
			outputs, err := each(ctx, e)
			k.Emit(outputs...)
			return err
		}})
		require.NoError(w, err)
		run, state = f.Run, []persistence.Option{persistence.SnapshotTopic(name + "-state"), persistence.CreateSnapshotTopic(1, nil), acceptSplits}
	}
	m, err := persistence.New(append(append(state, opts...), persistence.TransactionalIDPrefix(name), persistence.Logger(slog.New(slog.DiscardHandler)),
		persistence.Kafka(kgo.SeedBrokers(w.Brokers...), kgo.ConsumerGroup(name), kgo.ConsumeTopics(input), w.distant(), kgo.RecordPartitioner(kgo.ManualPartitioner())))...)
	require.NoError(w, err)
	ended := make(chan error, 1)
	go func() { ended <- run(w.Ctx, m) }()
	return sync.OnceFunc(func() {
		require.NoError(w, m.Close(w.Ctx))
		require.NoError(w, <-ended)
	})
}

// heldBytes sums the values that kgo has fetched, each record once.
type heldBytes struct {
	atomic.Int64
	seen sync.Map
}

func (h *heldBytes) OnFetchRecordBuffered(r *kgo.Record) {
	if _, again := h.seen.LoadOrStore([2]int64{int64(r.Partition), r.Offset}, nil); !again {
		h.Add(int64(len(r.Value)))
	}
}

// No event finishes, so every record that was fetched is still in memory, or was discarded.
func TestBuffersDoNotGrowWithTheBacklogThePartitionsOrTheSteps(t *testing.T) {
	tier.Long(t)
	const limit, recordBytes = 4 << 20, 4 << 10
	none := kgo.NoCompression()
	for _, c := range []struct {
		mebibytes, partitions, steps int
		compression                  kgo.CompressionCodec
	}{{3, 2, 2, none}, {30, 2, 2, none}, {8, 20, 2, none}, {4, 2, 20, none}, {30, 8, 1, kgo.GzipCompression()}} {
		faketest.Bubble(t, func(t *testing.T) {
			w := newWideCluster(t, 1, 2, int32(c.partitions))
			producer := w.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchMaxBytes(16<<10), kgo.ProducerBatchCompression(c.compression))
			value := make([]byte, recordBytes)
			for i := range c.mebibytes << 20 / recordBytes {
				producer.Produce(w.Ctx, &kgo.Record{Topic: w.Input, Partition: int32(i % c.partitions), Key: []byte("k"), Value: value}, nil)
			}
			require.NoError(t, producer.Flush(w.Ctx))
			shared, held, release := persistence.MemoryBudget(limit), make([]heldBytes, c.steps), make(chan struct{})
			for i := range held {
				defer startBudgetStep(w, fmt.Sprint("step-", i), w.Input, i%2 == 0, func(context.Context, *kgo.Record) ([]*kgo.Record, error) {
					<-release
					return nil, nil
				}, shared, persistence.Kafka(kgo.WithHooks(&held[i])))()
			}
			defer close(release)
			time.Sleep(5 * time.Second)
			var total int64
			for i := range held {
				require.Positive(t, held[i].Load())
				total += held[i].Load()
			}
			t.Logf("%+v: %d KiB", c, total>>10)
			require.Less(t, total, int64(limit*5/4), "%+v", c)
		})
	}
}

const largeBatchRecords = 64

// produceLargeBatches gives each partition some batches of 128 KiB, and returns the number of records in a partition.
func produceLargeBatches(w wideCluster, batches int) int {
	producer := w.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.SnappyCompression()), kgo.ManualFlushing())
	for range batches {
		for i := range largeBatchRecords * w.Partitions {
			producer.Produce(w.Ctx, &kgo.Record{Topic: w.Input, Partition: i % w.Partitions, Key: []byte("k"), Value: make([]byte, 2<<10)}, nil)
		}
		require.NoError(w, producer.Flush(w.Ctx))
	}
	return batches * largeBatchRecords
}

// startSequentialLoop passes each event to each, with a budget that holds 16 of the large batches.
func startSequentialLoop(w wideCluster, each func(*kgo.Record)) (stop func()) {
	m, err := persistence.New(w.Options(nil, persistence.MemoryBudget(2<<20))...)
	require.NoError(w, err)

	ctx, cancel := context.WithCancel(w.Ctx)
	ended := make(chan error, 1)
	go func() {
		ended <- m.ProcessSequentially(ctx, func(e *kgo.Record) error {
			each(e)
			return nil
		})
	}()
	return func() {
		cancel()
		require.NoError(w, <-ended)
		require.NoError(w, m.Close(w.Ctx))
	}
}

// One batch for each partition is four times the budget, and the calls are slower than the fetches.
func TestPartitionsWithLargeBatchesTakeTurns(t *testing.T) {
	tier.Long(t)
	for range 5 { // the order of the takeovers varies, and some orders spread the fetches by themselves
		faketest.Bubble(t, func(t *testing.T) {
			// A fetch has four batches, and a batch takes a second. So four delayed polls keep 16 open, and the first poll is not delayed.
			require.LessOrEqual(t, mostOpenBatches(newWideCluster(t, 1, 2, 64)), 20)
		})
	}
}

// mostOpenBatches processes one large batch for each partition, and returns how many were begun and not finished at the same time.
func mostOpenBatches(w wideCluster) (most int) {
	events := int(w.Partitions) * produceLargeBatches(w, 1)

	var mu sync.Mutex
	var calls, open int
	defer startSequentialLoop(w, func(e *kgo.Record) {
		time.Sleep(15 * time.Millisecond) // a batch takes about a second
		mu.Lock()
		defer mu.Unlock()
		calls++
		switch e.Offset {
		case 0:
			open++
		case largeBatchRecords - 1:
			open--
		}
		most = max(most, open)
	})()

	w.Eventually("all events are processed", func() bool {
		mu.Lock()
		defer mu.Unlock()
		return calls == events
	})
	return most
}

// Partition 0 has only live traffic. The calls of the others wait for I/O.
func TestPartitionsWithLargeBatchesHardlyDelayALivePartition(t *testing.T) {
	tier.Long(t)
	for _, c := range []struct {
		partitions   int32
		call, within time.Duration
	}{
		{partitions: 12, call: 10 * time.Millisecond, within: 250 * time.Millisecond}, // two polls of 100 ms, because the batches fit the whole budget
		{partitions: 32, call: 50 * time.Millisecond, within: time.Second},
	} {
		faketest.Bubble(t, func(t *testing.T) {
			w := newWideCluster(t, 1, 2, c.partitions)
			backlog := int64(produceLargeBatches(w, 8))

			var liveCalls atomic.Int64
			defer startSequentialLoop(w, func(e *kgo.Record) {
				if e.Partition == 0 {
					liveCalls.Add(1)
				} else {
					time.Sleep(c.call) // stands for a request to another service
				}
			})()
			w.Eventually("partition 0 has caught up", func() bool { return liveCalls.Load() == backlog })

			for sent := range int64(20) {
				began := time.Now()
				require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Key: []byte("k")}).FirstErr())
				w.Eventually("the live event is processed", func() bool { return liveCalls.Load() > backlog+sent })
				require.Less(t, time.Since(began), c.within, "%+v", c)
				time.Sleep(100 * time.Millisecond) // spreads the events over several batches of the others
			}
		})
	}
}

func TestStuckPartitionsWithLargeBatchesLoseTheirTurns(t *testing.T) {
	tier.Long(t)
	faketest.Bubble(t, func(t *testing.T) {
		w := newWideCluster(t, 1, 2, 16)
		backlog := int64(produceLargeBatches(w, 2))

		var healthyCalls atomic.Int64
		release := make(chan struct{})
		defer startSequentialLoop(w, func(e *kgo.Record) {
			if e.Partition != 0 {
				<-release
			}
			healthyCalls.Add(1)
		})()
		defer close(release)
		w.Eventually("the healthy partition has caught up", func() bool { return healthyCalls.Load() == backlog })
		time.Sleep(10 * time.Second) // until each stuck partition has had its turn

		began := time.Now()
		require.NoError(t, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Key: []byte("k")}).FirstErr())
		w.Eventually("the live event is processed", func() bool { return healthyCalls.Load() > backlog })
		require.Less(t, time.Since(began), 100*time.Millisecond)
	})
}

// slowDecompressor takes a round trip for each batch.
type slowDecompressor struct{}

func (slowDecompressor) Decompress(src []byte, codec kgo.CompressionCodecType) ([]byte, error) {
	time.Sleep(wideRoundTrip)
	return kgo.DefaultDecompressor().Decompress(src, codec)
}

// Partition 0 gets a transaction that compresses far better than the fetch size assumes. While it is being decoded, many
// polls end with records of partition 1, which is on another broker.
func TestPollsOfAnotherBrokerDoNotLiftTheLimitOnDecoding(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		const limit, batches, batchBytes = 1 << 20, 128, 16 << 10
		w := newWideCluster(t, 2, 2, 2)
		w.spread(w.Input, 2)
		manual := kgo.RecordPartitioner(kgo.ManualPartitioner())

		var held heldBytes
		release := make(chan struct{})
		stuckOnPartition0 := func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			if e.Partition == 0 {
				<-release
			}
			return nil, nil
		}
		options := persistence.Kafka(kgo.WithHooks(&held), kgo.WithDecompressor(slowDecompressor{}))
		defer startBudgetStep(w, "step", w.Input, false, stuckOnPartition0, persistence.MemoryBudget(limit), options)()
		defer close(release)
		time.Sleep(5 * time.Second) // until both partitions are being fetched

		upstream := w.Client(manual, kgo.TransactionalID("upstream"), kgo.ProducerBatchCompression(kgo.GzipCompression()), kgo.ProducerLinger(0))
		require.NoError(t, upstream.BeginTransaction())
		for range batches {
			require.NoError(t, upstream.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Value: make([]byte, batchBytes)}).FirstErr())
		}
		require.NoError(t, upstream.EndTransaction(w.Ctx, kgo.TryCommit))

		live := w.Client(manual, kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerLinger(0))
		for range 2 * batches {
			require.NoError(t, live.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Partition: 1}).FirstErr())
			time.Sleep(wideRoundTrip)
		}
		require.Positive(t, held.Load())
		require.Less(t, held.Load(), int64(limit))
	})
}

// A chain of steps shares a budget that is smaller than some records. One partition of one step is stuck until all others
// have finished.
func TestRandomChainsProgressWithAnyBudget(t *testing.T) {
	tier.Race(t)
	for seed := range faketest.Seeds(12) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			faketest.Bubble(t, func(t *testing.T) { runBudgetChain(t, rand.New(rand.NewPCG(seed, 0))) })
		})
	}
}

func runBudgetChain(t *testing.T, random *rand.Rand) {
	const events = 30
	partitions, steps := 2+random.Int32N(3), 1+random.IntN(3)
	w := newWideCluster(t, 1+random.IntN(2), 2, partitions)
	producer := w.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(faketest.Pick(random, kgo.NoCompression(), kgo.SnappyCompression())), kgo.ProducerLinger(0))
	for i := range events * partitions {
		value := make([]byte, faketest.Pick(random, 1, 1, 1000, 10_000, 100_000))
		value[0] = byte(i / partitions)
		require.NoError(t, producer.ProduceSync(w.Ctx, &kgo.Record{Topic: w.Input, Partition: i % partitions, Key: []byte("k"), Value: value}).FirstErr())
	}
	shared := budget.New(faketest.Pick(random, 1, 50_000, 1<<20))
	stuckStep, topic := random.IntN(steps), w.Input
	stuck, release := context.WithCancel(w.Ctx)
	var stops []func()
	for i := range steps {
		output := fmt.Sprint("step-", i)
		w.CreateTopic(output, partitions, nil)
		stops = append(stops, startBudgetStep(w, output, topic, random.IntN(2) == 0, func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			if i == stuckStep && e.Partition == 0 {
				<-stuck.Done()
			}
			return []*kgo.Record{{Topic: output, Partition: e.Partition, Key: e.Key, Value: e.Value}}, nil
		}, partitionapi.BudgetOption(shared)))
		defer stops[i]()
		topic = output
	}
	defer release()
	for p := partitions - 1; p >= 0; p-- {
		if p == 0 {
			release()
		}
		w.Eventually("the partition has all outputs", func() bool {
			time.Sleep(time.Second)
			return len(w.Read(topic, p)) >= events
		})
		for i, r := range w.Read(topic, p) {
			require.EqualValues(t, i, r.Value[0])
		}
	}
	for _, stop := range stops {
		stop()
	}
	w.Eventually("the budget is free", func() bool {
		return shared.Fetched.Used() == 0 && shared.Work.Used() == 0 && shared.Backlogs.Load() == 0 && shared.Recoveries.Load() == 0
	})
}
