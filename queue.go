package persistence

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/wait"
)

// write is one caller's Write, Delete or Apply: committed as a whole or not at
// all.
type write struct {
	snapshots []Snapshot
	outputs   []*kgo.Record
	events    []context.Context  // besides the outputs'
	through   []offsets.Position // of each input, with the offset noPosition if there is none; nil: there are none
	bytes     int
	done      chan error // buffered, answered exactly once
	since     time.Time  // when it was queued
	queued    bool       // it waits for a transaction; guarded by the queue's lock
}

func (w *write) records() int { return len(w.snapshots) + len(w.outputs) }

func countRecords(batch []*write) (n int) {
	for _, w := range batch {
		n += w.records()
	}
	return n
}

func countBytes(batch []*write) (n int) {
	for _, w := range batch {
		n += w.bytes
	}
	return n
}

// queue holds the writes that wait for the next transaction. Whoever leaves it
// has been answered or is the owner's to answer; nothing is dropped.
type queue struct {
	mu struct {
		sync.Mutex
		pending   []*write
		withdrawn int   // of those
		refuse    error // why nothing more is taken, nil while open
	}
	wake chan struct{} // buffered: there is something to do
}

func newQueue() *queue { return &queue{wake: make(chan struct{}, 1)} }

func (q *queue) signal() { wait.Poke(q.wake) }

// push adds a write, or says why it is refused.
func (q *queue) push(w *write) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.mu.refuse != nil {
		return q.mu.refuse
	}
	w.queued, w.since = true, time.Now()
	q.mu.pending = append(q.mu.pending, w)
	q.signal()
	return nil
}

// withdraw takes a write back that no transaction has taken yet.
func (q *queue) withdraw(w *write) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !w.queued {
		return false
	}
	w.queued = false
	if q.mu.withdrawn++; q.mu.withdrawn > len(q.mu.pending)/2 { // not each time: all may go at once
		q.sweep()
	}
	return true
}

// sweep forgets what was withdrawn. It is called with the lock.
func (q *queue) sweep() {
	if q.mu.withdrawn > 0 {
		q.mu.pending = slices.DeleteFunc(q.mu.pending, func(w *write) bool { return !w.queued })
		q.mu.withdrawn = 0
	}
}

// take removes the next batch; done is true when there is none and never will
// be.
func (q *queue) take(maxRecords, maxBytes int) (batch []*write, done bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.sweep()
	batch = q.first(batchSize(q.mu.pending, maxRecords, maxBytes))
	return batch, len(batch) == 0 && q.mu.refuse != nil
}

// takeBefore removes what was queued before a time.
func (q *queue) takeBefore(t time.Time) []*write {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.sweep()
	n := slices.IndexFunc(q.mu.pending, func(w *write) bool { return !w.since.Before(t) })
	if n < 0 {
		n = len(q.mu.pending)
	}
	return q.first(n)
}

// first removes the first n. It is called with the lock.
func (q *queue) first(n int) []*write {
	taken := q.mu.pending[:n:n]
	for _, w := range taken {
		w.queued = false
	}
	if q.mu.pending = q.mu.pending[n:]; len(q.mu.pending) == 0 {
		q.mu.pending = nil
	}
	return taken
}

// drain refuses further writes; those that wait are still taken.
func (q *queue) drain(why error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.mu.refuse == nil {
		q.mu.refuse = why
	}
	q.signal()
}

// clear refuses further writes and returns those that wait.
func (q *queue) clear(why error) []*write {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.mu.refuse == nil {
		q.mu.refuse = why
	}
	q.sweep()
	q.signal()
	return q.first(len(q.mu.pending))
}

func (q *queue) len() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.mu.pending) - q.mu.withdrawn
}

// batchSize says how many of the pending writes go into one transaction: as
// many as fit the bounds, and at least one.
func batchSize(pending []*write, maxRecords, maxBytes int) int {
	records, bytes := 0, 0
	for i, w := range pending {
		records += w.records()
		bytes += w.bytes
		if i > 0 && (records > maxRecords || bytes > maxBytes) {
			return i
		}
	}
	return len(pending)
}

// trackers is the committable offsets of all inputs of an ownership, the first one's first.
type trackers []*offsets.Tracker

// with is what is committable once a batch is committed.
func (p trackers) with(batch []*write) []offsets.Position {
	all := make([]offsets.Position, len(p))
	for i, o := range p {
		at := o.Committable()
		for _, w := range batch {
			if w.through != nil && w.through[i].Offset > at.Offset {
				at = w.through[i]
			}
		}
		all[i] = o.With(at)
	}
	return all
}

func (p trackers) settled(at []offsets.Position) {
	for i, o := range p {
		o.Settled(at[i])
	}
}

func (p trackers) dirty() bool { return slices.ContainsFunc(p, (*offsets.Tracker).Dirty) }

func (p trackers) forget() {
	for _, o := range p {
		o.Forget()
	}
}
