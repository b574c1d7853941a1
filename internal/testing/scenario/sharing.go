package scenario

import (
	"strings"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// A member's partitions can commit together under a shared transactional ID. A takeover must fence such an
// ID if an earlier owner may still use it for the partition, and only then.
var sharingScenarios = []Scenario{
	{Name: "ATakeoverFencesAStaleOwnersSharedProducer", Run: sharedByAStaleOwner, Partitions: 4, Docker: true},
	{Name: "ATakeoverFencesTheSharedProducerOfAnIntermediateOwner", Run: sharedByIntermediateOwner, Partitions: 2, Docker: true},
	{Name: "AMemberKeepsItsSharedProducerAfterReleasingPartitions", Run: sharedAfterRelease, Partitions: 4},
}

func shareAlways() persistence.Option { return persistence.SharedTransactions(persistence.ShareAlways) }

// SharedID returns the shared transactional ID of an InitProducerID or EndTxn request, or "".
func SharedID(r kmsg.Request) (id string) {
	switch r := r.(type) {
	case *kmsg.InitProducerIDRequest:
		if r.TransactionalID != nil {
			id = *r.TransactionalID
		}
	case *kmsg.EndTxnRequest:
		id = r.TransactionalID
	}
	if !strings.Contains(id, format.SharedTransactionalID("", "")) {
		return ""
	}
	return id
}

// sharedIDs returns the shared transactional IDs in the requests with an API key since a mark.
func sharedIDs(n *kit.Network, from int, key kmsg.Key) (ids []string) {
	for _, e := range n.Log(from) {
		if id := SharedID(e.Request); id != "" && e.Key() == key.Int16() {
			ids = append(ids, id)
		}
	}
	return ids
}

// writeConcurrently queues a write of value on every owner.
func (w *Env) writeConcurrently(owners map[int32]*kit.Owner, value string) []<-chan error {
	w.Helper()
	var results []<-chan error
	for _, o := range owners {
		results = append(results, w.Queue(w.Ctx, o, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", value, -1)}}))
	}
	return results
}

// writeUntilShared writes on all owners until they commit only in shared transactions.
func (w *Env) writeUntilShared(n *kit.Network, owners map[int32]*kit.Owner, value string) {
	w.Helper()
	from := n.Mark()
	w.Eventually("the partitions share transactions", func() bool {
		round := n.Mark()
		for _, done := range w.writeConcurrently(owners, value) {
			require.NoError(w, kit.Await(w, done))
		}
		return len(sharedIDs(n, from, kmsg.EndTxn)) > 2 && len(sharedIDs(n, round, kmsg.EndTxn)) == n.Count(round, kmsg.EndTxn)
	})
}

// An evicted member has an open shared transaction, whose producer is not fenced by the partitions' own
// transactional IDs. Its successor must abort the transaction instead of waiting for its timeout.
func sharedByAStaleOwner(w *Env) {
	n, nb := w.NewNetwork(), w.NewNetwork()
	a := w.StartKafka(false, []kgo.Opt{n.Opt()}, shareAlways())
	stale := a.OwnAll(4)
	w.writeUntilShared(n, stale, "old")
	end := n.NextThat(kmsg.EndTxn, kit.Hold, func(r kmsg.Request) bool { return SharedID(r) != "" })
	alone := n.All(kmsg.EndTxn, kit.Hold) // for a partition that was excluded from sharing because it was slow
	results := w.writeConcurrently(stale, "stale")
	end.Await()
	inits := n.All(kmsg.InitProducerID, kit.Hold)
	heartbeats := n.MakeZombie(sealed.Open(a.Module).Client())

	b := w.StartKafka(false, []kgo.Opt{nb.Opt()}, shareAlways())
	owners := b.OwnAll(4)
	require.Subset(w, sharedIDs(nb, 0, kmsg.InitProducerID), sharedIDs(n, 0, kmsg.EndTxn), "the takeover must fence the shared producer instead of waiting for the timeout")
	for id, o := range owners {
		require.Equal(w, map[string]string{"k": "old"}, o.State, "partition %d", id)
		require.NoError(w, o.Write(w.Ctx, snapshot("k", "new", -1)))
	}
	end.Release()
	alone.Release()
	inits.Release()
	for _, o := range stale {
		require.Error(w, o.Write(w.Ctx, snapshot("k", "stale", -1)))
	}
	for _, done := range results {
		require.Error(w, kit.Await(w, done))
	}
	heartbeats.Release()
	for id := range owners {
		require.Equal(w, map[string]string{"k": "new"}, w.Values(id), "partition %d", id)
	}
}

// After a graceful release, the next owner does not need to fence the shared producer.
func sharedAfterRelease(w *Env) {
	na, nb := w.NewNetwork(), w.NewNetwork()
	a := w.StartKafka(false, []kgo.Opt{na.Opt()}, shareAlways())
	owners := a.OwnAll(4)
	w.writeUntilShared(na, owners, "1")
	from := na.Mark()
	b := w.StartKafka(false, []kgo.Opt{nb.Opt()}, shareAlways())
	for id := range b.OwnAll(2) {
		kit.Await(w, owners[id].Revoked)
		delete(owners, id)
	}
	w.writeUntilShared(na, owners, "2")
	require.Empty(w, sharedIDs(na, from, kmsg.InitProducerID), "the member keeps its shared producer")
	for _, id := range sharedIDs(nb, 0, kmsg.InitProducerID) {
		require.NotContains(w, sharedIDs(na, 0, kmsg.EndTxn), id)
	}
}

// While b fences the shared producer of a, the group moves the partition in one step to c, which takes it
// over and also shares transactions. At most one of b and c may write.
func sharedByIntermediateOwner(w *Env) {
	w.startLeader(inOneStep.leader())
	na, nb, nc := w.NewNetwork(), w.NewNetwork(), w.NewNetwork()
	a := w.StartKafka(false, []kgo.Opt{cooperative(), na.Opt()}, shareAlways())
	w.writeUntilShared(na, a.OwnAll(2), "old")
	earlier := sharedIDs(na, 0, kmsg.EndTxn)[0]
	id, _ := sealed.Open(a.Module).Client().GroupMetadata()
	na.Cut()
	w.Evict(id)

	ending := nb.NextThat(kmsg.InitProducerID, kit.Hold, func(r kmsg.Request) bool { return SharedID(r) == earlier })
	b := w.StartKafka(false, []kgo.Opt{cooperative(), nb.Opt()}, shareAlways())
	ending.Await()
	mark := nb.Mark()
	w.Eventually("b's client has fetched its offsets", func() bool {
		return nb.Count(mark, kmsg.OffsetFetch) > 0 && nb.Count(mark, kmsg.Heartbeat) > 5
	})
	sync := nb.Next(kmsg.SyncGroup, kit.Hold)
	c := w.StartKafka(false, []kgo.Opt{cooperative(), nc.Opt()}, shareAlways())
	sync.Await()
	owner := c.Own()
	w.writeUntilShared(nc, map[int32]*kit.Owner{owner.ID(): owner}, "new")
	ending.Release()

	stale := b.Own()
	for stale.ID() != owner.ID() {
		stale = b.Own()
	}
	first, second := owner.Write(w.Ctx, snapshot("k", "1", -1)), stale.Write(w.Ctx, snapshot("k", "2", -1))
	require.False(w, first == nil && second == nil, "two owners at the same time")
}
