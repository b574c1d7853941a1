package localcopy

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/kafka/follow"
	"github.com/kafkafence/persistence/store"
)

func openSet(t *testing.T, cfg Config) *Set {
	cfg.Logger, cfg.StallTimeout = slog.New(slog.DiscardHandler), time.Minute
	s, err := Open(t.Context(), cfg)
	require.NoError(t, err)
	return s
}

func TestOverlaysShareTheirBudgetByDemand(t *testing.T) {
	const budget, partitions, rowBytes = 400 << 20, 10, 1 << 20
	s, value := openSet(t, Config{Store: store.Memory(budget)}), make([]byte, rowBytes-160)
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	var leases []*Lease
	for id := range int32(partitions) {
		leases = append(leases, s.Acquire(id, LeaseConfig{}))
	}
	var admitted []int64
	for _, l := range leases {
		n := int64(0)
		for ; l.AwaitRoom(canceled) == nil; n++ {
			l.Committed([]Row{{Value: value}}, n+1)
		}
		admitted = append(admitted, n)
	}
	require.Equal(t, []int64{55, 5, 5, 5, 5, 5, 5, 5, 5, 5}, admitted, "MiB of a quarter of the budget")
}

// The follower restarts a load that has delivered nothing without discarding its checkpoint.
func TestCheckpointAcceptsALowerLogStart(t *testing.T) {
	s := openSet(t, Config{Store: store.Memory(1)})
	for _, logStart := range []int64{50, 0} {
		sink{s}.Progress(0, follow.Progress{Loading: true, LogStart: logStart, Next: logStart, Fresh: time.Now()})
	}
	require.NoError(t, s.Close())
	require.Zero(t, openSet(t, s.cfg).checkpoints()[0].LogStart)
}
