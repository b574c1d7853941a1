package pebblestore

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
)

// runCounter runs a flow that counts each key's events on disk, and emits the count a minute after the last one.
func runCounter(ctx context.Context, dir string, opts ...persistence.Option) error {
	f, err := flow.New(flow.Spec[int]{
		Codec: flow.JSON[int](1),
		Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
			k.State++
			k.SetTimer("quiet", time.Now().Add(time.Minute))
			return nil
		},
		Timer: func(_ context.Context, k *flow.Key[int], _ string) error {
			k.Emit(&kgo.Record{Topic: "counts", Value: []byte(strconv.Itoa(k.State))})
			return nil
		},
	})
	if err != nil {
		return err
	}
	module, err := persistence.New(append(opts, persistence.LocalStore(New(dir, minBudget)))...)
	if err != nil {
		return err
	}
	defer module.Close(context.Background())
	return f.Run(ctx, module)
}

func countedEvents(n, keys int) (events []*kgo.Record) {
	for i := range n {
		events = append(events, &kgo.Record{Key: fmt.Append(nil, "key", i%keys), Value: []byte("event")})
	}
	return events
}

func TestAFlowKeepsStateAndTimersAcrossRestarts(t *testing.T) {
	dir := t.TempDir()
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.CreateTopic("counts")
		var read atomic.Int64 // snapshots that takeovers read from Kafka
		trace := persistence.WithTrace(persistence.Trace{RecoveryDone: func(i persistence.RecoveryInfo) { read.Add(i.Records) }})
		run := func(ctx context.Context, opts ...persistence.Option) error {
			return runCounter(ctx, dir, append(opts, trace)...)
		}
		for range 2 {
			m := c.Start(run)
			c.Produce(countedEvents(150, 50)...)
			c.Settle(m)
			time.Sleep(time.Second) // the copy reads the writes back
			require.NoError(t, m.Stop())
		}
		c.Start(run)
		time.Sleep(2 * time.Minute)
		counts := c.Read("counts")
		require.Len(t, counts, 50)
		for _, r := range counts {
			require.Equal(t, "6", string(r.Value))
		}
		require.Zero(t, read.Load())
	})
}

func TestAFlowPassesCheck(t *testing.T) {
	persistencetest.Check(t, persistencetest.Service{
		Events:  countedEvents(12, 4),
		Outputs: []string{"counts"},
		Rest:    2 * time.Minute,
		Run: func(ctx context.Context, opts ...persistence.Option) error {
			dir, err := os.MkdirTemp("", "counter") // members run at the same time, so each needs its own
			if err != nil {
				return err
			}
			defer os.RemoveAll(dir)
			return runCounter(ctx, dir, opts...)
		},
	})
}
