package flow_test

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

type runner interface {
	Run(context.Context, *persistence.Module) error
}

func must[R runner](r R, err error) runner {
	if err != nil {
		panic(err)
	}
	return r
}

// watchedMember is a member whose partitions stall after 2 s, or after 10 s more in user code.
type watchedMember struct {
	*persistencetest.Member
	module atomic.Pointer[persistence.Module]
}

func startWatched(c *persistencetest.Cluster, r runner, more ...persistence.Option) *watchedMember {
	m := new(watchedMember)
	m.Member = c.Start(runOnModule(func(ctx context.Context, module *persistence.Module) error {
		m.module.Store(module)
		return r.Run(ctx, module)
	}, append(more, persistence.ProgressTimeout(2*time.Second), persistence.HandlerTimeout(10*time.Second, persistence.Report))...))
	return m
}

// stall returns the stall of the first stalled partition, or nil.
func (m *watchedMember) stall() *persistence.StallInfo {
	if module := m.module.Load(); module != nil {
		for _, p := range module.Health().Partitions {
			if p.Stall != nil {
				return p.Stall
			}
		}
	}
	return nil
}

// transformOf returns a transform that passes each event to call.
func transformOf(spec flow.Transform, call func(*kgo.Record) error) (runner, []persistence.Option) {
	spec.Each = func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) { return nil, call(e) }
	return must(flow.NewTransform(spec)), []persistence.Option{persistence.SnapshotTopic(""), persistence.Stateless()}
}

// hookedStore calls a function before each read of a row whose key ends in "block".
type hookedStore struct {
	store.Store
	store.DB
	before func()
}

func (s hookedStore) Open(ctx context.Context) (_ store.DB, err error) {
	s.DB, err = s.Store.Open(ctx)
	return s, err
}

func (s hookedStore) Get(key []byte) ([]byte, bool, error) {
	if bytes.HasSuffix(key, []byte("block")) {
		s.before()
	}
	return s.DB.Get(key)
}

// Each service blocks at the event whose key is "block", or at an earlier failure. Other keys follow.
func TestAStallIsReportedWithItsReason(t *testing.T) {
	tier.Long(t)
	errBad := errors.New("bad event")
	at := func(e *kgo.Record, block func()) {
		if string(e.Key) == "block" {
			block()
		}
	}
	blockingCounter := func(block func()) flow.Spec[int] {
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			at(e, block)
			k.Unchanged()
			return nil
		})
		spec.Workers = 1
		return spec
	}
	for name, test := range map[string]struct {
		reason, waitingFor string
		build              func(block func()) (runner, []persistence.Option)
	}{
		"source offsets fill the cache": {"backpressure", "source offsets fill the cache", func(block func()) (runner, []persistence.Option) {
			return must(flow.New(blockingCounter(block))), []persistence.Option{persistence.LocalStore(store.Memory(0))}
		}},
		"a flow's MaxInFlight": {"backpressure", "MaxInFlight", func(block func()) (runner, []persistence.Option) {
			spec := blockingCounter(block)
			spec.MaxInFlight = 1
			return must(flow.New(spec)), nil
		}},
		"a stuck fold during a persist interval": {"handler", `folding event 1, key "block"`, func(block func()) (runner, []persistence.Option) {
			spec := counter(func(_ *flow.Key[int], e *kgo.Record) error { at(e, block); return nil })
			spec.Workers, spec.Persist = 1, flow.Every(40*time.Second)
			return must(flow.New(spec)), nil
		}},
		"Key": {"handler", "Spec.Key", func(block func()) (runner, []persistence.Option) {
			spec := counter(nil)
			spec.Key = func(e *kgo.Record) []byte { at(e, block); return e.Key }
			return must(flow.New(spec)), nil
		}},
		"the local store": {"store", "return a key", func(block func()) (runner, []persistence.Option) {
			return must(flow.New(counter(nil))), []persistence.Option{persistence.LocalStore(hookedStore{Store: store.Memory(1 << 20), before: block})}
		}},
		"a tick": {"handler", "pauses the workers", func(block func()) (runner, []persistence.Option) {
			spec := counter(nil)
			spec.TickEvery, spec.Tick = 100*time.Millisecond, func(context.Context, *flow.Tick[int]) error { block(); return nil }
			return must(flow.New(spec)), nil
		}},
		"a flow's DeadLettered": {"handler", "DeadLettered", func(block func()) (runner, []persistence.Option) {
			spec := counter(func(*flow.Key[int], *kgo.Record) error { return errBad })
			spec.Poison, spec.DeadLettered = flow.DeadLetters("dead"), func(*flow.FoldError) { block() }
			return must(flow.New(spec)), nil
		}},
		"a transform's MaxInFlight": {"backpressure", "MaxInFlight", func(block func()) (runner, []persistence.Option) {
			return transformOf(flow.Transform{MaxInFlight: 1}, func(e *kgo.Record) error { at(e, block); return nil })
		}},
		"a transform's DeadLettered": {"handler", "DeadLettered", func(block func()) (runner, []persistence.Option) {
			return transformOf(flow.Transform{Poison: flow.DeadLetters("dead"), DeadLettered: func(*flow.FoldError) { block() }}, func(*kgo.Record) error { return errBad })
		}},
	} {
		t.Run(name, func(t *testing.T) {
			storeTest(t, 1, func(c *persistencetest.Cluster) {
				if name == "source offsets fill the cache" { // a key without state has source offsets only with several inputs
					c.CreateInput("other")
				}
				blocked := make(chan struct{})
				unblock := sync.OnceFunc(func() { close(blocked) })
				defer unblock()
				r, options := test.build(func() { <-blocked })
				m := startWatched(c, r, options...)
				time.Sleep(time.Second)
				c.Produce(inTopic(c.Input(), "first=", "block=")...)
				time.Sleep(time.Second)
				produceKeys(t, c, 10)
				time.Sleep(15 * time.Second)

				stall := m.stall()
				require.NotNil(t, stall)
				require.Contains(t, stall.Reasons, test.reason)
				require.Contains(t, stall.WaitingFor, test.waitingFor)
				require.Error(t, m.module.Load().Health().Ready())

				unblock()
				c.Eventually("the stall to end", func() bool { return m.stall() == nil })
			})
		})
	}
}

func TestIntendedWaitingIsNoStall(t *testing.T) {
	tier.Long(t)
	failOnce := func() func(*kgo.Record) error {
		var failed atomic.Bool
		return func(*kgo.Record) error {
			if !failed.Swap(true) {
				return errors.New("try again")
			}
			return nil
		}
	}
	slow := func(*kgo.Record) error { time.Sleep(6 * time.Second); return nil }
	flowOf := func(call func(*kgo.Record) error, change func(*flow.Spec[int])) (runner, []persistence.Option) {
		spec := counter(func(_ *flow.Key[int], e *kgo.Record) error { return call(e) })
		change(&spec)
		return must(flow.New(spec)), nil
	}
	retry := flow.Retry(1, 20*time.Second, flow.Stop())
	for name, build := range map[string]func() (runner, []persistence.Option){
		"a persist interval": func() (runner, []persistence.Option) {
			return flowOf(func(*kgo.Record) error { return nil }, func(s *flow.Spec[int]) { s.Persist = flow.Every(20 * time.Second) })
		},
		"slow folds and a persist interval": func() (runner, []persistence.Option) {
			return flowOf(slow, func(s *flow.Spec[int]) { s.Workers, s.Persist = 1, flow.Every(15*time.Second) })
		},
		"a flow's backoff": func() (runner, []persistence.Option) {
			return flowOf(failOnce(), func(s *flow.Spec[int]) { s.Poison = retry })
		},
		"slow folds of other partitions": func() (runner, []persistence.Option) {
			return flowOf(slow, func(s *flow.Spec[int]) { s.Workers = 1 })
		},
		"a transform's backoff": func() (runner, []persistence.Option) {
			return transformOf(flow.Transform{Poison: retry}, failOnce())
		},
		"slow transforms of other partitions": func() (runner, []persistence.Option) {
			return transformOf(flow.Transform{Workers: 1}, slow)
		},
	} {
		t.Run(name, func(t *testing.T) {
			storeTest(t, 4, func(c *persistencetest.Cluster) {
				r, options := build()
				m := startWatched(c, r, options...)
				produceKeys(t, c, 8)
				for range 120 {
					time.Sleep(500 * time.Millisecond)
					require.Nil(t, m.stall())
				}
				c.Settle(m.Member)
			})
		})
	}
}

func TestAPartitionStallsWhenAnotherNeverReturnsTheWorkers(t *testing.T) {
	storeTest(t, 2, func(c *persistencetest.Cluster) {
		blocked := make(chan struct{})
		defer close(blocked)
		r, options := transformOf(flow.Transform{Workers: 1}, func(*kgo.Record) error { <-blocked; return nil })
		m := startWatched(c, r, options...)
		produceKeys(t, c, 8)
		time.Sleep(15 * time.Second)
		var waitingFor []string
		for _, p := range m.module.Load().Health().Partitions {
			require.NotNil(t, p.Stall)
			waitingFor = append(waitingFor, p.Stall.WaitingFor)
		}
		slices.Sort(waitingFor)
		require.Contains(t, waitingFor[0], "Workers, which other partitions are using")
		require.Contains(t, waitingFor[1], "transforming event 0")
	})
}

func TestRetriesThatKeepFailingAreAStall(t *testing.T) {
	errBad := errors.New("the database is down")
	retry := flow.Retry(100, time.Second, flow.Stop())
	spec := counter(func(*flow.Key[int], *kgo.Record) error { return errBad })
	spec.Poison = retry
	transform, _ := transformOf(flow.Transform{Poison: retry}, func(*kgo.Record) error { return errBad })
	for name, r := range map[string]runner{"flow": must(flow.New(spec)), "transform": transform} {
		t.Run(name, func(t *testing.T) {
			storeTest(t, 1, func(c *persistencetest.Cluster) {
				m := startWatched(c, r)
				produceKeys(t, c, 1)
				time.Sleep(20 * time.Second)
				stall := m.stall()
				require.NotNil(t, stall)
				require.Contains(t, stall.WaitingFor, errBad.Error())
			})
		})
	}
}

func TestALongRunOfDueTimersIsNoStall(t *testing.T) {
	storeTest(t, 1, func(c *persistencetest.Cluster) {
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			k.SetTimer("t", e.Timestamp.Add(time.Second))
			return nil
		})
		spec.Clock, spec.Workers = flow.WatermarkClock, 1
		spec.Timer = func(context.Context, *flow.Key[int], string) error { time.Sleep(3 * time.Second); return nil }
		m := startWatched(c, must(flow.New(spec)))
		produceKeys(t, c, 15)
		time.Sleep(5 * time.Second)
		produceKeys(t, c, 1)
		for range 50 {
			time.Sleep(time.Second)
			require.Nil(t, m.stall())
		}
		c.Settle(m.Member)
	})
}

// Event time jumps, and each key's timer then sets another that is due at once, for longer than any allowance.
func TestTimersThatCatchUpAreAStallOnlyIfTheirTimeDoesNotAdvance(t *testing.T) {
	tier.Long(t)
	for name, test := range map[string]struct {
		keys         int
		call, period time.Duration
	}{
		"slow calls":                        {keys: 2, call: time.Second, period: time.Minute},
		"fast calls":                        {keys: 2, call: 2 * time.Millisecond, period: time.Second},
		"many keys at the same time":        {keys: 50, call: time.Second, period: time.Minute},
		"a timer that repeats its own time": {keys: 1, call: time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				spec := counter(func(k *flow.Key[int], _ *kgo.Record) error {
					k.SetTimer("t", k.Now().Add(time.Minute))
					return nil
				})
				spec.Clock = flow.WatermarkClock
				spec.Workers = 1
				spec.Persist = flow.Every(time.Second)
				spec.Timer = func(_ context.Context, k *flow.Key[int], _ string) error {
					time.Sleep(test.call)
					k.SetTimer("t", k.Now().Add(test.period))
					return nil
				}
				for i := range test.keys {
					c.Produce(&kgo.Record{Key: []byte(numberedKey(i)), Timestamp: time.Now().Add(-24 * time.Hour).Truncate(time.Hour)})
				}
				c.Produce(keyed("now", ""))
				m := startWatched(c, must(flow.New(spec)))

				stalled := false
				for range 40 {
					time.Sleep(time.Second)
					stalled = stalled || m.stall() != nil
				}
				require.Equal(t, test.period == 0, stalled)
			})
		})
	}
}
