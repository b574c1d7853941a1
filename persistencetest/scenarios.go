package persistencetest

import (
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// Scenarios returns all scenarios that [Check] runs.
func Scenarios() []Scenario {
	return []Scenario{
		{Name: "members come and go", tell: (*story).comeAndGo,
			Doc: "While events arrive, a second member joins, the first shuts down gracefully, and a third joins."},
		{Name: "stale owner", tell: (*story).staleOwner,
			Doc: "A member stalls in a transaction until another has taken over its partitions and processed all events. It then resumes the transaction as a zombie."},
		{Name: "crash before the end", tell: (*story).crashBeforeTheEnd,
			Doc: "A member crashes after producing its records and before EndTxn."},
		{Name: "crash after the end", tell: (*story).crashAfterTheEnd,
			Doc: "A member crashes after its transaction has committed and before it receives the EndTxn response."},
		{Name: "generation moves", tell: (*story).generationMoves,
			Doc: "A member joins while another member's transaction is between TxnOffsetCommit and EndTxn."},
		{Name: "lost replies", tell: (*story).lostReplies,
			Doc: "TxnOffsetCommit, Produce and EndTxn requests and their responses are dropped, one after another."},
		{Name: "duplicate delivery", needsState: true, tell: (*story).duplicateDelivery,
			Doc:     "The group's offsets are reset to the start of the input, so all events are redelivered. Check skips this for stateless services, which cannot deduplicate. Skip it yourself if a flow emits with Key.Unchanged or dead-letters events without a key: no snapshot records those events, so their outputs are produced again.",
			surplus: "its event was redelivered and not deduplicated. That is expected for outputs emitted with Key.Unchanged and for dead-letter records of events without a key; in those cases, skip this scenario"},
		{Name: "hanging transaction", needsState: true, tell: (*story).hangingTransaction,
			Doc: "Another producer has an open transaction on the snapshot topic, which hides later committed snapshots. Recovery must wait for it to end instead of loading incomplete state."},
		{Name: "trailing markers", tell: (*story).trailingMarkers,
			Doc: "The input and snapshot topics end in aborted records and transaction markers."},
		{Name: "truncation", needsState: true, tell: (*story).truncation,
			Doc: "The snapshot topic is deleted and recreated. The service must fail with a *persistence.MismatchError. Skip this scenario if the service overrides that with OnMismatch."},
	}
}

// awaitFault waits until a request has triggered the fault.
func (k *story) await(f *kit.Fault) {
	k.Helper()
	k.Eventually("a transaction of the service to reach the injected fault", func() bool { return f.Hits() > 0 })
}

func (k *story) comeAndGo() {
	a := k.start()
	k.third()
	k.Settle(a)
	b := k.start()
	k.third()
	require.NoError(k, a.Stop())
	k.Settle(b)
	c := k.start()
	k.third()
	k.Settle(b, c)
	require.NoError(k, b.Stop())
	k.Settle(c)
	require.NoError(k, c.Stop())
}

func (k *story) staleOwner() {
	a := k.start()
	k.third()
	k.Settle(a)
	begun := a.net.Next(kmsg.TxnOffsetCommit, kit.Hold)
	k.third()
	k.await(begun)
	still := a.net.All(kit.Anything, kit.Hold)
	b := k.start()
	k.Settle(b)
	begun.Release()
	still.Release()
	k.third()
	k.Settle(a, b)
	k.end(a, b)
}

// crash crashes a member once the action has intercepted its next request with the given API key. A
// second member then processes the remaining events.
func (k *story) crash(at kmsg.Key, how kit.Action) {
	a := k.start()
	k.third()
	k.Settle(a)
	reached := a.net.Next(at, how)
	k.third()
	k.await(reached)
	a.Crash()
	b := k.start()
	k.third()
	k.Settle(b)
	require.NoError(k, b.Stop())
}

func (k *story) crashBeforeTheEnd() { k.crash(kmsg.EndTxn, kit.Hold) }
func (k *story) crashAfterTheEnd()  { k.crash(kmsg.EndTxn, kit.HoldReply) }

func (k *story) generationMoves() {
	a := k.start()
	k.third()
	k.Settle(a)
	inside := a.net.Next(kmsg.EndTxn, kit.Hold)
	k.third()
	k.await(inside)
	mark := a.net.Mark()
	b := k.start()
	k.Eventually("the first member to notice the rebalance", func() bool {
		return a.net.Count(mark, kmsg.JoinGroup) > 0 || a.net.Count(mark, kmsg.Heartbeat) > 10 ||
			a.net.Count(mark, kmsg.ConsumerGroupHeartbeat) > 1 // KIP-848; the first heartbeat may predate the second member's join
	})
	inside.Release()
	k.third()
	k.Settle(a, b)
	k.end(a, b)
}

func (k *story) lostReplies() {
	a := k.start()
	k.produce(1)
	k.Settle(a)
	var faults []*kit.Fault
	for _, key := range []kmsg.Key{kmsg.TxnOffsetCommit, kmsg.Produce, kmsg.EndTxn} {
		faults = append(faults, a.net.Next(key, kit.LoseRequest), a.net.Next(key, kit.LoseReply), a.net.Next(key, kit.LoseReply).Final())
	}
	for k.next < len(k.s.Events) {
		k.produce(1)
		k.Settle(a)
	}
	require.NoError(k, a.Stop())
	if faults[0].Hits() == 0 {
		k.Fatalf("cannot drop requests: the service started no transaction after its first event")
	}
}

func (k *story) duplicateDelivery() {
	a := k.start()
	k.third()
	k.third()
	k.Settle(a)
	require.NoError(k, a.Stop())
	k.Rewind()
	b := k.start()
	k.third()
	k.Settle(b)
	require.NoError(k, b.Stop())
}

func (k *story) hangingTransaction() {
	a := k.start()
	k.third()
	k.Settle(a)
	foreign := k.w.Foreign("hanging")
	foreign.BeginOn(slices.Collect(maps.Keys(k.resumes()))...)
	k.third()
	time.Sleep(10 * time.Second) // not Settle: a service with a delayed persist policy may commit only when it stops
	require.NoError(k, a.Stop())
	before := k.resumes()
	b := k.start()
	k.third()
	time.Sleep(30 * time.Second) // long enough to finish a recovery that wrongly ignores the open transaction
	for id, at := range k.resumes() {
		if at > before[id] {
			k.Errorf("partition %d was processed although an open transaction hides committed snapshots; recover the partition before processing it", id)
		}
	}
	foreign.End(kgo.TryAbort)
	k.Settle(b)
	require.NoError(k, b.Stop())
}

// resumeOffsets returns the input offset at which each partition's next owner resumes.
func (k *story) resumes() map[int32]int64 {
	k.Helper()
	all := make(map[int32]int64)
	for id := range k.w.Partitions {
		all[id] = max(k.Committed(id), 0)
	}
	return all
}

func (k *story) trailingMarkers() {
	abort := func(topics ...string) {
		producer := k.w.Client(kgo.TransactionalID(k.w.Input+"-aborting"), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10*time.Millisecond))
		require.NoError(k, producer.BeginTransaction())
		for _, topic := range topics {
			for id := range k.w.Partitions {
				require.NoError(k, producer.ProduceSync(k.w.Ctx, &kgo.Record{Topic: topic, Partition: id, Key: []byte("aborted"), Value: []byte("aborted")}).FirstErr())
			}
		}
		producer.PurgeTopicsFromProducing("") // waits until kgo has registered the produced topics; otherwise EndTransaction may do nothing
		require.NoError(k, producer.EndTransaction(k.w.Ctx, kgo.TryAbort))
	}
	topics := []string{k.w.Input, k.w.State}
	if k.s.Stateless {
		topics = topics[:1]
	}
	abort(topics...)
	a := k.start()
	k.third()
	abort(topics...)
	k.third()
	k.Settle(a)
	require.NoError(k, a.Stop())
	abort(topics...)
	b := k.start()
	k.third()
	k.Settle(b)
	require.NoError(k, b.Stop())
}

func (k *story) truncation() {
	a := k.start()
	k.third()
	k.third()
	k.Settle(a)
	require.NoError(k, a.Stop())
	if k.empty(k.w.State) {
		k.Fatalf("cannot delete snapshots: the service has written no snapshots; if it never does, set Service.Stateless")
	}
	k.w.Recreate(k.w.State)
	b := k.start()
	k.third()
	err := b.Wait()
	var mismatch *persistence.MismatchError
	if !errors.As(err, &mismatch) {
		k.Errorf("after its snapshots were deleted, the service returned %v instead of a *persistence.MismatchError", err)
	}
	k.over = true
}

// stopAllowingFenced stops the members. ErrFenced and ErrLost are not failures, because the scenario
// may have fenced one of them.
func (k *story) end(members ...*Member) {
	k.Helper()
	for _, m := range members {
		if err := m.Stop(); err != nil && !errors.Is(err, persistence.ErrFenced) && !errors.Is(err, persistence.ErrLost) {
			k.Errorf("a member exited: %v", err)
		}
	}
}
