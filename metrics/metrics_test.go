package metrics_test

import (
	"context"
	"errors"
	"maps"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/metrics"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func counts(poison flow.ErrorPolicy) *flow.Flow[int] {
	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Poison: poison, Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
		if len(e.Value) == 0 {
			return errors.New("nothing to count")
		}
		k.State++
		return nil
	}})
	if err != nil {
		panic(err)
	}
	return f
}

func TestMetricsOfARunningService(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.CreateTopic("dead")
		registry := prometheus.NewRegistry()
		m := c.Start(func(ctx context.Context, opts ...persistence.Option) error {
			module, err := persistence.New(opts...)
			if err != nil {
				return err
			}
			defer module.Close(context.Background())
			f := counts(flow.DeadLetters("dead"))
			registry.MustRegister(metrics.New(module, f))
			return f.Run(ctx, module)
		})
		c.Produce(&kgo.Record{Key: []byte("a"), Value: []byte("1")}, &kgo.Record{Key: []byte("a"), Value: []byte("1")}, &kgo.Record{Key: []byte("b")})
		c.Settle(m)

		shown := make(map[string]float64)
		families, err := registry.Gather()
		require.NoError(t, err)
		for _, f := range families {
			for _, m := range f.Metric {
				labels := ""
				for _, l := range m.Label {
					if l.GetName() != "group" && l.GetName() != "topic" {
						labels += l.GetValue()
					} else {
						require.NotEmpty(t, l.GetValue())
					}
				}
				shown[strings.TrimPrefix(f.GetName(), "persistence_")+" "+labels] = m.GetGauge().GetValue() + m.GetCounter().GetValue() + float64(m.GetHistogram().GetSampleCount())
			}
		}
		require.NotContains(t, shown, "flow_watermark_timestamp_seconds ")
		for name, want := range map[string]float64{
			"ready ": 1, "joined ": 1, "partitions serving": 2, "partitions refused": 0,
			"input_lag_offsets 0": 0, "input_lag_offsets 1": 0, "input_open_offsets 0": 0, "writes_waiting 0": 0,
			"takeover_duration_seconds start policy": 2, "recovery_duration_seconds complete": 2,
			"flow_call_duration_seconds ": 3, "flow_dead_letters_total error": 1, "flow_keys ": 1, "flow_events_in_flight ": 0, "flow_events_queued ": 0, "flow_timers_due ": 0,
			"fences_total fatal": 0, "producers_renewed_total ": 0,
		} {
			got, there := shown[name]
			require.True(t, there, "%s is not among %v", name, shown)
			require.Equal(t, want, got, name)
		}
		require.Positive(t, shown["transaction_duration_seconds committed"])
		require.Equal(t, shown["transaction_duration_seconds committed"], shown["transaction_records "])
		require.NoError(t, m.Stop())
	})
}

func TestRepeatedCallsAreCounted(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.Produce(&kgo.Record{Key: []byte("slow")}, &kgo.Record{Key: []byte("quick")})
		registry := prometheus.NewPedanticRegistry()
		c.Settle(c.Start(func(ctx context.Context, opts ...persistence.Option) error {
			module, err := persistence.New(opts...)
			if err != nil {
				return err
			}
			defer module.Close(context.Background())
			registry.MustRegister(metrics.New(module))

			return module.ProcessAtomically(ctx, func(r *kgo.Record) error {
				total, _, err := module.Recover(r.Context, []byte("total"))
				if string(r.Key) == "slow" {
					time.Sleep(time.Second) // so that the other call reads the total without this record
				}
				return errors.Join(err, module.Write(r.Context, total.Update(r, append(total.Value, '.'))))
			})
		}))

		require.Equal(t, map[string]string{"total": ".."}, c.State())
		require.Equal(t, []float64{1}, slices.Collect(maps.Values(sumByGroup(t, registry, "repeated_calls_total"))))
	})
}

func TestEventTimeIsExported(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			if k.EventTime().Before(k.Now()) {
				k.ReportLate(e)
			}
			return nil
		}})
		require.NoError(t, err)
		registry := prometheus.NewPedanticRegistry()
		m := c.Start(func(ctx context.Context, opts ...persistence.Option) error {
			module, err := persistence.New(opts...)
			if err != nil {
				return err
			}
			defer module.Close(context.Background())
			registry.MustRegister(metrics.New(module, f))
			return f.Run(ctx, module)
		})
		shown := func() map[string]float64 {
			families, err := registry.Gather()
			require.NoError(t, err)
			values := make(map[string]float64)
			for _, f := range families {
				if name := strings.TrimPrefix(f.GetName(), "persistence_flow_"); name == "late_events_total" || name == "watermark_timestamp_seconds" {
					values[name] = f.Metric[0].GetGauge().GetValue() + f.Metric[0].GetCounter().GetValue()
				}
			}
			return values
		}
		c.Eventually("the flow to serve its partition", func() bool { return len(shown()) == 2 })
		require.Equal(t, map[string]float64{"late_events_total": 0, "watermark_timestamp_seconds": 0}, shown())
		c.Produce(&kgo.Record{Key: []byte("a"), Timestamp: time.UnixMilli(7500)}, &kgo.Record{Key: []byte("a"), Timestamp: time.UnixMilli(1000)})
		c.Settle(m)
		require.Equal(t, map[string]float64{"late_events_total": 1, "watermark_timestamp_seconds": 7.5}, shown())
		require.NoError(t, m.Stop())
	})
}

func TestAJoinShowsTheInputThatItWaitsFor(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateInput("table")
		registry := prometheus.NewPedanticRegistry()
		m := c.Start(func(ctx context.Context, opts ...persistence.Option) error {
			module, err := persistence.New(append(opts, persistence.Kafka(kgo.ConsumeTopics(c.Input(), "table")), persistence.MergeWait(10*time.Second))...)
			if err != nil {
				return err
			}
			defer module.Close(context.Background())
			registry.MustRegister(metrics.New(module))
			return counts(flow.Stop()).Run(ctx, module)
		})
		ofTable := func() map[string]float64 {
			families, err := registry.Gather()
			require.NoError(t, err)
			shown := make(map[string]float64)
			for _, f := range families {
				for _, m := range f.Metric {
					if name, ok := strings.CutPrefix(f.GetName(), "persistence_merge_wait_"); ok && m.Label[len(m.Label)-1].GetValue() == "table" {
						shown[name] = m.GetGauge().GetValue() + m.GetCounter().GetValue()
					}
				}
			}
			return shown
		}
		event := func() *kgo.Record { return &kgo.Record{Key: []byte("a"), Value: []byte("1")} }
		c.Produce(event())
		c.Settle(m)
		producer, err := kgo.NewClient(append(c.Kafka(), kgo.TransactionalID("open"), kgo.DefaultProduceTopic("table"))...)
		require.NoError(t, err)
		defer producer.Close()
		require.NoError(t, producer.BeginTransaction())
		require.NoError(t, producer.ProduceSync(context.Background(), event()).FirstErr())
		c.Produce(event())
		time.Sleep(6 * time.Second)
		require.InDeltaMapValues(t, map[string]float64{"seconds": 6, "expired_total": 0}, ofTable(), 0.5)
		time.Sleep(6 * time.Second)
		require.Equal(t, map[string]float64{"expired_total": 1}, ofTable())
		require.NoError(t, m.Stop())
	})
}

func TestAStalledPartitionShowsItsReason(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		registry, resume := prometheus.NewPedanticRegistry(), make(chan struct{})
		m := c.Start(func(ctx context.Context, opts ...persistence.Option) error {
			module, err := persistence.New(append(opts, persistence.ProgressTimeout(6*time.Second), persistence.HandlerTimeout(time.Second, persistence.Report))...)
			if err != nil {
				return err
			}
			defer module.Close(context.Background())
			registry.MustRegister(metrics.New(module))
			f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(context.Context, *flow.Key[int], *kgo.Record) error {
				<-resume
				return nil
			}})
			if err != nil {
				return err
			}
			return f.Run(ctx, module)
		})
		secondsByReason := func() map[string]float64 {
			families, err := registry.Gather()
			require.NoError(t, err)
			shown := make(map[string]float64)
			for _, f := range families {
				for _, m := range f.Metric {
					if f.GetName() == "persistence_partition_stalled_seconds" {
						shown[m.Label[2].GetValue()] = m.GetGauge().GetValue() // the labels are group, partition, reason and topic
					}
				}
			}
			return shown
		}
		c.Settle(m)
		c.Produce(&kgo.Record{Key: []byte("a")})
		time.Sleep(10 * time.Second)
		shown := secondsByReason()
		close(resume)
		require.InDeltaMapValues(t, map[string]float64{"handler": 10}, shown, 1)
		c.Eventually("the stall to end", func() bool { return len(secondsByReason()) == 0 })
		require.NoError(t, m.Stop())
	})
}

// offline is for a module or member that needs no cluster.
var offline = persistence.Kafka(kgo.SeedBrokers("127.0.0.1:1"), kgo.Dialer(func(context.Context, string, string) (net.Conn, error) {
	return nil, net.ErrClosed
}))

func module(t *testing.T, group string) *persistence.Module {
	m, err := persistence.New(offline, persistence.Kafka(kgo.ConsumerGroup(group), kgo.ConsumeTopics("events")),
		persistence.SnapshotTopic("states"), persistence.TransactionalIDPrefix("p"))
	require.NoError(t, err)
	t.Cleanup(func() { m.Close(context.Background()) })
	return m
}

// Two services of a process have the same names with labels of their own, as Prometheus wants them.
func TestServicesInOneProcessHaveDistinctLabels(t *testing.T) {
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(metrics.New(module(t, "one"), counts(flow.Stop())), metrics.New(module(t, "two"), counts(flow.Stop())))
	problems, err := testutil.GatherAndLint(registry)
	require.NoError(t, err)
	require.Empty(t, problems)
}

func TestACollectorCreatedAfterRunCannotBeRegistered(t *testing.T) {
	m := module(t, "one")
	over, cancel := context.WithCancel(context.Background())
	cancel()
	require.NoError(t, m.Run(over, func(context.Context, *persistence.Partition) error { return nil }))
	require.ErrorContains(t, prometheus.NewRegistry().Register(metrics.New(m)), "before Run")
}

// The page has each metric, as it is, and no other.
func TestThePageHasEachMetric(t *testing.T) {
	page, err := os.ReadFile("README.md")
	require.NoError(t, err)
	member, err := latestJob(false).NewMember(offline)
	require.NoError(t, err)
	defer member.Close()

	described := make(chan *prometheus.Desc, 200)
	metrics.New(module(t, "one"), counts(flow.Stop())).Describe(described)
	metrics.NewJob(member).Describe(described)
	close(described)
	known := make(map[string]bool)
	for d := range described {
		parts := regexp.MustCompile(`fqName: "(.*?)", help: "(.*?)",.*variableLabels: \{(.*?)\}`).FindStringSubmatch(d.String())
		require.NotNil(t, parts, d)
		known[parts[1]] = true
		require.Contains(t, string(page), "| `"+parts[1]+"` | "+strings.ReplaceAll(parts[3], ",", ", ")+" | "+parts[2]+" |")
	}
	for _, name := range regexp.MustCompile(`persistence_\w+`).FindAllString(string(page), -1) {
		of := strings.TrimSuffix(strings.TrimSuffix(name, "_sum"), "_count") // of a histogram
		require.True(t, known[name] || known[of], "%s is no metric", name)
	}
}
