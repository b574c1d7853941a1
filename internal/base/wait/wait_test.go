package wait

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestASleepWithoutADurationReportsWhetherTheContextHasEnded(t *testing.T) {
	ended, cancel := context.WithCancel(t.Context())
	cancel()

	for _, d := range []time.Duration{0, -time.Second} {
		for range 100 { // a select would choose at random between the timer and the context
			require.True(t, Sleep(t.Context(), d))
			require.False(t, Sleep(ended, d))
		}
	}
}

func TestASleepWithoutADurationReportsWhetherThePartitionIsRevoked(t *testing.T) {
	owned := make(chan struct{})
	revoked := make(chan struct{})
	close(revoked)

	for _, d := range []time.Duration{0, -time.Second} {
		for range 100 { // a select would choose at random between the timer and the channel
			require.True(t, SleepUnlessRevoked(t.Context(), owned, d))
			require.False(t, SleepUnlessRevoked(t.Context(), revoked, d))
		}
	}
}
