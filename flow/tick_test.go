package flow_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
)

// A tick's changes and outputs are committed in one transaction, with each key's own outputs. A key that it skips
// is not written.
func TestATickIsCommittedAtomically(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var folded atomic.Int32
		spec := counter(func(*flow.Key[int], *kgo.Record) error { folded.Add(1); return nil })
		spec.Persist, spec.Workers, spec.TickEvery = flow.Every(time.Hour), 3, time.Millisecond
		spec.Tick = func(_ context.Context, tick *flow.Tick[int]) error {
			if folded.Load() < 4 || !folded.CompareAndSwap(4, 5) {
				return nil
			}
			total := 0
			err := tick.Each(func(k *flow.Key[int]) error {
				total += k.State
				switch string(k.Key()) {
				case "a":
					k.State += 100
					k.Emit(&kgo.Record{Topic: "out", Value: []byte("a")})
				case "b":
					k.Delete()
				default:
					k.Skip()
				}
				require.Empty(t, k.EventID())
				return nil
			})
			tick.Emit(&kgo.Record{Topic: "out", Value: fmt.Appendf(nil, "total %d of partition %d", total, tick.Partition())})
			return err
		}
		f := c.Start(service(spec))
		c.Produce(events("a=1", "a=1", "b=1", "c=1")...)
		c.Eventually("the events are committed", func() bool { return c.Committed(0) == 4 })
		require.NoError(t, f.Stop())
		require.Equal(t, map[string]string{"a": "102", "c": "1"}, c.State())
		out := c.Read("out")
		require.Equal(t, []string{"a", "total 4 of partition 0"}, values(out))
		require.Equal(t, out[0].Offset+1, out[1].Offset, "one transaction has no marker in between")
		require.Len(t, c.Read(c.Snapshots()), 3, "each key once")
	})
}

// A tick waits for the folds, and folds wait for it.
func TestNothingIsFoldedDuringATick(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		const events = 300
		var folding, ticks, folds atomic.Int32
		var overlap, between atomic.Bool
		spec := counter(func(*flow.Key[int], *kgo.Record) error {
			folding.Add(1)
			defer folding.Add(-1)
			folds.Add(1)
			time.Sleep(700 * time.Microsecond)
			return nil
		})
		spec.Workers, spec.TickEvery = 4, time.Millisecond
		spec.Tick = func(_ context.Context, tick *flow.Tick[int]) error {
			if folding.Load() != 0 {
				overlap.Store(true)
			}
			before := folds.Load()
			if before > 0 && before < events {
				between.Store(true)
			}
			sum := 0
			err := tick.Each(func(k *flow.Key[int]) error { sum += k.State; k.Skip(); return nil })
			time.Sleep(time.Millisecond)
			if folding.Load() != 0 || folds.Load() != before {
				overlap.Store(true)
			}
			ticks.Add(1)
			return err
		}
		f := c.Start(service(spec))
		for i := range events {
			c.Produce(keyed(fmt.Sprint("k", i%20), "1"))
			time.Sleep(200 * time.Microsecond) // some come during a tick
		}
		c.Eventually("all events are committed, and a tick has run", func() bool { return c.Committed(0) == events && ticks.Load() > 5 })
		require.NoError(t, f.Stop())
		require.False(t, overlap.Load())
		require.True(t, between.Load(), "some tick comes between the folds")
	})
}

func TestASlowTickBlocksOnlyItsOwnPartition(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		var ticking atomic.Bool
		var folded [2]atomic.Int32
		m := c.Start(service(flow.Spec[int]{Codec: flow.JSON[int](1), Workers: 2, TickEvery: 10 * time.Second,
			Fold: func(_ context.Context, _ *flow.Key[int], e *kgo.Record) error {
				folded[e.Partition].Add(1)
				return nil
			},
			Tick: func(ctx context.Context, tick *flow.Tick[int]) error {
				if tick.Partition() == 1 {
					return nil
				}
				ticking.Store(true)
				return sleepCtx(ctx, 5*time.Second)
			}}))
		c.Eventually("the tick runs", ticking.Load)
		for i := range 40 {
			c.Produce(keyed(fmt.Sprint("k", i), "1"))
		}
		time.Sleep(time.Second)
		soon := folded[1].Load()
		require.Zero(t, folded[0].Load())
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.NotZero(t, folded[0].Load())
		require.Equal(t, folded[1].Load(), soon)
	})
}

func TestAStuckTickIsReported(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		stuck, unblock := make(chan persistence.HandlerStuckError, 10), make(chan struct{})
		end := sync.OnceFunc(func() { close(unblock) })
		defer end()
		m := c.Start(service(flow.Spec[int]{Codec: flow.JSON[int](1), TickEvery: time.Second,
			Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { return nil },
			Tick: func(context.Context, *flow.Tick[int]) error { <-unblock; return nil },
		}, persistence.HandlerTimeout(10*time.Second, persistence.Report),
			persistence.WithTrace(persistence.Trace{HandlerStuck: func(e persistence.HandlerStuckError) { stuck <- e }})))
		c.Produce(keyed("a", ""), keyed("b", ""))
		c.Eventually("the stuck tick is reported", func() bool { return len(stuck) > 0 })
		require.Equal(t, "a tick", (<-stuck).Doing)
		end()
		c.Settle(m)
		require.NoError(t, m.Stop())
	})
}

// No fold begins after the tick, which may have left a key half changed, so nothing blocks the shutdown.
func TestATickThatCalledGoexitIsNotReportedAsStuck(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		stuck, ticking, unblock := make(chan persistence.HandlerStuckError, 10), make(chan struct{}), make(chan struct{})
		defer close(unblock)
		m := c.Start(service(flow.Spec[int]{Codec: flow.JSON[int](1), TickEvery: time.Second,
			Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { <-unblock; return nil },
			Tick: func(context.Context, *flow.Tick[int]) error {
				close(ticking)
				time.Sleep(5 * time.Second) // until an event waits
				runtime.Goexit()
				return nil
			},
		}, persistence.HandlerTimeout(10*time.Second, persistence.Report),
			persistence.WithTrace(persistence.Trace{HandlerStuck: func(e persistence.HandlerStuckError) { stuck <- e }})))
		<-ticking
		c.Produce(keyed("a", ""))
		require.ErrorContains(t, m.Wait(), ": Tick: called runtime.Goexit")
		time.Sleep(time.Minute) // virtual time, beyond HandlerTimeout
		require.Empty(t, stuck)
	})
}

// slowOutputs delays transactions.
type slowOutputs time.Duration

func (s slowOutputs) OnProduceRecordBuffered(r *kgo.Record) {
	if r.Topic == "out" {
		time.Sleep(time.Duration(s))
	}
}

// heldOutputs blocks transactions until it is closed.
type heldOutputs chan struct{}

func (h heldOutputs) OnProduceRecordBuffered(r *kgo.Record) {
	if r.Topic == "out" {
		<-h
	}
}

// If a partition is revoked while a tick waits for a transaction, the revoke does not wait for the next tick.
func TestARevokeDoesNotWaitForATick(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var ticks atomic.Int32
		m := c.Start(service(flow.Spec[int]{Codec: flow.JSON[int](1), Persist: flow.Every(time.Hour), TickEvery: 10 * time.Second,
			Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
				k.Emit(&kgo.Record{Topic: "out"})
				return nil
			},
			Tick: func(context.Context, *flow.Tick[int]) error { ticks.Add(1); return nil },
		}, persistence.Kafka(kgo.WithHooks(slowOutputs(3*time.Second)))))
		c.Eventually("the tick runs", func() bool { return ticks.Load() == 1 })
		time.Sleep(9 * time.Second)
		c.Produce(keyed("a", "1"))
		time.Sleep(1500 * time.Millisecond) // the next tick waits for the output now
		began := time.Now()
		require.NoError(t, m.Stop())
		require.Less(t, time.Since(began), 5*time.Second)
		require.Len(t, c.Read("out"), 1)
	})
}

// Ticks see states that were recovered, and may set timers.
func TestATickSeesRecoveredStates(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		f := c.Start(service(counter(nil)))
		c.Produce(events("a=1", "b=1")...)
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 2 })
		require.NoError(t, f.Stop())

		var once atomic.Bool
		spec := counter(nil)
		spec.TickEvery = time.Millisecond
		spec.Tick = func(_ context.Context, tick *flow.Tick[int]) error {
			if !once.CompareAndSwap(false, true) {
				return nil
			}
			return tick.Each(func(k *flow.Key[int]) error {
				k.State += 10
				k.SetTimer("soon", time.Now().Add(time.Millisecond))
				return nil
			})
		}
		spec.Timer = func(_ context.Context, k *flow.Key[int], name string) error { k.State += 100; return nil }
		f = c.Start(service(spec))
		c.Eventually("the timers are called", func() bool { return maps.Equal(map[string]string{"a": "111", "b": "111"}, c.State()) })
		require.NoError(t, f.Stop())
	})
}

func TestAStateThatATickCannotReadEndsTheFlow(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		f := c.Start(service(counter(nil)))
		c.Produce(events("a=1")...)
		c.Settle(f)
		require.NoError(t, f.Stop())

		f = c.Start(service(flow.Spec[string]{
			Codec:       flow.JSON[string](1),
			Fold:        func(context.Context, *flow.Key[string], *kgo.Record) error { return nil },
			TickEvery:   time.Second,
			TimerPoison: flow.DeadLetters("dead"),
			Tick: func(_ context.Context, tick *flow.Tick[string]) error {
				return tick.Each(func(*flow.Key[string]) error { return nil })
			},
		}))
		time.Sleep(time.Minute) // in virtual time, for many ticks
		require.ErrorContains(t, f.Stop(), `key "a": snapshot of version 1 cannot be decoded`)
		require.Empty(t, c.Read("dead"))
	})
}

// This also holds for a new owner that has not seen an event yet.
func TestStreamTimeOfATickDoesNotAdvanceWithoutEvents(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		ticks := make(chan time.Time, 1000)
		spec := flow.Spec[time.Time]{Codec: flow.JSON[time.Time](1), Clock: flow.WatermarkClock,
			Fold: func(_ context.Context, k *flow.Key[time.Time], e *kgo.Record) error {
				k.State = e.Timestamp
				return nil
			},
			Tick: func(_ context.Context, t *flow.Tick[time.Time]) error {
				return t.Each(func(k *flow.Key[time.Time]) error {
					ticks <- k.Now()
					if k.Now().Sub(k.State) > 24*time.Hour {
						k.Delete()
						return nil
					}
					k.Skip()
					return nil
				})
			}, TickEvery: time.Second}
		e := keyed("k", "")
		e.Timestamp = time.Date(1999, 1, 1, 0, 0, 0, 0, time.UTC)
		c.Produce(e)
		for range 2 {
			m := c.Start(service(spec))
			c.Settle(m)
			for len(ticks) > 0 {
				<-ticks
			}
			require.False(t, (<-ticks).After(e.Timestamp))
			require.NoError(t, m.Stop())
			require.Len(t, c.State(), 1)
		}
	})
}

// Nothing of a failed tick is committed.
func TestATickThatFailsEndsTheFlow(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := counter(nil)
		spec.TickEvery = time.Millisecond
		spec.Tick = func(_ context.Context, tick *flow.Tick[int]) error {
			n := 0
			_ = tick.Each(func(k *flow.Key[int]) error { k.State = 1000; n++; return nil })
			tick.Emit(&kgo.Record{Topic: "out", Value: []byte("half")})
			if n < 2 {
				panic("not enough keys")
			}
			return errors.New("test failure")
		}
		var failed *flow.FoldError
		require.ErrorAs(t, c.Start(service(spec)).Wait(), &failed)
		require.Nil(t, failed.Key)
		require.ErrorContains(t, failed, "the tick of partition 0 of "+c.Input()+" failed: panic: not enough keys")
		require.Empty(t, c.Read("out"))
		require.Empty(t, c.Read(c.Snapshots()))

		_, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { return nil }, TickEvery: 1})
		require.ErrorContains(t, err, "requires Tick")
		spec.TickEvery = 0
		_, err = flow.New(spec)
		require.ErrorContains(t, err, "TickEvery 0s: must be at least 1ms")
	})
}
