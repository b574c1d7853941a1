// Package explore is a randomized fault-injection test. A seed generates a history: a service, and
// what happens to its members, their requests and the cluster. The history runs on an in-process
// cluster in virtual time, and the resulting logs are checked.
//
//	history.go       generates a history from a seed
//	conditions.go    adds the environment: bandwidth, broker version, partitioner, outages
//	combined.go      generates a history that combines independently drawn features
//	partitioners.go  the partitioners of common clients
//	run.go           runs a history
//	steps.go         executes each step
//	operator.go      purges and rebuilds, and the mismatches that an operator's actions cause
//	compaction.go    compacts only between transactions
//	markers.go       detects a compaction bug of kfake
//	networks.go      applies a condition to all clients
//	outage.go        runs an outage, and checks the progress after it
//	partial.go       outages of one broker, partition or coordinator
//	exits.go         checks that no transient fault ends a member
//	member.go        starts and stops members
//	core.go          a service on the core that counts events by key
//	corecheck.go     checks its logs against the results of its writes
//	coreloop.go      members of that service that use Module.Recover
//	dispatch.go      the handlers of such members, in that service and the combined one: in order, a pool, or a flow for each key
//	atomic.go        the atomic loops that replace some of those handlers
//	stores.go        local stores, checked against a full recovery
//	flow.go          flows and transforms, checked against package model
//	join.go          a join, checked against timestamp order
//	counting.go      the service of combined histories, on each API
//	countingloop.go  its members that use Module.Recover
//	countingcheck.go its model
//	jobstep.go       a keyed step of a job, whose links have packs
//	jobstepcheck.go  its model, and the situations that a run has reached
//	queries.go       checks that Get never denies an existing key
//	views.go         checks views against their topics
//	lookup.go        a table that a plain producer writes
//	stalls.go        checks that Health reports no stall after the faults
//	hangs_test.go    hangs each blocking point in turn, and expects a report that clears
//	check.go         checks the logs
//	disturb.go       the same network faults, for a real cluster
//	shrink.go        finds the shortest history that fails
package explore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// Result is the outcome of one run of a history.
type Result struct {
	Faults       []string // violated guarantees; empty if the run passed
	Trace        []string
	Situations   []string // the rare cases that the run has reached, if its service looks for them
	Writes       int      // number of records that the service wrote
	Inconclusive bool     // the in-process cluster diverged from Kafka, so the run proves nothing
}

// String returns the trace before the first fault, and all faults.
func (v Result) String() string {
	var b strings.Builder
	at := slices.IndexFunc(v.Trace, func(line string) bool { return strings.Contains(line, "FAULT") }) + 1
	for _, line := range v.Trace[max(0, at-100):at] {
		fmt.Fprintln(&b, line[:min(len(line), 300)])
	}
	return b.String() + "\n" + strings.Join(v.Faults, "\n")
}

// runner holds the state of a running history.
type runner struct {
	History
	w                *kit.Env
	c                *kfake.Cluster
	began            time.Time
	snapshots        wire.Topic
	offsets          map[string]wire.CommittedOffsets // by topic
	logs             map[string][]*tail               // by topic and partition
	memberGoroutines sync.WaitGroup                   // running members, including crashed ones
	requestFaults    sync.WaitGroup                   // request faults that have not ended
	operators        sync.WaitGroup                   // operator actions in progress
	verbose          bool

	logsInUse chan struct{} // see lockLogs

	networks       networks
	viewNetwork    *kit.Network
	lookup         *lookupTable  // nil without Conditions.LookupTable
	postponed      time.Duration // added to each step's time, for preloading and outages
	undisturbed    bool          // all faults have ended; used only by the goroutine that runs the steps
	sentLastEvents bool          // the service has got the events that close its windows; used like undisturbed

	inOutage        atomic.Bool // until the service has caught up; suspends events and offset samples
	inPartialOutage atomic.Bool // lets a few events through

	partitions atomic.Int32 // current partition count

	mu             sync.Mutex
	healed         bool
	halted         bool // an operator has stopped the service
	slots          []*slot
	cleanRebalance bool // no member may be fenced or have a write rejected
	recreated      bool // a topic was recreated
	brokerErrors   []*kfake.FaultHandle
	samples        []sample
	offsetResets   []offsetReset
	copies         []acceptedCopy
	actions        []action
	mismatches     []reportedMismatch
	result         Result
	service        service
}

// service is the application that the members run, with its events and its checks.
type service interface {
	options() []persistence.Option
	// serve runs a member until it exits.
	serve(ctx context.Context, m *persistence.Module, l *member) error
	// event returns the next event for a partition.
	event(partition int32) *kgo.Record
	// send writes events to the inputs.
	send(events ...*kgo.Record) error
	// drainTime is how long the service may keep working after the last event.
	drainTime() time.Duration
	// check reports the violations in the logs.
	check()
}

// Run executes a history and checks its results. With verbose, it prints the trace and the members' logs.
func (h History) Run(t *testing.T, verbose bool) Result {
	s := &runner{History: h, verbose: verbose}
	synctest.Test(t, func(t *testing.T) {
		s.logsInUse = make(chan struct{}, 1)
		s.prepare(t)
		s.execute()
	})
	if s.result.Inconclusive {
		s.result.Faults = nil
	}
	return s.result
}

func (s *runner) prepare(t *testing.T) {
	// Virtual time stops when the test ends, so the last cleanup lets requests that timers have sent finish.
	t.Cleanup(func() { time.Sleep(2 * requestDelay) })
	ms := func(d time.Duration) string { return strconv.FormatInt(d.Milliseconds(), 10) }
	opts := []kfake.Opt{kfake.BrokerConfigs(map[string]string{
		"group.min.session.timeout.ms":         "1000",
		"group.consumer.heartbeat.interval.ms": ms(s.Heartbeat),
		"group.consumer.session.timeout.ms":    ms(s.Session),
		"log.cleaner.backoff.ms":               "360000000", // compact only in compact steps
	})}
	if s.NoTopicIDs {
		opts = append(opts, kfake.MaxVersions(kversion.V2_7_0()))
	}
	direct, c := kit.VirtualBrokers(t, s.Brokers, opts...)
	b := direct.WithDial(func(ctx context.Context, kind, address string) (net.Conn, error) {
		conn, err := direct.Dial(ctx, kind, address)
		return delayedConn{conn}, err
	})
	b.TransactionVersion = s.TransactionVersion
	if s.TransactionVersion < 2 && !s.NoTopicIDs {
		b.LowerTransactionVersion(t, s.TransactionVersion)
	}
	s.c, s.w = c, kit.NewEnv(t, b, s.Partitions)
	s.w.Ctx = context.Background()
	if s.Stores.Scratch {
		s.expireTombstones()
	}
	for _, kind := range []string{"second", "third"}[:max(s.Program.Inputs-1, 0)] {
		s.w.Secondary = append(s.w.Secondary, s.topic(kind))
		s.w.CreateTopic(s.topic(kind), s.Partitions, nil)
	}
	names := append(s.inputs(), s.w.State)
	for _, kind := range []string{"out", "dead", "sums"} {
		names = append(names, s.topic(kind))
		s.w.CreateTopic(s.topic(kind), s.Partitions, nil)
	}
	s.offsets = make(map[string]wire.CommittedOffsets)
	for _, name := range s.inputs() {
		s.offsets[name] = wire.NewCommittedOffsets(s.w.Admin, s.w.Group, s.w.Topic(name))
	}
	s.snapshots = s.w.Topic(s.w.State)
	s.logs = make(map[string][]*tail)
	s.partitions.Store(s.Partitions)
	later := int32(0)
	for _, step := range s.Steps {
		if step.Do == grow {
			later++
		}
	}
	for _, name := range names {
		topic := s.w.Topic(name)
		limit := s.Partitions
		if s.grows(name) {
			limit += later
		}
		for id := range limit {
			s.logs[name] = append(s.logs[name], &tail{cursor: cursor.New(s.w.Admin, topic, id, 1<<20)})
		}
	}
	for i, writeMode := range s.Members {
		s.slots = append(s.slots, &slot{number: i, writeMode: writeMode})
	}
	s.slots = append(s.slots, &slot{number: len(s.Members), writeMode: OneBatch}) // see extraSlot
	s.began = time.Now()
	s.limitBandwidth()
	s.viewNetwork = s.newNetwork()
	s.service = s.newService()
	if join, ok := s.service.(*joinService); ok {
		join.preload()
	}
	if s.LookupTable {
		s.lookup = s.newLookupTable()
	}
	s.postponed = s.since()
}

func (s *runner) newService() service {
	r := rand.New(rand.NewPCG(s.Seed, 2))
	if s.Service == onCore {
		return &core{runner: s, random: r, acked: make(map[partitionKey]int64), scratch: make(map[int32]int)}
	}
	if s.Service == onJoin {
		return s.newJoin(r)
	}
	if s.Service == onJobStep {
		return &jobStepService{runner: s, random: r, clock: s.began.Add(-time.Hour).UnixMilli()}
	}
	if s.Service == combined {
		return s.newCounting(r)
	}
	events := s.Program.Events(r)
	events.Replayed = s.has(rewind, deleteOffsets, deleteInputOffsets)
	f := &flowService{runner: s, events: events, codec: s.Program.Member("").Spec().Codec}
	if s.Service == onFlow {
		f.follow()
	}
	return f
}

// grows reports whether a topic gains partitions with the input. A flow's outputs do not, because their keys
// would move.
func (s *runner) grows(topic string) bool {
	if slices.Contains(s.inputs(), topic) || topic == s.w.State {
		return true
	}
	return s.Service == onCore && topic == s.topic("out")
}

// inputs returns the topics that the service consumes.
func (s *runner) inputs() []string { return append([]string{s.w.Input}, s.w.Secondary...) }

// topic returns the name of an additional topic, such as "out", "dead" or "sums".
func (s *runner) topic(kind string) string { return s.w.Input + "-" + kind }

const requestDelay = 200 * time.Microsecond

// delayedConn is a connection that delays each request, so that a client that retries at once does not stop
// virtual time.
type delayedConn struct{ net.Conn }

func (c delayedConn) Write(b []byte) (int, error) {
	time.Sleep(requestDelay)
	return c.Conn.Write(b)
}

func (s *runner) since() time.Duration { return time.Since(s.began) }

func (s *runner) logf(format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.logLocked(format, args...)
}

// logLocked is logf for callers that hold s.mu.
func (s *runner) logLocked(format string, args ...any) {
	line := fmt.Sprintf("%9.3fs %s", s.since().Seconds(), fmt.Sprintf(format, args...))
	s.result.Trace = append(s.result.Trace, line)
	if s.verbose {
		fmt.Println(line)
	}
}

// reportFault records a violated guarantee. The text before the first colon is its kind.
func (s *runner) reportFault(format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.result.Faults = append(s.result.Faults, fmt.Sprintf(format, args...))
	s.logLocked("FAULT "+format, args...)
}

func (s *runner) isHealed() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.healed
}

// Time limits that apply after all faults have ended. They allow for several timeouts of each kind.
const (
	settleTime = 5 * time.Minute
	stopTime   = time.Minute
)

func (s *runner) execute() {
	done := make(chan struct{})
	var watchers sync.WaitGroup
	watchers.Go(func() { s.produce(done) })
	watchers.Go(func() {
		interval := time.Second
		if s.Service == combined { // its model needs no samples
			interval *= 4
		}
		for !ended(done, interval) {
			if !s.inOutage.Load() {
				s.sample()
			}
		}
	})
	if s.lookup != nil {
		watchers.Go(func() { s.lookup.write(done) })
	}
	for i := range s.InitialMembers {
		s.start(s.slots[i])
	}
	for _, step := range s.Steps {
		time.Sleep(step.At + s.postponed - s.since())
		s.do(step)
	}
	time.Sleep(s.Length + s.postponed - s.since())
	close(done)
	watchers.Wait()
	s.operators.Wait()
	if s.Service == combined && s.has(rewind) {
		time.Sleep(downtime) // so that a late replay also runs with limited bandwidth
	}
	s.heal()
	served := s.anyWanted()
	if served {
		s.forceRebalance()
		s.awaitProcessed("after all faults ended")
		s.awaitReady()
		s.checkCleanRebalance()
	}
	s.stopAll()
	if service, ok := s.service.(interface{ sendLastEvents() }); ok {
		service.sendLastEvents()
		s.sentLastEvents = true
	}
	s.start(s.slots[len(s.slots)-1])
	s.awaitProcessed("with a new member")
	s.awaitReady()
	time.Sleep(s.service.drainTime())
	s.checkNoStall()
	s.stopAll()
	s.check()
	if s.Recreate != "" {
		s.checkRecreatedTopic()
	}
	s.requestFaults.Wait()
	for _, slot := range s.slots {
		for _, l := range slot.members {
			if n := l.net.Open(); n > 0 {
				s.reportFault("LEAK: member %s has stopped, and %d of its connections are open", l.name, n)
			}
		}
	}
}

// checkCleanRebalance adds and removes a member without faults. No member may be fenced or have a write
// rejected.
func (s *runner) checkCleanRebalance() {
	s.requestFaults.Wait()
	if slices.ContainsFunc(s.Steps, func(step Step) bool {
		beginsTransaction := step.Request == kmsg.Produce && s.TransactionVersion == 2
		return step.Do == delay && (step.Request == kmsg.InitProducerID || beginsTransaction)
	}) {
		// A late request may have fenced an idle owner's producer, and the owner would find out during this rebalance.
		// In kfake, a late Produce can do that too: it begins a transaction before the epoch is checked, and that
		// transaction's timeout fences the producer.
		s.restart()
	}
	time.Sleep(2 * s.Session) // until the sessions of stopped members have expired
	s.awaitReady()

	s.undisturbed = true
	done := make(chan struct{})
	extra := s.extraSlot()
	var events sync.WaitGroup
	events.Go(func() { s.produce(done) })

	s.setCleanRebalance(true)
	s.start(extra)
	s.awaitReady()
	time.Sleep(5 * time.Second)
	s.checkNoStall()

	s.leave(extra)
	s.await("the extra member to stop", extra.idle)
	s.awaitReady()

	close(done)
	events.Wait()
	s.awaitProcessed("after a clean rebalance")
	s.setCleanRebalance(false)
}

// restart replaces all running members.
func (s *runner) restart() {
	var selected []*slot
	for _, slot := range s.slots {
		if slot.wanted {
			selected = append(selected, slot)
			s.leave(slot)
		}
	}
	for _, slot := range selected {
		s.await("a member to stop", slot.idle)
		s.start(slot)
	}
	s.forceRebalance()
}

// extraSlot returns the slot of the member that joins after the faults. That member never changes the group's
// protocol: when a group becomes eager, an owner may learn of it only after the next owner has committed.
func (s *runner) extraSlot() *slot { return s.slots[len(s.slots)-1] }

func (s *runner) setCleanRebalance(clean bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cleanRebalance = clean
}

// noteRejected is called when a member is fenced or its write is rejected. That is a violation during a clean
// rebalance.
func (s *runner) noteRejected(l *member, partition int32, cause error) {
	s.mu.Lock()
	clean := s.cleanRebalance
	s.mu.Unlock()
	if clean {
		s.reportFault("REJECTED: member %s cannot write to partition %d during a clean rebalance: %v", l.name, partition, cause)
	}
}

// checkRecreatedTopic recreates an input or the snapshot topic, and checks that the next member reports a
// mismatch.
func (s *runner) checkRecreatedTopic() {
	name, lost, policy := s.w.Input, false, "delete"
	switch s.Recreate {
	case "second":
		name = s.topic("second")
	case "state":
		name, policy = s.w.State, "compact"
	}
	for id := range s.partitions.Load() {
		lost = lost || s.w.End(name, id) > 0
	}
	if !lost {
		return
	}
	time.Sleep(2 * s.Session) // until the group is empty
	s.mu.Lock()
	s.logLocked("%s is deleted and recreated", name)
	s.recreated = true
	s.mu.Unlock()
	admin := kadm.NewClient(s.w.Admin)
	if all, err := admin.DeleteTopics(s.w.Ctx, name); errors.Join(err, all.Error()) != nil {
		panic(err)
	}
	if all, err := admin.CreateTopics(s.w.Ctx, s.partitions.Load(), int16(s.Brokers), map[string]*string{"cleanup.policy": &policy}, name); errors.Join(err, all.Error()) != nil {
		panic(err)
	}
	slot := s.slots[len(s.slots)-1]
	s.start(slot)
	for began := time.Now(); time.Since(began) < settleTime; time.Sleep(time.Second) {
		s.mu.Lock()
		l := slot.members[len(slot.members)-1]
		err := l.err
		s.mu.Unlock()
		if _, isMismatch := errors.AsType[*persistence.MismatchError](err); isMismatch {
			s.stopAll()
			return
		}
	}
	s.reportFault("UNDETECTED: %s was deleted and recreated, but no member reports a mismatch", name)
	s.stopAll()
}

func ended(done <-chan struct{}, after time.Duration) bool {
	select {
	case <-done:
		return true
	case <-time.After(after):
		return false
	}
}

func (s *runner) heal() {
	s.mu.Lock()
	s.logLocked("all faults end")
	s.healed = true
	brokerErrors := s.brokerErrors
	var nets []*kit.Network
	for _, slot := range s.slots {
		for _, l := range slot.members {
			if !l.isCrashed() {
				nets = append(nets, l.net)
			}
		}
	}
	s.mu.Unlock()
	for _, f := range brokerErrors {
		f.Remove()
	}
	s.networks.liftAll()
	for _, n := range nets {
		n.Heal()
	}
}

// produce writes events until done is closed.
func (s *runner) produce(done <-chan struct{}) {
	r := rand.New(rand.NewPCG(s.Seed, 3))
	var previous time.Time
	for pace := s.Pace; !ended(done, time.Duration(r.Int64N(int64(2*pace)))); {
		if s.suspendsEvents(previous) {
			continue
		}
		previous = time.Now()

		n := s.partitions.Load()
		ids := []int32{r.Int32N(n)}
		pace = s.Pace
		if s.AllPartitions {
			pace *= time.Duration(n) // keeps the total rate of events
			ids = ids[:0]
			for id := range n {
				ids = append(ids, id)
			}
		}

		var rs []*kgo.Record
		for _, id := range ids {
			for range 1 + r.IntN(3) {
				e := s.service.event(id)
				e.Topic, e.Partition = cmp.Or(e.Topic, s.w.Input), id
				rs = append(rs, e)
			}
		}
		if err := s.service.send(rs...); err != nil {
			s.logf("events cannot be produced: %v", err)
		}
	}
}

// send is the default of service.send.
func (s *runner) send(events ...*kgo.Record) error {
	return s.w.Admin.ProduceSync(s.w.Ctx, events...).FirstErr()
}

// offsetReset is the period during which an operator rewound or deleted the offsets.
type offsetReset struct{ began, done time.Duration }

// sample is a partition's committed offset at one time, with the end offset of its snapshot partition.
type sample struct {
	requested, at time.Duration
	topic         string
	partition     int32
	offset        int64
	end           int64
}

// sample records all committed offsets, and reports whether all events are processed.
func (s *runner) sample() (all bool) {
	all = true
	for _, topic := range s.inputs() {
		for id := range s.partitions.Load() {
			ctx, cancel := context.WithTimeout(s.w.Ctx, 5*time.Second)
			started := s.since()
			at, err := s.offsets[topic].Latest(ctx, id)
			end, err2 := wire.ListOffset(ctx, s.w.Admin, s.w.State, id, wire.LogEnd, false)
			in, err3 := wire.ListOffset(ctx, s.w.Admin, topic, id, wire.LogEnd, false)
			cancel()
			if err = errors.Join(err, err2, err3); err != nil {
				all = all && strings.Contains(err.Error(), "GROUP_ID_NOT_FOUND") && in == 0
				continue
			}
			s.mu.Lock()
			s.samples = append(s.samples, sample{started, s.since(), topic, id, at.Offset, end})
			s.mu.Unlock()
			all = all && max(at.Offset, 0) == in
		}
	}
	return all
}

// awaitProcessed waits until everything is processed.
func (s *runner) awaitProcessed(when string) {
	began := time.Now()
	for s.checkNoStall(); !s.sample(); s.checkNoStall() {
		if time.Since(began) > settleTime {
			s.reportFault("HANG: %s, not all events are processed within %v: %s", when, settleTime, s.progress())
			return
		}
		time.Sleep(500 * time.Millisecond)
	}
	s.logf("%s, all events are processed within %v", when, time.Since(began))
}

// progress describes each partition's committed offset, and when it last changed.
func (s *runner) progress() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	var all []string
	for _, topic := range s.inputs() {
		for id := range s.partitions.Load() {
			var last sample
			for _, at := range s.samples {
				if at.topic == topic && at.partition == id && at.offset != last.offset {
					last = at
				}
			}
			all = append(all, fmt.Sprintf("partition %d of %s was at %d of %d at %v", id, topic, last.offset, s.w.End(topic, id), last.at.Round(time.Second)))
		}
	}
	return strings.Join(all, ", ")
}

// tails returns the tails of the partitions that a topic currently has.
func (s *runner) tails(topic string) []*tail {
	all := s.logs[topic]
	return all[:min(len(all), max(int(s.partitions.Load()), int(s.Partitions)))]
}

// tail accumulates a partition's committed records, and keeps those that compaction or retention later
// removes.
type tail struct {
	cursor  *cursor.Cursor
	next    int64
	records []*kgo.Record
	gaps    bool // records may have been removed before they were read
}

// read appends the newly committed records, and reports whether it has reached the high watermark.
func (l *tail) read(ctx context.Context) (end int64, all bool, err error) {
	for {
		b, err := l.cursor.Fetch(ctx, l.next)
		if err != nil {
			return 0, false, err
		}
		l.records = append(l.records, b.Records...)
		if b.Next == l.next {
			return b.HighWatermark, b.Empty && l.next >= b.HighWatermark, nil
		}
		l.next = b.Next
	}
}
