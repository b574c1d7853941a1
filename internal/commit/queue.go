package commit

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/wait"
)

// Snapshot is one record for the snapshot topic.
type Snapshot struct {
	Key, Value   []byte
	SourceOffset int64
	Headers      []kgo.RecordHeader
	Rebuild      bool // a tombstone of a rebuild
	Partial      bool // the rebuild needs more transactions after this one
}

// SnapshotList gives access to the caller's snapshots without copying their slice.
type SnapshotList interface {
	Len() int
	At(i int) Snapshot
}

// Write is one caller's Write, Delete or Apply: committed as a whole or not at
// all.
type Write struct {
	Snapshots SnapshotList // never nil
	Outputs   []*kgo.Record
	Events    []context.Context  // besides the outputs'
	Through   []offsets.Position // of each input, with the offset noPosition if there is none; nil: there are none
	Bytes     int
	done      chan error // buffered, answered exactly once
	queuedAt  time.Time  // when it was queued
	queued    bool       // it waits for a transaction; guarded by the queue's lock
}

func (w *Write) Records() int { return w.Snapshots.Len() + len(w.Outputs) }

func countRecords(batch []*Write) (n int) {
	for _, w := range batch {
		n += w.Records()
	}
	return n
}

func countBytes(batch []*Write) (n int) {
	for _, w := range batch {
		n += w.Bytes
	}
	return n
}

// Queue holds the writes that wait for the next transaction. Whoever leaves it
// has been answered or is the owner's to answer; nothing is dropped.
type Queue struct {
	mu struct {
		sync.Mutex
		pending   []*Write
		withdrawn int   // of those
		closedErr error // why nothing more is taken, nil while open
	}
	wake chan struct{} // buffered: there is something to do
}

func NewQueue() *Queue { return &Queue{wake: make(chan struct{}, 1)} }

func (q *Queue) signal() { wait.Notify(q.wake) }

// Submit queues a write and blocks until it has a result or ctx ends. handler is the context of the
// ownership's handler. wrap turns the errors that arise here into the caller's error type.
func (q *Queue) Submit(ctx, handler context.Context, w *Write, wrap func(error) error) error {
	w.done = make(chan error, 1)
	if err := q.push(w); err != nil {
		return wrap(err)
	}
	select {
	case err := <-w.done:
		return err
	case <-ctx.Done():
	}
	if q.withdraw(w) {
		return wrap(fmt.Errorf("context ended while the write was queued: %w", context.Cause(ctx)))
	}
	if handler.Err() != nil {
		// The handler's context ends with the ownership, whose goroutine
		// answers then, and knows more than that.
		return <-w.done
	}
	select {
	case err := <-w.done:
		return err
	default:
		return wrap(fmt.Errorf("%w: context ended while the transaction was in flight: %w", errdefs.ErrUnknownOutcome, context.Cause(ctx)))
	}
}

// Fail rejects later writes with why, and completes the queued ones with wrap(why).
func (q *Queue) Fail(reason error, wrap func(error) error) {
	for _, w := range q.closeAndTakeAll(reason) {
		w.done <- wrap(reason)
	}
}

// push adds a write, or says why it is refused.
func (q *Queue) push(w *Write) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.mu.closedErr != nil {
		return q.mu.closedErr
	}
	w.queued, w.queuedAt = true, time.Now()
	q.mu.pending = append(q.mu.pending, w)
	q.signal()
	return nil
}

// withdraw takes a write back that no transaction has taken yet.
func (q *Queue) withdraw(w *Write) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !w.queued {
		return false
	}
	w.queued = false
	if q.mu.withdrawn++; q.mu.withdrawn > len(q.mu.pending)/2 { // not each time: all may go at once
		q.sweepLocked()
	}
	return true
}

// sweepLocked forgets what was withdrawn. It is called with the lock.
func (q *Queue) sweepLocked() {
	if q.mu.withdrawn > 0 {
		q.mu.pending = slices.DeleteFunc(q.mu.pending, func(w *Write) bool { return !w.queued })
		q.mu.withdrawn = 0
	}
}

// take removes the next batch; done is true when there is none and never will
// be.
func (q *Queue) take(maxRecords, maxBytes int) (batch []*Write, done bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.sweepLocked()
	batch = q.popLocked(batchSize(q.mu.pending, maxRecords, maxBytes))
	return batch, len(batch) == 0 && q.mu.closedErr != nil
}

// takeBefore removes what was queued before a time.
func (q *Queue) takeBefore(t time.Time) []*Write {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.sweepLocked()
	n := slices.IndexFunc(q.mu.pending, func(w *Write) bool { return !w.queuedAt.Before(t) })
	if n < 0 {
		n = len(q.mu.pending)
	}
	return q.popLocked(n)
}

// popLocked removes the first n. It is called with the lock.
func (q *Queue) popLocked(n int) []*Write {
	taken := q.mu.pending[:n:n]
	for _, w := range taken {
		w.queued = false
	}
	if q.mu.pending = q.mu.pending[n:]; len(q.mu.pending) == 0 {
		q.mu.pending = nil
	}
	return taken
}

// Drain refuses further writes; those that wait are still taken.
func (q *Queue) Drain(reason error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.mu.closedErr == nil {
		q.mu.closedErr = reason
	}
	q.signal()
}

// closeAndTakeAll refuses further writes and returns those that wait.
func (q *Queue) closeAndTakeAll(reason error) []*Write {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.mu.closedErr == nil {
		q.mu.closedErr = reason
	}
	q.sweepLocked()
	q.signal()
	return q.popLocked(len(q.mu.pending))
}

func (q *Queue) Len() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.mu.pending) - q.mu.withdrawn
}

// batchSize says how many of the pending writes go into one transaction: as
// many as fit the bounds, and at least one.
func batchSize(pending []*Write, maxRecords, maxBytes int) int {
	records, bytes := 0, 0
	for i, w := range pending {
		records += w.Records()
		bytes += w.Bytes
		if i > 0 && (records > maxRecords || bytes > maxBytes) {
			return i
		}
	}
	return len(pending)
}

// Trackers is the committable offsets of all inputs of an ownership, the first one's first.
type Trackers []*offsets.Tracker

// committableAfter is what is committable once a batch is committed.
func (ts Trackers) committableAfter(batch []*Write) []offsets.Position {
	positions := make([]offsets.Position, len(ts))
	for i, tracker := range ts {
		pos := tracker.Committable()
		for _, w := range batch {
			if w.Through != nil && w.Through[i].Offset > pos.Offset {
				pos = w.Through[i]
			}
		}
		positions[i] = tracker.CommittableAfter(pos)
	}
	return positions
}

func (ts Trackers) markCommitted(positions []offsets.Position) {
	for i, tracker := range ts {
		tracker.MarkCommitted(positions[i])
	}
}

func (ts Trackers) dirty() bool { return slices.ContainsFunc(ts, (*offsets.Tracker).Dirty) }

func (ts Trackers) markDirty() {
	for _, tracker := range ts {
		tracker.MarkDirty()
	}
}

// isPartialRebuild reports whether a rebuild is still incomplete once the batch has committed.
func isPartialRebuild(batch []*Write) bool {
	return len(batch) > 0 && batch[0].Snapshots.Len() > 0 && batch[0].Snapshots.At(0).Partial
}
