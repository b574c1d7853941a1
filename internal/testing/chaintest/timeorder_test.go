package chaintest

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

const orderWarning = "outputs are written out of time order"

// orderService runs a flow, which logs to logs.
func orderService[S any](t *testing.T, spec flow.Spec[S], logs *faketest.Log, own ...persistence.Option) (*flow.Flow[S], persistencetest.Run) {
	f, err := flow.New(spec)
	require.NoError(t, err)
	return f, func(ctx context.Context, opts ...persistence.Option) error {
		logger := persistence.Logger(slog.New(slog.NewTextHandler(logs, &slog.HandlerOptions{Level: slog.LevelWarn})))
		module, err := persistence.New(slices.Concat(opts, []persistence.Option{logger}, own)...)
		if err != nil {
			return err
		}
		return errors.Join(f.Run(ctx, module), module.Close(context.Background()))
	}
}

func orderEvent(key, value string, millis int) *kgo.Record {
	return &kgo.Record{Key: []byte(key), Value: []byte(value), Timestamp: time.UnixMilli(int64(millis))}
}

// orderEmit emits a record with the time of the call.
func orderEmit[S any](k *flow.Key[S], value string) {
	k.Emit(&kgo.Record{Topic: "out", Key: k.Key(), Value: []byte(value), Timestamp: k.Now()})
}

func orderRequireSorted(t *testing.T, outputs []*kgo.Record) {
	t.Helper()
	for i := 1; i < len(outputs); i++ {
		if a, b := outputs[i-1], outputs[i]; b.Timestamp.Before(a.Timestamp) {
			t.Fatalf("output %d (%s %.20q at %d) follows %s %.20q at %d", b.Offset, b.Key, b.Value, b.Timestamp.UnixMilli(), a.Key, a.Value, a.Timestamp.UnixMilli())
		}
	}
}

// orderState is the state of a key in a random backlog.
type orderState struct {
	Events  int
	Repeats int    // timer calls that are still to come
	Padding string `json:",omitempty"`
}

// orderBacklog is a random input and the features with which it is processed.
type orderBacklog struct {
	events                                  []*kgo.Record
	workers                                 int
	stored, rejects, ticks, restarts, slows bool
}

func newOrderBacklog(r *rand.Rand) orderBacklog {
	on := func() bool { return r.IntN(2) == 0 }
	b := orderBacklog{workers: []int{1, 2, 4, 7}[r.IntN(4)], stored: on(), rejects: on(), ticks: on(), restarts: on(), slows: r.IntN(4) > 0}
	keys, now := 2+r.IntN(60), 1000
	for range 400 {
		now += []int{0, 1, 10, 10, 300}[r.IntN(5)]
		action := []string{"emit", "emit", "count", "count", "timer"}[r.IntN(5)]
		if b.rejects && r.IntN(80) == 0 {
			action = []string{"bad output", "bad state", "fail"}[r.IntN(3)]
		}
		b.events = append(b.events, orderEvent(fmt.Sprint("k", r.IntN(1+r.IntN(keys))), action, now))
	}
	b.events = append(b.events, orderEvent("end", "emit", now+1000))
	return b
}

// want returns the outputs of a sequential run as "key time events", and the number of dead letters.
func (b orderBacklog) want() (outputs []string, deadLetters int) {
	type key struct{ events, repeats, due int }
	keys := make(map[string]*key)
	for _, e := range b.events {
		now := int(e.Timestamp.UnixMilli())
		for name, k := range keys {
			for ; k.repeats > 0 && k.due <= now; k.repeats, k.due = k.repeats-1, k.due+70 {
				outputs = append(outputs, fmt.Sprintf("%s %d %d", name, k.due, k.events))
			}
		}
		if keys[string(e.Key)] == nil {
			keys[string(e.Key)] = new(key)
		}
		switch k := keys[string(e.Key)]; string(e.Value) {
		case "emit":
			k.events++
			outputs = append(outputs, fmt.Sprintf("%s %d %d", e.Key, now, k.events))
		case "timer":
			k.events, k.repeats, k.due = k.events+1, 3, now+70
		case "count":
			k.events++
		default:
			deadLetters++
		}
	}
	return outputs, deadLetters
}

func (b orderBacklog) spec(r *rand.Rand) flow.Spec[orderState] {
	type key = *flow.Key[orderState]
	delay := func(k key) { // in virtual time, so that some keys fall behind
		if h := fnv.New32(); b.slows {
			h.Write(k.Key())
			time.Sleep(time.Duration(h.Sum32()%4*h.Sum32()%5) * time.Millisecond)
		}
	}
	spec := flow.Spec[orderState]{
		Codec: flow.JSON[orderState](1), Workers: b.workers, Clock: flow.WatermarkClock,
		Persist: []flow.Persist{flow.Every(0), flow.Every(time.Second), flow.Every(40 * time.Millisecond)}[r.IntN(3)],
		Fold: func(_ context.Context, k key, e *kgo.Record) error {
			delay(k)
			switch k.State.Events++; string(e.Value) {
			case "emit":
				orderEmit(k, strconv.Itoa(k.State.Events))
			case "timer":
				k.State.Repeats = 3
				k.SetTimer("repeat", k.Now().Add(70*time.Millisecond))
			case "bad output":
				orderEmit(k, strings.Repeat("x", 20_000))
			case "bad state":
				k.State.Padding = strings.Repeat("x", 20_000)
			case "fail":
				return errors.New("bad event")
			}
			return nil
		},
		Timer: func(_ context.Context, k key, name string) error {
			delay(k)
			orderEmit(k, strconv.Itoa(k.State.Events))
			if k.State.Repeats--; k.State.Repeats > 0 {
				k.SetTimer(name, k.Now().Add(70*time.Millisecond))
			}
			return nil
		},
	}
	if b.rejects {
		spec.Poison = flow.DeadLetters("dead")
	}
	if b.ticks {
		var last atomic.Int64
		spec.TickEvery = 90 * time.Millisecond
		spec.Tick = func(_ context.Context, t *flow.Tick[orderState]) error {
			return t.Each(func(k key) error {
				if k.Skip(); string(k.Key()) == "k0" && last.Swap(k.Now().UnixMilli()) != k.Now().UnixMilli() {
					orderEmit(k, "tick")
				}
				return nil
			})
		}
	}
	return spec
}

func TestTheOutputsOfARandomBacklogAreInTimeOrder(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	for seed := range faketest.Seeds(30) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				r := rand.New(rand.NewPCG(seed, 0))
				b := newOrderBacklog(r)
				t.Logf("workers %d, stored %t, rejects %t, ticks %t, restarts %t, slows %t", b.workers, b.stored, b.rejects, b.ticks, b.restarts, b.slows)
				c.CreateTopic("out")
				c.CreateTopic("dead")
				c.Produce(b.events...)
				spec, logs := b.spec(r), new(faketest.Log)
				var folds atomic.Int64
				reached, fold := make(chan struct{}, 1), spec.Fold
				spec.Fold = func(ctx context.Context, k *flow.Key[orderState], e *kgo.Record) error {
					if folds.Add(-1) == 0 {
						reached <- struct{}{}
					}
					return fold(ctx, k, e)
				}
				start := func() *persistencetest.Member {
					opts := []persistence.Option{persistence.Kafka(kgo.ProducerBatchMaxBytes(16_000))}
					if b.stored {
						opts = append(opts, persistence.LocalStore(store.Memory(8<<10)))
					}
					_, run := orderService(t, spec, logs, opts...)
					return c.Start(run)
				}
				crashed := false
				for i := 0; b.restarts && i < 3 && len(c.Read("out")) < 100; i++ {
					folds.Store(1 + r.Int64N(80))
					m := start()
					select {
					case <-reached:
					case <-time.After(20 * time.Second): // the earlier members have left fewer events
					}
					if r.IntN(2) == 0 {
						m.Crash()
						crashed = true
					} else {
						require.NoError(t, m.Stop())
					}
				}
				folds.Store(0)
				m := start()
				c.Settle(m)
				want, deadLetters := b.want()
				var got []string
				c.Eventually("all timers have fired", func() bool {
					got = nil
					for _, r := range c.Read("out") {
						if string(r.Value) != "tick" {
							got = append(got, fmt.Sprintf("%s %d %s", r.Key, r.Timestamp.UnixMilli(), r.Value))
						}
					}
					return len(got) >= len(want)
				})
				require.NoError(t, m.Stop())
				slices.Sort(want)
				slices.Sort(got)
				require.Equal(t, want, got)
				require.Len(t, c.Read("dead"), deadLetters)
				var latest time.Time
				orderRequireSorted(t, slices.DeleteFunc(c.Read("out"), func(r *kgo.Record) bool {
					behind := r.Timestamp.Before(latest)
					if !behind {
						latest = r.Timestamp
					}
					return behind && crashed && string(r.Value) == "tick" // the clock restarts at the committed offset
				}))
				require.False(t, logs.Has(orderWarning))
			})
		})
	}
}

// rejectingSpec returns a spec without callbacks that delays the writes of states, and has dead letters.
func rejectingSpec(persistEvery time.Duration) flow.Spec[orderState] {
	return flow.Spec[orderState]{
		Codec:   flow.JSON[orderState](1),
		Clock:   flow.WatermarkClock,
		Persist: flow.Every(persistEvery),
		Poison:  flow.DeadLetters("dead"),
	}
}

// runRejecting runs a flow whose padded states are too large to write, until it has the given number of outputs. It then stops
// the flow, and returns all outputs and the log.
func runRejecting(t *testing.T, c *persistencetest.Cluster, spec flow.Spec[orderState], outputs int, own ...persistence.Option) ([]*kgo.Record, *faketest.Log) {
	c.CreateTopic("out")
	c.CreateTopic("dead")
	logs := new(faketest.Log)
	_, run := orderService(t, spec, logs, append(own, persistence.Kafka(kgo.ProducerBatchMaxBytes(16_000)))...)

	m := c.Start(run)
	c.Eventually("the outputs have committed", func() bool { return len(c.Read("out")) >= outputs })
	require.NoError(t, m.Stop())
	return c.Read("out"), logs
}

// A state without outputs can be written, and rejected, after later outputs have committed. Its replay then begins before them.
func TestATickWaitsForTheReplayOfARejectedKey(t *testing.T) {
	tier.Long(t)
	const tickEvery = 30 * time.Second
	const justBeforeTick = tickEvery - 500*time.Millisecond
	cases := map[string]struct {
		persistEvery time.Duration
		stuckReplay  bool
	}{
		"the commit before the tick is rejected": {persistEvery: time.Hour},
		"the tick is due during the replay":      {persistEvery: justBeforeTick},
		"a call of the replay is stuck":          {persistEvery: justBeforeTick, stuckReplay: true},
	}

	for name, test := range cases {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				c.Produce(
					orderEvent("rejected", "count", 1000),
					orderEvent("rejected", "count", 2000),
					orderEvent("rejected", "bad state", 3000),
					orderEvent("rejected", "count", 4000),
					orderEvent("rejected", "count", 4100),
					orderEvent("rejected", "count", 4200),
					orderEvent("other", "emit", 5000),
				)

				spec := rejectingSpec(test.persistEvery)
				spec.TickEvery = tickEvery
				spec.Fold = func(_ context.Context, k *flow.Key[orderState], e *kgo.Record) error {
					time.Sleep(time.Second) // a slow fold in virtual time, so that the tick can become due during the replay
					isFirstReplayed := e.Timestamp.UnixMilli() == 4000 && k.State.Padding == ""
					if test.stuckReplay && isFirstReplayed {
						time.Sleep(5 * time.Second) // beyond HandlerTimeout, so that the key is left behind
					}

					k.State.Events++
					switch string(e.Value) {
					case "emit":
						orderEmit(k, "event")
					case "bad state":
						k.State.Padding = strings.Repeat("x", 20_000)
					}
					return nil
				}
				spec.Tick = func(_ context.Context, tick *flow.Tick[orderState]) error {
					return tick.Each(func(k *flow.Key[orderState]) error {
						if string(k.Key()) == "rejected" {
							orderEmit(k, fmt.Sprint("tick after ", k.State.Events))
							k.SetTimer("past", time.UnixMilli(1)) // its output must not count as part of the replay
						}
						return nil
					})
				}
				spec.Timer = func(_ context.Context, k *flow.Key[orderState], _ string) error {
					orderEmit(k, "timer")
					return nil
				}

				began := time.Now()
				outputs, logs := runRejecting(t, c, spec, 3, persistence.HandlerTimeout(2*time.Second, persistence.Report))
				require.Less(t, time.Since(began), tickEvery*3/2, "the first tick must be delayed, and not left out")

				var got []string
				for _, r := range outputs {
					got = append(got, fmt.Sprintf("%s at %d", r.Value, r.Timestamp.UnixMilli()))
				}
				require.Equal(t, []string{"event at 5000", "tick after 5 at 5000", "timer at 1"}, got)
				require.Len(t, c.Read("dead"), 1)
				require.False(t, logs.Has(orderWarning))
			})
		})
	}
}

// The state is first written, and rejected, by the stop. The next owner's ticks take their time from the committed offset.
func TestAStopFinishesTheReplayThatTicksWaitFor(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.Produce(
			orderEvent("rejected", "count", 1000),
			orderEvent("rejected", "bad state", 2000),
			orderEvent("rejected", "count", 3000),
			orderEvent("other", "emit", 5000),
		)

		spec := rejectingSpec(time.Hour)
		spec.Fold = func(_ context.Context, k *flow.Key[orderState], e *kgo.Record) error {
			time.Sleep(100 * time.Millisecond) // so that a tick is due during the replay
			k.State.Events++
			switch string(e.Value) {
			case "emit":
				orderEmit(k, "event")
			case "bad state":
				k.State.Padding = strings.Repeat("x", 20_000)
			}
			return nil
		}
		spec.Tick = func(_ context.Context, tick *flow.Tick[orderState]) error {
			return tick.Each(func(k *flow.Key[orderState]) error {
				orderEmit(k, "tick")
				return nil
			})
		}

		spec.TickEvery = time.Hour
		runRejecting(t, c, spec, 1)

		spec.TickEvery = 10 * time.Millisecond
		outputs, _ := runRejecting(t, c, spec, 5)
		orderRequireSorted(t, outputs)
		require.Len(t, c.Read("dead"), 1)
	})
}

// The stuck key has a change that cannot be written, and so cannot be rejected either.
func TestAStopDoesNotWaitForTheChangeOfAStuckKey(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTopic("dead")
		c.Produce(orderEvent("stuck", "count", 1000), orderEvent("stuck", "hang", 2000))

		spec := rejectingSpec(time.Hour)
		spec.TickEvery = time.Hour
		spec.Tick = func(context.Context, *flow.Tick[orderState]) error { return nil }
		spec.Fold = func(ctx context.Context, k *flow.Key[orderState], e *kgo.Record) error {
			k.State.Events++
			if string(e.Value) == "hang" {
				<-ctx.Done()
			}
			return ctx.Err()
		}
		_, run := orderService(t, spec, new(faketest.Log), persistence.HandlerTimeout(2*time.Second, persistence.Report))
		m := c.Start(run)
		time.Sleep(20 * time.Second) // the call exceeds HandlerTimeout

		began := time.Now()
		require.NoError(t, m.Stop())
		require.Less(t, time.Since(began), time.Second)
	})
}

// The replay lacks the rejected event, so it can emit where the first run did not. Later outputs have committed by then.
func TestAReplayThatEmitsBeforeCommittedOutputsIsLogged(t *testing.T) {
	tier.Long(t)
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.Produce(
			orderEvent("rejected", "bad state", 3000),
			orderEvent("rejected", "emit", 4000),
			orderEvent("other", "emit", 5000),
		)

		spec := rejectingSpec(30 * time.Second)
		spec.Fold = func(_ context.Context, k *flow.Key[orderState], e *kgo.Record) error {
			if string(e.Value) == "bad state" {
				k.State.Padding = strings.Repeat("x", 20_000)
			}
			if k.State.Padding == "" {
				orderEmit(k, "")
			}
			return nil
		}

		outputs, logs := runRejecting(t, c, spec, 2)
		require.Len(t, outputs, 2)
		require.Equal(t, "rejected", string(outputs[1].Key))
		require.True(t, logs.Has(orderWarning, "replay of a rejected key"))
	})
}

func TestAWindowAfterAWindowCountsAWholeBacklog(t *testing.T) {
	for name, windows := range map[string]window.Windows{"tumbling": window.Tumbling(time.Second, 0), "sessions": window.Sessions(time.Millisecond, 0)} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				c.CreateTopic("out")
				c.CreateTopic("totals")
				var events []*kgo.Record
				for i := range 600 {
					events = append(events, orderEvent(fmt.Sprint("k", i%6), "", 10_000+i*50))
				}
				c.Produce(append(events, orderEvent("end", "", 60_000), orderEvent("end", "", 70_000))...)
				first, err := window.Count(windows, window.Final, func(r window.Result[int64]) (*kgo.Record, error) {
					return &kgo.Record{Topic: "out", Key: []byte("all"), Value: make([]byte, r.Value)}, nil
				})
				require.NoError(t, err)
				second, err := window.Aggregate(window.Aggregation[int]{
					Windows: window.Tumbling(10*time.Second, 0), Codec: flow.JSON[int](1),
					Add: func(sum int, e *kgo.Record) (int, error) { return sum + len(e.Value), nil },
					Output: func(r window.Result[int]) (*kgo.Record, error) {
						return &kgo.Record{Topic: "totals", Value: fmt.Append(nil, r.Value)}, nil
					}})
				require.NoError(t, err)
				first.Workers = 4
				_, run := orderService(t, first, new(faketest.Log))
				c.Start(run)
				_, run = orderService(t, second, new(faketest.Log), alignStep("second", "out")...)
				c.Start(run)
				c.Eventually("three windows close", func() bool { return len(c.Read("totals")) >= 3 })
				for _, total := range c.Read("totals") {
					require.Equal(t, "200", string(total.Value))
				}
			})
		})
	}
}

// The outputs of the burst exceed the memory of a partition, and another key has outputs before and after them.
func TestABurstOfTimersCommitsInTimeOrderWithBoundedMemory(t *testing.T) {
	const calls, size = 600, 256 << 10
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTopic("out")
		var mu sync.Mutex
		var largest int
		payload := make([]byte, size)
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Workers: 4,
			Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				if orderEmit(k, ""); string(e.Value) == "repeat" {
					k.SetTimer("t", k.Now().Add(time.Second))
				}
				return nil
			},
			Timer: func(_ context.Context, k *flow.Key[int], name string) error {
				time.Sleep(time.Microsecond)
				orderEmit(k, "")
				k.Emit(&kgo.Record{Topic: "large", Value: payload})
				if k.State++; k.State < calls {
					k.SetTimer(name, k.Now().Add(time.Second))
				}
				return nil
			}}
		c.CreateTopic("large")
		events := []*kgo.Record{orderEvent("burst", "repeat", 1000)}
		for _, at := range []int{1000, 1_000_000} {
			for i := range 8 {
				events = append(events, orderEvent(fmt.Sprint("k", i), "", at))
			}
		}
		c.Produce(events...)
		logs := new(faketest.Log)
		_, run := orderService(t, spec, logs, persistence.WithTrace(persistence.Trace{Transaction: func(i persistence.TransactionInfo) {
			mu.Lock()
			defer mu.Unlock()
			largest = max(largest, i.Records)
		}}))
		m := c.Start(run)
		c.Settle(m)
		require.NoError(t, m.Stop())
		outputs := c.Read("out")
		require.Len(t, outputs, calls+len(events))
		orderRequireSorted(t, outputs)
		require.Less(t, largest/2*size, 80<<20)
		require.False(t, logs.Has(orderWarning))
	})
}

// orderBlocking returns a flow that sleeps for the duration in each event, and then emits it.
func orderBlocking(workers int) flow.Spec[int] {
	return flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Workers: workers,
		Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
			d, _ := time.ParseDuration(string(e.Value))
			select {
			case <-time.After(d):
			case <-ctx.Done():
				return ctx.Err()
			}
			k.State++
			orderEmit(k, "")
			return nil
		}}
}

func TestWorkersStillRunBlockingFoldsInParallel(t *testing.T) {
	tier.Long(t)
	const events, workers, delay = 3000, 8, 10 * time.Millisecond
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTopic("out")
		r := rand.New(rand.NewPCG(1, 0))
		var backlog []*kgo.Record
		for i := range events {
			backlog = append(backlog, orderEvent(fmt.Sprint("k", r.IntN(1000)), delay.String(), 1000+i))
		}
		c.Produce(backlog...)
		spec := orderBlocking(workers)
		var mu sync.Mutex
		var starts []time.Time
		fold := spec.Fold
		spec.Fold = func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
			mu.Lock()
			starts = append(starts, time.Now())
			mu.Unlock()
			return fold(ctx, k, e)
		}
		_, run := orderService(t, spec, new(faketest.Log))
		m := c.Start(run)
		c.Settle(m)
		require.NoError(t, m.Stop())
		orderRequireSorted(t, c.Read("out"))
		speedup := float64(events*delay) / float64(starts[events-1].Sub(starts[0]))
		t.Logf("%d workers are %.1f times as fast as one", workers, speedup)
		require.Greater(t, speedup, 0.65*workers)
	})
}

func TestASlowKeyHoldsOtherOutputsOnlyBriefly(t *testing.T) {
	for name, slow := range map[string][]string{"one long call": {"0s", "100s"}, "many slow calls": slices.Repeat([]string{"1s"}, 100)} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
				c.CreateTopic("out")
				logs := new(faketest.Log)
				f, run := orderService(t, orderBlocking(2), logs)
				m := c.Start(run)
				c.Produce(orderEvent("first", "", 1))
				c.Settle(m)
				send := func(from int, delays []string) (events []*kgo.Record) {
					for i, d := range delays {
						events = append(events, orderEvent("slow", d, from+i))
					}
					for i := range 20 {
						events = append(events, orderEvent(fmt.Sprint("k", i%10), "", from+500+i))
					}
					c.Produce(events...)
					return events
				}
				events := send(1000, slow)
				time.Sleep(7 * time.Second)
				outputs := c.Read("out")
				i := slices.IndexFunc(outputs, func(r *kgo.Record) bool { return r.Key[0] == 'k' })
				require.NotEqual(t, -1, i, "another key has an output")
				answer, err := f.Get(context.Background(), string(outputs[i].Key))
				require.NoError(t, err)
				require.Equal(t, 2, answer.State)
				require.True(t, logs.Has(orderWarning, "slow or stuck call", `key \"slow\"`))

				time.Sleep(100 * time.Second)
				before := 1 + len(events)
				require.Len(t, c.Read("out"), before)
				events = send(2000, []string{"1s", "1s"})
				c.Settle(m)
				require.Len(t, c.Read("out"), before+len(events))
				orderRequireSorted(t, c.Read("out")[before:])
			})
		})
	}
}

// A driver that kept retrying the query would spin, and virtual time would never advance.
func TestAQueryWaitsIdlyForOutputsThatAreHeldBack(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTopic("out")
		f, run := orderService(t, orderBlocking(2), new(faketest.Log))
		m := c.Start(run)
		c.Produce(orderEvent("first", "", 1))
		c.Settle(m)
		events := []*kgo.Record{orderEvent("slow", "3s", 1000)}
		for i := range 10 {
			events = append(events, orderEvent(fmt.Sprint("k", i), "", 1001+i))
		}
		c.Produce(events...)
		time.Sleep(time.Second)
		require.Len(t, c.Read("out"), 1, "the outputs wait for the slow key")

		var queries sync.WaitGroup
		var found atomic.Int32
		for _, e := range events {
			queries.Go(func() {
				if answer, err := f.Get(context.Background(), string(e.Key)); err == nil && answer.Exists() {
					found.Add(1)
				}
			})
		}
		queries.Wait()
		require.Positive(t, found.Load(), "a key that was folded beside the slow one is answered after its commit")
	})
}

// The slow key cannot catch up in time, so the outputs that are ahead of it are left to the next owner.
func TestAReleaseKeepsTheOrderOfOutputs(t *testing.T) {
	tier.Long(t)
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTopic("out")
		var events []*kgo.Record
		for i := range 1000 {
			events = append(events, orderEvent("slow", "10ms", 1000+i))
		}
		for i := range 10 {
			events = append(events, orderEvent(fmt.Sprint("k", i), "", 5000+i))
		}
		c.Produce(events...)
		logs := new(faketest.Log)
		_, run := orderService(t, orderBlocking(2), logs)
		m := c.Start(run)
		c.Eventually("the first outputs have committed", func() bool { return len(c.Read("out")) > 0 })
		require.NoError(t, m.Stop())
		require.Less(t, len(c.Read("out")), 1000)
		_, run = orderService(t, orderBlocking(2), logs)
		c.Settle(c.Start(run))
		require.Len(t, c.Read("out"), len(events))
		orderRequireSorted(t, c.Read("out"))
		require.False(t, logs.Has(orderWarning))
	})
}

// More keys have a due timer than one transaction takes.
func TestManyKeysCloseInTimeOrder(t *testing.T) {
	tier.Long(t)
	const keys = 13_000
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTopic("out")
		var events []*kgo.Record
		for i := range keys {
			events = append(events, orderEvent(strconv.Itoa(i), strconv.Itoa(2000+i*7919%keys), 1000))
		}
		c.Produce(append(events, orderEvent("end", "200000", 100_000))...)
		_, run := orderService(t, flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Workers: 3,
			Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				due, err := strconv.ParseInt(string(e.Value), 10, 64)
				k.SetTimer("t", time.UnixMilli(due))
				return err
			},
			Timer: func(_ context.Context, k *flow.Key[int], _ string) error { orderEmit(k, ""); return nil },
		}, new(faketest.Log))
		c.Settle(c.Start(run))
		var outputs []*kgo.Record
		c.Eventually("all timers have fired", func() bool { outputs = c.Read("out"); return len(outputs) == keys })
		orderRequireSorted(t, outputs)
	})
}

func TestADetachedCallHoldsNoOtherOutput(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTopic("out")
		logs := new(faketest.Log)
		_, run := orderService(t, orderBlocking(1), logs, persistence.HandlerTimeout(time.Second, persistence.Report))
		m := c.Start(run)
		c.Produce(orderEvent("first", "", 1))
		c.Settle(m)
		c.Produce(orderEvent("stuck", "", 2), orderEvent("stuck", "30s", 3), orderEvent("a", "", 4), orderEvent("stuck", "", 5), orderEvent("b", "", 6))
		time.Sleep(3 * time.Second)
		times := func() (all []int64) {
			for _, r := range c.Read("out") {
				all = append(all, r.Timestamp.UnixMilli())
			}
			return all
		}
		require.Subset(t, times(), []int64{4, 6})
		require.True(t, logs.Has(orderWarning, `key \"stuck\"`))
		c.Settle(m)
		require.ElementsMatch(t, []int64{1, 2, 3, 4, 5, 6}, times())
	})
}

// One key's recent steps were small, so the others may run far ahead, and their outputs surround the burst.
func TestOrderIsGivenUpWithAWarningBeforeMemoryRunsOut(t *testing.T) {
	tier.Long(t)
	const small, large = 1500, 300
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.CreateTopic("out")
		c.CreateTopic("large")
		var events []*kgo.Record
		for i := range small {
			events = append(events, orderEvent("burst", "small", 1000+i))
		}
		others := func(at int) (events []*kgo.Record) {
			for i := range 8 {
				events = append(events, orderEvent(fmt.Sprint("k", i), "other", at))
			}
			return events
		}
		payload := make([]byte, 512<<10)
		logs := new(faketest.Log)
		_, run := orderService(t, flow.Spec[int]{Codec: flow.JSON[int](1), Clock: flow.WatermarkClock, Workers: 2,
			Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				switch string(e.Value) {
				case "large":
					time.Sleep(time.Microsecond)
					k.Emit(&kgo.Record{Topic: "large", Value: payload})
				case "other":
					orderEmit(k, "")
				case "wait":
					time.Sleep(time.Millisecond)
				}
				return nil
			}}, logs)
		m := c.Start(run)
		c.Produce(events...)
		c.Settle(m)
		events = append([]*kgo.Record{orderEvent("burst", "wait", 5000)}, others(5000)...)
		for range large {
			events = append(events, orderEvent("burst", "large", 6000))
		}
		events = append(events, others(7000)...)

		// One poll must return all events. Otherwise the outputs before the burst can commit by themselves, in order.
		producer, err := kgo.NewClient(append(c.Kafka(), kgo.DefaultProduceTopic(c.Input()), kgo.ManualFlushing())...)
		require.NoError(t, err)
		defer producer.Close()
		for _, e := range events {
			producer.Produce(context.Background(), e, nil)
		}
		require.NoError(t, producer.Flush(context.Background()))

		c.Settle(m)
		require.Len(t, c.Read("out"), 16)
		require.True(t, logs.Has(orderWarning, "limit on their size"))
	})
}
