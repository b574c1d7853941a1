package acceptance

import "testing"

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

func TestTheStableTransactionalIDLetsATakeoverAbortAnUnfinishedTransaction(t *testing.T) {
	runScenarios(t,
		"TakeoverAbortsAnOpenTransactionAtOnce",
		"ATakeoverFencesAStaleOwnersSharedProducer",
		"AProducerFencedFromOutsideIsReplaced",
	)
}
