package diagnose

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const modelProducer = 7

// cluster models one transactional ID: its coordinator, whose clock jumps and which skips markers at
// random, and a producer that follows this library's rules but never checks for hanging transactions.
type cluster struct {
	rng      *rand.Rand
	version  int16 // the cluster's transaction.version
	bumps    bool  // the producer uses version 2
	epoch    int16
	log      []kmsg.TxnMetadataValue
	open     map[string]*modelRecords // by topic
	outcomes map[[2]any]outcomes      // of all transactions, by epoch and topic
}

type modelRecords struct {
	OpenRecords
	truth outcomes // of the transactions that wrote them
}

func (c *cluster) append(state kmsg.TransactionState, version int16, topics ...string) {
	v := kmsg.TxnMetadataValue{ProducerID: modelProducer, ProducerEpoch: c.epoch, State: state, ClientTransactionVersion: version,
		StartTimestamp: c.rng.Int64N(1000), LastUpdateTimestamp: c.rng.Int64N(1000)}
	for _, topic := range topics {
		v.Topics = append(v.Topics, kmsg.TxnMetadataValueTopic{Topic: topic, Partitions: []int32{0}})
	}
	c.log = append(c.log, v)
}

func (c *cluster) initProducer() {
	c.epoch++
	c.bumps = c.version == 2 && c.rng.IntN(4) > 0 // an older client may remain after an upgrade
	c.append(kmsg.TransactionStateEmpty, 0)
}

func (c *cluster) transact() {
	outcome, rejected := committed, false
	if c.rng.IntN(3) == 0 {
		outcome, rejected = aborted, c.rng.IntN(3) == 0
	}
	version := int16(0)
	if c.bumps {
		version = 2
	}
	topics := []string{OffsetsTopic}
	c.append(kmsg.TransactionStateOngoing, version, topics...)
	for _, topic := range []string{"state", "out"} {
		if !rejected && c.rng.IntN(2) == 0 {
			topics = append(topics, topic)
			c.append(kmsg.TransactionStateOngoing, version*int16(c.rng.IntN(2)), topics...)
		}
	}
	for _, topic := range topics {
		c.outcomes[[2]any{c.epoch, topic}] |= outcome
		if !rejected && (outcome == committed || c.rng.IntN(2) == 0) {
			if c.open[topic] == nil {
				c.open[topic] = &modelRecords{Partition: Partition{topic, 0}, producer: modelProducer, firstEpoch: c.epoch}
			}
			c.open[topic].epoch = c.epoch
			c.open[topic].truth |= outcome
		}
		if c.rng.IntN(2) == 0 { // the marker arrives
			delete(c.open, topic)
		}
	}
	fenced := outcome == aborted && !rejected && c.rng.IntN(4) > 0
	if fenced {
		version = c.version
	}
	if fenced || c.bumps {
		c.epoch++
	}
	prepare, complete := kmsg.TransactionStatePrepareCommit, kmsg.TransactionStateCompleteCommit
	if outcome == aborted {
		prepare, complete = kmsg.TransactionStatePrepareAbort, kmsg.TransactionStateCompleteAbort
	}
	c.append(prepare, version, topics...)
	c.append(complete, version)
	if outcome == aborted && !rejected || c.rng.IntN(8) == 0 {
		c.initProducer()
	}
}

// read returns the history of the entries that compaction has kept.
func (c *cluster) read(open []OpenRecords, removed func(i int) bool) *history {
	h := newHistory(open)
	for i := range c.log {
		if i < len(c.log)-1 && removed(i) {
			h.addGap()
		} else {
			h.add(&c.log[i])
		}
	}
	return h
}

// No outcome is wrong, whatever the clocks say and whichever entries are gone. With the whole log, an
// outcome is known if all transactions of the open records' epoch and partition ended alike.
func TestOutcomeMatchesModel(t *testing.T) {
	knownDespiteCompaction := make(map[[2]any]int)
	for seed := range uint64(20000) {
		rng := rand.New(rand.NewPCG(seed, 0))
		c := &cluster{rng: rng, version: int16(seed % 2 * 2), epoch: -1, open: make(map[string]*modelRecords), outcomes: make(map[[2]any]outcomes)}
		c.initProducer()
		for range 1 + rng.IntN(6) {
			c.transact()
		}
		var open []OpenRecords
		for _, topic := range []string{OffsetsTopic, "state", "out"} {
			if records := c.open[topic]; records != nil {
				open = append(open, records.OpenRecords)
			}
		}
		if len(open) == 0 {
			continue
		}
		cleaned := rng.IntN(len(c.log))
		whole := c.read(open, func(int) bool { return false })
		compacted := c.read(open, func(i int) bool { return i < cleaned })
		readDuringCompaction := c.read(open, func(int) bool { return rng.IntN(4) == 0 })
		for _, p := range open {
			want := map[outcomes]Outcome{committed: Commit, aborted: Abort, committed | aborted: Unknown}[c.open[p.Topic].truth]
			for i, h := range []*history{whole, compacted, readDuringCompaction} {
				got, _ := h.outcome(p)
				provable := h == whole && p.firstEpoch == p.epoch && c.outcomes[[2]any{p.epoch, p.Topic}] != committed|aborted
				if got != want && (got != Unknown || provable) {
					t.Fatalf("seed %d, reading %d, %v: got %s, want %s", seed, i, p.Partition, got, want)
				}
				if h == compacted && !slices.ContainsFunc(c.log[cleaned:], func(v kmsg.TxnMetadataValue) bool { return v.State == kmsg.TransactionStateEmpty }) {
					knownDespiteCompaction[[2]any{c.version, got}]++
				}
			}
		}
	}
	require.NotZero(t, knownDespiteCompaction[[2]any{int16(0), Commit}])
	require.NotZero(t, knownDespiteCompaction[[2]any{int16(2), Commit}])
}

func TestVersion2NeedsOnlyTheEntriesOfOneTransaction(t *testing.T) {
	part := OpenRecords{Partition: Partition{"state", 0}, producer: modelProducer, firstEpoch: 4, epoch: 4}
	entry := func(state kmsg.TransactionState, epoch int16) kmsg.TxnMetadataValue {
		return kmsg.TxnMetadataValue{ProducerID: modelProducer, ProducerEpoch: epoch, State: state, ClientTransactionVersion: 2,
			Topics: []kmsg.TxnMetadataValueTopic{{Topic: "state", Partitions: []int32{0}}}}
	}
	for want, log := range map[Outcome][]kmsg.TxnMetadataValue{
		Commit:  {entry(kmsg.TransactionStateCompleteCommit, 5)},
		Abort:   {entry(kmsg.TransactionStateOngoing, 4), entry(kmsg.TransactionStatePrepareAbort, 5)},
		Unknown: {entry(kmsg.TransactionStatePrepareAbort, 5)}, // the coordinator may have fenced an older client
	} {
		h := newHistory([]OpenRecords{part})
		for i := range log {
			h.add(&log[i])
		}
		h.addGap()
		got, _ := h.outcome(part)
		require.Equal(t, want, got)
	}
}

func TestAssumedOutcomeMayDifferIfTheLogShowsAnAbortToo(t *testing.T) {
	open, err := Transaction{Open: []OpenRecords{{Outcome: Unknown, mayBeAborted: true}, {Outcome: Commit}}}.withOutcomes(Abort)
	require.NoError(t, err)
	require.Equal(t, []Outcome{Abort, Commit}, []Outcome{open[0].Outcome, open[1].Outcome})
}

func TestAssumedOutcomeCannotSplitTransaction(t *testing.T) {
	txn := Transaction{Open: []OpenRecords{{Outcome: Unknown}, {Outcome: Commit}}}
	_, err := txn.withOutcomes(Unknown)
	require.ErrorIs(t, err, ErrUnknownOutcome)
	_, err = txn.withOutcomes(Abort)
	require.ErrorContains(t, err, "cannot abort")
	open, err := txn.withOutcomes(Commit)
	require.NoError(t, err)
	require.Equal(t, []OpenRecords{{Outcome: Commit}, {Outcome: Commit}}, open)
}

func TestKeyHashMatchesJava(t *testing.T) {
	for key, want := range map[string]int32{"hello": 99162322, "Hello World": 862545276, "polygenelubricants": 0, "😀": 1772899} {
		require.Equal(t, want, keyHash(key), key)
	}
}
