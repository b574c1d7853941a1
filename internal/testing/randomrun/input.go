// Package randomrun has what the randomized tests of flows and jobs share: how their input is interleaved, and which
// faults hit their members. Each test keeps its own programs, its own model and its own checks.
package randomrun

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/persistencetest"
)

// Interleave splits logs into batches of up to maxBatch records of one log, and keeps the order of each log. Each batch comes
// from one of the first spread logs that have records left, so with a small spread, some logs run far ahead of others.
func Interleave(r *rand.Rand, logs [][]*kgo.Record, spread, maxBatch int) (batches [][]*kgo.Record) {
	remaining := slices.Clone(logs)
	for {
		remaining = slices.DeleteFunc(remaining, func(log []*kgo.Record) bool { return len(log) == 0 })
		if len(remaining) == 0 {
			return batches
		}

		i := r.IntN(min(spread, len(remaining)))
		n := min(1+r.IntN(maxBatch), len(remaining[i]))
		batches = append(batches, remaining[i][:n:n])
		remaining[i] = remaining[i][n:]
	}
}

// Backlog produces all batches at once. It returns three empty ones, so that [Feed] still injects faults.
func Backlog(c *persistencetest.Cluster, batches [][]*kgo.Record) [][]*kgo.Record {
	c.Produce(slices.Concat(batches...)...)
	return make([][]*kgo.Record, 3)
}

// Feed starts a member, and produces the batches with random pauses and about four faults. It returns the members
// that are running by then.
func Feed(t *testing.T, r *rand.Rand, c *persistencetest.Cluster, run persistencetest.Run, batches [][]*kgo.Record) *Group {
	t.Helper()
	const faults = 4

	g := NewGroup(r, func() *persistencetest.Member { return c.Start(run) })
	g.Join()
	for _, batch := range batches {
		if len(batch) > 0 {
			c.Produce(batch...)
		}
		longestPause := faketest.Pick(r, 5*time.Millisecond, 50*time.Millisecond, time.Second)
		time.Sleep(time.Duration(r.Int64N(int64(longestPause))))
		if r.IntN(len(batches)) >= faults {
			continue
		}

		require.NoError(t, g.InjectFault())
		if r.IntN(3) > 0 { // otherwise the next batch, or the next fault, meets the takeover
			time.Sleep(g.UntilTakeover() + time.Second)
		}
	}
	return g
}
