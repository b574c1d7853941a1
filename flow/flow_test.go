package flow_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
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

// With each persist policy, every event is folded once across restarts, the committed offset reaches the end, and
// the state matches a model.
func TestEachPolicyPersistsEverythingOnce(t *testing.T) {
	tier.Long(t)
	for name, policy := range map[string]flow.Persist{
		"each event": flow.Every(0), "every 20 ms": flow.Every(20 * time.Millisecond), "every hour": flow.Every(time.Hour),
	} {
		t.Run(name, func(t *testing.T) {
			persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
				c.CreateTopic("out")
				want := make(map[string]string)
				n := 0
				for range 3 {
					var folded atomic.Int32
					spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
						folded.Add(1)
						k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: fmt.Appendf(nil, "%s:%d", e.Value, k.State)})
						return nil
					})
					spec.Persist, spec.Workers = policy, 3
					if name == "every hour" {
						spec.Fold = func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error { k.State++; folded.Add(1); return nil }
					}
					f := c.Start(service(spec))
					for range 20 {
						key := fmt.Sprint("k", n%5)
						c.Produce(keyed(key, strconv.Itoa(n)))
						before, _ := strconv.Atoi(want[key])
						want[key] = strconv.Itoa(before + 1)
						n++
					}
					c.Eventually("all events are folded", func() bool { return folded.Load() == 20 })
					require.NoError(t, f.Stop())
					require.Equal(t, want, c.State())
					require.EqualValues(t, n, c.Committed(0)+c.Committed(1))
				}
				if name == "every hour" {
					return
				}
				out := values(c.Read("out"))
				seen := make(map[string]bool)
				for _, v := range out {
					event, _, _ := strings.Cut(v, ":")
					seen[event] = true
				}
				require.Len(t, seen, n)
				require.Len(t, out, n, "each output once")
			})
		})
	}
}

// After an offset reset, replayed events are not folded again, even those of deleted keys.
func TestAReplayChangesNothing(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			if string(e.Value) == "delete" {
				k.Delete()
			}
			k.Emit(&kgo.Record{Topic: "out", Value: fmt.Appendf(nil, "%s%d", k.Key(), e.Offset)})
			return nil
		})
		f := c.Start(service(spec))
		c.Produce(events("a=1", "b=1", "a=2", "b=delete", "c=1")...)
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 5 })
		require.NoError(t, f.Stop())
		require.Equal(t, map[string]string{"a": "2", "c": "1"}, c.State())
		outputs := values(c.Read("out"))
		require.ElementsMatch(t, []string{"a0", "b1", "a2", "b3", "c4"}, outputs)

		c.Rewind()
		f = c.Start(service(spec))
		c.Produce(events("b=1")...)
		c.Eventually("the new event is committed", func() bool { return c.Committed(0) == 6 })
		require.NoError(t, f.Stop())
		require.Equal(t, map[string]string{"a": "2", "b": "1", "c": "1"}, c.State())
		require.Equal(t, append(outputs, "b5"), values(c.Read("out")))
	})
}

// An expired key stays deleted when its events are replayed. A new event starts from an empty state.
func TestAReplayDoesNotBringAnExpiredKeyBack(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			k.ExpireAt(time.Now().Add(time.Millisecond))
			if string(e.Value) == "stay" {
				k.ExpireAt(time.Time{})
			}
			return nil
		})
		f := c.Start(service(spec))
		c.Produce(events("a=1", "b=stay", "a=2")...)
		c.Eventually("the key has expired", func() bool { return c.Committed(0) == 3 && len(c.State()) == 1 })
		require.NoError(t, f.Stop())
		c.Rewind()
		f = c.Start(service(spec))
		c.Produce(events("a=stay")...)
		c.Eventually("the new event is committed", func() bool { return c.Committed(0) == 4 })
		require.NoError(t, f.Stop())
		require.Equal(t, map[string]string{"a": "1", "b": "1"}, c.State())
	})
}

// After an offset reset with Rebuild, all events are folded again, including those of deleted keys.
func TestARewindWithRebuildFoldsEventsAgain(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		f := c.Start(service(counter(func(k *flow.Key[int], _ *kgo.Record) error {
			if string(k.Key()) == "b" {
				k.Delete()
			}
			return nil
		})))
		c.Produce(events("a=1", "b=1", "a=2")...)
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 3 })
		require.NoError(t, f.Stop())
		c.Rewind()
		byTen := counter(func(k *flow.Key[int], _ *kgo.Record) error { k.State += 9; return nil })
		f = c.Start(service(byTen, persistence.OnMismatch(persistence.OffsetBehind, persistence.Rebuild)))
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 3 && c.State()["a"] == "20" })
		require.NoError(t, f.Stop())
		require.Equal(t, map[string]string{"a": "20", "b": "10"}, c.State())
	})
}

// Events that change nothing move the offset, without a snapshot.
func TestSkippedEventsMoveTheOffset(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		f := c.Start(service(counter(func(k *flow.Key[int], e *kgo.Record) error { k.Skip(); return nil })))
		c.Produce(events("a=1", "b=1", "a=2")...)
		c.Eventually("the offset moves", func() bool { return c.Committed(0) == 3 })
		require.NoError(t, f.Stop())
		require.Empty(t, c.Read(c.Snapshots()))
	})
}

func TestOnlyTheCommittedOffsetWaitsForTheSlowestKey(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		hold, started := make(chan struct{}), make(chan struct{})
		release := sync.OnceFunc(func() { close(hold) })
		defer release()
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			if string(e.Value) == "slow" {
				close(started)
				<-hold
			}
			return nil
		})
		spec.Workers = 64
		f := c.Start(service(spec))
		c.Produce(events("a=1", "slow=1")...)
		c.Eventually("both are committed", func() bool { return c.Committed(0) == 2 })
		c.Produce(events("slow=slow")...)
		<-started
		var quick []string
		for i := range 30 {
			quick = append(quick, fmt.Sprintf("q%d=1", i))
		}
		c.Produce(events(quick...)...)
		c.Eventually("other keys are persisted", func() bool { return len(c.State()) > 20 })
		require.EqualValues(t, 2, c.Committed(0))
		require.Equal(t, "1", c.State()["slow"])
		release()
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 33 })
		require.NoError(t, f.Stop())
		require.Len(t, c.State(), 32)
		require.Equal(t, "2", c.State()["slow"])
	})
}

// While a transaction is slow, the buffered outputs are bounded, even if all belong to one key.
func TestFoldsWaitForASlowTransaction(t *testing.T) {
	tier.Long(t)
	bubble(t, func(c *persistencetest.Cluster) {
		const events = 4000
		value, held := make([]byte, 64<<10), make(heldOutputs)
		release := sync.OnceFunc(func() { close(held) })
		defer release()
		var folded atomic.Int32
		c.Produce(slices.Repeat([]*kgo.Record{keyed("k", "")}, events)...)
		m := c.Start(service(counter(func(k *flow.Key[int], _ *kgo.Record) error {
			folded.Add(1)
			k.Emit(&kgo.Record{Topic: "out", Value: value})
			time.Sleep(time.Microsecond) // lets all other goroutines run
			return nil
		}), persistence.Kafka(kgo.WithHooks(held))))
		time.Sleep(10 * time.Second)
		require.Less(t, folded.Load(), int32(events/2))
		release()
		c.Settle(m)
		require.NoError(t, m.Stop())
		require.Equal(t, map[string]string{"k": strconv.Itoa(events)}, c.State())
	})
}

// A fold that fails is undone, whatever it did to its state in place.
func TestAFailedFoldIsUndone(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var tries atomic.Int32
		spec := flow.Spec[map[string]int]{
			Codec:  flow.JSON[map[string]int](1),
			Poison: flow.Retry(2, time.Millisecond, flow.DeadLetters("dead")),
			Fold: func(_ context.Context, k *flow.Key[map[string]int], e *kgo.Record) error {
				if k.State == nil {
					k.State = make(map[string]int)
				}
				k.State[string(e.Value)]++
				k.Emit(&kgo.Record{Topic: "out", Value: e.Value})
				switch string(e.Value) {
				case "bad":
					tries.Add(1)
					return errors.New("test failure")
				case "panic":
					panic("on purpose")
				case "flaky":
					if tries.Add(1) == 4 {
						return errors.New("the first time only")
					}
				}
				return nil
			},
		}
		f := c.Start(service(spec))
		c.Produce(events("a=1", "a=bad", "a=2", "a=panic", "b=bad2", "a=flaky")...)
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 6 })
		require.NoError(t, f.Stop())
		require.Equal(t, map[string]string{"a": `{"1":1,"2":1,"flaky":1}`, "b": `{"bad2":1}`}, c.State())
		require.ElementsMatch(t, []string{"1", "2", "bad2", "flaky"}, values(c.Read("out")))
		dead := c.Read("dead")
		require.Equal(t, []string{"bad", "panic"}, values(dead))
		headers := make(map[string]string)
		for _, h := range dead[0].Headers {
			headers[h.Key] = string(h.Value)
		}
		require.Equal(t, c.Input(), headers["kafka_dlt-original-topic"])
		require.Equal(t, "\x00\x00\x00\x00\x00\x00\x00\x01", headers["kafka_dlt-original-offset"])
		require.Equal(t, "\x00\x00\x00\x00", headers["kafka_dlt-original-partition"])
		require.Equal(t, "test failure", headers["kafka_dlt-exception-message"])
		require.Equal(t, "3", headers["flow.attempts"])
		require.Equal(t, "a", headers["flow.key"])
	})
}

// A replay does not write dead letters again, even for keys without a state or events without a key.
func TestDeadLettersAreWrittenOnce(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			if string(e.Value) == "bad" {
				return errors.New("test failure")
			}
			return nil
		})
		spec.Poison = flow.DeadLetters("dead")
		for range 2 {
			f := c.Start(service(spec))
			at := c.Committed(0)
			c.Produce(events("x=bad", "a=1", "=nokey", "y=bad")...)
			c.Eventually("all events are committed", func() bool { return c.Committed(0) == max(at, 0)+4 })
			require.NoError(t, f.Stop())
		}
		require.ElementsMatch(t, []string{"bad", "nokey", "bad", "bad", "nokey", "bad"}, values(c.Read("dead")))
		require.Equal(t, map[string]string{"a": "2"}, c.State())
	})
}

// By default a failed fold stops Run, and the next run folds its event again.
func TestAFailureStopsTheFlow(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			if string(e.Value) == "bad" {
				return errors.New("test failure")
			}
			return nil
		})
		f := c.Start(service(spec))
		c.Produce(events("a=1")...)
		c.Eventually("the first event is committed", func() bool { return c.Committed(0) == 1 })
		c.Produce(events("b=bad", "a=2")...)
		var failed *flow.FoldError
		require.ErrorAs(t, f.Wait(), &failed)
		require.EqualValues(t, 1, failed.Offset)
		require.Equal(t, "b", string(failed.Key))
		require.ErrorContains(t, failed, "test failure")
		require.EqualValues(t, 1, c.Committed(0), "the offset does not pass the failed event")

		f = c.Start(service(counter(nil)))
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 3 })
		require.NoError(t, f.Stop())
		require.Equal(t, map[string]string{"a": "2", "b": "1"}, c.State())
	})
}

// Timers are called once, also after a restart; expiry deletes the key.
func TestTimersSurviveARestart(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var mu sync.Mutex
		due := time.Now().Add(time.Hour)
		spec := flow.Spec[int]{
			Codec: flow.JSON[int](1),
			Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				k.State++
				mu.Lock()
				defer mu.Unlock()
				switch string(e.Value) {
				case "soon":
					k.SetTimer("wake", time.Now().Add(20*time.Millisecond))
				case "later":
					k.SetTimer("wake", due)
				case "cancel":
					k.CancelTimer("wake")
				case "expire":
					k.ExpireAt(time.Now().Add(20 * time.Millisecond))
				}
				return nil
			},
			Timer: func(_ context.Context, k *flow.Key[int], name string) error {
				k.State += 100
				k.Emit(&kgo.Record{Topic: "out", Value: []byte(name + " " + string(k.Key()))})
				require.Empty(t, k.EventID())
				return nil
			},
		}
		f := c.Start(service(spec))
		c.Produce(events("a=soon", "b=later", "c=later", "c=cancel", "d=expire", "e=1")...)
		c.Eventually("a's timer is committed, and d is gone", func() bool {
			return maps.Equal(map[string]string{"a": "101", "b": "1", "c": "2", "e": "1"}, c.State())
		})
		require.NoError(t, f.Stop())
		due = time.Now().Add(-time.Second)
		// The due time in b's snapshot is an hour away, so set the timer again.
		f = c.Start(service(spec))
		c.Produce(events("b=later")...)
		c.Eventually("b's timer is committed", func() bool { return c.State()["b"] == "102" })
		require.NoError(t, f.Stop())
		f = c.Start(service(spec))
		c.Produce(events("e=1")...)
		c.Eventually("the next event is committed", func() bool { return c.Committed(0) == 8 })
		require.NoError(t, f.Stop())
		require.Equal(t, []string{"wake a", "wake b"}, values(c.Read("out")), "each once")
		require.Equal(t, map[string]string{"a": "101", "b": "102", "c": "2", "e": "2"}, c.State())
	})
}

// A timer that became due while no member was running fires after the recovery.
func TestATimerThatIsOverdueIsCalledAfterRecovery(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var called []string
		spec := flow.Spec[int]{Codec: flow.JSON[int](1),
			Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error {
				k.State = 1
				k.SetTimer("a&b=c", time.Now().Add(time.Minute))
				return nil
			},
			Timer: func(_ context.Context, k *flow.Key[int], name string) error {
				called = append(called, name)
				k.State = 2
				return nil
			}}
		c.Produce(keyed("k", ""))
		m := c.Start(service(spec))
		c.Settle(m)
		require.NoError(t, m.Stop())
		time.Sleep(time.Hour)
		require.Empty(t, called)
		m = c.Start(service(spec))
		c.Eventually("the timer's effect is committed", func() bool { return c.State()["k"] == "2" })
		require.NoError(t, m.Stop())
		require.Equal(t, []string{"a&b=c"}, called)
	})
}

// Older versions are upgraded and written back with the next event; a newer one
// is refused, and nothing is changed.
func TestVersions(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		v1 := flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error { k.State++; return nil }}
		f := c.Start(service(v1))
		c.Produce(events("a=1", "b=1")...)
		c.Eventually("the events are committed", func() bool { return c.Committed(0) == 2 })
		require.NoError(t, f.Stop())

		type state struct{ Count, Twice int }
		v3 := flow.Spec[state]{
			Codec: flow.JSON[state](3,
				func(old []byte) ([]byte, error) { return fmt.Appendf(nil, `{"Count":%s}`, old), nil },
				func(old []byte) ([]byte, error) { return append(slices.Clone(old[:len(old)-1]), `,"Twice":2}`...), nil },
			),
			Fold: func(_ context.Context, k *flow.Key[state], _ *kgo.Record) error { k.State.Count++; return nil },
		}
		g := c.Start(service(v3))
		c.Produce(events("a=2")...)
		c.Eventually("the events are committed", func() bool { return c.Committed(0) == 3 })
		require.NoError(t, g.Stop())
		require.Equal(t, map[string]string{"a": `{"Count":2,"Twice":2}`, "b": "1"}, c.State())

		before := len(c.Read(c.Snapshots()))
		refused := func(run func(context.Context, *persistence.Module) error, why error, text string) {
			var module atomic.Pointer[persistence.Module]
			r := c.Start(runOnModule(func(ctx context.Context, m *persistence.Module) error {
				module.Store(m)
				return run(ctx, m)
			}))
			c.Eventually("the partition is refused", func() bool {
				m := module.Load()
				return m != nil && len(m.Health().Partitions) == 1 && m.Health().Partitions[0].Stage == persistence.StageRefused
			})
			err := module.Load().Health().Ready()
			require.ErrorIs(t, err, why)
			require.ErrorContains(t, err, text)
			require.NoError(t, r.Stop())
		}
		older, err := flow.New(v1)
		require.NoError(t, err)
		refused(older.Run, flow.ErrNewerSnapshot, `found "json/3", but this program writes "json/1"`)
		require.Len(t, c.Read(c.Snapshots()), before)
		other, err := flow.New(flow.Spec[[]byte]{Codec: flow.Bytes(), Fold: func(context.Context, *flow.Key[[]byte], *kgo.Record) error { return nil }})
		require.NoError(t, err)
		refused(other.Run, flow.ErrOtherCodec, `this program writes "bytes/1"`)
	})
}

func TestAllInvalidFieldsOfASpecAreReported(t *testing.T) {
	_, err := flow.New(flow.Spec[int]{Persist: flow.Every(1), Workers: -1, MaxInFlight: -2, Poison: flow.Retry(-1, 0, flow.Stop())})
	for _, s := range []string{"Codec: required", "Fold: required", "Every(1ns): must be at least 1ms", "Workers -1", "MaxInFlight -2", "Retry(-1, 0s)"} {
		require.ErrorContains(t, err, s)
	}
	_, err = flow.New(flow.Spec[int]{Codec: flow.JSON[int](3, func(b []byte) ([]byte, error) { return b, nil }), Persist: flow.Every(-time.Second),
		Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { return nil }})
	require.ErrorContains(t, err, "1 upgrades for version 3: pass 2")
	require.ErrorContains(t, err, "Every(-1s)")
}

// EventID returns the same values each time that an event is folded.
func TestEventIDsAreStable(t *testing.T) {
	bubble(t, func(c *persistencetest.Cluster) {
		var mu sync.Mutex
		var ids []string
		spec := counter(func(k *flow.Key[int], e *kgo.Record) error {
			mu.Lock()
			defer mu.Unlock()
			ids = append(ids, k.EventID(), k.EventID())
			if len(ids) == 4 {
				return errors.New("once more")
			}
			return nil
		})
		spec.Poison = flow.Retry(1, 0, flow.Stop())
		f := c.Start(service(spec))
		c.Produce(events("a=1", "a=2")...)
		c.Eventually("all events are committed", func() bool { return c.Committed(0) == 2 })
		require.NoError(t, f.Stop())
		require.Equal(t, []string{c.Input() + "/0/0/0", c.Input() + "/0/0/1", c.Input() + "/0/1/0", c.Input() + "/0/1/1", c.Input() + "/0/1/0", c.Input() + "/0/1/1"}, ids)
	})
}
