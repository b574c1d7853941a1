package wire

import (
	"context"
	"sync"
	"time"
)

// batcher combines concurrent queries of type Q into one request, and returns an answer of type A to
// each caller. A member that takes over hundreds of partitions needs several lookups for each, and a
// broker serves a connection's requests one at a time. So queries that arrive while a request is in
// flight are sent together in the next one. A query never gets the result of a request that was sent
// before it arrived.
type batcher[Q comparable, A any] struct {
	send func(map[Q]result[A]) // sends one request, and stores a result under every key of the map

	mu      sync.Mutex
	waiting map[Q][]chan result[A] // the queries for the next request, each with its callers
	running bool                   // a goroutine is in run, or a caller of get will start one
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
	if err := ctx.Err(); err != nil {
		return a, err
	}

	reply := make(chan result[A], 1)
	if isFirst := b.enqueue(q, reply); isFirst {
		go b.run()
	}

	select {
	case r := <-reply:
		return r.answer, r.err
	case <-ctx.Done():
		return a, ctx.Err()
	}
}

// enqueue adds a query to the next request. If isFirst is true, the caller must start run.
func (b *batcher[Q, A]) enqueue(q Q, reply chan result[A]) (isFirst bool) {
	b.mu.Lock()
	defer b.mu.Unlock()

	b.waiting[q] = append(b.waiting[q], reply)
	isFirst = !b.running
	b.running = true
	return isFirst
}

// run sends batches until no query is waiting.
func (b *batcher[Q, A]) run() {
	for {
		batch := b.takeWaiting()
		if len(batch) == 0 {
			return
		}

		done := make(chan struct{})
		go func() {
			defer close(done)
			b.answer(batch)
		}()

		timer := time.NewTimer(maxBatchWait)
		select {
		case <-done:
		case <-timer.C: // the request goes on, but no longer holds up the next batch
		}
		timer.Stop()
	}
}

// takeWaiting removes and returns the waiting queries. If there are none, run must return.
func (b *batcher[Q, A]) takeWaiting() map[Q][]chan result[A] {
	b.mu.Lock()
	defer b.mu.Unlock()

	batch := b.waiting
	b.waiting = make(map[Q][]chan result[A])
	b.running = len(batch) > 0
	return batch
}

// answer sends one request for a batch, and passes the results to the callers.
func (b *batcher[Q, A]) answer(batch map[Q][]chan result[A]) {
	results := make(map[Q]result[A], len(batch))
	for q := range batch {
		results[q] = result[A]{}
	}
	b.send(results)

	for q, callers := range batch {
		for _, reply := range callers {
			reply <- results[q] // buffered, so a caller that has left does not block this
		}
	}
}
