package flow_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

// multiGetStore is a testStore that implements store.MultiGetter.
type multiGetStore struct {
	*testStore
	delay       time.Duration // after each key of GetMany
	failure     error         // of GetMany only
	calls, keys atomic.Int64
}

func (s *multiGetStore) Open(ctx context.Context) (store.DB, error) {
	db, err := s.testStore.Open(ctx)
	return multiGetDB{db, s}, err
}

type multiGetDB struct {
	store.DB
	s *multiGetStore
}

func (db multiGetDB) GetMany(keys [][]byte, each func([]byte, bool) bool) error {
	if db.s.calls.Add(1); db.s.failure != nil {
		return db.s.failure
	}
	for i, key := range keys {
		if i > 0 && bytes.Compare(keys[i-1], key) >= 0 {
			return fmt.Errorf("key %q follows %q", key, keys[i-1])
		}
		value, found, err := db.Get(key)
		db.s.keys.Add(1)
		time.Sleep(db.s.delay)
		if err != nil || !each(value, found) {
			return err
		}
		clear(value)
	}
	return nil
}

// Events, timers and ticks change keys that may have been read ahead, and some events are rolled back. Each step
// outputs the state that it has found and the one that it leaves, so a stale state breaks its key's chain.
func TestKeysThatAreReadAheadAreNeverStale(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	for seed := range uint64(6) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			storeTest(t, 1, func(c *persistencetest.Cluster) {
				r := rand.New(rand.NewPCG(seed, 0))
				many := &multiGetStore{testStore: newTestStore(32 << 10 << (seed / 2)), delay: time.Duration(seed/2) * 4 * time.Millisecond}
				s := []store.Store{many, many.testStore}[seed%2]
				step := func(k *flow.Key[int], what string, next int) {
					k.Emit(&kgo.Record{Topic: "out", Key: []byte(k.Key()), Value: fmt.Append(nil, what, " ", k.State, next)})
					if k.State = next; next == 0 {
						k.Delete()
					}
				}
				var ticks atomic.Int64
				spec := flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 1 + r.IntN(2), Poison: flow.DeadLetters("dead"), TickEvery: 150 * time.Millisecond,
					Persist: []flow.Persist{flow.Every(0), flow.Every(time.Second)}[r.IntN(2)],
					Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
						next := k.State + 1
						switch kind, _, _ := strings.Cut(string(e.Value), "-"); kind {
						case "delete":
							next = 0
						case "timer":
							k.SetTimer("t", k.Now().Add(100*time.Millisecond))
						case "rejected":
							k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 2<<20)})
						}
						step(k, string(e.Value), next)
						return sleepCtx(ctx, 3*time.Millisecond)
					},
					Timer: func(_ context.Context, k *flow.Key[int], _ string) error { step(k, "other", k.State+100); return nil },
					Tick: func(_ context.Context, tick *flow.Tick[int]) error {
						if ticks.Add(1) > 4 {
							return nil
						}
						return tick.Each(func(k *flow.Key[int]) error { step(k, "other", k.State+10_000); return nil })
					}}
				want, rejected := make(map[string][]string), 0
				for round := range 2 {
					var records []*kgo.Record
					for i := range 300 {
						key, kind := numberedKey(r.IntN(1+r.IntN(200))), []string{"delete", "timer", "add", "add", "add"}[r.IntN(5)]
						if i%150 == 75 {
							kind, rejected = "rejected", rejected+1
						}
						value := fmt.Sprintf("%s-%d-%d", kind, round, i)
						if records = append(records, keyed(key, value)); kind != "rejected" {
							want[key] = append(want[key], value)
						}
					}
					produceAll(t, c, records)
					ticks.Store(0)
					m := startStored(t, c, spec, s)
					c.Settle(m.Member)
					require.NoError(t, m.Stop())
				}
				got, states := make(map[string][]string), make(map[string]string)
				for _, output := range c.Read("out") {
					key, fields := string(output.Key), strings.Fields(string(output.Value))
					require.Equal(t, states[key], strings.TrimPrefix(fields[1], "0"), "the state of %s before %s", key, fields[0])
					if states[key] = fields[2]; fields[2] == "0" {
						delete(states, key)
					}
					if fields[0] != "other" {
						got[key] = append(got[key], fields[0])
					}
				}
				require.Equal(t, want, got)
				require.Equal(t, states, c.State())
				require.Len(t, c.Read("dead"), rejected)
				require.Equal(t, seed%2 == 0, many.calls.Load() > 0)
			})
		})
	}
}

func TestAPollLargerThanTheCacheReadsEachKeyOnce(t *testing.T) {
	tier.Long(t)
	const keys, budget = 1000, 256 << 10
	for _, stateBytes := range []int{10, 1000} {
		t.Run(fmt.Sprint(stateBytes), func(t *testing.T) {
			storeTest(t, 1, func(c *persistencetest.Cluster) {
				var running atomic.Pointer[flow.Flow[[]byte]]
				var held peak
				s := &multiGetStore{testStore: newTestStore(budget)}
				spec := flow.Spec[[]byte]{Codec: flow.Bytes(), Workers: 1, Fold: func(_ context.Context, k *flow.Key[[]byte], _ *kgo.Record) error {
					if k.State = make([]byte, stateBytes); running.Load() != nil {
						_, _, bytes := running.Load().InMemory()
						held.observe(int(bytes))
					}
					return nil
				}}
				m := startStored(t, c, spec, s)
				running.Store(m.Flow)
				for round := range int64(2) { // the keys are absent, and then stored
					produceKeys(t, c, keys)
					c.Settle(m.Member)
					time.Sleep(3 * time.Second)
					health := m.module.Load().Health().Store
					require.Equal(t, []int64{0, (round + 1) * keys}, []int64{health.CacheHits, health.CacheMisses})
					require.InDelta(t, keys, s.keys.Swap(0), keys/20, "keys that were read together")
					require.Less(t, s.calls.Swap(0), int64(keys/10))
				}
				require.Less(t, held.observe(0), budget*3/4)
			})
		})
	}
}

func TestASlowStoreDelaysAFoldOnlyBriefly(t *testing.T) {
	storeTest(t, 1, func(c *persistencetest.Cluster) {
		var gaps peak
		var last time.Time
		spec := counter(func(*flow.Key[int], *kgo.Record) error {
			if !last.IsZero() {
				gaps.observe(int(time.Since(last).Milliseconds()))
			}
			last = time.Now()
			return nil
		})
		spec.Workers = 1
		produceKeys(t, c, 300)
		c.Settle(startStored(t, c, spec, &multiGetStore{testStore: newTestStore(8 << 20), delay: 10 * time.Millisecond}).Member)
		require.Equal(t, 50, gaps.observe(0))
	})
}

func TestAFailedReadAheadEndsTheFlowWithoutDeadLetters(t *testing.T) {
	storeTest(t, 1, func(c *persistencetest.Cluster) {
		spec, errDisk := counter(nil), errors.New("input/output error")
		spec.Workers, spec.Poison = 1, flow.DeadLetters("dead")
		produceKeys(t, c, 10)
		require.ErrorIs(t, startStored(t, c, spec, &multiGetStore{testStore: newTestStore(1 << 20), failure: errDisk}).Wait(), errDisk)
		require.Empty(t, c.State())
		require.Empty(t, c.Read("dead"))
	})
}
