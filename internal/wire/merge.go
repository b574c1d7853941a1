package wire

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// batcher combines concurrent queries of type Q into one request, and returns an answer of type A to
// each caller. A member that takes over hundreds of partitions needs several lookups for each, and a
// broker serves a connection's requests one at a time. So queries that arrive while a request is in
// flight are sent together in the next one. A query never gets the result of a request that was sent
// before it arrived.
type batcher[Q comparable, A any] struct {
	send func(map[Q]result[A]) // sends one request, and stores a result under every key of the map

	mu      sync.Mutex
	waiting map[Q][]chan result[A]
	running bool
}

// maxBatchWait limits how long queries wait for the previous request, which may be held up by a
// broker that they do not need.
const maxBatchWait = 50 * time.Millisecond

type result[A any] struct {
	answer A
	err    error
}

func newBatcher[Q comparable, A any](send func(map[Q]result[A])) *batcher[Q, A] {
	return &batcher[Q, A]{send: send, waiting: make(map[Q][]chan result[A])}
}

// get queues a query, and blocks until its result arrives or ctx ends. The end of ctx does not
// cancel the request.
func (b *batcher[Q, A]) get(ctx context.Context, q Q) (a A, err error) {
	reply := make(chan result[A], 1)
	b.mu.Lock()
	b.waiting[q] = append(b.waiting[q], reply)
	if !b.running {
		b.running = true
		go b.run()
	}
	b.mu.Unlock()
	select {
	case r := <-reply:
		return r.answer, r.err
	case <-ctx.Done():
		return a, ctx.Err()
	}
}

// run sends batches until no query is waiting.
func (b *batcher[Q, A]) run() {
	for {
		b.mu.Lock()
		waiting := b.waiting
		b.waiting, b.running = make(map[Q][]chan result[A]), len(waiting) > 0
		b.mu.Unlock()
		if len(waiting) == 0 {
			return
		}
		done := make(chan struct{})
		go func() {
			defer close(done)
			results := make(map[Q]result[A], len(waiting))
			for q := range waiting {
				results[q] = result[A]{}
			}
			b.send(results)
			for q, waiters := range waiting {
				for _, reply := range waiters {
					reply <- results[q]
				}
			}
		}()
		timer := time.NewTimer(maxBatchWait)
		select {
		case <-done:
		case <-timer.C:
		}
		timer.Stop()
	}
}

// NewLister returns a Lister that batches concurrent lookups with the same timestamp and isolation
// level.
func NewLister(cl *kgo.Client) Lister {
	type kind struct {
		timestamp int64
		committed bool
	}
	var mu sync.Mutex
	batchers := make(map[kind]*batcher[topicPartition, listedOffset])
	batcherFor := func(k kind) *batcher[topicPartition, listedOffset] {
		mu.Lock()
		defer mu.Unlock()
		if batchers[k] == nil {
			batchers[k] = newBatcher(func(results map[topicPartition]result[listedOffset]) {
				listOffsets(cl.Context(), cl, k.timestamp, k.committed, results)
			})
		}
		return batchers[k]
	}
	return func(ctx context.Context, topic string, partition int32, timestamp int64, committed bool) (int64, int32, error) {
		l, err := batcherFor(kind{timestamp, committed}).get(ctx, topicPartition{topic, partition})
		return l.offset, l.epoch, err
	}
}

// CommittedOffsets fetches a group's committed offsets in one topic. Concurrent calls are batched
// into one OffsetFetch.
type CommittedOffsets struct{ stable, latest *batcher[int32, Commit] }

// NewCommittedOffsets returns a CommittedOffsets that sends its requests with cl.
func NewCommittedOffsets(cl *kgo.Client, group string, topic Topic) CommittedOffsets {
	fetch := func(stable bool) *batcher[int32, Commit] {
		return newBatcher(func(results map[int32]result[Commit]) {
			fetchCommittedOffsets(cl.Context(), cl, group, topic, stable, results)
		})
	}
	return CommittedOffsets{stable: fetch(true), latest: fetch(false)}
}

// Get returns a partition's offset. While a transaction that may change it is pending, the
// error is UNSTABLE_OFFSET_COMMIT (RequireStable, KIP-447).
func (c CommittedOffsets) Get(ctx context.Context, partition int32) (Commit, error) {
	return c.stable.get(ctx, partition)
}

// Latest returns a partition's committed offset, ignoring pending transactions.
func (c CommittedOffsets) Latest(ctx context.Context, partition int32) (Commit, error) {
	return c.latest.get(ctx, partition)
}

// Stable is like Get, but waits until no transaction that may change the offset is pending.
func (c CommittedOffsets) Stable(ctx context.Context, partition int32) (commit Commit, err error) {
	err = retryOn(ctx, kerr.UnstableOffsetCommit, func() error {
		commit, err = c.Get(ctx, partition)
		return err
	})
	return commit, err
}

// Fencer fences other producers by sending InitProducerID for their transactional IDs. Calls for the
// same ID that arrive while a request is in flight share the next request.
type Fencer struct {
	cl       *kgo.Client
	mu       sync.Mutex
	batchers map[string]*batcher[struct{}, struct{}]
}

// NewFencer returns a Fencer that sends its requests with cl.
func NewFencer(cl *kgo.Client) *Fencer {
	return &Fencer{cl: cl, batchers: make(map[string]*batcher[struct{}, struct{}])}
}

// batcherFor returns the batcher of a transactional ID. Each ID has its own, so that a stuck
// transaction does not delay the others.
func (f *Fencer) batcherFor(id string) *batcher[struct{}, struct{}] {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.batchers[id] == nil {
		f.batchers[id] = newBatcher(func(results map[struct{}]result[struct{}]) {
			_, err := InitProducerID(f.cl.Context(), f.cl, id, time.Second) // the timeout does not matter: no transaction follows
			results[struct{}{}] = result[struct{}]{err: err}
		})
	}
	return f.batchers[id]
}

// Fence blocks until the transactional ID has no open transaction and its previous producer is
// fenced, or ctx ends.
func (f *Fencer) Fence(ctx context.Context, transactionalID string) error {
	_, err := f.batcherFor(transactionalID).get(ctx, struct{}{})
	return err
}

// NewTransactionVersion returns a function like [TransactionVersion] whose concurrent calls share
// requests.
func NewTransactionVersion(cl *kgo.Client) func(context.Context) (int16, error) {
	type nothing struct{}
	lookups := newBatcher(func(results map[nothing]result[int16]) {
		version, err := TransactionVersion(cl.Context(), cl)
		results[nothing{}] = result[int16]{version, err}
	})
	return func(ctx context.Context) (int16, error) { return lookups.get(ctx, nothing{}) }
}

func missingPartitionError(request string, partition int32, topic string) error {
	return fmt.Errorf("the %s response omits partition %d of %s", request, partition, topic)
}

// ListOffset looks up a single offset without batching. See [Lister] for the arguments.
func ListOffset(ctx context.Context, cl *kgo.Client, topic string, partition int32, timestamp int64, committed bool) (int64, error) {
	offset, _, err := NewLister(cl)(ctx, topic, partition, timestamp, committed)
	return offset, err
}

// StableOffset is [CommittedOffsets.Stable] for a single lookup.
func StableOffset(ctx context.Context, cl *kgo.Client, group string, topic Topic, partition int32) (Commit, error) {
	return NewCommittedOffsets(cl, group, topic).Stable(ctx, partition)
}
