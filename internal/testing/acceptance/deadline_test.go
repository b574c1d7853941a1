package acceptance

import (
	"testing"
)

func TestTheStallDeadlineFailsARecoveryAndNamesTheCause(t *testing.T) {
	runScenarios(t,
		"RecoveryNamesATransactionThatNeverEnds",
		"TakeoverNamesATransactionThatNeverEnds",
		"RecoveryOfARecreatedTopicFails",
	)
}
