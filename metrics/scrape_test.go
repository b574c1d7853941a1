package metrics

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
)

type fixedStats flow.Stats

func (s fixedStats) Stats() flow.Stats { return flow.Stats(s) }

func TestTheStatsOfSeveralFlowsAddUpAndKeepTheLowestWatermark(t *testing.T) {
	times := func(n int, watermark time.Time) fixedStats {
		return fixedStats{
			Calls:       flow.Durations{Total: time.Duration(n), Buckets: [13]uint64{0: uint64(n), 12: uint64(2 * n)}},
			DeadLetters: map[string]uint64{"error": uint64(n)},
			InFlight:    n, Keys: 2 * n, Unsaved: 3 * n, TimersDue: 4 * n, Queued: 5 * n, LateEvents: uint64(6 * n), Watermark: watermark,
		}
	}

	early, late, none := time.Unix(1, 0), time.Unix(2, 0), time.Time{}
	flows := []Flow{times(1, none), times(2, late), times(4, early), times(8, none), times(16, late)}
	require.Equal(t, times(31, early).Stats(), sumStats(flows))
}
