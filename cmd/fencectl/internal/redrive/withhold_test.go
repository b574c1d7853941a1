package redrive

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence/internal/format"
)

func TestAPartialRebuildMayHaveMissedAnEventWithoutAnOffset(t *testing.T) {
	check := func(rebuiltFrom, originalOffset int64) error {
		meta := format.Metadata{End: 1, Backlog: format.Backlog{From: rebuiltFrom, End: 900, RebuiltAt: 2}}
		rebuilt := reader{group: "g", committed: kadm.OffsetResponses{"in": {0: {Offset: kadm.Offset{Metadata: meta.String()}}}}}
		return rebuilt.checkRebuilt(DeadLetter{Original: TopicPartition{Topic: "in"}, OriginalOffset: originalOffset, Attempts: 1}, 1)
	}

	require.NoError(t, check(500, 499))
	require.ErrorContains(t, check(500, 500), "nothing needs to be done")
	require.ErrorContains(t, check(0, format.Unknown), "nothing needs to be done")
	require.ErrorContains(t, check(500, format.Unknown), "if the event is older than that offset")
}
