package blackbox

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// pacedService copies the events of a module to the topic out.
type pacedService func(ctx context.Context, m *persistence.Module, out string) error

func copyingFlow(out string) (*flow.Flow[int], error) {
	return flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
		k.State++
		k.Emit(&kgo.Record{Topic: out, Key: e.Key})
		return nil
	}})
}

var pacedServices = map[string]pacedService{
	"flow": func(ctx context.Context, m *persistence.Module, out string) error {
		f, err := copyingFlow(out)
		if err != nil {
			return err
		}
		return f.Run(ctx, m)
	},
	"transform": func(ctx context.Context, m *persistence.Module, out string) error {
		f, err := flow.NewTransform(flow.Transform{Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			return []*kgo.Record{{Topic: out, Key: e.Key}}, nil
		}})
		if err != nil {
			return err
		}
		return f.Run(ctx, m)
	},
	"loop": func(ctx context.Context, m *persistence.Module, out string) error {
		return m.ProcessSequentially(ctx, func(r *kgo.Record) error { return m.Emit(r.Context, &kgo.Record{Topic: out, Key: r.Key}) })
	},
}

// pacedMember runs a service on several partitions.
type pacedMember struct {
	*kit.Env
	network *kit.Network
	out     string
	sent    atomic.Int64
	stop    func()
}

func withPacedMember(t *testing.T, service pacedService, opts []persistence.Option, test func(m *pacedMember)) {
	withIdleMember(t, 3, 0, service, opts, func(m *pacedMember) {
		m.sendSteadily(time.Second)
		test(m)
	})
}

func withIdleMember(t *testing.T, partitions int32, roundTrip time.Duration, service pacedService, opts []persistence.Option, test func(m *pacedMember)) {
	synctest.Test(t, func(t *testing.T) {
		brokers, _ := kit.VirtualBrokers(t, 1)
		w := kit.NewEnv(t, brokers, partitions)
		m := &pacedMember{Env: w, network: w.NewNetwork(), out: w.Input + "-out"}
		w.CreateTopic(m.out, 1, nil)
		m.network.SetRoundTrip(roundTrip)

		module, err := persistence.New(w.Options([]kgo.Opt{m.network.Opt()}, append(opts, persistence.CommitInterval(time.Minute))...)...)
		require.NoError(t, err)
		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan error, 1)
		go func() { done <- service(ctx, module, m.out) }()
		m.stop = sync.OnceFunc(func() {
			cancel()
			assert.NoError(t, <-done)
			assert.NoError(t, module.Close(context.Background()))
		})
		defer m.stop()

		time.Sleep(5 * time.Second) // the member joins
		test(m)
	})
}

// sendSteadily writes 100 events a second.
func (m *pacedMember) sendSteadily(period time.Duration) {
	for end := time.Now().Add(period); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		n := m.sent.Add(1)
		m.Produce(int32(n%3), strconv.FormatInt(n, 10))
	}
}

func (m *pacedMember) requireAllCommitted() {
	m.Helper()
	require.Len(m, m.Read(m.out, 0), int(m.sent.Load()))
}

func TestTransactionIntervalPacesSteadyTrafficOnly(t *testing.T) {
	tier.Long(t)
	const interval = 200 * time.Millisecond
	for name, service := range pacedServices {
		t.Run(name, func(t *testing.T) {
			withPacedMember(t, service, []persistence.Option{persistence.TransactionInterval(interval)}, func(m *pacedMember) {
				mark := m.network.Mark()
				m.sendSteadily(2 * time.Second)
				require.InDelta(t, 10, m.network.Count(mark, kmsg.EndTxn), 1, "one transaction for all partitions in each interval")

				time.Sleep(time.Second)
				m.sendSteadily(time.Millisecond)
				m.requireAllCommitted()

				m.sendSteadily(time.Second + interval/4)
				began := time.Now()
				m.stop()
				require.Less(t, time.Since(began), interval/4, "a release waits for no round")
				m.requireAllCommitted()
			})
		})
	}
}

func TestByDefaultFlowsTransformsAndLoopsArePaced(t *testing.T) {
	tier.Long(t)
	for name, service := range pacedServices {
		t.Run(name, func(t *testing.T) {
			withPacedMember(t, service, nil, func(m *pacedMember) {
				m.requireAllCommitted() // a short burst does not wait

				m.sendSteadily(500 * time.Millisecond)
				time.Sleep(5 * time.Millisecond) // an event at the very start of a round could commit separately
				mark := m.network.Mark()
				m.sendSteadily(500 * time.Millisecond)
				require.InDelta(t, 25, m.network.Count(mark, kmsg.EndTxn), 1)
			})
		})
	}
}

func TestAQueryWaitsForNoRound(t *testing.T) {
	var queried *flow.Flow[int]
	service := func(ctx context.Context, m *persistence.Module, out string) (err error) {
		if queried, err = copyingFlow(out); err != nil {
			return err
		}
		return queried.Run(ctx, m)
	}
	withPacedMember(t, service, []persistence.Option{persistence.TransactionInterval(time.Second)}, func(m *pacedMember) {
		m.sendSteadily(500 * time.Millisecond)
		began := time.Now()
		last := m.sent.Load()
		answer, _, err := sealed.Open(queried).Find(m.Ctx, strconv.FormatInt(last, 10))
		require.NoError(t, err)
		require.Equal(t, new(1), answer.State)
		require.Less(t, time.Since(began), 20*time.Millisecond)
	})
}

func TestAFullTransactionWaitsForNoRound(t *testing.T) {
	processTest(t, 1, func(t *testing.T, w *kit.Env) {
		produceKeys(w, 0, strings.Repeat("k ", 12))
		s := newStepper(w, persistence.TransactionInterval(time.Second), persistence.MaxWritesPerTransaction(2))
		for range 10 { // uses up the rounds that can follow a pause
			s.count(1)
			time.Sleep(5 * time.Millisecond)
		}
		require.Less(t, w.Committed(0).Offset, int64(10), "the last calls wait for a round")

		for range 2 {
			s.count(1, &kgo.Record{Topic: "out"})
		}
		time.Sleep(20 * time.Millisecond)
		require.EqualValues(t, 11, w.Committed(0).Offset, "the second batch does not fit into the first one's transaction")
	})
}

func TestABoundedRunWaitsForNoRound(t *testing.T) {
	tier.Long(t)
	const events, callTime = 30, 50 * time.Millisecond
	services := map[string]pacedService{
		"flow": func(ctx context.Context, m *persistence.Module, out string) error {
			f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Bounded: true, Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
				time.Sleep(callTime)
				k.Emit(&kgo.Record{Topic: out})
				return nil
			}})
			if err != nil {
				return err
			}
			return f.Run(ctx, m)
		},
		"transform": func(ctx context.Context, m *persistence.Module, out string) error {
			f, err := flow.NewTransform(flow.Transform{Bounded: true, Each: func(context.Context, *kgo.Record) ([]*kgo.Record, error) {
				time.Sleep(callTime)
				return []*kgo.Record{{Topic: out}}, nil
			}})
			if err != nil {
				return err
			}
			return f.Run(ctx, m)
		},
	}

	for name, service := range services {
		t.Run(name, func(t *testing.T) {
			var hasEnded atomic.Bool
			afterInput := func(ctx context.Context, m *persistence.Module, out string) error {
				defer hasEnded.Store(true)
				time.Sleep(10 * time.Second)
				return service(ctx, m, out)
			}
			withIdleMember(t, 1, 0, afterInput, []persistence.Option{persistence.TransactionInterval(time.Second)}, func(m *pacedMember) {
				m.Produce(0, slices.Repeat([]string{"k"}, events)...)
				mark := m.network.Mark()
				m.Eventually("the bounded run ends", hasEnded.Load)

				require.Len(t, m.Read(m.out, 0), events)
				require.GreaterOrEqual(t, m.network.Count(mark, kmsg.EndTxn), events/2)
			})
		})
	}
}
