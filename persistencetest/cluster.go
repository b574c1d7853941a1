package persistencetest

import (
	"context"
	"fmt"
	"maps"
	"math"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// Run runs one instance of a service until ctx is canceled. It must create a module with opts, run
// and close it, and return the error of Module.Run.
//
// opts set the brokers, consumer group, topics and transactional ID prefix. Pass them after the
// service's own options so that they take precedence. The service's TLS and SASL settings are then
// ignored. Settings that must be unique per process, such as kgo.InstanceID, must be unique per
// call.
//
// Run must not open listeners or use HTTP clients, because virtual time cannot advance while a
// goroutine waits on a real network. After one minute in that state, the test binary panics with the
// stacks of the blocked goroutines.
type Run func(ctx context.Context, opts ...persistence.Option) error

// Cluster is an in-process Kafka cluster (kfake) that runs in virtual time. It has three brokers, an
// input topic and a snapshot topic. Its methods fail the test on error and must be called from the
// test's goroutine.
type Cluster struct {
	env         *kit.Env
	stateless   bool
	partitioner kgo.TopicPartitioner
	ends        map[topicPartition]endOffsets // cache for endOfEvents
	inputAlias  string                        // the unknown Topic that Produce has mapped to the generated input, if any
}

type topicPartition struct {
	topic     string
	partition int32
}

// Bubble creates a [Cluster] whose topics have the given number of partitions, and calls test with
// it in a [testing/synctest] bubble. Members that are still running when test returns are stopped.
func Bubble(t *testing.T, partitions int32, test func(c *Cluster)) {
	t.Helper()
	bubble(t, func(t *testing.T) { test(newCluster(t, partitions)) })
}

// bubble runs test in virtual time, with a watchdog that detects a stalled clock.
func bubble(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	initSignals()
	bubbleID := make(chan string, 1)
	defer startWatchdog(t.Name(), bubbleID)()
	synctest.Test(t, func(t *testing.T) {
		bubbleID <- currentBubbleID()
		test(t)
	})
}

// initSignals initializes the runtime's signal handling outside of any bubble. The process would
// crash if a service's signal.NotifyContext initialized it inside one.
var initSignals = sync.OnceFunc(func() {
	c := make(chan os.Signal, 1)
	signal.Notify(c, os.Interrupt)
	signal.Stop(c)
})

func newCluster(t testing.TB, partitions int32) *Cluster {
	t.Cleanup(func() { time.Sleep(time.Second) }) // lets the pending dials of closed clients finish
	// Under KIP-848 these are broker settings. Start sets them on the client for the classic protocol.
	backend, cluster := kit.Virtual(t, kfake.BrokerConfigs(map[string]string{
		"group.consumer.session.timeout.ms":    strconv.FormatInt(sessionTimeout.Milliseconds(), 10),
		"group.consumer.heartbeat.interval.ms": strconv.FormatInt(heartbeatInterval.Milliseconds(), 10),
	}))
	enableGuestSASL(cluster)
	backend.Opts = append(backend.Opts, kgo.SASL(guestMechanism{}), kgo.DialTLSConfig(nil))
	env := kit.NewEnv(t, backend, partitions)
	env.Ctx = context.Background() // the default context expires after minutes, but days of virtual time may elapse
	return &Cluster{env: env, partitioner: kgo.StickyKeyPartitioner(nil).ForTopic(env.Input), ends: make(map[topicPartition]endOffsets)}
}

// Input returns the name of the input topic, which is generated for each cluster.
func (c *Cluster) Input() string { return c.env.Input }

// CreateInput creates an additional input topic, for testing joins. Members that are started
// afterwards consume it as well as the generated topic, [Cluster.Input].
//
// A flow that sets only Spec.Folds therefore fails with "no fold for input topic". Either use Input
// as the name of one of its topics, or call CreateInput for all of them and override the
// subscription after the options that [Run] receives:
//
//	opts = append(opts, persistence.Kafka(kgo.ConsumeTopics("orders", "profiles")))
func (c *Cluster) CreateInput(name string) {
	c.env.Helper()
	c.CreateTopic(name)
	c.env.Secondary = append(c.env.Secondary, name)
}

// inputEnvs returns one copy of the environment per input topic, with Input set to that topic.
func (c *Cluster) inputEnvs() (all []*kit.Env) {
	for _, name := range append([]string{c.env.Input}, c.env.Secondary...) {
		env := c.env.Copy()
		env.Input = name
		all = append(all, env)
	}
	return all
}

// Snapshots returns the name of the snapshot topic, which is generated for each cluster.
func (c *Cluster) Snapshots() string { return c.env.State }

// Kafka returns the options for connecting another client to the cluster, such as a flow.View.
func (c *Cluster) Kafka() []kgo.Opt {
	return append([]kgo.Opt{kgo.SeedBrokers(c.env.Brokers...)}, c.env.Opts...)
}

// CreateTopic creates an output topic with as many partitions as the input topic.
func (c *Cluster) CreateTopic(name string) {
	c.env.Helper()
	c.env.CreateTopic(name, c.env.Partitions, nil)
}

// Produce writes copies of the events in order, and waits for their acknowledgment.
//
// An event whose Topic was created with [Cluster.CreateInput] goes to that topic. Every other event
// goes to [Cluster.Input], and the service sees that generated name in Record.Topic, not the name
// given here. Code that selects on a production topic name does not match such events. Using two
// different unknown topic names fails the test.
//
// The partition is chosen by the default key hash of kgo and the Java producer, and Record.Partition
// is ignored. All events without a key go to the partition of the empty key. A zero Timestamp is
// replaced by the current virtual time.
func (c *Cluster) Produce(events ...*kgo.Record) {
	c.env.Helper()
	for _, e := range events {
		record := *e
		record.Topic, record.Partition = c.resolveInput(e.Topic), c.partitionOf(e.Key)
		require.NoError(c.env, c.env.Admin.ProduceSync(c.env.Ctx, &record).FirstErr())
	}
}

// resolveInput returns the topic that an event with the given Topic is produced to. The first
// unknown name becomes an alias of the generated input. A second one fails the test, because two
// inputs would silently be merged.
func (c *Cluster) resolveInput(topic string) string {
	c.env.Helper()
	switch {
	case slices.Contains(c.env.Secondary, topic):
		return topic
	case topic == "" || topic == c.env.Input || topic == c.inputAlias:
	case c.inputAlias == "":
		c.inputAlias = topic
	default:
		c.env.Fatalf("producing an event with Topic %q: earlier events for the primary input have Topic %q; if the service has several inputs, test it in a Bubble and call CreateInput(%[1]q) before it starts; if it has one, leave Topic empty",
			topic, c.inputAlias)
	}
	return c.env.Input
}

func (c *Cluster) partitionOf(key []byte) int32 {
	if key == nil {
		key = []byte{} // a nil key would get a random partition
	}
	return int32(c.partitioner.Partition(&kgo.Record{Key: key}, int(c.env.Partitions)))
}

// Committed returns the group's committed offset for a partition of [Cluster.Input], or -1 if there
// is none.
func (c *Cluster) Committed(partition int32) int64 {
	c.env.Helper()
	return c.env.Committed(partition).Offset
}

// CommittedOf returns the group's committed offset for a partition of the given input topic, or -1
// if there is none.
func (c *Cluster) CommittedOf(input string, partition int32) int64 {
	c.env.Helper()
	env := c.env.Copy()
	env.Input = input
	return env.Committed(partition).Offset
}

// State returns the latest committed snapshot value of each key, as encoded by the service. Deleted
// keys are omitted.
func (c *Cluster) State() map[string]string {
	c.env.Helper()
	state, env := make(map[string]string), *c.env
	env.State = c.snapshotTopic()
	for id := range c.env.Partitions {
		maps.Copy(state, env.Values(id))
	}
	return state
}

// snapshotTopic returns the snapshot topic that the service actually uses, since it may override the
// generated one.
func (c *Cluster) snapshotTopic() string {
	c.env.Helper()
	for _, env := range c.inputEnvs() { // the commit metadata of one of the inputs has the topic's ID
		for id := range env.Partitions {
			m, _ := format.ParseMetadata(env.Committed(id).Metadata)
			if m.Snapshots == "" || m.Snapshots == format.TopicID(env.Topic(env.State).ID) {
				continue
			}
			topics, err := kadm.NewClient(env.Admin).ListTopics(env.Ctx)
			require.NoError(env, err)
			for name, t := range topics {
				if format.TopicID(t.ID) == m.Snapshots {
					return name
				}
			}
		}
	}
	return c.env.State
}

// Read returns a topic's committed records, ordered by partition and offset.
func (c *Cluster) Read(topic string) (all []*kgo.Record) {
	c.env.Helper()
	for id := range c.env.Partitions {
		all = append(all, c.env.Read(topic, id)...)
	}
	return all
}

// Eventually waits until condition returns true. After one minute of virtual time it fails the test
// with the description what. To wait longer, call time.Sleep first.
func (c *Cluster) Eventually(what string, condition func() bool) {
	c.env.Helper()
	for start := time.Now(); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Since(start) > time.Minute {
			c.env.Fatalf("waiting for %s: timed out after one minute of virtual time", what)
		}
	}
}

// Settle waits until the group has committed every event in the input topics. It fails the test
// after one minute of virtual time, or with the members' errors if all of the given members exit
// first.
func (c *Cluster) Settle(members ...*Member) {
	c.env.Helper()
	c.Eventually(settleDescription, func() bool { return c.settled(members) })
}

const settleDescription = "all events to be committed"

// settled reports whether every input event is committed. It fails the test if events remain and
// none of the members is running.
func (c *Cluster) settled(members []*Member) bool {
	c.env.Helper()
	running := 0
	for _, m := range members {
		select {
		case <-m.done:
		default:
			running++
		}
	}
	for _, env := range c.inputEnvs() {
		for id := range env.Partitions {
			end, committed := c.endOfEvents(env.Input, id), max(env.Committed(id).Offset, 0)
			if committed > env.End(env.Input, id) {
				env.Fatalf("committed offset %d of partition %d is past the end of the input (%d)", committed, id, end)
			}
			if committed >= end {
				continue
			}
			if running == 0 {
				for _, m := range members {
					env.Errorf("a member exited: %v", m.err)
				}
				env.Fatalf("no member is running, but committed offset %d of partition %d has not reached the end of the input (%d)", committed, id, end)
			}
			return false
		}
	}
	return true
}

// endOffsets holds a partition's high watermark and the offset after its last committed event. They
// differ if the log ends in aborted records or transaction markers, which the group need not commit.
type endOffsets struct{ log, events int64 }

// endOfEvents returns the offset after a partition's last committed event.
func (c *Cluster) endOfEvents(topic string, partition int32) int64 {
	tp := topicPartition{topic, partition}
	end := c.env.End(topic, partition)
	if cached := c.ends[tp]; cached.log == end {
		return cached.events
	}
	s := endOffsets{log: end}
	if events := c.env.Read(topic, partition); len(events) > 0 {
		s.events = events[len(events)-1].Offset + 1
	}
	c.ends[tp] = s
	return s.events
}

// Rewind resets the group's offsets to the start of every input topic, like kafka-consumer-groups
// --reset-offsets. The group must have no members.
func (c *Cluster) Rewind() {
	c.env.Helper()
	for _, env := range c.inputEnvs() {
		for id := range env.Partitions {
			env.SetOffset(id, 0)
		}
	}
}

// Member is one instance of the service, started by [Cluster.Start].
type Member struct {
	cluster *Cluster
	net     *kit.Network
	cancel  context.CancelFunc
	done    chan struct{}
	err     error
}

const (
	sessionTimeout    = 6 * time.Second
	heartbeatInterval = 2 * time.Second
)

// Start runs an instance of the service in a new goroutine, and stops it at the end of the test. The
// group's session timeout is six seconds. If the service sets a RevokeTimeout that is not shorter
// than that, override it after opts.
func (c *Cluster) Start(run Run) *Member {
	c.env.Helper()
	net := c.env.NewNetwork()
	// The heartbeats and fetches of an idle member determine the CPU cost of virtual time, so keep them
	// infrequent.
	opts := c.env.Options([]kgo.Opt{net.Opt(), kgo.SessionTimeout(sessionTimeout), kgo.RebalanceTimeout(sessionTimeout),
		kgo.HeartbeatInterval(heartbeatInterval), kgo.FetchMaxWait(time.Second)})
	// The finalizer of kgo's zstd decoder crashes the process if the decoder was created in a bubble.
	// Each member needs its own option, because kgo reorders the codecs in place.
	opts = append(opts, persistence.Kafka(kgo.ProducerBatchCompression(kgo.SnappyCompression())))
	opts = append(opts, persistence.RecoveryMaxBytes(math.MaxInt)) // large enough for any RecoveryConcurrency that the service sets
	if c.stateless {
		opts = append(opts, persistence.SnapshotTopic(""), persistence.Stateless())
	}
	ctx, cancel := context.WithCancel(c.env.Ctx)
	m := &Member{cluster: c, net: net, cancel: cancel, done: make(chan struct{})}
	go func() {
		defer close(m.done)
		m.err = run(ctx, opts...)
	}()
	c.env.Cleanup(func() { _ = m.Stop() })
	return m
}

// stopTimeout is far longer than a graceful shutdown takes. Waiting for it costs only a second or
// two of CPU time.
const stopTimeout = time.Hour

// Stop shuts the member down gracefully by canceling its context, and returns the error of its
// [Run]. It panics if Run does not return within one hour of virtual time, which usually means that
// Run ignores its context.
func (m *Member) Stop() error {
	m.cancel()
	if !m.exitsWithin(stopTimeout) {
		// Fatalf would leave the bubble waiting for Run forever.
		panic(fmt.Sprintf("persistencetest: stopping a member: Run has not returned %v of virtual time after its ctx was canceled; pass that ctx to Module.Run or Flow.Run", stopTimeout))
	}
	return m.err
}

// exitsWithin waits up to d for the member's Run to return, and reports whether it did.
func (m *Member) exitsWithin(d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-m.done:
		return true
	case <-t.C:
		return false
	}
}

// Wait waits for the member to exit on its own and returns the error of its [Run]. It fails the test
// after one minute of virtual time.
func (m *Member) Wait() error {
	m.cluster.env.Helper()
	if !m.exitsWithin(time.Minute) {
		m.cluster.env.Fatalf("waiting for a member to exit: still running after one minute of virtual time")
	}
	return m.err
}

// Crash simulates a killed process: it permanently disconnects the member, which cannot commit or
// leave the group. Its partitions are reassigned after the session timeout of six seconds.
func (m *Member) Crash() {
	m.net.Cut()
	// kfake never starts the session timeout of a member that disconnects during JoinGroup, so its
	// partitions would never be reassigned. Remove the member explicitly.
	time.AfterFunc(sessionTimeout, func() {
		for _, e := range m.net.Log(0) {
			join, ok := e.Request.(*kmsg.JoinGroupRequest)
			if !ok || join.MemberID == "" {
				continue
			}
			leave := kmsg.NewPtrLeaveGroupRequest()
			leave.Group = join.Group
			member := kmsg.NewLeaveGroupRequestMember()
			member.MemberID = join.MemberID
			leave.Members = append(leave.Members, member)
			_, _ = leave.RequestWith(m.cluster.env.Ctx, m.cluster.env.Admin) // usually the session has already expired
		}
	})
}
