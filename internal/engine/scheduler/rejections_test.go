package scheduler

import (
	"context"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
)

// Backpressure depends on the number of unfinished events.
func TestReplayedEventIsCountedOnce(t *testing.T) {
	c := newFixture(t, call.Spec{Poison: failure.DeadLetters("dead"),
		Fold: func(_ context.Context, k *call.Key, _ *kgo.Record) error {
			k.Emit(&kgo.Record{Topic: "out"})
			return nil
		}})
	all := tasks("a", "a")
	c.offer(all[:1], 0, 0)
	c.work()
	tx := c.collect()
	require.Len(t, tx.writes, 1)
	c.offer(all[1:], 0, 1)
	busy := c.begin()
	c.reject(tx, invalidOutput(0))
	c.finish(busy)
	c.work()
	unfinished, _ := c.Status().Unfinished()
	require.Zero(t, unfinished)
	tx = c.collect()
	require.Len(t, tx.writes, 1)
	require.Len(t, tx.writes[0].change.outputs, 2, "the dead letter of the first, and the output of the second")
}

// Rejecting a timer's output rolls back the key's later events, which must be folded again first.
func TestOffsetDoesNotPassEventsAfterARejectedTimer(t *testing.T) {
	for name, skipped := range map[string]bool{"an effect": false, "none": true} {
		t.Run(name, func(t *testing.T) {
			c := newFixture(t, call.Spec{Time: timing.Flow(timing.WatermarkClock, false, 0, 0), TimerPoison: failure.DeadLetters("dead"),
				Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
					if e.Offset == 0 {
						*k.State.(*counts) = make(counts)
						k.SetTimer("t", time.UnixMilli(5))
					}
					if (*k.State.(*counts))["closed"] > 0 && skipped {
						k.Skip()
					}
					(*k.State.(*counts))["folded"]++
					return nil
				},
				Timer: func(_ context.Context, k *call.Key, _ string) error {
					(*k.State.(*counts))["closed"]++
					k.Emit(&kgo.Record{Topic: "out"})
					return nil
				}})
			all := tasks("a", "a", "a")
			all[1].StreamTime, all[2].StreamTime = 5, 5
			c.offer(all[:1], 0, 0)
			c.work()
			c.commit(c.collect())
			c.offer(nil, 5, 0)
			c.work()
			if skipped {
				c.offer(all[1:2], 5, 1)
				c.work()
				all = all[1:]
			}
			tx := c.collect()
			require.Equal(t, keystate.NoPosition, tx.firstUncollected)
			c.offer(all[1:], 5, 2)
			busy := c.begin()
			c.reject(tx, invalidOutput(0))
			require.EqualValues(t, 0, tx.Through.Offset)
			tx, err := c.CollectOffset()
			require.NoError(t, err)
			require.EqualValues(t, 0, tx.Through.Offset)
			c.commit(tx)
			c.finish(busy)
			c.work()
			tx = c.collect()
			require.JSONEq(t, `{"folded":3}`, string(tx.writes[0].snapshot.Value))
			require.Len(t, tx.writes[0].change.outputs, 1)
			require.Equal(t, "dead", tx.writes[0].change.outputs[0].Topic)
		})
	}
}

func TestRejectedTimerFiresAgainAfterAnEventMovedIt(t *testing.T) {
	for name, f := range map[string]persistence.RefusedRecord{
		"an output": largeOutput(0),
		"the state": largeSnapshot(5100, 5000),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				size := 5000
				c := newFixture(t, call.Spec{TimerPoison: failure.DeadLetters("dead"),
					Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
						k.SetTimer("t", time.Now().Add(time.Duration(e.Offset)*time.Hour))
						return nil
					},
					Timer: func(_ context.Context, k *call.Key, _ string) error {
						*k.State.(*counts) = counts{strings.Repeat("x", size): 1}
						k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, size)})
						return nil
					}})
				all := tasks("a", "a")
				c.offer(all[:1], 0, 0)
				c.work()
				tx := c.collect()
				c.offer(all[1:], 0, 1)
				c.work()
				c.lastWasTimer = true // as after a timer of another key
				c.reject(tx, f)
				c.work()
				size = 10
				time.Sleep(time.Hour)
				c.work()
				tx = c.collect()
				require.Len(t, tx.writes[0].change.outputs, 1)
				require.Equal(t, "out", tx.writes[0].change.outputs[0].Topic)
			})
		})
	}
}

// The event may have been skipped because of the timer's effect. If that is rejected, the event is folded again.
func TestASkippedEventWaitsForTheTimerBeforeIt(t *testing.T) {
	c := newFixture(t, call.Spec{Time: timing.Flow(timing.WatermarkClock, false, 0, 0), TimerPoison: failure.DeadLetters("dead"),
		Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
			switch e.Offset {
			case 0:
				*k.State.(*counts) = make(counts)
				k.SetTimer("t", time.UnixMilli(5))
			case 1:
				k.Skip()
			}
			return nil
		},
		Timer: func(_ context.Context, k *call.Key, _ string) error {
			(*k.State.(*counts))["closed"]++
			k.Emit(&kgo.Record{Topic: "out"})
			return nil
		}})
	all := tasks("a", "a", "a")
	c.offer(all[:1], 0, 0)
	c.work()
	c.commit(c.collect())
	c.offer(nil, 5, 0)
	c.work()
	c.offer(all[1:2], 5, 1)
	c.work()
	c.offer(all[2:], 5, 2)
	c.begin()
	require.EqualValues(t, 0, c.collect().Through.Offset)
}

// The key is isolated because the rejection does not tell which call made its state too large.
func TestTimersOfAnIsolatedKeyAreCommittedSeparately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFixture(t, call.Spec{Poison: failure.DeadLetters("dead"), TimerPoison: failure.DeadLetters("dead"),
			Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
				if e.Offset == 0 {
					*k.State.(*counts) = make(counts)
					k.SetTimer("t", time.Now().Add(time.Second))
				} else {
					(*k.State.(*counts))[strings.Repeat("x", 5000)] = 1
				}
				return nil
			},
			Timer: func(_ context.Context, k *call.Key, _ string) error { (*k.State.(*counts))["timer"]++; return nil }})
		all := tasks("a", "a")
		c.offer(all[:1], 0, 0)
		c.work()
		c.commit(c.collect())
		c.offer(all[1:], 0, 1)
		c.work()
		time.Sleep(time.Second)
		c.work()
		var written []string
		for range 10 {
			tx := c.collect()
			if len(tx.writes) == 0 {
				break
			}
			if value := string(tx.writes[0].snapshot.Value); len(value) > 5000 {
				c.reject(tx, largeSnapshot(6000, 0))
			} else {
				written = append(written, value)
				c.commit(tx)
			}
			c.work()
		}
		require.False(t, c.Status().HasChanges(), "no progress")
		require.Equal(t, `{"timer":1}`, written[len(written)-1])
	})
}

// This applies to event time.
func TestLaterEventsDoNotOvertakeTheTimerOfAnIsolatedKey(t *testing.T) {
	var order []string
	c := newFixture(t, call.Spec{Time: timing.Flow(timing.WatermarkClock, false, 0, 0), Poison: failure.DeadLetters("dead"), TimerPoison: failure.DeadLetters("dead"),
		Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
			order = append(order, strconv.FormatInt(e.Offset, 10))
			switch e.Offset {
			case 0:
				*k.State.(*counts) = make(counts)
				k.SetTimer("t", time.UnixMilli(5))
			case 1:
				(*k.State.(*counts))[strings.Repeat("x", 5000)] = 1
			}
			return nil
		},
		Timer: func(context.Context, *call.Key, string) error { order = append(order, "t"); return nil }})
	all := tasks("a", "a", "b")
	all[1].StreamTime, all[2].StreamTime = 1, 10
	c.offer(all[:1], 0, 0)
	c.work()
	c.commit(c.collect())
	c.offer(all[1:2], 5, 1)
	c.work()
	c.reject(c.collect(), largeSnapshot(6000, 0))
	c.offer(all[2:], 10, 2)
	for range 5 {
		c.work()
		c.commit(c.collect())
	}
	require.Equal(t, []string{"0", "1", "t", "1", "t", "2"}, order)
}

func TestKeyThatIsBusyAtEveryRejectionIsIsolated(t *testing.T) {
	c := newFixture(t, call.Spec{Poison: failure.DeadLetters("dead"), Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
		if *k.State.(*counts) == nil {
			*k.State.(*counts) = make(counts)
		}
		(*k.State.(*counts))["n"]++
		if e.Offset == 0 {
			(*k.State.(*counts))[strings.Repeat("x", 5000)] = 1
		}
		return nil
	}})
	refused := 0
	commit := func() { // as the driver does
		tx := c.collect()
		for _, p := range tx.writes {
			if len(p.snapshot.Value) > 5000 {
				refused++
				require.Less(t, refused, 10, "no progress")
				c.reject(tx, largeSnapshot(6000, 0))
				return
			}
		}
		c.commit(tx)
	}
	c.offer(tasks("a", "a", "a"), 0, 2)
	for c.inbox.queued > 0 || c.Status().HasChanges() {
		for busy := c.next(); busy != nil; busy = c.next() {
			commit()
			c.finish(busy)
		}
		commit()
	}
	require.NotZero(t, refused)
}

func TestRejectedTimerIsNotCalledAgainAfterOtherEvents(t *testing.T) {
	calls := 0
	c := newFixture(t, call.Spec{TimerPoison: failure.DeadLetters("dead"),
		Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
			*k.State.(*counts) = counts{"n": int(e.Offset)}
			if e.Offset == 0 {
				k.SetTimer("t", time.UnixMilli(1))
			}
			return nil
		},
		Timer: func(_ context.Context, k *call.Key, _ string) error {
			calls++
			k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 5000)})
			return nil
		}})
	all := tasks("a", "a", "a", "a", "a", "a")
	c.offer(all[:1], 0, 0)
	c.work()
	for i := 1; i < len(all); i++ {
		tx := c.collect()
		c.offer(all[i:i+1], 0, int64(i)) // while the partition waits for a slot
		if ch := tx.writes[0].change; len(ch.outputs) > 0 && ch.outputs[0].Topic == "out" {
			c.reject(tx, largeOutput(0))
		} else {
			c.commit(tx)
		}
		c.work()
	}
	require.Equal(t, 1, calls)
}

func TestRejectedTimerIsRecognizedWhenAReplayedEventSetsItAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		calls := 0
		c := newFixture(t, call.Spec{TimerPoison: failure.DeadLetters("dead"),
			Fold: func(_ context.Context, k *call.Key, _ *kgo.Record) error {
				*k.State.(*counts) = make(counts)
				k.Emit(&kgo.Record{Topic: "out"})
				k.SetTimer("t", time.Now())
				return nil
			},
			Timer: func(_ context.Context, k *call.Key, _ string) error {
				calls++
				k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 5000)})
				return nil
			}})
		c.offer(tasks("a"), 0, 0)
		c.work()
		tx := c.collect()
		time.Sleep(time.Second)
		c.reject(tx, largeOutput(1))
		c.work()
		require.Equal(t, 1, calls)
		tx = c.collect()
		require.Len(t, tx.writes[0].change.outputs, 2)
		require.Equal(t, "dead", tx.writes[0].change.outputs[1].Topic)
	})
}

// commitAll commits as the driver does, but rejects outputs of 5,000 bytes. It returns the topics of the other outputs.
func commitAll(t *testing.T, c fixture) (topics []string) {
	for range 30 {
		c.work()
		tx := c.collect()
		if len(tx.writes) == 0 {
			return topics
		}
		ch := tx.writes[0].change
		var rejected []persistence.RefusedRecord
		for i, o := range ch.outputs {
			if len(o.Value) >= 5000 {
				rejected = append(rejected, largeOutput(i))
			}
		}
		if len(rejected) > 0 {
			c.reject(tx, rejected...)
			continue
		}
		for _, o := range ch.outputs {
			topics = append(topics, o.Topic)
		}
		c.commit(tx)
	}
	t.Fatal("no progress")
	return nil
}

func TestTwoCallsOfATimerCanBeRejected(t *testing.T) {
	c := newFixture(t, call.Spec{Time: timing.Flow(timing.WatermarkClock, false, 0, 0), TimerPoison: failure.DeadLetters("dead"),
		Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
			*k.State.(*counts) = make(counts)
			k.SetTimer("t", time.UnixMilli(10*e.Offset+5))
			return nil
		},
		Timer: func(_ context.Context, k *call.Key, _ string) error {
			k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 5000)})
			return nil
		}})
	all := tasks("a", "a")
	all[1].StreamTime = 10
	c.offer(all, 20, 1)
	require.Equal(t, []string{"dead", "dead"}, commitAll(t, c))
	require.Empty(t, c.rejections.calls)
}

func TestOnlyTheRejectedCallOfARepeatingTimerFails(t *testing.T) {
	c := newFixture(t, call.Spec{Time: timing.Flow(timing.WatermarkClock, false, 0, 0), TimerPoison: failure.DeadLetters("dead"),
		Fold: func(_ context.Context, k *call.Key, _ *kgo.Record) error {
			*k.State.(*counts) = make(counts)
			k.SetTimer("t", time.UnixMilli(5))
			return nil
		},
		Timer: func(_ context.Context, k *call.Key, _ string) error {
			size := 10
			(*k.State.(*counts))["n"]++
			if (*k.State.(*counts))["n"] == 3 {
				size = 5000
			}
			if (*k.State.(*counts))["n"] < 5 {
				k.SetTimer("t", k.Now().Add(10*time.Millisecond))
			}
			k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, size)})
			return nil
		}})
	c.offer(tasks("a"), 100, 0)
	require.Equal(t, []string{"out", "out", "dead"}, commitAll(t, c))
}

func TestStuckFoldOfAnIsolatedKeyDoesNotBlockOtherKeys(t *testing.T) {
	c := newFixture(t, call.Spec{Poison: failure.DeadLetters("dead"), Fold: func(_ context.Context, k *call.Key, _ *kgo.Record) error {
		k.Emit(&kgo.Record{Topic: "out"})
		return nil
	}})
	all := tasks("a", "a", "a", "a", "b")
	c.offer(all[:4], 0, 3)
	c.work()
	c.reject(c.collect(), invalidOutput(0))
	c.finish(c.begin())
	c.finish(c.begin())
	tx := c.collect()
	c.GiveUpOn(c.begin())
	c.reject(tx, largeSnapshot(6000, 0))
	require.True(t, c.rejections.isIsolated("a"))
	c.offer(all[4:], 0, 4)
	require.Equal(t, "b", c.begin().Key)
}

// No snapshot can be written for the key, so nothing of it may stay in memory.
func TestUnwritableKeyIsDroppedAfterAStuckFold(t *testing.T) {
	c := newFixture(t, call.Spec{Poison: failure.DeadLetters("dead"), Fold: func(_ context.Context, k *call.Key, _ *kgo.Record) error {
		*k.State.(*counts) = counts{"n": 1}
		return nil
	}})
	key := strings.Repeat("k", 5000)
	c.offer(tasks(key, key), 0, 1)
	for range 2 { // the snapshot is rejected, and then the tombstone
		c.work()
		c.reject(c.collect(), largeSnapshot(6000, 5500))
	}
	busy := c.begin()
	c.GiveUpOn(busy)
	c.finish(busy)
	c.work()
	require.Len(t, c.buffer.standaloneDeadLetters, 2)
	require.Zero(t, c.Store.Len())
}

// A tick's transaction fails as a whole, so changes that could be rejected must be committed before it.
func TestCollectReportsUndoableChangesThatRemainBeforeATick(t *testing.T) {
	c := newFixture(t, call.Spec{Poison: failure.DeadLetters("dead"), Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
		if e.Offset == 2 {
			k.Emit(&kgo.Record{Topic: "out"})
		}
		return nil
	}})
	all := tasks("a", "a", "a")
	c.offer(all[:1], 0, 0)
	c.work()
	c.offer(all[1:2], 0, 1)
	busy := c.begin()
	c.commit(c.collect())
	c.finish(busy)
	c.work()
	c.offer(all[2:], 0, 2)
	c.work()
	c.PauseForTick().Begin()
	tx, err := c.CollectAll(true)
	require.NoError(t, err)
	require.Len(t, tx.writes, 1)
	require.True(t, tx.HasMore)
}

// A timer succeeds, sets itself again and then fails. A later event of the key is rejected, so both calls are replayed.
func TestReplayDoesNotGiveATimersFailureToItsEarlierCall(t *testing.T) {
	c := newFixture(t, call.Spec{Time: timing.Flow(timing.WatermarkClock, false, 0, 0), Poison: failure.DeadLetters("dead"), TimerPoison: failure.DeadLetters("dead"),
		Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
			if e.Offset == 0 {
				*k.State.(*counts) = make(counts)
				k.SetTimer("t", time.UnixMilli(5))
			} else {
				k.Emit(&kgo.Record{Topic: "rejected"})
			}
			return nil
		},
		Timer: func(_ context.Context, k *call.Key, _ string) error {
			(*k.State.(*counts))["calls"]++
			if (*k.State.(*counts))["calls"] > 1 {
				return strconv.ErrRange
			}
			k.Emit(&kgo.Record{Topic: "out"})
			k.SetTimer("t", time.UnixMilli(6))
			return nil
		}})
	collect := func() (tx *Transaction, topics []string) {
		c.work()
		tx = c.collect()
		for _, r := range tx.writes[0].change.outputs {
			topics = append(topics, r.Topic)
		}
		return tx, topics
	}
	all := tasks("a", "a")
	all[1].StreamTime, all[1].Position.StreamTime = 10, 10
	c.offer(all[:1], 10, 0)
	c.work()
	c.offer(all[1:], 10, 1)
	tx, topics := collect()
	require.Equal(t, []string{"out", "dead", "rejected"}, topics)
	c.reject(tx, invalidOutput(2))
	_, topics = collect()
	require.Equal(t, []string{"out", "dead", "dead"}, topics)
}
