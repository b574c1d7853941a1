package definition

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestABackfillWithoutPostponesStaysARevisionAfterTheNextDeploy(t *testing.T) {
	revisedAfterDeploy := func(postpones bool) int {
		steps := Description{Steps: []Step{{Name: "sum"}, {Name: "other"}}}
		stored := Definition{Description: steps, Postpones: postpones}
		stored.askToRecompute("sum", 1)

		next := Definition{Description: steps, Postpones: true}
		next.keepBackfills(stored)
		next.askToRecompute("other", 2)
		next.markRevisions(stored)

		require.Zero(t, next.Backfills["other"].Revised)
		return next.Backfills["sum"].Revised
	}

	require.Equal(t, 1, revisedAfterDeploy(false))
	require.Zero(t, revisedAfterDeploy(true))
}
