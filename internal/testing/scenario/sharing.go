package scenario

import (
	"strings"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// Partitions of a member commit together under an id that is not theirs. A takeover has to end
// that, and only that, which an earlier owner may still use.
var sharingStories = []Scenario{
	{Name: "ATakeoverEndsWhatAnEarlierOwnerSharesWithOthers", Run: sharedByAStaleOwner, Partitions: 4},
	{Name: "ATakeoverEndsWhatIsSharedByWhoCameInBetween", Run: sharedByWhoCameInBetween, Partitions: 2},
	{Name: "AMemberThatGivesPartitionsUpGoesOnSharing", Run: sharedByThoseThatStay, Partitions: 4},
}

func always() persistence.Option { return persistence.SharedTransactions(persistence.ShareAlways) }

// SharedID returns the id of shared transactions that a request is about, or "".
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

// sharedIDs are those that requests of a kind were about since a mark.
func sharedIDs(n *kit.Network, from int, key kmsg.Key) (ids []string) {
	for _, e := range n.Log(from) {
		if id := SharedID(e.Request); id != "" && e.Key() == key.Int16() {
			ids = append(ids, id)
		}
	}
	return ids
}

// together has all owners write a value at the same time.
func (w *Env) together(owners map[int32]*kit.Owner, value string) []<-chan error {
	w.Helper()
	var answers []<-chan error
	for _, o := range owners {
		answers = append(answers, w.Queue(w.Ctx, o, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", value, -1)}}))
	}
	return answers
}

// share has all owners write until they share transactions, and none goes alone.
func (w *Env) share(n *kit.Network, owners map[int32]*kit.Owner, value string) {
	w.Helper()
	from := n.Mark()
	w.Eventually("the partitions share transactions", func() bool {
		round := n.Mark()
		for _, answer := range w.together(owners, value) {
			require.NoError(w, kit.Await(w, answer))
		}
		return len(sharedIDs(n, from, kmsg.EndTxn)) > 2 && len(sharedIDs(n, round, kmsg.EndTxn)) == n.Count(round, kmsg.EndTxn)
	})
}

// A member that was thrown out has a transaction of all its partitions open, and a producer that
// nobody has fenced by taking theirs. Its successor waits for neither, and nothing of it counts.
func sharedByAStaleOwner(w *Env) {
	n, nb := w.NewNetwork(), w.NewNetwork()
	a := w.StartKafka(false, []kgo.Opt{n.Opt()}, always())
	stale := a.OwnAll(4)
	w.share(n, stale, "old")
	end := n.NextThat(kmsg.EndTxn, kit.Hold, func(r kmsg.Request) bool { return SharedID(r) != "" })
	alone := n.All(kmsg.EndTxn, kit.Hold) // a partition that has held up the others
	answers := w.together(stale, "stale")
	end.Await()
	inits := n.All(kmsg.InitProducerID, kit.Hold)
	heartbeats := n.MakeZombie(a.Module.Client())

	b := w.StartKafka(false, []kgo.Opt{nb.Opt()}, always())
	owners := b.OwnAll(4)
	require.Subset(w, sharedIDs(nb, 0, kmsg.InitProducerID), sharedIDs(n, 0, kmsg.EndTxn), "else a timeout has ended the transaction")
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
	for _, answer := range answers {
		require.Error(w, kit.Await(w, answer))
	}
	heartbeats.Release()
	for id := range owners {
		require.Equal(w, map[string]string{"k": "new"}, w.Values(id), "partition %d", id)
	}
}

// Partitions that are given up in order leave nothing behind that their next owner has to end.
func sharedByThoseThatStay(w *Env) {
	na, nb := w.NewNetwork(), w.NewNetwork()
	a := w.StartKafka(false, []kgo.Opt{na.Opt()}, always())
	owners := a.OwnAll(4)
	w.share(na, owners, "1")
	from := na.Mark()
	b := w.StartKafka(false, []kgo.Opt{nb.Opt()}, always())
	for id := range b.OwnAll(2) {
		kit.Await(w, owners[id].Revoked)
		delete(owners, id)
	}
	w.share(na, owners, "2")
	require.Empty(w, sharedIDs(na, from, kmsg.InitProducerID), "it goes on with the same producer")
	for _, id := range sharedIDs(nb, 0, kmsg.InitProducerID) {
		require.NotContains(w, sharedIDs(na, 0, kmsg.EndTxn), id)
	}
}

// A member ends what the one before it has shared. Meanwhile the group gives the partition to a third one, in one step,
// which takes it over and shares transactions, too.
func sharedByWhoCameInBetween(w *Env) {
	w.lead(InOneStep.lead())
	na, nb, nc := w.NewNetwork(), w.NewNetwork(), w.NewNetwork()
	a := w.StartKafka(false, []kgo.Opt{cooperative(), na.Opt()}, always())
	w.share(na, a.OwnAll(2), "old")
	earlier := sharedIDs(na, 0, kmsg.EndTxn)[0]
	id, _ := a.Module.Client().GroupMetadata()
	na.Cut()
	w.Evict(id)

	ending := nb.NextThat(kmsg.InitProducerID, kit.Hold, func(r kmsg.Request) bool { return SharedID(r) == earlier })
	b := w.StartKafka(false, []kgo.Opt{cooperative(), nb.Opt()}, always())
	ending.Await()
	mark := nb.Mark()
	w.Eventually("b's client has fetched its offsets", func() bool {
		return nb.Count(mark, kmsg.OffsetFetch) > 0 && nb.Count(mark, kmsg.Heartbeat) > 5
	})
	sync := nb.Next(kmsg.SyncGroup, kit.Hold)
	c := w.StartKafka(false, []kgo.Opt{cooperative(), nc.Opt()}, always())
	sync.Await()
	owner := c.Own()
	w.share(nc, map[int32]*kit.Owner{owner.ID(): owner}, "new")
	ending.Release()

	stale := b.Own()
	for stale.ID() != owner.ID() {
		stale = b.Own()
	}
	first, second := owner.Write(w.Ctx, snapshot("k", "1", -1)), stale.Write(w.Ctx, snapshot("k", "2", -1))
	require.False(w, first == nil && second == nil, "two owners at the same time")
}
