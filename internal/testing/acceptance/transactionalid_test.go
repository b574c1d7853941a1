package acceptance

import (
	"testing"
)

func TestTheStableTransactionalIDLetsATakeoverAbortAnUnfinishedTransaction(t *testing.T) {
	runScenarios(t,
		"TakeoverAbortsAnOpenTransactionAtOnce",
		"ATakeoverFencesAStaleOwnersSharedProducer",
		"AProducerFencedFromOutsideIsReplaced",
	)
}
