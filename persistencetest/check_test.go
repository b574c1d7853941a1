package persistencetest

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func events(n int) (all []*kgo.Record) {
	for i := range n {
		all = append(all, &kgo.Record{Key: fmt.Append(nil, "k", i%4), Value: fmt.Append(nil, i)})
	}
	return all
}

// counting returns a correct service: a flow that counts events and emits each count.
func counting(change func(s *flow.Spec[int])) Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Poison: flow.DeadLetters("dead"), Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			if string(e.Value) == "7" {
				return errors.New("it is seven")
			}
			k.State++
			k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: strconv.AppendInt(nil, int64(k.State), 10)})
			return nil
		}}
		if change != nil {
			change(&spec)
		}
		f, err := flow.New(spec)
		if err != nil {
			return err
		}
		return withModule(ctx, opts, f.Run)
	}
}

// withModule creates a module and passes it to run.
func withModule(ctx context.Context, opts []persistence.Option, run func(context.Context, *persistence.Module) error) error {
	m, err := persistence.New(opts...)
	if err != nil {
		return err
	}
	defer m.Close(context.Background())
	return run(ctx, m)
}

func counter(change func(s *flow.Spec[int])) Service {
	return Service{Run: counting(change), Events: events(24), Outputs: []string{"out", "dead"}}
}

// handler returns a correct service that uses only the root package.
func handler(fold func(counts map[string]persistence.Snapshot, e *kgo.Record) (persistence.Snapshot, bool)) Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		return withModule(ctx, opts, func(ctx context.Context, m *persistence.Module) error { return m.Run(ctx, handle(fold)) })
	}
}

func handle(fold func(counts map[string]persistence.Snapshot, e *kgo.Record) (persistence.Snapshot, bool)) persistence.Handler {
	return func(ctx context.Context, p *persistence.Partition) error {
		counts, err := kit.RecoverStates(ctx, p)
		if err != nil {
			return err
		}
		return serve(ctx, p, counts, fold)
	}
}

func serve(ctx context.Context, p *persistence.Partition, counts map[string]persistence.Snapshot, fold func(counts map[string]persistence.Snapshot, e *kgo.Record) (persistence.Snapshot, bool)) (err error) {
	for err == nil {
		var events []*kgo.Record
		if events, err = p.Poll(ctx); err != nil {
			return err
		}
		b := persistence.Batch{Through: events[len(events)-1]}
		for _, e := range events {
			s, ok := fold(counts, e)
			if !ok {
				continue
			}
			counts[string(e.Key)] = s
			b.Snapshots = append(b.Snapshots, s)
			b.Outputs = append(b.Outputs, &kgo.Record{Topic: "out", Key: e.Key, Value: s.Value})
		}
		err = p.Apply(ctx, b)
	}
	return err
}

func increment(counts map[string]persistence.Snapshot, e *kgo.Record) persistence.Snapshot {
	n, _ := strconv.Atoi(string(counts[string(e.Key)].Value))
	return persistence.Snapshot{Key: e.Key, Value: strconv.AppendInt(nil, int64(n+1), 10), SourceOffset: e.Offset}
}

func deduplicatingFold(counts map[string]persistence.Snapshot, e *kgo.Record) (persistence.Snapshot, bool) {
	if s, ok := counts[string(e.Key)]; ok && e.Offset <= s.SourceOffset {
		return persistence.Snapshot{}, false
	}
	return increment(counts, e), true
}

// eachEvent is a counting handler that calls write for each new event and the snapshot that it causes.
func eachEvent(write func(context.Context, *persistence.Partition, *kgo.Record, persistence.Snapshot) error) Service {
	h := func(ctx context.Context, p *persistence.Partition) error {
		counts, err := kit.RecoverStates(ctx, p)
		for err == nil {
			var events []*kgo.Record
			events, err = p.Poll(ctx)
			for _, e := range events {
				if s, ok := deduplicatingFold(counts, e); ok {
					counts[string(e.Key)] = s
					err = write(ctx, p, e, s)
				} else {
					err = p.Advance(e)
				}
				if err != nil {
					break
				}
			}
		}
		return err
	}
	return Service{Events: events(24), Run: func(ctx context.Context, opts ...persistence.Option) error {
		return withModule(ctx, opts, func(ctx context.Context, m *persistence.Module) error { return m.Run(ctx, h) })
	}}
}

// flowOf is a flow with a JSON state whose fold does not depend on the event.
func flowOf[S any](fold func(*flow.Key[S])) Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		f, err := flow.New(flow.Spec[S]{Codec: flow.JSON[S](1), Fold: func(_ context.Context, k *flow.Key[S], _ *kgo.Record) error {
			fold(k)
			return nil
		}})
		if err != nil {
			return err
		}
		return withModule(ctx, opts, f.Run)
	}
}

func TestAHandlerThatAdvancesAfterItsWritePasses(t *testing.T) {
	require.Empty(t, scenarioFailures(t, "failed writes", eachEvent(func(ctx context.Context, p *persistence.Partition, e *kgo.Record, s persistence.Snapshot) error {
		if err := p.Write(ctx, s); err != nil {
			return err
		}
		return p.Advance(e)
	})))
}

func TestASetOfKeysPasses(t *testing.T) {
	declared := Service{Events: events(6), EmptyStates: true, Run: flowOf(func(*flow.Key[struct{}]) {})}
	require.Empty(t, scenarioFailures(t, "members come and go", declared))
	withOutputs := Service{Events: events(6), Outputs: []string{"out"}, Run: flowOf(func(k *flow.Key[struct{}]) {
		if !k.Exists() {
			k.Emit(&kgo.Record{Topic: "out", Key: k.Key()})
		}
	})}
	require.Empty(t, scenarioFailures(t, "members come and go", withOutputs))
}

func TestOnlyErrorsThatReportAShutdownAreIgnored(t *testing.T) {
	for _, err := range []error{nil, context.Canceled, errors.Join(fmt.Errorf("polling: %w", context.Canceled), persistence.ErrClosed)} {
		require.True(t, isShutdown(err), "%v", err)
	}
	unflushed := &persistence.UnflushedError{Err: context.Canceled}
	for _, err := range []error{errors.New("other"), unflushed, fmt.Errorf("run: %w", errors.Join(context.Canceled, unflushed))} {
		require.False(t, isShutdown(err), "%v", err)
	}
}

func TestACorrectFlowPasses(t *testing.T) { Check(t, counter(nil)) }

// withOptions adds a service's own options, as it would have in production.
func withOptions(run Run, own ...persistence.Option) Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		return run(ctx, append(own[:len(own):len(own)], opts...)...)
	}
}

func TestACorrectFlowPassesUnderKIP848(t *testing.T) {
	tier.Long(t)
	s := counter(nil)
	s.Run = withOptions(s.Run, persistence.Kafka(kgo.ServerSideBalancer()))
	Check(t, s)
}

func TestACorrectFlowPassesWithProductionOptions(t *testing.T) {
	for name, o := range map[string]persistence.Option{
		"TLS":                       persistence.Kafka(kgo.DialTLSConfig(new(tls.Config))),
		"SASL":                      persistence.Kafka(kgo.SASL(scram.Auth{User: "service", Pass: "secret"}.AsSha512Mechanism())),
		"long revoke timeout":       persistence.RevokeTimeout(20 * time.Second),
		"high recovery concurrency": persistence.RecoveryConcurrency(100),
		"short stall timeout":       persistence.RecoveryStallTimeout(10 * time.Second),
	} {
		t.Run(name, func(t *testing.T) {
			s := counter(nil)
			s.Run = withOptions(s.Run, persistence.RecoveryMaxBytes(100<<20), o)
			require.Empty(t, scenarioFailures(t, "hanging transaction", s))
		})
	}
}

// Outcomes are compared after the timers have fired, and are read from the service's own snapshot topic.
func TestACorrectFlowWithTimersAndItsOwnSnapshotTopicPasses(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs all scenarios")
	}
	var calls atomic.Int64
	run := counting(func(s *flow.Spec[int]) {
		fold := s.Fold
		s.Fold = func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
			k.SetTimer("later", time.Now().Add(20*time.Minute))
			return fold(ctx, k, e)
		}
		s.Timer = func(_ context.Context, k *flow.Key[int], _ string) error {
			calls.Add(1)
			k.State = -k.State
			k.Emit(&kgo.Record{Topic: "out", Key: k.Key(), Value: []byte("later")})
			return nil
		}
	})
	service := Service{Events: events(24), Outputs: []string{"out", "dead"}, Rest: 21 * time.Minute, Run: func(ctx context.Context, opts ...persistence.Option) error {
		return run(ctx, append(opts, persistence.SnapshotTopic("own"), persistence.CreateSnapshotTopic(-1, nil))...)
	}}
	want, ok := expectedOutcome(t, service)
	require.True(t, ok)
	require.Equal(t, map[string]string{"k0": "-6", "k1": "-6", "k2": "-6", "k3": "-5"}, want.state)
	require.GreaterOrEqual(t, calls.Load(), int64(8))
	Check(t, service)
}

func TestACorrectHandlerPasses(t *testing.T) {
	Check(t, Service{Run: handler(deduplicatingFold), Events: events(24), Outputs: []string{"out"}, Partitions: 1})
}

// transform returns a correct stateless service.
func transform(each func(context.Context, *kgo.Record) ([]*kgo.Record, error)) Run {
	return func(ctx context.Context, opts ...persistence.Option) error {
		f, err := flow.NewTransform(flow.Transform{Each: each})
		if err != nil {
			return err
		}
		return withModule(ctx, opts, f.Run)
	}
}

func TestACorrectTransformPasses(t *testing.T) {
	Check(t, Service{Stateless: true, Events: events(24), Outputs: []string{"out"}, Run: transform(func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
		return []*kgo.Record{{Topic: "out", Key: e.Key, Value: e.Value}}, nil
	})})
}

func TestACorrectFlowThatPersistsLatePasses(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs all scenarios")
	}
	Check(t, delayedPersist(2*time.Minute))
}

// delayedPersist returns a flow that delays its writes, with rest as Service.Rest.
func delayedPersist(rest time.Duration) Service {
	s := counter(func(f *flow.Spec[int]) {
		f.Persist = flow.Every(2 * time.Minute)
		f.Fold = func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error { k.State++; return nil }
	})
	s.Events, s.Rest = s.Events[:12], rest
	return s
}

func TestCheckKeepsTheTopicNames(t *testing.T) {
	s := Service{Events: events(6), SnapshotTopic: "orders-state", Run: topicLogger("orders")}
	s.Setup = func(c *Cluster) { require.Equal(c.env, "orders-state", c.Snapshots()) }
	s.Events[1].Topic = "orders"
	want, ok := expectedOutcome(t, s)
	require.True(t, ok)
	require.Equal(t, `["orders","orders"]`, want.state["k0"])
}

// An example is a service whose sessions have all expired by the end.
func TestAServiceThatDeletesAllItsKeysPasses(t *testing.T) {
	s := Service{Events: events(24), Run: counting(func(f *flow.Spec[int]) {
		f.Poison = flow.Stop() // there is no dead-letter topic
		f.Fold = func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
			if k.State++; k.State%2 == 0 {
				k.Delete()
			}
			return nil
		}
	})}
	require.Empty(t, scenarioFailures(t, "members come and go", s))
}

// The service is correct. Only the scenario "duplicate delivery" repeats its outputs.
func TestOutputsOfReadOnlyFoldsAreDuplicatedOnlyOnRedelivery(t *testing.T) {
	tier.Long(t)
	s := counter(func(f *flow.Spec[int]) {
		fold := f.Fold
		f.Fold = func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
			if string(e.Key) != "k3" { // k3 is alone in its partition, so no other key causes its snapshot to be written
				return fold(ctx, k, e)
			}
			k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: e.Value})
			k.Unchanged()
			return nil
		}
	})
	for _, scenario := range Scenarios() {
		t.Run(scenario.Name, func(t *testing.T) {
			messages := scenarioFailures(t, scenario.Name, s)
			if scenario.Name != "duplicate delivery" {
				require.Empty(t, messages)
				return
			}
			require.NotEmpty(t, messages)
			for _, difference := range messages {
				require.Contains(t, difference, "skip this scenario")
			}
		})
	}
}

// The scenario must hide snapshots, so that a recovery that does not wait would miss them.
func TestAHangingTransactionHidesSnapshots(t *testing.T) {
	bubble(t, func(t *testing.T) {
		k := newScenarioRun(t, counter(nil), "")
		run, hidden := k.service.Run, make([]int64, k.env.Partitions) // hidden is measured when the last member starts
		k.service.Run = func(ctx context.Context, opts ...persistence.Option) error {
			for id := range hidden {
				hidden[id] = k.env.End(k.env.State, int32(id)) - k.env.Stable(k.env.State, int32(id))
			}
			return run(ctx, opts...)
		}
		k.hangingTransaction()
		for _, records := range hidden {
			require.Greater(t, records, int64(1), "one record belongs to the open transaction")
		}
	})
}

// recorder is a testing.TB that records failures instead of failing the test.
type recorder struct {
	testing.TB
	mu       sync.Mutex
	messages []string
	failed   atomic.Bool
}

func (r *recorder) Helper() {}
func (r *recorder) Errorf(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failed.Store(true)
	r.messages = append(r.messages, fmt.Sprintf(format, args...))
}
func (r *recorder) Fatalf(format string, args ...any) { r.Errorf(format, args...); r.FailNow() }
func (r *recorder) Failed() bool                      { return r.failed.Load() }

// FailNow aborts the test function, like testing.T.FailNow.
func (r *recorder) FailNow() { r.failed.Store(true); panic(stop{}) }

type stop struct{}

// scenarioFailures runs a service in one scenario and returns the failure messages.
func scenarioFailures(t *testing.T, name string, s Service) (messages []string) {
	t.Helper()
	for _, scenario := range Scenarios() {
		if scenario.Name != name {
			continue
		}
		var runs [2]outcome
		caught := func(f func(testing.TB)) bool {
			messages = append(messages, failures(t, f)...)
			return len(messages) == 0
		}
		for i := range runs {
			caught(func(t testing.TB) { runs[i] = runWithoutFaults(t, s, runs[0].isJob) })
		}
		if caught(func(t testing.TB) { checkDeterministic(t, s, runs) }) {
			scenario.checkIn(caught, s, runs[1], target{})
		}
		return messages
	}
	t.Fatalf("there is no scenario %q", name)
	return nil
}

// Each planted fault is detected by the scenario that targets it.
func TestPlantedFaultsAreFound(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		scenario string
		service  func() Service
		want     string
	}{
		"a replayed event is folded again": {"duplicate delivery", func() Service {
			return Service{Events: events(24), Outputs: []string{"out"}, Run: handler(func(counts map[string]persistence.Snapshot, e *kgo.Record) (persistence.Snapshot, bool) {
				return increment(counts, e), true
			})}
		}, "an event was folded twice"},
		"an output bypasses the transaction": {"crash before the end", func() Service {
			s := counter(nil)
			s.Run = func(ctx context.Context, opts ...persistence.Option) error {
				return withModule(ctx, opts, func(ctx context.Context, m *persistence.Module) error {
					f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
						k.State++
						return sealed.Open(m).Client().ProduceSync(ctx, &kgo.Record{Topic: "out", Key: e.Key, Value: strconv.AppendInt(nil, int64(k.State), 10)}).FirstErr()
					}})
					if err != nil {
						return err
					}
					return f.Run(ctx, m)
				})
			}
			return s
		}, "produced outside its event's transaction"},
		"state outlives its ownership": {"crash before the end", func() Service {
			var mu sync.Mutex
			kept := make(map[string]int)
			s := counter(nil)
			s.Run = counting(func(f *flow.Spec[int]) {
				f.Fold = func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
					mu.Lock()
					defer mu.Unlock()
					if string(e.Value) == "0" { // the first of each run
						clear(kept)
					}
					kept[string(e.Key)]++
					k.State = kept[string(e.Key)]
					return nil
				}
			})
			return s
		}, "saw uncommitted state"},
		"an offset passes unpersisted events": {"crash after the end", func() Service {
			s := counter(nil)
			s.Run = handler(func(counts map[string]persistence.Snapshot, e *kgo.Record) (persistence.Snapshot, bool) {
				counts[string(e.Key)] = increment(counts, e)
				n, _ := strconv.Atoi(string(e.Value))
				return counts[string(e.Key)], string(e.Key) != "k1" || n >= 16
			})
			return s
		}, `key "k1" has state`},
		"the service is not deterministic": {"members come and go", func() Service {
			var n atomic.Int64
			return counter(func(f *flow.Spec[int]) {
				f.Fold = func(_ context.Context, k *flow.Key[int], e *kgo.Record) error { k.State = int(n.Add(1)); return nil }
			})
		}, "the service is not deterministic"},
		"a truncation is accepted": {"truncation", func() Service {
			s := counter(nil)
			run := s.Run
			s.Run = func(ctx context.Context, opts ...persistence.Option) error {
				return run(ctx, append(opts, persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Accept))...)
			}
			return s
		}, "waiting for a member to exit"},
		"the service does not recover, and has no events on partition 0": {"hanging transaction", func() Service {
			elsewhere := slices.DeleteFunc(events(24), func(e *kgo.Record) bool { return kgo.StickyKeyPartitioner(nil).ForTopic("").Partition(e, 2) == 0 })
			kept := make(map[string]persistence.Snapshot)
			fold := func(counts map[string]persistence.Snapshot, e *kgo.Record) (persistence.Snapshot, bool) {
				if e.Offset == 0 { // the first of each run
					clear(kept)
				}
				return deduplicatingFold(counts, e)
			}
			h := func(ctx context.Context, p *persistence.Partition) error { return serve(ctx, p, kept, fold) }
			return Service{Events: elsewhere, Outputs: []string{"out"}, Run: func(ctx context.Context, opts ...persistence.Option) error {
				return withModule(ctx, opts, func(ctx context.Context, m *persistence.Module) error { return m.Run(ctx, h) })
			}}
		}, "partition 1 was processed"},
		"the service fails": {"members come and go", func() Service {
			return counter(func(f *flow.Spec[int]) {
				f.Fold = func(context.Context, *flow.Key[int], *kgo.Record) error { return errors.New("test failure") }
				f.Poison = flow.Stop()
			})
		}, "test failure"},
		"a stateless service writes nothing": {"members come and go", func() Service {
			return Service{Stateless: true, Events: events(24), Run: transform(func(context.Context, *kgo.Record) ([]*kgo.Record, error) { return nil, nil })}
		}, "nothing to compare"},
		"a stateful service writes nothing": {"members come and go", func() Service {
			return counter(func(f *flow.Spec[int]) {
				f.Fold = func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error { k.Skip(); return nil }
			})
		}, "nothing to compare"},
		"the service needs more time than Rest": {"members come and go", func() Service { return delayedPersist(30 * time.Second) }, "Service.Rest"},
		"an event of a join has no topic": {"members come and go", func() Service {
			s := counter(nil)
			s.Events[0].Topic, s.Events[1].Topic = "orders", "profiles"
			return s
		}, `Service.Events[2] has Topic ""`},
		"an event's topic is not an input": {"members come and go", func() Service {
			s := counter(nil)
			s.Inputs, s.Events[3].Topic = []string{"orders"}, "order"
			return s
		}, `Service.Events[3] has Topic "order"`},
		"Skip names an unknown scenario": {"members come and go", func() Service {
			s := counter(nil)
			s.Skip = []string{"duplicates"}
			return s
		}, `there is no scenario "duplicates"`},
		"the handler advances before it writes": {"failed writes", func() Service {
			return eachEvent(func(ctx context.Context, p *persistence.Partition, e *kgo.Record, s persistence.Snapshot) error {
				if err := p.Advance(e); err != nil {
					return err
				}
				return p.Write(ctx, s)
			})
		}, "Call Advance or Done only after the write"},
		"the handler ignores the error of a write": {"failed writes", func() Service {
			return eachEvent(func(ctx context.Context, p *persistence.Partition, e *kgo.Record, s persistence.Snapshot) error {
				_ = p.Write(ctx, s)
				return p.Advance(e)
			})
		}, "although its write failed"},
		"the handler never advances": {"members come and go", func() Service {
			return eachEvent(func(ctx context.Context, p *persistence.Partition, _ *kgo.Record, s persistence.Snapshot) error {
				return p.Write(ctx, s)
			})
		}, "must pass each event to Done, Advance or Batch.Through"},
		"the handler only advances": {"members come and go", func() Service {
			return eachEvent(func(_ context.Context, p *persistence.Partition, e *kgo.Record, _ persistence.Snapshot) error {
				return p.Advance(e)
			})
		}, "wrote neither snapshots nor outputs"},
		"a handler stores its state as {}": {"members come and go", func() Service {
			return eachEvent(func(ctx context.Context, p *persistence.Partition, e *kgo.Record, s persistence.Snapshot) error {
				s.Value = []byte("{}")
				return p.Apply(ctx, persistence.Batch{Snapshots: []persistence.Snapshot{s}, Through: e})
			})
		}, "every state is stored as {}"},
		"a codec stores the state as {}": {"members come and go", func() Service {
			return counter(func(f *flow.Spec[int]) {
				f.Codec = flow.NewCodec("own", 1, func(int) ([]byte, error) { return []byte("{}\n"), nil }, func([]byte) (int, error) { return 0, nil })
			})
		}, "every state is stored as {}"},
		"flow.JSON stores the state as {}": {"members come and go", func() Service {
			type state struct {
				Count int `json:"-"`
			}
			return Service{Events: events(24), Run: flowOf(func(k *flow.Key[state]) { k.State.Count++ })}
		}, "every state is stored as {}"},
		"a side effect is not idempotent": {"crash before the end", func() Service {
			var calls atomic.Int64
			return Service{Events: events(24), Run: flowOf(func(k *flow.Key[int]) { k.State++; calls.Add(1) }),
				Setup:    func(*Cluster) { calls.Store(0) },
				External: func() map[string]string { return map[string]string{"calls": fmt.Sprint(calls.Load())} }}
		}, "is not idempotent"},
		"there are too few events": {"members come and go", func() Service {
			s := counter(nil)
			s.Events = s.Events[:5]
			return s
		}, "at least six"},
	} {
		t.Run(name, func(t *testing.T) {
			messages := scenarioFailures(t, c.scenario, c.service())
			require.NotEmpty(t, messages)
			require.Contains(t, fmt.Sprint(messages), c.want)
		})
	}
}
