package persistencetest

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

// atomically runs Module.ProcessAtomically. Its calls take different times, so that they return out of order.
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

// serviceOf runs a loop. Each member calls newFunction once.
func serviceOf(loop loopMethod, newFunction func(*persistence.Module) func(*kgo.Record) error) Service {
	run := func(ctx context.Context, opts ...persistence.Option) error {
		return withModule(ctx, opts, func(ctx context.Context, m *persistence.Module) error {
			return loop(m, ctx, newFunction(m))
		})
	}
	return Service{Run: run, Events: events(12), Outputs: []string{"out"}}
}

// writeCarelessly never asks Contains, and writes two states and an output in three batches.
func writeCarelessly(m *persistence.Module) func(*kgo.Record) error {
	return func(e *kgo.Record) error {
		time.Sleep(time.Duration(2-e.Offset%3) * 20 * time.Millisecond) // calls return out of order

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
	s := serviceOf(atomicLoop, writeCarelessly)

	want, ok := expectedOutcome(t, s)
	require.True(t, ok)
	require.True(t, want.api.hasCalls(), "otherwise Check omits the scenario for redelivered records")

	Check(t, s)
}

func TestTheHintForAnExternalEffectNamesRepeatedCalls(t *testing.T) {
	tier.Long(t)
	var calls atomic.Int64
	s := atomically(func(m *persistence.Module, e *kgo.Record) error {
		calls.Add(1)
		return applyCount(m, e)
	})
	s.Events = events(6)
	s.Setup = func(*Cluster) { calls.Store(0) }
	s.External = func() map[string]string { return map[string]string{"calls": fmt.Sprint(calls.Load())} }

	require.Contains(t, fmt.Sprint(scenarioFailures(t, beforeReturn, s)), "ProcessAtomically can repeat a call, even without a crash")
}
