package flow_test

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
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

// testStore is a store in memory that counts the items read, and whose reads can be made to fail.
type testStore struct {
	store.Store
	reads   atomic.Int64
	failure atomic.Pointer[error] // cleared by Clear
}

func newTestStore(cacheBudget int64) *testStore { return &testStore{Store: store.Memory(cacheBudget)} }

func (s *testStore) Open(ctx context.Context) (store.DB, error) {
	db, err := s.Store.Open(ctx)
	return testDB{db, s}, err
}

type testDB struct {
	store.DB
	s *testStore
}

func (db testDB) Get(key []byte) ([]byte, bool, error) {
	if err := db.s.failure.Load(); err != nil {
		return nil, false, *err
	}
	db.s.reads.Add(1)
	return db.DB.Get(key)
}

func (db testDB) Scan(from, to []byte, each func(key, value []byte) bool) error {
	if err := db.s.failure.Load(); err != nil {
		return *err
	}
	return db.DB.Scan(from, to, func(key, value []byte) bool {
		db.s.reads.Add(1)
		return each(key, value)
	})
}

func (db testDB) Clear() error {
	db.s.failure.Store(nil)
	return db.DB.Clear()
}

// storeTest runs a test in parallel, on a cluster with the topics "out" and "dead".
func storeTest(t *testing.T, partitions int32, test func(c *persistencetest.Cluster)) {
	t.Parallel()
	persistencetest.Bubble(t, partitions, func(c *persistencetest.Cluster) {
		c.CreateTopic("out")
		c.CreateTopic("dead")
		test(c)
	})
}

type storedFlow[S any] struct {
	*flow.Flow[S]
	*persistencetest.Member
	module atomic.Pointer[persistence.Module]
}

func startStored[S any](t *testing.T, c *persistencetest.Cluster, spec flow.Spec[S], s store.Store, more ...persistence.Option) *storedFlow[S] {
	f, err := flow.New(spec)
	require.NoError(t, err)
	m := &storedFlow[S]{Flow: f}
	m.Member = c.Start(runOnModule(func(ctx context.Context, module *persistence.Module) error {
		m.module.Store(module)
		return f.Run(ctx, module)
	}, append(more, persistence.LocalStore(s))...))
	return m
}

// serve waits until the flow answers queries for n partitions.
func (m *storedFlow[S]) serve(c *persistencetest.Cluster, n int) {
	c.Eventually("the partitions to be served", func() bool {
		_, partitions, _ := m.Page(context.Background(), "", 0)
		return len(partitions) == n
	})
}

func numberedKey(i int) string { return fmt.Sprintf("k%05d", i) }

// produceAll is a faster Cluster.Produce.
func produceAll(t *testing.T, c *persistencetest.Cluster, records []*kgo.Record) {
	cl, err := kgo.NewClient(append(c.Kafka(), kgo.DefaultProduceTopic(c.Input()), kgo.ProducerBatchCompression(kgo.NoCompression()))...)
	require.NoError(t, err)
	defer cl.Close()
	require.NoError(t, cl.ProduceSync(context.Background(), records...).FirstErr())
}

// produceKeys produces one event for each of n keys. Its value is the key's number.
func produceKeys(t *testing.T, c *persistencetest.Cluster, n int) {
	var records []*kgo.Record
	for i := range n {
		records = append(records, keyed(numberedKey(i), strconv.Itoa(i)))
	}
	produceAll(t, c, records)
}

// peak records the highest value that it has seen.
type peak struct {
	mu  sync.Mutex
	max int
}

func (p *peak) observe(n int) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.max = max(p.max, n)
	return p.max
}

func TestATakeoverATimerAndAPageReadFewRows(t *testing.T) {
	tier.Long(t)
	storeTest(t, 2, func(c *persistencetest.Cluster) {
		const keys = 4000
		ctx, s, first := context.Background(), newTestStore(64<<10), time.Now().Add(time.Minute)
		var fired atomic.Int64
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			i, _ := strconv.Atoi(string(e.Value))
			k.SetTimer("t", first.Add(time.Duration(min(i, 1))*10*time.Second+time.Duration(i/100)*time.Millisecond))
			return nil
		})
		spec.Workers, spec.Timer = 2, func(context.Context, *flow.Key[int], string) error { fired.Add(1); return nil }
		m := startStored(t, c, spec, s)
		produceKeys(t, c, keys)
		c.Settle(m.Member)
		time.Sleep(2 * time.Second)
		require.NoError(t, m.Stop())

		s.reads.Store(0)
		m = startStored(t, c, spec, s)
		m.serve(c, 2)
		time.Sleep(time.Second)
		require.Less(t, s.reads.Swap(0), int64(700), "the takeover")
		require.Equal(t, keys, m.Stats().Keys)

		page, _, err := m.Page(ctx, numberedKey(1999), 20)
		require.NoError(t, err)
		require.Equal(t, []any{20, numberedKey(2000), numberedKey(2019)}, []any{len(page), page[0].Key, page[19].Key})
		require.Less(t, s.reads.Swap(0), int64(100), "a page")

		for range m.All(ctx) {
			break
		}
		require.Less(t, s.reads.Swap(0), int64(100), "the first state of All")

		time.Sleep(time.Until(first) + time.Second)
		require.EqualValues(t, 1, fired.Load())
		require.Less(t, s.reads.Swap(0), int64(100), "the next timer")

		var held peak
		c.Eventually("all timers to fire", func() bool {
			cached, timers, _ := m.InMemory()
			held.observe(cached + timers)
			return fired.Load() == keys
		})
		require.Less(t, s.reads.Load(), int64(8*keys), "all timers")
		require.Less(t, held.max, 600)
	})
}

func TestMemoryStaysWithinTheBudgetOfAStore(t *testing.T) {
	tier.Long(t)
	const keys, budget = 1500, 128 << 10
	for name, c := range map[string]struct {
		persist flow.Persist
		fold    func(k *flow.Key[[]byte])
		states  int
	}{
		"changed keys":   {flow.Every(0), func(*flow.Key[[]byte]) {}, keys},
		"delayed writes": {flow.Every(20 * time.Second), func(*flow.Key[[]byte]) {}, keys},
		"large states":   {flow.Every(20 * time.Second), func(k *flow.Key[[]byte]) { k.State = make([]byte, 2000) }, keys},
		"timers":         {flow.Every(0), func(k *flow.Key[[]byte]) { k.ExpireAt(k.Now().Add(time.Hour)) }, keys},
		"deleted keys":   {flow.Every(0), (*flow.Key[[]byte]).Delete, 0},
		"skipped events": {flow.Every(0), (*flow.Key[[]byte]).Skip, 0},
	} {
		t.Run(name, func(t *testing.T) {
			storeTest(t, 1, func(cluster *persistencetest.Cluster) {
				var m atomic.Pointer[storedFlow[[]byte]]
				var held, stateBytes peak
				m.Store(startStored(t, cluster, flow.Spec[[]byte]{Codec: flow.Bytes(), Workers: 2, Persist: c.persist, Fold: func(_ context.Context, k *flow.Key[[]byte], _ *kgo.Record) error {
					c.fold(k)
					keys, timers, _ := m.Load().InMemory()
					held.observe(keys + timers)
					stateBytes.observe(keys * len(k.State))
					return nil
				}}, newTestStore(budget)))
				produceKeys(t, cluster, keys)
				cluster.Settle(m.Load().Member)
				require.Len(t, cluster.State(), c.states)
				require.Less(t, held.max, 500)
				require.Less(t, stateBytes.max, budget)
			})
		})
	}
}

func TestAFewLargeStatesStayCachedWithManyWorkers(t *testing.T) {
	storeTest(t, 4, func(c *persistencetest.Cluster) {
		const keys, rounds = 8, 5
		var folded atomic.Int64
		m := startStored(t, c, flow.Spec[[]byte]{Codec: flow.Bytes(), Workers: 32, Persist: flow.Every(time.Hour), Fold: func(_ context.Context, k *flow.Key[[]byte], _ *kgo.Record) error {
			k.State = make([]byte, 20_000)
			folded.Add(1)
			return nil
		}}, newTestStore(1<<20))
		for round := range int64(rounds) {
			produceKeys(t, c, keys)
			c.Eventually("the events to be folded", func() bool { return folded.Load() == (round+1)*keys })
			time.Sleep(3 * time.Second)
		}
		health := m.module.Load().Health().Store
		require.Equal(t, []int64{keys, keys * (rounds - 1)}, []int64{health.CacheMisses, health.CacheHits})
		require.Empty(t, c.State(), "no eviction has forced a write")
	})
}

// Each partition in turn gets keys that fill most of the cache, and then goes idle.
func TestCacheSpaceMovesToTheActivePartition(t *testing.T) {
	for name, persist := range map[string]flow.Persist{"written states": flow.Every(0), "unwritten states": flow.Every(time.Hour)} {
		t.Run(name, func(t *testing.T) {
			storeTest(t, 3, func(c *persistencetest.Cluster) {
				const budget, keys = 512 << 10, 100
				var m atomic.Pointer[storedFlow[[]byte]]
				var folded atomic.Int64
				var held peak
				m.Store(startStored(t, c, flow.Spec[[]byte]{Codec: flow.Bytes(), Workers: 2, Persist: persist, Fold: func(_ context.Context, k *flow.Key[[]byte], _ *kgo.Record) error {
					k.State = make([]byte, 1000)
					_, _, bytes := m.Load().InMemory()
					held.observe(int(bytes))
					folded.Add(1)
					return nil
				}}, newTestStore(budget)))
				misses := func() int64 { return m.Load().module.Load().Health().Store.CacheMisses }
				partitioner := kgo.StickyKeyPartitioner(nil).ForTopic(c.Input())
				visit := func(partition int) (missed int64) {
					var records []*kgo.Record
					for i := 0; len(records) < keys; i++ {
						if r := keyed(numberedKey(i), ""); partitioner.Partition(r, 3) == partition {
							records = append(records, r)
						}
					}
					want, before := folded.Load()+keys, misses()
					produceAll(t, c, records)
					c.Eventually("the events to be folded", func() bool { return folded.Load() == want })
					time.Sleep(time.Second)
					return misses() - before
				}
				m.Load().serve(c, 3)
				for _, partition := range []int{0, 1, 2, 0} {
					require.Greater(t, visit(partition), int64(keys/2), "the other partitions have taken the cache")
					for visits := 1; visit(partition) > 0; visits++ { // the idle partition must write its states first
						require.Less(t, visits, 8, "the states of partition %d do not stay cached", partition)
					}
				}
				require.Less(t, held.observe(0), budget*3/4)
				require.Greater(t, held.observe(0), budget*2/5)
			})
		})
	}
}

func TestAReturningOwnerFoldsOnTheOtherOwnersState(t *testing.T) {
	storeTest(t, 2, func(c *persistencetest.Cluster) {
		m := startStored(t, c, counter(nil), newTestStore(1<<20))
		round := func() {
			produceKeys(t, c, 10)
			c.Settle(m.Member)
		}
		round()
		other := startStored(t, c, counter(nil), newTestStore(1<<20))
		other.serve(c, 1)
		round()
		require.NoError(t, other.Stop())
		round()
		require.Equal(t, slices.Repeat([]string{"3"}, 10), slices.Collect(maps.Values(c.State())))
		time.Sleep(time.Second)
		health := m.module.Load().Health().Store
		moved := other.module.Load().Health().Store.CacheMisses
		require.Positive(t, moved)
		require.Equal(t, []int64{2 * (10 - moved), 10 + moved}, []int64{health.CacheHits, health.CacheMisses})
	})
}

// Each event moves or cancels its key's timer. The calls must be those of a sequential run.
func TestStoredTimersFireInStreamOrder(t *testing.T) {
	tier.Long(t)
	for seed, c := range []struct {
		budget  int64
		workers int
	}{{0, 1}, {8 << 10, 1}, {32 << 10, 1}, {0, 3}, {32 << 10, 3}} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			storeTest(t, 1, func(cluster *persistencetest.Cluster) {
				var mu sync.Mutex
				var got, want []string
				record := func(what string, k *flow.Key[int]) {
					mu.Lock()
					defer mu.Unlock()
					got = append(got, fmt.Sprintf("%s of %s at %d", what, k.Key(), k.Now().UnixMilli()))
				}
				spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
					if at, _ := strconv.ParseInt(string(e.Value), 10, 64); at == 0 {
						k.CancelTimer("t")
					} else {
						k.SetTimer("t", time.UnixMilli(at))
					}
					record("event", k)
					return nil
				})
				spec.Clock, spec.Workers = flow.WatermarkClock, c.workers
				spec.Timer = func(_ context.Context, k *flow.Key[int], _ string) error { record("timer", k); return nil }
				r, s := rand.New(rand.NewPCG(uint64(seed), 0)), newTestStore(c.budget)
				now, due := time.Now().Add(-time.Hour).UnixMilli(), make(map[string]int64)
				for range 2 {
					var records []*kgo.Record
					for range 300 {
						now += 1000
						for _, key := range slices.SortedFunc(maps.Keys(due), func(a, b string) int { return cmp.Compare(due[a], due[b]) }) {
							if due[key] <= now {
								want = append(want, fmt.Sprintf("timer of %s at %d", key, due[key]))
								delete(due, key)
							}
						}
						i, at := r.IntN(150), int64(0)
						key := numberedKey(i)
						if delete(due, key); r.IntN(8) > 0 {
							at = now + 1000*r.Int64N([]int64{3, 30, 300}[r.IntN(3)]) + int64(i) + 1 // no two are equal
							due[key] = at
						}
						want = append(want, fmt.Sprintf("event of %s at %d", key, now))
						records = append(records, eventAt("", key, fmt.Sprint(at), now))
					}
					m := startStored(t, cluster, spec, s)
					produceAll(t, cluster, records)
					cluster.Settle(m.Member)
					time.Sleep(3 * time.Second)
					require.NoError(t, m.Stop())
				}
				if c.workers > 1 { // the order of overlapping calls is not defined
					slices.Sort(want)
					slices.Sort(got)
				}
				require.Equal(t, want, got)
			})
		})
	}
}

func TestAReplayOfAnEvictedDeletedKeyIsSkipped(t *testing.T) {
	storeTest(t, 1, func(c *persistencetest.Cluster) {
		spec, s := counter(func(k *flow.Key[int], e *kgo.Record) error {
			if string(e.Value) == "delete" {
				k.Delete()
			}
			k.Emit(&kgo.Record{Topic: "out"})
			return nil
		}), newTestStore(0)
		c.Produce(events("a=1", "b=1", "a=2", "b=2", "a=delete")...)
		for range 2 {
			m := startStored(t, c, spec, s)
			c.Settle(m.Member)
			require.NoError(t, m.Stop())
			require.Equal(t, map[string]string{"b": "2"}, c.State())
			require.Len(t, c.Read("out"), 5)
			c.Rewind()
		}
	})
}

// Without a cache, each event is folded on what the store returns after the outcome was in doubt.
func TestAStoreAgreesWithTheLogAfterLostReplies(t *testing.T) {
	t.Parallel()
	scenarios := persistencetest.Scenarios()
	i := slices.IndexFunc(scenarios, func(s persistencetest.Scenario) bool { return s.Name == "lost replies" })
	scenarios[i].Check(t, persistencetest.Service{
		Events: slices.Repeat(events("a=1", "b=1", "c=1"), 4),
		Run: func(ctx context.Context, opts ...persistence.Option) error {
			return service(counter(nil), persistence.LocalStore(store.Memory(0)))(ctx, opts...)
		},
	})
}

// A stuck key holds back the offset. The tombstone of the expiry must still cover the skipped event, or its
// replay would create the key again.
func TestASkippedEventIsRememberedAfterEviction(t *testing.T) {
	storeTest(t, 1, func(c *persistencetest.Cluster) {
		var crashed atomic.Bool
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 1, Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
			switch {
			case string(e.Key) == "stuck" && !crashed.Load():
				return sleepCtx(ctx, time.Minute)
			case k.Exists():
				k.Skip()
			case string(e.Key) == "a":
				k.ExpireAt(k.Now().Add(5 * time.Second))
				k.Emit(&kgo.Record{Topic: "out"})
			}
			return nil
		}}
		m := startStored(t, c, spec, newTestStore(0), persistence.HandlerTimeout(time.Second, persistence.Report))
		c.Produce(keyed("stuck", ""), keyed("a", ""))
		c.Eventually("the key to be written", func() bool { return len(c.State()) == 1 })
		c.Produce(keyed("a", ""))
		c.Eventually("the key to expire", func() bool { return len(c.State()) == 0 })
		crashed.Store(true)
		m.Crash()
		c.Settle(startStored(t, c, spec, newTestStore(0)).Member)
		require.Len(t, c.Read("out"), 1)
	})
}

func TestQueriesSeeStoredAndUnwrittenKeys(t *testing.T) {
	storeTest(t, 3, func(c *persistencetest.Cluster) {
		ctx := context.Background()
		var folded atomic.Int64
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			if folded.Add(1); string(e.Value) == "delete" {
				k.Delete()
			}
			return nil
		})
		spec.Persist, spec.Workers = flow.Every(time.Hour), 2
		m := startStored(t, c, spec, newTestStore(8<<10))
		r, want, sent := rand.New(rand.NewPCG(1, 0)), make(map[string]int), int64(0)
		for round := range 8 {
			var records []*kgo.Record
			for range 60 {
				key, value := numberedKey(r.IntN(40*(round+1))), ""
				if want[key]++; r.IntN(4) == 0 {
					value = "delete"
					delete(want, key)
				}
				records, sent = append(records, keyed(key, value)), sent+1
			}
			produceAll(t, c, records)
			c.Eventually("the events to be folded", func() bool { return folded.Load() == sent })
			m.serve(c, 3)
			var keys []string
			got, size := make(map[string]int), 1+r.IntN(30)
			for after := ""; round%2 == 0; after = keys[len(keys)-1] {
				page, _, err := m.Page(ctx, after, size)
				require.NoError(t, err)
				for _, a := range page {
					keys, got[a.Key] = append(keys, a.Key), a.State
				}
				if len(page) < size {
					break
				}
			}
			if round%2 == 1 {
				for a, err := range m.All(ctx) {
					require.NoError(t, err)
					keys, got[a.Key] = append(keys, a.Key), a.State
				}
				slices.Sort(keys)
			}
			require.Equal(t, want, got)
			require.Equal(t, slices.Sorted(maps.Keys(want)), keys)
			for i := range 40 {
				key := numberedKey(i)
				a, err := m.Get(ctx, key)
				found, findErr := m.Find(ctx, key)
				require.NoError(t, errors.Join(err, findErr))
				require.Equal(t, []any{want[key], want[key] > 0, want[key]}, []any{a.State, a.Exists(), found.State})
			}
		}
	})
}

func TestATickVisitsStoredKeysWithoutKeepingThem(t *testing.T) {
	storeTest(t, 1, func(c *persistencetest.Cluster) {
		const keys = 1500
		var m atomic.Pointer[storedFlow[int]]
		var held, visits peak
		spec := counter(nil)
		spec.Workers, spec.Persist, spec.TickEvery = 2, flow.Every(time.Hour), 20*time.Second
		spec.Tick = func(_ context.Context, tick *flow.Tick[int]) error {
			n := 0
			return tick.Each(func(k *flow.Key[int]) error {
				cached, _, _ := m.Load().InMemory()
				n++
				held.observe(cached)
				visits.observe(n)
				if bytes.HasSuffix(k.Key(), []byte("00")) {
					k.State += 10
				} else {
					k.Skip()
				}
				return nil
			})
		}
		m.Store(startStored(t, c, spec, newTestStore(32<<10)))
		produceKeys(t, c, keys)
		time.Sleep(30 * time.Second)
		require.Equal(t, keys, visits.observe(0))
		require.Less(t, held.observe(0), 200)
		state := c.State()
		require.Equal(t, []any{keys, "11", "1"}, []any{len(state), state[numberedKey(1400)], state[numberedKey(1499)]})
	})
}

func TestATickThatChangesTooMuchFails(t *testing.T) {
	storeTest(t, 1, func(c *persistencetest.Cluster) {
		large := make([]byte, 512<<10)
		m := startStored(t, c, flow.Spec[[]byte]{Codec: flow.Bytes(), TickEvery: 10 * time.Second,
			Fold: func(context.Context, *flow.Key[[]byte], *kgo.Record) error { return nil },
			Tick: func(_ context.Context, tick *flow.Tick[[]byte]) error {
				return tick.Each(func(k *flow.Key[[]byte]) error { k.State = large; return nil })
			}}, newTestStore(0))
		produceKeys(t, c, 100)
		require.ErrorIs(t, m.Wait(), flow.ErrTickTooLarge)
		require.Equal(t, make([]string, 100), slices.Collect(maps.Values(c.State())))
	})
}

func TestAStoreErrorCausesNoDeadLetter(t *testing.T) {
	tier.Long(t)
	errDisk := errors.New("input/output error")
	for _, reader := range []string{"event", "timer", "tick"} {
		for _, failure := range []error{errDisk, store.ErrDamaged} {
			t.Run(fmt.Sprint(reader, ": ", failure), func(t *testing.T) {
				storeTest(t, 1, func(c *persistencetest.Cluster) {
					spec := counter(func(k *flow.Key[int], _ *kgo.Record) error {
						if reader == "timer" {
							k.SetTimer("t", k.Now().Add(5*time.Second))
						}
						return nil
					})
					spec.Poison, spec.TimerPoison = flow.DeadLetters("dead"), flow.DeadLetters("dead")
					spec.Timer = func(_ context.Context, k *flow.Key[int], _ string) error { k.State++; return nil }
					if reader == "tick" {
						spec.TickEvery, spec.Tick = 5*time.Second, func(_ context.Context, tick *flow.Tick[int]) error {
							_ = tick.Each(func(k *flow.Key[int]) error { k.State = 2; return nil })
							tick.Emit(&kgo.Record{Topic: "out"})
							return nil
						}
					}
					s := newTestStore(0)
					m := startStored(t, c, spec, s)
					c.Produce(keyed("a", ""))
					c.Settle(m.Member)
					time.Sleep(3 * time.Second)
					s.failure.Store(&failure)
					if reader == "event" {
						c.Produce(keyed("a", ""))
					}
					if failure == errDisk {
						require.ErrorIs(t, m.Wait(), errDisk)
						require.Equal(t, map[string]string{"a": "1"}, c.State())
						require.Empty(t, c.Read("out"))
					} else {
						c.Eventually("the work to be done on a restored copy", func() bool { return c.State()["a"] == "2" })
						require.NoError(t, m.Stop())
					}
					require.Empty(t, c.Read("dead"))
				})
			})
		}
	}
}

func TestAStoredStateOfANewerVersionRefusesThePartition(t *testing.T) {
	storeTest(t, 1, func(c *persistencetest.Cluster) {
		s, older := newTestStore(0), counter(func(k *flow.Key[int], e *kgo.Record) error {
			if string(e.Value) == "delete" {
				k.Delete()
			}
			return nil
		})
		newer := older
		newer.Codec = flow.JSON[int](2)
		run := func(spec flow.Spec[int], event string) {
			m := startStored(t, c, spec, s)
			c.Produce(events(event)...)
			c.Settle(m.Member)
			time.Sleep(2 * time.Second)
			require.NoError(t, m.Stop())
		}
		run(older, "a=1")
		run(newer, "b=1")
		m := startStored(t, c, older, s)
		c.Eventually("the refusal", func() bool {
			module := m.module.Load()
			return module != nil && slices.ContainsFunc(module.Health().Partitions, func(p persistence.PartitionHealth) bool {
				return p.Stage == persistence.StageRefused && errors.Is(p.Err, flow.ErrNewerSnapshot)
			})
		})
		_ = m.Stop()
		run(newer, "b=delete")
		run(older, "a=1") // the store still lists the newer version, but no row has it
		require.Equal(t, map[string]string{"a": "2"}, c.State())
	})
}

func TestTheSnapshotTopicOfAStoreCannotBeTheDeadLetterTopic(t *testing.T) {
	storeTest(t, 1, func(c *persistencetest.Cluster) {
		c.SetSnapshots("states")
		spec := counter(nil)
		spec.Poison = flow.DeadLetters("states")
		require.ErrorContains(t, startStored(t, c, spec, newTestStore(0)).Wait(), "is the service's snapshot topic")
	})
}

// After a crash or a rewind, a key's snapshot may contain events of one input that are not polled yet. Reading that
// key for another input must not make polling wait until those events are committed.
func TestPollingDoesNotWaitForEventsThatOnlySnapshotsContain(t *testing.T) {
	storeTest(t, 1, func(c *persistencetest.Cluster) {
		const keys = 40
		c.CreateInput("profiles")
		var joined atomic.Int64
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 1, Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			if e.Topic == "profiles" {
				k.State++
			} else {
				k.Unchanged()
				joined.Add(int64(k.State))
			}
			return nil
		}}
		produce := func(topic string, n int, at time.Time, value []byte) {
			var records []*kgo.Record
			for i := range n {
				records = append(records, &kgo.Record{Topic: topic, Key: []byte(numberedKey(i % keys)), Value: value, Timestamp: at})
			}
			produceAll(t, c, records)
		}
		produce("profiles", keys, time.Now(), nil)
		m := startStored(t, c, spec, newTestStore(0))
		c.Settle(m.Member)
		require.NoError(t, m.Stop())
		c.Rewind()

		// The orders are merged first, and take many polls.
		produce(c.Input(), 20*keys, time.Now().Add(-time.Hour), make([]byte, 8<<10))
		spec.MaxInFlight = 1
		c.Settle(startStored(t, c, spec, newTestStore(0), persistence.Kafka(kgo.FetchMaxPartitionBytes(64<<10))).Member)
		require.EqualValues(t, 20*keys, joined.Load())
		require.Equal(t, slices.Repeat([]string{"1"}, keys), slices.Collect(maps.Values(c.State())))
	})
}
