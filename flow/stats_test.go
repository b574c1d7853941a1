package flow_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestStatsOfAFlow(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		standing := make(chan struct{})
		f, err := flow.New(flow.Spec[string]{
			Codec: flow.JSON[string](1), Poison: flow.DeadLetters("dead"), TimerPoison: flow.DeadLetters("dead"),
			Fold: func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
				k.State = string(e.Value)
				switch string(e.Value) {
				case "bad":
					return errors.New("test failure")
				case "panic":
					panic("test failure")
				case "timer":
					k.SetTimer("t", k.Now().Add(time.Minute))
				case "large":
					k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 2_000_000)})
				case "slow":
					time.Sleep(time.Second)
				case "stands":
					<-standing
				}
				return nil
			},
			Timer: func(context.Context, *flow.Key[string], string) error { return errors.New("test failure") },
		})
		require.NoError(t, err)
		event := func(key, value string) *kgo.Record { return &kgo.Record{Key: []byte(key), Value: []byte(value)} }
		c.Produce(event("a", "good"), event("b", "bad"), event("c", "panic"), event("", "no key"), event("d", "timer"), event("e", "large"), event("f", "slow"))
		m := c.Start(runOnModule(f.Run))
		c.Settle(m)
		time.Sleep(2 * time.Minute)
		c.Settle(m)
		s := f.Stats()
		require.Equal(t, map[string]uint64{"error": 1, "panic": 1, "no key": 1, "timer": 1, "refused": 1}, s.DeadLetters)
		require.EqualValues(t, 1, s.Calls.Buckets[9], "one fold took a second")
		require.Less(t, time.Second, s.Calls.Bound(9))
		require.Greater(t, time.Second, s.Calls.Bound(8))
		require.Equal(t, time.Second, s.Calls.Total)
		require.Equal(t, 3, s.Keys)
		require.Zero(t, s.InFlight+s.Unsaved+s.TimersDue)

		before := callsIn(s)
		c.Produce(event("a", "stands"), event("a", "good"))
		time.Sleep(time.Second)
		require.Equal(t, 2, f.Stats().InFlight)
		close(standing)
		c.Settle(m)
		require.NoError(t, m.Stop())
		s = f.Stats()
		require.Equal(t, before+2, callsIn(s), "the counters keep their values")
		require.Zero(t, s.Keys)
	})
}

func callsIn(s flow.Stats) (n uint64) {
	for _, calls := range s.Calls.Buckets {
		n += calls
	}
	return n
}

func TestStatsOfATransform(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		standing := make(chan struct{})
		tr, err := flow.NewTransform(flow.Transform{Poison: flow.DeadLetters("dead"), Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			if string(e.Value) == "bad" {
				return nil, errors.New("test failure")
			}
			<-standing
			return nil, nil
		}})
		require.NoError(t, err)
		m := c.Start(runOnModule(tr.Run, persistence.SnapshotTopic(""), persistence.Stateless()))
		c.Produce(&kgo.Record{Value: []byte("bad")})
		c.Settle(m)
		require.Equal(t, map[string]uint64{"error": 1, "panic": 0, "no key": 0, "timer": 0, "refused": 0}, tr.Stats().DeadLetters)
		c.Produce(&kgo.Record{Value: []byte("good")})
		time.Sleep(time.Second)
		require.Equal(t, 1, tr.Stats().InFlight)
		close(standing)
		c.Settle(m)
		require.Zero(t, tr.Stats().InFlight)
		require.EqualValues(t, 2, callsIn(tr.Stats()))
		require.NoError(t, m.Stop())
	})
}
