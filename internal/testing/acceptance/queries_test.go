package acceptance

import (
	"context"
	"maps"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

func TestAQueryCommitsTheStateThatItReturns(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		w.send(w.Input, "a:1 a:2")
		digits, _ := w.startFlow(flow.Spec[int]{Fold: appendDigit, Persist: flow.Every(time.Hour)})
		time.Sleep(5 * time.Second)
		require.Empty(t, w.Values(0))

		answer, err := digits.Get(w.Ctx, "a")
		require.NoError(t, err)
		require.Equal(t, 12, answer.State)
		require.Equal(t, map[string]string{"a": "12"}, w.Values(0))
	})
}

func TestAQueryWaitsForTheTransactionThatWritesItsKey(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		write := w.network.Next(kmsg.Produce, kit.Hold)
		w.send(w.Input, "a:1")
		digits, _ := w.startFlow(flow.Spec[int]{Fold: appendDigit})
		write.Await()

		ctx, cancel := context.WithTimeout(w.Ctx, time.Second)
		defer cancel()
		_, err := digits.Get(ctx, "a")
		require.ErrorIs(t, err, context.DeadlineExceeded)

		write.Release()
		answer, err := digits.Get(w.Ctx, "a")
		require.NoError(t, err)
		require.Equal(t, 1, answer.State)
	})
}

func TestAViewHasOnlyCommittedRows(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		w.send(w.State, "ann:1")
		writer := w.Foreign("writer")
		writer.Begin("ann", "2", "bob", "2")
		rows := w.startView()
		time.Sleep(time.Second)
		writer.End(kgo.TryAbort)

		require.Equal(t, map[string]int{"ann": 1}, rows())
	})
}

func TestAViewDropsTheRowsThatRetentionHasDeleted(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		w.send(w.State, "ann:1 bob:1")
		rows := w.startView()
		require.Equal(t, map[string]int{"ann": 1, "bob": 1}, rows())

		w.DeleteRecords(w.State, 0, 1)
		w.send(w.State, "bob:2")
		require.Equal(t, map[string]int{"bob": 2}, rows())
	})
}

func TestAViewMissesNoDeletionWhileItIsDisconnected(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		compact := w.expireTombstones()
		w.send(w.State, "ann:1 bob:1")
		rows := w.startView()
		require.Equal(t, map[string]int{"ann": 1, "bob": 1}, rows())

		w.network.Cut()
		w.send(w.State, "bob")
		w.send(w.State, "dan:1") // compaction leaves the last batch alone
		compact()
		w.network.Reconnect()
		require.Equal(t, map[string]int{"ann": 1, "dan": 1}, rows())
	})
}

// startView runs a view of the snapshot topic. rows waits until the view has caught up, and returns its contents.
func (w *env) startView() (rows func() map[string]int) {
	w.Helper()
	view, err := flow.NewView(flow.ViewConfig[int]{Topic: w.State, Codec: flow.JSON[int](1), Logger: w.LogRecorder().Logger()})
	require.NoError(w, err)

	ended := make(chan error)
	go func() { ended <- view.Run(w.Ctx, kgo.SeedBrokers(w.Brokers...), w.network.Opt()) }()
	w.Cleanup(func() { require.NoError(w, <-ended) })

	return func() map[string]int {
		w.Helper()
		ctx, cancel := context.WithTimeout(w.Ctx, kit.Timeout)
		defer cancel()
		require.NoError(w, view.Sync(ctx))
		return maps.Collect(view.All())
	}
}
