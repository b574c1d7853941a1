package persistencetest

import (
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// Scenarios returns all scenarios that [Check] runs.
func Scenarios() []Scenario {
	return []Scenario{
		{Name: "members come and go", run: (*scenarioRun).joinAndLeave,
			Doc: "While events arrive, a second member joins, the first shuts down gracefully, and a third joins."},
		{Name: "stale owner", run: (*scenarioRun).staleOwner, skipStep: everyStep,
			Doc: "A member stalls in a transaction until another has taken over its partitions and processed all events. It then resumes the transaction as a zombie."},
		{Name: "crash before the end", run: (*scenarioRun).crashBeforeEndTxn, skipStep: everyStep,
			Doc: "A member crashes after producing its records and before EndTxn."},
		{Name: "crash after the end", run: (*scenarioRun).crashAfterEndTxn, skipStep: everyStep,
			Doc: "A member crashes after its transaction has committed and before it receives the EndTxn response."},
		{Name: "generation moves", run: (*scenarioRun).rebalanceDuringTransaction, skipStep: everyStep,
			Doc: "A member joins while another member's transaction is between TxnOffsetCommit and EndTxn."},
		{Name: "lost replies", run: (*scenarioRun).lostReplies,
			Doc: "TxnOffsetCommit, Produce and EndTxn requests and their responses are dropped, one after another."},
		{Name: "failed writes", run: (*scenarioRun).failedWrites, skipStep: everyStep,
			Doc:   "The brokers reject a member's records, but accept its offsets. The member shuts down, and another must process the events whose writes failed.",
			hints: failedWriteHints},
		{Name: "duplicate delivery", needsState: true, resetsOffsets: true, run: (*scenarioRun).duplicateDelivery, skipStep: onlyBetweenLinkAndOutputs,
			Doc:   "The group's offsets are reset to the start of the input, so all events are redelivered. Check skips this for stateless services, which cannot deduplicate. It also skips this for a service with ticks, whose time returns to that of the last tick with a result. A handler may repeat its dead letters. Skip the scenario yourself if a flow emits with Key.Unchanged or dead-letters events without a key, or if a handler writes only outputs for an event: no snapshot records those events, so their outputs are produced again. If a handler finds an event's state through a pointer that later events move, such as the number of an open invoice, use ProcessSequentially, or ask Snapshot.Contains of the pointer too.",
			hints: duplicateHints},
		{Name: "hanging transaction", needsState: true, run: (*scenarioRun).hangingTransaction, skipStep: notForSources,
			Doc: "Another producer has an open transaction on the snapshot topic, which hides later committed snapshots. Recovery must wait for it to end instead of loading incomplete state. Skip this scenario if the service only writes its state and never recovers it."},
		{Name: "trailing markers", run: (*scenarioRun).trailingMarkers, reference: (*scenarioRun).trailingMarkersReference,
			Doc: "The input and snapshot topics end in aborted records and transaction markers."},
		{Name: "truncation", needsState: true, run: (*scenarioRun).truncation, skipStep: notForSources,
			Doc: "The snapshot topic is deleted and recreated. The service must fail with a *persistence.MismatchError. Skip this scenario if the service overrides that with OnMismatch."},
		{Name: "crash before the return", needsCalls: true, run: (*scenarioRun).crashBeforeReturn,
			Doc:   "Only for Module.ProcessSequentially and Module.ProcessAtomically. For each event and tick, a member crashes after the function's last write and before the call returns. The call's writes have not committed by then.",
			hints: redeliveryHints},
	}
}

// startAndSettle starts the first member, and lets it process the first third of the events, unless the fault needs them.
func (r *scenarioRun) startAndSettle() *Member {
	r.Helper()
	a := r.start()
	if r.target.worksOnlyInFirstThird {
		time.Sleep(propagationDelay)
	} else {
		r.produceNextThird()
	}
	r.Settle(a)
	return a
}

// processRemainingEvents ends a scenario with a new member.
func (r *scenarioRun) processRemainingEvents() {
	r.Helper()
	m := r.start()
	r.produceRemaining()
	r.Settle(m)
	r.stop(m)
}

// intercept applies an action to the member's next request with the given API key, and produces events until there is one.
// In a job it applies to all such requests of the target step, which meanwhile gets on with the events that it has.
func (r *scenarioRun) intercept(m *Member, key kmsg.Key, action kit.Action) (f *kit.Fault) {
	r.Helper()
	if r.isJob {
		f = m.net.AllThat(kit.Anything, action, r.workMatcher(key))
	} else {
		f = m.net.Next(key, action)
	}
	hit := func() bool { return f.Hits() > 0 }
	r.produceNextThirdUntil(hit)
	r.Eventually("a transaction of the service to reach the injected fault", hit)
	return f
}

func (r *scenarioRun) joinAndLeave() {
	a := r.start()
	r.produceNextThird()
	r.Settle(a)
	b := r.start()
	r.produceNextThird()
	r.stop(a)
	r.Settle(b)
	c := r.start()
	r.produceRemaining()
	r.Settle(b, c)
	r.stop(b)
	r.Settle(c)
	r.stop(c)
}

func (r *scenarioRun) staleOwner() {
	a, request := r.startAndSettle(), kmsg.TxnOffsetCommit
	if r.isJob && !r.target.isSource {
		request = kmsg.Produce // the first request that shows whether a transaction has work
	}
	heldCommit := r.intercept(a, request, kit.Hold)
	heldRequests := a.net.All(kit.Anything, kit.Hold)
	b := r.start()
	r.Settle(b)
	heldCommit.Release()
	heldRequests.Release()
	r.produceRemaining()
	r.Settle(a, b)
	r.stopAllowingFenced(a, b)
}

// crash crashes a member once the action has intercepted its next request with the given API key. A
// second member then processes the remaining events.
func (r *scenarioRun) crash(key kmsg.Key, action kit.Action) {
	a := r.startAndSettle()
	r.intercept(a, key, action)
	if r.isJob { // the step's functions may not run before later events have advanced the time
		r.produceRemaining()
		time.Sleep(propagationDelay)
	}
	a.Crash()
	r.processRemainingEvents()
}

func (r *scenarioRun) crashBeforeEndTxn() { r.crash(kmsg.EndTxn, kit.Hold) }
func (r *scenarioRun) crashAfterEndTxn()  { r.crash(kmsg.EndTxn, kit.HoldReply) }

func (r *scenarioRun) rebalanceDuringTransaction() {
	a := r.startAndSettle()
	heldEndTxn := r.intercept(a, kmsg.EndTxn, kit.Hold)
	mark, group := a.net.Mark(), r.targetStep().env.Group
	b := r.start()
	r.Eventually("the first member to notice the rebalance", func() bool {
		counts := make(map[kmsg.Key]int)
		for _, e := range a.net.Log(mark) {
			if !r.isJob || groupOf(e.Request) == group {
				counts[kmsg.Key(e.Key())]++
			}
		}
		return counts[kmsg.JoinGroup] > 0 || counts[kmsg.Heartbeat] > 10 ||
			counts[kmsg.ConsumerGroupHeartbeat] > 1 // KIP-848; the first heartbeat may predate the second member's join
	})
	heldEndTxn.Release()
	r.produceRemaining()
	r.Settle(a, b)
	r.stopAllowingFenced(a, b)
}

// groupOf returns the group that a request joins or sends a heartbeat to, or "".
func groupOf(req kmsg.Request) string {
	switch req := req.(type) {
	case *kmsg.JoinGroupRequest:
		return req.Group
	case *kmsg.HeartbeatRequest:
		return req.Group
	case *kmsg.ConsumerGroupHeartbeatRequest:
		return req.Group
	}
	return ""
}

func (r *scenarioRun) lostReplies() {
	a := r.start()
	if r.isJob { // the first event may be the only one for a step
		time.Sleep(propagationDelay)
	} else {
		r.produce(1)
	}
	r.Settle(a)
	var firstFaults []*kit.Fault // by step
	for _, s := range r.steps() {
		if r.hasOnlyFixedTables(s) { // it has no more work
			continue
		}

		var faults []*kit.Fault
		for _, key := range []kmsg.Key{kmsg.TxnOffsetCommit, kmsg.Produce, kmsg.EndTxn} {
			faults = append(faults, a.net.NextThat(key, kit.LoseRequest, s.ownsRequest), a.net.NextThat(key, kit.LoseReply, s.ownsRequest), a.net.NextThat(key, kit.LoseReply, s.ownsRequest).NonRetriable())
		}
		firstFaults = append(firstFaults, faults[0])
	}
	for r.nextEvent < len(r.service.Events) {
		r.produce(1)
		r.Settle(a)
	}
	r.stop(a)
	if slices.ContainsFunc(firstFaults, func(f *kit.Fault) bool { return f.Hits() == 0 }) {
		r.Fatalf("cannot drop requests: the service started no transaction after its first event")
	}
}

func (r *scenarioRun) failedWrites() {
	a := r.startAndSettle()
	rejects := func(req kmsg.Request) bool { return req.(*kmsg.ProduceRequest).TransactionID != nil }
	if r.isJob {
		rejects = r.workMatcher(kmsg.Produce)
	}
	// The error is not retriable and blames no record, so the write fails at once and is no dead letter.
	rejection := r.brokers.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Produce}, Err: kerr.TransactionalIDAuthorizationFailed, Count: -1, When: rejects})
	r.produceNextThirdUntil(func() bool { return rejection.Hits() > 0 })
	a.exitsWithin(10 * time.Second) // a service with a delayed persist policy writes only when it stops
	_ = a.Stop()                    // a correct service returns the error of its write
	rejection.Remove()
	r.processRemainingEvents()
}

// settleWithSnapshots waits until the member has processed the events so far. If that leaves the target step of a job
// without snapshots, it adds more events.
func (r *scenarioRun) settleWithSnapshots(m *Member) {
	r.Helper()
	r.Settle(m)
	for r.isJob && r.countStateRecords(r.targetStep()) == 0 && r.nextEvent < len(r.service.Events) {
		r.produceNextThird()
		r.Settle(m)
	}
}

func (r *scenarioRun) duplicateDelivery() {
	a := r.start()
	r.produceNextThird()
	r.produceNextThird()
	r.settleWithSnapshots(a)
	r.stop(a)
	r.rewind(r.targetStep())
	r.processRemainingEvents()
}

func (r *scenarioRun) hangingTransaction() {
	a := r.start()
	r.produceNextThird()
	r.settleWithSnapshots(a)
	env := r.targetStep().env
	// The first member may not have recovered a partition without snapshots yet, because Module.Recover
	// reads on first use. An open transaction there would block it.
	var partitions []int32
	for id := range env.Partitions {
		if env.End(env.State, id) > 0 {
			partitions = append(partitions, id)
		}
	}
	foreign := env.Foreign("hanging")
	foreign.BeginOn(partitions...)
	r.produceNextThird()
	time.Sleep(10 * time.Second) // not Settle: a service with a delayed persist policy may commit only when it stops
	r.stop(a)
	ends := make(map[int32]int64)
	for _, id := range partitions {
		ends[id] = env.End(env.State, id)
	}
	b := r.start()
	r.produceRemaining()
	time.Sleep(30 * time.Second) // long enough to finish a recovery that wrongly ignores the open transaction
	reached := make(map[int32]int64)
	for _, id := range partitions {
		reached[id] = env.End(env.State, id)
	}
	foreign.End(kgo.TryAbort)
	for _, id := range partitions {
		written := reached[id] > ends[id]
		if written && r.isJob { // a takeover stores the step's position before it recovers
			written = slices.ContainsFunc(env.Read(env.State, id), func(s *kgo.Record) bool {
				return ends[id] <= s.Offset && s.Offset < reached[id] && !format.IsPosition(s.Key)
			})
		}
		if written {
			r.Errorf("partition %d was processed although an open transaction hides committed snapshots; recover the partition before writing to it", id)
		}
	}
	r.Settle(b)
	r.stop(b)
}

// abortRecords appends an aborted record and its marker to every partition of the inputs and of the
// snapshot topic, and of all internal topics that a job has created.
func (r *scenarioRun) abortRecords() {
	r.Helper()
	topics := r.inputs()
	if !r.service.Stateless {
		topics = append(topics, r.env.State)
	}
	for _, s := range r.steps() {
		if s.inJob() && s.env.Partitions > 0 {
			topics = slices.Concat(topics, s.links, []string{s.env.State})
		}
	}
	producer := r.env.Client(kgo.TransactionalID(r.env.Input+"-aborting"), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10*time.Millisecond))
	require.NoError(r, producer.BeginTransaction())
	for _, topic := range topics {
		for id := range int32(len(r.brokers.PartitionInfos(topic))) {
			require.NoError(r, producer.ProduceSync(r.env.Ctx, &kgo.Record{Topic: topic, Partition: id, Key: []byte("aborted"), Value: []byte("aborted")}).FirstErr())
		}
	}
	producer.PurgeTopicsFromProducing("") // waits until kgo has registered the produced topics; otherwise EndTransaction may do nothing
	require.NoError(r, producer.EndTransaction(r.env.Ctx, kgo.TryAbort))
}

func (r *scenarioRun) trailingMarkers() {
	r.abortRecords()
	a := r.start()
	r.produceNextThird()
	r.abortRecords()
	r.produceNextThird()
	r.Settle(a)
	r.stop(a)
	r.abortRecords()
	r.processRemainingEvents()
}

// trailingMarkersReference gives the events the offsets that they have in trailingMarkers. One member
// processes them all, so it recovers no snapshots.
func (r *scenarioRun) trailingMarkersReference() {
	a := r.start()
	for range 3 {
		r.abortRecords()
		r.produceNextThird()
	}
	r.Settle(a)
	r.stop(a)
}

func (r *scenarioRun) truncation() {
	a := r.start()
	r.produceNextThird()
	r.produceNextThird()
	r.settleWithSnapshots(a)
	r.stop(a)
	env := r.targetStep().env
	if r.sumOfEndOffsets(env.State) == 0 {
		r.Fatalf("cannot delete snapshots: the service has written no snapshots; if it never does, set Service.Stateless")
	}
	env.Recreate(env.State)
	b := r.start()
	r.produceNextThird()
	err := b.Wait()
	if r.targetStep().inJob() { // a job checks its topics before a takeover can
		if err == nil || !strings.Contains(err.Error(), "topic "+env.State+" was replaced") {
			r.Errorf("after its snapshots were deleted, the job returned %v instead of reporting that topic %s was replaced", err, env.State)
		}
	} else if _, ok := errors.AsType[*persistence.MismatchError](err); !ok {
		r.Errorf("after its snapshots were deleted, the service returned %v instead of a *persistence.MismatchError", err)
	}
	r.skipComparison = true
}

// maxCrashes limits the cost of a scenario with many events.
const maxCrashes = 100

// crashBeforeReturn crashes a member at each event of a key. One crash at the end would miss mistakes, because a later write makes a
// state contain all earlier records.
func (r *scenarioRun) crashBeforeReturn() {
	r.produceRemaining()

	var heldOnce sync.Map
	for range maxCrashes {
		calls := &callInterceptor{heldOnce: &heldOnce}
		r.runAndCrash(calls)
		if calls.held.Load() == 0 {
			break
		}
	}

	r.processRemainingEvents()
}

// runAndCrash starts a member, and crashes it when it has done all the work that the held calls allow.
func (r *scenarioRun) runAndCrash(calls *callInterceptor) {
	r.Helper()

	// The service's own HandlerTimeout must not treat a held call as stuck.
	m := r.startWith(calls, persistence.HandlerTimeout(stopTimeout, persistence.Report))
	time.Sleep(idlePeriod) // saves most evaluations of isSettled, which sends requests

	isSettled := r.settledCondition([]*Member{m})
	r.Eventually("a call of the service's function to return, or all events to be committed", func() bool {
		return calls.held.Load() > 0 || isSettled()
	})
	calls.awaitIdle()
	if wait.IsClosed(m.done) {
		r.Fatalf("a member exited: %v", m.err)
	}

	m.Crash()
	_ = m.Stop() // a crashed member would otherwise spend CPU time on reconnecting
}
