package scheduler

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/keystate"
)

// A released partition abandons its queued events.
func TestOffsetDoesNotPassAbandonedEvents(t *testing.T) {
	c := folding(t, func(k *call.Key, _ *kgo.Record) error {
		*k.State.(*counts) = counts{"n": 1}
		return nil
	})
	all := tasks("a", "b", "c", "d")
	c.offer(all[:2], 0, 1)
	c.work()
	c.Release(time.Now())
	c.offer(all[2:], 0, 3)
	c.work()
	tx := c.collect()
	require.Len(t, tx.writes, 2)
	require.EqualValues(t, 2, tx.firstUncollected.Offset)
	require.True(t, tx.Final, "the release does not wait for abandoned events")
	c.commit(tx)
	require.Empty(t, c.collect().writes, "a change is collected once")
}

// The timer's change is first pending, and then taken as a deferred write. Neither has an event of its own.
func TestTheOffsetStaysBeforeASkipUntilTheTimerThatItSawCommits(t *testing.T) {
	for name, isDeferred := range map[string]bool{"pending": false, "deferred": true} {
		t.Run(name, func(t *testing.T) {
			timers := 0
			c := newFixture(t, call.Spec{
				Persist: call.Every(time.Minute),
				Fold: func(_ context.Context, k *call.Key, e *kgo.Record) error {
					if e.Offset > 0 {
						k.Skip()
						return nil
					}
					k.SetTimer("first", time.UnixMilli(1))
					k.SetTimer("second", time.UnixMilli(2))
					return nil
				},
				Timer: func(context.Context, *call.Key, string) error {
					timers++
					return nil
				},
			})
			events := tasks("a", "a")
			c.offer(events[:1], 0, 0)
			c.finish(c.begin())
			c.commit(c.collect())

			c.finish(c.begin())
			second := c.begin()
			if isDeferred {
				c.commit(c.collect())
			}
			c.finish(second)
			require.Equal(t, 2, timers)

			c.offer(events[1:], 0, 1)
			c.work()
			tx, err := c.CollectOffset()
			require.NoError(t, err)
			require.EqualValues(t, 0, tx.Through.Offset)
			c.commit(tx)

			tx = c.collect()
			require.Len(t, tx.writes, 1)
			require.EqualValues(t, 1, tx.Through.Offset)
		})
	}
}

// During a fold the state may be partly modified, so the key and its earlier events wait for the next transaction.
func TestBusyKeyIsCollectedLater(t *testing.T) {
	c := folding(t, func(k *call.Key, _ *kgo.Record) error {
		if *k.State.(*counts) == nil {
			*k.State.(*counts) = make(counts)
		}
		(*k.State.(*counts))["n"]++
		return nil
	})
	c.offer(tasks("a", "b", "a", "c"), 0, 3)
	c.finish(c.begin())
	c.finish(c.begin())
	busy := c.begin()
	tx := c.collect()
	require.Len(t, tx.writes, 1)
	require.Equal(t, "b", string(tx.writes[0].snapshot.Key))
	require.EqualValues(t, 0, tx.firstUncollected.Offset)
	require.True(t, c.Status().HasChanges())
	c.commit(tx)
	c.finish(busy)
	c.work()
	tx = c.collect()
	require.Len(t, tx.writes, 2)
	require.JSONEq(t, `{"n":2}`, string(tx.writes[0].snapshot.Value))
	require.EqualValues(t, 2, tx.writes[0].snapshot.SourceOffset)
	require.Equal(t, keystate.NoPosition, tx.firstUncollected)
	require.False(t, c.Status().HasChanges())
}

// This also holds if a skipped event follows the deletion.
func TestDeletedKeyIsDroppedOnceItsEventsAreCommitted(t *testing.T) {
	c := folding(t, func(k *call.Key, e *kgo.Record) error {
		switch e.Offset {
		case 0:
			*k.State.(*counts) = make(counts)
		case 1:
			k.Delete()
		default:
			k.Skip()
		}
		return nil
	})
	all := tasks("a", "a", "a")
	c.offer(all[:2], 0, 1)
	c.work()
	tx := c.collect()
	c.offer(all[2:], 0, 2)
	c.work()
	c.commit(tx)
	require.Equal(t, 1, c.Store.Len(), "its last event may be replayed")
	c.offer(nil, 0, 9)
	c.commit(c.collect())
	require.Zero(t, c.Store.Len())
}

func TestKeyIsInTheTimerIndexOnce(t *testing.T) {
	at := time.Now().Add(time.Hour).Truncate(time.Millisecond)
	c := folding(t, func(k *call.Key, e *kgo.Record) error {
		k.ExpireAt(at.Add(-time.Duration(e.Offset) * time.Second))
		k.SetTimer("later", at.Add(time.Duration(e.Offset)*time.Second))
		return nil
	})
	for range 20 {
		c.offer(tasks("a", "b", "a", "a", "b"), 0, 4)
		for _, e := range c.Store.All() {
			e.SourceOffset = -1
		}
		c.work()
	}
	require.Equal(t, 2, c.Store.Timers.Len())
	key, first := c.Store.Timers.Peek()
	require.Equal(t, at.Add(-4*time.Second).UnixMilli(), first.At, "the earliest first")
	require.Len(t, c.Store.Get(key).Timers(), 2)
}

func TestRepeatingTimerFiresAtMostOncePerMillisecond(t *testing.T) {
	calls := 0
	c := newFixture(t, call.Spec{Time: timing.Flow(timing.WatermarkClock, false, 0, 0),
		Fold: func(_ context.Context, k *call.Key, _ *kgo.Record) error {
			k.SetTimer("t", k.Now())
			return nil
		},
		Timer: func(_ context.Context, k *call.Key, _ string) error {
			calls++
			if calls > 100 {
				return errors.New("no progress")
			}
			k.SetTimer("t", k.Now().Add(500*time.Microsecond))
			return nil
		}})
	c.offer(tasks("a"), 10, 0)
	c.work()
	require.Equal(t, 10, calls)
}

// The fold modifies the state in place before it fails.
func TestQueryDoesNotSeeTheChangesOfAFailedFold(t *testing.T) {
	c := folding(t, func(k *call.Key, e *kgo.Record) error {
		if e.Offset == 0 {
			*k.State.(*counts) = counts{"n": 1}
			return nil
		}
		(*k.State.(*counts))["n"]++
		return errors.New("fold failed")
	})
	all := tasks("a", "a")
	c.offer(all[:1], 0, 0)
	c.work()
	c.commit(c.collect())
	c.offer(all[1:], 0, 1)
	busy := c.begin()
	var result QueryResult
	c.Queries.Submit(&Query{Key: "a", Reply: func(r QueryResult) { result = r }})
	require.ErrorContains(t, c.Finish(busy), "fold failed")
	require.ErrorIs(t, result.Err, ErrElsewhere)
	_, err := c.CollectAll(false)
	require.ErrorContains(t, err, "fold failed", "the state is not written")
	_, err = c.CollectOffset()
	require.ErrorContains(t, err, "fold failed", "the offset passes no more events")
}

func TestTheTaskOfAStuckCallIsNotReused(t *testing.T) {
	c := folding(t, func(*call.Key, *kgo.Record) error { return nil })
	var recycled []call.Task
	c.inbox.recycle = func(batch []call.Task) { recycled = batch }
	all := tasks("stuck", "other")
	c.offer(all, 0, 1)
	stuck := c.begin()
	c.GiveUpOn(stuck)
	c.work()
	require.Equal(t, make([]call.Task, 2), recycled)
	require.Equal(t, all[0], *stuck.Task)
}
