package wire

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// recordingBatcher is a batcher that squares numbers and records the size of each request.
type recordingBatcher struct {
	*batcher[int, int]
	requests chan int // the number of lookups in each request
	answer   chan struct{}
}

func newRecordingBatcher() *recordingBatcher {
	a := &recordingBatcher{requests: make(chan int, 10), answer: make(chan struct{})}
	a.batcher = newBatcher(func(results map[int]result[int]) {
		a.requests <- len(results)
		<-a.answer
		for n := range results {
			results[n] = result[int]{answer: n * n}
		}
	})
	return a
}

func TestLookupsDuringARequestShareTheNext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newRecordingBatcher()
		var correct atomic.Int32
		ask := func(n int) {
			go func() {
				if got, err := a.get(t.Context(), n); err == nil && got == n*n {
					correct.Add(1)
				}
			}()
			synctest.Wait()
		}
		for _, n := range []int{1, 2, 3, 3, 4} {
			ask(n)
		}
		require.Equal(t, 1, <-a.requests, "the first is sent at once")
		require.Empty(t, a.requests)
		a.answer <- struct{}{}
		require.Equal(t, 3, <-a.requests, "the others share a request, without duplicates")
		a.answer <- struct{}{}
		synctest.Wait()
		require.EqualValues(t, 5, correct.Load())

		ended, cancel := context.WithCancel(t.Context())
		cancel()
		_, err := a.get(ended, 5)
		require.ErrorIs(t, err, context.Canceled)
		synctest.Wait()
		require.Empty(t, a.requests, "a lookup whose context has ended sends nothing")
	})
}

func TestSlowRequestDelaysOthersByAtMostMaxBatchWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newRecordingBatcher()
		began := time.Now()
		go func() { _, _ = a.get(t.Context(), 1) }()
		synctest.Wait()
		go func() { _, _ = a.get(t.Context(), 2) }()
		require.Equal(t, 1, <-a.requests)
		require.Equal(t, 1, <-a.requests, "the second is sent although the first has no response")
		require.Equal(t, maxBatchWait, time.Since(began))
		close(a.answer)
	})
}

// Fencing another producer works with any transaction.max.timeout.ms.
func TestFenceWorksWithALowMaxTransactionTimeout(t *testing.T) {
	b := newFixture(t, kfake.BrokerConfigs(map[string]string{"transaction.max.timeout.ms": "1000"}))
	require.NoError(t, NewFencer(b.cl).Fence(b.Ctx, "another's"))
}

// A blocked fence does not delay that of another transactional ID.
func TestFencesRunConcurrently(t *testing.T) {
	b := newFixture(t)
	ctx, cancel := context.WithCancel(b.Ctx)
	e := NewFencer(b.cl)
	var ended sync.WaitGroup
	defer ended.Wait()
	defer cancel()
	m := e.batcherFor("stuck")
	m.mu.Lock()
	m.running = true // an earlier request never returns
	m.mu.Unlock()
	ended.Go(func() { _ = e.Fence(ctx, "stuck") })
	require.Eventually(t, func() bool {
		m.mu.Lock()
		defer m.mu.Unlock()
		return len(m.waiting) > 0
	}, 5*time.Second, time.Millisecond)
	require.NoError(t, e.Fence(ctx, "fine"))
}

// Partitions of several brokers are looked up together, and one failure does not affect the others.
func TestEachPartitionHasItsOwnResult(t *testing.T) {
	b := newFixture(t)
	results := map[topicPartition]result[listedOffset]{{"in", 0}: {}, {"in", 1}: {}, {"in", 2}: {}, {"state", 0}: {}, {"state", 7}: {}}
	b.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.ListOffsets}, Topic: "in", Partitions: []int32{1}, Err: kerr.TopicAuthorizationFailed})
	listOffsets(b.Ctx, b.cl.RequestSharded, LogEnd, false, results)
	require.Len(t, results, 5)
	for at, r := range results {
		switch at {
		case topicPartition{"in", 1}:
			require.ErrorIs(t, r.err, kerr.TopicAuthorizationFailed)
		case topicPartition{"state", 7}:
			require.ErrorIs(t, r.err, kerr.UnknownTopicOrPartition)
		default:
			require.NoError(t, r.err, at)
			require.Zero(t, r.answer.offset)
		}
	}
}
