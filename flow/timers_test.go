package flow_test

import (
	"context"
	"errors"
	"fmt"
	"math"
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
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// Timers fire on time however many events are waiting, and many due timers do not block events.
func TestTimersAndEventsDoNotStarveEachOther(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		const events, timers = 300, 300
		var folded, called atomic.Int32
		var atFirstCall, callsAtEvent atomic.Int32
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 1, Persist: flow.Every(time.Second),
			Fold: func(ctx context.Context, k *flow.Key[int], e *kgo.Record) error {
				switch string(e.Value) {
				case "timer":
					k.SetTimer("t", time.Now().Add(time.Second))
				case "late":
					callsAtEvent.Store(called.Load())
				default:
					folded.Add(1)
					return sleepCtx(ctx, 10*time.Millisecond)
				}
				return nil
			},
			Timer: func(ctx context.Context, k *flow.Key[int], name string) error {
				if called.Add(1) == 1 {
					atFirstCall.Store(folded.Load())
				}
				return sleepCtx(ctx, 10*time.Millisecond)
			}}
		var all []*kgo.Record
		for i := range timers {
			all = append(all, keyed(fmt.Sprint("t", i), "timer"))
		}
		for i := range events {
			all = append(all, keyed(fmt.Sprint("e", i), "slow"))
		}
		c.Produce(append(all, keyed("late", "late"))...)
		m := c.Start(service(spec))
		c.Settle(m)
		c.Eventually("all timers are called", func() bool { return called.Load() == timers })
		require.NoError(t, m.Stop())
		require.InDelta(t, 100, atFirstCall.Load(), 3, "events of 10 ms each that are folded in the first second")
		require.InDelta(t, events-100, callsAtEvent.Load(), 3, "one timer call for each later event")
	})
}

// Due times are stored in milliseconds, but may be set with a finer precision. A timer must not see an earlier
// Key.Now.
func TestATimerIsNotCalledBeforeItsTime(t *testing.T) {
	for name, clock := range map[string]flow.Clock{"wall clock": flow.WallClock, "watermark": flow.WatermarkClock} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				spec := flow.Spec[time.Time]{Codec: flow.JSON[time.Time](1), Clock: clock,
					Fold: func(_ context.Context, k *flow.Key[time.Time], _ *kgo.Record) error {
						k.State = k.Now().Add(time.Second + 500*time.Microsecond)
						k.SetTimer("t", k.State)
						return nil
					},
					Timer: func(_ context.Context, k *flow.Key[time.Time], _ string) error {
						if !k.Now().Before(k.State) {
							k.Delete()
						}
						return nil
					}}
				m := c.Start(service(spec))
				c.Produce(keyed("a", ""))
				c.Settle(m)
				time.Sleep(2 * time.Second)
				c.Produce(keyed("b", "")) // advances the stream time
				c.Settle(m)
				require.NoError(t, m.Stop())
				require.NotContains(t, c.State(), "a")
			})
		})
	}
}

// This holds in folds, timers and ticks.
func TestSkipDiscardsChangesToTheState(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var calls atomic.Int32
		skip := func(k *flow.Key[int]) error {
			calls.Add(1)
			k.State += 100
			k.Skip()
			return nil
		}
		m := c.Start(service(flow.Spec[int]{Codec: flow.JSON[int](1), TickEvery: 10 * time.Second,
			Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				if string(e.Value) == "skip" {
					return skip(k)
				}
				k.State++
				k.SetTimer("t", k.Now().Add(time.Second))
				return nil
			},
			Timer: func(_ context.Context, k *flow.Key[int], _ string) error { return skip(k) },
			Tick:  func(_ context.Context, tick *flow.Tick[int]) error { return tick.Each(skip) },
		}))
		c.Produce(keyed("k", "count"), keyed("k", "skip"))
		c.Eventually("all three have skipped", func() bool { return calls.Load() == 3 })
		c.Produce(keyed("k", "count"))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, map[string]string{"k": "2"}, c.State())
	})
}

// The empty string is a valid timer name.
func TestATimerMayHaveNoName(t *testing.T) {
	tier.Long(t)
	bubble(t, func(c *persistencetest.Cluster) {
		var mu sync.Mutex
		var called []string
		spec := flow.Spec[int]{Codec: flow.JSON[int](1),
			Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				k.State = 1
				for _, name := range []string{"", "\x00", "a"} {
					k.SetTimer(name, time.Now().Add(time.Minute))
				}
				k.ExpireAt(time.Now().Add(time.Hour))
				return nil
			},
			Timer: func(_ context.Context, k *flow.Key[int], name string) error {
				mu.Lock()
				defer mu.Unlock()
				called = append(called, name)
				return nil
			}}
		c.Produce(keyed("k", ""))
		m := c.Start(service(spec))
		c.Settle(m)
		require.NoError(t, m.Stop())
		m = c.Start(service(spec)) // recovers the names from the snapshot
		time.Sleep(2 * time.Minute)
		require.Equal(t, map[string]string{"k": "1"}, c.State())
		time.Sleep(time.Hour)
		require.NoError(t, m.Stop())
		require.ElementsMatch(t, []string{"", "\x00", "a"}, called)
		require.Empty(t, c.State())
	})
}

func TestATimerInTheFarFutureDoesNotFire(t *testing.T) {
	for name, never := range map[string]time.Time{
		"maximum seconds":      time.Unix(math.MaxInt64, 0),
		"maximum time.Time":    time.Unix(1<<63-62135596801, 999999999),
		"maximum milliseconds": time.UnixMilli(math.MaxInt64),
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				spec := flow.Spec[int]{Codec: flow.JSON[int](1),
					Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
						k.State = 1
						k.SetTimer("t", never)
						k.ExpireAt(never)
						return nil
					},
					Timer: func(context.Context, *flow.Key[int], string) error { return errors.New("the timer has fired") }}
				c.Produce(keyed("k", ""))
				for range 2 { // the second member recovers the times from the snapshot
					m := c.Start(service(spec))
					c.Settle(m)
					time.Sleep(time.Second)
					require.NoError(t, m.Stop())
					require.Equal(t, map[string]string{"k": "1"}, c.State())
				}
			})
		})
	}
}

// With stream time, a replay gives the same result at any time and with any number of workers.
func TestTimersFollowStreamTime(t *testing.T) {
	start := time.Date(1999, 1, 1, 0, 0, 0, 0, time.UTC)
	var want map[string]string
	for _, workers := range []int{1, 3, 8} {
		bubble(t, func(c *persistencetest.Cluster) {
			// Sessions that end after ten minutes without an event.
			spec := flow.Spec[string]{Codec: flow.JSON[string](1), Clock: flow.WatermarkClock, Workers: workers,
				Fold: func(_ context.Context, k *flow.Key[string], e *kgo.Record) error {
					k.State += string(e.Value)
					k.SetTimer("end", e.Timestamp.Add(10*time.Minute))
					if !k.Now().Equal(e.Timestamp) {
						return fmt.Errorf("Key.Now is %v at an event of %v", k.Now(), e.Timestamp)
					}
					return nil
				},
				Timer: func(_ context.Context, k *flow.Key[string], _ string) error {
					k.State += k.Now().UTC().Format("|15:04")
					return nil
				}}
			for i := range 60 {
				e := keyed(fmt.Sprint("k", i*i%7), fmt.Sprint(i%10))
				e.Timestamp = start.Add(time.Duration(i) * 3 * time.Minute)
				c.Produce(e)
			}
			m := c.Start(service(spec))
			c.Settle(m)
			require.NoError(t, m.Stop())
			got := c.State()
			if want == nil {
				want = got
			}
			require.Equal(t, want, got)
			require.Contains(t, fmt.Sprint(got), "|")
			for key, state := range got {
				require.NotContains(t, strings.Trim(state, `"`), "||", key)
			}
		})
	}
}

// An output makes its own key commit. Other keys wait for the persist policy.
func TestAnOutputCommitsNoOtherKey(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		snapshots := make(chan int, 1000)
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Persist: flow.Every(time.Minute), Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			k.State++
			if string(e.Value) == "emit" {
				k.Emit(&kgo.Record{Topic: "out", Key: e.Key})
			}
			return nil
		}}
		m := c.Start(service(spec, persistence.WithTrace(persistence.Trace{Transaction: func(i persistence.TransactionInfo) { snapshots <- i.Records }})))
		for i := range 50 {
			c.Produce(keyed(fmt.Sprint("k", i), "count"))
		}
		for i := range 5 {
			c.Produce(keyed("emits", "emit"))
			c.Eventually("output", func() bool { return len(c.Read("out")) == i+1 })
		}
		require.Equal(t, map[string]string{"emits": "5"}, c.State())
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Len(t, c.State(), 51)
		close(snapshots)
		n := 0
		for records := range snapshots {
			n += records
		}
		require.Equal(t, 5*2+50, n)
	})
}

// A call that ignores a revoke does not keep its worker slot, which the flow's next module needs.
func TestAnAbandonedCallReleasesItsSlot(t *testing.T) {
	for name, calling := range map[string]func(do func()) (func(context.Context, *persistence.Module) error, error){
		"flow": func(do func()) (func(context.Context, *persistence.Module) error, error) {
			f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 1, Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { do(); return nil }})
			return f.Run, err
		},
		"transform": func(do func()) (func(context.Context, *persistence.Module) error, error) {
			tr, err := flow.NewTransform(flow.Transform{Workers: 1, Each: func(context.Context, *kgo.Record) ([]*kgo.Record, error) { do(); return nil, nil }})
			return tr.Run, err
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(c *persistencetest.Cluster) {
				unblock := make(chan struct{})
				defer close(unblock)
				var calls atomic.Int32
				run, err := calling(func() {
					if calls.Add(1) == 1 {
						<-unblock
					}
				})
				require.NoError(t, err)
				c.Produce(keyed("a", ""))
				m := c.Start(runOnModule(run))
				c.Eventually("the first call has started", func() bool { return calls.Load() == 1 })
				require.ErrorContains(t, m.Stop(), "did not return")
				m = c.Start(runOnModule(run))
				c.Settle(m)
				require.NoError(t, m.Stop())
			})
		})
	}
}

// A fold that never returns is reported. Other keys continue, and the partition can be revoked.
func TestAStuckFoldBlocksNoOtherKey(t *testing.T) {
	tier.Long(t)
	bubble(t, func(c *persistencetest.Cluster) {
		stuck := make(chan persistence.HandlerStuckError, 10)
		unblock := make(chan struct{})
		end := sync.OnceFunc(func() { close(unblock) })
		defer end()
		spec := flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 1, Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
			if string(e.Value) == "stuck" {
				<-unblock
			}
			k.State++
			k.Emit(&kgo.Record{Topic: "out", Key: e.Key})
			return nil
		}}
		m := c.Start(service(spec, persistence.HandlerTimeout(10*time.Second, persistence.Report),
			persistence.WithTrace(persistence.Trace{HandlerStuck: func(e persistence.HandlerStuckError) { stuck <- e }})))
		c.Produce(keyed("a", "1"), keyed("a", "stuck"), keyed("a", "2"), keyed("b", "1"), keyed("c", "1"), keyed("c", "stuck"), keyed("d", "1"))
		c.Eventually("the other keys are committed", func() bool { return c.State()["b"] == "1" && c.State()["d"] == "1" })
		require.Contains(t, (<-stuck).Doing, `folding event 1, key "a"`)
		require.Contains(t, (<-stuck).Doing, `folding event 5, key "c"`)
		require.LessOrEqual(t, c.Committed(0), int64(1))
		require.NoError(t, m.Stop())
		end()
		spec.Fold = func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error { k.State++; return nil }
		m = c.Start(service(spec))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, map[string]string{"a": "3", "b": "1", "c": "2", "d": "1"}, c.State())
	})
}

// A key with a continuous stream of events is always busy. Its changes must still be committed.
func TestAKeyThatIsAlwaysBusyIsCommitted(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		persist flow.Persist
		behind  int
	}{"each": {flow.Every(0), 3}, "each second": {flow.Every(time.Second), 22}} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(cluster *persistencetest.Cluster) {
				behind := 0
				spec := flow.Spec[int]{Codec: flow.JSON[int](1), Persist: c.persist, Fold: func(ctx context.Context, k *flow.Key[int], _ *kgo.Record) error {
					written, _ := strconv.Atoi(cluster.State()["a"])
					behind = max(behind, k.State-written)
					k.State++
					return sleepCtx(ctx, 50*time.Millisecond)
				}}
				const events = 100
				for range events {
					cluster.Produce(keyed("a", "1"))
				}
				m := cluster.Start(service(spec))
				cluster.Settle(m)
				require.NoError(t, m.Stop())
				require.Equal(t, map[string]string{"a": strconv.Itoa(events)}, cluster.State())
				require.LessOrEqual(t, behind, c.behind, "number of events by which the snapshot lagged")
			})
		})
	}
}

func TestAStuckFoldThatReturnsTakesEffect(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := appendingSpec(func(ctx context.Context, _ *flow.Key[string], e *kgo.Record) error {
			if string(e.Value) == "2" {
				return sleepCtx(ctx, 30*time.Second)
			}
			return nil
		})
		spec.Workers = 1
		c.Produce(keyed("a", "1"), keyed("a", "2"), keyed("a", "3"), keyed("b", "1"), keyed("a", "4"))
		m := c.Start(service(spec, persistence.HandlerTimeout(10*time.Second, persistence.Report)))
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, map[string]string{"a": `"1234"`, "b": `"1"`}, c.State())
		outputs := pairs(c.Read("out"))
		b := slices.Index(outputs, "b1")
		require.GreaterOrEqual(t, b, 0, outputs)
		require.Less(t, b, slices.Index(outputs, "a2"), "b has waited: %v", outputs)
		require.Equal(t, []string{"a1", "a2", "a3", "a4"}, slices.Delete(outputs, b, b+1))
	})
}
