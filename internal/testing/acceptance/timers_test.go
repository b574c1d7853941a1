package acceptance

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestATimerSurvivesACrashAndFiresOnceUnlessItIsCanceled(t *testing.T) {
	const delay, openOrders = 20 * time.Second, 40
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		remind := runFlow(t, flow.Spec[int]{
			Fold: func(_ context.Context, k *flow.Key[int], order *kgo.Record) error {
				if string(order.Value) == "paid" {
					k.CancelTimer("reminder")
				} else {
					k.SetTimer("reminder", k.Now().Add(delay))
				}
				return nil
			},
			Timer: func(_ context.Context, k *flow.Key[int], _ string) error {
				k.State++
				k.Emit(&kgo.Record{Topic: "reminders", Key: k.Key()})
				return nil
			},
		})
		c.CreateTopic("reminders")
		c.Produce(records("orders", "ann:open ann:paid")...)
		want := map[string]string{"ann": "0"}
		for i := range openOrders {
			c.Produce(records("orders", fmt.Sprint(i, ":open"))...)
			want[fmt.Sprint(i)] = "1"
		}

		first := c.Start(remind)
		c.Settle(first)
		first.Crash()
		second := c.Start(remind)
		time.Sleep(2 * delay)
		require.NoError(t, second.Stop())

		require.Equal(t, want, c.State())
		require.Len(t, c.Read("reminders"), openOrders)
	})
}

func TestATickCommitsItsOutputsTogetherWithItsStates(t *testing.T) {
	reportAndReset := func(_ context.Context, tick *flow.Tick[int]) error {
		total := 0
		err := tick.Each(func(k *flow.Key[int]) error {
			total += k.State
			k.State = 0
			return nil
		})
		tick.Emit(&kgo.Record{Topic: "out", Key: []byte("total"), Value: fmt.Append(nil, total)})
		return err
	}
	inEnv(t, 1, func(t *testing.T, w *env) {
		w.send(w.Input, "a:1 b:2")
		w.startFlow(flow.Spec[int]{Fold: appendDigit, Tick: reportAndReset, TickEvery: 10 * time.Second})
		w.awaitOffset(2)

		// Without the response, the member cannot begin a second transaction.
		response := w.network.Next(kmsg.EndTxn, kit.HoldReply)
		defer response.Release()
		response.Await()

		require.Equal(t, "total:3", listOf(w.Read("out", 0)))
		require.Equal(t, map[string]string{"a": "0", "b": "0"}, w.Values(0))
	})
}

func TestTheEventsOfAnExpiredKeyAreNotFoldedAgain(t *testing.T) {
	const timeToLive = 10 * time.Second
	forward := flow.Spec[int]{Fold: func(_ context.Context, k *flow.Key[int], order *kgo.Record) error {
		k.Emit(&kgo.Record{Topic: "out", Key: order.Key, Value: order.Value})
		k.ExpireAt(k.Now().Add(timeToLive))
		return nil
	}}
	inEnv(t, 1, func(t *testing.T, w *env) {
		w.send(w.Input, "ann:tea ann:milk")
		_, first := w.startFlow(forward)
		w.awaitOffset(2)
		require.NoError(t, first.Stop())

		// The key expires after a rewind, and before its events are delivered again.
		w.SetOffset(0, 0)
		slowInput := w.network.EmptyFetches(w.Input, -1)
		w.startFlow(forward, acceptRewind())
		time.Sleep(5*time.Minute + timeToLive) // an expiry waits five minutes for a backlog that is stuck
		require.Empty(t, w.Values(0))
		slowInput.Release()

		w.awaitOffset(2)
		require.Equal(t, "ann:tea ann:milk", listOf(w.Read("out", 0)))
	})
}
