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

// Run runs one member of a service until ctx ends, and returns what Module.Run
// did. It makes a module with opts, which have the cluster, the group, the topics
// and the prefix, and closes it. Options of its own come before opts where they say
// the same; its TLS and SASL then do no harm, and are not used. Whatever must differ from process to process, such
// as kgo.InstanceID, must differ from call to call.
//
// It opens no listener, and uses no HTTP client: time stands still while anything waits for a network other than the
// cluster's. After a minute of that the test binary ends, and says where.
type Run func(ctx context.Context, opts ...persistence.Option) error

// Cluster is a Kafka cluster of three brokers with an input topic and a snapshot
// topic, in a bubble of virtual time. Its methods fail the test where they cannot
// do what they say, and are for the test's goroutine.
type Cluster struct {
	w         *kit.Env
	stateless bool
	placement kgo.TopicPartitioner
	ends      map[place]span // where the committed events end
	named     string         // how events call the input, if not by its name
}

type place struct {
	topic     string
	partition int32
}

// Bubble makes a cluster whose topics have this many partitions, and calls tell
// with it, in virtual time: see testing/synctest. When tell returns, members that
// still run are stopped.
func Bubble(t *testing.T, partitions int32, tell func(c *Cluster)) {
	t.Helper()
	bubble(t, func(t *testing.T) { tell(newCluster(t, partitions)) })
}

func bubble(t *testing.T, tell func(t *testing.T)) {
	t.Helper()
	watchSignals()
	number := make(chan string, 1)
	defer watch(t.Name(), number)()
	synctest.Test(t, func(t *testing.T) {
		number <- thisBubble()
		tell(t)
	})
}

// watchSignals has Go's runtime make what it needs for signals. Where a service's signal.NotifyContext
// is the first to ask for it, in a bubble, the runtime ends the process.
var watchSignals = sync.OnceFunc(func() {
	c := make(chan os.Signal, 1)
	signal.Notify(c, os.Interrupt)
	signal.Stop(c)
})

func newCluster(t testing.TB, partitions int32) *Cluster {
	t.Cleanup(func() { time.Sleep(time.Second) }) // for clients that were closed while they dialled
	// Under KIP-848 the brokers say what members say themselves under the classic protocol.
	backend, cluster := kit.Virtual(t, kfake.BrokerConfigs(map[string]string{
		"group.consumer.session.timeout.ms":    strconv.FormatInt(sessionTimeout.Milliseconds(), 10),
		"group.consumer.heartbeat.interval.ms": strconv.FormatInt(heartbeatInterval.Milliseconds(), 10),
	}))
	admitGuests(cluster)
	backend.Opts = append(backend.Opts, kgo.SASL(guest{}), kgo.DialTLSConfig(nil))
	// The finalizer of kgo's zstd decoder crashes the process if the decoder was created in a bubble.
	backend.Opts = append(backend.Opts, kgo.ProducerBatchCompression(kgo.SnappyCompression()))
	w := kit.NewEnv(t, backend, partitions)
	w.Ctx = context.Background() // the world's ends after minutes, and here days may pass
	return &Cluster{w: w, placement: kgo.StickyKeyPartitioner(nil).ForTopic(w.Input), ends: make(map[place]span)}
}

// Input is the name of the input topic.
func (c *Cluster) Input() string { return c.w.Input }

// CreateInput makes another input topic. Members that are started from then on consume it, too.
func (c *Cluster) CreateInput(name string) {
	c.w.Helper()
	c.CreateTopic(name)
	c.w.Secondary = append(c.w.Secondary, name)
}

// inputs are worlds that have one of the inputs each.
func (c *Cluster) inputs() (all []*kit.Env) {
	for _, name := range append([]string{c.w.Input}, c.w.Secondary...) {
		w := c.w.Copy()
		w.Input = name
		all = append(all, w)
	}
	return all
}

// Snapshots is the name of the snapshot topic.
func (c *Cluster) Snapshots() string { return c.w.State }

// Kafka has the options of a client of your own that reaches the cluster, such as for a flow.View.
func (c *Cluster) Kafka() []kgo.Opt {
	return append([]kgo.Opt{kgo.SeedBrokers(c.w.Brokers...)}, c.w.Opts...)
}

// CreateTopic makes a topic for outputs, with as many partitions as the input has.
func (c *Cluster) CreateTopic(name string) {
	c.w.Helper()
	c.w.CreateTopic(name, c.w.Partitions, nil)
}

// Produce writes events to the input, or to that of CreateInput which their Topic names, in order, each to the
// partition that kgo and Kafka's own producer choose for its key by default. Those without a key are all in
// one, that of an empty key. Events of the input may have the Topic that it has in production. Partition is
// filled in, and Timestamp, with the virtual time, if it is not set.
func (c *Cluster) Produce(events ...*kgo.Record) {
	c.w.Helper()
	for _, e := range events {
		own := *e
		own.Topic, own.Partition = c.inputOf(e.Topic), c.partitionOf(e.Key)
		require.NoError(c.w, c.w.Admin.ProduceSync(c.w.Ctx, &own).FirstErr())
	}
}

// inputOf is where events of a topic go. Two that nobody has made are two inputs.
func (c *Cluster) inputOf(topic string) string {
	c.w.Helper()
	switch {
	case slices.Contains(c.w.Secondary, topic):
		return topic
	case topic == "" || topic == c.w.Input || topic == c.named:
	case c.named == "":
		c.named = topic
	default:
		c.w.Fatalf("producing an event with Topic %q: earlier events for the primary input have Topic %q; if the service has several inputs, test it in a Bubble and call CreateInput(%[1]q) before it starts; if it has one, leave Topic empty",
			topic, c.named)
	}
	return c.w.Input
}

func (c *Cluster) partitionOf(key []byte) int32 {
	if key == nil {
		key = []byte{} // without any, the choice is random
	}
	return int32(c.placement.Partition(&kgo.Record{Key: key}, int(c.w.Partitions)))
}

// Committed is the group's offset of a partition of Input; -1: none.
func (c *Cluster) Committed(partition int32) int64 {
	c.w.Helper()
	return c.w.Committed(partition).Offset
}

// CommittedOf is the group's offset of a partition of one of the inputs; -1: none.
func (c *Cluster) CommittedOf(input string, partition int32) int64 {
	c.w.Helper()
	w := c.w.Copy()
	w.Input = input
	return w.Committed(partition).Offset
}

// State is the newest committed snapshot of each key.
func (c *Cluster) State() map[string]string {
	c.w.Helper()
	all, own := make(map[string]string), *c.w
	own.State = c.snapshots()
	for id := range c.w.Partitions {
		maps.Copy(all, own.Values(id))
	}
	return all
}

// snapshots is where the service has them: it may name a topic of its own.
func (c *Cluster) snapshots() string {
	c.w.Helper()
	for _, w := range c.inputs() { // the commits of one of them say it
		for id := range w.Partitions {
			m, _ := format.ParseMetadata(w.Committed(id).Metadata)
			if m.Snapshots == "" || m.Snapshots == format.TopicID(w.Topic(w.State).ID) {
				continue
			}
			topics, err := kadm.NewClient(w.Admin).ListTopics(w.Ctx)
			require.NoError(w, err)
			for name, t := range topics {
				if format.TopicID(t.ID) == m.Snapshots {
					return name
				}
			}
		}
	}
	return c.w.State
}

// Read returns the records of a topic that are committed, each partition's in order.
func (c *Cluster) Read(topic string) (all []*kgo.Record) {
	c.w.Helper()
	for id := range c.w.Partitions {
		all = append(all, c.w.Read(topic, id)...)
	}
	return all
}

// Eventually waits until a condition holds, for a minute of virtual time. For what takes
// longer, let the time pass first, with time.Sleep.
func (c *Cluster) Eventually(what string, condition func() bool) {
	c.w.Helper()
	for began := time.Now(); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Since(began) > time.Minute {
			c.w.Fatalf("waiting for %s: timed out after one minute of virtual time", what)
		}
	}
}

// Settle waits until the group has committed the end of the input, while members
// run; if all have ended, it fails with their errors.
func (c *Cluster) Settle(members ...*Member) {
	c.w.Helper()
	c.Eventually(toSettle, func() bool { return c.settled(members) })
}

const toSettle = "all events to be committed"

func (c *Cluster) settled(members []*Member) bool {
	c.w.Helper()
	running := 0
	for _, m := range members {
		select {
		case <-m.ended:
		default:
			running++
		}
	}
	for _, w := range c.inputs() {
		for id := range w.Partitions {
			end, at := c.endOfEvents(w.Input, id), max(w.Committed(id).Offset, 0)
			if at > w.End(w.Input, id) {
				w.Fatalf("committed offset %d of partition %d is past the end of the input (%d)", at, id, end)
			}
			if at >= end {
				continue
			}
			if running == 0 {
				for _, m := range members {
					w.Errorf("a member exited: %v", m.err)
				}
				w.Fatalf("no member is running, but committed offset %d of partition %d has not reached the end of the input (%d)", at, id, end)
			}
			return false
		}
	}
	return true
}

// span is where a log ends, and where its committed events do: it may end in
// aborted ones and markers, which no committed offset passes.
type span struct{ log, events int64 }

func (c *Cluster) endOfEvents(topic string, partition int32) int64 {
	at := place{topic, partition}
	end := c.w.End(topic, partition)
	if known := c.ends[at]; known.log == end {
		return known.events
	}
	s := span{log: end}
	if events := c.w.Read(topic, partition); len(events) > 0 {
		s.events = events[len(events)-1].Offset + 1
	}
	c.ends[at] = s
	return s.events
}

// Rewind sets the group's offsets back to the start of each input, as an operator
// does. The group must have no members.
func (c *Cluster) Rewind() {
	c.w.Helper()
	for _, w := range c.inputs() {
		for id := range w.Partitions {
			w.SetOffset(id, 0)
		}
	}
}

// Member is a member of the service that runs.
type Member struct {
	c      *Cluster
	net    *kit.Network
	cancel context.CancelFunc
	ended  chan struct{}
	err    error
}

const (
	sessionTimeout    = 6 * time.Second
	heartbeatInterval = 2 * time.Second
)

// Start starts a member of the service. The group's session timeout is six seconds here: give a service whose
// RevokeTimeout is not shorter another one, after opts.
func (c *Cluster) Start(run Run) *Member {
	c.w.Helper()
	net := c.w.NewNetwork()
	// What a member that has nothing to do asks at intervals is what an hour costs.
	opts := c.w.Options([]kgo.Opt{net.Opt(), kgo.SessionTimeout(sessionTimeout), kgo.RebalanceTimeout(sessionTimeout),
		kgo.HeartbeatInterval(heartbeatInterval), kgo.FetchMaxWait(time.Second)})
	opts = append(opts, persistence.RecoveryMaxBytes(math.MaxInt)) // whatever the service's RecoveryConcurrency is
	if c.stateless {
		opts = append(opts, persistence.SnapshotTopic(""), persistence.Stateless())
	}
	ctx, cancel := context.WithCancel(c.w.Ctx)
	m := &Member{c: c, net: net, cancel: cancel, ended: make(chan struct{})}
	go func() {
		defer close(m.ended)
		m.err = run(ctx, opts...)
	}()
	c.w.Cleanup(func() { _ = m.Stop() })
	return m
}

// stopsWithin is more than a service needs to shut down, and costs one that does not a second or two of
// processor time.
const stopsWithin = time.Hour

// Stop ends the member in order, and returns what its Run did. It panics if Run goes on for another
// hour of virtual time, such as with a ctx of its own.
func (m *Member) Stop() error {
	m.cancel()
	if !m.endsWithin(stopsWithin) {
		// After a Fatalf, the bubble would wait for Run for ever.
		panic(fmt.Sprintf("persistencetest: stopping a member: Run has not returned %v of virtual time after its ctx was canceled; pass that ctx to Module.Run or Flow.Run", stopsWithin))
	}
	return m.err
}

// endsWithin reports whether the member has ended, and gives it time to.
func (m *Member) endsWithin(d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-m.ended:
		return true
	case <-t.C:
		return false
	}
}

// Wait waits until the member has ended by itself, and returns what its Run did.
func (m *Member) Wait() error {
	m.c.w.Helper()
	if !m.endsWithin(time.Minute) {
		m.c.w.Fatalf("waiting for a member to exit: still running after one minute of virtual time")
	}
	return m.err
}

// Crash cuts the member off the cluster for good, without a word to the group: to
// everybody else its process was killed. The group goes on without it after the
// session timeout, which is six seconds.
func (m *Member) Crash() {
	m.net.Cut()
	// kfake never starts the session timeout of a member whose connection breaks while its
	// JoinGroup waits, and the partitions that it is given are nobody's.
	time.AfterFunc(sessionTimeout, func() {
		for _, e := range m.net.Log(0) {
			join, ok := e.Request.(*kmsg.JoinGroupRequest)
			if !ok || join.MemberID == "" {
				continue
			}
			leave := kmsg.NewPtrLeaveGroupRequest()
			leave.Group = join.Group
			gone := kmsg.NewLeaveGroupRequestMember()
			gone.MemberID = join.MemberID
			leave.Members = append(leave.Members, gone)
			_, _ = leave.RequestWith(m.c.w.Ctx, m.c.w.Admin) // mostly it is gone already
		}
	})
}
