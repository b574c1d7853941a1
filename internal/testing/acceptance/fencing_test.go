package acceptance

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

func TestWithoutTheFenceAStaleOwnerCorruptsTheState(t *testing.T) {
	runScenarios(t, "AnUnfencedStaleOwnerCorruptsTheState")
}

func TestGenerationFencingRejectsAStaleOwner(t *testing.T) {
	runScenarios(t,
		"AStaleOwnerCannotOverwriteNewerSnapshots",
		"AStaleOwnerIsRefusedBeforeTheNewOwnerHasAProducer",
		"AStaleOwnersOffsetOnlyCommitIsRefused",
		"AStaleGenerationAloneIsRefused",
		"AnOwnerWithAnotherPrefixIsFencedByItsGeneration",
		"EarlyRecordsOfAnEvictedOwnerAreAborted",
		"TheOldProcessOfAStaticMemberIsRefused",
		"FirstWriteOfAnOwnershipCarriesTheResumeOffset",
		"NothingIsWrittenWithoutAMembership",
	)
}

// The brokers check a member's generation, but not which partitions it owns.
func TestAStaleOwnerWithACurrentGenerationCannotWrite(t *testing.T) {
	runScenarios(t,
		"AMemberBlockedInJoinGroupCannotOverwriteItsSuccessor",
		"AMemberBlockedInSyncGroupCannotOverwriteADepartedSuccessor",
		"AStaleFlushIsRefusedAfterALeaderMovedItInOneStep",
		"AStaleFlushWithAnotherPrefixIsRefusedAfterALeaderMovedItInOneStep",
		"AnOwnerThatMissedAnAssignmentIsFencedAfterAGroupBecameEager",
		"AFencedOwnersReacquireCommitsNothingAfterAGroupBecameEager",
		"AFencedPartitionIsNotReacquiredDuringARevocation",
		"APartitionRevokedWhileBeingRefusedIsNotTakenOverLater",
		"AHandleThatOutlivesItsOwnershipIsRefused",
		"AHandlerThatIsStuckLosesItsPartitionAfterTheRevokeTimeout",
		"ALostPartitionFailsAllCallsAtOnce",
	)
}

func TestAValidOwnerKeepsWritingThroughARebalance(t *testing.T) {
	runScenarios(t,
		"AWriteThatIsRefusedInARebalanceCommitsUnderTheNextGeneration",
		"EarlyRecordsCommitUnderTheNextGeneration",
	)
}

func TestARevocationFlushesUnderEachRebalanceProtocol(t *testing.T) {
	runScenarios(t,
		"ARevocationFlushesQueuedWritesUnderEager",
		"ARevocationFlushesQueuedWritesUnderCooperative",
		"ARevocationFlushesQueuedWritesUnderKIP848",
	)
}

// The old owner stays in the group with a current generation, and the new owner has no producer yet.
func TestAPartitionCannotBeWrittenOnceItIsHandedOver(t *testing.T) {
	inEnv(t, 2, func(t *testing.T, w *env) {
		first := w.Start(false)
		owners := first.OwnAll(2)
		takeover := w.network.All(kmsg.InitProducerID, kit.Hold)
		second := w.StartKafka(false, w.kafka())
		takeover.Await()

		results := make(map[int32]error)
		for id, owner := range owners {
			results[id] = owner.Write(w.Ctx, persistence.NewSnapshot(nil, []byte("ann"), []byte("1")))
		}
		takeover.Release()

		moved := second.Own()
		require.ErrorIs(t, results[moved.ID()], persistence.ErrRevoked)
		require.Empty(t, moved.State)
	})
}

// A program may drop a record for which it got ErrNotOwned, so no later record of that partition may commit.
func TestEveryCallFailsAfterErrNotOwned(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		module := w.startPoller(persistence.Kafka(kgo.Balancers(kgo.RangeBalancer()))) // a rebalance revokes all partitions
		w.send(w.Input, "ann:tea bob:tea")
		ann, bob := module.next(), module.next()
		partition, err := module.Partition(0)
		require.NoError(t, err)

		sealed.Open(module.Module).Client().ForceRebalance()
		kit.Await(t, persistence.Revoked(ann.Context))
		_, _, err = module.Recover(ann.Context, ann.Key)
		require.ErrorIs(t, err, persistence.ErrNotOwned)

		require.ErrorIs(t, module.Write(bob.Context, persistence.NewSnapshot(bob, bob.Key, bob.Value)), persistence.ErrNotOwned)
		require.ErrorIs(t, partition.Done(bob), persistence.ErrRevoked)
	})
}
