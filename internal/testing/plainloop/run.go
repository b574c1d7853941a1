package plainloop

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/store"
)

const (
	rounds          = 6
	recordsPerRound = 16
	outputTopic     = "out" // has one partition

	farFuture = 365 * 24 * time.Hour // a skew that the wall clock never makes up for
)

// situation is something that only some runs reach.
type situation string

const (
	repeatedCall   situation = "a call that is repeated because its reads are outdated"
	mixedGroup     situation = "members of both loops that own partitions while records arrive"
	expiredOffsets situation = "offsets that have expired"
	lostCommits    situation = "commits that are lost although their records have committed"

	// These situations are noted for each loop.
	unknownOutcome   situation = "a lost EndTxn request or response"
	resetBelowStates situation = "an offset reset below a record that has written a state"
	hiddenVersion    situation = "a query for a state that has an uncommitted version"

	silentTick        situation = "a tick that writes nothing"
	simultaneousTicks situation = "two ticks that commit for the same time"
	resumedSweep      situation = "a sweep that commits under two owners"
	ticklessOwner     situation = "an owner without ticks after an owner with ticks"
	largeCount        situation = "a count from a variable, after deletions that exceed a transaction"

	expiryAtRecord  situation = "an expiry at the very time of its key's next record"
	recordInTime    situation = "a record that is processed after a deadline, but was written before it"
	renewedValue    situation = "an expiry of a value that an expiry has stored"
	earlierDeadline situation = "a deadline that replaces a later one"
)

func (s situation) under(l loop) situation { return s + " under " + situation(l) }

// run takes the members through one history. The members' calls use only the atomic fields, the fields below mu, and the log.
type run struct {
	History
	env     *kit.Env
	cluster *kfake.Cluster
	random  *rand.Rand
	log     faketest.Log
	topics  []string // the inputs

	members    []*member // oldest first
	started    int
	freeStores []store.Store
	lostEnds   map[*kit.Fault]loop

	compared   []comparedPart // by partition
	difference error          // the first one between the members and the plain loop
	quietSince int64          // 0, or a time that the ticks of all partitions have reached

	mustBePrompt       atomic.Bool // the ticks leave out their pauses
	hasFailedLargeTick atomic.Bool

	mu       sync.Mutex
	scripts  []*script // by ID; only the test's goroutine changes it
	answers  []answer
	troubles map[int]*trouble // by ID, for the record's next call
	reached  map[situation]bool

	calls           []call         // by ID
	lastCalls       map[int32]call // by partition
	tickTrouble     *trouble
	ticklessMembers int // the running members without ticks
	ticklessEnd     int // the number of calls when the last of them started or ended
}

// run returns the situations that have occurred, and the first difference between the members and the plain loop.
func (h History) run(t *testing.T) (reached []situation, difference error) {
	faketest.Bubble(t, func(t *testing.T) {
		r := newRun(t, h)
		defer func() {
			if t.Failed() {
				t.Log(r.describe())
			}
		}()

		r.play()
		reached = slices.Collect(maps.Keys(r.reached))
		if r.difference != nil {
			difference = fmt.Errorf("%w\n%s", r.difference, r.describe())
		}
	})
	return reached, difference
}

func newRun(t *testing.T, h History) *run {
	backend, cluster := kit.VirtualBrokers(t, h.brokers)
	env := kit.NewEnv(t, backend, h.partitions)
	env.Ctx = t.Context()
	env.CreateTopic(outputTopic, 1, nil)
	if h.inputs > 1 {
		env.Secondary = []string{env.Input + "-secondary"}
		env.CreateTopic(env.Secondary[0], h.partitions, nil)
	}

	return &run{
		History:  h,
		env:      env,
		cluster:  cluster,
		lostEnds: make(map[*kit.Fault]loop),
		random:   rand.New(rand.NewPCG(h.seed, 1)),
		topics:   append([]string{env.Input}, env.Secondary...),
		compared: make([]comparedPart, h.partitions),
		troubles: make(map[int]*trouble),
		reached:  make(map[situation]bool),

		lastCalls: make(map[int32]call),
	}
}

func (r *run) logf(format string, args ...any) {
	r.log.Logger().Info("test: " + fmt.Sprintf(format, args...))
}

func (r *run) describe() string { return fmt.Sprintf("in %v; log:\n%s", r.History, &r.log) }

func (r *run) note(s situation) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.reached[s] = true
}

func (r *run) play() {
	r.produceRandom(r.random.IntN(recordsPerRound)) // a backlog
	for range 1 + r.random.IntN(len(r.loops)) {
		r.start()
	}
	for round := range rounds {
		if r.Repartition != nil && round == rounds/2 {
			r.playRepartition()
		}

		switch r.random.IntN(6) {
		case 0:
			r.playReset()
		case 1:
			r.playDowntime()
		default:
			r.playRound()
		}
	}

	r.catchUp()
	r.awaitQueries()
	if len(r.ticks) > 0 {
		r.awaitQuietTicks()
	}
	if r.hasDeadlines {
		r.awaitExpiries()
	}
	r.stopAll()
	r.compare()
	r.compareAnswers()

	for fault, l := range r.lostEnds {
		if fault.Hits() > 0 {
			r.note(unknownOutcome.under(l))
		}
	}
}

func (r *run) randomMember() *member { return faketest.Pick(r.random, r.members...) }

// playRound changes the group while records arrive.
func (r *run) playRound() {
	t := &trouble{fails: r.random.IntN(4) == 0, ignoresContext: r.random.IntN(2) == 0}
	endTrouble := r.plan(t, r.random.IntN(recordsPerRound*3/2)) // a record of a later round does not hang
	defer endTrouble()

	endTickTrouble := func() {}
	if (len(r.ticks) > 0 || r.hasDeadlines) && r.random.IntN(2) == 0 {
		endTickTrouble = r.planForTick(&trouble{fails: r.random.IntN(4) == 0, ignoresContext: r.random.IntN(2) == 0})
	}
	defer endTickTrouble()

	r.produceLive()
	r.changeGroup()
	r.produceRandom(r.random.IntN(4))
	r.sleepUpTo(3 * revokeTimeout)
	endTrouble()
	endTickTrouble()

	if r.random.IntN(4) == 0 {
		return
	}
	r.catchUp()
	if r.random.IntN(2) == 0 { // a query creates an index, which the later commits must update
		r.awaitQueries()
	}
}

// playDowntime lets records arrive while no member runs, with gaps that can span several ticks.
func (r *run) playDowntime() {
	r.crashOrStopAll()
	for range recordsPerRound {
		r.produceRandom(1)
		r.sleepUpTo(10 * time.Second)
	}
	r.start()
}

func (r *run) sleepUpTo(limit time.Duration) {
	limit /= faketest.Pick[time.Duration](r.random, 1, 10, 100)
	time.Sleep(time.Duration(r.random.Int64N(int64(limit))))
}

// changeGroup adds, removes, replaces or disconnects a member. One or two members run afterwards.
func (r *run) changeGroup() {
	m := r.randomMember()
	switch r.random.IntN(6) {
	case 0, 1:
		r.crash(m)
	case 2:
		r.stop(m)
	case 3: // a step of a rolling deploy
		r.start()
		r.sleepUpTo(sessionTimeout)
		r.stop(m)
	case 4:
		r.logf("disconnecting a member under %s", m.loop)
		reconnect := m.network.Disconnect()
		time.Sleep(faketest.Pick(r.random, time.Second, 2*sessionTimeout)) // the session survives, or expires
		reconnect()
	}

	joins := len(r.members) == 1 && r.random.IntN(2) == 0
	if joins || len(r.members) == 0 {
		r.start()
	}
}

func (r *run) stopAll() {
	for len(r.members) > 0 {
		r.stop(r.members[0])
	}
}

func (r *run) crashOrStopAll() {
	for len(r.members) > 0 {
		if r.random.IntN(2) == 0 {
			r.crash(r.members[0])
		} else {
			r.stop(r.members[0])
		}
	}
}

// produceLive writes a round's records in bursts, and hides the outcomes of some transactions.
func (r *run) produceLive() {
	const burst = 4
	for range recordsPerRound / burst {
		if r.random.IntN(6) == 0 {
			r.loseEndTxn()
		}
		r.produceRandom(burst)
		r.sleepUpTo(time.Second)
		if r.isMixed() {
			r.note(mixedGroup)
		}
	}
}

func (r *run) loseEndTxn() {
	r.logf("disturbing a member's next EndTxn")
	action := faketest.Pick(r.random, kit.LoseReply, kit.LoseReply, kit.LoseRequest)
	m := r.randomMember()
	fault := m.network.Next(kmsg.EndTxn, action)
	if r.random.IntN(2) == 0 {
		fault.NonRetriable()
	}
	r.lostEnds[fault] = m.loop
}

func (r *run) produceRandom(count int) {
	for range count {
		s := r.randomScript(r.random)
		s.partition = r.random.Int32N(r.partitions)
		s.input = r.random.IntN(r.inputs)
		if r.hasWrongClocks && r.random.IntN(4) == 0 {
			s.skew = faketest.Pick(r.random, -time.Minute, -2*time.Second, 20*time.Millisecond, 700*time.Millisecond, farFuture)
		}
		if r.hasNamedStates {
			s.partition = r.partitionOf(s.key)
		}
		if r.hasDeadlines && s.skew == farFuture && r.random.IntN(2) == 0 {
			s.skew = 30 * time.Second // on a backlog, it looks right
		}
		r.produce(s)
	}
}

// partitionOf returns the partition that a producer's default partitioner chooses.
func (r *run) partitionOf(key string) int32 {
	partitioner := kgo.StickyKeyPartitioner(nil).ForTopic(r.env.Input)
	return int32(partitioner.Partition(&kgo.Record{Key: []byte(key)}, int(r.partitions)))
}

// produce writes a record. Without skew, its timestamp is later than all others, so that the merged order of the inputs is that
// of the IDs.
func (r *run) produce(s *script) {
	time.Sleep(time.Millisecond) // the precision of a record's timestamp
	s.timestamp = time.Now().Add(s.skew).UnixMilli()
	s.isTraced = len(r.ticks) > 0
	s.id = len(r.scripts)
	s.offset = countOf(r.scriptsOf(s.partition), s.input)
	r.logf("producing %+v", *s)

	r.mu.Lock()
	r.scripts = append(r.scripts, s)
	r.mu.Unlock()

	record := &kgo.Record{Topic: r.topics[s.input], Partition: s.partition, Key: bytesOrNil(s.key), Value: []byte(strconv.Itoa(s.id))}
	record.Timestamp = time.UnixMilli(s.timestamp)
	require.NoError(r.env, r.env.Admin.ProduceSync(r.env.Ctx, record).FirstErr())
	s.writtenAt = time.Now().UnixMilli()
}

func (r *run) scriptsOf(partition int32) []*script {
	return slices.DeleteFunc(slices.Clone(r.scripts), func(s *script) bool { return s.partition != partition })
}

// countOf returns how many of the scripts are in an input.
func countOf(scripts []*script, input int) (n int64) {
	for _, s := range scripts {
		if s.input == input {
			n++
		}
	}
	return n
}

// catchUp waits until the members have committed the offsets of all records.
func (r *run) catchUp() {
	deadline := time.Now().Add(kit.Timeout)
	for {
		r.replaceEnded()
		isCommitted := r.fetchCommitted()
		first := slices.IndexFunc(r.scripts, func(s *script) bool { return !isCommitted(s) })
		if first < 0 {
			return
		}

		if time.Now().After(deadline) {
			r.env.Fatalf("no progress: record %d is not committed after %v", first, kit.Timeout)
		}
		time.Sleep(500 * time.Millisecond)
	}
}
