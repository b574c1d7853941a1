package engine

import (
	"context"
	"math"
	"runtime"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

const eventsPerPoll = 1000

// leastAllocation returns the objects and bytes per event of the cheapest of many polls. The minimum does not depend
// on other goroutines, or on what the garbage collector and the race detector take from pools.
func leastAllocation(poll func(events []*kgo.Record)) (objects, bytes float64) {
	all := make([]*kgo.Record, eventsPerPoll)
	for i := range all {
		all[i] = &kgo.Record{Topic: "in", Key: []byte(strconv.Itoa(i % 50)), Offset: int64(i)}
	}
	objects, bytes = math.Inf(1), math.Inf(1)
	for range 30 {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		poll(all)
		runtime.ReadMemStats(&after)
		objects = min(objects, float64(after.Mallocs-before.Mallocs)/eventsPerPoll)
		bytes = min(bytes, float64(after.TotalAlloc-before.TotalAlloc)/eventsPerPoll)
		for _, e := range all {
			e.Offset += eventsPerPoll
		}
	}
	return objects, bytes
}

// Package flow tests the allocation of Keys.
func TestAFoldAllocatesNothingButItsKey(t *testing.T) {
	folded := 0
	w := workerOf(Spec{Fold: func(context.Context, *Key, *kgo.Record) error { folded++; return nil }})
	keys := make([]struct {
		state counts
		key   Key
	}, 30*eventsPerPoll)
	w.spec.NewKey = func(a *Attempt) *Key {
		a.State = &keys[folded].state
		return &keys[folded].key
	}
	w.inbox.events.pool = &taskBatches
	d := &dispatcher{spec: w.spec, sequencer: w.sequencer, machine: w.clock, workers: workerSet{w}}
	objects, bytes := leastAllocation(func(events []*kgo.Record) {
		for d.dispatch(events); w.idleTime() == 0; {
			if _, err := w.burst(context.Background(), time.Hour); err != nil {
				t.Fatal(err)
			}
		}
	})
	require.Equal(t, len(keys), folded)
	require.Less(t, objects, 0.02)
	require.Less(t, bytes, 2.0)
}

func TestATransformQueuesAnEventInAFewBytes(t *testing.T) {
	d := &transformDriver{t: new(Transformer), lanes: []*lane{{}}, sequencer: newSequencer([]persistence.Input{{Topic: "in"}})}
	objects, bytes := leastAllocation(func(events []*kgo.Record) {
		if d.dispatch(events) != nil || len(d.lanes[0].take()) != len(events) {
			t.Fatal("the events were not queued")
		}
		d.drop(1) // a transaction may end within a poll
		d.drop(len(events) - 1)
	})
	require.Less(t, objects, 0.02)
	require.Less(t, bytes, 32.0)
}

func TestTheTaskOfAStuckCallIsNotReused(t *testing.T) {
	stuck, proceed := make(chan struct{}), make(chan struct{})
	var first atomic.Bool
	w := newWorker(func(*Key, *kgo.Record) error {
		if !first.Swap(true) {
			close(stuck)
			<-proceed
		}
		return nil
	})
	pool := new(slicePool[task])
	w.inbox.events.pool = pool
	w.enqueue(append(pool.get(minPooledItems), tasks("stuck", "other")...), 0, 1)
	done := make(chan error)
	go func() {
		_, err := w.burst(context.Background(), 0)
		done <- err
	}()
	<-stuck
	running, _ := w.activities()
	require.True(t, w.detachStuckCall(running.since, func() {}))
	work(t, w)
	require.NotNil(t, w.inbox.events.spent, "the batch waits for the call")
	require.Zero(t, pool.get(minPooledItems)[:1][0])
	close(proceed)
	require.NoError(t, <-done)
	require.Nil(t, w.inbox.events.spent)
}
