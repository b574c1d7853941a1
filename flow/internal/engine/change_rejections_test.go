package engine

import (
	"context"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// Backpressure depends on the number of finished events.
func TestReplayedEventIsCountedOnce(t *testing.T) {
	half, proceed := make(chan struct{}), make(chan struct{})
	w := workerOf(Spec{Poison: DeadLetters("dead"),
		Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
			if e.Offset == 1 && half != nil {
				half <- struct{}{}
				<-proceed
				half = nil
			}
			k.Emit(&kgo.Record{Topic: "out"})
			return nil
		}})
	all := tasks("a", "a")
	w.enqueue(all[:1], 0, 0)
	work(t, w)
	s := w.collect(selectAll)
	require.Len(t, s.writes, 1)
	w.enqueue(all[1:], 0, 1)
	done := workInBackground(t, w)
	<-half
	_, err := w.onRejected(s.writes[0].change, []rejectedRecord{{persistence.RefusedRecord{Snapshot: -1, Err: kerr.InvalidTimestamp}, 0}})
	require.NoError(t, err)
	close(proceed)
	<-done
	require.EqualValues(t, 2, w.inbox.done.Load())
	s = w.collect(selectAll)
	require.Len(t, s.writes, 1)
	require.Len(t, s.writes[0].change.outputs, 2, "the dead letter of the first, and the output of the second")
}

// Rejecting a timer's output rolls back the key's later events, which must be folded again first.
func TestOffsetDoesNotPassEventsAfterARejectedTimer(t *testing.T) {
	for name, skipped := range map[string]bool{"an effect": false, "none": true} {
		t.Run(name, func(t *testing.T) {
			busy, proceed := make(chan struct{}), make(chan struct{})
			w := workerOf(Spec{Clock: StreamClock, TimerPoison: DeadLetters("dead"),
				Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
					switch {
					case e.Offset == 0:
						*k.State.(*counts) = make(counts)
						k.SetTimer("t", time.UnixMilli(5))
					case e.Offset == 2 && busy != nil:
						busy <- struct{}{}
						<-proceed
						busy = nil
					}
					if (*k.State.(*counts))["closed"] > 0 && skipped {
						k.Skip()
					}
					(*k.State.(*counts))["folded"]++
					return nil
				},
				Timer: func(_ context.Context, k *Key, _ string) error {
					(*k.State.(*counts))["closed"]++
					k.Emit(&kgo.Record{Topic: "out"})
					return nil
				}})
			all := tasks("a", "a", "a")
			all[1].streamTime, all[2].streamTime = 5, 5
			w.enqueue(all[:1], 0, 0)
			work(t, w)
			w.onCommitted(w.collect(selectAll).writes, 1, []int64{0})
			w.enqueue(nil, 5, 0)
			work(t, w)
			if skipped {
				w.enqueue(all[1:2], 5, 1)
				work(t, w)
				all = all[1:]
			}
			s := w.collect(selectAll)
			require.Equal(t, noPosition, s.firstUncollected)
			w.enqueue(all[1:], 5, 2)
			done := workInBackground(t, w)
			<-busy
			again, err := w.onRejected(s.writes[0].change, []rejectedRecord{{persistence.RefusedRecord{Snapshot: -1, Err: kerr.InvalidTimestamp}, 0}})
			require.NoError(t, err)
			require.EqualValues(t, 1, again.offset)
			first, _ := w.firstUncollected()
			require.EqualValues(t, 1, first.offset)
			close(proceed)
			<-done
			s = w.collect(selectAll)
			require.JSONEq(t, `{"folded":3}`, string(s.writes[0].snapshot.Value))
			require.Len(t, s.writes[0].change.outputs, 1)
			require.Equal(t, "dead", s.writes[0].change.outputs[0].Topic)
		})
	}
}

func TestRejectedTimerFiresAgainAfterAnEventMovedIt(t *testing.T) {
	for name, f := range map[string]rejectedRecord{
		"an output": {persistence.RefusedRecord{Snapshot: -1, Size: 5100, Limit: 5000, Err: kerr.MessageTooLarge}, 0},
		"the state": {persistence.RefusedRecord{Output: -1, Size: 5100, Limit: 5000, Err: kerr.MessageTooLarge}, -1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				size := 5000
				w := workerOf(Spec{TimerPoison: DeadLetters("dead"),
					Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
						k.SetTimer("t", time.Now().Add(time.Duration(e.Offset)*time.Hour))
						return nil
					},
					Timer: func(_ context.Context, k *Key, _ string) error {
						*k.State.(*counts) = counts{strings.Repeat("x", size): 1}
						k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, size)})
						return nil
					}})
				all := tasks("a", "a")
				w.enqueue(all[:1], 0, 0)
				work(t, w)
				s := w.collect(selectAll)
				w.enqueue(all[1:], 0, 1)
				work(t, w)
				w.exec.lastWasTimer = true // as after a timer of another key
				_, err := w.onRejected(s.writes[0].change, []rejectedRecord{f})
				require.NoError(t, err)
				work(t, w)
				size = 10
				time.Sleep(time.Hour)
				work(t, w)
				s = w.collect(selectAll)
				require.Len(t, s.writes[0].change.outputs, 1)
				require.Equal(t, "out", s.writes[0].change.outputs[0].Topic)
			})
		})
	}
}

// The event may have been skipped because of the timer's effect. If that is rejected, the event is folded again.
func TestASkippedEventWaitsForTheTimerBeforeIt(t *testing.T) {
	busy, proceed := make(chan struct{}), make(chan struct{})
	w := workerOf(Spec{Clock: StreamClock, TimerPoison: DeadLetters("dead"),
		Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
			switch e.Offset {
			case 0:
				*k.State.(*counts) = make(counts)
				k.SetTimer("t", time.UnixMilli(5))
			case 1:
				k.Skip()
			case 2:
				busy <- struct{}{}
				<-proceed
			}
			return nil
		},
		Timer: func(_ context.Context, k *Key, _ string) error {
			(*k.State.(*counts))["closed"]++
			k.Emit(&kgo.Record{Topic: "out"})
			return nil
		}})
	all := tasks("a", "a", "a")
	w.enqueue(all[:1], 0, 0)
	work(t, w)
	w.onCommitted(w.collect(selectAll).writes, 1, []int64{0})
	w.enqueue(nil, 5, 0)
	work(t, w)
	w.enqueue(all[1:2], 5, 1)
	work(t, w)
	w.enqueue(all[2:], 5, 2)
	done := workInBackground(t, w)
	<-busy
	low := w.collect(selectAll).firstUncollected
	close(proceed)
	<-done
	require.EqualValues(t, 1, low.offset)
}

// The key is isolated because the rejection does not tell which step made its state too large.
func TestTimersOfAnIsolatedKeyAreCommittedSeparately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := workerOf(Spec{Poison: DeadLetters("dead"), TimerPoison: DeadLetters("dead"),
			Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
				if e.Offset == 0 {
					*k.State.(*counts) = make(counts)
					k.SetTimer("t", time.Now().Add(time.Second))
				} else {
					(*k.State.(*counts))[strings.Repeat("x", 5000)] = 1
				}
				return nil
			},
			Timer: func(_ context.Context, k *Key, _ string) error { (*k.State.(*counts))["timer"]++; return nil }})
		all := tasks("a", "a")
		w.enqueue(all[:1], 0, 0)
		work(t, w)
		w.onCommitted(w.collect(selectAll).writes, 1, []int64{0})
		w.enqueue(all[1:], 0, 1)
		work(t, w)
		time.Sleep(time.Second)
		work(t, w)
		var written []string
		for range 10 {
			s := w.collect(selectAll)
			if len(s.writes) == 0 {
				break
			}
			if value := string(s.writes[0].snapshot.Value); len(value) > 5000 {
				_, err := w.onRejected(s.writes[0].change, []rejectedRecord{{persistence.RefusedRecord{Output: -1, Size: 6000, Err: kerr.MessageTooLarge}, -1}})
				require.NoError(t, err)
			} else {
				written = append(written, value)
				w.onCommitted(s.writes, 2, []int64{1})
			}
			work(t, w)
		}
		require.False(t, w.hasChanges(), "no progress")
		require.Equal(t, `{"timer":1}`, written[len(written)-1])
	})
}

// This applies to event time.
func TestLaterEventsDoNotOvertakeTheTimerOfAnIsolatedKey(t *testing.T) {
	var order []string
	w := workerOf(Spec{Clock: StreamClock, Poison: DeadLetters("dead"), TimerPoison: DeadLetters("dead"),
		Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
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
		Timer: func(context.Context, *Key, string) error { order = append(order, "t"); return nil }})
	all := tasks("a", "a", "b")
	all[1].streamTime, all[2].streamTime = 1, 10
	w.enqueue(all[:1], 0, 0)
	work(t, w)
	w.onCommitted(w.collect(selectAll).writes, 1, []int64{0})
	w.enqueue(all[1:2], 5, 1) // the event with time 5 went to another worker
	work(t, w)
	_, err := w.onRejected(w.collect(selectAll).writes[0].change, []rejectedRecord{{persistence.RefusedRecord{Output: -1, Size: 6000, Err: kerr.MessageTooLarge}, -1}})
	require.NoError(t, err)
	w.enqueue(all[2:], 10, 2)
	for range 5 {
		work(t, w)
		w.onCommitted(w.collect(selectAll).writes, 0, []int64{-1})
	}
	require.Equal(t, []string{"0", "1", "t", "1", "t", "2"}, order)
}

func TestKeyThatIsBusyAtEveryRejectionIsIsolated(t *testing.T) {
	at, proceed := make(chan struct{}), make(chan struct{})
	w := workerOf(Spec{Poison: DeadLetters("dead"), Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
		at <- struct{}{}
		<-proceed
		if *k.State.(*counts) == nil {
			*k.State.(*counts) = make(counts)
		}
		if (*k.State.(*counts))["n"]++; e.Offset == 0 {
			(*k.State.(*counts))[strings.Repeat("x", 5000)] = 1
		}
		return nil
	}})
	refused := 0
	commit := func() { // as the driver does
		s := w.collect(selectAll)
		for _, p := range s.writes {
			if len(p.snapshot.Value) > 5000 {
				refused++
				require.Less(t, refused, 10, "no progress")
				_, err := w.onRejected(p.change, []rejectedRecord{{persistence.RefusedRecord{Output: -1, Size: 6000, Err: kerr.MessageTooLarge}, -1}})
				require.NoError(t, err)
				return
			}
		}
		w.onCommitted(s.writes, 0, []int64{-1})
	}
	w.enqueue(tasks("a", "a", "a"), 0, 2)
	for w.idleTime() == 0 || w.hasChanges() {
		done := workInBackground(t, w)
		for more := true; more; {
			select {
			case <-at:
				commit()
				proceed <- struct{}{}
			case <-done:
				more = false
			}
		}
		commit()
	}
	require.NotZero(t, refused)
}

func TestRejectedTimerIsNotCalledAgainAfterOtherEvents(t *testing.T) {
	calls := 0
	w := workerOf(Spec{TimerPoison: DeadLetters("dead"),
		Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
			if *k.State.(*counts) = (counts{"n": int(e.Offset)}); e.Offset == 0 {
				k.SetTimer("t", time.UnixMilli(1))
			}
			return nil
		},
		Timer: func(_ context.Context, k *Key, _ string) error {
			calls++
			k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 5000)})
			return nil
		}})
	all := tasks("a", "a", "a", "a", "a", "a")
	w.enqueue(all[:1], 0, 0)
	work(t, w)
	for i := 1; i < len(all); i++ {
		s := w.collect(selectAll)
		w.enqueue(all[i:i+1], 0, int64(i)) // while the worker waits for a slot
		if ch := s.writes[0].change; len(ch.outputs) > 0 && ch.outputs[0].Topic == "out" {
			_, err := w.onRejected(ch, []rejectedRecord{{persistence.RefusedRecord{Snapshot: -1, Size: 5100, Limit: 5000, Err: kerr.MessageTooLarge}, 0}})
			require.NoError(t, err)
		} else {
			w.onCommitted(s.writes, int64(i), []int64{int64(i - 1)})
		}
		work(t, w)
	}
	require.Equal(t, 1, calls)
}

func TestRejectedTimerIsRecognizedWhenAReplayedEventSetsItAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		calls := 0
		w := workerOf(Spec{TimerPoison: DeadLetters("dead"),
			Fold: func(_ context.Context, k *Key, _ *kgo.Record) error {
				*k.State.(*counts) = make(counts)
				k.Emit(&kgo.Record{Topic: "out"})
				k.SetTimer("t", time.Now())
				return nil
			},
			Timer: func(_ context.Context, k *Key, _ string) error {
				calls++
				k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 5000)})
				return nil
			}})
		w.enqueue(tasks("a"), 0, 0)
		work(t, w)
		s := w.collect(selectAll)
		time.Sleep(time.Second)
		_, err := w.onRejected(s.writes[0].change, []rejectedRecord{{persistence.RefusedRecord{Snapshot: -1, Size: 5100, Limit: 5000, Err: kerr.MessageTooLarge}, 1}})
		require.NoError(t, err)
		w.onCommitted(nil, 0, []int64{-1}) // the rest of the transaction
		work(t, w)
		require.Equal(t, 1, calls)
		s = w.collect(selectAll)
		require.Len(t, s.writes[0].change.outputs, 2)
		require.Equal(t, "dead", s.writes[0].change.outputs[1].Topic)
	})
}

// commitAll commits as the driver does, but rejects outputs of 5,000 bytes. It returns the topics of the other outputs.
func commitAll(t *testing.T, w *worker) (topics []string) {
	for range 30 {
		work(t, w)
		s := w.collect(selectAll)
		if len(s.writes) == 0 {
			return topics
		}
		ch := s.writes[0].change
		var rejected []rejectedRecord
		for i, o := range ch.outputs {
			if len(o.Value) >= 5000 {
				rejected = append(rejected, rejectedRecord{persistence.RefusedRecord{Snapshot: -1, Output: i, Size: 5100, Limit: 5000, Err: kerr.MessageTooLarge}, i})
			}
		}
		if len(rejected) > 0 {
			_, err := w.onRejected(ch, rejected)
			require.NoError(t, err)
			w.onCommitted(nil, 0, []int64{-1})
			continue
		}
		for _, o := range ch.outputs {
			topics = append(topics, o.Topic)
		}
		w.onCommitted(s.writes, 0, []int64{-1})
	}
	t.Fatal("no progress")
	return nil
}

func TestTwoCallsOfATimerCanBeRejected(t *testing.T) {
	w := workerOf(Spec{Clock: StreamClock, TimerPoison: DeadLetters("dead"),
		Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
			*k.State.(*counts) = make(counts)
			k.SetTimer("t", time.UnixMilli(10*e.Offset+5))
			return nil
		},
		Timer: func(_ context.Context, k *Key, _ string) error {
			k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 5000)})
			return nil
		}})
	all := tasks("a", "a")
	all[1].streamTime = 10
	w.enqueue(all, 20, 1)
	require.Equal(t, []string{"dead", "dead"}, commitAll(t, w))
	require.Empty(t, w.rejections.steps)
}

func TestOnlyTheRejectedCallOfARepeatingTimerFails(t *testing.T) {
	w := workerOf(Spec{Clock: StreamClock, TimerPoison: DeadLetters("dead"),
		Fold: func(_ context.Context, k *Key, _ *kgo.Record) error {
			*k.State.(*counts) = make(counts)
			k.SetTimer("t", time.UnixMilli(5))
			return nil
		},
		Timer: func(_ context.Context, k *Key, _ string) error {
			size := 10
			if (*k.State.(*counts))["n"]++; (*k.State.(*counts))["n"] == 3 {
				size = 5000
			}
			if (*k.State.(*counts))["n"] < 5 {
				k.SetTimer("t", k.Now().Add(10*time.Millisecond))
			}
			k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, size)})
			return nil
		}})
	w.enqueue(tasks("a"), 100, 0)
	require.Equal(t, []string{"out", "out", "dead"}, commitAll(t, w))
}

func TestStuckFoldOfAnIsolatedKeyDoesNotBlockOtherKeys(t *testing.T) {
	again, at, proceed, done := false, make(chan struct{}), make(chan struct{}), make(chan struct{})
	w := workerOf(Spec{Poison: DeadLetters("dead"), Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
		if again && e.Offset == 2 {
			at <- struct{}{}
			<-proceed
		}
		k.Emit(&kgo.Record{Topic: "out"})
		return nil
	}})
	all := tasks("a", "a", "a", "a", "b")
	w.enqueue(all[:4], 0, 3)
	work(t, w)
	_, err := w.onRejected(w.collect(selectAll).writes[0].change, []rejectedRecord{{persistence.RefusedRecord{Snapshot: -1, Err: kerr.InvalidTimestamp}, 0}})
	require.NoError(t, err)
	again = true
	for range 2 {
		_, err = w.burst(context.Background(), 0)
		require.NoError(t, err)
	}
	s := w.collect(selectAll)
	go func() { _, _ = w.burst(context.Background(), 0); close(done) }()
	<-at
	now, _ := w.activities()
	require.True(t, w.detachStuckCall(now.since, func() {}))
	_, err = w.onRejected(s.writes[0].change, []rejectedRecord{{persistence.RefusedRecord{Output: -1, Size: 6000, Err: kerr.MessageTooLarge}, -1}})
	require.NoError(t, err)
	w.enqueue(all[4:], 0, 4)
	wait := w.idleTime()
	again = false
	close(proceed)
	<-done
	require.Zero(t, wait)
}

// No snapshot can be written for the key, so nothing of it may stay in memory.
func TestUnwritableKeyIsDroppedAfterAStuckFold(t *testing.T) {
	stuck, at, proceed := false, make(chan struct{}), make(chan struct{})
	w := workerOf(Spec{Poison: DeadLetters("dead"), Fold: func(_ context.Context, k *Key, _ *kgo.Record) error {
		if stuck {
			at <- struct{}{}
			<-proceed
		}
		*k.State.(*counts) = counts{"n": 1}
		return nil
	}})
	key := strings.Repeat("k", 5000)
	w.enqueue(tasks(key, key), 0, 1)
	for range 2 { // the snapshot is rejected, and then the tombstone
		work(t, w)
		_, err := w.onRejected(w.collect(selectAll).writes[0].change, []rejectedRecord{{persistence.RefusedRecord{Output: -1, Size: 6000, Limit: 5500, Err: kerr.MessageTooLarge}, -1}})
		require.NoError(t, err)
	}
	stuck = true
	done := workInBackground(t, w)
	<-at
	now, _ := w.activities()
	require.True(t, w.detachStuckCall(now.since, func() {}))
	close(proceed)
	<-done
	require.Len(t, w.buffer.standaloneDeadLetters, 2)
	require.Empty(t, w.store.entries)
}

// A tick's transaction fails as a whole, so changes that could be rejected must be committed before it.
func TestCollectReportsUndoableChangesThatRemainBeforeATick(t *testing.T) {
	busy, proceed := make(chan struct{}), make(chan struct{})
	w := workerOf(Spec{Poison: DeadLetters("dead"), Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
		switch e.Offset {
		case 1:
			busy <- struct{}{}
			<-proceed
		case 2:
			k.Emit(&kgo.Record{Topic: "out"})
		}
		return nil
	}})
	all := tasks("a", "a", "a")
	w.enqueue(all[:1], 0, 0)
	work(t, w)
	w.enqueue(all[1:2], 0, 1)
	done := workInBackground(t, w)
	<-busy
	w.collect(selectAll)
	close(proceed)
	<-done
	w.enqueue(all[2:], 0, 2)
	work(t, w)
	w.flushUndoable()
	s := w.collect(selection{-1, selectAll.limit})
	require.Len(t, s.writes, 1)
	require.True(t, s.more)
}

// A timer succeeds, sets itself again and then fails. A later event of the key is rejected, so both calls are replayed.
func TestReplayDoesNotGiveATimersFailureToItsEarlierCall(t *testing.T) {
	w := workerOf(Spec{Clock: StreamClock, Poison: DeadLetters("dead"), TimerPoison: DeadLetters("dead"),
		Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
			if e.Offset == 0 {
				*k.State.(*counts) = make(counts)
				k.SetTimer("t", time.UnixMilli(5))
			} else {
				k.Emit(&kgo.Record{Topic: "rejected"})
			}
			return nil
		},
		Timer: func(_ context.Context, k *Key, _ string) error {
			if (*k.State.(*counts))["calls"]++; (*k.State.(*counts))["calls"] > 1 {
				return strconv.ErrRange
			}
			k.Emit(&kgo.Record{Topic: "out"})
			k.SetTimer("t", time.UnixMilli(6))
			return nil
		}})
	collect := func() (ch *change, topics []string) {
		work(t, w)
		ch = w.collect(selectAll).writes[0].change
		for _, r := range ch.outputs {
			topics = append(topics, r.Topic)
		}
		return ch, topics
	}
	all := tasks("a", "a")
	all[1].streamTime, all[1].position.streamTime = 10, 10
	w.enqueue(all[:1], 10, 0)
	work(t, w)
	w.enqueue(all[1:], 10, 1)
	ch, topics := collect()
	require.Equal(t, []string{"out", "dead", "rejected"}, topics)
	_, err := w.onRejected(ch, []rejectedRecord{{persistence.RefusedRecord{Snapshot: -1, Err: kerr.InvalidTimestamp}, 2}})
	require.NoError(t, err)
	_, topics = collect()
	require.Equal(t, []string{"out", "dead", "dead"}, topics)
}
