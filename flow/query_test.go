package flow_test

import (
	"context"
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
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// slowCounter returns a flow with slow folds, so that some changes are always uncommitted.
func slowCounter(t *testing.T, spec flow.Spec[int], takes time.Duration) *flow.Flow[int] {
	spec.Codec = flow.JSON[int](1)
	spec.Fold = func(ctx context.Context, k *flow.Key[int], _ *kgo.Record) error {
		k.State++
		return sleepCtx(ctx, takes)
	}
	f, err := flow.New(spec)
	require.NoError(t, err)
	return f
}

// The result is committed, and is no older than the state that was committed when Get was called.
func TestGetReturnsTheLatestCommittedState(t *testing.T) {
	tier.Long(t)
	for name, spec := range map[string]flow.Spec[int]{
		"each event": {}, "every 3 s": {Persist: flow.Every(3 * time.Second)}, "with rollbacks": {Poison: flow.DeadLetters("dead")},
		"with ticks": {TickEvery: 700 * time.Millisecond, Tick: func(_ context.Context, t *flow.Tick[int]) error {
			return t.Each(func(k *flow.Key[int]) error {
				if k.State%2 == 1 {
					k.Skip()
				}
				return nil
			})
		}},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				f := slowCounter(t, spec, 20*time.Millisecond)
				m := c.Start(runOnModule(f.Run))
				for i := range 300 {
					c.Produce(keyed("k"+strconv.Itoa(i%3), "1"))
				}
				committed := func(key string) int {
					n, _ := strconv.Atoi(c.State()[key])
					return n
				}
				c.Eventually("the flow serves queries", func() bool { _, err := f.Get(context.Background(), "k0"); return err == nil })
				changed := make(map[int]bool)
				for i := range 60 {
					key := "k" + strconv.Itoa(i%4) // there is no k3
					before := committed(key)
					a, err := f.Get(context.Background(), key)
					require.NoError(t, err)
					after := committed(key)
					require.LessOrEqual(t, before, a.State, key)
					require.GreaterOrEqual(t, after, a.State, key)
					require.Equal(t, key != "k3" && a.State > 0, a.Exists())
					if i%4 == 0 {
						changed[a.State] = true
					}
					time.Sleep(30 * time.Millisecond)
				}
				require.Greater(t, len(changed), 3, "the states hardly changed during the test")
				c.Settle(m)
				a, err := f.Get(context.Background(), "k1")
				require.NoError(t, err)
				require.Equal(t, []any{"k1", 100, true, int32(0), int64(300)}, []any{a.Key, a.State, a.Exists(), a.Partition, a.Offset})
				all := make(map[string]int)
				for a, err := range f.All(context.Background()) {
					require.NoError(t, err)
					all[a.Key] = a.State
				}
				require.Equal(t, map[string]int{"k0": 100, "k1": 100, "k2": 100}, all)
				require.NoError(t, m.Stop())
				_, err = f.Get(context.Background(), "k1")
				require.ErrorIs(t, err, flow.ErrElsewhere)
			})
		})
	}
}

// slowEndTxn delays each EndTxn request.
type slowEndTxn time.Duration

func (s slowEndTxn) OnBrokerWrite(_ kgo.BrokerMetadata, request int16, _ int, _, _ time.Duration, _ error) {
	if request == kmsg.EndTxn.Int16() {
		time.Sleep(time.Duration(s))
	}
}

// Reading one key can take as long as a transaction. Reading many must not take much longer.
func TestReadingAllStatesIsFastWhileTheyChange(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		change := func(k *flow.Key[int]) error {
			k.State++
			k.SetTimer("again", time.Now().Add(10*time.Millisecond))
			return nil
		}
		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1),
			Fold:  func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error { return change(k) },
			Timer: func(_ context.Context, k *flow.Key[int], _ string) error { return change(k) }})
		require.NoError(t, err)
		m := c.Start(runOnModule(f.Run, persistence.Kafka(kgo.WithHooks(slowEndTxn(30*time.Millisecond)))))
		for i := range 300 {
			c.Produce(keyed(fmt.Sprint("k", i), "1"))
		}
		c.Settle(m)
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		keys := make(map[string]bool)
		for a, err := range f.All(ctx) {
			require.NoError(t, err)
			require.Positive(t, a.State)
			keys[a.Key] = true
		}
		require.Len(t, keys, 300)
		require.NoError(t, m.Stop())
	})
}

// This holds even while a fold has not returned.
func TestAStoppedFlowServesNoQueries(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		unblock := make(chan struct{})
		end := sync.OnceFunc(func() { close(unblock) })
		defer end()
		f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 8, Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			k.State++
			switch string(e.Value) {
			case "stuck":
				<-unblock
			case "fails":
				return errors.New("requested failure")
			}
			return nil
		}})
		require.NoError(t, err)
		m := c.Start(runOnModule(f.Run))
		c.Produce(keyed("a", "1"))
		c.Settle(m)
		_, err = f.Get(context.Background(), "a")
		require.NoError(t, err)
		c.Produce(keyed("b", "stuck"))
		for i := range 20 {
			c.Produce(keyed(fmt.Sprint("c", i), "fails"))
		}
		c.Eventually("queries fail", func() bool {
			_, err := f.Get(context.Background(), "a")
			return errors.Is(err, flow.ErrElsewhere)
		})
		end()
		require.ErrorContains(t, m.Wait(), "requested failure")
	})
}

// A tick is rejected, and changes nothing when it is retried. Waiting queries must still complete.
func TestAQueryCompletesAfterARejectedTick(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var ticks atomic.Int32
		f := slowCounter(t, flow.Spec[int]{TimerPoison: flow.Retry(1, 0, flow.Stop()), TickEvery: 10 * time.Second, Tick: func(_ context.Context, tick *flow.Tick[int]) error {
			if ticks.Add(1) == 1 {
				tick.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 2<<20)})
			}
			return nil
		}}, 0)
		m := c.Start(runOnModule(f.Run))
		c.Produce(keyed("a", "1"))
		c.Settle(m)
		c.Eventually("the tick has been retried", func() bool { return ticks.Load() == 2 })
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		a, err := f.Get(ctx, "a")
		require.NoError(t, err)
		require.Equal(t, 1, a.State)
		require.NoError(t, m.Stop())
	})
}

// Exactly one of two members answers for each key, and the other knows which.
func TestTheOwnerOfAKeyAnswers(t *testing.T) {
	persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
		var mu sync.Mutex
		flows, modules := make(map[string]*flow.Flow[int]), make(map[string]*persistence.Module)
		start := func(name string) *persistencetest.Member {
			return c.Start(func(ctx context.Context, opts ...persistence.Option) error {
				m, err := persistence.New(append(opts, persistence.Address(name+":80"))...)
				if err != nil {
					return err
				}
				defer m.Close(context.Background())
				f := slowCounter(t, flow.Spec[int]{}, 0)
				mu.Lock()
				flows[name], modules[name] = f, m
				mu.Unlock()
				return f.Run(ctx, m)
			})
		}
		a, b := start("a"), start("b")
		for i := range 40 {
			c.Produce(keyed(fmt.Sprint("k", i), "1"))
		}
		c.Settle(a, b)
		c.Eventually("each member has two partitions", func() bool {
			for _, m := range modules {
				if h := m.Health(); h.Ready() != nil || len(h.Partitions) != 2 {
					return false
				}
			}
			return true
		})
		ctx, by := context.Background(), make(map[string]int)
		for i := range 40 {
			key := fmt.Sprint("k", i)
			answered := ""
			for name, f := range flows {
				if got, err := f.Get(ctx, key); err == nil {
					require.Empty(t, answered, "both members answer for %s", key)
					require.Equal(t, 1, got.State)
					answered = name
				} else {
					require.ErrorIs(t, err, flow.ErrElsewhere)
				}
			}
			require.NotEmpty(t, answered, "no member answers for %s", key)
			by[answered]++
			for name, m := range modules {
				at, err := m.Locate(ctx, []byte(key))
				require.NoError(t, err)
				require.Equal(t, answered+":80", at.Address)
				require.Equal(t, name == answered, at.Here)
			}
		}
		require.Len(t, by, 2)
		require.NoError(t, a.Stop())
		require.NoError(t, b.Stop())
	})
}

// secondModule returns the options of a second module, and a function that produces to its input.
func secondModule(t *testing.T, c *persistencetest.Cluster) (opts []persistence.Option, produce func(events ...*kgo.Record)) {
	c.CreateTopic("other")
	opts = []persistence.Option{persistence.Kafka(kgo.ConsumerGroup("other"), kgo.ConsumeTopics("other")),
		persistence.SnapshotTopic("others"), persistence.CreateSnapshotTopic(-1, nil), persistence.TransactionalIDPrefix("other")}
	return opts, func(events ...*kgo.Record) {
		client, err := kgo.NewClient(append(c.Kafka(), kgo.DefaultProduceTopic("other"))...)
		require.NoError(t, err)
		defer client.Close()
		require.NoError(t, client.ProduceSync(context.Background(), events...).FirstErr())
	}
}

// A flow can run on several modules. A key that is absent from one module may be in another.
func TestAKeyIsFoundInAnyModule(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		others, produce := secondModule(t, c)
		f := slowCounter(t, flow.Spec[int]{}, 0)
		first, second := c.Start(runOnModule(f.Run)), c.Start(runOnModule(f.Run, others...))
		produce(keyed("k", "1"))
		c.Eventually("both modules serve queries, and the key is folded", func() bool {
			states, partitions, err := f.Page(context.Background(), "", 1)
			return err == nil && len(partitions) == 2 && len(states) == 1
		})
		for range 50 {
			a, err := f.Get(context.Background(), "k")
			require.NoError(t, err)
			require.True(t, a.Exists())
		}
		a, err := f.Get(context.Background(), "nobody")
		require.NoError(t, err)
		require.False(t, a.Exists())
		require.NoError(t, first.Stop())
		require.NoError(t, second.Stop())
	})
}

// Each module can have a state for a key. A page that ends at that key has all of them, because the next page
// starts after the key.
func TestAPageHasAKeysStateInEachModule(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		others, produce := secondModule(t, c)
		f := slowCounter(t, flow.Spec[int]{}, 0)
		first, second := c.Start(runOnModule(f.Run)), c.Start(runOnModule(f.Run, others...))
		c.Produce(keyed("k", "1"))
		produce(keyed("k", "1"), keyed("k", "1"), keyed("l", "1"))
		page := func(after string) (counts []int) {
			states, _, err := f.Page(context.Background(), after, 1)
			require.NoError(t, err)
			for _, a := range states {
				counts = append(counts, a.State)
			}
			slices.Sort(counts)
			return counts
		}
		c.Eventually("the page has both states", func() bool { return slices.Equal([]int{1, 2}, page("")) })
		require.Equal(t, []int{1}, page("k"))
		require.NoError(t, first.Stop())
		require.NoError(t, second.Stop())
	})
}

// The crashed run of the same flow, which has not noticed that it lost its partitions, must not make an absent key
// look as if another member had it.
func TestAnAbsentKeyIsNotReportedAsElsewhereAfterACrash(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		f := slowCounter(t, flow.Spec[int]{}, 0)
		m := c.Start(runOnModule(f.Run))
		c.Produce(keyed("a", "1"))
		c.Settle(m)
		m.Crash()
		m = c.Start(runOnModule(f.Run))
		c.Produce(keyed("a", "1"))
		c.Settle(m)
		c.Eventually("the crashed member has released its partition", func() bool {
			_, partitions, err := f.Page(context.Background(), "", 1)
			return err == nil && len(partitions) == 1
		})
		a, err := f.Get(context.Background(), "nobody")
		require.NoError(t, err)
		require.False(t, a.Exists())
		require.NoError(t, m.Stop())
	})
}

// Each member serves the partition of one of two modules. A key that it does not find may be in the other.
func TestAMissingKeyMayBeInAnotherMembersModule(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		others, produce := secondModule(t, c)
		one, two := slowCounter(t, flow.Spec[int]{}, 0), slowCounter(t, flow.Spec[int]{}, 0)
		start := func(f *flow.Flow[int], more ...persistence.Option) *persistencetest.Member {
			var module atomic.Pointer[persistence.Module]
			member := c.Start(runOnModule(func(ctx context.Context, m *persistence.Module) error {
				module.Store(m)
				return f.Run(ctx, m)
			}, more...))
			c.Eventually("the member has joined", func() bool { m := module.Load(); return m != nil && m.Health().Joined })
			return member
		}
		members := []*persistencetest.Member{start(one), start(two, others...), start(two), start(one, others...)} // the first member to join gets the partition
		c.Produce(keyed("a", "1"))
		produce(keyed("b", "1"))
		ctx := context.Background()
		for key, f := range map[string]*flow.Flow[int]{"a": one, "b": two} {
			c.Eventually(key+" is folded", func() bool {
				states, partitions, err := f.Page(ctx, "", 1)
				return err == nil && len(partitions) == 1 && len(states) == 1 && states[0].Key == key
			})
		}
		for _, f := range []*flow.Flow[int]{one, two} {
			found := 0
			for _, key := range []string{"a", "b", "nobody"} {
				a, err := f.Get(ctx, key)
				if err != nil {
					require.ErrorIs(t, err, flow.ErrElsewhere)
					continue
				}
				require.True(t, a.Exists(), "%s may be elsewhere", key)
				found++
			}
			require.Equal(t, 1, found)
		}
		for _, m := range members {
			require.NoError(t, m.Stop())
		}
	})
}
