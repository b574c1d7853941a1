package chaintest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// alignInFlight is the MaxInFlight of these tests. It lets an input lead by 1,000 records.
const alignInFlight = 500

// alignLog is the events of one partition, evenly spaced in time.
type alignLog struct {
	topic     string
	partition int32
	events    int
	from      time.Duration // after the Unix epoch
	every     time.Duration
}

// alignProduce writes logs. An event's value is its number in its log.
func alignProduce(t *testing.T, c *persistencetest.Cluster, logs ...alignLog) {
	client, err := kgo.NewClient(append(c.Kafka(), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()))...)
	require.NoError(t, err)
	defer client.Close()
	var records []*kgo.Record
	for _, log := range logs {
		for i := range log.events {
			at := time.UnixMilli(0).Add(log.from + time.Duration(i+1)*log.every)
			records = append(records, &kgo.Record{Topic: log.topic, Partition: log.partition, Key: []byte("key"), Value: []byte(strconv.Itoa(i)), Timestamp: at})
		}
	}
	require.NoError(t, client.ProduceSync(context.Background(), records...).FirstErr())
}

type alignRunner interface {
	Run(context.Context, *persistence.Module) error
}

// alignService runs a flow or transform.
func alignService(r alignRunner, own ...persistence.Option) persistencetest.Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		module, err := persistence.New(slices.Concat(opts, []persistence.Option{persistence.Logger(slog.New(slog.DiscardHandler))}, own)...)
		if err != nil {
			return err
		}
		return errors.Join(r.Run(ctx, module), module.Close(context.Background()))
	}
}

// alignStep returns the options of a step that has its own group.
func alignStep(name string, inputs ...string) []persistence.Option {
	return []persistence.Option{persistence.Kafka(kgo.ConsumerGroup(name), kgo.ConsumeTopics(inputs...)),
		persistence.TransactionalIDPrefix(name), persistence.SnapshotTopic(name + "-state"), persistence.CreateSnapshotTopic(-1, nil)}
}

func alignFlow[S any](t *testing.T, spec flow.Spec[S]) *flow.Flow[S] {
	spec.MaxInFlight, spec.Workers = alignInFlight, 2
	f, err := flow.New(spec)
	require.NoError(t, err)
	return f
}

// alignWork makes every hundredth event take the time of a hundred, to save timers.
func alignWork(e *kgo.Record, each time.Duration) {
	if i, _ := strconv.Atoi(string(e.Value)); i%100 == 0 {
		time.Sleep(100 * each)
	}
}

// alignRekey gives all events one key. Partition 0 is four times as fast as the others.
func alignRekey(from, to string) []flow.Rekey {
	return []flow.Rekey{{From: from, To: to, Key: func(e *kgo.Record) ([]byte, error) {
		alignWork(e, alignCost(e))
		return []byte("all"), nil
	}}}
}

func alignCost(e *kgo.Record) time.Duration {
	if e.Partition == 0 {
		return 250 * time.Microsecond
	}
	return time.Millisecond
}

// alignGauge follows a number and its peak. It is safe for concurrent use.
type alignGauge struct {
	mu                 sync.Mutex
	now, peak, entered int
}

func (g *alignGauge) add(n int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.now += n
	g.peak, g.entered = max(g.peak, g.now), g.entered+max(n, 0)
}

func (g *alignGauge) read() (peak, entered int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.peak, g.entered
}

// alignWindows counts events in windows of one second, and the open windows in open.
func alignWindows(t *testing.T, open *alignGauge) flow.Spec[window.State] {
	spec, err := window.Aggregate(window.Aggregation[int]{
		Windows: window.Tumbling(time.Second, 0),
		Codec:   flow.JSON[int](1),
		Add: func(n int, _ *kgo.Record) (int, error) {
			if n == 0 {
				open.add(1)
			}
			return n + 1, nil
		},
		Output: func(window.Result[int]) (*kgo.Record, error) {
			open.add(-1)
			return nil, nil
		},
	})
	require.NoError(t, err)
	return spec
}

// alignAwait waits until a gauge has counted n.
func alignAwait(c *persistencetest.Cluster, g *alignGauge, n int) {
	for _, last := g.read(); last < n; _, last = g.read() {
		c.Eventually(fmt.Sprintf("progress beyond %d of %d", last, n), func() bool { _, entered := g.read(); return entered > last })
	}
}

// alignForward is a flow that sends its events to a link under one key. Each takes the given time.
func alignForward(t *testing.T, link string, cost func(*kgo.Record) time.Duration) *flow.Flow[int] {
	return alignFlow(t, flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Links: []string{link},
		Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			alignWork(e, cost(e))
			k.Emit(&kgo.Record{Topic: link, Key: []byte("all"), Value: e.Value})
			return nil
		}})
}

// Each case runs a backlog of n events for each partition, ten to a window, and one that is five times as long. Without
// alignment, the second peak is about five times the first.
func TestStateDoesNotGrowWithTheBacklog(t *testing.T) {
	tier.Long(t)
	const every = 100 * time.Millisecond
	windows := func(t *testing.T, c *persistencetest.Cluster, open *alignGauge, inputs ...string) {
		c.Start(alignService(alignFlow(t, alignWindows(t, open)), alignStep("windows", inputs...)...))
	}
	for i, test := range []struct {
		name       string
		partitions int32
		// start returns the count of the gauge at which the backlog is done.
		start func(t *testing.T, c *persistencetest.Cluster, n int, g *alignGauge) int
	}{
		{"open windows of two members that rekey to their own input", 2, func(t *testing.T, c *persistencetest.Cluster, n int, open *alignGauge) int {
			spec := alignWindows(t, open)
			spec.Rekey = alignRekey("in", "link")
			for range 2 {
				c.Start(alignService(alignFlow(t, spec), alignStep("windows", "in", "link")...))
			}
			time.Sleep(10 * time.Second) // each member gets one partition
			alignProduce(t, c, alignLog{"in", 0, n, 0, every}, alignLog{"in", 1, n, 0, every})
			return n / 10
		}},
		{"open windows after a sparse and a dense partition", 2, func(t *testing.T, c *persistencetest.Cluster, n int, open *alignGauge) int {
			alignProduce(t, c, alignLog{"in", 0, n, 0, 2 * every}, alignLog{"in", 1, n, 0, every}, alignLog{"in", 1, n, time.Duration(n) * every, every})
			windows(t, c, open, "link")
			c.Start(alignService(alignForward(t, "link", func(*kgo.Record) time.Duration { return time.Millisecond }), alignStep("sender", "in")...))
			return 2 * n / 10
		}},
		{"open windows of a second input beside a link", 1, func(t *testing.T, c *persistencetest.Cluster, n int, open *alignGauge) int {
			alignProduce(t, c, alignLog{"in", 0, n, 0, every}, alignLog{"other", 0, n, 0, every})
			windows(t, c, open, "link", "other")
			c.Start(alignService(alignForward(t, "link", alignCost), alignStep("sender", "in")...))
			return 2 * n / 10
		}},
		{"open windows of two links", 1, func(t *testing.T, c *persistencetest.Cluster, n int, open *alignGauge) int {
			c.CreateTopic("slow-link")
			alignProduce(t, c, alignLog{"in", 0, n, 0, every}, alignLog{"other", 0, n, 0, every})
			windows(t, c, open, "link", "slow-link")
			c.Start(alignService(alignForward(t, "link", alignCost), alignStep("fast", "in")...))
			c.Start(alignService(alignForward(t, "slow-link", func(*kgo.Record) time.Duration { return time.Millisecond }), alignStep("slow", "other")...))
			return n / 10
		}},
		{"waiting events after a transform", 2, func(t *testing.T, c *persistencetest.Cluster, n int, waiting *alignGauge) int {
			alignProduce(t, c, alignLog{"in", 0, n, 0, every}, alignLog{"in", 1, n, 0, every})
			c.Start(alignService(alignFlow(t, flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, InOrder: true,
				Key:  func(e *kgo.Record) []byte { waiting.add(1); return e.Key },
				Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { waiting.add(-1); return nil },
			}), alignStep("ordered", "link")...))
			transform, err := flow.NewTransform(flow.Transform{Links: []string{"link"}, MaxInFlight: alignInFlight, Workers: 2,
				Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
					alignWork(e, alignCost(e))
					return []*kgo.Record{{Topic: "link", Key: []byte("all")}}, nil
				}})
			require.NoError(t, err)
			c.Start(alignService(transform, alignStep("sender", "in")...))
			return 2 * n
		}},
	} {
		t.Run(test.name, func(t *testing.T) {
			if testing.Short() && i > 0 {
				t.Skip("runs only without -short")
			}
			var peaks []int
			for _, n := range []int{3000, 15_000} { // a shorter backlog can end before the state has reached its steady size
				persistencetest.Bubble(t, test.partitions, func(c *persistencetest.Cluster) {
					c.SetInputs("in", "other", "link")
					var g alignGauge
					alignAwait(c, &g, test.start(t, c, n, &g))
					time.Sleep(time.Duration(n) * time.Millisecond) // the slowest partition may not have been counted
					peak, _ := g.read()
					peaks = append(peaks, peak)
				})
			}
			t.Logf("peaks: %d and %d", peaks[0], peaks[1])
			require.Less(t, peaks[1], 3*peaks[0])
		})
	}
}
