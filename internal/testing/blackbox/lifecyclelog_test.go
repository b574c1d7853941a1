package blackbox

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

const (
	readyLine      = `level=INFO msg="the member is ready" group=`
	stopLine       = `msg="the member has stopped`
	cleanStopLine  = `level=INFO msg="the member has stopped cleanly" group=`
	failedStopLine = `level=ERROR msg="the member has stopped with an error" group=`
)

func TestAMemberLogsOnceThatItIsReadyAndThatItHasStopped(t *testing.T) {
	t.Parallel()
	ignore := func(*kgo.Record) error { return nil }
	for name, run := range map[string]func(context.Context, *persistence.Module) error{
		"ProcessAtomically":   func(ctx context.Context, m *persistence.Module) error { return m.ProcessAtomically(ctx, ignore) },
		"ProcessSequentially": func(ctx context.Context, m *persistence.Module) error { return m.ProcessSequentially(ctx, ignore) },
		"Run":                 func(ctx context.Context, m *persistence.Module) error { return runHandlers(m, ctx, ignore) },
		"flow": func(ctx context.Context, m *persistence.Module) error {
			f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { return nil }})
			if err != nil {
				return err
			}
			return f.Run(ctx, m)
		},
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 2, func(t *testing.T, w *kit.Env) {
				var log faketest.Log
				m, err := persistence.New(w.Options(quietOptions(false), persistence.Logger(log.Logger()))...)
				require.NoError(t, err)
				defer m.Close(context.Background())

				ctx, stop := context.WithCancel(w.Ctx)
				defer stop()
				result := make(chan error, 1)
				go func() { result <- run(ctx, m) }()

				w.Eventually("the line", func() bool { return log.Has(readyLine) })
				require.NoError(t, m.Health().Ready())
				time.Sleep(10 * time.Second)
				require.Empty(t, log.Lines(stopLine))

				stop()
				require.NoError(t, <-result)
				require.NoError(t, m.Close(context.Background()))
				require.Len(t, log.Lines(readyLine), 1)
				require.Len(t, log.Lines(stopLine), 1)
				require.True(t, log.Has(cleanStopLine))
			})
		})
	}
}

func TestAMemberThatFailsInItsRecoveryLogsOnlyItsStop(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		var log faketest.Log
		m, err := persistence.New(w.Options(quietOptions(false), persistence.Logger(log.Logger()))...)
		require.NoError(t, err)
		defer m.Close(context.Background())

		err = m.Run(w.Ctx, func(context.Context, *persistence.Partition) error {
			time.Sleep(10 * time.Second)
			return errors.New("a damaged state")
		})
		require.Error(t, err)
		require.True(t, log.Has("partition taken over"))
		require.Empty(t, log.Lines(readyLine))
		require.Len(t, log.Lines(stopLine), 1)
		require.True(t, log.Has(failedStopLine, "a damaged state"))
	})
}

func TestTheStopLineHasAFailureDuringTheShutdown(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		began := make(chan struct{})
		p := startAtomic(w, func(_ *persistence.Module, r *kgo.Record) error {
			close(began)
			<-persistence.Revoked(r.Context)
			return errors.New("a late failure")
		})
		produceKeys(w, 0, "a")
		<-began

		require.ErrorContains(t, p.stop(t), "a late failure")
		require.Len(t, p.log.Lines(stopLine), 1)
		require.True(t, p.log.Has(failedStopLine, "a late failure"))
	})
}
