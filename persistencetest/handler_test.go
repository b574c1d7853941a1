package persistencetest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// keyFlow processes the records of one key from one poll.
type keyFlow = func(*persistence.Module, *persistence.Partition, []*kgo.Record) error

// flowPerKey is a service under Module.Run. For each poll, it runs one flow for each key concurrently, and then advances the offset.
func flowPerKey(run keyFlow) Service {
	servePoll := func(ctx context.Context, m *persistence.Module, p *persistence.Partition) error {
		records, err := p.Poll(ctx)
		if err != nil {
			return err
		}
		byKey := make(map[string][]*kgo.Record)
		for _, r := range records {
			byKey[string(r.Key)] = append(byKey[string(r.Key)], r)
		}

		results := make(chan error)
		for _, ofKey := range byKey {
			go func() { results <- run(m, p, ofKey) }()
		}
		for range byKey {
			err = errors.Join(err, <-results)
		}
		if err != nil {
			return err
		}
		return p.Advance(records[len(records)-1])
	}

	return Service{Events: events(24), Outputs: []string{"out"}, Run: func(ctx context.Context, opts ...persistence.Option) error {
		return withModule(ctx, opts, func(ctx context.Context, m *persistence.Module) error {
			return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) (err error) {
				for err == nil {
					err = servePoll(ctx, m, p)
				}
				return err
			})
		})
	}}
}

// handlerService is flowPerKey with flows that pass each record to process, and then to Done.
func handlerService(process recordFunc) Service {
	return flowPerKey(func(m *persistence.Module, p *persistence.Partition, records []*kgo.Record) error {
		for _, r := range records {
			if err := process(m, r); err != nil {
				return err
			}
			if err := p.Done(r); err != nil {
				return err
			}
		}
		return nil
	})
}

// countBatch returns the writes that count an event, and whether the key's state already contains it.
func countBatch(m *persistence.Module, e *kgo.Record) (b persistence.Batch, replayed bool, err error) {
	state, _, err := m.Recover(e.Context, e.Key)
	n, _ := strconv.Atoi(string(state.Value))
	count := []byte(strconv.Itoa(n + 1))
	b.Snapshots = []persistence.Snapshot{state.Update(e, count)}
	b.Outputs = []*kgo.Record{{Topic: "out", Key: e.Key, Value: fmt.Appendf(nil, "%s %s", e.Topic, count)}}
	return b, state.Contains(e), err
}

func applyCount(m *persistence.Module, e *kgo.Record) error {
	if string(e.Value) == "ignored" {
		return nil
	}
	b, replayed, err := countBatch(m, e)
	if err != nil || replayed {
		return err
	}
	return m.Apply(e.Context, b)
}

func TestAHandlerThatWritesEachRecordPasses(t *testing.T) { Check(t, handlerService(applyCount)) }

func TestFlowsThatWriteOnceForEachPollPass(t *testing.T) {
	Check(t, flowPerKey(func(m *persistence.Module, _ *persistence.Partition, records []*kgo.Record) error {
		ctx := records[0].Context
		state, _, err := m.Recover(ctx, records[0].Key)
		if err != nil {
			return err
		}

		for _, r := range records {
			if !state.Contains(r) {
				state = added(state, r, 1)
			}
		}
		return m.Write(ctx, state)
	}))
}

func TestAHandlerWithTwoInputsPasses(t *testing.T) {
	s := handlerService(applyCount)
	for i, e := range s.Events {
		e.Topic = []string{"orders", "orders", "profiles"}[i%3]
	}
	Check(t, s)
}

func TestAHandlerWithoutStatePasses(t *testing.T) {
	forward := func(ctx context.Context, p *persistence.Partition) error {
		for {
			records, err := p.Poll(ctx)
			if err != nil {
				return err
			}
			for _, r := range records {
				output := &kgo.Record{Topic: "out", Key: r.Key, Value: r.Value}
				if err := p.Apply(ctx, persistence.Batch{Outputs: []*kgo.Record{output}, Through: r}); err != nil {
					return err
				}
			}
		}
	}
	Check(t, Service{Stateless: true, Events: events(24), Outputs: []string{"out"}, Run: func(ctx context.Context, opts ...persistence.Option) error {
		return withModule(ctx, opts, func(ctx context.Context, m *persistence.Module) error { return m.Run(ctx, forward) })
	}})
}

// Module.Recover reads a partition only when an event needs its state.
func TestAHandlerMayRecoverLateOrNotAtAll(t *testing.T) {
	t.Run("a partition has no early events", func(t *testing.T) {
		s := handlerService(applyCount)
		partition := func(e *kgo.Record) int { return kgo.StickyKeyPartitioner(nil).ForTopic("").Partition(e, 2) }
		first := partition(s.Events[0])
		early := slices.DeleteFunc(events(48), func(e *kgo.Record) bool { return partition(e) != first })
		s.Events = append(early[:12], s.Events...)
		require.Empty(t, scenarioFailures(t, "hanging transaction", s))
	})
	t.Run("the last events need no state", func(t *testing.T) {
		s := handlerService(applyCount)
		for _, e := range s.Events[16:] {
			e.Value = []byte("ignored")
		}
		require.Empty(t, scenarioFailures(t, "hanging transaction", s))
	})
}

func TestBrokenHandlersFail(t *testing.T) {
	for name, c := range map[string]struct {
		scenario, want string
		process        recordFunc
	}{
		"Contains is not asked": {"members come and go", "a crash would apply that record twice", countOrder},
		"the answer of Contains is ignored": {duplicateDelivery, "an event was folded twice", func(m *persistence.Module, e *kgo.Record) error {
			b, _, err := countBatch(m, e)
			return errors.Join(err, m.Apply(e.Context, b))
		}},
		"the error of a write is ignored": {"failed writes", "Call Advance or Done only after the write", func(m *persistence.Module, e *kgo.Record) error {
			_ = applyCount(m, e)
			return nil
		}},
	} {
		t.Run(name, func(t *testing.T) {
			require.Contains(t, fmt.Sprint(scenarioFailures(t, c.scenario, handlerService(c.process))), c.want)
		})
	}
}
