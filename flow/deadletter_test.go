package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"math"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// Near the size limit, a dead letter's error text is truncated, and then parts of the event are omitted.
func TestADeadLetterCanAlwaysBeWritten(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		event   *kgo.Record
		omitted string
	}{
		"just below the limit": {event: &kgo.Record{Key: []byte("k"), Value: make([]byte, 999_650)}},
		"at the limit":         {event: &kgo.Record{Key: []byte("k"), Value: make([]byte, 999_900)}, omitted: "headers,value"},
		"large headers":        {event: &kgo.Record{Key: []byte("k"), Headers: []kgo.RecordHeader{{Key: "h", Value: make([]byte, 999_850)}}}, omitted: "headers,value"},
		"a large key":          {event: &kgo.Record{Key: make([]byte, 999_900)}, omitted: "headers,value,key"},
		"without a key":        {event: &kgo.Record{Value: make([]byte, 999_900)}, omitted: "headers,value"},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(cl *persistencetest.Cluster) {
				spec := appendingSpec(func(context.Context, *flow.Key[string], *kgo.Record) error {
					return errors.New(strings.Repeat("long reason ", 1000))
				})
				spec.Poison = flow.DeadLetters("dead")
				cl.Produce(c.event)
				m := cl.Start(service(spec))
				cl.Settle(m)
				require.NoError(t, m.Stop())
				dead := cl.Read("dead")
				require.Len(t, dead, 1)
				require.Equal(t, c.omitted, header(dead[0], "flow.omitted"))
				require.NotEmpty(t, header(dead[0], "kafka_dlt-exception-message"))
				require.Len(t, header(dead[0], "kafka_dlt-original-offset"), 8)
				if c.omitted == "" {
					require.Equal(t, c.event.Value, dead[0].Value)
				} else {
					require.Nil(t, dead[0].Value)
				}
			})
		})
	}
}

// Other events are not affected, whatever the fold does.
func TestAKeyTooLargeForASnapshotFailsOnlyItsEvent(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Poison: flow.DeadLetters("dead"),
			Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				if k.State++; string(e.Value) == "4" {
					return errors.New("test failure")
				}
				return nil
			}}
		large := strings.Repeat("k", 12_000)
		c.Produce(keyed("a", "1"), keyed(large, "2"), keyed("a", "3"), keyed(large, "4"), keyed("b", "5"))
		for range 2 {
			m := c.Start(service(spec, persistence.Kafka(kgo.ProducerBatchMaxBytes(10_000))))
			c.Settle(m)
			require.NoError(t, m.Stop())
		}
		require.Equal(t, map[string]string{"a": "2", "b": "1"}, c.State())
		dead := c.Read("dead")
		require.Len(t, dead, 2)
		for i, why := range []string{"state cannot be written", "test failure"} {
			require.Equal(t, "headers,value,key", header(dead[i], "flow.omitted"))
			require.Equal(t, strings.Repeat("\x00", 7)+string(rune(2*i+1)), header(dead[i], "kafka_dlt-original-offset"))
			require.Contains(t, header(dead[i], "kafka_dlt-exception-message"), why)
		}
	})
}

// A dead letter that is redriven and fails again gets new headers in place of the old ones.
func TestARedrivenDeadLetterHasOneSetOfHeaders(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := appendingSpec(func(context.Context, *flow.Key[string], *kgo.Record) error { return errors.New("test failure") })
		spec.Poison = flow.DeadLetters("dead")
		m := c.Start(service(spec))
		next := &kgo.Record{Key: []byte("k"), Value: []byte("v"), Headers: []kgo.RecordHeader{{Key: "trace", Value: []byte("1")}}}
		for range 3 {
			c.Produce(next)
			c.Settle(m)
			dead := c.Read("dead")
			last := dead[len(dead)-1]
			next = &kgo.Record{Key: last.Key, Value: last.Value, Headers: last.Headers}
		}
		require.NoError(t, m.Stop())
		var names []string
		for _, h := range next.Headers {
			names = append(names, h.Key)
		}
		require.Len(t, slices.Compact(slices.Sorted(slices.Values(names))), len(names), names)
		require.Equal(t, "1", header(next, "trace"))
		require.Equal(t, "\x00\x00\x00\x00\x00\x00\x00\x02", header(next, "kafka_dlt-original-offset"))
	})
}

// A fold may modify its event and emit it. The next attempt and the dead letter still get the original.
func TestEachAttemptGetsTheOriginalEvent(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var mu sync.Mutex
		var seen []string
		modify := func(e *kgo.Record) error {
			mu.Lock()
			defer mu.Unlock()
			seen = append(seen, e.Topic+string(e.Key)+string(e.Value)+string(e.Headers[0].Value))
			e.Topic, e.Offset, e.Partition = "out", 1000, 7
			e.Key[0], e.Value[0], e.Headers[0].Value[0] = 'x', 'x', 'x'
			if len(seen)%3 == 0 {
				return nil
			}
			return errors.New("not yet")
		}
		outputBytes := func() *kgo.Record {
			return &kgo.Record{Key: []byte("k"), Value: []byte("v"), Headers: []kgo.RecordHeader{{Key: "h", Value: []byte("h")}}}
		}
		spec := flow.Spec[string]{Codec: flow.JSON[string](1), Poison: flow.Retry(1, 0, flow.DeadLetters("dead")), Fold: func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
			err := modify(e)
			k.Emit(e)
			return err
		}}
		c.Produce(outputBytes(), outputBytes())
		m := c.Start(service(spec))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, []string{c.Input() + "kvh", c.Input() + "kvh", c.Input() + "kvh"}, seen)
		require.Equal(t, []string{"kv"}, pairs(c.Read("dead")))
		require.Equal(t, []string{"xx"}, pairs(c.Read("out")))
		require.Equal(t, map[string]string{"k": `""`}, c.State())
	})
}

// A timer or tick that keeps failing can become a dead letter, and leaves the state unchanged.
func TestTheErrorPolicyAppliesToTimersAndTicks(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var mu sync.Mutex
		var reported []string
		ticks := 0
		spec := flow.Spec[map[string]int]{Codec: flow.JSON[map[string]int](1), TimerPoison: flow.Retry(1, time.Second, flow.DeadLetters("dead")), TickEvery: time.Minute,
			Fold: func(_ context.Context, k *flow.Key[map[string]int], e *kgo.Record) error {
				k.State = map[string]int{"events": 1}
				k.SetTimer("t", time.Now().Add(time.Second))
				return nil
			},
			Timer: func(_ context.Context, k *flow.Key[map[string]int], _ string) error {
				k.State["timers"]++
				k.Emit(&kgo.Record{Topic: "out", Value: []byte("no")})
				return errors.New("test failure")
			},
			Tick: func(_ context.Context, tick *flow.Tick[map[string]int]) error {
				if ticks++; ticks > 2 {
					return nil
				}
				err := tick.Each(func(k *flow.Key[map[string]int]) error {
					k.State["ticks"]++
					k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 2<<20*(ticks-1))}) // rejected on the second attempt
					return nil
				})
				if ticks == 1 {
					panic("the first time")
				}
				return err
			},
			DeadLettered: func(why *flow.FoldError) {
				mu.Lock()
				defer mu.Unlock()
				reported = append(reported, why.Error())
			}}
		c.Produce(keyed("k", "1"))
		m := c.Start(service(spec))
		time.Sleep(150 * time.Second)
		require.NoError(t, m.Stop())
		require.Equal(t, map[string]string{"k": `{"events":1}`}, c.State())
		require.Empty(t, c.Read("out"))
		dead := c.Read("dead")
		require.Len(t, dead, 2)
		require.Equal(t, "test failure", header(dead[0], "kafka_dlt-exception-message"))
		require.Equal(t, "k", header(dead[0], "flow.key"))
		require.Contains(t, header(dead[1], "kafka_dlt-exception-message"), "too large")
		require.Len(t, reported, 2)
		require.Contains(t, reported[0], `the timer "t" of key "k"`)
		require.Equal(t, "t", header(dead[0], "flow.timer"))
		require.Contains(t, reported[1], "the tick of partition 0")
	})
}

// The event that made a state too large fails, even if a timer without effect ran after it.
func TestASkippedTimerIsNotBlamedForALargeState(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		c.Produce(keyed("k", "5000"), keyed("k", "1100000"))
		m := c.Start(service(flow.Spec[string]{Codec: flow.JSON[string](1), Persist: flow.Every(5 * time.Second), Poison: flow.DeadLetters("dead"),
			Fold: func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
				size, err := strconv.Atoi(string(e.Value))
				k.State += strings.Repeat("x", size)
				k.SetTimer("t", k.Now().Add(time.Second))
				return err
			},
			Timer: func(_ context.Context, k *flow.Key[string], _ string) error { k.Skip(); return nil }}))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, []string{"1100000"}, values(c.Read("dead")))
		require.Len(t, c.State()["k"], 5000+len(`""`))
	})
}

// As with a fold, an encoding error fails the tick that produced the state.
func TestATickWithUnencodableStatesBecomesADeadLetter(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		ticks := 0
		m := c.Start(service(flow.Spec[map[string]float64]{Codec: flow.JSON[map[string]float64](1), TimerPoison: flow.DeadLetters("dead"), TickEvery: 10 * time.Second,
			Fold: func(_ context.Context, k *flow.Key[map[string]float64], e *kgo.Record) error {
				if k.State == nil {
					k.State = make(map[string]float64)
				}
				k.State[string(e.Value)]++
				return nil
			},
			Tick: func(_ context.Context, tick *flow.Tick[map[string]float64]) error {
				if ticks++; ticks > 1 {
					return nil
				}
				return tick.Each(func(k *flow.Key[map[string]float64]) error {
					k.State["average"] = math.NaN()
					return nil
				})
			}}))
		c.Produce(keyed("k", "a"))
		c.Eventually("the dead letter", func() bool { return len(c.Read("dead")) > 0 })
		c.Produce(keyed("k", "a"))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, map[string]string{"k": `{"a":2}`}, c.State())
		dead := c.Read("dead")
		require.Len(t, dead, 1)
		require.Contains(t, header(dead[0], "kafka_dlt-exception-message"), `the state of key "k" cannot be encoded`)
	})
}

// Dead letters of events without a key are committed with the offset, which waits for states that are written once
// an hour. They must not accumulate for that long.
func TestManyDeadLettersDoNotWaitForThePersistPolicy(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := counter(nil)
		spec.Persist, spec.Poison, spec.MaxInFlight = flow.Every(time.Hour), flow.DeadLetters("dead"), 100
		c.Produce(keyed("a", "1"))
		for range 10 {
			c.Produce(slices.Repeat(events("=nokey"), 50)...)
		}
		m := c.Start(service(spec))
		c.Eventually("most dead letters are written", func() bool { return len(c.Read("dead")) > 400 })
		require.NoError(t, m.Stop())
		require.Len(t, c.Read("dead"), 500)
	})
}

// The topic is checked before any event needs it.
func TestTheDeadLetterTopicMustExist(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := appendingSpec(func(context.Context, *flow.Key[string], *kgo.Record) error { return nil })
		spec.Poison = flow.DeadLetters("nowhere")
		require.ErrorContains(t, c.Start(service(spec)).Wait(), `dead-letter topic "nowhere": UNKNOWN_TOPIC_OR_PARTITION`)
		tr, err := flow.NewTransform(flow.Transform{Poison: flow.DeadLetters("nowhere"), Each: func(context.Context, *kgo.Record) ([]*kgo.Record, error) { return nil, nil }})
		require.NoError(t, err)
		m := c.Start(func(ctx context.Context, opts ...persistence.Option) error {
			m, err := persistence.New(opts...)
			if err != nil {
				return err
			}
			defer m.Close(context.Background())
			return tr.Run(ctx, m)
		})
		require.ErrorContains(t, m.Wait(), `"nowhere"`)
		spec.Poison = flow.DeadLetters(c.Input())
		require.ErrorContains(t, c.Start(service(spec)).Wait(), "is consumed by the service itself")
		spec.Poison = flow.DeadLetters(c.Snapshots())
		require.ErrorContains(t, c.Start(service(spec)).Wait(), "is the service's snapshot topic")
	})
}

// A panic in Spec.DeadLettered does not stop the flow. A panic in the codec does, and causes no dead letter.
func TestPanicsInDeadLetteredAndInTheCodec(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := appendingSpec(func(_ context.Context, _ *flow.Key[string], e *kgo.Record) error {
			if string(e.Value) == "bad" {
				return errors.New("test failure")
			}
			return nil
		})
		spec.Poison, spec.DeadLettered = flow.DeadLetters("dead"), func(*flow.FoldError) { panic("in DeadLettered") }
		c.Produce(keyed("k", "1"), keyed("k", "bad"))
		m := c.Start(service(spec))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Len(t, c.Read("dead"), 1)
		fatalErr := func([]byte) ([]byte, error) { panic("an upgrade") }
		spec.Codec = flow.JSON[string](2, fatalErr)
		c.Produce(keyed("k", "2"))
		require.ErrorContains(t, c.Start(service(spec)).Wait(), "panic: an upgrade")
		require.Equal(t, map[string]string{"k": `"1"`}, c.State())
	})
}

// nilPanicError is an error whose Error method panics on a nil receiver.
type nilPanicError struct{ text string }

func (e *nilPanicError) Error() string { return e.text }

func TestAnErrorWhoseErrorMethodPanicsBecomesADeadLetter(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := appendingSpec(func(_ context.Context, _ *flow.Key[string], e *kgo.Record) error {
			if string(e.Value) == "bad" {
				return (*nilPanicError)(nil)
			}
			return nil
		})
		spec.Poison = flow.DeadLetters("dead")
		c.Produce(keyed("k", "1"), keyed("k", "bad"), keyed("k", "2"))
		m := c.Start(service(spec))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Len(t, c.Read("dead"), 1)
		require.Equal(t, map[string]string{"k": `"12"`}, c.State())
	})
}

// Other partitions are processed while an event waits in a long backoff.
func TestARetryBlocksNoOtherPartition(t *testing.T) {
	tier.Long(t)
	var tried chan struct{} // created inside the bubble
	failing := func(key []byte) error {
		if string(key) == "bad" {
			tried <- struct{}{}
			return errors.New("not yet")
		}
		return nil
	}
	spec := appendingSpec(func(_ context.Context, _ *flow.Key[string], e *kgo.Record) error { return failing(e.Key) })
	spec.Workers, spec.Poison = 1, flow.Retry(1, 10*time.Minute, flow.DeadLetters("dead"))
	transform := func(ctx context.Context, opts ...persistence.Option) error {
		tr, err := flow.NewTransform(flow.Transform{Workers: 1, Poison: spec.Poison, Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			return []*kgo.Record{{Topic: "out", Key: e.Key, Value: e.Value}}, failing(e.Key)
		}})
		if err != nil {
			return err
		}
		return runOnModule(tr.Run, persistence.SnapshotTopic(""), persistence.Stateless())(ctx, opts...)
	}
	for name, run := range map[string]persistencetest.Run{"flow": service(spec), "transform": transform} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
				c.CreateTopic("out")
				c.CreateTopic("dead")
				tried = make(chan struct{}, 10)
				c.Produce(keyed("bad", "1"))
				m := c.Start(run)
				<-tried
				for i := range 8 {
					c.Produce(keyed(strconv.Itoa(i), "1"))
				}
				c.Eventually("the other partition's events are committed", func() bool { return len(c.Read("out")) > 0 })
				require.Empty(t, c.Read("dead"))
				<-tried
				c.Settle(m)
				require.Len(t, c.Read("dead"), 1)
				require.Len(t, c.Read("out"), 8)
				require.NoError(t, m.Stop())
			})
		})
	}
}

// An output does not change when the state is modified later.
func TestOutputsMayAliasTheState(t *testing.T) {
	t.Run("bytes", func(t *testing.T) { checkOutputsAliasingState(t, flow.Bytes()) })
	t.Run("named byte slice", func(t *testing.T) { checkOutputsAliasingState(t, flow.JSON[json.RawMessage](1)) })
}

func checkOutputsAliasingState[S ~[]byte](t *testing.T, codec flow.Codec[S]) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := flow.Spec[S]{Codec: codec, Workers: 1, Fold: func(_ context.Context, k *flow.Key[S], e *kgo.Record) error {
			k.State = append(k.State[:0], e.Value...)
			k.Emit(&kgo.Record{Topic: "out", Value: k.State})
			return nil
		}}
		c.Produce(keyed("k", "1"), keyed("k", "2"), keyed("k", "3"))
		m := c.Start(service(spec))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, []string{"1", "2", "3"}, values(c.Read("out")))
	})
}

func TestARejectedOutputOfATransformFailsItsEvent(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		r := c.Start(transform(flow.Transform{Poison: flow.DeadLetters("dead"), Each: func(_ context.Context, e *kgo.Record) ([]*kgo.Record, error) {
			e.Topic = "out"
			if string(e.Value) == "large" {
				large := &kgo.Record{Topic: "out", Value: make([]byte, 1_100_000)}
				return []*kgo.Record{large, e, large}, nil
			}
			return []*kgo.Record{e}, nil
		}}))
		c.Produce(events("a=1", "a=large", "a=2", "b=large")...)
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 4 })
		require.NoError(t, r.Stop())
		require.Equal(t, []string{"1", "2"}, values(c.Read("out")))
		require.Equal(t, []string{"large", "large"}, values(c.Read("dead")))
	})
}

// Events with different record keys, or none, can belong to one state. Their dead letters go to one partition, so a
// redrive keeps their order.
func TestDeadLettersOfAStateShareAPartition(t *testing.T) {
	persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
		c.CreateTopic("dead")
		spec := appendingSpec(func(context.Context, *flow.Key[string], *kgo.Record) error { return errors.New("test failure") })
		spec.Key = func(e *kgo.Record) []byte { return e.Value[:1] }
		spec.Poison = flow.DeadLetters("dead")
		m := c.Start(service(spec))
		for i := range 20 {
			e := &kgo.Record{Key: []byte{byte(i)}, Value: []byte{'a' + byte(i%3), byte(i)}}
			if i%2 == 0 {
				e.Key = nil
			}
			c.Produce(e)
		}
		c.Settle(m)
		require.NoError(t, m.Stop())
		in := make(map[byte]map[int32]bool)
		dead := c.Read("dead")
		require.Len(t, dead, 20)
		for _, l := range dead {
			of := l.Value[0]
			if in[of] == nil {
				in[of] = make(map[int32]bool)
			}
			in[of][l.Partition] = true
		}
		for of, partitions := range in {
			require.Len(t, partitions, 1, "dead letters of %c", of)
		}
	})
}

// Each service makes one request, and emits "done" after it. The first member's request ends only with its stop.
func TestACallThatAStopInterruptsMakesNoDeadLetter(t *testing.T) {
	dead := flow.DeadLetters("dead")
	done := func() *kgo.Record { return &kgo.Record{Topic: "out", Value: []byte("done")} }
	inFold := func(poison flow.ErrorPolicy, request func() error) persistencetest.Run {
		spec := counter(func(k *flow.Key[int], _ *kgo.Record) error {
			k.Emit(done())
			return request()
		})
		spec.Poison = poison
		return service(spec)
	}

	for name, newService := range map[string]func(request func() error) persistencetest.Run{
		"a fold": func(request func() error) persistencetest.Run { return inFold(dead, request) },
		"the last retry of a fold": func(request func() error) persistencetest.Run {
			var attempts int
			return inFold(flow.Retry(1, time.Second, dead), func() error {
				if attempts++; attempts == 1 {
					return errors.New("not yet")
				}
				return request()
			})
		},
		"a part": func(request func() error) persistencetest.Run {
			spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
				_ = call.KeyOf(k).Try(request, func() *kgo.Record { return e }) // the call must fail even so
				k.Emit(done())
				return nil
			})
			spec.Poison = dead
			return service(spec)
		},
		"a timer": func(request func() error) persistencetest.Run {
			spec := counter(func(k *flow.Key[int], _ *kgo.Record) error {
				k.SetTimer("request", k.Now().Add(time.Second))
				return nil
			})
			spec.TimerPoison = dead
			spec.Timer = func(_ context.Context, k *flow.Key[int], _ string) error {
				k.Emit(done())
				return request()
			}
			return service(spec)
		},
		"a tick": func(request func() error) persistencetest.Run {
			spec := counter(nil)
			spec.TimerPoison = dead
			spec.TickEvery = time.Second
			spec.Tick = func(_ context.Context, tick *flow.Tick[int]) error {
				return tick.Each(func(k *flow.Key[int]) error {
					k.Emit(done())
					k.Delete()
					return request()
				})
			}
			return service(spec)
		},
		"a transform": func(request func() error) persistencetest.Run {
			return transform(flow.Transform{Poison: dead, Each: func(context.Context, *kgo.Record) ([]*kgo.Record, error) {
				return []*kgo.Record{done()}, request()
			}})
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				began := make(chan struct{})
				first := c.Start(func(ctx context.Context, opts ...persistence.Option) error {
					return newService(func() error {
						close(began)
						return sleepCtx(ctx, time.Hour)
					})(ctx, opts...)
				})
				c.Produce(keyed("a", "1"))
				<-began
				require.NoError(t, first.Stop())
				require.Empty(t, values(c.Read("dead")))

				next := c.Start(newService(func() error { return nil }))
				c.Eventually("the next owner has repeated the call", func() bool { return len(c.Read("out")) > 0 })
				require.NoError(t, next.Stop())
				require.Equal(t, []string{"done"}, values(c.Read("out")))
				require.Empty(t, values(c.Read("dead")))
			})
		})
	}
}

func TestTheErrorOfAnExpiryNamesNoTimer(t *testing.T) {
	err := &flow.FoldError{Topic: "carts", Offset: -1, Key: []byte("ann"), Err: errors.New("too large")}
	require.EqualError(t, err, `flow: a change of key "ann" by a timer or tick in partition 0 of carts failed: too large`)
}
