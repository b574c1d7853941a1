package acceptance

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
)

// Under event time, the output of b waits for all earlier events, so the stop tries to finish the events of a.
func TestTheEventsOfAKeyStayInOrderIfAStopInterruptsARetry(t *testing.T) {
	spec := func(fold foldFunc) flow.Spec[int] {
		foldAndReport := func(ctx context.Context, k *flow.Key[int], event *kgo.Record) error {
			err := fold(ctx, k, event)
			k.Emit(&kgo.Record{Topic: "out", Key: k.Key(), Value: fmt.Append(nil, k.State)})
			return err
		}
		return flow.Spec[int]{Fold: foldAndReport, Clock: flow.WatermarkClock, Workers: 2, Poison: flow.Retry(3, time.Minute, flow.Stop())}
	}
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		c.CreateTopic("out")
		c.Produce(records("digits", "a:1 a:2 a:3 b:4")...)
		retrying := c.Start(runFlow(t, spec(appendDigitButFailOn("2"))))
		time.Sleep(time.Second)
		require.NoError(t, retrying.Stop())

		c.Settle(c.Start(runFlow(t, spec(appendDigit))))
		require.Equal(t, "a:1 a:12 a:123 b:4", listOf(c.Read("out")))
	})
}

func TestSeveralInputsAreMergedByTimestamp(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		addInput(w.Env, "other")
		for digit, topic := range []string{"other", "other", w.Input, "other", w.Input} {
			time.Sleep(time.Second)
			w.send(topic, fmt.Sprint("a:", digit+1))
		}

		// The records of the other input exist, so the flow must wait for them even beyond MergeWait.
		slowFetches := w.network.EmptyFetches("other", -1)
		w.startFlow(flow.Spec[int]{Fold: appendDigit}, persistence.MergeWait(time.Second))
		time.Sleep(10 * time.Second)
		slowFetches.Release()

		w.awaitOffset(2)
		require.Equal(t, map[string]string{"a": "12345"}, w.Values(0))
	})
}
