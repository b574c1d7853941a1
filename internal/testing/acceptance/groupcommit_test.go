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
		"TheWritesOfCallsTakeEffectOnceDespiteLostReplies",
		"CloseFlushesThenCommitsThenLeaves",
	)
}

func TestAFailedWriteNeverBecomesVisible(t *testing.T) {
	runScenarios(t,
		"AWriteCanceledWhileQueuedIsNotCommitted",
		"OnlyTheCallerFailsIfTheBrokerRejectsARecordAsTooLarge",
		"AWriteThatTheBrokersRefuseAfterItsCallNamesItsRecord",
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

// DeadLetter returns before its commit, even under Run.
func TestQueuedDeadLettersAndWritesCommitInOrder(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		module := w.startPoller()
		w.send(w.Input, "a:1 b:2 c:3")
		a, b, c := module.next(), module.next(), module.next()

		firstEnd := w.network.Next(kmsg.EndTxn, kit.Hold)
		require.NoError(t, module.DeadLetter(a, "out", errBadEvent))
		firstEnd.Await()
		require.NoError(t, module.DeadLetter(b, "out", errBadEvent))
		time.AfterFunc(time.Second, firstEnd.Release)
		require.NoError(t, module.Apply(c.Context, persistence.Batch{Outputs: []*kgo.Record{{Topic: "out", Key: c.Key, Value: c.Value}}}))

		require.Equal(t, "a:1 b:2 c:3", listOf(w.Read("out", 0)))
	})
}
