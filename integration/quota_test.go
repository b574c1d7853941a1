package integration

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/pebblestore"
	"github.com/kafkafence/persistence/stream"
)

// quotaSite runs members whose client ID is the name of the Env's group, so that a quota applies to them alone.
type quotaSite struct {
	*kit.Env
	admin *kadm.Client
	log   faketest.Log
}

func newQuotaSite(t *testing.T, partitions int32) *quotaSite {
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	s := &quotaSite{Env: kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, partitions)}
	s.admin = kadm.NewClient(s.Admin)
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(s.log.String())
		}
	})
	return s
}

func (s *quotaSite) setQuota(name string, value float64) {
	results, err := s.admin.AlterClientQuotas(s.Ctx, []kadm.AlterClientQuotaEntry{{
		Entity: kadm.ClientQuotaEntity{{Type: "client-id", Name: &s.Group}},
		Ops:    []kadm.AlterClientQuotaOp{{Key: name, Value: value}},
	}})
	require.NoError(s, err)
	require.NoError(s, results[0].Err)
}

func (s *quotaSite) commonOptions() []persistence.Option {
	return []persistence.Option{persistence.Kafka(kgo.SeedBrokers(s.Brokers...), kgo.ClientID(s.Group)), persistence.Logger(s.log.Logger())}
}

func (s *quotaSite) newModule(opts ...persistence.Option) *persistence.Module {
	m, err := persistence.New(slices.Concat(s.commonOptions(), opts, []persistence.Option{
		persistence.Kafka(kgo.ConsumerGroup(s.Group), kgo.ConsumeTopics(s.Input)), persistence.SnapshotTopic(s.State), persistence.TransactionalIDPrefix(s.Prefix),
	})...)
	require.NoError(s, err)
	s.Cleanup(func() { require.NoError(s, m.Close(context.Background())) })
	return m
}

// background calls run, whose context ends with the test.
func (s *quotaSite) background(run func(context.Context) error) {
	ctx, stop := context.WithCancel(s.Ctx)
	var running sync.WaitGroup
	running.Go(func() {
		if err := run(ctx); ctx.Err() == nil {
			s.Errorf("ended early: %v", err)
		}
	})
	s.Cleanup(func() {
		stop()
		running.Wait()
	})
}

// quotaMember is a member that keeps a state for each account.
type quotaMember struct {
	health func() persistence.Health // of the module with the state
	inputs []groupInput              // in the order in which a payment passes them
}

type groupInput struct{ group, topic string }

func (s *quotaSite) startLoop() quotaMember {
	m := s.newModule()
	s.background(func(ctx context.Context) error {
		return m.ProcessSequentially(ctx, func(payment *kgo.Record) error {
			state, _, err := m.Recover(payment.Context, payment.Key)
			if err != nil {
				return err
			}
			return m.Write(payment.Context, state.Update(payment, []byte("seen")))
		})
	})
	return quotaMember{m.Health, []groupInput{{s.Group, s.Input}}}
}

func (s *quotaSite) startFlowWithStore() quotaMember {
	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
		k.State++
		return nil
	}})
	require.NoError(s, err)

	m := s.newModule(persistence.LocalStore(pebblestore.New(s.TempDir(), 64<<20)))
	s.background(func(ctx context.Context) error { return f.Run(ctx, m) })
	return quotaMember{m.Health, []groupInput{{s.Group, s.Input}}}
}

func (s *quotaSite) startJob() quotaMember {
	s.CreateTopic(s.Group+"-balances", 1, kit.Compacted())
	job := stream.NewJob(s.Group, stream.Config{Partitions: s.Partitions})
	byAccount := stream.By(stream.From(job, s.Input, stream.Source[Payment]{}), func(p Payment) string { return p.Account })
	stream.Total("balance", byAccount, func(sum int64, e stream.Event[Payment]) (int64, error) {
		return sum + e.Value.Cents, nil
	}).ToTopic(s.Group + "-balances")

	m, err := job.NewMember(s.commonOptions()...)
	require.NoError(s, err)
	s.background(m.Run)

	source := "source-" + s.Input
	inputs := []groupInput{{s.Group + "." + source, s.Input}, {s.Group + ".balance", s.Group + ".balance.in." + source}}
	return quotaMember{sealed.Open(m).Steps()[1].Module.Health, inputs}
}

// pay writes payments for new accounts. Their names and notes have the given sizes, and hardly compress.
func (s *quotaSite) pay(ctx context.Context, payments, accountBytes, noteBytes int) error {
	randomText := func(n int) string {
		text := make([]byte, n)
		_, _ = rand.Read(text) // never fails
		return base64.RawURLEncoding.EncodeToString(text)[:n]
	}

	var records []*kgo.Record
	for i := range int32(payments) {
		account := randomText(accountBytes)
		value := fmt.Appendf(nil, `{"Account":%q,"Cents":1,"Note":%q}`, account, randomText(noteBytes))
		records = append(records, &kgo.Record{Topic: s.Input, Partition: i % s.Partitions, Key: []byte(account), Value: value})
	}
	return s.Admin.ProduceSync(ctx, records...).FirstErr()
}

// await is like Eventually, with a limit that suits a throttled service.
func (s *quotaSite) await(what string, condition func() bool) {
	s.Helper()
	for deadline := time.Now().Add(2 * time.Minute); !condition(); time.Sleep(250 * time.Millisecond) {
		require.True(s, time.Now().Before(deadline), "timed out waiting until %s", what)
	}
}

// awaitProcessed waits until the service has processed the payments that exist now.
func (s *quotaSite) awaitProcessed(m quotaMember) {
	s.Helper()
	for _, in := range m.inputs {
		ends, err := s.admin.ListCommittedOffsets(s.Ctx, in.topic)
		require.NoError(s, cmp.Or(err, ends.Error()))

		s.await(in.group+" has caught up", func() bool {
			committed, _ := s.admin.FetchOffsets(s.Ctx, in.group)
			behind := ends.Offsets()
			behind.KeepFunc(func(end kadm.Offset) bool {
				offset, _ := committed.Lookup(end.Topic, end.Partition)
				return offset.At < end.At
			})
			return len(behind) == 0
		})
	}
}

func (m quotaMember) isServing() bool {
	h := m.health()
	return h.Ready() == nil && len(h.Partitions) > 0
}

// quotaWindow exceeds the time over which a broker averages a client's traffic.
const quotaWindow = 12 * time.Second

// Live traffic takes two fifths of the quota, so the broker never has room for a fetch of the usual size.
func TestASecondMemberRecoversUnderAConsumerQuota(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	for name, start := range map[string]func(*quotaSite) quotaMember{
		"loop": (*quotaSite).startLoop, "job": (*quotaSite).startJob, "local store": (*quotaSite).startFlowWithStore,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newQuotaSite(t, 2)
			require.NoError(t, s.pay(s.Ctx, 10_000, 3000, 0)) // 15 MB of states in each partition
			first := start(s)
			s.await("the first member serves", first.isServing)
			s.awaitProcessed(first)

			time.Sleep(quotaWindow) // or the quota would count the initial load
			s.setQuota("consumer_byte_rate", 1e6)
			s.background(func(ctx context.Context) (err error) {
				for tick := time.Tick(250 * time.Millisecond); err == nil; <-tick {
					err = s.pay(ctx, 100, 8, 1000)
				}
				return err
			})
			time.Sleep(quotaWindow) // the live traffic now fills its part of the window

			began := time.Now()
			second := start(s)
			s.await("the second member serves", second.isServing)
			took := time.Since(began)
			h := second.health()

			s.awaitProcessed(second)
			t.Logf("recovered %d bytes in %v, and caught up after %v", h.Partitions[0].Recovery.Bytes, took, time.Since(began))
			require.Less(t, took, time.Minute)
			require.Equal(t, []string{"consumer_byte_rate"}, h.Throttled)
			require.True(t, s.log.Has("level=WARN", "quota=consumer_byte_rate"))
		})
	}
}

// Each of the job's topics exceeds the quota's burst, already in its dry run.
func TestAFirstStartFinishesUnderAQuotaOnNewPartitions(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	s := newQuotaSite(t, 24)
	s.setQuota("controller_mutation_rate", 2)

	s.await("the member serves", s.startJob().isServing)
	require.True(t, s.log.Has("level=WARN", "quota=controller_mutation_rate"))
}
