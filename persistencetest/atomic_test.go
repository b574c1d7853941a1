package persistencetest

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

// atomically runs Module.ProcessAtomically. Its calls take different times, so that records finish out of order.
func atomically(process recordFunc) Service {
	return program{process: process, events: events(24)}.under(atomicLoop)
}

func TestProcessAtomicallyPassesWithTwoInputsAndALocalStore(t *testing.T) {
	s := atomically(applyCount)
	run := s.Run
	s.Run = func(ctx context.Context, opts ...persistence.Option) error {
		return run(ctx, append(opts, persistence.LocalStore(store.Memory(1<<20)))...)
	}
	for i, e := range s.Events {
		e.Topic = []string{"orders", "orders", "profiles"}[i%3]
	}
	Check(t, s)
}

func TestProcessAtomicallyPassesWithoutState(t *testing.T) {
	s := atomically(func(m *persistence.Module, e *kgo.Record) error {
		return reply(m, e, string(e.Value))
	})
	s.Stateless = true
	Check(t, s)
}

// atomicService runs Module.ProcessAtomically. Each member calls newFunction once.
func atomicService(newFunction func(*persistence.Module) func(*kgo.Record) error) Service {
	run := func(ctx context.Context, opts ...persistence.Option) error {
		return withModule(ctx, opts, func(ctx context.Context, m *persistence.Module) error {
			return m.ProcessAtomically(ctx, newFunction(m))
		})
	}
	return Service{Run: run, Events: events(12), Outputs: []string{"out"}}
}

// writeCarelessly never asks Contains, and writes two states and an output in three batches.
func writeCarelessly(m *persistence.Module) func(*kgo.Record) error {
	return func(e *kgo.Record) error {
		time.Sleep(time.Duration(2-e.Offset%3) * 20 * time.Millisecond) // records finish out of order

		pointer, invoice, err := currentInvoice(m, e)
		if err != nil {
			return err
		}
		if err := m.Write(e.Context, added(pointer, e, 1)); err != nil {
			return err
		}
		if err := m.Write(e.Context, invoice.Update(e, e.Value)); err != nil {
			return err
		}
		return m.Apply(e.Context, persistence.Batch{Outputs: []*kgo.Record{{Topic: "out", Key: invoice.Key, Value: e.Value}}})
	}
}

// countInVariable is wrong under any method, because a new member starts counting from zero.
func countInVariable(m *persistence.Module) func(*kgo.Record) error {
	var mu sync.Mutex
	counts := make(map[string]int)
	return func(e *kgo.Record) error {
		state, _, err := m.Recover(e.Context, e.Key)
		if err != nil {
			return err
		}

		mu.Lock()
		counts[string(e.Key)]++
		count := counts[string(e.Key)]
		mu.Unlock()
		return m.Write(e.Context, state.Update(e, fmt.Append(nil, count)))
	}
}

func TestACarelessFunctionPassesUnderProcessAtomically(t *testing.T) {
	tier.Long(t)
	s := atomicService(writeCarelessly)

	want, ok := expectedOutcome(t, s)
	require.True(t, ok)
	require.True(t, want.hasCalls(), "otherwise Check omits the scenarios for redelivered records")

	Check(t, s)
}

func TestStateInAVariableFailsUnderProcessAtomically(t *testing.T) {
	tier.Long(t)
	for _, scenario := range []string{behindSlowRecord, beforeReturn} {
		t.Run(scenario, func(t *testing.T) {
			messages := fmt.Sprint(scenarioFailures(t, scenario, atomicService(countInVariable)))
			require.Regexp(t, `key "k\d" has state "\d", want "3"`, messages)
			require.Contains(t, messages, "keep all state in snapshots")
			require.NotContains(t, messages, "Contains")
		})
	}
}
