package explore

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/model"
)

// History is a service and what happens to it. All random choices are made when it is generated, so
// that it can run again without some of its steps.
type History struct {
	Seed               uint64
	Service            string
	Program            model.Program // of flows and transforms
	Protocol           string        // group protocol
	Static             bool          // members have instance IDs
	TransactionVersion int           // transaction.version
	Brokers            int
	Partitions         int32
	Keys               int
	Members            []WriteMode           // the write mode of each member slot
	InitialMembers     int                   // number of members that run at the start
	Share              []persistence.Sharing // the SharedTransactions mode of each member slot
	Linger             time.Duration         // TransactionLinger
	Interval           time.Duration         // TransactionInterval
	DefaultInterval    bool                  // the members do not set Interval, which then is the default of flows
	Outstanding        int                   // MaxOutstandingRecords of the members that call Module.Recover
	WriteTimeout       time.Duration         // timeout of their first attempt at a write
	Processing         map[int]*Processing   // by slot, the members whose handler is replaced by an atomic loop
	LazyPolls          int                   // number of polls per write in Lazy mode

	Length             time.Duration // time after which all faults end
	Session            time.Duration
	Heartbeat          time.Duration
	TransactionTimeout time.Duration
	CommitInterval     time.Duration
	Pace               time.Duration // average interval between events
	AllPartitions      bool          // events arrive in all partitions at the same time

	Conditions
	Stores   Stores
	Join     Join     // if Service is onJoin
	Counting Counting // if Service is combined
	JobStep  JobStep  // if Service is onJobStep

	Steps    []Step
	Recreate string // if not empty, the kind of topic that is deleted and recreated at the end
}

// Services.
const (
	onCore    = "a service on the core"
	onFlow    = "a flow"
	onJoin    = "a join"
	onJobStep = "a step of a job"
	transform = "a transform"
	combined  = "combined features"
)

// WriteMode determines when a member writes its state.
type WriteMode string

const (
	OneBatch    WriteMode = "one batch"     // each poll's states, outputs and offset in one batch
	OffsetLater WriteMode = "offset later"  // states and outputs first, then Advance
	Lazy        WriteMode = "lazy"          // one batch for many polls, and a flush on revocation
	BatchPerKey WriteMode = "batch per key" // a batch for each key, written concurrently

	// These modes call Module.Recover and Snapshot.Contains before each blocking write.
	InOrder  WriteMode = "in order"     // one record at a time, then Advance
	Pool     WriteMode = "pool"         // a goroutine for each record, which waits for the key's previous record, and calls Done
	KeyFlows WriteMode = "flow per key" // a goroutine and one write for each key of a poll, then Advance
)

// Step is one fault or action in a history.
type Step struct {
	At      time.Duration
	Do      string
	Member  int
	Request kmsg.Key      // the type of the member's request that is affected
	For     time.Duration // duration of the fault
	Error   *kerr.Error   // the error that brokers return
	Times   int
	Input   int    // index of the input that the step affects
	Then    string // a second step, applied to the member as soon as the request is intercepted, or during the outage

	// Of a partial outage.
	Topic     string // ofSnapshots, ofOutput or ofInput
	Partition int32
	Delay     time.Duration // the longest that a slow leader takes
}

// Steps that affect one request.
const (
	hold         = "is held"
	lose         = "is lost"
	loseResponse = "loses its response"
	holdResponse = "has its response held"
	delay        = "arrives late, after the member has abandoned it"
)

// Steps that affect a member, all of its requests, or the cluster.
const (
	brokerError     = "brokers return"
	pause           = "all its requests are held"
	noHeartbeat     = "its heartbeats are held"
	stall           = "its handlers stall"
	fail            = "its handlers fail"
	disconnect      = "it is disconnected"
	crash           = "it crashes"
	evict           = "it is evicted from the group"
	join            = "it starts"
	leave           = "it stops"
	newLeaders      = "partition leaders move"
	newCoordinators = "group and transaction coordinators move"
	compact         = "logs are compacted"
	retention       = "retention deletes processed events"
	rewind          = "an operator rewinds the offsets"
	deleteOffsets   = "an operator deletes the group's offsets"
	grow            = "the service gets one more partition"
	openTransaction = "another producer holds a transaction open on the snapshot topic"
)

func (s Step) String() string {
	at := fmt.Sprintf("%7.3fs ", s.At.Seconds())
	switch s.Do {
	case hold, lose, loseResponse, holdResponse, delay:
		text := fmt.Sprintf("%sa %s of member %d %s", at, s.Request.Name(), s.Member, s.Do)
		if s.Do != lose && s.Do != loseResponse {
			text += fmt.Sprintf(", for %v", s.For)
		}
		if s.Then != "" {
			text += "; then " + s.Then
		}
		return text
	case brokerError:
		return fmt.Sprintf("%s%s %s to %s, %d times", at, s.Do, s.Error.Message, s.Request.Name(), s.Times)
	case newLeaders, newCoordinators, compact, retention, deleteOffsets, grow, growTable, trimTable, purgeRunning, purgeStopped, rebuild:
		return at + s.Do
	case backlog:
		return fmt.Sprintf("%s%s: %d events in input %d", at, s.Do, s.Times, s.Input)
	case rewind, deleteInputOffsets:
		if s.Input == allInputs {
			return at + s.Do + ": all inputs"
		}
		return fmt.Sprintf("%s%s: input %d", at, s.Do, s.Input)
	case emptyFetches:
		return fmt.Sprintf("%s%s, for %v, at most %d per member (-1: no limit)", at, s.Do, s.For, s.Times)
	case outage, silentOutage, transactionsLoad, groupLoads:
		return fmt.Sprintf("%s%s, for %v%s", at, s.Do, s.For, s.meanwhile())
	case brokerRefuses, brokerFreezes, brokerUnplugged, tooFewReplicas, noLeader:
		return fmt.Sprintf("%s%s, for %v: partition %d of the %s%s", at, s.Do, s.For, s.Partition, s.Topic, s.meanwhile())
	case slowLeader:
		return fmt.Sprintf("%s%s, for %v: partition %d of the %s takes up to %v%s", at, s.Do, s.For, s.Partition, s.Topic, s.Delay, s.meanwhile())
	case openTransaction, disconnectViews:
		return fmt.Sprintf("%s%s, for %v", at, s.Do, s.For)
	case crash, evict, join, leave, damageDisk:
		return fmt.Sprintf("%smember %d: %s", at, s.Member, s.Do)
	}
	return fmt.Sprintf("%smember %d: %s, for %v", at, s.Member, s.Do, s.For)
}

// meanwhile describes the second step of an outage, if it has one.
func (s Step) meanwhile() string {
	if s.Then == "" {
		return ""
	}
	return fmt.Sprintf("; meanwhile member %d: %s", s.Member, s.Then)
}

func (h History) String() string {
	var b strings.Builder
	static, allPartitions := "", ""
	if h.AllPartitions {
		allPartitions = ", to all partitions at once"
	}
	if h.Static {
		static = ", static"
	}
	fmt.Fprintf(&b, "seed %d, for %v: %s, %s%s, transaction.version %d, %d brokers, %d partitions, %d keys, an event every %v%s\n",
		h.Seed, h.Length, h.Service, h.Protocol, static, h.TransactionVersion, h.Brokers, h.Partitions, h.Keys, h.Pace, allPartitions)
	fmt.Fprintf(&b, "session timeout %v, heartbeat %v, transaction timeout %v, commit interval %v, initially %d of the members %q (lazy: %d polls), shared transactions %v, linger %v, interval %v\n",
		h.Session, h.Heartbeat, h.TransactionTimeout, h.CommitInterval, h.InitialMembers, h.Members, h.LazyPolls, h.Share, h.Linger, h.Interval)
	fmt.Fprintf(&b, "%+v\n", h.Conditions)
	if h.Stores.CacheBudget > 0 || h.Stores.Standbys > 0 {
		fmt.Fprintf(&b, "local copies: %+v\n", h.Stores)
	}
	if h.Outstanding > 0 {
		fmt.Fprintf(&b, "%d outstanding records, writes time out after %v\n", h.Outstanding, h.WriteTimeout)
	}
	for _, slot := range slices.Sorted(maps.Keys(h.Processing)) {
		fmt.Fprintf(&b, "member %d calls %v\n", slot, h.Processing[slot])
	}
	if h.Service == onJoin {
		fmt.Fprintf(&b, "%+v\n", h.Join)
	} else if h.Service == onJobStep {
		fmt.Fprintf(&b, "%d inputs, %+v\n", h.Program.Inputs, h.JobStep)
	} else if h.Service == combined {
		fmt.Fprintf(&b, "%d inputs, %+v\n", h.Program.Inputs, h.Counting)
	} else if h.Service != onCore {
		fmt.Fprintf(&b, "%+v\n", h.Program)
	}
	for _, s := range h.Steps {
		fmt.Fprintf(&b, "  %v\n", s)
	}
	if h.Recreate != "" {
		fmt.Fprintf(&b, "  at the end, the topic %q is deleted and recreated\n", h.Recreate)
	}
	return b.String()
}

// Group protocols have the same names as in the rebalance matrix. With mixed, every second member is eager, so
// the group changes its protocol as members join and leave.
const mixed = "cooperative or eager"

var protocols = []string{"eager", "cooperative", mixed, "KIP-848", "KIP-848"}

// requests returns the request types that a member sends. Those that decide ownership are repeated, so that
// they are drawn more often.
func (h *History) requests() (all []kmsg.Key) {
	all = []kmsg.Key{kmsg.OffsetFetch, kmsg.OffsetFetch, kmsg.InitProducerID, kmsg.InitProducerID, kmsg.TxnOffsetCommit, kmsg.TxnOffsetCommit,
		kmsg.Produce, kmsg.Produce, kmsg.EndTxn, kmsg.EndTxn, kmsg.Fetch, kmsg.ListOffsets, kmsg.Metadata, kmsg.FindCoordinator, kmsg.AddPartitionsToTxn}
	if h.TransactionVersion < 2 {
		all = append(all, kmsg.AddOffsetsToTxn)
	}
	if h.Protocol == "KIP-848" {
		return append(all, kmsg.ConsumerGroupHeartbeat, kmsg.ConsumerGroupHeartbeat, kmsg.ConsumerGroupHeartbeat)
	}
	return append(all, kmsg.JoinGroup, kmsg.JoinGroup, kmsg.JoinGroup, kmsg.SyncGroup, kmsg.SyncGroup, kmsg.Heartbeat, kmsg.LeaveGroup)
}

// transientErrors lists the errors that healthy brokers can return, according to Kafka's source: while
// coordinators load, leaders move, markers are written, or members are evicted.
var transientErrors = func() map[kmsg.Key][]*kerr.Error {
	loading := []*kerr.Error{kerr.CoordinatorLoadInProgress, kerr.NotCoordinator, kerr.CoordinatorNotAvailable}
	and := func(more ...*kerr.Error) []*kerr.Error { return append(more, loading...) }
	return map[kmsg.Key][]*kerr.Error{
		kmsg.JoinGroup:              and(kerr.UnknownMemberID),
		kmsg.SyncGroup:              and(kerr.UnknownMemberID, kerr.RebalanceInProgress, kerr.IllegalGeneration),
		kmsg.Heartbeat:              and(kerr.UnknownMemberID, kerr.RebalanceInProgress, kerr.IllegalGeneration),
		kmsg.ConsumerGroupHeartbeat: and(kerr.UnknownMemberID, kerr.FencedMemberEpoch),
		kmsg.OffsetFetch:            loading,
		kmsg.InitProducerID:         and(kerr.ConcurrentTransactions),
		kmsg.AddPartitionsToTxn:     and(kerr.ConcurrentTransactions),
		kmsg.AddOffsetsToTxn:        and(kerr.ConcurrentTransactions),
		kmsg.TxnOffsetCommit:        and(kerr.ConcurrentTransactions, kerr.RequestTimedOut),
		kmsg.EndTxn:                 and(kerr.ConcurrentTransactions),
		kmsg.Produce:                {kerr.NotLeaderForPartition, kerr.RequestTimedOut, kerr.NotEnoughReplicas, kerr.NotEnoughReplicasAfterAppend, kerr.KafkaStorageError, kerr.UnknownTopicOrPartition},
		kmsg.Fetch:                  {kerr.NotLeaderForPartition, kerr.OffsetNotAvailable, kerr.KafkaStorageError, kerr.UnknownTopicOrPartition, kerr.FencedLeaderEpoch},
		kmsg.ListOffsets:            {kerr.NotLeaderForPartition, kerr.LeaderNotAvailable, kerr.OffsetNotAvailable},
		kmsg.Metadata:               {kerr.LeaderNotAvailable},
	}
}()

// span returns a duration between 10 ms and about limit, on a roughly logarithmic scale.
func span(r *rand.Rand, limit time.Duration) time.Duration {
	d := 10 * time.Millisecond
	for d < limit && r.IntN(8) > 0 {
		d = d * 5 / 2
	}
	return min(d, limit) + time.Duration(r.IntN(10))*time.Millisecond
}

func seconds(r *rand.Rand, lowest, limit int) time.Duration {
	return time.Duration(lowest+r.IntN(limit-lowest+1)) * time.Second
}

// New returns the history of a seed.
func New(seed uint64) History {
	r := rand.New(rand.NewPCG(seed, 0))
	h := newCluster(seed, r)
	h.Service = faketest.Pick(r, onCore, onCore, onFlow, onFlow, onFlow, transform)
	if h.Service != onCore {
		h.Program = model.RandomService(r)
		h.Pace = max(h.Pace, 300*time.Millisecond)
		h.Program.Timeless = true
		h.Program.Backoff = min(h.Program.Backoff, 100) // retries must keep up with the events
	}
	h.addFaults(r, 6)
	if h.has(fail) { // injected failures must end the flow, so disable the error policies
		h.Program.Retries, h.Program.DeadLetters, h.Program.TimerRetry, h.Program.TimerDeadLetters = 0, false, false, false
	}
	if r.IntN(4) == 0 && h.Service != transform { // deleting a topic deletes its offsets, and a transform has no other evidence
		h.Recreate = faketest.Pick(r, "in", "state")
	}
	slices.SortStableFunc(h.Steps, func(a, b Step) int { return int(a.At - b.At) })
	// A separate generator, so that the rest of a seed's history does not change.
	r = rand.New(rand.NewPCG(seed, 1))
	h.addSharing(r)
	if h.Service != onCore && r.IntN(3) == 0 {
		h.Program.Inputs, h.Program.Stream = 2, false // stream time would advance on one input while the other is delayed
		if h.Protocol == mixed {                      // would assign the inputs separately
			h.Protocol = "cooperative"
		}
		if h.Recreate == "in" {
			h.Recreate = faketest.Pick(r, "in", "second")
		}
	}
	h.addConditions(rand.New(rand.NewPCG(seed, 4)))
	h.addRecoveringMembers(rand.New(rand.NewPCG(seed, 5)))
	h.addStores(rand.New(rand.NewPCG(seed, 6)))
	h.addProcessing()
	return h
}

// newCluster draws the cluster, the group and its members.
func newCluster(seed uint64, r *rand.Rand) History {
	h := History{
		Seed: seed, Protocol: faketest.Pick(r, protocols...), Static: r.IntN(4) == 0, TransactionVersion: r.IntN(3), Brokers: 1 + r.IntN(3),
		Partitions: faketest.Pick[int32](r, 1, 1, 2, 2, 3, 6), Keys: 1 + r.IntN(3), LazyPolls: faketest.Pick(r, 3, 50, 1000),
		Length: seconds(r, 15, 75), Session: seconds(r, 6, 12), TransactionTimeout: seconds(r, 3, 23),
		Heartbeat:      faketest.Pick(r, 300*time.Millisecond, time.Second, 2*time.Second),
		CommitInterval: faketest.Pick(r, 100*time.Millisecond, time.Second, 5*time.Second),
		Pace:           faketest.Pick(r, 50*time.Millisecond, 300*time.Millisecond, time.Second),
	}
	for range 2 + r.IntN(4) {
		h.Members = append(h.Members, faketest.Pick(r, OneBatch, OffsetLater, BatchPerKey, Lazy, Lazy, Lazy))
	}
	h.InitialMembers = 1 + r.IntN(len(h.Members))
	return h
}

// addFaults draws up to the given number of bursts of steps. Most steps of a burst affect one member.
func (h *History) addFaults(r *rand.Rand, bursts int) {
	for range 1 + r.IntN(bursts) {
		at, target := time.Duration(r.Int64N(int64(h.Length))), r.IntN(len(h.Members))
		window := faketest.Pick(r, 500*time.Millisecond, 3*time.Second, 10*time.Second)
		for range 1 + r.IntN(6) {
			s := h.step(r, target)
			s.At = (at + time.Duration(r.Int64N(int64(window)))).Truncate(time.Millisecond)
			if s.At < h.Length {
				h.Steps = append(h.Steps, s)
			}
		}
	}
}

// addSharing draws how transactions are shared, and whether events arrive in all partitions at once.
func (h *History) addSharing(r *rand.Rand) {
	one := faketest.Pick(r, persistence.ShareAlways, persistence.ShareAlways, persistence.ShareWhenBusy)
	for range h.Members {
		h.Share = append(h.Share, faketest.Pick(r, one, one, persistence.ShareNever))
	}
	h.Linger = faketest.Pick(r, 0, 3*time.Millisecond, 30*time.Millisecond, 100*time.Millisecond)
	if h.Linger < 30*time.Millisecond && h.Seed%3 != 0 { // a further draw would change the histories of all seeds
		h.Interval = 50 * time.Millisecond
		if h.Seed%3 == 2 {
			h.DefaultInterval = true
			h.Interval = 20 * time.Millisecond
		}
	}

	h.AllPartitions = r.IntN(2) == 0
	if h.AllPartitions {
		h.Partitions += r.Int32N(8)
	}
}

func (h *History) anyTime(r *rand.Rand) time.Duration {
	return time.Duration(r.Int64N(int64(h.Length))).Truncate(time.Millisecond)
}

// has reports whether the history contains any of the steps.
func (h *History) has(steps ...string) bool {
	return slices.ContainsFunc(h.Steps, func(s Step) bool { return slices.Contains(steps, s.Do) })
}

func (h *History) step(r *rand.Rand, target int) Step {
	s := Step{Member: target, For: span(r, time.Minute), Times: 1 + r.IntN(4), Request: faketest.Pick(r, h.requests()...)}
	if r.IntN(4) == 0 {
		s.Member = r.IntN(len(h.Members))
	}
	switch r.IntN(10) {
	case 0, 1, 2, 3:
		s.Do = faketest.Pick(r, hold, lose, loseResponse, holdResponse, delay)
		if s.Do == delay && s.Request == kmsg.ConsumerGroupHeartbeat {
			// A late heartbeat would consume a new assignment, which the coordinator sends only once per group change.
			// docs/reference/guarantees.md lists this limit.
			s.Do = lose
		}
		if r.IntN(2) == 0 {
			s.Then = faketest.Pick(r, evict, evict, evict, crash, join, newLeaders, newCoordinators, stall)
		}
	case 4:
		s.Do = brokerError
		for transientErrors[s.Request] == nil {
			s.Request = faketest.Pick(r, h.requests()...)
		}
		s.Error = faketest.Pick(r, transientErrors[s.Request]...)
	case 5:
		s.Do = faketest.Pick(r, pause, stall, disconnect, noHeartbeat, fail)
		if s.Do == fail {
			s.For = max(s.For, 5*time.Second) // long enough for events to arrive
		}
	case 6, 7:
		s.Do, s.Member = faketest.Pick(r, join, join, join, leave, leave), r.IntN(len(h.Members))
	case 8:
		s.Do = faketest.Pick(r, evict, evict, crash)
	default:
		s.Do = faketest.Pick(r, newLeaders, newCoordinators, compact, compact, retention, rewind, grow, openTransaction, openTransaction)
		switch {
		case s.Do != rewind:
		case h.Service == transform:
			s.Do = compact // a transform has no state from which to detect a rewind
		case s.Times%2 == 0:
			s.Do = deleteOffsets
		}
	}
	return s
}
