package metrics_test

import (
	"bytes"
	"context"
	"errors"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/metrics"
	"github.com/kafkafence/persistence/persistencetest"
)

// history holds the scrapes of a service over some hours of virtual time: first a healthy period with a deploy, and
// then a fault for each alert.
type history struct {
	scrapes                bytes.Buffer // as OpenMetrics
	began, faultsBegan, to time.Time
}

const scrapeEvery = 30 * time.Second

type scenario struct {
	*testing.T
	*persistencetest.Cluster
	h           *history
	snapshots   atomic.Pointer[string] // the snapshot topic
	registries  sync.Map               // each member's registry by its name
	network     *faketest.Breaker      // of member b and the job
	dialTimeout time.Duration          // how long a connection takes to fail
	event       int
}

func newScenario(t *testing.T, c *persistencetest.Cluster) *scenario {
	for _, topic := range []string{"dead", "visits", "per-page"} {
		c.CreateTopic(topic)
	}
	return &scenario{T: t, Cluster: c, network: faketest.NewBreaker(t, c.Kafka())}
}

func recordHistory(t *testing.T) *history {
	h := new(history)
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		s := newScenario(t, c)
		s.h, h.began = h, time.Now()
		damaged := newDisk()
		withStandbys := func(run func()) {
			one, other := s.member("c", damaged.options()...), s.member("d", newDisk().options()...)
			run()
			require.NoError(t, one.Stop())
			require.NoError(t, other.Stop())
		}
		withStandbys(func() { s.runFor(12 * time.Minute) })
		sink, p := s.startSink()
		for _, report := range []persistence.ExternalHealth{{}, {Oldest: time.Now(), Err: errors.New("restarting")}, {}} {
			sealed.Open(p).ReportExternal(report)
			s.runFor(time.Minute)
		}
		require.NoError(t, sink.Stop())
		ticking, _ := s.startTicking(10 * time.Minute) // longer than the alert's limit
		s.runFor(21 * time.Minute)
		require.NoError(t, ticking.Stop())
		a, b := s.member("a"), s.member("b")
		_, _, stopJob := s.startJob()
		for range 6 {
			s.visit("1", time.Now())
			s.runFor(scrapeEvery)
		}
		s.runFor(17 * time.Minute) // the job is idle
		stopJob()
		s.runFor(10 * time.Minute)
		require.NoError(t, b.Stop())
		b = s.member("b")
		s.runFor(45 * time.Minute)
		h.faultsBegan = time.Now()

		c.Produce(&kgo.Record{Key: []byte("no value")}, &kgo.Record{Key: []byte("k"), Value: []byte("late")})
		s.runFor(30 * time.Minute)

		c.Produce(&kgo.Record{Key: []byte("k"), Value: []byte("stuck")})
		s.runFor(45 * time.Minute)

		reconnect := s.disconnect()
		s.runFor(3 * time.Minute)
		reconnect()
		s.runFor(30 * time.Minute)

		end := s.openTransaction(c.Input(), 1)
		s.runFor(14 * time.Minute)
		end()
		s.runFor(30 * time.Minute)

		require.NoError(t, a.Stop())
		require.NoError(t, b.Stop())
		end = s.openTransaction(*s.snapshots.Load(), 0)
		a = s.member("a")
		s.runFor(10 * time.Minute)
		end()
		s.runFor(30 * time.Minute)
		require.NoError(t, a.Stop())

		withStandbys(func() {
			s.runFor(2 * time.Minute)
			end = s.openTransaction(*s.snapshots.Load(), 0)
			endOther := s.openTransaction(*s.snapshots.Load(), 1)
			s.runFor(12 * time.Minute)
			damaged.damaged.Store(true)
			s.runFor(time.Minute)
			end()
			endOther()
			s.runFor(time.Minute)
		})

		sink, p = s.startSink()
		for _, held := range []bool{false, true} {
			sealed.Open(p).ReportExternal(persistence.ExternalHealth{Oldest: h.began, Err: errors.New("failure"), Held: held})
			s.runFor(4 * time.Minute)
		}
		sealed.Open(p).ReportExternal(persistence.ExternalHealth{Rejected: 1, Conflicts: 1})
		for range 20 {
			require.NoError(t, sealed.Open(p).ReportOutcome(p.Topic(), errors.New("failure")))
		}
		s.runFor(time.Minute)
		require.NoError(t, sink.Stop())

		ticking, _ = s.startTicking(time.Minute)
		s.runFor(time.Minute)
		end = s.openTransaction(c.Input(), 1)
		s.runFor(13 * time.Minute)
		end()
		require.NoError(t, ticking.Stop())

		c.CreateInput("quiet")
		a = s.member("a", persistence.Kafka(kgo.ConsumeTopics(c.Input(), "quiet")))
		c.Produce(&kgo.Record{Key: []byte("expiring"), Value: []byte("timer")})
		_, _, stopJob = s.startJob()
		s.runFor(time.Minute)
		s.visit("not JSON", time.Now())
		s.visit("1", h.began)
		s.runFor(time.Minute)
		reconnect = s.disconnect()
		s.runFor(7 * time.Minute)
		reconnect()
		s.runFor(time.Minute)
		stopJob()
		s.runJobWithMissingRow(3 * time.Minute)
		require.NoError(t, a.Stop())
		h.to = time.Now()
	})
	_, err := expfmt.FinalizeOpenMetrics(&h.scrapes)
	require.NoError(t, err)
	return h
}

// member starts a member whose metrics have the given instance label.
func (s *scenario) member(name string, more ...persistence.Option) *persistencetest.Member {
	return s.Start(func(ctx context.Context, opts ...persistence.Option) error {
		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Poison: flow.DeadLetters("dead"), Clock: flow.WatermarkClock, Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
			switch string(e.Value) {
			case "":
				return errors.New("nothing to count")
			case "late":
				k.ReportLate(e)
			case "timer":
				k.ExpireAt(e.Timestamp.Add(10 * time.Second))
			case "stuck":
				time.Sleep(30 * time.Minute)
			}
			k.State++
			return nil
		}})
		if err != nil {
			return err
		}
		opts = append(opts, persistence.HandlerTimeout(time.Minute, persistence.Report), persistence.RecoveryStallTimeout(time.Hour),
			persistence.WithTrace(persistence.Trace{RecoveryStarted: func(i persistence.RecoveryInfo) { s.snapshots.Store(&i.Topic) }}))
		if name == "b" {
			opts = append(opts, persistence.Kafka(kgo.Dialer(s.network.Dial)))
		}
		m, err := persistence.New(append(opts, more...)...)
		if err != nil {
			return err
		}
		defer m.Close(context.Background())
		registry := prometheus.NewRegistry()
		prometheus.WrapRegistererWith(prometheus.Labels{"instance": name}, registry).MustRegister(metrics.New(m, f))
		s.registries.Store(name, registry)
		defer s.registries.Delete(name)
		return f.Run(ctx, m)
	})
}

// disconnect cuts member b and the job off from the brokers.
func (s *scenario) disconnect() (reconnect func()) {
	s.network.Break(s.dialTimeout, errors.New("the network is down"))
	return s.network.Repair
}

// openTransaction opens a transaction on a partition, which end commits.
func (s *scenario) openTransaction(topic string, partition int32) (end func()) {
	cl, err := kgo.NewClient(append(s.Kafka(), kgo.TransactionalID("migration-"+strconv.Itoa(int(partition))), kgo.TransactionTimeout(15*time.Minute),
		kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
	require.NoError(s, err)
	require.NoError(s, cl.BeginTransaction())
	require.NoError(s, cl.ProduceSync(context.Background(), &kgo.Record{Topic: topic, Partition: partition, Key: []byte("k"), Value: []byte("1")}).FirstErr())
	return func() {
		require.NoError(s, cl.EndTransaction(context.Background(), kgo.TryAbort))
		cl.Close()
	}
}

// runFor produces events and scrapes the members for a duration.
func (s *scenario) runFor(d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(scrapeEvery) {
		for range 8 {
			s.event++
			s.Produce(&kgo.Record{Key: []byte(strconv.Itoa(s.event % 50)), Value: []byte("1")})
		}
		s.registries.Range(func(name, registry any) bool {
			s.scrape(name.(string), registry.(*prometheus.Registry))
			return true
		})
	}
}

func (s *scenario) scrape(name string, r *prometheus.Registry) {
	families, err := r.Gather()
	require.NoError(s, err, name)
	now := time.Now().UnixMilli()
	for _, f := range families {
		for _, m := range f.Metric {
			m.TimestampMs = &now
		}
		_, err := expfmt.MetricFamilyToOpenMetrics(&s.h.scrapes, f)
		require.NoError(s, err)
	}
}
