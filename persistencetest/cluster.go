package persistencetest

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"net"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/store"
)

// Run runs one instance of a service until ctx is canceled. It must create a module with opts, run
// and close it, and return the error of Module.Run or of its loop around Module.Poll.
//
// opts set the brokers, consumer group, topics and transactional ID prefix. Pass them after the
// service's own options so that they take precedence. The service's TLS and SASL settings are then
// ignored. Settings that must be unique per process, such as kgo.InstanceID, must be unique per
// call.
//
// The Run method of a stream.Job can be used directly. A job keeps its own groups and topics.
//
// If the service's own options include [persistence.LocalStore], opts substitute an in-memory store, and the
// service's store is never opened. See [Cluster.Start].
//
// Run must not open listeners or use HTTP clients, because virtual time cannot advance while a
// goroutine waits on a real network. After one minute in that state, the test binary panics with the
// stacks of the blocked goroutines.
type Run func(ctx context.Context, opts ...persistence.Option) error

// Cluster is an in-process Kafka cluster (kfake) that runs in virtual time. It has three brokers, an
// input topic and a snapshot topic. Its methods fail the test on error and must be called from the
// test's goroutine.
type Cluster struct {
	env               *kit.Env
	brokers           *kfake.Cluster
	dial              fakekafka.DialFunc // connects to brokers
	clock             *clockGate
	hasDate           bool      // an event with a timestamp has been produced, or Check has set the clock
	pastUntil         time.Time // see extension.PastUntil; final once the clock's date is
	stateless         bool
	hasTables         bool // CreateTable was called
	partitioner       kgo.TopicPartitioner
	endCache          map[topicPartition]endOffsets // see endOfEvents
	logCache          map[topicPartition]cachedLog  // see readCached
	primaryInput      primaryInputState
	machines          machinePool
	jobs              jobFinder
	activeSettleCalls atomic.Int32 // see awaitAllTimes
}

type topicPartition struct {
	topic     string
	partition int32
}

// Bubble creates a [Cluster] whose topics have the given number of partitions, and calls test with
// it in a [testing/synctest] bubble. Members that are still running when test returns are stopped.
//
// The virtual clock starts in the year 2000. If the first Timestamp that you set is in the years 2020 to 2049, [Cluster.Produce]
// moves the clock to the latest event of that call. For this, produce the event before you call [Cluster.Kafka], and before or
// directly after [Cluster.Start]. Start your own timers and tickers afterwards.
//
// Later events do not move the clock; use time.Sleep to reach a wall-clock timer or an idle timeout. They count as being in the
// future only if they are more than a year after that first date.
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
	c := &Cluster{
		clock:       newClockGate(),
		partitioner: kgo.StickyKeyPartitioner(nil).ForTopic(defaultInput),
		endCache:    make(map[topicPartition]endOffsets),
		logCache:    make(map[topicPartition]cachedLog),
	}

	c.startBrokers(t)
	t.Cleanup(func() { c.brokers.Close() })

	// A member gets its options in Start, and must reach the brokers that restartAt may start after that.
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		return c.dial(ctx, network, address)
	}
	backend := kit.Backend{Brokers: c.brokers.ListenAddrs(), TransactionVersion: 2}.WithDial(dial)
	backend.Opts = append(backend.Opts, kgo.SASL(guestMechanism{}), kgo.DialTLSConfig(nil))

	c.env = kit.NewEnv(t, backend, partitions)
	c.env.Ctx = context.Background() // the default context expires after minutes, but days of virtual time may elapse
	c.env.Input = defaultInput
	c.createTopicNow(defaultInput)
	return c
}

// startBrokers starts three brokers without topics. They always have the same addresses.
func (c *Cluster) startBrokers(t testing.TB) {
	// Under KIP-848 these are broker settings. Start sets them on the client for the classic protocol.
	brokers, dial, err := fakekafka.NewVirtual(3, kfake.BrokerConfigs(map[string]string{
		"group.consumer.session.timeout.ms":    strconv.FormatInt(sessionTimeout.Milliseconds(), 10),
		"group.consumer.heartbeat.interval.ms": strconv.FormatInt(heartbeatInterval.Milliseconds(), 10),
	}))
	require.NoError(t, err)
	enableGuestSASL(brokers)
	c.jobs.watch(brokers)

	c.brokers = brokers
	c.dial = dial
}

// Kafka returns the options for connecting another client to the cluster, such as a flow.View.
func (c *Cluster) Kafka() []kgo.Opt {
	c.clock.keepCurrentDate()
	return append([]kgo.Opt{kgo.SeedBrokers(c.env.Brokers...)}, c.env.Opts...)
}

// Produce writes copies of the events in order, and waits for their acknowledgment.
//
// An event goes to the input that its Topic names, or to [Cluster.Input] if Topic is empty.
//
// A test with a single input does not need [Cluster.SetInputs]. If you produce the first event before
// [Cluster.Start] or directly after it, the event's Topic becomes the name of the input. After that point the
// input keeps its name, and events with an unknown Topic are produced to Input. Using a second unknown Topic
// fails the test.
//
// The partition is chosen by the default key hash of kgo and the Java producer, and Record.Partition
// is ignored. All events without a key go to the partition of the empty key. A zero Timestamp is
// replaced by the current virtual time. The first event can move that time; see [Bubble].
func (c *Cluster) Produce(events ...*kgo.Record) {
	c.env.Helper()

	// The inputs are named first, because a waiting member subscribes as soon as the date is chosen.
	topics := make([]string, len(events))
	for i, e := range events {
		topics[i] = c.resolveInput(e.Topic)
	}
	c.adoptDate(events)

	for i, e := range events {
		c.produce(topics[i], e)
	}
}

func (c *Cluster) produce(topic string, r *kgo.Record) {
	c.env.Helper()
	record := *r
	record.Topic, record.Partition = topic, c.partitionOf(r.Key)
	require.NoError(c.env, c.env.Admin.ProduceSync(c.env.Ctx, &record).FirstErr())
}

func (c *Cluster) partitionOf(key []byte) int32 {
	if key == nil {
		key = []byte{} // a nil key would get a random partition
	}
	return int32(c.partitioner.Partition(&kgo.Record{Key: key}, int(c.env.Partitions)))
}

// Committed returns the group's committed offset for a partition of [Cluster.Input], or -1 if there
// is none. See also [Cluster.CommittedOf].
func (c *Cluster) Committed(partition int32) int64 {
	c.env.Helper()
	return c.CommittedOf(c.env.Input, partition)
}

// CommittedOf returns the group's committed offset for a partition of the given input topic, or -1
// if there is none. For a job, it is the lowest offset among the steps that read the topic.
func (c *Cluster) CommittedOf(input string, partition int32) int64 {
	c.env.Helper()
	var offsets []int64
	for _, s := range c.steps() {
		if !s.inJob() || slices.Contains(s.inputs(), input) {
			env := s.env.Copy()
			env.Input = input
			offsets = append(offsets, env.Committed(partition).Offset)
		}
	}
	if len(offsets) == 0 {
		return -1
	}
	return slices.Min(offsets)
}

// snapshotTopic returns the snapshot topic that a step actually uses, since a service may override the
// generated one.
func (c *Cluster) snapshotTopic(s step) string {
	c.env.Helper()
	if s.inJob() {
		return s.env.State
	}
	for _, env := range s.inputEnvs() { // the commit metadata of one of the inputs has the topic's ID
		for id := range env.Partitions {
			m, _ := format.ParseMetadata(env.Committed(id).Metadata) // a commit without the library's metadata names no topic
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

// Read returns a topic's committed records, ordered by partition and offset. It omits the watermark records
// of links and rekeyed topics. A job's link can pack several events into one Kafka record; Read returns them
// as separate records with the same offset.
func (c *Cluster) Read(topic string) (all []*kgo.Record) {
	c.env.Helper()
	topics, err := kadm.NewClient(c.env.Admin).ListTopics(c.env.Ctx, topic)
	require.NoError(c.env, err)
	require.NoError(c.env, topics[topic].Err, "reading topic %s", topic)
	for id := range int32(len(topics[topic].Partitions)) {
		for _, r := range c.readEvents(topic, id) {
			events, err := pack.Unpack(r)
			if err != nil { // in a topic that is not a link, the header of a pack has no meaning
				events = []*kgo.Record{r}
			}
			all = append(all, events...)
		}
	}
	return all
}

func (c *Cluster) readEvents(topic string, partition int32) []*kgo.Record {
	c.env.Helper()
	return slices.DeleteFunc(c.env.Read(topic, partition), format.IsWatermarkRecord)
}

// Eventually waits until condition returns true. After one minute of virtual time, it fails the test with a
// message that includes what, a description of the condition. To wait longer, call time.Sleep first.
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
//
// # Event time
//
// If the service uses event time and one of the members is running, Settle also waits for everything that the
// events' times trigger: the watermark records of rekeyed topics, and the timers that are due according to
// all of a partition's inputs. Settle does not wait for flow.Spec.IdleTimeout, so call time.Sleep first to
// let it elapse. It also does not wait for a rekeyed topic's time to pass the wall clock plus
// flow.Spec.MaxClockSkew.
//
// # Jobs
//
// For a job, Settle waits for the same conditions in every step, and until the job's default five-second wait
// for out-of-order events has ended. For a bounded job, it waits until the members have returned. An event
// that is waiting for event time to advance counts as settled once its step has stored it. This takes about a
// second, or ten seconds if more than 1,000 events are waiting in a partition. When Settle returns, all
// tables are up to date, but steps may not have dropped their expired state yet.
//
// With stream.Config.Feedback, Settle waits until no more events are fed back. With
// stream.Source.ArrivalTime, or an IdleTimeout of one second, it also waits until event time has passed all
// events. To reach a later deadline, call time.Sleep first.
func (c *Cluster) Settle(members ...*Member) {
	c.env.Helper()
	defer c.awaitAllTimes()()
	c.Eventually(settleDescription, c.settledCondition(members))
}

// awaitAllTimes makes the members of a job announce every advance of their time, until end is called.
func (c *Cluster) awaitAllTimes() (end func()) {
	c.activeSettleCalls.Add(1)
	return func() { c.activeSettleCalls.Add(-1) }
}

const settleDescription = "all events, and any timers that they make due, to be committed"

// settledCondition returns the condition for which one call of Settle waits.
func (c *Cluster) settledCondition(members []*Member) func() bool {
	// The times are fixed for as long as no event arrives, because an idle timeout raises them forever.
	var times []inputTimes // by step
	var timesAt map[groupPartition]int64
	var arrivals arrivalWait
	began := time.Now()
	return func() bool {
		c.env.Helper()

		// Until a job has stored its definition, nothing shows that it reads a topic which is not among the cluster's inputs.
		if c.hasTables && slices.ContainsFunc(members, (*Member).isStarting) && time.Since(began) < propagationDelay {
			return false
		}

		steps := c.steps()
		ends, ok := c.eventsCommitted(steps, members)
		if !ok || countRunning(members) == 0 {
			return ok
		}
		// A member that has not joined may be about to store another definition.
		if steps[0].inJob() && (slices.ContainsFunc(members, (*Member).isStarting) || slices.ContainsFunc(steps, c.isBounded)) {
			return false
		}
		if !c.arrivalTimesHavePassed(&arrivals, steps, ends) {
			return false
		}
		if !maps.Equal(ends, timesAt) {
			times, timesAt = nil, ends
			for _, s := range steps {
				times = append(times, c.committedTimes(s))
			}
		}
		if !steps[0].inJob() && !slices.ContainsFunc(times, func(t inputTimes) bool { return len(t) > 0 }) {
			return true
		}
		if !c.timesHavePropagated(steps, times) {
			return false
		}
		ends, ok = c.eventsCommitted(c.steps(), members) // timers may have emitted to the inputs
		return ok && maps.Equal(ends, timesAt)
	}
}

func countRunning(members []*Member) (running int) {
	for _, m := range members {
		if !wait.IsClosed(m.done) {
			running++
		}
	}
	return running
}

// groupPartition is an input partition of one step.
type groupPartition struct {
	group string
	topicPartition
}

// eventsCommitted reports whether every step has committed all of its input events, and if so returns the offset after each
// partition's last event. It fails the test if events remain and none of the members is running.
func (c *Cluster) eventsCommitted(steps []step, members []*Member) (ends map[groupPartition]int64, ok bool) {
	c.env.Helper()
	running := countRunning(members)
	ends = make(map[groupPartition]int64)
	for _, s := range steps {
		if s.env.Partitions == 0 {
			if running == 0 {
				c.failWithoutMembers(s, members, "it has not created its topics")
			}
			return nil, false
		}
		// The offsets are read before the logs' ends, because a service may emit to its own inputs. Those
		// events are in the log by the time that the offset of their cause is committed.
		offsets := c.commitsOf(s)
		for _, input := range s.inputs() {
			for id := range s.env.Partitions {
				if s.readsLinks && running > 0 && c.hasOpenTransaction(input, id) {
					return nil, false
				}
				end, committed := c.endOfEvents(input, id), max(offsets[input][id].Offset, 0)
				if committed > c.brokers.PartitionInfo(input, id).HighWatermark {
					c.env.Fatalf("committed offset %d of partition %d of %s is past the end of the input (%d)", committed, id, input, end)
				}
				if committed >= end {
					ends[groupPartition{s.env.Group, topicPartition{input, id}}] = end
					continue
				}
				if running == 0 {
					c.failWithoutMembers(s, members, fmt.Sprintf("committed offset %d of partition %d of %s has not reached the end of the input (%d)", committed, id, input, end))
				}
				return nil, false
			}
		}
	}
	return ends, true
}

// failWithoutMembers fails the test because a step has work left, and all members have exited.
func (c *Cluster) failWithoutMembers(s step, members []*Member, work string) {
	c.env.Helper()
	if c.isBounded(s) && len(members) > 0 && !slices.ContainsFunc(members, func(m *Member) bool { return m.err != nil }) {
		c.env.Fatalf("%s", boundedJobMessage)
	}
	for _, m := range members {
		c.env.Errorf("a member exited: %v", m.err)
	}
	if s.inJob() {
		work = fmt.Sprintf("in step %q, %s", s.name, work)
	}
	c.env.Fatalf("no member is running, but %s", work)
}

const boundedJobMessage = "the job is bounded, so it ignores the events that arrive after its start. For Check, build it without Config.Bounded, " +
	"and close its windows with a later event in every partition. In a Bubble, produce all events before Start"

// endOffsets holds a partition's high watermark and the offset after its last committed event. They
// differ if the log ends in aborted records, transaction markers or watermark records, which the group need not commit.
type endOffsets struct{ log, events int64 }

// endOfEvents returns the offset after a partition's last committed event.
func (c *Cluster) endOfEvents(topic string, partition int32) int64 {
	tp := topicPartition{topic, partition}
	end := c.brokers.PartitionInfo(topic, partition).HighWatermark
	if cached := c.endCache[tp]; cached.log == end {
		return cached.events
	}
	s := endOffsets{log: end}
	if events := c.readEvents(topic, partition); len(events) > 0 {
		s.events = events[len(events)-1].Offset + 1
	}
	c.endCache[tp] = s
	return s.events
}

// Rewind resets the group's offsets to the start of every input topic, like kafka-consumer-groups
// --reset-offsets. The group must have no members. For a job, Rewind resets every step, after which any step
// that feeds a downstream step refuses to run.
func (c *Cluster) Rewind() {
	c.env.Helper()
	for _, s := range c.steps() {
		c.rewind(s)
	}
}

func (c *Cluster) rewind(s step) {
	c.env.Helper()
	for _, env := range s.inputEnvs() {
		for id := range env.Partitions {
			var start int64
			if s.readsLinks { // a job deletes the records that it has processed
				start = c.brokers.PartitionInfo(env.Input, id).LogStartOffset
			}
			env.SetOffset(id, start)
		}
	}
}

// Member is one instance of the service, started by [Cluster.Start].
type Member struct {
	cluster     *Cluster
	net         *kit.Network
	cancel      context.CancelFunc
	done        chan struct{}
	err         error
	hasJoined   bool   // saves isStarting a search through all requests
	releaseDisk func() // passes the contents of the local store on to the next member
}

const (
	sessionTimeout    = 6 * time.Second
	heartbeatInterval = 2 * time.Second
)

// Start runs an instance of the service in a new goroutine, and stops it at the end of the test. The group's
// session timeout is six seconds. If the service sets a RevokeTimeout of six seconds or more, override it
// with a shorter timeout after opts. A service with [persistence.Stateless] ignores the cluster's snapshot
// topic.
//
// # Local stores
//
// If the service has a local store, each member gets its own in-memory store with a 1 MiB cache. To simulate
// a restart on the same disk, a new member inherits the contents left by the member that most recently
// stopped or crashed. The store starts empty if no member has stopped yet, or if another member has already
// inherited the contents.
//
// To choose the store yourself, add [persistence.LocalStore] after opts. For example, store.Memory(0)
// exercises your codec: it has no cache, so nearly every event decodes a state. In a job, a store from
// Config.StepOptions is always replaced by a separate in-memory store for each step.
func (c *Cluster) Start(run Run) *Member {
	c.env.Helper()
	net := c.env.NewNetwork()
	// The heartbeats and fetches of an idle member determine the CPU cost of virtual time, so keep them
	// infrequent.
	opts := c.env.Options([]kgo.Opt{net.Opt(), kgo.SessionTimeout(sessionTimeout), kgo.RebalanceTimeout(sessionTimeout),
		kgo.HeartbeatInterval(heartbeatInterval), kgo.FetchMaxWait(time.Second), kgo.FetchMinBytes(2)}) // without a minimum, the wait is capped
	// The finalizer of kgo's zstd decoder crashes the process if the decoder was created in a bubble.
	// Each member needs its own option, because kgo reorders the codecs in place.
	opts = append(opts, persistence.Kafka(kgo.ProducerBatchCompression(kgo.SnappyCompression())))
	opts = append(opts, persistence.RecoveryMaxBytes(math.MaxInt)) // large enough for any RecoveryConcurrency that the service sets
	// Settle waits for the time of every link, which a job otherwise passes on late if no result waits for it.
	opts = append(opts, partitionapi.AwaitsAllTimesOption(func() bool { return c.activeSettleCalls.Load() > 0 }))
	if c.stateless {
		opts = append(opts, persistence.SnapshotTopic(""), persistence.Stateless())
	}
	ctx, cancel := context.WithCancel(c.env.Ctx)
	machine, releaseDisk := c.machines.take()
	opts = append(opts, persistence.LocalStore(localcopy.Substitute{Store: machine.disk(""), SnapshotTopic: c.env.State, ForStep: func(topic string) store.Store {
		if !c.jobs.isStateTopic(topic) {
			return nil
		}
		return machine.disk(topic)
	}}))
	m := &Member{cluster: c, net: net, cancel: cancel, done: make(chan struct{}), releaseDisk: releaseDisk}
	additional := slices.Clone(c.env.Secondary)
	awaitsFirstEvent := !c.inputsAreNamed() || c.clock.canSetDate()
	go func() {
		defer close(m.done)
		defer releaseDisk()
		if awaitsFirstEvent {
			time.Sleep(time.Millisecond) // lets a Produce directly after Start name the input and choose the date
		}
		c.clock.keepCurrentDate()
		opts = append(opts, partitionapi.PastUntilOption(c.pastUntil))
		m.err = run(ctx, append(opts, persistence.Kafka(kgo.ConsumeTopics(c.subscription(additional)...)))...)
	}()
	c.env.Cleanup(func() {
		if err := m.Stop(); errors.Is(err, errdefs.ErrTimestamp) && c.env.Failed() {
			c.env.Logf("the virtual clock is at %s. %s", time.Now().UTC().Format(time.DateOnly), dateAdvice)
		}
	})
	return m
}

// isStarting reports whether the member is running, and has not tried to join a group yet.
func (m *Member) isStarting() bool {
	m.hasJoined = m.hasJoined || m.net.Count(0, kmsg.JoinGroup, kmsg.ConsumerGroupHeartbeat) > 0
	return countRunning([]*Member{m}) > 0 && !m.hasJoined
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
		panic(fmt.Sprintf("persistencetest: stopping a member: Run has not returned %v of virtual time after its ctx was canceled; pass that ctx to Module.Run, Module.Poll or Flow.Run", stopTimeout))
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
	m.releaseDisk()
}
