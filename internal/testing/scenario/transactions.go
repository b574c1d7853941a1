package scenario

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// transactionScenarios test that a batch becomes visible exactly once or not at all.
var transactionScenarios = append([]Scenario{
	{Name: "TwoServicesWithOnePrefixReportAProducerConflict", Run: twoServices, RealTime: true},
	{Name: "AProducerFencedFromOutsideIsReplaced", Run: fencedFromOutside},
	{Name: "AWriteSucceedsAfterATransactionTimeout", Run: heldPastTimeout},
	{Name: "ABatchIsNeverCommittedInPart", Run: batchInPart, Partitions: 4},
	{Name: "AnAdvanceWithNothingToWriteIsCommitted", Run: advanceOnly},
	{Name: "OnlyTheCallerOfATooLargeRecordFails", Run: tooLarge},
	{Name: "OnlyTheCallerFailsIfTheBrokerRejectsARecordAsTooLarge", Run: tooLargeForBroker},
	{Name: "AWriteCanceledWhileQueuedIsNotCommitted", Run: canceledWhileQueued},
	{Name: "CloseFlushesThenCommitsThenLeaves", Run: closeInOrder},
	{Name: "CloseWithACanceledContextListsUnflushedWork", Run: closeWithCanceledContext},
	{Name: "AWriteCommitsOnceDespiteAnyLostRequestOrResponse", Run: lostReplies},
	{Name: "ATakeoverSurvivesAnyLostResponse", Run: lostInTakeover(kit.LoseReply), Docker: true},
	{Name: "ATakeoverSurvivesAnyLostRequest", Run: lostInTakeover(kit.LoseRequest), Docker: true},
	{Name: "ADelayedEndTxnEndsAPlainProducersNextTransactionBelowVersion2", Run: lateEndTxn},
	{Name: "ADelayedRequestDoesNotAffectALaterTransaction", Run: lateRequests},
	{Name: "ADelayedRequestDoesNotAffectALaterSharedTransaction", Run: lateShared},
	{Name: "ADelayedOffsetCommitDoesNotRewindTheOffset", Run: lateOffsetCommit},
	{Name: "AWriteCommitsOnceDespiteADelayedInitProducerID", Run: lateInit},
	{Name: "OutputsAreVisibleIfTheBatchCommitted", Run: outputs},
	{Name: "AllConcurrentWritesAreStored", Run: concurrentWrites},
}, lostEndTxnScenarios()...)

// outputTopic creates an output topic.
func (w *Env) outputTopic(partitions int32, configs map[string]string) string {
	w.Helper()
	topic := w.Input + "-out"
	w.CreateTopic(topic, partitions, configs)
	return topic
}

// incompressible returns n random bytes.
func incompressible(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.Read(b)
	return b
}

// Two services with different groups and the same prefix keep fencing each other's producers, and each has
// a valid generation in its own group. One of them must stop with ErrProducerConflict.
func twoServices(w *Env) {
	second := Env{w.Copy()}
	second.Group += "-second"
	write := func(ctx context.Context, p *persistence.Partition) error {
		for n := 0; ; n++ {
			if err := p.Write(ctx, snapshot("k", fmt.Sprint(n), 0)); err != nil {
				return err
			}
			select {
			case <-p.Revoked():
				return persistence.ErrRevoked
			default:
			}
		}
	}
	results := make(chan error, 2) // the conflict can begin during the takeovers
	for _, m := range []*kit.Member{w.Handle(write, nil), second.Handle(write, nil)} {
		go func() { results <- m.Wait() }()
	}
	err := kit.Await(w, results)
	require.ErrorIs(w, err, persistence.ErrProducerConflict)
	require.ErrorContains(w, err, "no other service")
}

// If another client's InitProducerID bumps the epoch during a transaction, the producer is replaced and
// the batch commits once.
func fencedFromOutside(w *Env) {
	n := w.NewNetwork()
	w.Produce(0, "a")
	m := w.StartKafka(false, []kgo.Opt{n.Opt()})
	o := m.Own()
	event := o.Events(w, 1)[0]
	require.NoError(w, o.Write(w.Ctx, snapshot("k", "1", 0)))
	produce := n.Next(kmsg.Produce, kit.Hold)
	result := make(chan error, 1)
	go func() {
		result <- o.Apply(w.Ctx, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", "2", 0)}, Through: event})
	}()
	produce.Await()
	other := w.Client(kgo.TransactionalID(w.Prefix + "-snapshot-0"))
	_, _, err := other.ProducerID(w.Ctx)
	require.NoError(w, err)
	produce.Release()
	require.NoError(w, kit.Await(w, result))
	require.Equal(w, []string{"1", "2"}, w.committedValues(w.State, 0))
	require.EqualValues(w, 1, w.Committed(0).Offset)
	require.NoError(w, o.Ctx.Err())
}

// committedValues returns the values that a read_committed consumer sees.
func (w *Env) committedValues(topic string, partition int32) []string {
	w.Helper()
	values := []string{}
	for _, r := range w.Read(topic, partition) {
		values = append(values, string(r.Value))
	}
	return values
}

// A batch whose transaction times out fails with a known outcome. The next batch commits in a new
// ownership.
func heldPastTimeout(w *Env) {
	n := w.NewNetwork()
	m := w.StartKafka(false, []kgo.Opt{n.Opt()}, persistence.TransactionTimeout(time.Second))
	o := m.Own()
	require.NoError(w, o.Write(w.Ctx, snapshot("k", "1", 0)))
	produce := n.All(kmsg.Produce, kit.Hold)
	err := o.Write(w.Ctx, snapshot("k", "held", 0))
	require.ErrorContains(w, err, "TransactionTimeout")
	require.NotErrorIs(w, err, persistence.ErrUnknownOutcome)
	require.ErrorIs(w, err, persistence.ErrLost)
	produce.Release()

	o = m.Own()
	require.NoError(w, o.Write(w.Ctx, snapshot("k", "2", 0)))
	require.Equal(w, []string{"1", "2"}, w.committedValues(w.State, 0))
	require.NoError(w, o.Ctx.Err())
}

// lostEndTxn describes an EndTxn request that gets no response.
type lostEndTxn struct {
	what         string
	do           kit.Action
	then         string // what the test does after the loss; also the suffix of the scenario's name
	nonRetriable bool   // the request is not repeated, so the library has to resolve the outcome
}

func lostEndTxnScenarios() (all []Scenario) {
	for _, c := range []lostEndTxn{{what: "Reply", do: kit.LoseReply}, {what: "Request", do: kit.LoseRequest}} {
		for _, c.then = range []string{"", "AfterCancellation", "DuringShutdown"} {
			c.nonRetriable = false
			all = append(all, Scenario{Name: "ALostEndTxn" + c.what + "IsRetried" + c.then, Run: c.run})
			c.nonRetriable = true
			all = append(all, Scenario{Name: "ALostEndTxn" + c.what + "IsResolved" + c.then, Run: c.run})
		}
	}
	return all
}

// Whether or not the broker received the request, the batch commits exactly once, and never as part of the
// next transaction.
func (c lostEndTxn) run(w *Env) {
	out := w.outputTopic(1, nil)
	n := w.NewNetwork()
	w.Produce(0, "a", "b")
	log := w.LogRecorder()
	m := w.StartKafka(true, []kgo.Opt{n.Opt()}, persistence.CommitInterval(time.Hour), persistence.Logger(log.Logger()))
	o := m.Own()
	events := o.Events(w, 2)
	batch := func(value string, through *kgo.Record) persistence.Batch {
		return persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", value, through.Offset)},
			Outputs: []*kgo.Record{{Topic: out, Value: []byte(value)}}, Through: through}
	}
	end := n.Next(kmsg.EndTxn, c.do)
	if c.nonRetriable {
		end.NonRetriable()
	}
	ctx, cancel := context.WithCancel(w.Ctx)
	defer cancel()
	result := make(chan error, 1)
	go func() { result <- o.Apply(ctx, batch("1", events[0])) }()
	end.Await()
	switch c.then {
	case "":
		require.NoError(w, kit.Await(w, result))
	case "AfterCancellation":
		cancel()
		if err := kit.Await(w, result); err != nil {
			require.ErrorIs(w, err, persistence.ErrUnknownOutcome)
		}
	case "DuringShutdown":
		o.Release()
		require.NoError(w, m.Stop())
		require.NoError(w, kit.Await(w, result))
		m = w.Start(false)
		o = m.Own()
		require.EqualValues(w, 1, o.Resume())
		require.Equal(w, map[string]string{"k": "1"}, o.State)
	}
	require.NoError(w, o.Apply(w.Ctx, batch("2", events[1])))
	require.Equal(w, []string{"1", "2"}, w.committedValues(w.State, 0))
	require.Equal(w, []string{"1", "2"}, w.committedValues(out, 0))
	require.EqualValues(w, 2, w.Committed(0).Offset)
	if c.nonRetriable {
		log.Await("EndTxn was not acknowledged")
	}
}

// If any record of a batch is rejected, none of them is committed, and the offset does not move.
func batchInPart(w *Env) {
	out := w.outputTopic(4, map[string]string{"max.message.bytes": "2000"})
	w.Produce(0, "a")
	m := w.StartKafka(false, []kgo.Opt{kgo.RecordPartitioner(kgo.ManualPartitioner())}, persistence.CommitInterval(time.Hour))
	o := m.OwnAll(4)[0]
	event := o.Events(w, 1)[0]
	for k := range 4 {
		b := persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", "never", 0)}, Through: event}
		for i := range 4 {
			r := &kgo.Record{Topic: out, Partition: int32(i), Value: []byte("never")}
			if i == k {
				r.Value = incompressible(4000)
			}
			b.Outputs = append(b.Outputs, r)
		}
		err := o.Apply(w.Ctx, b)
		require.ErrorIs(w, err, persistence.ErrRecordTooLarge, "record %d", k)
		require.NotErrorIs(w, err, persistence.ErrUnknownOutcome)
	}
	require.NoError(w, o.Write(w.Ctx, snapshot("k", "1", 0)))
	for i := range int32(4) {
		require.Empty(w, w.Read(out, i))
	}
	require.Equal(w, []string{"1"}, w.committedValues(w.State, 0))
	require.Zero(w, w.Committed(0).Offset)
}

// Advance commits the offset without a write. With nothing to commit, the member sends no commit requests.
func advanceOnly(w *Env) {
	n := w.NewNetwork()
	w.Produce(0, "a", "b", "c")
	m := w.StartKafka(false, []kgo.Opt{n.Opt()})
	o := m.Own()
	events := o.Events(w, 3)
	mark := n.Mark()
	require.NoError(w, o.Advance(events[1]))
	w.Eventually("the offset is committed", func() bool { return w.Committed(0).Offset == 2 })
	require.NoError(w, o.Apply(w.Ctx, persistence.Batch{Through: events[2]}))
	require.EqualValues(w, 3, w.Committed(0).Offset)
	require.NoError(w, o.Advance(events[0]), "going back changes nothing")
	require.Zero(w, n.Count(mark, kmsg.Produce))

	mark = n.Mark()
	w.Eventually("several commit intervals have passed", func() bool { return n.Count(mark, kmsg.Heartbeat) >= 2 })
	require.Zero(w, n.Count(mark, kit.Writes...))
	require.NoError(w, m.Stop())
	require.Zero(w, n.Count(mark, kit.Writes...))
	require.EqualValues(w, 3, w.Committed(0).Offset)

	// A later write keeps the offset of an offset-only commit.
	o = w.Start(false).Own()
	require.EqualValues(w, 3, o.Resume())
	require.NoError(w, o.Write(w.Ctx, snapshot("k", "1", 2)))
	require.EqualValues(w, 3, w.Committed(0).Offset)
}

// applyInOneTransaction queues batches behind a blocked write, so that they share a transaction. It
// returns the result of each.
func (w *Env) applyInOneTransaction(n *kit.Network, o *kit.Owner, batches ...persistence.Batch) []error {
	w.Helper()
	end := n.Next(kmsg.EndTxn, kit.Hold)
	first := make(chan error, 1)
	go func() { first <- o.Write(w.Ctx, snapshot("first", "1", 0)) }()
	end.Await()
	queued := make([]<-chan error, len(batches))
	for i, b := range batches {
		queued[i] = w.Queue(w.Ctx, o, b)
	}
	end.Release()
	require.NoError(w, kit.Await(w, first))
	errs := make([]error, len(batches))
	for i, c := range queued {
		errs[i] = kit.Await(w, c)
	}
	return errs
}

// An oversized record is rejected before it joins a transaction, and before anything is sent.
func tooLarge(w *Env) {
	n := w.NewNetwork()
	w.Produce(0, "a")
	m := w.StartKafka(false, []kgo.Opt{n.Opt()}, persistence.CommitInterval(time.Hour))
	o := m.Own()
	event := o.Events(w, 1)[0]
	mark := n.Mark()
	large := persistence.Batch{Snapshots: []persistence.Snapshot{{Key: []byte("large"), Value: incompressible(2 << 20)}}, Through: event}
	err := o.Apply(w.Ctx, large)
	require.ErrorIs(w, err, persistence.ErrRecordTooLarge)
	require.ErrorContains(w, err, `"large"`)
	require.Zero(w, n.Count(mark, kit.Writes...))
	errs := w.applyInOneTransaction(n, o, large, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("small", "1", 0)}})
	require.ErrorIs(w, errs[0], persistence.ErrRecordTooLarge)
	require.NoError(w, errs[1])
	require.Equal(w, map[string]string{"first": "1", "small": "1"}, w.Values(0))
	require.Zero(w, w.Committed(0).Offset, "the offset must not pass the failed event")
}

// Like tooLarge, but only the broker rejects the record, because the limit was lowered after the module
// read it.
func tooLargeForBroker(w *Env) {
	n := w.NewNetwork()
	w.Produce(0, "a")
	m := w.StartKafka(false, []kgo.Opt{n.Opt()}, persistence.CommitInterval(time.Hour))
	o := m.Own()
	event := o.Events(w, 1)[0]
	limit := "2000"
	_, err := kadm.NewClient(w.Admin).AlterTopicConfigs(w.Ctx, []kadm.AlterConfig{{Name: "max.message.bytes", Value: &limit}}, w.State)
	require.NoError(w, err)
	probe := w.Client(kgo.TransactionalID(w.Prefix+"-probe"), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	w.Eventually("the broker enforces the new limit", func() bool {
		require.NoError(w, probe.BeginTransaction())
		err := probe.ProduceSync(w.Ctx, &kgo.Record{Topic: w.State, Value: incompressible(4000)}).FirstErr()
		require.NoError(w, probe.EndTransaction(w.Ctx, kgo.TryAbort))
		return errors.Is(err, kerr.MessageTooLarge)
	})
	var batches []persistence.Batch
	want := map[string]string{"first": "1"}
	for i := range 7 {
		s := snapshot(fmt.Sprint(i), "small", 0)
		batches = append(batches, persistence.Batch{Snapshots: []persistence.Snapshot{s}})
		if i != 4 {
			want[string(s.Key)] = "small"
		}
	}
	batches[4] = persistence.Batch{Snapshots: []persistence.Snapshot{{Key: []byte("4"), Value: incompressible(4000)}}, Through: event}
	for i, err := range w.applyInOneTransaction(n, o, batches...) {
		if i == 4 {
			require.ErrorIs(w, err, persistence.ErrRecordTooLarge)
			require.NotErrorIs(w, err, persistence.ErrUnknownOutcome)
			continue
		}
		require.NoError(w, err, "write %d", i)
	}
	require.Equal(w, want, w.Values(0))
	require.Zero(w, w.Committed(0).Offset, "the offset must not pass the failed event")
	require.NoError(w, o.Write(w.Ctx, snapshot("after", "1", 0)))
	require.NoError(w, o.Ctx.Err())
}

// A write that is canceled before it joins a transaction is never committed.
func canceledWhileQueued(w *Env) {
	n := w.NewNetwork()
	m := w.StartKafka(false, []kgo.Opt{n.Opt()})
	o := m.Own()
	end := n.Next(kmsg.EndTxn, kit.Hold)
	first := make(chan error, 1)
	go func() { first <- o.Write(w.Ctx, snapshot("first", "1", 0)) }()
	end.Await()
	ctx, cancel := context.WithCancel(w.Ctx)
	second := w.Queue(ctx, o, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("second", "1", 0)}})
	cancel()
	err := kit.Await(w, second)
	require.ErrorIs(w, err, context.Canceled)
	require.NotErrorIs(w, err, persistence.ErrUnknownOutcome)
	end.Release()
	require.NoError(w, kit.Await(w, first))
	require.NoError(w, o.Write(w.Ctx, snapshot("third", "1", 0)))
	require.Equal(w, map[string]string{"first": "1", "third": "1"}, w.Values(0))
}

// Close stops polling, flushes, commits, leaves the group and closes the producers, in this order. Every
// waiting write returns.
func closeInOrder(w *Env) {
	n := w.NewNetwork()
	w.Produce(0, "a", "b")
	m := w.StartKafka(true, []kgo.Opt{n.Opt()}, persistence.CommitInterval(time.Hour))
	o := m.Own()
	events := o.Events(w, 2)
	end := n.Next(kmsg.EndTxn, kit.Hold)
	results := make(chan error, 3)
	write := func(key string) { results <- o.Write(w.Ctx, snapshot(key, "1", 0)) }
	go write("in flight")
	end.Await()
	stopped := make(chan error, 1)
	go func() { stopped <- m.Stop() }()
	kit.Await(w, o.Revoked)
	require.ErrorIs(w, o.Err, persistence.ErrClosed)
	w.Produce(0, "c")
	go write("queued")
	go write("queued too")
	require.NoError(w, o.Advance(events[1]))
	mark := n.Mark()
	end.Release()
	for range 3 {
		require.NoError(w, kit.Await(w, results))
	}
	o.Release()
	require.NoError(w, kit.Await(w, stopped))
	require.Empty(w, o.Waiting(), "no new records")
	require.Equal(w, map[string]string{"in flight": "1", "queued": "1", "queued too": "1"}, w.Values(0))
	require.EqualValues(w, 2, w.Committed(0).Offset)
	require.Zero(w, n.Open())
	last := -1
	log := n.Log(mark)
	for i, e := range log {
		switch kmsg.Key(e.Key()) {
		case kmsg.Produce, kmsg.EndTxn, kmsg.TxnOffsetCommit, kmsg.OffsetCommit:
			last = i
		case kmsg.LeaveGroup:
			require.Positive(w, last, "flushed before the group was left")
			last = len(log)
		}
	}
	require.Equal(w, len(log), last, "nothing is written after the group was left")
}

// With a canceled context, Close returns at once and lists the unflushed work, and every waiting write
// fails. No open transaction is left to block consumers.
func closeWithCanceledContext(w *Env) {
	n := w.NewNetwork()
	w.Produce(0, "a")
	m := w.StartKafka(true, []kgo.Opt{n.Opt()}, persistence.CommitInterval(time.Hour), persistence.TransactionTimeout(10*time.Minute))
	o := m.Own()
	require.NoError(w, o.Advance(o.Events(w, 1)[0]))
	produce := n.All(kmsg.Produce, kit.Hold)
	var results []<-chan error
	for i := range 3 {
		results = append(results, w.Queue(w.Ctx, o, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot(fmt.Sprint(i), "1", 0)}}))
	}
	produce.Await()
	short, cancel := context.WithCancel(w.Ctx)
	cancel()
	var unflushed *persistence.UnflushedError
	require.ErrorAs(w, m.Module.Close(short), &unflushed)
	require.Equal(w, []persistence.Unflushed{{Topic: w.Input, Partition: 0, Writes: 3, HandlerRunning: true, Committable: 1}}, unflushed.Partitions)
	for _, c := range results {
		err := kit.Await(w, c)
		require.ErrorIs(w, err, persistence.ErrClosed)
		require.NotErrorIs(w, err, persistence.ErrUnknownOutcome, "no EndTxn was sent")
	}
	require.Zero(w, n.Open())
	require.Zero(w, w.Committed(0).Offset, "no transaction is left open")
}

// A write commits exactly once if any request or response of its transaction is lost, whether or not kgo
// retries it.
func lostReplies(w *Env) {
	n := w.NewNetwork()
	m := w.StartKafka(false, []kgo.Opt{n.Opt()}, persistence.CommitInterval(time.Hour))
	o := m.Own()
	keys := []kmsg.Key{kmsg.TxnOffsetCommit, kmsg.Produce, kmsg.EndTxn}
	if w.TransactionVersion < 2 {
		keys = append(keys, kmsg.AddOffsetsToTxn, kmsg.AddPartitionsToTxn)
	}
	var values []string
	for _, key := range keys {
		for _, do := range []kit.Action{kit.LoseReply, kit.LoseRequest} {
			for _, nonRetriable := range []bool{false, true} {
				value := fmt.Sprint(key.Name(), do, nonRetriable)
				w.Produce(0, value)
				event := o.Events(w, 1)[0]
				f := n.Next(key, do)
				if nonRetriable {
					f.NonRetriable()
				}
				require.NoError(w, o.Apply(w.Ctx, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", value, event.Offset)}, Through: event}), value)
				require.Positive(w, f.Hits(), value)
				values = append(values, value)
				require.EqualValues(w, len(values), w.Committed(0).Offset, value)
			}
		}
	}
	require.Equal(w, values, w.committedValues(w.State, 0))
	require.NoError(w, o.Ctx.Err())
}

// A member starts although one request of any kind gets no response, even if kgo does not retry the
// takeover's requests.
func lostInTakeover(do kit.Action) func(w *Env) {
	return func(w *Env) {
		var last string
		for _, key := range []kmsg.Key{kmsg.ApiVersions, kmsg.Metadata, kmsg.FindCoordinator, kmsg.JoinGroup, kmsg.SyncGroup, kmsg.InitProducerID,
			kmsg.OffsetFetch, kmsg.ListOffsets, kmsg.Fetch, kmsg.Heartbeat} {
			n := w.NewNetwork()
			f := n.Next(key, do)
			switch key {
			case kmsg.InitProducerID, kmsg.OffsetFetch, kmsg.ListOffsets, kmsg.Fetch:
				f.NonRetriable()
			}
			m := w.StartKafka(false, []kgo.Opt{n.Opt()})
			o := m.Own()
			require.Equal(w, last, o.State["k"])
			last = key.Name()
			require.NoError(w, o.Write(w.Ctx, snapshot("k", last, 0)))
			f.Await()
			require.NoError(w, m.Stop())
		}
	}
}

// Below transaction.version 2, a delayed EndTxn ends whichever transaction is open when it arrives. Here
// it commits one that the producer then aborts. From version 2 on, the broker rejects it.
func lateEndTxn(w *Env) {
	n := w.NewNetwork()
	p := w.Client(n.Opt(), kgo.TransactionalID(w.Prefix+"-naive"), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.MaxVersions(wire.PinVersions(nil, int16(w.TransactionVersion))))
	produce := func(value string) {
		require.NoError(w, p.BeginTransaction())
		require.NoError(w, p.ProduceSync(w.Ctx, &kgo.Record{Topic: w.State, Key: []byte("k"), Value: []byte(value)}).FirstErr())
		p.PurgeTopicsFromProducing("") // kgo may not have registered the topic yet, and would then send no EndTxn
	}
	produce("1")
	require.NoError(w, p.EndTransaction(w.Ctx, kgo.TryCommit))
	late := n.Next(kmsg.EndTxn, kit.Delay)
	produce("2")
	require.NoError(w, p.EndTransaction(w.Ctx, kgo.TryCommit), "kgo retries the request")
	produce("aborted")
	late.Deliver()
	_ = p.EndTransaction(w.Ctx, kgo.TryAbort)
	want := []string{"1", "2"}
	if w.TransactionVersion < 2 {
		want = append(want, "aborted")
	}
	require.Equal(w, want, w.committedValues(w.State, 0))
}

// With the library, a delayed request cannot affect a later transaction, because that has a newer epoch.
func lateRequests(w *Env) {
	n := w.NewNetwork()
	var values []string
	m := w.StartKafka(false, []kgo.Opt{n.Opt()})
	o := m.Own()
	write := func(value string) error {
		w.Produce(0, value)
		event := o.Events(w, 1)[0]
		values = append(values, value)
		return o.Apply(w.Ctx, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", value, event.Offset)}, Through: event})
	}
	keys := []kmsg.Key{kmsg.TxnOffsetCommit, kmsg.EndTxn}
	if w.TransactionVersion < 2 {
		keys = append(keys, kmsg.AddOffsetsToTxn)
	}
	for i, key := range keys {
		late := n.Next(key, kit.Delay)
		require.NoError(w, write(fmt.Sprint(2*i)))
		require.Positive(w, late.Hits())
		w.Read(w.State, 0) // a broker may answer before it has written the marker
		before := w.End(w.State, 0)
		end := n.Next(kmsg.EndTxn, kit.Hold)
		result := make(chan error, 1)
		go func() { result <- write(fmt.Sprint(2*i + 1)) }()
		end.Await()
		late.Deliver()
		require.Equal(w, before, w.Stable(w.State, 0), "a late %s ended the transaction", key.Name())
		end.Release()
		require.NoError(w, kit.Await(w, result))
		w.Eventually("the offset is "+fmt.Sprint(2*i+2)+" after a late "+key.Name(), func() bool { return w.Committed(0).Offset == int64(2*i+2) })
	}
	require.Equal(w, values, w.committedValues(w.State, 0))
}

// Like lateRequests, for a shared transaction.
func lateShared(w *Env) {
	n := w.NewNetwork()
	o := w.StartKafka(false, []kgo.Opt{n.Opt()}, persistence.SharedTransactions(persistence.ShareAlways)).Own()
	var values []string
	write := func() error {
		values = append(values, fmt.Sprint(len(values)))
		return o.Write(w.Ctx, snapshot("k", values[len(values)-1], 0))
	}
	late := n.NextThat(kmsg.EndTxn, kit.Delay, isOfSharedProducer)
	for late.Hits() == 0 {
		require.NoError(w, write())
	}
	end := holdEndOfWrite(n, isOfSharedProducer)
	result, before := make(chan error, 1), int64(0)
	for end.Hits() == 0 { // the partition may commit alone for a while
		w.Read(w.State, 0) // a broker may answer before it has written the marker
		before = w.End(w.State, 0)
		go func() { result <- write() }()
		w.Eventually("the write returns or reaches EndTxn", func() bool { return end.Hits() > 0 || len(result) > 0 })
		if end.Hits() == 0 {
			require.NoError(w, <-result)
		}
	}
	late.Deliver()
	require.Equal(w, before, w.Stable(w.State, 0), "a late EndTxn ended the transaction")
	end.Release()
	require.NoError(w, kit.Await(w, result))
	require.Equal(w, values, w.committedValues(w.State, 0))
}

// isOfSharedProducer reports whether req is an AddPartitionsToTxn, Produce or EndTxn request of a shared transaction.
func isOfSharedProducer(req kmsg.Request) bool {
	var id string
	switch r := req.(type) {
	case *kmsg.AddPartitionsToTxnRequest:
		id = r.TransactionalID
	case *kmsg.ProduceRequest:
		id = *r.TransactionID
	case *kmsg.EndTxnRequest:
		id = r.TransactionalID
	}
	return strings.Contains(id, "-shared-")
}

// holdEndOfWrite holds the EndTxn request of the next transaction with records whose requests match. An offset-only
// commit can run between any two writes, and is not held.
func holdEndOfWrite(n *kit.Network, match func(kmsg.Request) bool) *kit.Fault {
	hasProduced := false
	return n.NextThat(kit.Anything, kit.Hold, func(req kmsg.Request) bool {
		switch req.(type) {
		case *kmsg.ProduceRequest:
			hasProduced = hasProduced || match(req)
		case *kmsg.EndTxnRequest:
			return hasProduced && match(req)
		}
		return false
	})
}

// An offset-only commit can be delayed too, and its generation is still valid when it arrives.
func lateOffsetCommit(w *Env) {
	n := w.NewNetwork()
	w.Produce(0, "a", "b", "c")
	m := w.StartKafka(false, []kgo.Opt{n.Opt()}, persistence.CommitInterval(time.Hour))
	o := m.Own()
	events := o.Events(w, 3)
	late := n.Next(kmsg.TxnOffsetCommit, kit.Delay)
	require.NoError(w, o.Apply(w.Ctx, persistence.Batch{Through: events[0]}))
	require.Positive(w, late.Hits())
	require.NoError(w, o.Apply(w.Ctx, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", "1", 1)}, Through: events[1]}))
	require.EqualValues(w, 2, w.Committed(0).Offset)
	late.Deliver()
	require.NoError(w, m.Stop())
	require.EqualValues(w, 2, w.Start(false).Own().Resume())
}

// A delayed InitProducerID bumps the epoch during a transaction. The library resolves the outcome and
// commits the batch once.
func lateInit(w *Env) {
	n := w.NewNetwork()
	late := n.Next(kmsg.InitProducerID, kit.Delay)
	m := w.StartKafka(false, []kgo.Opt{n.Opt()})
	o := m.Own()
	require.Positive(w, late.Hits())
	end := n.Next(kmsg.EndTxn, kit.Hold)
	result := make(chan error, 1)
	go func() { result <- o.Write(w.Ctx, snapshot("k", "1", 0)) }()
	end.Await()
	late.Deliver()
	end.Release()
	require.NoError(w, kit.Await(w, result))
	require.NoError(w, o.Write(w.Ctx, snapshot("k", "2", 0)))
	require.Equal(w, []string{"1", "2"}, w.committedValues(w.State, 0))
	require.NoError(w, o.Ctx.Err())
}

// Outputs become visible to a read_committed consumer exactly when their batch commits, in the partitions
// that the user's partitioner chooses.
func outputs(w *Env) {
	out := w.outputTopic(3, nil)
	n := w.NewNetwork()
	w.Produce(0, "a")
	third := kgo.BasicConsistentPartitioner(func(string) func(*kgo.Record, int) int {
		return func(*kgo.Record, int) int { return 2 }
	})
	m := w.StartKafka(false, []kgo.Opt{n.Opt(), kgo.RecordPartitioner(third)})
	o := m.Own()
	batch := persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", "1", 0)}, Through: o.Events(w, 1)[0],
		Outputs: []*kgo.Record{{Topic: out, Key: []byte("x"), Value: []byte("1")}, {Topic: out, Value: []byte("2")}}}
	end := n.Next(kmsg.EndTxn, kit.Hold)
	result := make(chan error, 1)
	go func() { result <- o.Apply(w.Ctx, batch) }()
	end.Await()
	require.EqualValues(w, 2, w.End(out, 2))
	require.Zero(w, w.Stable(out, 2))
	end.Release()
	require.NoError(w, kit.Await(w, result))
	require.Equal(w, []string{"1", "2"}, w.committedValues(out, 2))

	m.Cancel()
	kit.Await(w, o.Revoked)
	require.NoError(w, m.Stop())
	require.ErrorIs(w, o.Apply(w.Ctx, batch), persistence.ErrClosed)
	require.Equal(w, []string{"1", "2"}, w.committedValues(out, 2))
	require.Empty(w, w.Read(out, 0))
	require.Empty(w, w.Read(out, 1))
}

// Concurrent writes of many keys are all stored and recovered.
func concurrentWrites(w *Env) {
	const writes = 2000
	m := w.Start(false)
	o := m.Own()
	want := make(map[string]string, writes)
	var wg sync.WaitGroup
	for i := range writes {
		key, value := fmt.Sprint("key", i), fmt.Sprint("value", i)
		want[key] = value
		wg.Go(func() {
			if err := o.Write(w.Ctx, snapshot(key, value, 0)); err != nil {
				w.Errorf("%s: %v", key, err)
			}
		})
	}
	wg.Wait()
	require.Equal(w, want, w.Values(0))
	require.NoError(w, m.Stop())
	require.Equal(w, want, w.Start(false).Own().State)
}
