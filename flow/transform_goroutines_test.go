package flow_test

import (
	"context"
	"runtime"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
)

// The test counts the goroutines of the process, so it must not run in parallel with others.
func TestTheGoroutinesOfATransformDoNotGrowWithPartitionsTimesWorkers(t *testing.T) {
	const partitions, workers = 8, 100
	count := func(workers int) (backlog, idle int) {
		persistencetest.Bubble(t, partitions, func(c *persistencetest.Cluster) {
			for i := range 1000 {
				c.Produce(keyed(strconv.Itoa(i), ""))
			}
			var calls atomic.Int64
			release := make(chan struct{})
			m := c.Start(transform(flow.Transform{Workers: workers, Each: func(ctx context.Context, _ *kgo.Record) ([]*kgo.Record, error) {
				calls.Add(1)
				select {
				case <-release:
				case <-ctx.Done():
				}
				return nil, ctx.Err()
			}}))
			c.Eventually("all workers are busy", func() bool { return calls.Load() >= int64(workers) })
			time.Sleep(5 * time.Second) // every partition polls its events
			require.EqualValues(t, workers, calls.Load())
			backlog = runtime.NumGoroutine()
			close(release)
			c.Settle(m)
			idle = runtime.NumGoroutine()
			require.NoError(t, m.Stop())
		})
		return backlog, idle
	}
	const slack = workers / 2 // for the connections of the clients
	baseBacklog, baseIdle := count(1)
	backlog, idle := count(workers)
	assert.Less(t, backlog-baseBacklog, workers+slack, "additional goroutines in a backlog")
	assert.Less(t, idle-baseIdle, workers+slack, "additional goroutines without events")
}
