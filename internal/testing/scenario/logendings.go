package scenario

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// These scenarios recover every kind of snapshot log ending, in every state of a transaction on that log.
// Each cell of the table is one snapshot partition:
//
//	            none  previous owner's  commits  aborts  never ends  hangs
//	ending 1     .           .             .        .        .         .
//	ending 2     .           .             .        .        .         .
//
// Each row is a scenario. Its log is written in steps, and one step opens the column's transaction below
// the ending, so that later records are blocked. A member with the default stall timeout recovers all
// cells at once, while the transactions that end are committed or aborted. A member with a short stall
// timeout then recovers the cells whose transaction never ends.
//
// A hanging transaction needs specially configured brokers, so HangingEndings tests that column
// separately.
var logEndingScenarios = append(everyEnding(),
	Scenario{Name: "DiagnoseDescribesAnOpenTransaction", Run: diagnoseOpenTransaction, Partitions: 3},
	Scenario{Name: "RecoveryOfEveryCompressionInOneLog", Run: everyCompression, RealTime: true})

// logEndings are the rows. delivers lists the records that a recovery delivers, in order, and held marks
// the position of the column's transaction among them.
var logEndings = []logEnding{
	{name: "ARecord",
		steps:    []logStep{put("a=1"), hold, put("b=1")},
		delivers: []string{"a=1", held, "b=1"}},
	{name: "ACommitMarker",
		steps:    []logStep{put("a=1"), hold, transaction(kgo.TryCommit, "b=1", "c=1")},
		delivers: []string{"a=1", held, "b=1", "c=1"}},
	{name: "AnAbortMarker",
		steps:    []logStep{put("a=1"), hold, transaction(kgo.TryAbort, "a=2", "b=2")},
		delivers: []string{"a=1", held}},
	{name: "ACommittedRecordAfterAbortedOnes",
		steps:    []logStep{transaction(kgo.TryAbort, "a=2"), hold, transaction(kgo.TryAbort, "b=2"), transaction(kgo.TryCommit, "a=1")},
		delivers: []string{held, "a=1"}},
	{name: "OnlyAbortedTransactions",
		steps:    []logStep{transaction(kgo.TryAbort, "a=2"), hold, transaction(kgo.TryAbort, "b=2"), transaction(kgo.TryAbort, "c=2")},
		delivers: []string{held}},
	{name: "OnlyControlBatches",
		steps:    []logStep{transaction(kgo.TryCommit, "a=1"), transaction(kgo.TryAbort, "a=2"), transaction(kgo.TryCommit, "b=1"), trim(1), hold},
		delivers: []string{held}},
	{name: "AnEmptyLog",
		steps:    []logStep{hold},
		delivers: []string{held}},
	{name: "AFullyDeletedLog",
		steps:    []logStep{put("a=1", "b=1"), transaction(kgo.TryCommit, "c=1"), trim(0), hold},
		delivers: []string{held}},
	// Compaction never removes a log's last batch, so a batch always follows the gap. kfake does not
	// compact by itself; package blackbox tests that case.
	{name: "ACompactionGap",
		cleaned:  true,
		steps:    []logStep{hold},
		delivers: []string{"a=1", "b=1", held}},
	// The recovery is blocked by a transaction, and DeleteRecords then removes that transaction.
	{name: "APrefixDeletedDuringRecovery",
		steps:    []logStep{put("a=1"), block, put("b=1"), hold, put("c=1")},
		before:   []string{"a=1"},
		during:   deleteBlockingPrefix,
		delivers: []string{held, "c=1"}},
	{name: "ATruncationBelowTheTarget",
		testedElsewhere: "a single broker loses no acknowledged records; package blackbox simulates truncation, and package integration causes it with an unclean leader election"},
}

// transactionStates are the columns.
var transactionStates = []transactionState{
	{name: "none"},
	{name: "open by the previous owner, with the transactional ID that the takeover fences", previousOwner: true},
	{name: "open by another producer, and commits while the recovery waits", foreign: true, ends: true, commits: kgo.TryCommit},
	{name: "open by another producer, and aborts while the recovery waits", foreign: true, ends: true, commits: kgo.TryAbort},
	{name: "open by another producer, and never ends", foreign: true, stalls: persistence.TransactionOpen},
}

var hangs = transactionState{name: "hangs", stalls: persistence.TransactionHanging}

type logEnding struct {
	name     string
	steps    []logStep
	delivers []string
	cleaned  bool // the log is compacted before the steps run, so only the newest record of each key is compared
	// during, if set, makes the recovery restart once it has delivered the records in before.
	before          []string
	during          func(c *endingCell)
	testedElsewhere string // if set, why this package cannot test the ending, and which tests do
}

type transactionState struct {
	name          string
	previousOwner bool
	foreign       bool
	ends          bool
	commits       kgo.TransactionEndTry
	stalls        persistence.Condition // the diagnosis if the recovery stalls permanently; ConditionUnknown if it completes
}

// endingCell is one partition, with one log ending and one transaction state.
type endingCell struct {
	logEnding
	transactionState
	*Env
	partition int32
	hang      func(partition int32) // writes a record of a hanging transaction

	holder  *kgo.Client // producer of the column's transaction
	at      int64       // first offset of the column's transaction
	blocker *kgo.Client // producer of an earlier transaction, which stays open until during runs
	target  int64       // high watermark after all steps
}

// held is the record that the column's transaction writes.
const held = "held=1"

// logStep writes to the cell's log.
type logStep func(c *endingCell)

// put writes each record in a batch of its own.
func put(records ...string) logStep {
	return func(c *endingCell) {
		for _, r := range records {
			c.write(c.Admin, r)
		}
	}
}

// transaction writes records in a transaction, and commits or aborts it.
func transaction(how kgo.TransactionEndTry, records ...string) logStep {
	return func(c *endingCell) {
		f := c.Foreign(fmt.Sprintf("laid%d-%d", c.partition, c.end())).Client
		c.begin(f, records...)
		c.finish(f, how, c.partition)
	}
}

// hold opens the column's transaction.
func hold(c *endingCell) {
	c.at = c.end()
	switch {
	case c.previousOwner:
		c.holder = c.Client(kgo.TransactionalID(fmt.Sprintf("%s-snapshot-%d", c.Prefix, c.partition)), kgo.TransactionTimeout(5*time.Minute),
			kgo.RecordPartitioner(kgo.ManualPartitioner()))
	case c.foreign:
		c.holder = c.Foreign(fmt.Sprint("holds", c.partition)).Client
	case c.stalls == persistence.TransactionHanging:
		c.hang(c.partition)
		return
	default:
		return
	}
	c.begin(c.holder, held)
}

// block opens a transaction that blocks the recovery before it reaches the column's transaction.
func block(c *endingCell) {
	c.blocker = c.Foreign(fmt.Sprint("bars", c.partition)).Client
	c.begin(c.blocker, "barred=1")
}

// trim deletes everything but the last few offsets.
func trim(but int64) logStep {
	return func(c *endingCell) { c.DeleteRecords(c.State, c.partition, c.end()-but) }
}

// deleteBlockingPrefix deletes the records that the recovery has read, and the transaction that blocks it.
func deleteBlockingPrefix(c *endingCell) {
	c.DeleteRecords(c.State, c.partition, c.at)
	c.finish(c.blocker, kgo.TryAbort, c.partition)
}

func (c *endingCell) begin(cl *kgo.Client, records ...string) {
	c.Helper()
	require.NoError(c, cl.BeginTransaction())
	c.write(cl, records...)
}

func (c *endingCell) write(cl *kgo.Client, records ...string) {
	c.Helper()
	var pairs []string
	for _, r := range records {
		key, value, _ := strings.Cut(r, "=")
		pairs = append(pairs, key, value)
	}
	require.NoError(c, cl.ProduceSync(c.Ctx, c.Records(c.partition, pairs...)...).FirstErr())
}

// finish ends a transaction, and waits until its marker is in each partition. No other producer may write
// to them meanwhile. Unlike Foreign.End, it lets other transactions stay open.
func (w *Env) finish(cl *kgo.Client, how kgo.TransactionEndTry, partitions ...int32) {
	w.Helper()
	var before []int64
	for _, id := range partitions {
		before = append(before, w.End(w.State, id))
	}
	cl.PurgeTopicsFromProducing("") // kgo may not have registered the topic yet, and would then send no EndTxn
	require.NoError(w, cl.EndTransaction(w.Ctx, how))
	for i, id := range partitions {
		w.Eventually("the transaction's marker is written", func() bool { return w.End(w.State, id) > before[i] })
	}
}

// ownOnce runs a member that commits one event in each partition, without a snapshot. Later takeovers find
// those commits, and leave the reading to Recover.
func (w *Env) ownOnce() {
	w.Helper()
	for id := range w.Partitions {
		w.Produce(id, "event")
	}
	m := w.Start(false)
	for _, o := range m.OwnAll(int(w.Partitions)) {
		require.NoError(w, o.Advance(o.Events(w, 1)[0]))
	}
	require.NoError(w, m.Stop())
}

func (c *endingCell) end() int64 { return c.End(c.State, c.partition) }

// stuck reports whether the cell's recovery can never complete.
func (c *endingCell) stuck() bool { return c.stalls != persistence.ConditionUnknown }

// below returns the records before the column's transaction.
func (c *endingCell) below() []string {
	return c.delivers[:slices.Index(c.delivers, held)]
}

// want returns the records that a recovery delivers before it completes or stalls.
func (c *endingCell) want() []string {
	var want []string
	for _, r := range c.delivers {
		switch {
		case r != held:
			want = append(want, r)
		case c.stuck():
			return want
		case c.ends && c.commits == kgo.TryCommit:
			want = append(want, r)
		}
	}
	return want
}

// finalTargets returns the offsets at which a successful recovery may end.
func (c *endingCell) finalTargets() []int64 {
	afterMarker := c.target + 1
	switch {
	case c.during != nil: // the blocking transaction may have ended before the second takeover
		return []int64{c.target, afterMarker, afterMarker + 1}
	case c.previousOwner:
		return []int64{afterMarker} // the takeover has waited for the abort marker
	case c.cleaned && c.ends:
		// The cleaner runs during the recovery. A gap that is read after the transaction's end raises the target
		// to the last stable offset.
		return []int64{c.target, afterMarker}
	default:
		return []int64{c.target}
	}
}

func everyEnding() (all []Scenario) {
	for _, e := range logEndings {
		if e.testedElsewhere != "" {
			continue
		}
		all = append(all, Scenario{Name: "RecoveryOfEachLogEndingAndTransactionState/" + e.name, Partitions: int32(len(transactionStates)), Cleaner: e.cleaned, AnyTransactionVersion: true,
			Run: func(w *Env) {
				if e.cleaned {
					w.useCompactedState()
				}
				var cells []*endingCell
				for i, s := range transactionStates {
					cells = append(cells, &endingCell{logEnding: e, transactionState: s, Env: w, partition: int32(i)})
				}
				w.recoverCells(cells)
			}})
	}
	return all
}

// HangingEndings tests the table's column for a hanging transaction. The Env needs HangingPartitions
// partitions. hang must write the record "held"="1" to a snapshot partition in a hanging transaction.
// After the test has run the command from the diagnosis, the next recovery must complete.
func HangingEndings(w *Env, hang func(partition int32)) {
	var cells []*endingCell
	for i, e := range endingsOfHanging() {
		cells = append(cells, &endingCell{logEnding: e, transactionState: hangs, Env: w, partition: int32(i), hang: hang})
	}
	for _, c := range w.recoverCells(cells) {
		d := c.err.Diagnosis
		require.True(w, d.Transactions[0].Hanging, c)
		require.Equal(w, []string{fmt.Sprintf(abortCommand, strings.Join(w.Brokers, ","), w.State, c.cell.partition, c.cell.at)}, d.Commands)
		w.runAbort(d.Commands[0])
	}
	w.Settle()
	for _, c := range cells {
		c.stalls = persistence.ConditionUnknown // the aborted record is not delivered
	}
	m := w.startRecoverer(cells)
	for _, c := range cells {
		m.done(c)
	}
	require.NoError(w, m.Stop())
}

const abortCommand = "kafka-transactions.sh --bootstrap-server %s abort --topic %s --partition %d --start-offset %d"

// runAbort does what kafka-transactions.sh does for the command: it finds the transaction that starts at
// the offset, and writes an abort marker.
func (w *Env) runAbort(command string) {
	w.Helper()
	var brokers, topic string
	var partition int32
	var start int64
	_, err := fmt.Sscanf(command, abortCommand, &brokers, &topic, &partition, &start)
	require.NoError(w, err)
	adm := kadm.NewClient(w.Admin)
	at := make(kadm.TopicsSet)
	at.Add(topic, partition)
	described, err := adm.DescribeProducers(w.Ctx, at)
	require.NoError(w, err)
	producers := described[topic].Partitions[partition].ActiveProducers.Sorted()
	i := slices.IndexFunc(producers, func(p kadm.DescribedProducer) bool { return p.CurrentTxnStartOffset == start })
	require.GreaterOrEqual(w, i, 0, "%s: no transaction starts at that offset: %v", command, producers)
	p := producers[i]
	rs, err := adm.WriteTxnMarkers(w.Ctx, kadm.TxnMarkers{ProducerID: p.ProducerID, ProducerEpoch: p.ProducerEpoch,
		CoordinatorEpoch: max(p.CoordinatorEpoch, 0), Topics: at})
	require.NoError(w, err)
	require.NoError(w, rs[p.ProducerID].Topics[topic].Partitions[partition].Err)
}

// HangingPartitions returns the partition count that HangingEndings needs.
func HangingPartitions() int32 { return int32(len(endingsOfHanging())) }

// endingsOfHanging returns the endings that can share a topic. It omits the one that needs immediate
// compaction.
func endingsOfHanging() []logEnding {
	return slices.DeleteFunc(slices.Clone(logEndings), func(e logEnding) bool { return e.testedElsewhere != "" || e.cleaned })
}

// useCompactedState switches to a new snapshot topic, and waits until compaction has removed records from
// every partition. The state of each is "a"="1" and "b"="1".
func (w *Env) useCompactedState() {
	w.State += "-cleaned"
	w.CreateTopic(w.State, w.Partitions, map[string]string{"cleanup.policy": "compact", "segment.ms": "200", "segment.bytes": "1048576",
		"min.cleanable.dirty.ratio": "0.0", "delete.retention.ms": "0", "min.compaction.lag.ms": "0", "max.compaction.lag.ms": "500"})
	written := 0
	w.Eventually("the cleaner has removed records from every partition", func() bool {
		written += 2
		for id := range w.Partitions {
			require.NoError(w, w.Admin.ProduceSync(w.Ctx, w.Records(id, "a", "1", "b", "1")...).FirstErr())
		}
		for id := range w.Partitions {
			if len(w.Read(w.State, id)) == written {
				time.Sleep(100 * time.Millisecond) // only a later write rolls the segment, and only rolled segments are compacted
				return false
			}
		}
		return true
	})
}

// recoverCells writes the cells' logs and recovers them. It returns the cells whose recovery stalled.
func (w *Env) recoverCells(cells []*endingCell) []stalledCell {
	w.Helper()
	w.ownOnce()
	for _, c := range cells {
		for _, step := range c.steps {
			step(c)
		}
		c.target = c.end()
	}

	member := w.startRecoverer(cells)
	for _, c := range cells {
		if c.during != nil {
			member.awaitDelivered(c, c.before)
			c.during(c)
			w.Eventually(fmt.Sprintf("%s: the recovery calls forget", c), func() bool { return member.forgetCalls(c) == 1 })
		}
		if c.ends {
			member.requireBlocked(c)
			c.finish(c.holder, c.commits, c.partition)
		}
		if c.stuck() {
			continue
		}
		got := member.done(c)
		require.Contains(w, c.finalTargets(), got.Target, c)
		require.Zero(w, got.Restarts, c)
	}
	stuck := slices.DeleteFunc(slices.Clone(cells), func(c *endingCell) bool { return !c.stuck() })
	for _, c := range stuck {
		member.requireBlocked(c)
	}
	require.NoError(w, member.Stop())

	// The timeout also applies to takeovers, which can be slow on a busy machine.
	shortTimeout := w.startRecoverer(stuck, persistence.RecoveryStallTimeout(5*time.Second))
	var stalled []stalledCell
	for _, c := range stuck {
		stalled = append(stalled, stalledCell{c, shortTimeout.stalled(c)})
	}
	require.NoError(w, shortTimeout.Stop())

	diagnoses, err := diagnose.Topic(w.Ctx, w.Admin, w.State)
	require.NoError(w, err)
	for _, c := range cells {
		want := persistence.Readable
		if c.stuck() {
			want = c.stalls
		}
		require.Equal(w, want, diagnoses[c.partition].Condition, "%s: %v", c, diagnoses[c.partition])
	}
	return stalled
}

type stalledCell struct {
	cell *endingCell
	err  *persistence.RecoveryStalledError
}

func (c *endingCell) String() string {
	return fmt.Sprintf("partition %d: log ending %s, transaction state %q", c.partition, c.logEnding.name, c.transactionState.name)
}

// cellRecoverer is a member that recovers cells and records the delivered snapshots.
type cellRecoverer struct {
	*kit.Member
	w     *Env
	ended map[int32]chan recoveryResult
	mu    struct {
		sync.Mutex
		begun   map[int32]bool
		got     map[int32][]string // snapshots delivered since the last call of forget
		forgets map[int32]int
	}
}

// recoveryResult holds the results of Recover.
type recoveryResult struct {
	persistence.RecoveryInfo
	err error
}

func (w *Env) startRecoverer(cells []*endingCell, opts ...persistence.Option) *cellRecoverer {
	w.Helper()
	d := &cellRecoverer{w: w, ended: make(map[int32]chan recoveryResult)}
	d.mu.begun, d.mu.got, d.mu.forgets = make(map[int32]bool), make(map[int32][]string), make(map[int32]int)
	for _, c := range cells {
		d.ended[c.partition] = make(chan recoveryResult, 1)
		if c.during != nil {
			opts = append(opts, persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Accept))
		}
	}
	d.Member = w.Handle(d.handle, nil, append(opts, persistence.RecoveryConcurrency(int(w.Partitions)), persistence.WithTrace(persistence.Trace{
		RecoveryStarted: func(i persistence.RecoveryInfo) {
			d.mu.Lock()
			defer d.mu.Unlock()
			d.mu.begun[i.Partition] = true
		},
	}))...)
	return d
}

func (d *cellRecoverer) handle(ctx context.Context, p *persistence.Partition) error {
	if ended, ok := d.ended[p.ID()]; ok {
		got, err := p.Recover(ctx, func(s persistence.Snapshot) error {
			d.mu.Lock()
			defer d.mu.Unlock()
			d.mu.got[p.ID()] = append(d.mu.got[p.ID()], fmt.Sprintf("%s=%s", s.Key, s.Value))
			return nil
		}, func() {
			d.mu.Lock()
			defer d.mu.Unlock()
			d.mu.got[p.ID()] = nil
			d.mu.forgets[p.ID()]++
		})
		if errors.Is(err, persistence.ErrLost) && got.Restarts > 0 { // the next takeover accepts the deletion
			d.mu.Lock()
			defer d.mu.Unlock()
			d.mu.got[p.ID()] = nil
			return err
		}
		ended <- recoveryResult{got, err}
	}
	for {
		if _, err := p.Poll(ctx); err != nil {
			return err
		}
	}
}

func (d *cellRecoverer) delivered(c *endingCell) []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	got := slices.Clone(d.mu.got[c.partition])
	if c.cleaned { // the cleaner may not have removed all older records yet
		slices.Sort(got)
		got = slices.Compact(got)
	}
	return got
}

func (d *cellRecoverer) forgetCalls(c *endingCell) int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.mu.forgets[c.partition]
}

// awaitDelivered waits until a recovery has started and has delivered exactly these records.
func (d *cellRecoverer) awaitDelivered(c *endingCell, records []string) {
	d.w.Helper()
	d.w.Eventually(fmt.Sprintf("%s: recovered as far as %v", c, records), func() bool {
		d.mu.Lock()
		begun := d.mu.begun[c.partition]
		d.mu.Unlock()
		return begun && slices.Equal(records, d.delivered(c))
	})
}

// requireBlocked checks that a recovery reaches the column's transaction and does not pass it.
func (d *cellRecoverer) requireBlocked(c *endingCell) {
	d.w.Helper()
	d.awaitDelivered(c, c.below())
	select {
	case got := <-d.ended[c.partition]:
		d.w.Fatalf("%s: the recovery ended before the transaction: %+v", c, got)
	default:
	}
}

// done waits for a recovery that succeeds, and checks what it delivered.
func (d *cellRecoverer) done(c *endingCell) persistence.RecoveryInfo {
	d.w.Helper()
	got := kit.Await(d.w, d.ended[c.partition])
	require.NoError(d.w, got.err, c)
	require.Equal(d.w, c.want(), d.delivered(c), c)
	return got.RecoveryInfo
}

// stalled waits for a recovery that stalls at the first offset of the column's transaction.
func (d *cellRecoverer) stalled(c *endingCell) *persistence.RecoveryStalledError {
	d.w.Helper()
	got := kit.Await(d.w, d.ended[c.partition])
	var stalled *persistence.RecoveryStalledError
	require.ErrorAs(d.w, got.err, &stalled, c)
	require.Equal(d.w, c.want(), d.delivered(c), c)
	require.Equal(d.w, c.at, stalled.Position, c)
	require.Equal(d.w, c.at, stalled.Diagnosis.LastStableOffset, c)
	require.Equal(d.w, stalled.Diagnosis.HighWatermark, stalled.Target, c)
	require.Equal(d.w, c.stalls, stalled.Diagnosis.Condition, "%s: %v", c, stalled)
	require.Len(d.w, stalled.Diagnosis.Transactions, 1, c)
	require.Equal(d.w, c.at, stalled.Diagnosis.Transactions[0].StartOffset, c)
	return stalled
}

// The diagnosis of an open transaction agrees with its producer, its coordinator and the clock. A second
// transaction follows the first, and one partition is readable.
func diagnoseOpenTransaction(w *Env) {
	began := time.Now()
	first, second := w.Foreign("first"), w.Foreign("second")
	first.BeginOn(0, 2)
	second.BeginOn(0)
	w.Put("upper", "1")

	all, err := diagnose.Topic(w.Ctx, w.Admin, w.State)
	require.NoError(w, err)
	require.Len(w, all, 3)
	coordinators := kadm.NewClient(w.Admin).FindTxnCoordinators(w.Ctx, first.ID, second.ID)
	require.NoError(w, coordinators.Error())
	leader := func(partition int32) int32 {
		topics, err := kadm.NewClient(w.Admin).ListTopics(w.Ctx, w.State)
		require.NoError(w, err)
		return topics[w.State].Partitions[partition].Leader
	}
	for id, open := range [][]*kit.Foreign{{first, second}, nil, {first}} {
		d := all[id]
		require.Equal(w, w.State, d.Topic)
		require.EqualValues(w, id, d.Partition)
		require.Equal(w, leader(int32(id)), d.Leader)
		require.EqualValues(w, 0, d.LogStart)
		require.EqualValues(w, 0, d.LastStableOffset)
		require.Equal(w, w.End(w.State, int32(id)), d.HighWatermark)
		require.Equal(w, d.HighWatermark, d.Target)
		require.EqualValues(w, -1, d.LostFrom)
		require.Empty(w, d.Notes)
		require.Len(w, d.Transactions, len(open))
		if len(open) == 0 {
			require.Equal(w, persistence.Readable, d.Condition)
			continue
		}
		require.Equal(w, persistence.TransactionOpen, d.Condition)
		for i, f := range open {
			t := d.Transactions[i]
			producer, epoch, err := f.ProducerID(w.Ctx)
			require.NoError(w, err)
			require.Equal(w, producer, t.ProducerID)
			require.Equal(w, epoch, t.ProducerEpoch)
			require.EqualValues(w, i, t.StartOffset)
			require.Equal(w, f.ID, t.TransactionalID)
			require.Equal(w, coordinators[f.ID].NodeID, t.Coordinator)
			require.Equal(w, "Ongoing", t.State)
			require.False(w, t.Hanging)
			for _, at := range []time.Time{t.Started, t.LastWritten} {
				require.WithinRange(w, at, began.Add(-time.Second), time.Now().Add(time.Second))
			}
			require.Equal(w, 5*time.Minute, t.Timeout)
			require.Equal(w, t.Started.Add(5*time.Minute), t.Expires())
		}
		require.Contains(w, d.Finding, first.ID)
		require.Equal(w, []string{fmt.Sprintf("kafka-transactions.sh --bootstrap-server %s forceTerminateTransaction --transactionalId %s",
			strings.Join(w.Brokers, ","), first.ID)}, d.Commands)
	}
	some, err := diagnose.Topic(w.Ctx, w.Admin, w.State, 2, 1)
	require.NoError(w, err)
	require.Equal(w, []int32{2, 1}, []int32{some[0].Partition, some[1].Partition})

	w.finish(first.Client, kgo.TryCommit, 0, 2)
	some, err = diagnose.Topic(w.Ctx, w.Admin, w.State)
	require.NoError(w, err)
	require.Equal(w, persistence.Readable, some[2].Condition)
	require.Equal(w, second.ID, some[0].Transactions[0].TransactionalID)
	second.End(kgo.TryAbort)

	_, err = diagnose.Topic(w.Ctx, w.Admin, w.State, 1, 3)
	require.EqualError(w, err, fmt.Sprintf("diagnosing topic %s: it has no partition 3, only 0 to 2", w.State))
	_, err = diagnose.Topic(w.Ctx, w.Admin, w.State+"-missing")
	require.ErrorIs(w, err, kerr.UnknownTopicOrPartition)
}

// One log has committed and aborted batches of every compression type, with several records in each.
func everyCompression(w *Env) {
	w.ownOnce()
	codecs := []kgo.CompressionCodec{kgo.NoCompression(), kgo.GzipCompression(), kgo.SnappyCompression(), kgo.Lz4Compression(), kgo.ZstdCompression()}
	var committed []*kgo.Client
	var aborted []*kit.Foreign
	for i, codec := range codecs {
		opts := []kgo.Opt{kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(codec), kgo.ProducerLinger(10 * time.Millisecond)}
		committed = append(committed, w.Client(opts...))
		aborted = append(aborted, w.Foreign(fmt.Sprint("aborts-", i), opts...))
	}
	var want []string
	for round := range 3 {
		for i := range codecs {
			var rs, lost []*kgo.Record
			for n := range 20 {
				value := fmt.Sprintf("%d-%d-%d-%s", round, i, n, strings.Repeat("x", 500))
				rs = append(rs, &kgo.Record{Topic: w.State, Key: fmt.Append(nil, n), Value: []byte(value)})
				lost = append(lost, &kgo.Record{Topic: w.State, Key: fmt.Append(nil, n), Value: []byte("aborted " + value)})
				want = append(want, value)
			}
			require.NoError(w, aborted[i].BeginTransaction())
			require.NoError(w, aborted[i].ProduceSync(w.Ctx, lost...).FirstErr())
			require.NoError(w, committed[i].ProduceSync(w.Ctx, rs...).FirstErr())
			aborted[i].End(kgo.TryAbort)
		}
	}
	compressions := make(map[uint8]int)
	for _, r := range w.Read(w.State, 0) {
		compressions[r.Attrs.CompressionType()]++
	}
	require.Equal(w, map[uint8]int{0: 60, 1: 60, 2: 60, 3: 60, 4: 60}, compressions, "records by compression type")

	var got []string
	m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
		if _, err := p.Recover(ctx, func(s persistence.Snapshot) error { got = append(got, string(s.Value)); return nil }, func() { got = nil }); err != nil {
			return err
		}
		return kit.ErrDone
	}, nil)
	require.ErrorIs(w, m.Wait(), kit.ErrDone)
	require.Equal(w, want, got)
}
