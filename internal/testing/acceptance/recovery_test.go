package acceptance

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

func TestRecoveryReadsToTheHighWatermark(t *testing.T) {
	runScenarios(t,
		"RecoveryWaitsForAForeignTransactionThatCommits",
		"RecoveryWaitsForAForeignTransactionThatAborts",
		"RecoveryOmitsRecordsAppendedAfterItsStart",
		"RecoveryDeliversDeletionsAndSkipsKeylessRecords",
	)
}

// Kafka answers with empty fetch responses when a read from tiered storage times out.
func TestRecoveryIsCompleteDespiteEmptyFetchResponses(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		w.Seed()
		w.send(w.State, "ann:1 bob:2")
		empty := w.network.EmptyFetches(w.State, 3)

		owner := w.StartKafka(false, w.kafka()).Own()
		require.Equal(t, map[string]string{"seed": "0", "ann": "1", "bob": "2"}, owner.State)
		require.Equal(t, 3, empty.Hits())
	})
}

func TestRecoverWaitsForAWriteWhoseOutcomeIsUnknown(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		module := w.startPoller()
		w.send(w.Input, "ann:tea")
		order := module.next()
		state, _, err := module.Recover(order.Context, order.Key)
		require.NoError(t, err)
		require.False(t, state.Contains(order))

		end := w.network.Next(kmsg.EndTxn, kit.Hold)
		ctx, cancel := context.WithTimeout(order.Context, time.Second)
		defer cancel()
		require.ErrorIs(t, module.Write(ctx, state.Update(order, []byte("1"))), persistence.ErrUnknownOutcome)

		time.AfterFunc(time.Second, end.Release)
		state, _, err = module.Recover(order.Context, order.Key)
		require.NoError(t, err)
		require.Equal(t, "1", string(state.Value))
	})
}
