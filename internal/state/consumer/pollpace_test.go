package consumer

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestOnlyAStreamOfPollsWithoutABacklogIsPaced(t *testing.T) {
	var pace pollPace
	now := time.Now()
	for range pollBurst {
		require.Zero(t, pace.pause(now, time.Second, bufferUsage{}))
	}

	require.Zero(t, pace.pause(now, 0, bufferUsage{}), "the commits do not wait")
	for _, backlog := range []bufferUsage{{backlogs: 1}, {paused: 1}, {draining: 1}} {
		require.Zero(t, pace.pause(now, time.Second, backlog))
	}

	for range 3 {
		pause := pace.pause(now, time.Second, bufferUsage{})
		require.Equal(t, maxPollInterval, pause)
		now = now.Add(pause)
	}
}
