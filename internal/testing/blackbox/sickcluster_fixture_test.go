package blackbox

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/stream"
)

// sickCluster has three brokers in virtual time. Its services use the default timeouts, and copy each event to the output topic
// of its partition. Only partition 1 needs the broker sick, which leads that partition's output.
type sickCluster struct {
	*kit.Env
	fake    *kfake.Cluster
	network *kit.Network
	log     faketest.Log
	sick    int32
	sent    [2]int // by partition
}

func inSickCluster(t *testing.T, test func(*sickCluster)) {
	underBothProtocolsNightly(t, func(t *testing.T, protocol transactionProtocol) {
		t.Cleanup(func() { time.Sleep(time.Minute) }) // lets the last dials end
		backend, fake := protocol.cluster(t)
		c := &sickCluster{Env: kit.NewEnv(t, backend, 2), fake: fake}
		c.Ctx = t.Context()
		c.network = c.NewNetwork()

		// The broker must coordinate nothing, or both partitions would need it.
		for !c.chooseSickBroker() {
			c.Group += "x"
			c.Prefix = c.Group
		}
		healthy := (c.sick + 1) % 3
		for partition := range int32(2) {
			c.CreateTopic(outputOf(partition), 1, nil)
			require.NoError(t, fake.MoveTopicPartition(c.Input, partition, healthy))
			require.NoError(t, fake.MoveTopicPartition(c.State, partition, healthy))
		}
		require.NoError(t, fake.MoveTopicPartition(outputOf(0), 0, healthy))
		require.NoError(t, fake.MoveTopicPartition(outputOf(1), 0, c.sick))
		test(c)
	})
}

func (c *sickCluster) chooseSickBroker() (found bool) {
	c.sick = (c.fake.CoordinatorFor(c.Group) + 1) % 3
	return c.fake.CoordinatorFor(c.Prefix+"-snapshot-0") != c.sick && c.fake.CoordinatorFor(c.Prefix+"-snapshot-1") != c.sick
}

func outputOf(partition int32) string { return "out-" + strconv.Itoa(int(partition)) }

// setBrokers changes the state of the given brokers, and returns the function that restores them.
func (c *sickCluster) setBrokers(state kit.BrokerState, ids ...int32) (heal func()) {
	set := func(state kit.BrokerState) {
		for _, id := range ids {
			c.network.SetBroker(c.Brokers[id], state)
		}
	}
	set(state)
	return func() { set(kit.Serving) }
}

// dialerWith returns a dialer for the cluster's network that calls fault instead for the addresses that are affected.
func (c *sickCluster) dialerWith(isAffected func(address string) bool, fault func() (net.Conn, error)) kgo.Opt {
	dial := c.Client(c.network.Opt()).OptValue(kgo.Dialer).(func(context.Context, string, string) (net.Conn, error))
	return kgo.Dialer(func(ctx context.Context, network, address string) (net.Conn, error) {
		if !isAffected(address) {
			return dial(ctx, network, address)
		}
		time.Sleep(time.Millisecond)
		return fault()
	})
}

// answer makes the brokers respond with an error until the result is called. An empty topic means any.
func (c *sickCluster) answer(err *kerr.Error, topic string, keys ...kmsg.Key) (heal func()) {
	sparesFeed := func(r kmsg.Request) bool {
		init, isInit := r.(*kmsg.InitProducerIDRequest)
		return !isInit || init.TransactionalID != nil
	}
	fault := c.fake.Fault(kfake.Fault{Keys: keys, Topic: topic, Err: err, Count: -1, When: sparesFeed})
	return func() {
		require.Positive(c, fault.Hits(), "no request has met the fault")
		fault.Remove()
	}
}

// feed sends an event to each partition every ten seconds, for the given time.
func (c *sickCluster) feed(d time.Duration) {
	for range d / (10 * time.Second) {
		for partition := range int32(2) {
			c.Produce(partition, strconv.Itoa(c.sent[partition]))
			c.sent[partition]++
		}
		time.Sleep(10 * time.Second)
	}
}

// committed returns how many events of a partition the group has committed. It does not wait for pending commits.
func (c *sickCluster) committed(partition int32) int {
	all, err := kadm.NewClient(c.Admin).FetchOffsets(c.Ctx, c.Group)
	if !errors.Is(err, kerr.GroupIDNotFound) {
		require.NoError(c, err)
	}
	offset, _ := all.Lookup(c.Input, partition)
	return int(offset.At)
}

// requireCaughtUp waits until the service has copied every event, and checks that it has done so once.
func (c *sickCluster) requireCaughtUp(s *runningService, within time.Duration) {
	c.Helper()
	for deadline := time.Now().Add(within); c.committed(0) < c.sent[0] || c.committed(1) < c.sent[1]; time.Sleep(time.Second) {
		s.requireRunning()
		require.True(c, time.Now().Before(deadline), "not caught up within %v: %v", within, s.module.Health().Ready())
	}

	for partition := range int32(2) {
		require.Len(c, c.Read(outputOf(partition), 0), c.sent[partition])
	}
	s.requireRunning()
}

// copyingService runs until ctx ends or it fails.
type copyingService func(ctx context.Context, m *persistence.Module) error

func copyOf(event *kgo.Record) *kgo.Record {
	return &kgo.Record{Topic: outputOf(event.Partition), Key: event.Key, Value: event.Value}
}

var copyingServices = map[string]copyingService{
	"Run":                 copyingWith(runHandlers),
	"ProcessSequentially": copyingWith((*persistence.Module).ProcessSequentially),
	"ProcessAtomically":   copyingWith((*persistence.Module).ProcessAtomically),
	"flow": func(ctx context.Context, m *persistence.Module) error {
		f, err := flow.New(copyingSpec())
		if err != nil {
			return err
		}
		return f.Run(ctx, m)
	},
}

func copyingSpec() flow.Spec[int] {
	return flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], event *kgo.Record) error {
		k.State++
		k.Emit(copyOf(event))
		return nil
	}}
}

func copyingWith(method processMethod) copyingService {
	return func(ctx context.Context, m *persistence.Module) error {
		return method(m, ctx, func(event *kgo.Record) error { return copyOnce(m, event) })
	}
}

// copyOnce copies an event, unless it is a replay.
func copyOnce(m *persistence.Module, event *kgo.Record) error {
	state, _, err := m.Recover(event.Context, event.Key)
	if err != nil || state.Contains(event) {
		return err
	}
	return m.Apply(event.Context, persistence.Batch{
		Snapshots: []persistence.Snapshot{state.Update(event, []byte("seen"))},
		Outputs:   []*kgo.Record{copyOf(event)},
	})
}

// runningService is a module or a job that runs until the test ends.
type runningService struct {
	c      *sickCluster
	module *persistence.Module // nil for a job
	ended  chan error
}

func (s *runningService) requireRunning() {
	s.c.Helper()
	require.Empty(s.c, s.ended, "the service has ended; log:\n%s", &s.c.log)
}

// requireEnds returns the error with which the service ends within the given time.
func (s *runningService) requireEnds(within time.Duration) error {
	s.c.Helper()
	select {
	case err := <-s.ended:
		return err
	case <-time.After(within):
		s.c.Fatalf("the service has not ended within %v", within)
		return nil
	}
}

func (c *sickCluster) commonOptions() []persistence.Option {
	return []persistence.Option{
		persistence.Kafka(quietOptions(false, kgo.SeedBrokers(c.Brokers...), c.network.Opt())...),
		persistence.Logger(slog.New(slog.NewTextHandler(&c.log, nil))),
	}
}

func (c *sickCluster) run(run func(context.Context) error) *runningService {
	s := &runningService{c: c, ended: make(chan error, 1)}
	stopped := make(chan struct{})
	ctx := c.Ctx
	go func() {
		defer close(stopped)
		s.ended <- run(ctx)
	}()
	c.Cleanup(func() { <-stopped })
	return s
}

func (c *sickCluster) start(service copyingService, opts ...persistence.Option) *runningService {
	all := append(c.commonOptions(), persistence.Kafka(kgo.ConsumerGroup(c.Group), kgo.ConsumeTopics(c.Input)),
		persistence.SnapshotTopic(c.State), persistence.TransactionalIDPrefix(c.Prefix), acceptSplits)
	module, err := persistence.New(append(all, opts...)...)
	require.NoError(c, err)

	s := c.run(func(ctx context.Context) error {
		err := service(ctx, module)
		return errors.Join(err, module.Close(context.Background()))
	})
	s.module = module
	return s
}

// startJob runs a job that counts the events of each key, and writes every count to the output of partition 1.
func (c *sickCluster) startJob(config stream.Config, opts ...persistence.Option) (*runningService, *stream.Member) {
	job := stream.NewJob("job", config)
	byParity := stream.By(stream.From(job, c.Input, stream.Source[int]{}), func(n int) int { return n % 2 })
	stream.Fold("count", byParity, func(k *stream.Key[int, int, int], _ stream.Event[int]) error {
		k.State++
		k.Emit(k.State)
		return nil
	}, nil, stream.AnyOrder()).To(outputOf(1), nil, nil)

	member, err := job.NewMember(append(c.commonOptions(), opts...)...)
	require.NoError(c, err)
	return c.run(member.Run), member
}

// requireJobCaughtUp is requireCaughtUp for the job of startJob.
func (c *sickCluster) requireJobCaughtUp(s *runningService) {
	c.Helper()
	time.Sleep(time.Minute)
	s.requireRunning()
	require.Len(c, c.Read(outputOf(1), 0), c.sent[0]+c.sent[1])
}
