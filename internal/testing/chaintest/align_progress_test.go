package chaintest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/randomrun"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// Partitions of two inputs are dense, sparse, empty, end early or lie far off, and members come and go. All events
// must be committed in time, and the windows must count each one once.
func TestAlignedInputsAlwaysMakeProgress(t *testing.T) {
	tier.Long(t)
	for seed := range faketest.Seeds(3) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			const partitions, period = 3, time.Hour
			var logs, ends []alignLog
			total := 0
			for _, topic := range []string{"in", "table"} {
				for partition := range int32(partitions) {
					log := alignLog{topic, partition, 1200 + random.IntN(1200), 1000 * time.Hour, 0}
					kind := random.Uint64N(8)
					if len(logs) == 0 { // every run has a partition that stays behind
						kind = seed % 3
					}
					switch log.every = period / time.Duration(log.events); kind {
					case 0:
						log.events = 0
					case 1:
						log.events /= 10
					case 2:
						log.from = 0
					case 3:
						log.events, log.every = log.events/50, log.every*50
					}
					logs, total = append(logs, log), total+log.events
					ends = append(ends, alignLog{topic, partition, 1, 2000 * time.Hour, time.Second})
				}
			}
			persistencetest.Bubble(t, partitions, func(c *persistencetest.Cluster) {
				c.SetInputs("in", "link", "table")
				c.CreateTopic("counts")
				alignProduce(t, c, logs...)
				start := func() *persistencetest.Member {
					spec, err := window.Count(window.Tumbling(10*time.Minute, 0), window.Final, func(r window.Result[int64]) (*kgo.Record, error) {
						return &kgo.Record{Topic: "counts", Value: fmt.Append(nil, r.Value)}, nil
					})
					require.NoError(t, err)
					spec.Rekey = alignRekey("in", "link")
					if random.IntN(3) == 0 {
						spec.Persist = flow.Every(time.Second)
					}
					// All partitions have the same key.
					return c.Start(alignService(alignFlow(t, spec), persistence.OnMismatch(persistence.SplitKey, persistence.Accept)))
				}
				group := randomrun.NewGroup(random, start)
				group.Join()
				for range seed % 4 {
					time.Sleep(time.Duration(random.IntN(2000)) * time.Millisecond)
					group.Join()
					switch random.IntN(3) {
					case 0:
						group.CrashOldest()
					case 1:
						require.NoError(t, group.StopOldest())
					}
				}
				c.Settle(group.Members...)
				alignProduce(t, c, ends...)
				c.Settle(group.Members...)
				counted := 0
				for _, r := range c.Read("counts") {
					var n int
					_, err := fmt.Sscan(string(r.Value), &n)
					require.NoError(t, err)
					counted += n
				}
				require.Equal(t, total, counted)
			})
		})
	}
}

// Partition 0 is sparse, so it is held for most of the time that the slow partition 1 needs.
func TestAHeldPartitionCommitsAndIsNotStalled(t *testing.T) {
	tier.Long(t)
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.SetInputs("in")
		c.CreateTopic("link")
		alignProduce(t, c, alignLog{"in", 0, 2000, 0, time.Minute}, alignLog{"in", 1, 2000, 0, time.Second})
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Rekey: []flow.Rekey{{From: "in", To: "link", Key: func(e *kgo.Record) ([]byte, error) {
			if e.Partition == 1 {
				alignWork(e, 5*time.Millisecond)
			}
			return e.Key, nil
		}}}}
		var log faketest.Log
		member := c.Start(alignService(alignFlow(t, spec), persistence.ProgressTimeout(2*time.Second),
			persistence.HandlerTimeout(2*time.Second, persistence.EndRun), persistence.Logger(log.Logger())))
		c.Eventually("the slow partition is almost done", func() bool { return c.Committed(1) > 1800 })
		require.InDelta(t, 1100, c.Committed(0), 150)
		c.Settle(member)
		require.Empty(t, log.Lines("is stalled"))
		require.Empty(t, log.Lines("is stuck"))
	})
}

// The second input follows the wall clock at a distance, like the results of a long window.
func TestLiveTrafficIsNotHeld(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("ahead", "behind")
		var folded atomic.Int64
		c.Start(alignService(alignFlow(t, flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock,
			Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { folded.Add(1); return nil }})))
		for second := range int64(12) {
			now := time.Since(time.UnixMilli(0))
			alignProduce(t, c, alignLog{"ahead", 0, 300, now - time.Hour, time.Millisecond}, alignLog{"behind", 0, 1, now - 2*time.Hour, time.Millisecond})
			time.Sleep(time.Second)
			if second > 1 { // the member has started
				require.Equal(t, 301*(second+1), folded.Load())
			}
		}
	})
}
