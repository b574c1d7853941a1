package integration

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// idleService has default timeouts, and gets no events.
type idleService struct {
	*kit.Env
	name  string
	log   faketest.Log
	ready func() error
	ended chan struct{}
	err   error // read only after ended is closed
}

// startIdleServices starts a loop, a flow and a job, which run until the test ends.
func startIdleServices(t *testing.T, c *kafkatest.Cluster, kafka ...kgo.Opt) (all []*idleService) {
	for _, name := range []string{"loop", "flow", "job"} {
		s := &idleService{Env: newOutageEnv(t, c), name: name, ended: make(chan struct{})}
		run := s.create(persistence.Logger(s.log.Logger()), persistence.Kafka(kgo.SeedBrokers(s.Brokers...)), persistence.Kafka(kafka...))
		go func() {
			defer close(s.ended)
			s.err = run(s.Ctx)
		}()
		t.Cleanup(func() { <-s.ended })
		all = append(all, s)
	}
	return all
}

func (s *idleService) create(opts ...persistence.Option) (run func(context.Context) error) {
	if s.name == "job" {
		job := stream.NewJob(s.Group, stream.Config{})
		keys := stream.By(stream.From(job, s.Input, stream.Source[string]{}), func(key string) string { return key })
		s.CreateTopic(s.Input+"-out", 1, nil)
		stream.Total("count", keys, func(n int, _ stream.Event[string]) (int, error) { return n + 1, nil }).ToTopic(s.Input + "-out")

		member, err := job.NewMember(opts...)
		require.NoError(s, err)
		s.ready = func() error { return member.Health().Ready() }
		return member.Run
	}

	module, err := persistence.New(append(opts, persistence.SnapshotTopic(s.State), persistence.TransactionalIDPrefix(s.Prefix),
		persistence.Kafka(kgo.ConsumerGroup(s.Group), kgo.ConsumeTopics(s.Input)))...)
	require.NoError(s, err)
	s.Cleanup(func() { _ = module.Close(context.Background()) }) // the tests check the result of run
	s.ready = func() error { return module.Health().Ready() }

	if s.name == "loop" {
		return func(ctx context.Context) error {
			return module.ProcessSequentially(ctx, func(*kgo.Record) error { return nil })
		}
	}
	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { return nil }})
	require.NoError(s, err)
	return func(ctx context.Context) error { return f.Run(ctx, module) }
}

func TestASingleBrokerThatCannotKeepItsInternalLogsIsReported(t *testing.T) {
	tier.Nightly(t)
	offsets := kafkatest.BrokerConfig("offsets.topic.replication.factor", "3")
	transactions := kafkatest.BrokerConfig("transaction.state.log.replication.factor", "3")
	minISR := kafkatest.BrokerConfig("transaction.state.log.min.isr", "2")

	for name, c := range map[string]struct {
		broker   []kafkatest.Option
		reported []string
	}{
		"KafkasDefaults": {
			[]kafkatest.Option{offsets, transactions, minISR},
			[]string{"offsets.topic.replication.factor is 3", "transaction.state.log.replication.factor is 3", "transaction.state.log.min.isr"},
		},
		"OnlyTheTransactionLog": {[]kafkatest.Option{transactions, minISR}, []string{"transaction.state.log.replication.factor is 3"}},
		"MinISROnAnOldBroker":   {[]kafkatest.Option{minISR, kafkatest.Version("3.3.2")}, []string{"transaction.state.log.min.isr is 2"}},
	} {
		t.Run(name, func(t *testing.T) {
			cluster := kafkatest.Start(t, c.broker...)
			began := time.Now()
			for _, s := range startIdleServices(t, cluster) {
				s.Eventually("the "+s.name+" names the settings", func() bool {
					return s.log.Has(c.reported...) && strings.Contains(fmt.Sprint(s.ready()), c.reported[0])
				})
				require.Less(t, time.Since(began), 30*time.Second, s.name)
				t.Logf("the %s, after %v: %v", s.name, time.Since(began).Round(time.Second), s.ready())
			}
		})
	}

	// Newer brokers lower the minimum to the number of replicas, so the setting must not keep a service from starting.
	t.Run("MinISROnANewBroker", func(t *testing.T) {
		for _, s := range startIdleServices(t, kafkatest.Start(t, minISR, kafkatest.Version(kafkatest.DefaultVersion))) {
			s.Eventually("the "+s.name+" is ready", func() bool { return s.ready() == nil })
		}
	})
}

// A real coordinator revokes the partitions of a deleted topic, so no fetch may be left to fail.
func TestADeletedInputEndsServicesOnARealBroker(t *testing.T) {
	tier.Nightly(t)
	c := kafkatest.Start(t)
	services := append(startIdleServices(t, c), startIdleServices(t, c, kgo.ServerSideBalancer())...)
	for _, s := range services {
		s.Eventually("the "+s.name+" is ready", func() bool { return s.ready() == nil })
		_, err := kadm.NewClient(s.Admin).DeleteTopic(s.Ctx, s.Input)
		require.NoError(t, err)
	}

	deleted := time.Now()
	for _, s := range services {
		kit.Await(t, s.ended)
		require.ErrorIs(t, s.err, persistence.ErrInput, s.name)
		require.ErrorContains(t, s.err, s.Input, s.name)
		t.Logf("the %s, after %v: %v", s.name, time.Since(deleted).Round(time.Second), s.err)
	}
}
