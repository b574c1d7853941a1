package acceptance

import "testing"

func TestRecoveryReadsToTheHighWatermark(t *testing.T) {
	runScenarios(t,
		"RecoveryWaitsForAForeignTransactionThatCommits",
		"RecoveryWaitsForAForeignTransactionThatAborts",
		"RecoveryOmitsRecordsAppendedAfterItsStart",
		"RecoveryDeliversDeletionsAndSkipsKeylessRecords",
	)
}

func TestTheStallDeadlineFailsARecoveryAndNamesTheCause(t *testing.T) {
	runScenarios(t,
		"RecoveryNamesATransactionThatNeverEnds",
		"TakeoverNamesATransactionThatNeverEnds",
		"RecoveryOfARecreatedTopicFails",
	)
}

func TestATakeoverFailsIfContinuingWouldLoseData(t *testing.T) {
	runScenarios(t,
		"SnapshotsTruncatedIsDecidedByFail",
		"SnapshotsEmptiedIsDecidedByFail",
		"OffsetAheadIsDecidedByFail",
		"OffsetBelowInputIsDecidedByFail",
		"InputRecreatedIsDecidedByFail",
		"TakeoverRefusesASnapshotTopicThatWasRecreated",
	)
}

func TestATakeoverResumesFromTheSnapshotsIfTheOffsetIsLost(t *testing.T) {
	runScenarios(t,
		"InputResumesFromSnapshotsWhenTheGroupsOffsetsAreGone",
		"OffsetMissingIsDecidedByResume",
		"OffsetBehindIsDecidedByResume",
	)
}
