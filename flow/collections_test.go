package flow_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

var numbers = flow.NewMap[int]("numbers", flow.JSON[float64](1))

// numbersSpec runs the command in an event's value on the key's map.
func numbersSpec(commands map[string]func(*flow.Key[int], flow.Entries[int, float64])) flow.Spec[int] {
	spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
		m := numbers.Of(k)
		name, argument, _ := strings.Cut(string(e.Value), " ")
		switch n, _ := strconv.Atoi(argument); name {
		case "fill":
			for range n {
				m.Put(m.Len(), 1)
			}
		case "put":
			m.Put(n, 2)
		case "delete":
			k.Delete()
		case "":
		default:
			commands[name](k, m)
		}
		return nil
	})
	spec.Collections = []flow.Collection{numbers}
	return spec
}

func keysOf[K flow.MapKey, V any](entries iter.Seq2[K, V]) (keys []K) {
	for key := range entries {
		keys = append(keys, key)
	}
	return keys
}

func numbersOf(t *testing.T, source flow.Source, key string) map[int]float64 {
	page, err := numbers.Page(context.Background(), source, key, nil, math.MaxInt)
	require.NoError(t, err)
	all := map[int]float64{}
	for _, e := range page {
		all[e.Key] = e.Value
	}
	return all
}

// inMemoryAndStored runs a test twice. Each call of local returns the options of a new member.
func inMemoryAndStored(t *testing.T, test func(t *testing.T, c *persistencetest.Cluster, local func() []persistence.Option)) {
	for name, local := range map[string]func() []persistence.Option{
		"in memory": func() []persistence.Option { return nil },
		"stored": func() []persistence.Option {
			return []persistence.Option{persistence.LocalStore(store.Memory(1 << 20))}
		},
	} {
		t.Run(name, func(t *testing.T) { storeTest(t, 1, func(c *persistencetest.Cluster) { test(t, c, local) }) })
	}
}

func TestAMapIsOrderedByItsKeysAndOverridesSkip(t *testing.T) {
	var all, from, between, visited []int
	d, err := flow.NewTestDriver(numbersSpec(map[string]func(*flow.Key[int], flow.Entries[int, float64]){
		"read": func(k *flow.Key[int], m flow.Entries[int, float64]) {
			all, from, between = keysOf(m.All()), keysOf(m.From(-1)), keysOf(m.Range(-1, 256))
			require.Empty(t, keysOf(m.Range(3, 3)))
			for key := range m.From(0) {
				if visited = append(visited, key); key == 3 {
					m.Put(4, 4)
					m.Delete(256)
				}
			}
			k.Skip()
			k.Unchanged()
		},
	}), flow.TestConfig{})
	require.NoError(t, err)
	require.NoError(t, d.Send(events("k=put 256", "k=put -300", "other=put 7", "k=put 3", "k=put -1")...))
	require.NoError(t, d.Restart())
	require.NoError(t, d.Send(events("k=read")...))
	require.Equal(t, [][]int{{-300, -1, 3, 256}, {-1, 3, 256}, {-1, 3}, {3, 4}}, [][]int{all, from, between, visited})
	require.NoError(t, sealed.Open(d).Replay())
	require.Equal(t, map[int]float64{-300: 2, -1: 2, 3: 2, 4: 4}, numbersOf(t, d, "k"))
	require.Equal(t, map[string]int{"k": 5, "other": 1}, d.States())

	value, ok, err := numbers.Lookup(context.Background(), d, "k", 4)
	require.Equal(t, []any{4.0, true, nil}, []any{value, ok, err})
	_, ok, _ = numbers.Lookup(context.Background(), d, "k", 2)
	require.False(t, ok)
	_, err = numbers.Page(context.Background(), d, "k", nil, 0)
	require.ErrorContains(t, err, "page size 0")
}

func TestAFailedCallLeavesNoEntryChanged(t *testing.T) {
	names := flow.NewMap[string]("names", flow.Bytes())
	spec := numbersSpec(map[string]func(*flow.Key[int], flow.Entries[int, float64]){
		"panic": func(_ *flow.Key[int], m flow.Entries[int, float64]) { m.Clear(); panic("failed") },
		"swallow": func(_ *flow.Key[int], m flow.Entries[int, float64]) {
			defer func() { _ = recover() }()
			m.Delete(0)
			m.Put(2, math.NaN())
		},
		"long": func(k *flow.Key[int], _ flow.Entries[int, float64]) { names.Of(k).Put(strings.Repeat("x", 1025), nil) },
		"large": func(k *flow.Key[int], m flow.Entries[int, float64]) {
			m.Clear()
			names.Of(k).Put("n", make([]byte, 2<<20))
		},
	})
	spec.Collections, spec.Poison = append(spec.Collections, names), flow.DeadLetters("dead")
	d, err := flow.NewTestDriver(spec, flow.TestConfig{})
	require.NoError(t, err)
	require.NoError(t, d.Send(events("k=put 0", "k=panic", "k=swallow", "k=long", "k=large", "k=fill 200000", format.KeyPrefix+"=put 1", "k=put 5")...))
	require.Equal(t, map[int]float64{0: 2, 5: 2}, numbersOf(t, d, "k"))
	dead := d.DeadLetters()
	require.Len(t, dead, 6)
	for i, want := range []string{"panic: failed", "cannot be encoded", "has 1025 bytes, but at most 1024", `collection "names": entry "n" cannot be written`, "more than 16 MiB", "is reserved"} {
		require.ErrorContains(t, dead[i], want)
	}
	require.ErrorIs(t, dead[4], flow.ErrTooManyChanges)
}

func TestMisuseOfCollectionsCausesNoDeadLetter(t *testing.T) {
	for want, collections := range map[string][]flow.Collection{
		`name "a b"`:      {flow.NewMap[int]("a b", flow.Bytes())},
		"Codec: required": {flow.NewMap[int, int]("a", nil)},
		"used twice":      {numbers, flow.NewMap[string]("numbers", flow.Bytes())},
		"is nil":          {nil},
		"from NewMap":     {(*flow.Map[int, int])(nil)},
	} {
		spec := counter(nil)
		spec.Collections = collections
		_, err := flow.New(spec)
		require.ErrorContains(t, err, want)
	}

	spec := numbersSpec(nil)
	spec.Poison = flow.DeadLetters("dead")
	old, err := flow.NewTestDriver(spec, flow.TestConfig{})
	require.NoError(t, err)
	require.NoError(t, old.Send(events("k=put 1")...))

	spec.Collections = nil
	d, err := flow.UpgradeTestDriver(old, spec)
	require.NoError(t, err)
	require.ErrorContains(t, d.Send(events("k=put 2")...), "add that Map to Spec.Collections")

	texts := flow.NewMap[int]("numbers", flow.JSON[string](1))
	spec.Collections, spec.Fold = []flow.Collection{texts}, func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
		texts.Of(k).Get(1)
		return nil
	}
	d, err = flow.UpgradeTestDriver(old, spec)
	require.NoError(t, err)
	require.ErrorContains(t, d.Send(events("k=")...), "cannot be decoded")
	require.Empty(t, d.DeadLetters())
}

func TestEntriesFollowTheirCodecVersions(t *testing.T) {
	using := func(m *flow.Map[int, float64]) flow.Spec[int] {
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			n, _ := strconv.Atoi(string(e.Value))
			m.Of(k).Put(n, 1)
			return nil
		})
		spec.Collections = []flow.Collection{m}
		return spec
	}
	v1, v2 := using(numbers), using(flow.NewMap[int]("numbers", flow.JSON[float64](2)))
	rolling := using(flow.NewMap[int]("numbers", flow.WriteOlder(flow.JSON[float64](2), nil)))
	upgrade := func(d *flow.TestDriver[int], spec flow.Spec[int], event string) *flow.TestDriver[int] {
		d, err := flow.UpgradeTestDriver(d, spec)
		require.NoError(t, err)
		require.NoError(t, d.Send(events(event)...))
		return d
	}
	d, err := flow.NewTestDriver(v1, flow.TestConfig{})
	require.NoError(t, err)
	d = upgrade(upgrade(upgrade(upgrade(d, rolling, "k=1"), v1, "k=2"), v2, "k=1"), rolling, "k=1")
	_, err = flow.UpgradeTestDriver(d, v1)
	require.ErrorIs(t, err, flow.ErrNewerSnapshot, "an entry keeps its newer version")
}

func TestAPartitionWithUnusableEntriesOrKeysIsRefused(t *testing.T) {
	tier.Long(t)
	inMemoryAndStored(t, func(t *testing.T, c *persistencetest.Cluster, local func() []persistence.Option) {
		run := func(spec flow.Spec[int], event string) {
			m := c.Start(service(spec, local()...))
			c.Produce(events(event)...)
			c.Settle(m)
			require.NoError(t, m.Stop())
		}
		refusal := func(spec flow.Spec[int]) (reason error) {
			refused := make(chan error, 10)
			f, err := flow.New(spec)
			require.NoError(t, err)
			m := c.Start(runOnModule(func(ctx context.Context, module *persistence.Module) error {
				return module.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
					err := f.Handle(ctx, p)
					refused <- err
					return err
				})
			}, local()...))
			reason = <-refused
			_ = m.Stop()
			return reason
		}
		run(counter(nil), format.KeyPrefix+"x=")
		require.ErrorContains(t, refusal(numbersSpec(nil)), "delete that key first, in a deploy without collections")
		run(counter(func(k *flow.Key[int], _ *kgo.Record) error { k.Delete(); return nil }), format.KeyPrefix+"x=")
		run(numbersSpec(nil), "k=put 1")
		run(counter(nil), "k=") // a service without the collection keeps its entries
		require.Equal(t, 1, liveCollectionRecords(c))

		other := counter(nil)
		other.Collections = []flow.Collection{flow.NewMap[string]("numbers", flow.JSON[float64](1))}
		require.ErrorIs(t, refusal(other), flow.ErrOtherCodec)
	})
}

func TestOneChangedEntryOfTenThousandWritesLittle(t *testing.T) {
	tier.Long(t)
	inMemoryAndStored(t, func(t *testing.T, c *persistencetest.Cluster, local func() []persistence.Option) {
		m := c.Start(service(numbersSpec(nil), local()...))
		c.Produce(events("k=fill 10000")...)
		c.Settle(m)
		before := len(c.Read(c.Snapshots()))
		c.Produce(events("k=put 5000")...)
		c.Settle(m)
		written, bytes := c.Read(c.Snapshots())[before:], 0
		for _, r := range written {
			bytes += len(r.Key) + len(r.Value)
			for _, h := range r.Headers {
				bytes += len(h.Key) + len(h.Value)
			}
		}
		t.Log("bytes written:", bytes)
		require.Len(t, written, 2)
		require.Less(t, bytes, 500)
	})
}

func TestALargeKeyIsDeletedInSmallStepsAcrossACrash(t *testing.T) {
	tier.Long(t)
	inMemoryAndStored(t, func(t *testing.T, c *persistencetest.Cluster, local func() []persistence.Option) {
		const entries = 20_000
		var largest peak
		var filled atomic.Bool
		trace := persistence.WithTrace(persistence.Trace{Transaction: func(i persistence.TransactionInfo) {
			if filled.Load() {
				largest.observe(i.Records)
				time.Sleep(time.Second) // so that the crash comes during the cleanup
			}
		}})
		first := c.Start(service(numbersSpec(nil), append(local(), trace)...))
		commit := func(all ...string) {
			end := max(c.Committed(0), 0) + int64(len(all))
			c.Produce(events(all...)...)
			c.Eventually("the commit", func() bool { return c.Committed(0) >= end })
		}
		commit(fmt.Sprint("k=fill ", entries))
		time.Sleep(time.Second)
		filled.Store(true)
		commit("k=delete")
		commit("k=put 7", "other=")
		require.Less(t, largest.observe(0), 5000)
		first.Crash()
		require.Greater(t, liveCollectionRecords(c), 2, "other keys commit during the cleanup")

		f, err := flow.New(numbersSpec(nil))
		require.NoError(t, err)
		c.Start(runOnModule(f.Run, local()...))
		time.Sleep(time.Minute)
		require.Equal(t, map[int]float64{7: 2}, numbersOf(t, f, "k"))
		require.Equal(t, 1, liveCollectionRecords(c))
	})
}

func TestDeletedEntriesDoNotSlowDownFindingTheFirst(t *testing.T) {
	storeTest(t, 1, func(c *persistencetest.Cluster) {
		disk := newTestStore(0)
		m := startStored(t, c, numbersSpec(map[string]func(*flow.Key[int], flow.Entries[int, float64]){
			"pop": func(k *flow.Key[int], m flow.Entries[int, float64]) {
				for key := range m.All() {
					if m.Delete(key); key%1000 == 999 {
						break
					}
				}
			},
			"first": func(k *flow.Key[int], m flow.Entries[int, float64]) {
				for k.State = range m.All() {
					break
				}
			},
		}), disk)
		c.Produce(events("k=fill 3000", "k=pop", "k=pop", "evict=")...)
		c.Settle(m.Member)
		time.Sleep(time.Second)
		before := disk.reads.Load()
		c.Produce(events("k=first")...)
		c.Settle(m.Member)
		require.Equal(t, "2000", c.State()["k"])
		require.Less(t, disk.reads.Load()-before, int64(20))
	})
}

func TestTimersTicksAndExpiryChangeCollections(t *testing.T) {
	inMemoryAndStored(t, func(t *testing.T, c *persistencetest.Cluster, local func() []persistence.Option) {
		spec := numbersSpec(map[string]func(*flow.Key[int], flow.Entries[int, float64]){
			"expire": func(k *flow.Key[int], _ flow.Entries[int, float64]) { k.ExpireAt(k.Now().Add(time.Second)) },
			"timer":  func(k *flow.Key[int], _ flow.Entries[int, float64]) { k.SetTimer("t", k.Now().Add(time.Second)) },
		})
		spec.Timer = func(_ context.Context, k *flow.Key[int], _ string) error { numbers.Of(k).Put(100, 1); return nil }
		ticks := 0
		spec.TickEvery, spec.TimerPoison = 20*time.Second, flow.DeadLetters("dead")
		spec.Tick = func(_ context.Context, tick *flow.Tick[int]) error {
			ticks++
			err := tick.Each(func(k *flow.Key[int]) error {
				m := numbers.Of(k)
				m.Put(-ticks, float64(len(maps.Collect(m.All()))))
				return nil
			})
			if ticks != 2 {
				err = errors.New("rolled back")
			}
			return err
		}
		f, err := flow.New(spec)
		require.NoError(t, err)
		m := c.Start(runOnModule(f.Run, local()...))
		c.Produce(events("gone=fill 3", "gone=expire", "k=put 1", "k=timer")...)
		c.Settle(m)
		time.Sleep(70 * time.Second)
		require.Equal(t, map[int]float64{1: 2, 100: 1, -2: 2}, numbersOf(t, f, "k"))
		require.Empty(t, numbersOf(t, f, "gone"))
		require.Equal(t, 3, liveCollectionRecords(c))
	})
}
