package flow_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// A member that stops during a retry backoff leaves that event and all later ones to the next owner.
func TestAnAbandonedRetryAlsoAbandonsLaterEvents(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var tries atomic.Int32
		spec := appendingSpec(func(_ context.Context, _ *flow.Key[string], e *kgo.Record) error {
			if string(e.Value) == "1" && tries.Add(1) == 1 {
				return errors.New("not yet")
			}
			return nil
		})
		spec.Poison = flow.Retry(5, time.Second, flow.Stop())
		c.Produce(keyed("a", "1"), keyed("a", "2"), keyed("a", "3"))
		m := c.Start(service(spec))
		c.Eventually("the first attempt", func() bool { return tries.Load() == 1 })
		require.NoError(t, m.Stop())
		m = c.Start(service(spec))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, map[string]string{"a": `"123"`}, c.State())
		require.Equal(t, []string{"a1", "a2", "a3"}, pairs(c.Read("out")))
	})
}

// The event is redelivered, whatever the driver was doing when its fold failed.
func TestTheOffsetDoesNotPassAnEventThatStopsTheFlow(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var folding atomic.Bool
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 1,
			Key: func(e *kgo.Record) []byte {
				if string(e.Value) == "2" {
					time.Sleep(5 * time.Second) // blocks the driver
				}
				return e.Key
			},
			Fold: func(ctx context.Context, _ *flow.Key[int], _ *kgo.Record) error {
				folding.Store(true)
				_ = sleepCtx(ctx, 3*time.Second)
				return errors.New("test failure")
			}}
		m := c.Start(service(spec))
		c.Produce(keyed("a", "1"))
		c.Eventually("the fold has started", folding.Load)
		c.Produce(keyed("b", "2"))
		require.ErrorContains(t, m.Wait(), "test failure")
		spec.Key, spec.Fold = nil, func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error { k.State++; return nil }
		m = c.Start(service(spec))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, map[string]string{"a": "1", "b": "1"}, c.State())
	})
}

// A revoked partition drops its queued events, even while the folds of other partitions hold all slots.
func TestARevokeNeedsNoSlot(t *testing.T) {
	slow := func(ctx context.Context) error { return sleepCtx(ctx, 10*time.Second) }
	for name, outputBytes := range map[string]func() (func(context.Context, *persistence.Module) error, error){
		"a flow": func() (func(context.Context, *persistence.Module) error, error) {
			f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 1, Fold: func(ctx context.Context, k *flow.Key[int], _ *kgo.Record) error {
				k.State++
				return slow(ctx)
			}})
			return f.Run, err
		},
		"a transform": func() (func(context.Context, *persistence.Module) error, error) {
			f, err := flow.NewTransform(flow.Transform{Workers: 1, Each: func(ctx context.Context, _ *kgo.Record) ([]*kgo.Record, error) { return nil, slow(ctx) }})
			return f.Run, err
		},
	} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
				run, err := outputBytes()
				require.NoError(t, err)
				var modules [2]atomic.Pointer[persistence.Module]
				var members []*persistencetest.Member // the members share one slot
				for i := range modules {
					members = append(members, c.Start(runOnModule(func(ctx context.Context, m *persistence.Module) error {
						modules[i].Store(m)
						return run(ctx, m)
					})))
				}
				c.Eventually("each member has a partition", func() bool {
					for i := range modules {
						if m := modules[i].Load(); m == nil || m.Health().Ready() != nil || len(m.Health().Partitions) != 1 {
							return false
						}
					}
					return true
				})
				for i := range 20 {
					c.Produce(keyed(fmt.Sprint("k", i), "1"))
				}
				time.Sleep(time.Second) // one member holds the slot
				took := make(chan time.Duration, 2)
				for _, m := range members {
					go func() { began := time.Now(); _ = m.Stop(); took <- time.Since(began) }()
				}
				require.Less(t, min(<-took, <-took), 900*time.Millisecond)
			})
		})
	}
}

// If several timers are due together, the first may delete the key, or cancel or move the others.
func TestADueTimerIsRecheckedBeforeItFires(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		first func(k *flow.Key[string])
		want  string
	}{
		"deletes the key":  {func(k *flow.Key[string]) { k.Delete() }, "a"},
		"cancels the next": {func(k *flow.Key[string]) { k.CancelTimer("b") }, "a"},
		"moves the next":   {func(k *flow.Key[string]) { k.SetTimer("b", time.Now().Add(time.Minute)) }, "a, then b"},
		"expires the key":  {func(k *flow.Key[string]) { k.ExpireAt(time.UnixMilli(1)) }, "a"},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(cl *persistencetest.Cluster) {
				var mu sync.Mutex
				var called []string
				spec := appendingSpec(func(ctx context.Context, k *flow.Key[string], e *kgo.Record) error {
					k.SetTimer("a", time.Now().Add(time.Second))
					k.SetTimer("b", time.Now().Add(time.Second+time.Millisecond))
					return sleepCtx(ctx, 2*time.Second)
				})
				spec.Timer = func(_ context.Context, k *flow.Key[string], name string) error {
					mu.Lock()
					defer mu.Unlock()
					called = append(called, name)
					if name == "a" {
						c.first(k)
					}
					return nil
				}
				cl.Produce(keyed("k", "1"))
				m := cl.Start(service(spec))
				cl.Settle(m)
				time.Sleep(2 * time.Minute)
				require.NoError(t, m.Stop())
				require.Equal(t, c.want, strings.Join(called, ", then "))
			})
		})
	}
}

// If a member crashes while a slow key holds back the committed offset, other keys' events are redelivered. They
// are not folded again, whatever has happened to their keys.
func TestAReplayAfterACrashSkipsCommittedEvents(t *testing.T) {
	tier.Long(t)
	for name, last := range map[string]func(k *flow.Key[string]){
		"of deleted keys":               func(k *flow.Key[string]) { k.Delete() },
		"of keys that expire meanwhile": func(k *flow.Key[string]) { k.ExpireAt(time.Now().Add(time.Minute)) },
		"of keys with a timer":          func(k *flow.Key[string]) { k.SetTimer("t", time.Now().Add(time.Minute)) },
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				member := func(workers int, slow time.Duration) persistencetest.Run {
					spec := appendingSpec(func(ctx context.Context, k *flow.Key[string], e *kgo.Record) error {
						if string(e.Key) == "slow" {
							return sleepCtx(ctx, slow)
						}
						if string(e.Value) == "2" {
							last(k)
						}
						return nil
					})
					spec.Workers = workers
					spec.Timer = func(_ context.Context, k *flow.Key[string], _ string) error { k.Delete(); return nil }
					return service(spec)
				}
				events := []*kgo.Record{keyed("slow", "0"), keyed("slow", "0")}
				for i := range 10 {
					events = append(events, keyed(fmt.Sprint("k", i), "1"), keyed(fmt.Sprint("k", i), "2"))
				}
				c.Produce(events...)
				m := c.Start(member(8, time.Hour))
				c.Eventually("some keys are ahead of the committed offset", func() bool { return len(c.Read("out")) >= 8 })
				m.Crash()
				time.Sleep(2 * time.Minute)
				m = c.Start(member(1, 10*time.Millisecond))
				c.Settle(m)
				time.Sleep(2 * time.Minute)
				require.NoError(t, m.Stop())
				require.Len(t, c.Read("out"), len(events))
				require.Equal(t, map[string]string{"slow": `"00"`}, c.State())
			})
		})
	}
}

// The source offset covers a skipped event, even if only a timer writes its key afterwards.
func TestASkippedEventIsNotFoldedAgain(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := flow.Spec[string]{Codec: flow.JSON[string](1), Fold: func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
			if k.Exists() {
				k.Skip() // a duplicate
				return nil
			}
			k.State = "seen"
			k.ExpireAt(time.Now().Add(time.Minute))
			k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: e.Value})
			return nil
		}}
		c.Produce(keyed("k", "1"), keyed("k", "2"))
		for range 2 {
			m := c.Start(service(spec))
			c.Settle(m)
			time.Sleep(2 * time.Minute)
			require.NoError(t, m.Stop())
			require.Equal(t, []string{"k1"}, pairs(c.Read("out")))
			require.Empty(t, c.State())
			c.Rewind()
		}
	})
}

// A value that a tick moves from the states to an output is in exactly one of the two, despite concurrent folds and
// crashes.
func TestATickIsAllOrNothing(t *testing.T) {
	tier.Long(t)
	for seed := range faketest.Seeds(8) {
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			c.CreateTopic("out")
			random := rand.New(rand.NewPCG(seed, 0))
			member := func(slow time.Duration) persistencetest.Run {
				return service(flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 4, TickEvery: 300 * time.Millisecond, Persist: flow.Every(time.Second),
					Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
						k.State++
						if string(e.Value) == "slow" {
							return sleepCtx(ctx, slow)
						}
						return nil
					},
					Tick: func(_ context.Context, tick *flow.Tick[int]) error {
						sum := 0
						err := tick.Each(func(k *flow.Key[int]) error {
							sum += k.State
							if k.State == 0 {
								k.Skip()
							}
							k.State = 0
							return nil
						})
						if sum > 0 {
							tick.Emit(&kgo.Record{Topic: "out", Value: fmt.Append(nil, sum)})
						}
						return err
					}})
			}
			const rounds, keys = 5, 8
			for range rounds {
				m := c.Start(member(time.Duration(random.IntN(400)) * time.Millisecond))
				time.Sleep(15 * time.Second) // the previous member's session expires
				for i := range keys {
					c.Produce(keyed(fmt.Sprint("k", i), []string{"quick", "slow"}[random.IntN(2)]))
					time.Sleep(time.Duration(random.IntN(100)) * time.Millisecond)
				}
				m.Crash()
			}
			m := c.Start(member(0))
			c.Settle(m)
			time.Sleep(2 * time.Second)
			require.NoError(t, m.Stop())
			total := 0
			for _, r := range c.Read("out") {
				n := 0
				_, err := fmt.Sscan(string(r.Value), &n)
				require.NoError(t, err)
				total += n
			}
			require.Equal(t, rounds*keys, total, "seed %d", seed)
		})
	}
}

// raw is a codec whose decoded state aliases the encoded bytes.
var raw = flow.NewCodec("raw", 1, func(s []byte) ([]byte, error) { return bytes.Clone(s), nil }, func(data []byte) ([]byte, error) { return data, nil })

// A failed fold or visit of a tick is rolled back, even if it has modified the snapshot's bytes.
func TestRollbackWorksIfTheStateAliasesTheSnapshot(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var ticks atomic.Int32
		spec := flow.Spec[[]byte]{Codec: raw, Poison: flow.Retry(1, 0, flow.DeadLetters("dead")), TickEvery: time.Second,
			Fold: func(_ context.Context, k *flow.Key[[]byte], e *kgo.Record) error {
				if !k.Exists() {
					k.State = []byte("0")
					return nil
				}
				k.State[0]++
				if string(e.Value) == "bad" {
					return errors.New("bad")
				}
				return nil
			},
			Tick: func(_ context.Context, tick *flow.Tick[[]byte]) error {
				ticks.Add(1)
				limit := errors.New("enough")
				if err := tick.Each(func(k *flow.Key[[]byte]) error { k.State[0] = 'x'; return limit }); !errors.Is(err, limit) {
					return err
				}
				return nil
			}}
		for _, value := range []string{"1", "bad", "2", "bad"} {
			c.Produce(keyed("k", value))
			m := c.Start(service(spec))
			c.Settle(m)
			time.Sleep(1500 * time.Millisecond)
			require.NoError(t, m.Stop())
		}
		require.Equal(t, map[string]string{"k": "1"}, c.State())
		require.EqualValues(t, 4, ticks.Load())
		require.Len(t, c.Read("dead"), 2)
	})
}

// Earlier and later events of the key succeed, as do other keys.
func TestAnUnwritableResultFailsOnlyItsEvent(t *testing.T) {
	for name, policy := range map[string]flow.Persist{"each": flow.Every(0), "in 5 s": flow.Every(5 * time.Second)} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				spec := flow.Spec[[]float64]{Codec: flow.JSON[[]float64](1), Persist: policy, Poison: flow.DeadLetters("dead"),
					Fold: func(_ context.Context, k *flow.Key[[]float64], e *kgo.Record) error {
						k.State = append(k.State, 1)
						switch string(e.Value) {
						case "nan":
							k.State[0] = math.NaN()
						case "state":
							k.State = append(k.State, slices.Repeat([]float64{-math.MaxFloat64}, 50_000)...)
						case "timer":
							k.SetTimer(strings.Repeat("t", 1_100_000), time.Now().Add(time.Hour))
						case "output":
							k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 1_100_000)})
						case "topic":
							k.Emit(&kgo.Record{Topic: strings.Repeat("t", 250), Value: []byte("x")})
						case "panic":
							panic("on purpose")
						case "good":
							k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: fmt.Append(nil, len(k.State))})
						}
						return nil
					}}
				m := c.Start(service(spec))
				bad := []string{"nan", "state", "timer", "output", "topic", "panic"}
				for _, b := range bad {
					c.Produce(keyed("k", "1"), keyed("k", b), keyed("k", "good"), keyed("other", "good"))
				}
				c.Settle(m)
				require.NoError(t, m.Stop())
				require.Equal(t, map[string]string{"k": "[1,1,1,1,1,1,1,1,1,1,1,1]", "other": "[1,1,1,1,1,1]"}, c.State())
				require.ElementsMatch(t, []string{"k2", "k4", "k6", "k8", "k10", "k12", "other1", "other2", "other3", "other4", "other5", "other6"}, pairs(c.Read("out")))
				dead := c.Read("dead")
				require.Equal(t, bad, values(dead))
				for i, text := range []string{"unsupported value: NaN", "state cannot be written", "state cannot be written", "output for topic", "output for topic", "panic: on purpose"} {
					require.Contains(t, header(dead[i], "kafka_dlt-exception-message"), text)
				}
			})
		})
	}
}

// Later events that emit a too large state are rejected together with the event that produced it. They succeed once
// that event is rolled back.
func TestOnlyTheFirstEventOfARejectedWriteFails(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := flow.Spec[string]{Codec: flow.JSON[string](1), Poison: flow.DeadLetters("dead"),
			Fold: func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
				if k.State += string(e.Value); string(e.Value) == "large" {
					k.State += strings.Repeat("x", 1_100_000)
				}
				k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: []byte(k.State)})
				return nil
			}}
		for range 3 {
			c.Produce(keyed("k", "1"), keyed("k", "large"), keyed("k", "2"), keyed("k", "3"))
		}
		m := c.Start(service(spec))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, []string{"large", "large", "large"}, values(c.Read("dead")))
		require.Equal(t, map[string]string{"k": `"123123123"`}, c.State())
		require.Len(t, c.Read("out"), 9)
	})
}

// This also holds if the event is folded again after the rollback of an earlier one.
func TestANilOutputFailsItsEvent(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := appendingSpec(func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
			if string(e.Value) == "nil" {
				k.Emit(nil)
			}
			k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 1_100_000)})
			return nil
		})
		spec.Poison = flow.DeadLetters("dead")
		c.Produce(keyed("k", "large"), keyed("k", "nil"))
		m := c.Start(service(spec))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, []string{"large", "nil"}, values(c.Read("dead")))
		require.Empty(t, c.Read("out"))
	})
}

// If every event of a key is rejected, finding that out takes a bounded number of folds per event.
func TestManyRejectedEventsNeedALinearNumberOfFolds(t *testing.T) {
	tier.Long(t)
	for name, of := range map[string]struct {
		key    string
		output []byte
		folds  int // limit per event
	}{
		"large outputs": {"k", make([]byte, 20_000), 4},
		"large key":     {strings.Repeat("k", 12_000), nil, 100}, // events that were folded during the rejected write are folded again, but not quadratically often
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				const events = 500
				folds := 0
				spec := flow.Spec[int]{Codec: flow.JSON[int](1), Poison: flow.DeadLetters("dead"), Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
					folds++
					if of.output != nil {
						k.Emit(&kgo.Record{Topic: "out", Value: of.output})
					}
					return nil
				}}
				for range events {
					c.Produce(keyed(of.key, "1"))
				}
				m := c.Start(service(spec, persistence.Kafka(kgo.ProducerBatchMaxBytes(10_000))))
				c.Settle(m)
				require.NoError(t, m.Stop())
				require.Len(t, c.Read("dead"), events)
				require.LessOrEqual(t, folds, of.folds*events)
			})
		})
	}
}

// An event that writes nothing does not need its key to be written.
func TestAnEventWithoutAnEffectMayHaveAKeyThatIsTooLarge(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Poison: flow.DeadLetters("dead"), Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			if string(e.Value) == "skip" {
				k.Skip()
			}
			return nil
		}}
		large := strings.Repeat("k", 12_000)
		c.Produce(keyed(large, "1"), keyed(large, "skip"), keyed(large, "2"), keyed(large, "skip"))
		m := c.Start(service(spec, persistence.Kafka(kgo.ProducerBatchMaxBytes(10_000))))
		c.Settle(m)
		require.NoError(t, m.Stop())
		var of []byte
		for _, l := range c.Read("dead") {
			of = append(of, header(l, "kafka_dlt-original-offset")[7])
		}
		require.Equal(t, []byte{0, 2}, of)
	})
}

// The rejection of one call of a timer does not affect the next call.
func TestARejectedTimerFiresWhenItIsSetAgain(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := flow.Spec[string]{Codec: flow.JSON[string](1), TimerPoison: flow.DeadLetters("dead"),
			Fold: func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
				k.State = string(e.Value)
				k.SetTimer("t", time.Now().Add(time.Second))
				return nil
			},
			Timer: func(_ context.Context, k *flow.Key[string], _ string) error {
				size := 10
				if k.State == "large" {
					size = 1_100_000
				}
				k.Emit(&kgo.Record{Topic: "out", Key: []byte(k.State), Value: make([]byte, size)})
				return nil
			}}
		m := c.Start(service(spec))
		for i, value := range []string{"large", "good", "large", "good"} {
			c.Produce(keyed("k", value))
			c.Eventually("the timer has its effect", func() bool { return len(c.Read("out"))+len(c.Read("dead")) == i+1 })
		}
		require.NoError(t, m.Stop())
		require.Len(t, c.Read("dead"), 2)
		require.Len(t, c.Read("out"), 2)
	})
}

// User code may call runtime.Goexit, as testing.T.FailNow does. The flow then stops with an error, nothing of that
// call is committed, and the same flow can run on another module.
func TestGoexitInUserCodeStopsTheFlow(t *testing.T) {
	exits := func(now bool) {
		if now {
			runtime.Goexit()
		}
	}
	flowOf := func(spec flow.Spec[string]) func(context.Context, *persistence.Module) error {
		spec.Codec, spec.Workers, spec.Poison, spec.TimerPoison = flow.JSON[string](1), 1, flow.DeadLetters("dead"), flow.DeadLetters("dead")
		f, err := flow.New(spec)
		require.NoError(t, err)
		return f.Run
	}
	add := func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
		k.State += string(e.Value)
		k.Emit(&kgo.Record{Topic: "out", Value: e.Value})
		return nil
	}
	codec := func(exit *bool) flow.Codec[string] {
		encode := func(s string) ([]byte, error) {
			exits(*exit)
			return json.Marshal(s)
		}
		return flow.NewCodec("json", 1, encode, func(data []byte) (s string, err error) { return s, json.Unmarshal(data, &s) })
	}
	for name, c := range map[string]struct {
		says        string
		outputBytes func(exit *bool) persistencetest.Run
	}{
		"a fold": {`event 1 of partition 0`, func(exit *bool) persistencetest.Run {
			return runOnModule(flowOf(flow.Spec[string]{Fold: func(ctx context.Context, k *flow.Key[string], e *kgo.Record) error {
				exits(*exit && string(e.Value) == "exit")
				return add(ctx, k, e)
			}}))
		}},
		"a key": {": Key: ", func(exit *bool) persistencetest.Run {
			return runOnModule(flowOf(flow.Spec[string]{Fold: add, Key: func(e *kgo.Record) []byte {
				exits(*exit && string(e.Value) == "exit")
				return e.Key
			}}))
		}},
		"a timer": {`the timer "t" of key "k"`, func(exit *bool) persistencetest.Run {
			return runOnModule(flowOf(flow.Spec[string]{Fold: func(ctx context.Context, k *flow.Key[string], e *kgo.Record) error {
				k.SetTimer("t", time.Now().Add(time.Second))
				return add(ctx, k, e)
			}, Timer: func(context.Context, *flow.Key[string], string) error {
				exits(*exit)
				return nil
			}}))
		}},
		"a tick": {": Tick: ", func(exit *bool) persistencetest.Run {
			return runOnModule(flowOf(flow.Spec[string]{Fold: add, TickEvery: time.Second, Tick: func(_ context.Context, tick *flow.Tick[string]) error {
				return tick.Each(func(k *flow.Key[string]) error {
					k.State += "half"
					exits(*exit)
					k.Skip()
					return nil
				})
			}}))
		}},
		"a codec": {"encoding state", func(exit *bool) persistencetest.Run {
			return service(flow.Spec[string]{Codec: codec(exit), Fold: add})
		}},
		"a codec after a fold": {"encoding state", func(exit *bool) persistencetest.Run {
			f, err := flow.New(flow.Spec[string]{Workers: 1, Codec: codec(exit), Fold: func(ctx context.Context, k *flow.Key[string], e *kgo.Record) error {
				if *exit && string(e.Value) == "exit" {
					time.Sleep(10 * time.Second) // a query arrives meanwhile, and encodes the state after the fold
				}
				return add(ctx, k, e)
			}})
			require.NoError(t, err)
			return runOnModule(f.Run)
		}},
		"a transform": {"event 1 of partition 0", func(exit *bool) persistencetest.Run {
			tr, err := flow.NewTransform(flow.Transform{Workers: 1, Poison: flow.DeadLetters("dead"), Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
				exits(*exit && string(e.Value) == "exit")
				return []*kgo.Record{{Topic: "out", Value: e.Value}}, nil
			}})
			require.NoError(t, err)
			return runOnModule(tr.Run, persistence.SnapshotTopic(""), persistence.Stateless())
		}},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(cl *persistencetest.Cluster) {
				exit := true
				run := c.outputBytes(&exit)
				cl.Produce(keyed("k", "1"), keyed("k", "exit"), keyed("k", "2"))
				err := cl.Start(run).Wait()
				require.ErrorContains(t, err, "runtime.Goexit")
				require.ErrorContains(t, err, c.says)
				exit = false
				m := cl.Start(run)
				cl.Settle(m)
				require.NoError(t, m.Stop())
				require.Equal(t, []string{"1", "exit", "2"}, values(cl.Read("out")))
				if name != "a transform" {
					require.Equal(t, map[string]string{"k": `"1exit2"`}, cl.State())
				}
			})
		})
	}
}

func TestGoexitInDeadLetteredStopsTheFlow(t *testing.T) {
	no := errors.New("test failure")
	exit := func(*flow.FoldError) { runtime.Goexit() }
	f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Poison: flow.DeadLetters("dead"), DeadLettered: exit,
		Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { return no }})
	require.NoError(t, err)
	tr, err := flow.NewTransform(flow.Transform{Poison: flow.DeadLetters("dead"), DeadLettered: exit,
		Each: func(context.Context, *kgo.Record) ([]*kgo.Record, error) { return nil, no }})
	require.NoError(t, err)
	for name, run := range map[string]persistencetest.Run{"flow": runOnModule(f.Run), "transform": runOnModule(tr.Run, persistence.SnapshotTopic(""), persistence.Stateless())} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				c.Produce(keyed("k", "1"))
				require.ErrorContains(t, c.Start(run).Wait(), "DeadLettered: called runtime.Goexit")
				require.Len(t, c.Read("dead"), 1)
				require.EqualValues(t, 1, c.Committed(0))
			})
		})
	}
}
