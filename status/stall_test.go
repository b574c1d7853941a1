package status

import (
	"context"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
)

// pair is a job of two members, in virtual time. Its page is that of the first member.
type pair struct {
	*persistencetest.Cluster
	t      *testing.T
	page   handler
	second *persistencetest.Member
	events int
}

// withPair runs a job that has a chain of three steps, and a step whose window does not end during the test.
func withPair(t *testing.T, test func(*pair)) {
	tier.Long(t)
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.SetInputs("visits")
		c.CreateTopic("counts")
		c.CreateTopic("daily-counts")
		members := make(chan *stream.Member, 2)
		run := func(ctx context.Context, opts ...persistence.Option) error {
			job := stream.NewJob("site", stream.Config{})
			visits := stream.By(stream.From(job, "visits", stream.Source[string]{}), identity)
			sessions := stream.By(stream.Fold("sessions", visits, forward, nil), identity)
			scores := stream.By(stream.Fold("scores", sessions, forward, nil), identity)
			stream.Count("count", scores, window.Tumbling(time.Second, 0)).To("counts", nil, nil)
			stream.Count("daily", visits, window.Tumbling(24*time.Hour, 0)).To("daily-counts", nil, nil)

			const defaultSessionTimeout = 45 * time.Second
			member, err := job.NewMember(append(opts, quiet, persistence.Kafka(kgo.SessionTimeout(defaultSessionTimeout)))...)
			if err != nil {
				return err
			}
			members <- member
			return member.Run(ctx)
		}

		c.Start(run)
		p := &pair{Cluster: c, t: t, page: Job(<-members).(handler)}
		p.second = c.Start(run)
		defer time.Sleep(lookupTimeout) // the page's lookups must end before the bubble does
		p.sendFor(20 * time.Second)
		test(p)
	})
}

func forward(k *stream.Key[string, int, string], e stream.Event[string]) error {
	k.Emit(e.Value + "'")
	return nil
}

// sendFor sends ten events a second.
func (p *pair) sendFor(d time.Duration) {
	for range d / time.Second {
		for range 10 {
			p.events++
			p.Produce(&kgo.Record{Topic: "visits", Key: fmt.Append(nil, p.events), Value: fmt.Appendf(nil, `"%d"`, p.events%50), Timestamp: time.Now()})
		}
		time.Sleep(time.Second) // sets the rate
	}
}

// warnings returns the reason of each step that is not green.
func (p *pair) warnings() map[string]string {
	texts := make(map[string]string)
	for _, step := range newPage(p.page(context.Background())).Steps {
		switch {
		case step.Headline != "":
			texts[step.Name] = step.Headline
		case step.Level != healthy:
			texts[step.Name] = step.Reasons[0].Text
		}
	}
	return texts
}

// The sleeps of these tests take virtual time, and let the waits that the page reports grow.

func TestStepsAreGreenWhileBusyAndWhileIdle(t *testing.T) {
	withPair(t, func(p *pair) {
		for second := range 100 {
			p.sendFor(time.Second)
			require.Empty(t, p.warnings(), "busy for %d s", second)
		}
		for second := range 150 {
			time.Sleep(time.Second) // without events
			require.Empty(t, p.warnings(), "idle for %d s", second)
		}
		for second := range 20 {
			p.sendFor(time.Second)
			require.Empty(t, p.warnings(), "busy again for %d s", second)
		}
	})
}

func TestStepsThatWaitForAKilledMemberAreNotGreen(t *testing.T) {
	withPair(t, func(p *pair) {
		require.Empty(t, p.warnings())
		p.second.Crash()
		p.sendFor(15 * time.Second)

		for range 5 {
			warnings := p.warnings()
			require.Regexp(t, `Results have waited \d\d s for the event time of partition \d of visits`, warnings["sessions"])
			require.Equal(t, "Waits for step sessions, which is stalled.", warnings["scores"])
			require.Equal(t, "Waits for step sessions, which is stalled.", warnings["count"])
			require.Len(t, warnings, 3, "the source and the daily count still process their events")
			p.sendFor(5 * time.Second)
		}

		p.sendFor(30 * time.Second)
		require.Empty(t, p.warnings(), "the member has taken all partitions over")
	})
}

// A member that is killed during a commit leaves its transaction open, and the readers of its links get no further events.
func TestAStepBehindAnOpenTransactionIsNotGreen(t *testing.T) {
	withPair(t, func(p *pair) {
		producer, err := kgo.NewClient(append(p.Kafka(), kgo.TransactionalID("killed"), kgo.TransactionTimeout(time.Minute),
			kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()))...)
		require.NoError(t, err)
		defer producer.Close()
		require.NoError(t, producer.BeginTransaction())
		for partition := range int32(2) {
			require.NoError(t, producer.ProduceSync(context.Background(), &kgo.Record{Topic: "site.sessions.in.source-visits", Partition: partition}).FirstErr())
		}

		require.Empty(t, p.warnings(), "a transaction is normally open for a moment")
		p.sendFor(5 * time.Second) // until the page reloads
		require.Regexp(t, `An open transaction has held back \d+ offsets of site.sessions.in.source-visits for at least 5 s`, p.warnings()["sessions"])

		p.sendFor(15 * time.Second)
		require.Equal(t, "Waits for step sessions, which is stalled.", p.warnings()["count"])

		require.NoError(t, producer.EndTransaction(context.Background(), kgo.TryAbort))
		p.sendFor(10 * time.Second)
		require.Empty(t, p.warnings())
	})
}

// Flink, for example, commits only at its checkpoints.
func TestAnotherProducersTransactionIsNormalForAMinute(t *testing.T) {
	withPair(t, func(p *pair) {
		producer, err := kgo.NewClient(append(p.Kafka(), kgo.TransactionalID("upstream"), kgo.TransactionTimeout(5*time.Minute),
			kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()))...)
		require.NoError(t, err)
		defer producer.Close()
		require.NoError(t, producer.BeginTransaction())
		for partition := range int32(2) {
			require.NoError(t, producer.ProduceSync(context.Background(), &kgo.Record{Topic: "visits", Partition: partition}).FirstErr())
		}

		for range 10 {
			require.Empty(t, p.warnings())
			time.Sleep(5 * time.Second) // until the page reloads
		}
		time.Sleep(15 * time.Second) // the transaction is then older than a minute
		require.Contains(t, p.warnings()["source-visits"], "An open transaction has held back")
	})
}

func TestAWaitWithinTheSourcesIdleTimeoutIsNormal(t *testing.T) {
	steps := []definition.Step{
		{Name: "source", IdleTimeout: new(30 * time.Second)}, {Name: "count", Inputs: []definition.Input{{From: "source"}}},
		{Name: "unrelated", IdleTimeout: new(time.Hour)},
	}
	for delay, want := range map[time.Duration]level{35 * time.Second: healthy, 45 * time.Second: waiting} {
		h := persistence.Health{Joined: true, Partitions: []persistence.PartitionHealth{
			{Stage: persistence.StageServing, EventTime: &persistence.EventTimeHealth{Delayed: delay}},
		}}
		require.Equal(t, want, newStepView(steps[1], h, brokerData{}, time.Now(), idleTimeouts(steps)["count"]).Level, delay)
	}
}

// When traffic ends, one source partition is usually a little ahead, so the first step keeps its last events.
func TestIdleStepsBehindAHeldBackWatermarkStayGreen(t *testing.T) {
	s := twelveSteps(t)["chain"]
	clear(s.rates)
	s.health.Steps[1].Health.Partitions[0].EventTime.HeldBack = true
	for i, step := range newPage(s).Steps {
		require.Equal(t, i != 1, step.Level == healthy, step.Name)
	}
}

func TestAStepWithoutPartitionsIsGrayAndPassesAStallOn(t *testing.T) {
	s := twelveSteps(t)["chain"]
	clear(s.rates)
	s.health.Steps[1].Health.Partitions[0].EventTime.Delayed = time.Minute
	s.health.Steps[2].Health.Partitions = nil

	require.Contains(t, request(fixed(s), http.MethodGet).Body.String(), `href="#step-2" class="step healthy elsewhere"`)
	require.Equal(t, reasons{{waiting, "Waits for step deduplicate-orders, which is stalled."}}, newPage(s).Steps[3].Reasons)
	require.Len(t, newPage(s).Attention, 1, "only the cause is listed at the top")
}
