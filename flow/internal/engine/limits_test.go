package engine

import (
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/stall"
)

// Every partition polls until it is full, and nothing is ever finished.
func TestTheEventsOfAMemberAreBounded(t *testing.T) {
	const partitions, pollBytes = 200, 1 << 20
	poll := []*kgo.Record{{Value: make([]byte, pollBytes-eventOverhead)}}
	check := func(t *testing.T, load *atomic.Int64, newPartition func() (pauseReason func() *stall.Wait, dispatch func([]*kgo.Record))) {
		polls := 0
		for range partitions {
			pauseReason, dispatch := newPartition()
			require.Nil(t, pauseReason(), "the other partitions do not starve this one")
			for ; pauseReason() == nil; polls++ {
				dispatch(poll)
			}
		}
		require.EqualValues(t, polls*pollBytes, load.Load())
		require.LessOrEqual(t, polls*pollBytes, maxMemberBytes+partitions*(minPartitionBytes+pollBytes))
	}
	t.Run("transform", func(t *testing.T) {
		tr := &Transformer{spec: Transform{MaxInFlight: 1000}}
		check(t, &tr.load, func() (func() *stall.Wait, func([]*kgo.Record)) {
			d := &transformDriver{t: tr, load: loadShare{member: &tr.load}, lanes: []*lane{{}}}
			return d.pauseReason, func(events []*kgo.Record) { _ = d.dispatch(events) }
		})
	})
	t.Run("flow", func(t *testing.T) {
		var load atomic.Int64
		check(t, &load, func() (func() *stall.Wait, func([]*kgo.Record)) {
			w := &worker{}
			d := &dispatcher{spec: &Spec{MaxInFlight: 1000}, load: loadShare{member: &load}, workers: workerSet{w}}
			return d.pauseReason, func(events []*kgo.Record) {
				d.dispatched++
				w.inbox.bytes.Add(int64(sizeOf(events[0])))
			}
		})
	})
}

func TestTransformPausesPollingByCountAndBySize(t *testing.T) {
	f, err := NewTransform(Transform{MaxInFlight: 4, Each: func(context.Context, *kgo.Record) ([]*kgo.Record, error) { return nil, nil }})
	require.NoError(t, err)
	d := &transformDriver{load: loadShare{member: new(atomic.Int64)}, t: f, lanes: []*lane{{wake: make(chan struct{}, 1)}}}
	d.dispatch(events("a", "b", "c"))
	require.Nil(t, d.pauseReason())
	d.dispatch(events("d"))
	require.Same(t, waitMaxInFlight, d.pauseReason())
	d.drop(3)
	require.Nil(t, d.pauseReason())
	d.dispatch([]*kgo.Record{{Value: make([]byte, 2*maxBytesInFlight)}})
	require.Same(t, waitEventBytes, d.pauseReason())
	d.drop(2)
	require.Nil(t, d.pauseReason())
	require.Zero(t, d.bytes)
}

// The size of an event is released when it is folded, even if the fold modifies the event.
func TestFlowPausesPollingByCountAndBySize(t *testing.T) {
	w := workerOf(Spec{MaxInFlight: 2, Fold: func(_ context.Context, k *Key, e *kgo.Record) error {
		e.Value = nil
		return nil
	}})
	d := &dispatcher{machine: w.clock, load: loadShare{member: new(atomic.Int64)}, spec: w.spec, sequencer: w.sequencer, workers: []*worker{w}}
	for _, more := range [][]*kgo.Record{
		{{Key: []byte("a"), Offset: 0}, {Key: []byte("b"), Offset: 1}},
		{{Key: []byte("a"), Offset: 2, Value: make([]byte, maxBytesInFlight)}},
	} {
		require.Nil(t, d.pauseReason())
		d.dispatch(more)
		require.NotNil(t, d.pauseReason())
		work(t, w)
	}
	require.Nil(t, d.pauseReason())
	require.Zero(t, w.inbox.bytes.Load())
}

// newRollbackWorker returns a worker with a long Persist interval, which retains each event for a replay.
func newRollbackWorker() *worker {
	return workerOf(Spec{Persist: Every(time.Hour), Poison: DeadLetters("dead"), Fold: func(_ context.Context, k *Key, _ *kgo.Record) error {
		*k.State.(*counts) = counts{strings.Repeat("x", 5000): 1}
		return nil
	}})
}

// Reaching the flush threshold writes all changes once. It must not cause a write for each later event.
func TestPersistIntervalAppliesAgainAfterAForcedFlush(t *testing.T) {
	w := newRollbackWorker()
	const size = 1_000_000
	keys := []string{"a", "b", "c", "d", "e", "f", "g", "h"}
	written := 0
	for _, next := range tasks(slices.Repeat(keys, 50)...) {
		next.bytes = size
		w.enqueue([]task{next}, 0, next.position.offset)
		work(t, w)
		if w.buffer.flushRequested.Load() { // as the driver does
			written++
			parts := w.collect(selection{-1, selectAll.limit}).writes
			require.Equal(t, len(keys), len(parts))
			w.onCommitted(parts, next.position.offset+1, []int64{next.position.offset})
		}
	}
	require.InDelta(t, 50*len(keys)*size/(maxBufferedBytes/2), written, 1)
}

// The limit holds however long the Persist interval is.
func TestEventsRetainedForReplayAreBounded(t *testing.T) {
	w := newRollbackWorker()
	const size = 100_000
	most := 0
	for _, next := range tasks(slices.Repeat([]string{"a"}, 2000)...) {
		next.bytes = size
		w.enqueue([]task{next}, 0, next.position.offset)
		work(t, w)
		if ch := w.buffer.pending[w.store.get("a")]; ch != nil {
			most = max(most, len(ch.steps))
		}
		if w.buffer.flushRequested.Load() { // as the driver does
			w.onCommitted(w.collect(selection{-1, selectAll.limit}).writes, next.position.offset+1, []int64{next.position.offset})
		}
	}
	require.Greater(t, most, 100, "the Persist interval applies below the limit")
	require.LessOrEqual(t, most, maxBufferedBytes/size)
}

// Without a flush, the workers would be throttled until the Persist interval ends.
func TestBufferedBytesAreFlushedAgainAfterABusyKeyWasPassedOver(t *testing.T) {
	b := newWriteBuffer(1)
	fill := func() *change {
		ch := &change{entry: new(entry), first: noPosition}
		b.add(ch)
		b.addBytes(ch, int(b.flushThreshold))
		return ch
	}
	require.True(t, fill().ready)
	require.Empty(t, b.collect(selection{-1, 10}, func(*entry) bool { return true }, nil).writes)
	require.True(t, fill().ready)
}
