package persistencetest

import (
	"context"
	"errors"
	"fmt"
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

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/store"
)

// Run runs one instance of a service until ctx is canceled. It must create a module with opts, run
// and close it, and return the error of the method that ran it, such as Module.ProcessSequentially.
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
	env          *kit.Env             // the test, the admin client, and the names of the service's group and topics
	primaryInput primaryInputState    // whether env.Input can still be renamed; its mutex guards that name
	stateless    bool                 // Check has set Service.Stateless, so the members get no snapshot topic
	hasTables    bool                 // CreateTable was called
	partitioner  kgo.TopicPartitioner // places the records of Produce and CreateTable by key

	// restartAt replaces these when it moves the clock.
	brokers *kfake.Cluster
	dial    fakekafka.DialFunc // connects to brokers

	clock   *clockGate // lets the virtual clock move to the events' date once, before any member runs
	hasDate bool       // an event with a timestamp has been produced, or Check has set the clock
	// pastUntil is the date up to which the members count no event as being in the future. It is zero unless Produce has moved
	// the clock. It is written under the lock of clock, and a member reads it once the date is final.
	pastUntil time.Time
	sentUntil atomic.Int64 // see extension.SentUntil

	members  []*Member   // all that were started
	machines machinePool // the local stores that stopped members leave to new members
	jobs     jobFinder   // the definitions of the jobs that have run

	// Settle evaluates its condition many times, so it reads a partition again only if the log has changed.
	endCache map[topicPartition]endOffsets // where the events of each input partition end
	logCache map[topicPartition]cachedLog  // the committed records of links and snapshot topics
	// activeSettleCalls counts the calls of Settle that are waiting. While there is one, the members of a job announce every
	// advance of their time.
	activeSettleCalls atomic.Int32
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
//
// In production, an event from the future does not advance event time. Here, event time can always reach the latest Timestamp that
// you have passed to Produce, so that a later event closes windows. To test a producer with a fast clock, write with your own client.
//
// A loop's ticks and deadlines follow the timestamps of the events, and the virtual clock once a partition has caught up.
// So produce a dated backlog in one call. To reach a later tick or deadline, call time.Sleep and then [Cluster.Settle]. To skip days at no
// cost, stop the members during the sleep; as after any downtime, only the last multiple of each interval then gets a tick.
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
	opts = append(opts, persistence.RecoveryMaxBytes(math.MaxInt))                      // large enough for any RecoveryConcurrency that the service sets
	opts = append(opts, persistence.OnMismatch(persistence.SplitKey, persistence.Fail)) // the default, which env overrides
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
	c.members = append(c.members, m)
	opts = append(opts, partitionapi.TickObserverOption(func(module any) { m.ticking.Store(module.(*persistence.Module)) }))
	additional := slices.Clone(c.env.Secondary)
	awaitsFirstEvent := !c.inputsAreNamed() || c.clock.canSetDate()
	go func() {
		defer close(m.done)
		defer releaseDisk()
		if awaitsFirstEvent {
			time.Sleep(time.Millisecond) // lets a Produce directly after Start name the input and choose the date
		}
		c.clock.keepCurrentDate()
		opts = append(opts, partitionapi.PastUntilOption(c.pastUntil), partitionapi.SentUntilOption(c.sentUntil.Load))
		m.err = run(ctx, append(opts, persistence.Kafka(kgo.ConsumeTopics(c.subscription(additional)...)))...)
	}()
	c.env.Cleanup(func() {
		if err := m.Stop(); errors.Is(err, errdefs.ErrTimestamp) && c.env.Failed() {
			c.env.Logf("the virtual clock is at %s. %s", time.Now().UTC().Format(time.DateOnly), dateAdvice)
		}
	})
	return m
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

	produceAll := func() {
		for i, e := range events {
			c.produce(topics[i], e)
		}
	}
	if hasProduced := c.adoptDate(events, produceAll); !hasProduced {
		produceAll()
	}
}

func (c *Cluster) produce(topic string, r *kgo.Record) {
	c.env.Helper()
	record := *r
	record.Topic, record.Partition = topic, c.partitionOf(r.Key)
	c.sentUntil.Store(max(c.sentUntil.Load(), r.Timestamp.UnixMilli()))
	require.NoError(c.env, c.env.Admin.ProduceSync(c.env.Ctx, &record).FirstErr())
}

func (c *Cluster) partitionOf(key []byte) int32 {
	if key == nil {
		key = []byte{} // a nil key would get a random partition
	}
	return int32(c.partitioner.Partition(&kgo.Record{Key: key}, int(c.env.Partitions)))
}

// adoptDate lets the first events with a timestamp choose the date. If it moves the clock, it calls produceAll before any
// member starts, because a partition that caught up with only some of the events would run the ticks of that date too early.
func (c *Cluster) adoptDate(events []*kgo.Record, produceAll func()) (hasMoved bool) {
	c.env.Helper()
	if c.hasDate || !slices.ContainsFunc(events, hasTimestamp) {
		return false
	}
	c.hasDate = true

	date, found := presentDayOf(events)
	if !found {
		c.clock.keepCurrentDate()
		return false
	}

	// The test's later events are not known yet, and the year leaves room for them. The clock does not follow those events, because
	// that would fire timers between them, and an idle member takes real time for each virtual hour.
	hasMoved = c.clock.setDateOnce(func() {
		c.restartAt(date)
		c.pastUntil = date.AddDate(1, 0, 0)
		produceAll()
	})
	if !hasMoved && date.After(time.Now()) {
		c.env.Logf("the events are dated %s, which is in the future, because the virtual clock is at %s. %s",
			date.Format(time.DateOnly), time.Now().UTC().Format(time.DateOnly), dateAdvice)
	}
	return hasMoved
}

// restartAt stops the brokers, sleeps until date, and starts new brokers with the same topics and records. No member may have run.
func (c *Cluster) restartAt(date time.Time) {
	c.env.Helper()
	topics, err := kadm.NewClient(c.env.Admin).ListTopics(c.env.Ctx)
	require.NoError(c.env, err)

	configs := make(map[string]map[string]string)
	var rows []*kgo.Record
	for name, topic := range topics {
		configs[name] = make(map[string]string)
		for key, value := range c.brokers.TopicInfo(name).Configs {
			configs[name][key] = *value
		}
		for id := range topic.Partitions {
			rows = append(rows, c.env.Read(name, id)...)
		}
	}

	c.env.Admin.Close()
	c.brokers.Close()
	time.Sleep(time.Until(date))
	c.startBrokers(c.env.TB)
	c.env.Admin = c.env.NewAdmin()

	for name := range topics {
		c.env.CreateTopic(name, c.env.Partitions, configs[name])
	}
	for _, row := range rows {
		c.produce(row.Topic, &kgo.Record{Key: row.Key, Value: row.Value, Headers: row.Headers, Timestamp: row.Timestamp})
	}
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

// State returns the latest committed snapshot value of each key, as encoded by the service. Deleted
// keys are omitted. For a key's collections, see [Cluster.Entries].
//
// The value of a [persistence.State] has a key such as hold["tea"], and that of its Sub("r17") has the key hold["tea"]["r17"].
//
// For a job, the result has the keys of all steps, each as JOB.STEP/KEY. If several partitions have a state with the
// same key, the result has that of the highest partition; [Cluster.Read] returns the snapshots of all of them.
func (c *Cluster) State() map[string]string {
	c.env.Helper()
	state, _ := c.readState(c.steps())
	return state
}

// Entries returns the committed entries of one key's collection, which has the name passed to flow.NewMap.
// Integer subkeys are in decimal, and values are as encoded by the service. The result is empty if the key or
// the collection does not exist. For a job, key has the form JOB.STEP/KEY.
func (c *Cluster) Entries(key, collection string) map[string]string {
	c.env.Helper()
	_, all := c.readState(c.steps())
	entries := make(map[string]string)
	for _, e := range all[key] {
		if e.Collection == collection {
			entries[subkeyText(e)] = string(e.Value)
		}
	}
	return entries
}

func subkeyText(e format.Entry) string {
	if decimal, ok := e.IntegerSubkey(); ok {
		return decimal
	}
	return e.Subkey
}

// readState returns each key's value and visible entries in the given steps.
func (c *Cluster) readState(steps []step) (state map[string]string, entries map[string][]format.Entry) {
	c.env.Helper()
	state, entries = make(map[string]string), make(map[string][]format.Entry)
	for _, s := range steps {
		c.readStateOf(s, state, entries)
	}
	return state, entries
}

func (c *Cluster) readStateOf(s step, state map[string]string, entries map[string][]format.Entry) {
	c.env.Helper()
	topic, prefix := c.snapshotTopic(s), ""
	if s.inJob() {
		prefix = s.env.Group + "/"
	}
	for partition := range s.env.Partitions {
		values, contents := make(map[string]string), format.NewInventory()
		for _, r := range c.env.Read(topic, partition) {
			id, err := format.Identify(r)
			if err == nil {
				err = contents.Add(id, r, true)
			}
			require.NoError(c.env, err, "reading partition %d of %s", partition, topic)
			switch {
			case !id.Kind.IsState():
			case !format.HasState(r.Value, r.Headers):
				delete(values, stateName(r))
			default:
				values[stateName(r)] = string(r.Value)
			}
		}
		for key, value := range values {
			// The subkeys of waiting events have the offsets of links, which differ between runs.
			state[prefix+key], entries[prefix+key] = value, slices.DeleteFunc(contents.Visible(key), func(e format.Entry) bool {
				return e.Collection == format.WaitingCollection || e.Collection == format.TimerCollection
			})
		}
	}
}

// stateName returns the key under which Cluster.State lists a snapshot.
func stateName(r *kgo.Record) string {
	if named, ok := format.ParseNamedKey(string(r.Key)); ok {
		return named.String()
	}
	return string(r.Key)
}

// readStateByPartition returns the values of a loop's states, each under its key and partition.
func (c *Cluster) readStateByPartition(s step) map[string]string {
	c.env.Helper()
	state := make(map[string]string)
	for _, r := range c.Read(c.snapshotTopic(s)) {
		name := fmt.Sprintf("%s (partition %d)", stateName(r), r.Partition)
		if r.Value == nil {
			delete(state, name)
		} else {
			state[name] = string(r.Value)
		}
	}
	return state
}
