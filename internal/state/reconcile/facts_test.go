package reconcile

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

func TestASecondaryCommitSaysHowManyMarkersItCounts(t *testing.T) {
	metadata := format.Metadata{End: 5, Markers: 2}.ForSecondary("sales", "", 0)
	refunds := InputFacts{Input: "refunds", Committed: wire.Commit{Metadata: metadata.String()}}
	facts := Facts{Snapshots: wire.Span{End: 3}, Secondary: []InputFacts{refunds}}
	require.True(t, facts.NeedsMarkerCheck())
	require.EqualValues(t, 5, facts.checks()[1].VouchedEnd)

	facts.MarkersTakeNoOffset = true
	require.EqualValues(t, 3, facts.checks()[1].VouchedEnd)
}

func TestATailIsNotReadAgainIfItIsOnlyAMarker(t *testing.T) {
	needsTail := func(extraOffsets int64, endsWithoutRecord bool) bool {
		facts := consistentFacts()
		facts.Snapshots.End += extraOffsets
		facts.EndsWithoutRecord = endsWithoutRecord
		return Decide(facts, func(Mismatch) Choice { return Fail }).NeedTail
	}

	require.False(t, needsTail(1, true))
	require.True(t, needsTail(1, false))
	require.True(t, needsTail(2, true))
}
