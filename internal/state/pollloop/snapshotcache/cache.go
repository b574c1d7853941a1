// Package snapshotcache answers lookups of one key's latest snapshot during one ownership.
//
// The first lookup loads the partition. From then on the cache also records the ownership's committed
// writes, so a lookup returns the committed state and never a guess: after a write with an unknown
// outcome, it waits for the transaction to end, and loads the partition again if the outcome stays
// unknown. Until the first lookup, a Cache holds nothing.
package snapshotcache

import (
	"context"
	"sync"
	"sync/atomic"
)

// Source connects a Cache to its ownership. Load and AwaitWrites run in the background, so that one caller's
// context cannot abort them for the others. They must return when the ownership ends.
type Source[V any] struct {
	// Load calls put for each committed snapshot, oldest first, and reset to discard all earlier ones.
	Load func(put func(key []byte, v V), reset func()) error
	// AwaitWrites returns nil once every write that was submitted before has been reported to the Cache and
	// its transaction has ended.
	AwaitWrites func() error
	// Deleted reports whether v is a tombstone.
	Deleted func(v V) bool
	// Obsolete reports whether a tombstone may be forgotten.
	Obsolete func(v V) bool
}

// Cache stores the latest snapshot V of each key. It is safe for concurrent use. Set Source before use.
type Cache[V any] struct {
	Source Source[V]

	used            atomic.Bool  // set by the first lookup, or by MarkUsed
	unknownOutcomes atomic.Int64 // number of NoteUnknownOutcome calls
	readyBelow      atomic.Int64 // awaitedOutcomes + 1 while the rows are loaded, and otherwise 0; saves Ready the lock

	mu                sync.RWMutex
	rows              *rows[V]     // nil until loaded
	writtenDuringLoad map[string]V // the writes committed since the running load began; nil if none is running
	awaitedOutcomes   int64        // value of unknownOutcomes when the last successful AwaitWrites began
	refreshing        *refresh     // the running AwaitWrites or load, or nil
	wasLoaded         bool         // a load has succeeded
	closed            error        // the reason passed to Close
}

// refresh is one background run of Source.AwaitWrites or Source.Load.
type refresh struct {
	done chan struct{}
	err  error // read only after done is closed
}

// Get returns the latest snapshot of key, which may be a tombstone. It blocks until the partition is
// loaded and no earlier write is in doubt, or until ctx ends. A failed load is repeated by the next
// call. The caller must not modify the result.
func (c *Cache[V]) Get(ctx context.Context, key []byte) (v V, found bool, err error) {
	// Writes that come into doubt during this call are concurrent with it, so it need not wait for them.
	unknownOutcomes := c.unknownOutcomes.Load()
	for {
		c.mu.RLock()
		ready := c.rows != nil && c.awaitedOutcomes >= unknownOutcomes
		if ready {
			v, found = c.rows.byKey[string(key)]
		}
		c.mu.RUnlock()
		if ready {
			return v, found, nil
		}

		if err := c.awaitRefresh(ctx, unknownOutcomes); err != nil {
			return v, false, err
		}
	}
}

// awaitRefresh waits for one AwaitWrites or load. The cache may need another after that.
func (c *Cache[V]) awaitRefresh(ctx context.Context, unknownOutcomes int64) error {
	r, err := c.startRefresh(unknownOutcomes)
	if r == nil {
		return err
	}

	select {
	case <-r.done:
		return r.err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// startRefresh returns the running refresh, or starts the one that a lookup needs after that many calls of NoteUnknownOutcome.
// It returns nil if none is needed, and an error if none can start because the cache is closed.
func (c *Cache[V]) startRefresh(unknownOutcomes int64) (*refresh, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	var run func() error
	switch {
	case c.refreshing != nil:
		return c.refreshing, nil
	case c.closed != nil:
		return nil, c.closed
	case c.awaitedOutcomes < unknownOutcomes:
		run = c.awaitOutcomes
	case c.rows == nil:
		run = c.load
		c.writtenDuringLoad = make(map[string]V)
		c.used.Store(true)
	default:
		return nil, nil
	}

	r := &refresh{done: make(chan struct{})}
	c.refreshing = r
	go func() {
		r.err = run()
		c.mu.Lock()
		c.refreshing = nil
		c.mu.Unlock()
		close(r.done)
	}()
	return r, nil
}

// awaitOutcomes waits for the end of the writes that are in doubt when it begins.
func (c *Cache[V]) awaitOutcomes() error {
	unknownOutcomes := c.unknownOutcomes.Load()
	if err := c.Source.AwaitWrites(); err != nil {
		return err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.awaitedOutcomes = unknownOutcomes
	c.setRowsLocked(c.rows)
	return nil
}

// load reads the partition, and then applies the writes that committed meanwhile. A key's newest write
// is either among those, or was committed before the load began.
func (c *Cache[V]) load() error {
	loaded := newRows(&c.Source)
	put := func(key []byte, v V) { loaded.put(string(key), v) }
	reset := func() { loaded = newRows(&c.Source) }
	err := c.Source.Load(put, reset)

	c.mu.Lock()
	defer c.mu.Unlock()
	discarded := c.writtenDuringLoad == nil // Invalidate or Close was called during the load
	if err == nil && !discarded {
		for key, v := range c.writtenDuringLoad {
			loaded.put(key, v)
		}
		c.setRowsLocked(loaded)
		c.wasLoaded = true
	}
	c.writtenDuringLoad = nil
	return err
}

// Peek returns the latest snapshot of key without blocking. It ignores writes whose outcome is in doubt, and finds nothing
// unless the partition is loaded.
func (c *Cache[V]) Peek(key []byte) (v V, found, loaded bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if c.rows != nil {
		v, found = c.rows.byKey[string(key)]
	}
	return v, found, c.rows != nil
}

// Ready reports whether Get would return a snapshot without blocking.
func (c *Cache[V]) Ready() bool { return c.unknownOutcomes.Load() < c.readyBelow.Load() }

// setRowsLocked replaces the rows, which may be nil, and updates the result of Ready.
func (c *Cache[V]) setRowsLocked(rows *rows[V]) {
	c.rows = rows
	if rows == nil {
		c.readyBelow.Store(0)
	} else {
		c.readyBelow.Store(c.awaitedOutcomes + 1)
	}
}

// MarkUsed marks the cache as used ahead of a lookup, and reports whether it was unused.
func (c *Cache[V]) MarkUsed() bool { return !c.used.Swap(true) }

// Used reports whether MarkUsed was called or a lookup has started a load. Until then, Put need not be called.
func (c *Cache[V]) Used() bool { return c.used.Load() }

// Loading reports whether a load is running, or the cache is used and its first load has not succeeded yet.
func (c *Cache[V]) Loading() bool {
	c.mu.RLock()
	defer c.mu.RUnlock()
	isRunning := c.writtenDuringLoad != nil
	awaitsFirstLoad := c.used.Load() && !c.wasLoaded
	return isRunning || awaitsFirstLoad
}

// Put records a committed write. Call it in commit order, before the write is acknowledged. The cache
// retains v.
func (c *Cache[V]) Put(key []byte, v V) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.rows != nil:
		c.rows.put(string(key), v)
	case c.writtenDuringLoad != nil:
		c.writtenDuringLoad[string(key)] = v
	default:
		// No load has begun, so the next one reads this write from the topic.
	}
}

// NoteUnknownOutcome records that a writer was told that its outcome is unknown. Later lookups wait for AwaitWrites.
func (c *Cache[V]) NoteUnknownOutcome() { c.unknownOutcomes.Add(1) }

// Invalidate records that a transaction's outcome could not be determined. Later lookups wait for AwaitWrites and a new load.
func (c *Cache[V]) Invalidate() {
	c.NoteUnknownOutcome()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.setRowsLocked(nil)
	c.writtenDuringLoad = nil
}

// Close frees the snapshots. Later lookups return reason.
func (c *Cache[V]) Close(reason error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.setRowsLocked(nil)
	c.writtenDuringLoad = nil
	c.closed = reason
}
