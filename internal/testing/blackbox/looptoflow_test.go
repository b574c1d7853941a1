package blackbox

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// startReminders is a startFunc for a flow that counts like countRecord. It ignores its function.
func startReminders(w *kit.Env, _ processFunc, opts ...persistence.Option) *processor {
	reminders, err := flow.New(flow.Spec[int]{
		Codec: flow.JSON[int](1),
		Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
			k.State++
			k.SetTimer("unpaid", k.Now().Add(2*time.Minute))
			k.ExpireAt(k.Now().Add(3 * time.Minute))
			return nil
		},
		Timer: func(_ context.Context, k *flow.Key[int], _ string) error {
			k.Emit(&kgo.Record{Topic: "out", Value: k.Key()})
			return nil
		},
	})
	require.NoError(w, err)

	run := func(m *persistence.Module, ctx context.Context, _ func(*kgo.Record) error) error {
		return reminders.Run(ctx, m)
	}
	return startWith(w, run, nil, opts...)
}

// The loop does not renew the expiry, which would therefore delete an active key.
func TestALoopKeepsTheNamedTimersOfAFlowsKeys(t *testing.T) {
	rewrite := onTick{time.Second, func(m *persistence.Module, tick *kgo.Record) error {
		return setText(m, tick, "ann", textOf(m, tick, "ann"))
	}}

	deleteOnce := func(m *persistence.Module, r *kgo.Record) error {
		state, _, err := m.Recover(r.Context, r.Key)
		if err != nil || state.Contains(r) {
			return err
		}
		return deleteState(m, r, string(r.Key))
	}

	for name, startLoop := range map[string]startFunc{
		"ProcessSequentially": startSequential,
		"ticks":               withTicks(rewrite),
		"ProcessAtomically":   startAtomic,
		"Run":                 startHandlers,
	} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "ann bob cy")
				startFunc(startReminders).run(t, w, 3, nil)

				produceCommands(w, w.Input, "ann order", "ann order", "cy delete")
				startLoop.runFor(t, w, 20*time.Second, func(m *persistence.Module, r *kgo.Record) error {
					if string(r.Value) == "delete" {
						return deleteOnce(m, r)
					}
					return countRecord(m, r)
				})

				startFunc(startReminders).runFor(t, w, 4*time.Minute, nil)
				require.ElementsMatch(t, []string{"ann", "bob"}, outputValues(w))
				require.Equal(t, map[string]string{"ann": "3"}, w.Values(0))
			})
		})
	}
}

func TestTheFirstTickAfterAFlowIsTheNextMultiple(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, "ann")
		startFunc(startReminders).runFor(t, w, 4*time.Minute, nil)
		sleepUntil(15 * time.Minute)
		produceKeys(w, 0, "bob")
		runSequentially(t, w, 2, countRecord)
		withTicks(announce("reset", 10*time.Minute)).runFor(t, w, 30*time.Second, countRecord)
		require.Equal(t, []string{"ann"}, outputValues(w))
	})
}

func TestALoopThatWritesTheRecoveredHeadersDropsOnlyTheExpiry(t *testing.T) {
	assignValue := func(m *persistence.Module, r *kgo.Record) error {
		state, _, err := m.Recover(r.Context, r.Key)
		if err != nil || state.Contains(r) {
			return err
		}
		state.Value = []byte("2")
		state.SourceOffset = r.Offset
		return m.Write(r.Context, state)
	}
	for name, start := range map[string]startFunc{"sequential": startSequential, "handlers": startHandlers} {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) {
				produceKeys(w, 0, "ann")
				startFunc(startReminders).run(t, w, 1, nil)
				produceKeys(w, 0, "ann")
				start.run(t, w, 2, assignValue)

				startFunc(startReminders).runFor(t, w, 4*time.Minute, nil)
				require.Equal(t, []string{"ann"}, outputValues(w))
				require.Equal(t, map[string]string{"ann": "2"}, w.Values(0))
			})
		})
	}
}
