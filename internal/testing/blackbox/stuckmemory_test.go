package blackbox

import (
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// stuckRun forwards a backlog in partition 0, after other partitions have filled their buffers. Only round trips take time,
// so the memory that it gets limits its rate.
type stuckRun struct {
	program    string // "flow", "transform" or "loop"
	hungOutput bool   // the other partitions wait for their outputs' leader instead of their own code
	otherStep  bool   // they belong to another module with the same budget, as in a job
}

// The runs are compared by memory. With the same memory, their times differ up to threefold with the goroutines' order, which decides
// how the outputs are split into transactions, and whether the input is paused and misses a fetch.
func TestAHealthyPartitionKeepsItsRateBesideStuckOnes(t *testing.T) {
	tier.Long(t)
	runs := []stuckRun{
		{program: "flow"},
		{program: "flow", hungOutput: true},
		{program: "flow", otherStep: true},
		{program: "transform"},
		{program: "transform", hungOutput: true},
		{program: "loop", hungOutput: true},
	}
	if testing.Short() {
		runs = runs[:1]
	}
	for _, c := range runs {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			alone, few, many := c.measure(t, 0), c.measure(t, 3), c.measure(t, 20)
			t.Logf("alone %d bytes, beside 3 %d, beside 20 %d", alone, few, many)
			require.Greater(t, min(few, many), alone/3)
		})
	}
}

// measure checks that partition 0 is not throttled beside the given number of stuck partitions. It returns the most memory that
// its unfinished events and uncommitted outputs have had.
func (c stuckRun) measure(t *testing.T, stuck int) (peakBytes int) {
	const throttled = 6 * time.Second // with one batch per fetch, the last three quarters take 7.7 s
	const partitions, budgetBytes, recordBytes = 21, 4 << 20, 4 << 10
	const healthyEvents, stuckEvents = 4 * budgetBytes / recordBytes, 2 * budgetBytes / recordBytes
	faketest.Bubble(t, func(t *testing.T) {
		w := newWideCluster(t, 1, 2, partitions)
		w.CreateTopic("out", partitions, nil)
		client := w.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchMaxBytes(20<<10), kgo.ProducerBatchCompression(kgo.NoCompression()))
		value := make([]byte, recordBytes)
		send := func(topic string, partition, events int) {
			for range events {
				client.Produce(w.Ctx, &kgo.Record{Topic: topic, Partition: int32(partition), Key: []byte("k"), Value: value}, nil)
			}
			require.NoError(t, client.Flush(w.Ctx))
		}

		var forwarded atomic.Int64
		release := make(chan struct{})
		forward := func(e *kgo.Record) *kgo.Record {
			output := &kgo.Record{Topic: "out", Partition: e.Partition, Value: e.Value}
			switch {
			case e.Partition == 0:
				forwarded.Add(1)
			case c.hungOutput:
				output.Key = []byte("stuck key")
			default:
				<-release
			}
			return output
		}
		if c.hungOutput {
			w.delayRequests(kmsg.Produce, "stuck key", time.Minute)
		}

		memory := budget.New(budgetBytes)
		shared := partitionapi.BudgetOption(memory)
		stuckInput := w.Input
		defer c.start(w, w.Input, shared, forward)()
		if c.otherStep {
			stuckInput = "other"
			w.CreateTopic(stuckInput, partitions, nil)
			defer c.start(w, stuckInput, shared, forward)()
		}
		defer close(release)

		time.Sleep(5 * time.Second) // the partitions are taken over
		for p := range stuck {
			send(stuckInput, 1+p, stuckEvents/stuck)
		}
		time.Sleep(8 * time.Second) // their buffers fill, and what they have released fades
		stuckBytes := memory.Work.Used()

		timeUntil := func(events int64) time.Duration {
			began := time.Now()
			for forwarded.Load() < events && time.Since(began) < throttled {
				time.Sleep(wideRoundTrip)
				peakBytes = max(peakBytes, memory.Work.Used()-stuckBytes)
			}
			return time.Since(began)
		}
		send(w.Input, 0, healthyEvents)
		require.Less(t, timeUntil(healthyEvents/4), 4*time.Second, "its buffers grow as they drain")
		require.Less(t, timeUntil(healthyEvents), throttled)
	})
	return peakBytes
}

// start runs the program. Stopping it abandons the uncommitted outputs.
func (c stuckRun) start(w wideCluster, input string, budget persistence.Option, forward func(*kgo.Record) *kgo.Record) (stop func()) {
	const workers = 32
	opts := []persistence.Option{persistence.Stateless()}
	var run func(context.Context, *persistence.Module) error
	switch c.program {
	case "flow":
		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Workers: workers, Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			k.Emit(forward(e))
			return nil
		}})
		require.NoError(w, err)
		run = f.Run
		opts = []persistence.Option{persistence.SnapshotTopic(input + "-snapshots"), persistence.CreateSnapshotTopic(1, nil)}
	case "transform":
		f, err := flow.NewTransform(flow.Transform{Workers: workers, Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			return []*kgo.Record{forward(e)}, nil
		}})
		require.NoError(w, err)
		run = f.Run
	case "loop":
		run = func(ctx context.Context, m *persistence.Module) error {
			return m.ProcessSequentially(ctx, func(r *kgo.Record) error { return m.Emit(r.Context, forward(r)) })
		}
	}

	m, err := persistence.New(append(opts, budget, persistence.TransactionalIDPrefix(input), persistence.Logger(slog.New(slog.DiscardHandler)),
		persistence.Kafka(kgo.SeedBrokers(w.Brokers...), w.distant(), kgo.ConsumerGroup(input), kgo.ConsumeTopics(input),
			kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression())))...)
	require.NoError(w, err)
	ctx, cancel := context.WithCancel(w.Ctx)
	ended := make(chan error)
	go func() { ended <- run(ctx, m) }()
	return func() {
		cancel()
		_ = m.Close(ctx)
		<-ended
		time.Sleep(time.Second) // for the connections to close
	}
}
