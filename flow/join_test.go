package flow_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// seen counts a key's events by input topic.
type seen map[string]int

func countingInputs() flow.Spec[seen] {
	return flow.Spec[seen]{Codec: flow.JSON[seen](1), Fold: func(_ context.Context, k *flow.Key[seen], e *kgo.Record) error {
		if k.State == nil {
			k.State = make(seen)
		}
		k.State[e.Topic]++
		return nil
	}}
}

// serviceWithInputs returns a member that consumes the given inputs.
func serviceWithInputs[S any](spec flow.Spec[S], inputs []string, own ...persistence.Option) persistencetest.Run {
	return service(spec, append(own, persistence.Kafka(kgo.ConsumeTopics(inputs...)))...)
}

func admin(t *testing.T, c *persistencetest.Cluster) *kadm.Client {
	cl, err := kgo.NewClient(c.Kafka()...)
	require.NoError(t, err)
	return kadm.NewClient(cl)
}

// A profile that was produced before an order is in the state when the order is folded, with or without
// transactions.
func TestEventsOfSeveralInputsAreMergedByTimestamp(t *testing.T) {
	tier.Long(t)
	for name, transactions := range map[string]bool{"without transactions": false, "written in transactions": true} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
				c.CreateInput("profiles")
				opts := c.Kafka()
				if transactions {
					opts = append(opts, kgo.TransactionalID("profiles"))
				}
				profiles, err := kgo.NewClient(opts...)
				require.NoError(t, err)
				defer profiles.Close()
				var orders, early atomic.Int32
				m := c.Start(service(flow.Spec[string]{Codec: flow.JSON[string](1), Folds: map[string]func(context.Context, *flow.Key[string], *kgo.Record) error{
					"profiles": func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
						k.State = string(e.Value)
						return nil
					},
					c.Input(): func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
						if orders.Add(1); k.State != string(e.Value) {
							early.Add(1)
						}
						return nil
					},
				}}))
				for i := range 200 {
					key, value := fmt.Sprint(i%7), fmt.Sprint(i)
					profile := keyed(key, value)
					profile.Topic = "profiles"
					if transactions {
						require.NoError(t, profiles.BeginTransaction())
					}
					require.NoError(t, profiles.ProduceSync(context.Background(), profile).FirstErr())
					if transactions {
						require.NoError(t, profiles.EndTransaction(context.Background(), kgo.TryCommit))
					}
					time.Sleep(time.Millisecond) // inputs are merged by timestamp
					c.Produce(keyed(key, value))
					time.Sleep(time.Duration(rand.IntN(5)) * time.Millisecond)
				}
				c.Settle(m)
				require.EqualValues(t, 200, orders.Load())
				require.Zero(t, early.Load(), "orders that came before their profile")
				require.NoError(t, m.Stop())
			})
		})
	}
}

// An open transaction on one input delays each event of the other by MergeWait, at any arrival rate. A handler that
// waits for it is not reported as stuck.
func TestABlockedInputDelaysOthersForMergeWait(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateInput("profiles")
		folded := make(chan time.Duration, 100)
		var stuck atomic.Int32
		m := c.Start(serviceWithInputs(flow.Spec[string]{Codec: flow.JSON[string](1), Fold: func(_ context.Context, _ *flow.Key[string], e *kgo.Record) error {
			folded <- time.Since(e.Timestamp)
			return nil
		}}, []string{c.Input(), "profiles"}, persistence.MergeWait(2*time.Second), persistence.HandlerTimeout(time.Second, persistence.Report),
			persistence.WithTrace(persistence.Trace{HandlerStuck: func(persistence.HandlerStuckError) { stuck.Add(1) }})))
		c.Produce(keyed("a", "1"))
		<-folded
		profiles, err := kgo.NewClient(append(c.Kafka(), kgo.TransactionalID("profiles"))...)
		require.NoError(t, err)
		defer profiles.Close()
		require.NoError(t, profiles.BeginTransaction())
		require.NoError(t, profiles.ProduceSync(context.Background(), &kgo.Record{Topic: "profiles", Key: []byte("a")}).FirstErr())
		c.Produce(keyed("a", "2"))
		waited := <-folded
		require.GreaterOrEqual(t, waited, 2*time.Second)
		require.Less(t, waited, 4*time.Second)
		for range 50 {
			c.Produce(keyed("a", "3"))
			time.Sleep(100 * time.Millisecond)
		}
		for range 50 {
			require.Less(t, <-folded, 5*time.Second)
		}
		require.Zero(t, stuck.Load())
		require.NoError(t, profiles.EndTransaction(context.Background(), kgo.TryCommit))
		c.Settle(m)
		require.NoError(t, m.Stop())
	})
}

// A recreated topic loses its committed offsets, and the same offsets then hold different events.
func TestARecreatedSecondaryInputIsDetected(t *testing.T) {
	for name, without := range map[string]int{"at the next start": 0, "after two starts without it": 2} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				c.CreateInput("visits") // sorts after the primary input
				run := serviceWithInputs(countingInputs(), []string{c.Input(), "visits"})
				visit := func() *kgo.Record { return &kgo.Record{Topic: "visits", Key: []byte("a")} }
				m := c.Start(run)
				c.Produce(keyed("a", "1"), visit(), visit(), visit())
				c.Settle(m)
				require.NoError(t, m.Stop())
				for range without {
					m = c.Start(serviceWithInputs(countingInputs(), []string{c.Input()}))
					c.Produce(keyed("a", "1"))
					c.Settle(m)
					require.NoError(t, m.Stop())
				}
				ctx, adm := context.Background(), admin(t, c)
				defer adm.Close()
				_, err := adm.DeleteTopic(ctx, "visits")
				require.NoError(t, err)
				_, err = adm.CreateTopic(ctx, 1, -1, nil, "visits")
				require.NoError(t, err)
				cl, err := kgo.NewClient(c.Kafka()...)
				require.NoError(t, err)
				defer cl.Close()
				for range 8 {
					require.NoError(t, cl.ProduceSync(ctx, visit()).FirstErr())
				}
				require.ErrorIs(t, c.Start(run).Wait(), persistence.InputRecreated)

				rebuild := serviceWithInputs(countingInputs(), []string{c.Input(), "visits"}, persistence.OnMismatch(persistence.InputRecreated, persistence.Rebuild))
				for _, run := range []persistencetest.Run{rebuild, run} { // the option is needed only once
					m = c.Start(run)
					c.Eventually("the new visits are counted", func() bool { return strings.Contains(c.State()["a"], `"visits":8`) })
					c.Settle(m)
					require.NoError(t, m.Stop())
				}
			})
		})
	}
}

// If only one input gets more partitions, no member serves them, and Health reports it.
func TestAPartitionMissingFromOneInputIsRefused(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.CreateInput("profiles")
		var module atomic.Pointer[persistence.Module]
		f, err := flow.New(countingInputs())
		require.NoError(t, err)
		m := c.Start(runOnModule(func(ctx context.Context, m *persistence.Module) error {
			module.Store(m)
			return f.Run(ctx, m)
		}, persistence.Kafka(kgo.ConsumeTopics(c.Input(), "profiles"), kgo.MetadataMaxAge(time.Second), kgo.MetadataMinAge(100*time.Millisecond))))
		c.Eventually("the module is ready", func() bool { return module.Load() != nil && module.Load().Health().Ready() == nil })
		adm := admin(t, c)
		defer adm.Close()
		_, err = adm.UpdatePartitions(context.Background(), 3, c.Input())
		require.NoError(t, err)
		c.Eventually("the module reports the mismatch", func() bool {
			h := module.Load().Health()
			return errors.Is(h.Ready(), persistence.ErrPartitionMismatch) && len(h.Partitions) == 3
		})
		require.NoError(t, m.Stop())
	})
}

// One rolling deployment adds an input and another removes it. Members join and leave at random, and each event
// counts once. Keys are deleted and recreated, and one key holds back the input's offset during the removal.
func TestAnInputIsAddedAndRemovedWhileTheServiceRuns(t *testing.T) {
	tier.Long(t)
	kinds := map[string][]kgo.Opt{
		"the default balancer":              nil,
		"old members with another balancer": {kgo.Balancers(kgo.CooperativeStickyBalancer())},
	}
	for name, old := range kinds {
		t.Run(name, func(t *testing.T) {
			for seed := range faketest.Seeds(4) {
				persistencetest.Bubble(t, 3, func(c *persistencetest.Cluster) {
					r := rand.New(rand.NewPCG(seed, 0))
					c.CreateInput("another") // sorts before the primary input
					c.CreateTopic("out")
					slow := fmt.Sprint(r.IntN(12))
					var blocked atomic.Bool
					spec := flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 4, Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
						for e.Topic == "another" && string(e.Key) == slow && blocked.Load() {
							if err := sleepCtx(ctx, time.Second); err != nil {
								return err
							}
						}
						k.Emit(&kgo.Record{Topic: "out", Value: e.Value})
						if strings.HasSuffix(string(e.Value), "deletes") {
							k.Delete()
						}
						return nil
					}}
					var sent []string
					produce := func(topic, key string) {
						e := fmt.Sprint(len(sent), []string{"", "", " deletes"}[r.IntN(3)])
						c.Produce(to(topic, keyed(key, e)))
						sent = append(sent, e)
					}
					send := func(topics ...string) {
						for range 40 {
							produce(topics[r.IntN(len(topics))], fmt.Sprint(r.IntN(12)))
						}
					}
					one, two := []string{c.Input()}, []string{"another", c.Input()}
					var members []*persistencetest.Member
					roll := func(inputs []string) {
						for i, m := range members {
							if r.IntN(3) == 0 {
								m.Crash()
							} else if err := m.Stop(); !errors.As(err, new(*persistence.UnflushedError)) {
								require.NoError(t, err)
							}
							members[i] = c.Start(serviceWithInputs(spec, inputs))
							send(inputs...)
							time.Sleep(time.Duration(r.IntN(10)) * time.Second)
						}
					}
					for range 3 {
						members = append(members, c.Start(serviceWithInputs(spec, one, persistence.Kafka(old...))))
					}
					send(one...)
					roll(two)
					send(two...)
					c.Settle(members...)
					blocked.Store(true)
					produce("another", slow)
					send(two...)
					roll(one)
					blocked.Store(false)
					send(one...)
					roll(two)
					send(two...)
					c.Settle(members...)
					for _, m := range members {
						require.NoError(t, m.Stop())
					}
					outputs := make(map[string]int)
					for _, e := range values(c.Read("out")) {
						outputs[e]++
					}
					for _, e := range sent {
						outputs[e]--
					}
					maps.DeleteFunc(outputs, func(_ string, n int) bool { return n == 0 })
					require.Empty(t, outputs, "seed %d: an event does not have exactly one output", seed)
				})
			}
		})
	}
}

// to sets the topic of an event.
func to(topic string, event *kgo.Record) *kgo.Record {
	event.Topic = topic
	return event
}

// An input is removed while a slow key holds back its offset, and is then added again. Another key keeps its source
// offset for that input, although it was deleted and recreated meanwhile.
func TestSourceOffsetsSurviveTheRemovalOfAnInput(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		c.CreateInput("visits") // sorts after the primary input
		var blocked atomic.Bool
		spec := appendingSpec(func(ctx context.Context, k *flow.Key[string], e *kgo.Record) error {
			switch string(e.Value) {
			case "slow":
				if !blocked.Swap(true) {
					return sleepCtx(ctx, time.Minute)
				}
			case "delete":
				k.Delete()
			}
			return nil
		})
		spec.Workers = 4
		both := serviceWithInputs(spec, []string{c.Input(), "visits"})
		m := c.Start(both)
		c.Produce(to("visits", keyed("c", "slow"))) // other keys pass it
		c.Eventually("the fold is blocked", blocked.Load)
		c.Produce(to("visits", keyed("a", "visit")))
		c.Eventually("the visit is folded", func() bool { return len(c.Read("out")) == 1 })
		m.Crash()

		m = c.Start(serviceWithInputs(spec, []string{c.Input()}))
		for i, order := range []string{"delete", "order"} {
			c.Produce(keyed("a", order))
			c.Eventually("the events are committed", func() bool { return c.Committed(0) == int64(i+1) })
		}
		require.NoError(t, m.Stop())

		m = c.Start(both)
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, []string{"avisit", "adelete", "aorder", "cslow"}, pairs(c.Read("out")))
		require.Equal(t, map[string]string{"a": `"order"`, "c": `"slow"`}, c.State())
	})
}

// After an input is removed, a deleted key stays in memory only if the input's committed offset has not passed its
// events.
func TestKeysDeletedBeforeAnInputIsRemovedAreReleased(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		c.CreateInput("visits") // sorts after the primary input
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			if string(e.Value) == "delete" {
				k.Delete()
			}
			return nil
		})
		m := c.Start(serviceWithInputs(spec, []string{c.Input(), "visits"}))
		for _, value := range []string{"visit", "delete"} {
			for i := range 50 {
				c.Produce(to("visits", keyed(fmt.Sprint(i), value)))
			}
		}
		c.Produce(keyed("a", "1"), keyed("b", "1"))
		c.Settle(m)
		require.NoError(t, m.Stop())

		f, err := flow.New(spec)
		require.NoError(t, err)
		m = c.Start(runOnModule(f.Run, persistence.Kafka(kgo.ConsumeTopics(c.Input()))))
		c.Produce(keyed("b", "delete"))
		c.Eventually("only one key is left", func() bool { return c.Committed(0) == 3 && f.Stats().Keys == 1 })
		require.NoError(t, m.Stop())
	})
}

// A state that cannot be written fails the event that produced it, whichever input that is from.
func TestAnErrorNamesTheEventOfASecondaryInput(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		c.CreateInput("visits") // sorts after the primary input
		m := c.Start(service(flow.Spec[float64]{Codec: flow.JSON[float64](1), Fold: func(_ context.Context, k *flow.Key[float64], e *kgo.Record) (err error) {
			k.State, err = strconv.ParseFloat(string(e.Value), 64)
			return err
		}}))
		c.Produce(keyed("a", "1"), keyed("a", "2"), to("visits", keyed("b", "1")))
		c.Settle(m)
		c.Produce(to("visits", keyed("a", "NaN")))
		var fault *flow.FoldError
		require.ErrorAs(t, m.Wait(), &fault)
		require.Equal(t, "visits", fault.Topic)
		require.EqualValues(t, 1, fault.Offset)
	})
}

// An order is skipped because its key has no state. Its replay is skipped too, although another event has created
// the state by then.
func TestASkippedEventStaysSkippedAfterAnotherInputCreatesItsKey(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		c.CreateInput("visits") // sorts after the primary input
		var blocked atomic.Bool
		run := service(flow.Spec[string]{Codec: flow.JSON[string](1), Workers: 4, Fold: func(ctx context.Context, k *flow.Key[string], e *kgo.Record) error {
			switch {
			case string(e.Value) == "slow" && !blocked.Swap(true):
				return sleepCtx(ctx, time.Minute)
			case string(e.Value) == "order" && !k.Exists():
				k.Skip()
				return nil
			}
			k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: e.Value})
			return nil
		}})
		m := c.Start(run)
		c.Produce(keyed("c", "slow")) // other keys pass it
		c.Eventually("the fold is blocked", blocked.Load)
		c.Produce(keyed("a", "order"), to("visits", keyed("a", "visit")))
		c.Eventually("the visit is folded", func() bool { return len(c.Read("out")) == 1 })
		m.Crash()
		m = c.Start(run)
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, []string{"avisit", "cslow"}, pairs(c.Read("out")))
	})
}

// The commit metadata records the input to which the source offsets of the states refer.
func TestThePrimaryInputCannotBeReplaced(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		c.CreateInput("profiles")
		m := c.Start(serviceWithInputs(countingInputs(), []string{c.Input()}))
		c.Produce(keyed("a", "1"))
		c.Settle(m)
		require.NoError(t, m.Stop())
		both := []string{c.Input(), "profiles"}
		m = c.Start(serviceWithInputs(countingInputs(), both))
		c.Eventually("both partitions are taken over", func() bool { return c.CommittedOf("profiles", 0) >= 0 && c.CommittedOf("profiles", 1) >= 0 })
		require.NoError(t, m.Stop())

		require.ErrorContains(t, c.Start(serviceWithInputs(countingInputs(), []string{"profiles"})).Wait(), "whose primary input is "+c.Input())
		c.CreateInput("more")
		require.ErrorContains(t, c.Start(serviceWithInputs(countingInputs(), []string{"profiles", "more"})).Wait(), "keep it in kgo.ConsumeTopics")
	})
}

func TestMismatchedInputsAreRefused(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		adm := admin(t, c)
		defer adm.Close()
		_, err := adm.CreateTopic(context.Background(), 3, 1, nil, "uneven")
		require.NoError(t, err)
		err = c.Start(serviceWithInputs(countingInputs(), []string{c.Input(), "uneven"})).Wait()
		require.ErrorIs(t, err, persistence.ErrPartitionMismatch)
		require.ErrorContains(t, err, "have 2 and 3 partitions")

		spec := countingInputs()
		spec.Folds = map[string]func(context.Context, *flow.Key[seen], *kgo.Record) error{"order": spec.Fold}
		require.ErrorContains(t, c.Start(serviceWithInputs(spec, []string{c.Input()})).Wait(), `Folds has an entry for "order", which is not among the input topics`)
		spec.Fold = nil
		require.ErrorContains(t, c.Start(serviceWithInputs(spec, []string{c.Input()})).Wait(), "no fold for input topic "+c.Input())
	})
}

// A group that has lost its offsets resumes each input from the source offsets in the snapshots. Some partitions
// have no snapshots.
func TestOffsetsOfSeveralInputsAreRecoveredFromSnapshots(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) { // all keys are in the first partition
		c.CreateInput("another")
		both := []string{"another", c.Input()}
		m := c.Start(serviceWithInputs(countingInputs(), both[1:]))
		c.Produce(keyed("a", "1"), keyed("b", "1"))
		c.Settle(m)
		require.NoError(t, m.Stop())
		m = c.Start(serviceWithInputs(countingInputs(), both))
		for range 5 {
			c.Produce(keyed("a", "1"), &kgo.Record{Topic: "another", Key: []byte("a")}, &kgo.Record{Topic: "another", Key: []byte("b")})
		}
		c.Settle(m)
		require.NoError(t, m.Stop())
		before := c.State()
		writer, err := kgo.NewClient(append(c.Kafka(), kgo.TransactionalID("writer"), kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
		require.NoError(t, err)
		defer writer.Close()
		require.NoError(t, writer.BeginTransaction())
		require.NoError(t, writer.ProduceSync(context.Background(), &kgo.Record{Topic: c.Snapshots(), Partition: 1, Key: []byte("d")}).FirstErr())
		require.NoError(t, writer.EndTransaction(context.Background(), kgo.TryAbort))

		adm := admin(t, c)
		defer adm.Close()
		groups, err := adm.ListGroups(context.Background())
		require.NoError(t, err)
		for _, g := range groups.Groups() {
			_, err := adm.DeleteGroup(context.Background(), g)
			require.NoError(t, err)
		}
		f, err := flow.New(countingInputs())
		require.NoError(t, err)
		begun := make(chan []consumer.Input, 1)
		m = c.Start(runOnModule(func(ctx context.Context, m *persistence.Module) error {
			return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
				if p.ID() == 0 {
					begun <- sealed.Open(p).Inputs()
				}
				return f.Handle(ctx, p)
			})
		}, persistence.Kafka(kgo.ConsumeTopics(both...))))
		c.Eventually("processing resumes", func() bool { return len(begun) > 0 })
		require.Equal(t, []consumer.Input{{Topic: c.Input(), Resume: 7}, {Topic: "another", Resume: 10}}, <-begun)
		c.Produce(keyed("c", "1"))
		c.Settle(m)
		require.NoError(t, m.Stop())
		after := c.State()
		delete(after, "c")
		require.Equal(t, before, after)
		require.Greater(t, c.CommittedOf("another", 0), int64(0))
	})
}

// Orders are keyed by their number, but the state belongs to the customer.
func TestAnEventIsForwardedToItsStateKey(t *testing.T) {
	persistencetest.Bubble(t, 3, func(c *persistencetest.Cluster) {
		c.CreateInput("by-customer")
		type key = *flow.Key[int]
		run := service(flow.Spec[int]{Codec: flow.JSON[int](1), Folds: map[string]func(context.Context, key, *kgo.Record) error{
			c.Input(): func(_ context.Context, k key, order *kgo.Record) error {
				k.Emit(&kgo.Record{Topic: "by-customer", Key: order.Value})
				k.Unchanged()
				return nil
			},
			"by-customer": func(_ context.Context, k key, _ *kgo.Record) error {
				k.State++
				return nil
			},
		}})
		a, b := c.Start(run), c.Start(run)
		want := make(map[string]string)
		for i := range 100 {
			customer := fmt.Sprint("customer-", i%7)
			c.Produce(keyed(fmt.Sprint("order-", i), customer))
			want[customer] = fmt.Sprint(i/7 + 1)
			if i == 50 {
				a.Crash()
			}
		}
		c.Eventually("all orders are counted", func() bool { return maps.Equal(want, c.State()) })
		require.NoError(t, b.Stop())
		require.Equal(t, want, c.State(), "the record keys of the orders have no state")
	})
}

// An event that only reads its key's state commits only its outputs. If the committed offset cannot pass the event
// yet, a snapshot is written to record its source offset.
func TestAReadOnlyFoldWritesNoSnapshot(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var blocked atomic.Bool
		spec := flow.Spec[string]{Codec: flow.JSON[string](1), Workers: 4, Fold: func(ctx context.Context, k *flow.Key[string], e *kgo.Record) error {
			switch string(e.Value) {
			case "?":
				k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: []byte(k.State)})
				k.State = "dropped"
				k.Unchanged()
			case "slow":
				if !blocked.Swap(true) {
					return sleepCtx(ctx, time.Minute)
				}
			default:
				k.State = string(e.Value)
			}
			return nil
		}}
		written := func() []string { return pairs(slices.DeleteFunc(c.Read(c.Snapshots()), format.IsCheckpoint)) }
		m := c.Start(service(spec))
		c.Produce(keyed("a", "1"), keyed("a", "?"), keyed("b", "?"))
		c.Settle(m)
		before := written()
		require.Contains(t, before, `a"1"`)
		for range 3 {
			c.Produce(keyed("a", "?"), keyed("b", "?"))
			c.Settle(m)
		}
		require.Equal(t, before, written())
		require.Equal(t, map[string]string{"a": `"1"`}, c.State())

		c.Produce(keyed("c", "slow")) // other keys pass it
		c.Eventually("the fold is blocked", blocked.Load)
		c.Produce(keyed("a", "?"))
		c.Eventually("the output", func() bool { return len(c.Read("out")) == 9 })
		require.Equal(t, append(before, `a"1"`), written())
		m.Crash()
		m = c.Start(service(spec))
		c.Produce(keyed("a", "?"))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, []string{"a1", "b", "a1", "b", "a1", "b", "a1", "b", "a1", "a1"}, pairs(c.Read("out")))
	})
}
