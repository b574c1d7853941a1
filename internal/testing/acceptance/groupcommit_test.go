package acceptance

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

func TestSnapshotsOutputsAndTheOffsetCommitTogetherOrNotAtAll(t *testing.T) {
	runScenarios(t,
		"OutputsAreVisibleIfTheBatchCommitted",
		"ABatchIsNeverCommittedInPart",
		"AnAdvanceWithNothingToWriteIsCommitted",
	)
}

func TestAnAcknowledgedWriteIsDurable(t *testing.T) {
	runScenarios(t,
		"AllConcurrentWritesAreStored",
		"AWriteCommitsOnceDespiteAnyLostRequestOrResponse",
		"AWriteSucceedsAfterATransactionTimeout",
		"ALostEndTxnRequestIsResolved",
		"ALostEndTxnRequestIsResolvedDuringShutdown",
		"ALostEndTxnReplyIsResolved",
		"SubmittedBatchesTakeEffectOnceDespiteLostReplies",
		"CloseFlushesThenCommitsThenLeaves",
	)
}

func TestAFailedWriteNeverBecomesVisible(t *testing.T) {
	runScenarios(t,
		"AWriteCanceledWhileQueuedIsNotCommitted",
		"OnlyTheCallerFailsIfTheBrokerRejectsARecordAsTooLarge",
		"ASubmittedBatchThatTheBrokersRefuseNamesItsRecord",
		"ARevokeIsBoundedWhenATransactionHangs",
	)
}

func TestADelayedRequestCannotChangeALaterTransaction(t *testing.T) {
	runScenariosOnKafka3(t,
		"ADelayedRequestDoesNotAffectALaterTransaction",
		"ADelayedRequestDoesNotAffectALaterSharedTransaction",
		"ADelayedOffsetCommitDoesNotRewindTheOffset",
	)
}

func TestGroupCommitPutsConcurrentWritesIntoOneTransaction(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		owner := w.StartKafka(false, w.kafka()).Own()
		queue := func(key string) <-chan error {
			snapshot := persistence.NewSnapshot(nil, []byte(key), []byte("1"))
			return w.Queue(w.Ctx, owner, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot}})
		}
		start := w.network.Mark()

		firstEnd := w.network.Next(kmsg.EndTxn, kit.Hold)
		results := []<-chan error{queue("a")}
		firstEnd.Await()
		results = append(results, queue("b"), queue("c"), queue("d"))
		firstEnd.Release()
		for _, result := range results {
			require.NoError(t, kit.Await(t, result))
		}

		require.Equal(t, "a:1 b:1 c:1 d:1", listOf(w.Read(w.State, 0)))
		require.Equal(t, 2, w.network.Count(start, kmsg.EndTxn), "one transaction for a, and one for the others")
	})
}

func TestSubmittedBatchesAndWritesCommitInOrder(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		module := w.newModule()
		w.send(w.Input, "a:1 b:2 c:3")
		polled := w.poll(module, 3)
		copyOf := func(r *kgo.Record) persistence.Batch {
			return persistence.Batch{Outputs: []*kgo.Record{{Topic: "out", Key: r.Key, Value: r.Value}}}
		}

		firstEnd := w.network.Next(kmsg.EndTxn, kit.Hold)
		require.NoError(t, module.Submit(polled[0], copyOf(polled[0])))
		firstEnd.Await()
		require.NoError(t, module.Submit(polled[1], copyOf(polled[1])))
		time.AfterFunc(time.Second, firstEnd.Release)
		require.NoError(t, module.Apply(polled[2].Context, copyOf(polled[2])))

		require.Equal(t, "a:1 b:2 c:3", listOf(w.Read("out", 0)))
	})
}
