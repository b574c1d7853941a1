package acceptance

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestAFailedFoldStopsTheFlowBeforeItsEvent(t *testing.T) {
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		failSlowly := func(ctx context.Context, k *flow.Key[int], event *kgo.Record) error {
			time.Sleep(time.Second)
			return appendDigitButFailOn("2")(ctx, k, event)
		}
		c.Produce(records("digits", "a:1")...)
		failing := c.Start(runFlow(t, flow.Spec[int]{Fold: failSlowly}))
		c.Settle(failing)

		c.Produce(records("digits", "a:2 a:3")...)
		require.ErrorIs(t, failing.Wait(), errBadEvent)
		require.EqualValues(t, 1, c.Committed(0))

		c.Settle(c.Start(runFlow(t, flow.Spec[int]{Fold: appendDigit})))
		require.Equal(t, map[string]string{"a": "123"}, c.State())
	})
}

func TestAFailedFoldIsRolledBackAndBecomesADeadLetter(t *testing.T) {
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		c.CreateTopic("dead")
		c.Produce(records("digits", "a:1 a:2 a:3")...)
		c.Settle(c.Start(runFlow(t, flow.Spec[int]{Fold: appendDigitButFailOn("2"), Poison: flow.DeadLetters("dead")})))

		require.Equal(t, map[string]string{"a": "13"}, c.State())
		require.Equal(t, "a:2", listOf(c.Read("dead")))
	})
}

func TestAFlowContinuesAfterAnOutageOfAllBrokers(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		const transactionTimeout = 5 * time.Second
		w.send(w.Input, "a:1")
		_, member := w.startFlow(flow.Spec[int]{Fold: appendDigit}, persistence.TransactionTimeout(transactionTimeout))
		w.awaitOffset(1)

		write := w.network.Next(kmsg.Produce, kit.Hold)
		w.send(w.Input, "a:2")
		write.Await()
		w.network.Cut()
		time.Sleep(4 * transactionTimeout)
		w.network.Heal()

		w.send(w.Input, "a:3")
		w.awaitOffset(3)
		require.Equal(t, map[string]string{"a": "123"}, w.Values(0))
		require.NoError(t, member.Stop())
	})
}
