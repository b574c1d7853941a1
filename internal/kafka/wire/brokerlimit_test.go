package wire

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// A limit can be recognized while only seeds have answered. A start must then wait for admission, and not blame the addresses.
func TestARecognizedLimitCountsAsBeingTurnedAway(t *testing.T) {
	err := limitError(parseEndpoint("localhost:9092"))

	require.True(t, errdefs.IsTransient(err))
	require.True(t, errdefs.IsTurnedAway(err))
}
