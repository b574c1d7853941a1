package engine

import (
	"context"
	"errors"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/codecs"
	"github.com/kafkafence/persistence/flow/internal/owned"
)

type counts = map[string]int

// completeSpec adds a codec, and the functions that package flow supplies.
func completeSpec(spec Spec) Spec {
	spec.Codec, spec.AsError = codecs.Erase(codecs.JSON[counts](1)), failureCause
	spec.NewKey = func(a *Attempt) *Key {
		a.State = new(counts)
		return new(Key)
	}
	return spec
}

func failureCause(f *Failure) error { return f.Err }

func newWorker(fold func(*Key, *kgo.Record) error) *worker {
	return workerOf(Spec{Fold: func(_ context.Context, k *Key, e *kgo.Record) error { return fold(k, e) }})
}

func workerOf(spec Spec) *worker {
	spec.Workers = 1
	f, err := New(completeSpec(spec))
	if err != nil {
		panic(err)
	}
	return f.newWorker(newSequencer([]persistence.Input{{Topic: "in"}}), 0, make(chan struct{}), new(atomic.Bool), make(chan struct{}, 1), func(err error) { panic(err) })
}

func tasks(keys ...string) (all []task) {
	for i, k := range keys {
		e := &kgo.Record{Topic: "in", Key: []byte(k), Offset: int64(i)}
		all = append(all, task{event: e, position: position{offset: e.Offset, epoch: e.LeaderEpoch}, source: inputOffset{offset: e.Offset}, key: e.Key})
	}
	return all
}

func events(keys ...string) (all []*kgo.Record) {
	for _, t := range tasks(keys...) {
		all = append(all, t.event)
	}
	return all
}

// work runs steps until the worker is idle.
func work(t *testing.T, w *worker) {
	for w.idleTime() == 0 {
		_, err := w.burst(context.Background(), 0) // one step, because the time limit is 0
		require.NoError(t, err)
	}
}

// workInBackground calls work on another goroutine, and closes done when it returns.
func workInBackground(t *testing.T, w *worker) (done chan struct{}) {
	done = make(chan struct{})
	go func() {
		defer close(done)
		work(t, w)
	}()
	return done
}

// A draining worker abandons its queued events.
func TestOffsetDoesNotPassAbandonedEvents(t *testing.T) {
	w := newWorker(func(k *Key, _ *kgo.Record) error {
		*k.State.(*counts) = counts{"n": 1}
		return nil
	})
	all := tasks("a", "b", "c", "d")
	w.enqueue(all[:2], 0, 3)
	work(t, w)
	require.EqualValues(t, 2, w.inbox.done.Load())
	w.draining.Store(true)
	w.enqueue(all[2:], 0, 3)
	work(t, w)
	require.EqualValues(t, 4, w.inbox.done.Load(), "abandoned events count as finished")
	s := w.collect(selectAll)
	require.Len(t, s.writes, 2)
	require.EqualValues(t, 2, s.firstUncollected.offset)
	require.Empty(t, w.collect(selectAll).writes, "a change is collected once")
}

// During a fold the state may be partly modified, so the key and its earlier events wait for the next transaction.
func TestBusyKeyIsCollectedLater(t *testing.T) {
	half, proceed := make(chan struct{}), make(chan struct{})
	w := newWorker(func(k *Key, e *kgo.Record) error {
		if *k.State.(*counts) == nil {
			*k.State.(*counts) = make(counts)
		}
		(*k.State.(*counts))["half"]++
		if e.Offset == 2 {
			half <- struct{}{}
			<-proceed
		}
		(*k.State.(*counts))["whole"]++
		return nil
	})
	w.enqueue(tasks("a", "b", "a", "c"), 0, 3)
	done := workInBackground(t, w)
	<-half
	s := w.collect(selectAll)
	require.Len(t, s.writes, 1)
	require.Equal(t, "b", string(s.writes[0].snapshot.Key))
	require.EqualValues(t, 0, s.firstUncollected.offset)
	require.True(t, w.hasChanges())
	close(proceed)
	<-done
	s = w.collect(selectAll)
	require.Len(t, s.writes, 2)
	require.JSONEq(t, `{"half":2,"whole":2}`, string(s.writes[0].snapshot.Value))
	require.EqualValues(t, 2, s.writes[0].snapshot.SourceOffset)
	require.Equal(t, noPosition, s.firstUncollected)
	require.False(t, w.hasChanges())
}

// The fold of a busy key may never return, so its buffered outputs must not throttle the other keys.
func TestOutputsOfABusyKeyDoNotCountForBackpressure(t *testing.T) {
	begun, proceed := make(chan struct{}), make(chan struct{})
	w := newWorker(func(k *Key, e *kgo.Record) error {
		if e.Offset == 0 {
			k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 1000)})
			return nil
		}
		close(begun)
		<-proceed
		return nil
	})
	w.enqueue(tasks("a", "a"), 0, 1)
	done := workInBackground(t, w)
	<-begun
	require.Greater(t, w.buffer.bufferedBytes.Load(), int64(1000))
	require.Empty(t, w.collect(selectAll).writes)
	require.Zero(t, w.buffer.bufferedBytes.Load())
	close(proceed)
	<-done
	w.onCommitted(w.collect(selectAll).writes, 2, []int64{2})
	require.Zero(t, w.buffer.bufferedBytes.Load())
}

func TestCommittedSecondaryOffsetsArePruned(t *testing.T) {
	w := newWorker(nil)
	w.sequencer = newSequencer([]persistence.Input{{Topic: "in"}, {Topic: "another"}})
	w.store = newStateStore(w.sequencer)
	const keys = 100_000
	for i := range int64(keys) {
		e := &entry{source: -1}
		w.store.put(strconv.FormatInt(i, 10), e)
		w.store.advanceSource(e, inputOffset{input: 1, offset: i})
		require.True(t, w.store.contains(e, inputOffset{input: 1, offset: i}))
		if i%100 == 99 {
			w.onCommitted(nil, i, []int64{-1, i - 10})
		}
	}
	require.Less(t, len(w.store.secondary), 2000)
	require.True(t, w.store.contains(w.store.get(strconv.Itoa(keys-1)), inputOffset{input: 1, offset: keys - 1}), "the last events may be replayed")
	unknown := sourceOffsets{}.with("former input", 3)
	w.store.setSecondary(w.store.get("1"), unknown)
	w.store.sizeAfterPrune = -1000
	w.onCommitted(nil, keys, []int64{-1, keys})
	require.Equal(t, map[*entry]sourceOffsets{w.store.get("1"): unknown}, w.store.secondary)
}

// This also holds if a skipped event follows the deletion.
func TestDeletedKeyIsDroppedOnceItsEventsAreCommitted(t *testing.T) {
	w := newWorker(func(k *Key, e *kgo.Record) error {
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
	w.enqueue(all[:2], 0, 1)
	work(t, w)
	s := w.collect(selectAll)
	w.enqueue(all[2:], 0, 2)
	work(t, w)
	w.onCommitted(s.writes, 2, []int64{1})
	require.Len(t, w.store.entries, 1, "its last event may be replayed")
	w.onCommitted(nil, 10, []int64{9})
	require.Empty(t, w.store.entries)
	require.Empty(t, w.store.tombstones)
}

func TestKeyIsInTheTimerIndexOnce(t *testing.T) {
	at := time.Now().Add(time.Hour).Truncate(time.Millisecond)
	w := newWorker(func(k *Key, e *kgo.Record) error {
		k.ExpireAt(at.Add(-time.Duration(e.Offset) * time.Second))
		k.SetTimer("later", at.Add(time.Duration(e.Offset)*time.Second))
		return nil
	})
	for range 20 {
		w.enqueue(tasks("a", "b", "a", "a", "b"), 0, 4)
		for _, e := range w.store.all() {
			e.source = -1
		}
		work(t, w)
	}
	require.Equal(t, 2, w.timers.Len())
	key, first := w.timers.Peek()
	require.Equal(t, at.Add(-4*time.Second).UnixMilli(), first.At, "the earliest first")
	require.Len(t, w.store.get(key).timers(), 2)
}

func TestRepeatingTimerFiresAtMostOncePerMillisecond(t *testing.T) {
	calls := 0
	w := workerOf(Spec{Clock: StreamClock,
		Fold: func(_ context.Context, k *Key, _ *kgo.Record) error {
			k.SetTimer("t", k.Now())
			return nil
		},
		Timer: func(_ context.Context, k *Key, _ string) error {
			if calls++; calls > 100 {
				return errors.New("no progress")
			}
			k.SetTimer("t", k.Now().Add(500*time.Microsecond))
			return nil
		}})
	w.enqueue(tasks("a"), 10, 0)
	work(t, w)
	require.Equal(t, 10, calls)
}

// The fold modifies the state in place before it fails.
func TestQueryDoesNotSeeTheChangesOfAFailedFold(t *testing.T) {
	half, proceed := make(chan struct{}), make(chan struct{})
	w := newWorker(func(k *Key, e *kgo.Record) error {
		if e.Offset == 0 {
			*k.State.(*counts) = counts{"n": 1}
			return nil
		}
		(*k.State.(*counts))["n"]++
		half <- struct{}{}
		<-proceed
		return errors.New("fold failed")
	})
	all := tasks("a", "a")
	w.enqueue(all[:1], 0, 0)
	work(t, w)
	s := w.collect(selectAll)
	w.onCommitted(s.writes, 1, []int64{0})
	w.resolveQueries(s.writes, 1)
	w.enqueue(all[1:], 0, 1)
	failed := make(chan error)
	go func() {
		_, err := w.burst(context.Background(), 0)
		failed <- err
	}()
	<-half
	answer := make(chan queryResult, 1)
	w.submitQuery(query{"a", answer})
	close(proceed)
	require.ErrorContains(t, <-failed, "fold failed")
	a, open := <-answer
	require.False(t, open, "%v", a.copied)
	require.ErrorContains(t, w.collect(selectAll).err, "fold failed", "the state is not written")
	first, _ := w.firstUncollected()
	require.Zero(t, first.offset, "the offset passes no more events")
}

func TestCanceledQueryIsRemoved(t *testing.T) {
	w := newWorker(func(k *Key, _ *kgo.Record) error { *k.State.(*counts) = make(counts); return nil })
	w.enqueue(tasks("a"), 0, 0)
	work(t, w)
	w.collect(selectAll) // a transaction is in flight
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	d := &driver{p: owned.Of(new(persistence.Partition)), workers: []*worker{w}}
	_, err := d.get(ctx, "a")
	require.ErrorIs(t, err, context.Canceled)
	require.Empty(t, w.queries.waiting)
}

// A codec that hangs holds the worker's lock.
func TestTheWatchdogDoesNotWaitForAWorker(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		proceed := make(chan struct{})
		w := newWorker(func(*Key, *kgo.Record) error { <-proceed; return nil })
		w.enqueue(tasks("a"), 0, 0)
		done := workInBackground(t, w)
		synctest.Wait()
		call, _ := w.activities()
		require.True(t, w.detachStuckCall(call.since, func() {}))

		w.mu.Lock()
		_, stuck := w.activities()
		w.mu.Unlock()
		require.Equal(t, call, stuck)

		close(proceed)
		<-done
		_, stuck = w.activities()
		require.Zero(t, stuck)
	})
}
