package relational

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/probe"
	"github.com/kafkafence/persistence/internal/testing/randomrun"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
)

var (
	firstSeed = flag.Uint64("seed", 0, "the seed of the first random job")
	seeds     = flag.Uint64("seeds", 3, "the number of random jobs")
)

func TestRandomTableJobsEqualRelationalQueries(t *testing.T) {
	tier.Explore(t)
	runRandomJobs(t, randomPlan)
}

func TestRandomTotalsRankingsAndOuterJoinsEqualRelationalQueries(t *testing.T) {
	tier.Long(t)
	tier.Explore(t)
	runRandomJobs(t, randomRankingPlan)
}

// runRandomJobs runs a job for each seed. That fixes the job, its input and the faults, but not how the goroutines interleave.
func runRandomJobs(t *testing.T, draw func(*rand.Rand, uint64) *plan) {
	for i := range faketest.Seeds(*seeds) {
		seed := *firstSeed + i
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			p := draw(random, seed)
			p.varyOutputs(seed)
			if p.bounded {
				onCluster(t, random, p, (*run).runBounded)
			} else {
				onCluster(t, random, p, (*run).runLive)
			}
		})
	}
}

// varyOutputs is for the runs that check all outputs. The first three seeds have each of these settings both on and off.
func (p *plan) varyOutputs(seed uint64) {
	p.routes = seed%13%3 != 0
	p.slides = seed%11%2 == 0
}

// onCluster creates the topics of a plan on a new cluster, and runs a script there in virtual time.
func onCluster(t *testing.T, random *rand.Rand, p *plan, script func(*run)) {
	r := &run{t: t, random: random, plan: p, members: make(map[*persistencetest.Member]*atomic.Pointer[stream.Member])}
	r.readers = make(map[*persistencetest.Member]func(*stream.Member) windowReader)
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("%v\n%s", r.plan, strings.Join(r.log.Lines("level=ERROR"), ""))
		}
	})

	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		r.cluster = c
		r.group = randomrun.NewGroup(random, r.startMember)
		r.producer = newProducer(c)
		defer r.producer.Close()

		r.createTopics()
		script(r)
	})
}

// run is one random job on a cluster.
type run struct {
	*plan
	t        *testing.T
	random   *rand.Rand
	cluster  *persistencetest.Cluster
	producer *producer
	group    *randomrun.Group
	log      faketest.Log

	history    history
	checked    int           // the length of the history at the last check
	badRecords []string      // their values
	shift      time.Duration // is added to the times of events, so that they follow the dropped windows
	readers    map[*persistencetest.Member]func(*stream.Member) windowReader

	outputs []string                                                   // the topics that createOutputs has created
	members map[*persistencetest.Member]*atomic.Pointer[stream.Member] // each is nil until its goroutine has created it
}

func (r *run) runLive() {
	if r.random.IntN(4) > 0 {
		r.writeRandomly(40)
	}
	r.probeAllKeys()
	r.group.Join()
	r.settleAndCheck()

	r.writeRandomly(20)
	r.moveOneRow()
	r.probeAllKeys()
	r.settleAndCheck()

	r.writeRandomly(30)
	r.injectFault()
	r.writeRandomly(30)
	r.probeAllKeys()
	r.settleAndCheck()

	r.deleteAllRows()
	r.injectFault()
	r.probeAllKeys()
	r.passTime()
	r.settleAndCheck()
	r.checkEnd()

	// Settle does not wait for windows and deletions to expire. After a takeover, that needs each link to repeat its time.
	time.Sleep(link.RepeatInterval + 10*time.Second)
	r.checkNoStateRemains()
	assert.NoError(r.t, r.group.StopAll())
}

func (r *run) runBounded() {
	r.writeRandomly(150)
	deletesAll := r.random.IntN(3) == 0
	if deletesAll {
		r.deleteAllRows()
	}
	r.probeAllKeys()
	r.runToEnd()

	r.check()
	r.checkEnd()
	if deletesAll {
		r.checkNoStateRemains()
	}
}

// runToEnd runs a bounded job through two faults.
func (r *run) runToEnd() {
	r.group.Join()
	for range 2 {
		time.Sleep(r.group.UntilTakeover() + r.upTo(3*time.Second)) // the next fault follows the takeover
		r.injectFault()
	}
	for _, m := range r.group.Members {
		assert.NoError(r.t, m.Wait())
	}
}

// settleAndCheck requires all results to come within about a minute, without further input.
func (r *run) settleAndCheck() {
	if r.t.Failed() {
		return
	}

	r.settle()
	r.check()
}

func (r *run) settle() {
	time.Sleep(r.group.UntilTakeover() + 5*time.Second) // cheaper than polling through the default wait
	r.cluster.Settle(r.group.Members...)
}

func (r *run) upTo(limit time.Duration) time.Duration {
	return time.Duration(r.random.Int64N(limit.Milliseconds())) * time.Millisecond
}

func (r *run) createTopics() {
	for _, topic := range tableTopics {
		partitions := r.sourcePartitions()
		if r.ordersByTime { // its keys will move
			partitions++
		}
		r.producer.createTopic(topic, partitions, "compact")
	}
	for _, topic := range append(r.topics(latest, rollUp, keyTotal), probesTopic) {
		r.producer.createTopic(topic, r.sourcePartitions(), "delete")
	}

	r.createOutputs()
}

// createOutputs creates the job's output topics that do not exist yet.
func (r *run) createOutputs() {
	for _, s := range must(r.job().Describe()).Steps {
		for _, topic := range s.Outputs {
			if !slices.Contains(r.outputs, topic) {
				r.cluster.CreateTable(topic) // the run ends before the cluster compacts it, so all updates can be checked
				r.outputs = append(r.outputs, topic)
			}
		}
	}
}

func (r *run) sourcePartitions() int32 {
	if r.isNarrow {
		return 1
	}
	return 1 + r.random.Int32N(3)
}

func (r *run) startMember() *persistencetest.Member {
	seed := r.random.Uint64()
	delays := &slowRequests{random: rand.New(rand.NewPCG(seed, 0))}
	job := r.draft()
	created := new(atomic.Pointer[stream.Member])

	started := r.cluster.Start(func(ctx context.Context, opts ...persistence.Option) error {
		opts = append(opts, persistence.Logger(r.log.Logger()), persistence.Kafka(kgo.WithHooks(delays)))
		member, err := job.NewMember(append(opts, r.options...)...)
		if err != nil {
			return err
		}

		created.Store(member)
		return probe.RunMember(ctx, seed, member)
	})
	r.members[started] = created
	r.readers[started] = job.served
	return started
}

func (r *run) injectFault() {
	time.Sleep(r.upTo(100 * time.Millisecond)) // varies what the fault interrupts
	before := len(r.group.Members)
	err := r.group.InjectFault()
	stoppedEarly := r.bounded && errors.Is(err, context.Canceled)
	if !stoppedEarly {
		assert.NoError(r.t, err)
	}

	if len(r.group.Members) > before {
		time.Sleep(r.upTo(2 * time.Second)) // the first member learns of the second with its next heartbeat
	}
}

// slowRequests delays a member's requests at random. Otherwise work would take no virtual time, so no fault would interrupt
// it, and no path through the job would overtake another.
type slowRequests struct {
	mu     sync.Mutex
	random *rand.Rand
}

func (s *slowRequests) OnBrokerWrite(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	switch kmsg.Key(key) {
	case kmsg.Fetch, kmsg.ListOffsets, kmsg.OffsetForLeaderEpoch, kmsg.ApiVersions:
		return // in a rebalance, kgo waits for these while it holds a mutex, which stops virtual time
	}

	s.mu.Lock()
	delay := faketest.Pick[time.Duration](s.random, 0, 0, 0, 0, 1, 1, 2, 3, 5, 30) * time.Millisecond
	s.mu.Unlock()
	time.Sleep(delay)
}

// eventsStart is three days before the virtual clock starts. Events come from the 12 hours around it, in any order.
var eventsStart = time.Date(1999, time.December, 29, 0, 0, 0, 0, time.UTC)

func (r *run) writeRandomly(records int) {
	topics := append(r.topics(fromTable, latest, rollUp, keyTotal), probesTopic)
	for range records {
		topic := faketest.Pick(r.random, topics...)
		value := row{Key: faketest.Pick(r.random, keys...), Ref: faketest.Pick(r.random, keys...), N: r.random.Int64N(10)}
		if topic != eventsTopic && topic != probesTopic {
			switch r.random.IntN(10) {
			case 0, 1:
				value.IsDeletion = true
			case 2:
				value.Ref = ""
			case 3:
				value.Key, value.Ref = pinned, pinned
			}
		}
		r.write(topic, value)

		if r.deadLetters && r.random.IntN(20) == 0 {
			r.writeBadRecord(topic)
		}
		if r.random.IntN(5) == 0 {
			time.Sleep(r.upTo(100 * time.Millisecond)) // varies the batches
		}
	}
}

func (r *run) write(topic string, value row) { r.writeAt(topic, value, r.timestamp(topic)) }

func (r *run) writeAt(topic string, value row, at time.Time) {
	record := r.addToHistory(topic, value, at)
	spreadsKeys := slices.ContainsFunc(r.tables, func(t *table) bool { return t.topic == topic && t.kind == latest && !t.byRecordKey })
	switch {
	case spreadsKeys: // events of the same time share a partition, because their arrival decides
		r.producer.sendBy(fmt.Append(nil, value.Key, at.Unix()), record)
	case r.movesKeys && slices.Contains(tableTopics, topic):
		r.producer.sendBy(fmt.Append(nil, r.random.Int()), record)
	default:
		r.producer.send(record)
	}
}

// addToHistory gives a value the next version, and returns the record that the caller must send.
func (r *run) addToHistory(topic string, value row, at time.Time) *kgo.Record {
	position := len(r.history) + 1
	if topic == probesTopic || !r.isDeployedAgain { // with a version, no row could return to an earlier value
		value.Version = position
	}
	r.history = append(r.history, written{row: value, topic: topic, at: at.UTC(), position: position})

	record := &kgo.Record{Topic: topic, Key: []byte(value.Key), Value: r.encode(value), Timestamp: at}
	if value.IsDeletion && topic != changesTopic {
		record.Value = nil
	}
	return record
}

func (r *run) timestamp(topic string) time.Time {
	switch topic {
	case probesTopic:
		return time.Now().Truncate(time.Millisecond)
	case changesTopic: // the times rise, so that rows keep changing, but many are out of order or equal
		return eventsStart.Add(time.Duration(len(r.history))*time.Minute - r.upTo(2*time.Hour)).Truncate(10 * time.Minute)
	case eventsTopic:
		return eventsStart.Add(r.shift + r.upTo(12*time.Hour) - 6*time.Hour).Truncate(10 * time.Minute) // often on a window's edge
	}

	if r.ordersByTime {
		return eventsStart.Add(time.Duration(len(r.history)) * time.Second)
	}
	return time.Now().Add(r.upTo(2000*day) - 1000*day)
}

func (r *run) encode(value row) []byte {
	return must(cmp.Or(r.codec(), flow.JSON[row](1)).Encode(value))
}

// writeBadRecord writes a row without a key, or an event that cannot be decoded.
func (r *run) writeBadRecord(topic string) {
	record := &kgo.Record{Topic: topic, Key: []byte(keys[0]), Value: fmt.Append(nil, "bad ", len(r.badRecords)), Timestamp: r.timestamp(topic)}
	if slices.Contains(tableTopics, topic) {
		record.Key = nil
		record.Value = r.encode(row{Ref: keys[0], N: int64(len(r.badRecords))})
	}

	r.badRecords = append(r.badRecords, string(record.Value))
	r.producer.send(record)
}

// probeAllKeys looks up each row directly after the last change, so only one result is right.
func (r *run) probeAllKeys() {
	for _, key := range keys {
		r.write(probesTopic, row{Key: key})
	}
}

// moveOneRow changes a row's foreign key again and again, so that each lookup races with the next change.
func (r *run) moveOneRow() {
	key := faketest.Pick(r.random, keys...)
	for range 12 {
		for _, topic := range r.topics(fromTable, latest) {
			r.write(topic, row{Key: key, Ref: faketest.Pick(r.random, keys...), N: r.random.Int64N(10)})
		}
		r.write(probesTopic, row{Key: key})
		time.Sleep(r.upTo(80 * time.Millisecond)) // varies the batches
	}
}

func (r *run) deleteAllRows() {
	for _, key := range append([]string{pinned}, keys...) {
		for _, topic := range r.topics(fromTable, latest) {
			r.writeAt(topic, row{Key: key, IsDeletion: true}, eventsStart.Add(12*time.Hour)) // after all changes
		}
	}
}

// passTime moves the events and the probes past all of their windows, and the changes past their deletions. The tables stay quiet.
func (r *run) passTime() {
	r.producer.sendToAll(kgo.Record{Topic: changesTopic, Value: r.encode(row{}), Timestamp: time.Now()})
	r.producer.sendToAll(kgo.Record{Topic: eventsTopic, Value: r.encode(row{}), Timestamp: time.Now()})

	time.Sleep(2 * time.Minute) // the probes have the present time, and a later one would be in the future
	r.producer.sendToAll(kgo.Record{Topic: probesTopic, Value: r.encode(row{}), Timestamp: time.Now()})
}

// producer writes to topics of any partition count, with another partitioner than the job's.
type producer struct {
	*kgo.Client
	partitions map[string]int32
}

func newProducer(c *persistencetest.Cluster) *producer {
	options := append(c.Kafka(), kgo.ProducerLinger(0), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10*time.Millisecond))
	return &producer{Client: must(kgo.NewClient(options...)), partitions: make(map[string]int32)}
}

func (p *producer) createTopic(topic string, partitions int32, cleanupPolicy string) {
	must(kadm.NewClient(p.Client).CreateTopic(context.Background(), partitions, -1, map[string]*string{"cleanup.policy": &cleanupPolicy}, topic))
	p.partitions[topic] = partitions
}

func (p *producer) send(record *kgo.Record) { p.sendBy(record.Key, record) }

func (p *producer) sendBy(partitionKey []byte, record *kgo.Record) {
	p.place(partitionKey, record)
	must(p.ProduceSync(context.Background(), record).First())
}

// sendTogether is like send for each record, but does not wait in between.
func (p *producer) sendTogether(records []*kgo.Record) error {
	for _, record := range records {
		p.place(record.Key, record)
	}
	return p.ProduceSync(context.Background(), records...).FirstErr()
}

func (p *producer) place(partitionKey []byte, record *kgo.Record) {
	record.Partition = int32(crc32.ChecksumIEEE(partitionKey) % uint32(p.partitions[record.Topic]))
}

func (p *producer) sendToAll(record kgo.Record) {
	for record.Partition = range p.partitions[record.Topic] {
		must(p.ProduceSync(context.Background(), new(record)).First())
	}
}
