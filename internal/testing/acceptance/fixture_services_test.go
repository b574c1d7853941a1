package acceptance

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/persistencetest"
)

type processFunc func(*persistence.Module, *kgo.Record) error

// processSequentially returns a service that passes each record to fn with Module.ProcessSequentially.
func processSequentially(fn processFunc) persistencetest.Run {
	return withModule(func(ctx context.Context, module *persistence.Module) error {
		return module.ProcessSequentially(ctx, func(r *kgo.Record) error { return fn(module, r) })
	})
}

// processAtomically returns a service that passes each record to fn with Module.ProcessAtomically.
func processAtomically(fn processFunc) persistencetest.Run {
	return withModule(func(ctx context.Context, module *persistence.Module) error {
		return module.ProcessAtomically(ctx, func(r *kgo.Record) error { return fn(module, r) })
	})
}

// overriding returns a service whose options take precedence over those of the test's cluster.
func overriding(run persistencetest.Run, overrides ...persistence.Option) persistencetest.Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		return run(ctx, slices.Concat(opts, overrides)...)
	}
}

// countOrder is the README's function.
func countOrder(module *persistence.Module, order *kgo.Record) error {
	state, _, err := module.Recover(order.Context, order.Key)
	if err != nil {
		return err
	}
	return module.Write(order.Context, state.Update(order, plusOne(state)))
}

func plusOne(state persistence.Snapshot) []byte {
	n, _ := strconv.Atoi(string(state.Value)) // 0 for a new key
	return []byte(strconv.Itoa(n + 1))
}

// poller is a member under Module.Run whose handlers leave their records to the test.
type poller struct {
	*persistence.Module
	w       *env
	records chan *kgo.Record
}

// startPoller starts a poller. Its handlers do not return when a revocation begins, so that the test can go on with their records.
func (w *env) startPoller(opts ...persistence.Option) poller {
	w.Helper()
	records := make(chan *kgo.Record, 100)
	handler := func(ctx context.Context, p *persistence.Partition) error {
		for {
			polled, err := p.Poll(ctx)
			if err != nil {
				select {
				case <-ctx.Done():
				case <-w.Ctx.Done():
				}
				return err
			}
			for _, r := range polled {
				records <- r
			}
		}
	}
	return poller{w.Handle(handler, w.kafka(), opts...).Module, w, records}
}

// next returns the next record that a handler has polled.
func (p poller) next() *kgo.Record {
	p.w.Helper()
	return kit.Await(p.w, p.records)
}

type foldFunc = func(context.Context, *flow.Key[int], *kgo.Record) error

// appendDigit is a fold whose state shows which events it has folded, and in which order.
func appendDigit(_ context.Context, k *flow.Key[int], event *kgo.Record) error {
	digit, err := strconv.Atoi(string(event.Value))
	k.State = 10*k.State + digit
	return err
}

var errBadEvent = errors.New("a bad event")

// appendDigitButFailOn returns a fold that fails for one digit, after it has changed the state.
func appendDigitButFailOn(digit string) foldFunc {
	return func(ctx context.Context, k *flow.Key[int], event *kgo.Record) error {
		err := appendDigit(ctx, k, event)
		if string(event.Value) == digit {
			return errBadEvent
		}
		return err
	}
}

// newFlow returns a flow whose default codec is JSON.
func newFlow(t testing.TB, spec flow.Spec[int]) *flow.Flow[int] {
	t.Helper()
	if spec.Codec == nil {
		spec.Codec = flow.JSON[int](1)
	}
	f, err := flow.New(spec)
	require.NoError(t, err)
	return f
}

func runFlow(t *testing.T, spec flow.Spec[int]) persistencetest.Run {
	t.Helper()
	return withModule(newFlow(t, spec).Run)
}

func (w *env) startFlow(spec flow.Spec[int], opts ...persistence.Option) (*flow.Flow[int], *kit.Member) {
	w.Helper()
	f := newFlow(w, spec)
	return f, w.Handle(f.Handle, w.kafka(), opts...)
}

// withModule makes a service of a function that needs a module.
func withModule(run func(context.Context, *persistence.Module) error) persistencetest.Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		module, err := persistence.New(opts...)
		if err != nil {
			return err
		}
		runErr := run(ctx, module)
		return errors.Join(runErr, module.Close(context.Background()))
	}
}

// acceptRewind makes a takeover read a rewound input again. By default it resumes from the snapshots.
func acceptRewind() persistence.Option {
	return persistence.OnMismatch(persistence.OffsetBehind, persistence.Accept)
}
