package differential

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

func TestAJobWithDefaultOptionsLosesNoPayment(t *testing.T) {
	tier.Long(t)
	cluster := kafkatest.Start(t)

	t.Run("beside Kafka Streams", func(t *testing.T) {
		requireJava(t)
		require.NoError(t, peer.Build(t.Context(), t.Logf))
		p := newPayments(t, cluster)
		application, job := p.startStreams(), p.startJob(byAccount, byDigit)
		p.produce(2000)()
		want := p.ledger()
		theirs := p.awaitStreams(application, want)
		ours := p.awaitJob(job, want, byAccount, byDigit)
		require.Equal(t, theirs.totals, ours.totals)
		for grouping, counted := range ours.counted {
			require.Positive(t, theirs.counted[grouping])
			require.GreaterOrEqual(t, counted, theirs.counted[grouping])
		}
	})

	t.Run("while partitions are added", func(t *testing.T) {
		p := newPayments(t, cluster)
		job := p.startJob(byDigit) // accounts move to other partitions, so their state would have to follow
		wait := p.produce(2000)
		p.await(func(c *assert.CollectT) { assert.NotEmpty(c, p.summarize(p.jobOutput()).counted) })
		p.Grow(p.Input, 2)
		for _, producer := range p.producers {
			producer.ForceMetadataRefresh() // instead of waiting for five minutes
		}
		wait()
		p.produce(500)()
		t.Logf("the added partitions have %d payments", p.End(p.Input, 2)+p.End(p.Input, 3))
		want := p.ledger()
		maps.DeleteFunc(want.totals, func(group string, _ int64) bool { return groupingOf(group) != byDigit })
		p.awaitJob(job, want, byDigit)
	})
}

// figure is a result, as TotalsPeer.java writes it.
type figure struct {
	Name  string
	Value int64
}

func (p *payments) jobOutput() string { return p.Input + "-job" }

// startJob runs the equivalent of TotalsPeer.java.
func (p *payments) startJob(groupings ...string) *stream.Member {
	p.CreateTopic(p.jobOutput(), 1, nil)
	job := stream.NewJob(p.Group, stream.Config{})
	amounts := stream.From(job, p.Input, stream.Source[int64]{})
	decimal := flow.NewCodec("decimal", 1, func(f figure) ([]byte, error) { return fmt.Append(nil, f.Value), nil },
		func(data []byte) (figure, error) { return figure{Value: p.number(string(data))}, nil })
	for _, grouping := range groupings {
		var groups stream.Keyed[string, int64]
		if grouping == byAccount {
			groups = stream.ByRecordKey(amounts)
		} else {
			groups = stream.By(amounts, digitOf)
		}
		totals := stream.Fold(grouping+"totals", groups, func(k *stream.Key[string, int64, figure], e stream.Event[int64]) error {
			k.State += e.Value
			k.Emit(figure{"total " + k.Key, k.State})
			return nil
		}, nil)
		counts := stream.Map(stream.Count(grouping+"counts", groups, window.Tumbling(time.Second, 0)), func(w stream.Windowed[string, int64]) figure {
			return figure{fmt.Sprint("count ", w.Key, " ", w.Start.UnixMilli()), w.Value}
		})
		stream.Merge(totals, counts).To(p.jobOutput(), decimal, func(f figure) []byte { return []byte(f.Name) })
	}
	warnings := slog.New(slog.NewTextHandler(p.Output(), &slog.HandlerOptions{Level: slog.LevelWarn}))
	m, err := job.NewMember(persistence.Kafka(kgo.SeedBrokers(p.Brokers...)), persistence.Logger(warnings))
	require.NoError(p, err)
	ended := make(chan error, 1)
	go func() { ended <- m.Run(context.Background()) }()
	p.Cleanup(func() {
		assert.NoError(p, m.Close())
		assert.NoError(p, <-ended)
	})
	p.await(func(c *assert.CollectT) { assert.NoError(c, m.Health().Ready()) })
	return m
}

// awaitJob closes the windows, and waits until the job's results include each payment once.
func (p *payments) awaitJob(m *stream.Member, want ledger, groupings ...string) (s summary) {
	p.closeWindows(want.end)
	p.await(func(c *assert.CollectT) {
		assert.NoError(c, m.Health().Ready())
		s = p.summarize(p.jobOutput())
		assert.Equal(c, want.totals, s.totals)
		for _, grouping := range groupings {
			assert.Equal(c, want.events, s.counted[grouping], grouping)
		}
	})
	late := p.Group + ".late"
	for partition := range int32(p.PartitionsOf(late)) {
		require.Empty(p, p.Read(late, partition))
	}
	p.Logf("the job has %d correct totals, and its windows count %v", len(s.totals), s.counted)
	return s
}

// startStreams returns the name of the application, which is also that of its output.
func (p *payments) startStreams() (application string) {
	application, dir := p.Input+"-streams", p.TempDir()
	p.CreateTopic(application, 1, nil)
	streams, err := peer.NewPool(p.Brokers, p.Logf).Start(p.Ctx, "peers.TotalsPeer", peer.Options{JVMArgs: []string{"-XX:TieredStopAtLevel=1"}})
	require.NoError(p, err)
	p.Cleanup(streams.Close)
	_, err = streams.Request(p.Ctx, "ready", "start %s %s %s %[1]s", application, dir, p.Input)
	require.NoError(p, err)
	return application
}

// awaitStreams waits until Kafka Streams has committed all payments in the input and in its repartition topics. A commit
// flushes its caches, every 30 seconds.
func (p *payments) awaitStreams(application string, want ledger) summary {
	p.await(func(c *assert.CollectT) {
		lags, err := kadm.NewClient(p.Admin).Lag(p.Ctx, application)
		require.NoError(c, err)
		require.Greater(c, len(lags[application].Lag), 1)
		for topic, partitions := range lags[application].Lag {
			var committed int64
			for _, partition := range partitions {
				committed += max(partition.Commit.At, 0)
			}
			assert.Equal(c, want.events, committed, topic)
		}
	})
	s := p.summarize(application)
	p.Logf("Kafka Streams has %d totals, and its windows count %v", len(s.totals), s.counted)
	return s
}

// summary is what one side has made of the payments.
type summary struct {
	totals  map[string]int64 // the last one of each group
	counted map[string]int64 // the sum of all windows' last counts, by grouping
}

func groupingOf(group string) string { return strings.TrimRight(group, "0123456789") }

func (p *payments) summarize(output string) summary {
	last := map[string]int64{}
	for _, r := range p.Read(output, 0) {
		last[string(r.Key)] = p.number(string(r.Value))
	}
	s := summary{map[string]int64{}, map[string]int64{}}
	for name, value := range last {
		if words := strings.Fields(name); words[0] == "total" {
			s.totals[words[1]] = value
		} else {
			s.counted[groupingOf(words[1])] += value
		}
	}
	return s
}

func (p *payments) await(condition func(*assert.CollectT)) {
	p.Helper()
	require.EventuallyWithT(p, condition, 2*time.Minute, 250*time.Millisecond)
}
