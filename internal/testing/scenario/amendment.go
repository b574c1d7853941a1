package scenario

import (
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// A transaction sends its offsets a second time if its snapshots lie above the log end that it has recorded. The brokers must
// store the second commit. There are two scenarios for each producer, so that each Half has both producers.
func amendmentScenarios() []Scenario {
	return []Scenario{
		{Name: "ACommitIsAmendedAfterAbortedSnapshots", Run: amendedCommit(persistence.ShareNever, kgo.TryAbort)},
		{Name: "ACommitIsAmendedAfterForeignSnapshots", Run: amendedCommit(persistence.ShareNever, kgo.TryCommit)},
		{Name: "ASharedCommitIsAmendedAfterAbortedSnapshots", Run: amendedCommit(persistence.ShareAlways, kgo.TryAbort), Partitions: 2},
		{Name: "ASharedCommitIsAmendedAfterForeignSnapshots", Run: amendedCommit(persistence.ShareAlways, kgo.TryCommit), Partitions: 2},
	}
}

func amendedCommit(sharing persistence.Sharing, foreignEnd kgo.TransactionEndTry) func(*Env) {
	return func(w *Env) {
		n := w.NewNetwork()
		m := w.StartKafka(false, []kgo.Opt{n.Opt()}, persistence.SharedTransactions(sharing))
		owners := m.OwnAll(int(w.Partitions))
		if sharing == persistence.ShareAlways {
			w.writeUntilShared(n, owners, "old")
		}

		foreign := w.Foreign("foreign")
		foreign.Begin("a", "1", "b", "1", "c", "1")
		foreign.End(foreignEnd)
		w.Settle()
		endBefore := w.End(w.State, 0)

		from := n.Mark()
		require.NoError(w, owners[0].Write(w.Ctx, snapshot("k", "new", -1)))
		require.True(w, hasAmendment(n.Log(from)), "the transaction must send its offsets again after its snapshots")

		w.Settle()
		committed, _ := format.ParseMetadata(w.Committed(0).Metadata)
		require.Greater(w, committed.End, endBefore, "the stored end must cover the snapshot")
		require.LessOrEqual(w, committed.End, w.End(w.State, 0))

		require.NoError(w, m.Stop())
		successors := w.Start(false).OwnAll(int(w.Partitions))
		require.Equal(w, "new", successors[0].State["k"])
	}
}

// hasAmendment reports whether one transaction has sent offsets twice.
func hasAmendment(log []kit.Exchange) bool {
	commits := 0
	for _, e := range log {
		switch kmsg.Key(e.Key()) {
		case kmsg.TxnOffsetCommit:
			commits++
		case kmsg.EndTxn:
			commits = 0
		}
		if commits > 1 {
			return true
		}
	}
	return false
}
