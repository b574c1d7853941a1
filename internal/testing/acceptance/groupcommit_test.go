package acceptance

import "testing"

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
