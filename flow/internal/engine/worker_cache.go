package engine

import (
	"context"
	"fmt"
	"sync"

	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/replica"
	"github.com/kafkafence/persistence/internal/wait"
)

// This file has the methods by which a worker fills and empties its stateCache and timer.Window. They are
// called only with a local store.

// readiness is the result of prepareStep.
type readiness int

const (
	stepReady       readiness = iota
	stepReloaded              // the worker's state has changed, so the step must be chosen again
	stepNeedsTimers           // maintainCache must run first
)

// prepareStep makes sure that the next step's key is cached. t is the next event or nil, and timerTurn
// says whether a due timer would go before it. The caller holds w.mu and the turn.
func (w *worker) prepareStep(t *task, now int64, timerTurn bool) (readiness, error) {
	if timerTurn && w.timers.StoredGoesFirst(now) {
		w.loadingTimer = max(w.timers.Earliest(), 1)
		defer func() { w.loadingTimer = 0 }()
		key, ok := w.timers.Window.Pop()
		switch {
		case !ok:
			return stepNeedsTimers, nil
		case w.store.get(key) != nil: // its timers are indexed already
			return stepReloaded, nil
		}
		return stepReloaded, w.load(key)
	}
	switch {
	case timerTurn && w.timers.HasDue(now) && !w.nextTimerAwaitsCommit():
		key, _ := w.timers.Peek()
		w.store.cache.use(w.store.cache.item(w.store.get(key)), -1)
	case t != nil && len(t.key) > 0:
		e := w.store.getBytes(t.key)
		if e == nil {
			return stepReloaded, w.loadForEvent(t)
		}
		it := w.store.cache.item(e)
		if it.list == &w.store.cache.ahead {
			w.trim() // as load does, because the steps since the read may have made their states larger
			w.store.cache.release(it)
			return stepReloaded, nil
		}
		w.store.cache.use(it, t.position.offset)
	}
	return stepReady, nil
}

// load adds a key to the cache. The caller holds the turn and w.mu, which is released during the read.
func (w *worker) load(key string) error {
	w.trim()
	cache := w.store.cache
	cache.misses++
	w.mu.Unlock()
	before := w.waiting.Swap(waitStoredKey)
	row, found, err := cache.lease.Get([]byte(key))
	if found && err == nil {
		err = cache.lease.Recount(&row)
	}
	w.waiting.Store(before)
	w.mu.Lock()
	if err != nil {
		return fmt.Errorf("flow: reading key %q: %w", key, err)
	}
	if !found {
		row.Source = -1
	}
	_, err = w.installCounted(key, row)
	return classifyRecoveryError(err)
}

// install adds the current row of a key that is not cached. The caller holds w.mu and the turn.
func (w *worker) install(key string, row replica.Row) (*cacheItem, error) {
	if err := w.store.cache.lease.Recount(&row); err != nil {
		return nil, err
	}
	return w.installCounted(key, row)
}

// installCounted is install for a row that Lease.Recount has corrected.
func (w *worker) installCounted(key string, row replica.Row) (*cacheItem, error) {
	loaded, timers, err := entryFromRow(w.spec.Codec, row)
	if err != nil {
		return nil, err
	}
	secondary, err := parseSourceOffsets(snapshotOfRow(row))
	if err != nil {
		return nil, err
	}
	collections, err := parseCollections(snapshotOfRow(row))
	if err != nil {
		return nil, err
	}
	cache, it := w.store.cache, &cacheItem{entry: *loaded, key: key, lastEvent: -1, unused: true}
	e := &it.entry
	if skipped, ok := cache.skipped.take(key); ok {
		e.source, secondary, it.lastEvent, it.advanced = skipped.source, skipped.secondary, skipped.lastEvent, true
	}
	w.store.put(key, e)
	if w.store.setSecondary(e, secondary); row.Value == nil && !w.store.mayBeReplayed(e, cache.skipped.done) {
		w.store.setSecondary(e, nil) // so that a new state does not inherit the offsets of former inputs
	}
	w.timers.Update(key, &e.scheduled, timers)
	cache.add(it)
	w.store.setCollections(e, collections)
	w.resize(it, len(row.Value))
	return it, nil
}

// measure updates the size of a key after a step. The length of a state is known only when it is encoded,
// so a new state, and one that has had many steps without a write, is encoded now. The snapshot reuses the
// result unless the key changes again. The caller holds w.mu.
func (w *worker) measure(ch *change) {
	e, it := ch.entry, w.store.cache.item(ch.entry)
	stateBytes := int(it.stateBytes)
	if n := ch.stepCount; ch.encoded == nil && e.state != nil && (n == 1 && stateBytes == 0 || !ch.ready && n&(n-1) == 0) {
		_ = w.codec.encodeChange(ch, w.store.newerVersion(e)) // an error counts only when the state is written
	}
	if ch.encoded != nil || !e.exists() {
		stateBytes = len(ch.encoded)
	}
	w.resize(it, stateBytes)
}

// resize updates the estimated memory of a cached key. The caller holds w.mu.
func (w *worker) resize(it *cacheItem, stateBytes int) {
	w.store.cache.resize(it, stateBytes, secondaryBytes*len(w.store.secondaryOffsets(&it.entry))+w.store.collectionsOf(&it.entry).Bytes())
}

// pinned reports whether an item must stay cached. If the reason is a change that waits for a commit, it
// also flushes that change, and counts the item in flushingBytes. The caller holds w.mu.
func (w *worker) pinned(it *cacheItem) bool {
	ch := w.buffer.get(&it.entry)
	switch {
	case w.exec.busy(&it.entry): // not counted, because a stuck call must not block other keys
		return true
	case ch != nil:
		w.buffer.requestFlush(ch)
	case it.writes == 0:
		return w.rejections.concerns(it.key)
	}
	w.store.cache.flushingBytes += it.size
	return true
}

// evict removes an item that is not pinned. The caller holds w.mu.
func (w *worker) evict(it *cacheItem) {
	if timers := it.entry.timers(); len(timers) > 0 {
		w.timers.Window.Add(timer.Stored{At: timers[0].At, Key: it.key})
	}
	w.uninstall(it)
}

// uninstall reverses install. The caller holds w.mu.
func (w *worker) uninstall(it *cacheItem) {
	e, cache := &it.entry, w.store.cache
	// With one input, the next snapshot of a key without state comes from a later event, which covers the others.
	if it.advanced && (e.live() || w.sequencer.multiInput()) {
		cache.skipped.put(it.key, skippedKey{keyOffsets{e.source, w.store.secondaryOffsets(e)}, it.lastEvent})
	}
	w.timers.Remove(&e.scheduled)
	w.store.evict(it.key, e)
	cache.remove(it)
}

// pooledCache is a worker as a member of a cachepool.Pool.
type pooledCache struct {
	*sync.Mutex
	w *worker
}

// joinPool gives the cache its share of the budget. It must precede every step.
func (w *worker) joinPool() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.store.cache.share = w.store.cache.lease.CachePool().Join(pooledCache{&w.mu, w})
	w.reportCache()
}

// leavePool returns the cache's share when the ownership ends.
func (w *worker) leavePool() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.store.cache.share.Leave()
}

// Evict implements cachepool.Cache. It does nothing during a tick, which uses entries without the lock, and stops
// when no more changes may wait for a commit.
func (c pooledCache) Evict(until, bytes int64) {
	w, cache := c.w, c.w.store.cache
	if w.queries.tickRunning {
		return
	}
	w.reportCache()
	for target := cache.recent.bytes - bytes; cache.recent.bytes > target && !cache.full(); {
		it := cache.recent.oldest
		if it == nil || it.usedAt > until {
			break
		}
		if w.pinned(it) {
			it.unlink()
			cache.pinned.push(it)
			wait.Notify(w.progress)
		} else {
			w.evict(it)
		}
	}
	w.reportCache()
}

// reportCache exchanges the cache's usage for its current limits, and wakes the goroutines that a change affects. The
// caller holds w.mu.
func (w *worker) reportCache() {
	cache := w.store.cache
	wasFull := cache.full()
	if cache.report(); wasFull && !cache.full() {
		wait.Notify(w.wake)
	}
	w.timers.Window.Size = int(min(max(cache.limits.Timers/(2*timer.StoredBytes), 1), timer.MaxScan))
	if full := cache.skipped.bytes > cache.limits.Offsets; full != cache.skipped.full.Load() {
		cache.skipped.full.Store(full)
		wait.Notify(w.progress)
	}
}

// trim evicts the member's least recently used items if the budget is exceeded. A tick's keys count only once it
// has ended. The caller holds w.mu.
func (w *worker) trim() {
	if !w.queries.tickRunning {
		w.reportCache()
		w.store.cache.share.MakeRoom()
	}
}

// evictUnpinned evicts the items that Evict had to keep, if they are no longer pinned. The caller holds
// w.mu, and no tick may be visiting keys.
func (w *worker) evictUnpinned() {
	cache := w.store.cache
	wasFull := cache.full()
	cache.flushingBytes = 0
	for it := cache.pinned.oldest; it != nil; {
		next := it.newer
		if !w.pinned(it) {
			w.evict(it)
		}
		it = next
	}
	if w.reportCache(); wasFull {
		wait.Notify(w.wake)
	}
	if cache.flushingBytes > 0 { // a key that was in a call may have a change now
		wait.Notify(w.progress)
	}
}

// releaseCommitted frees the memory that a commit made unnecessary. The caller holds w.mu.
func (w *worker) releaseCommitted(writes []pendingWrite, before int64, done []int64) {
	for _, write := range writes {
		w.store.cache.endWrite(write.change, true)
		if e := write.change.entry; write.entries != nil {
			w.store.setCollections(e, write.entries.Committed(w.store.collectionsOf(e)))
			it := w.store.cache.item(e)
			w.resize(it, int(it.stateBytes))
		}
	}
	w.store.cache.skipped.advance(before, done)
	w.evictUnpinned()
}

// shrinkCache frees what a tick or a slow call has left in the cache, also for a worker that is idle.
func (w *worker) shrinkCache() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.queries.tickRunning {
		w.evictUnpinned()
		w.trim()
	}
}

// maintainCache runs between bursts. It trims the cache, and reads more stored timers if they may be due.
// It needs neither a slot nor the turn, because it may wait for the log reader.
func (w *worker) maintainCache(ctx context.Context) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.trim()
	if now := w.clockNow(); !w.stopping() && w.timers.Window.NeedsRefill(now) {
		if err := w.refillTimers(ctx, now); err != nil {
			err = fmt.Errorf("flow: reading timers: %w", err)
			w.markFailed(err)
			return err
		}
	}
	return nil
}

// refillTimers moves the timer window forward. The caller holds w.mu, which is released during the reads.
func (w *worker) refillTimers(ctx context.Context, now int64) (err error) {
	cache, window := w.store.cache, w.timers.Window
	after, catchUp := window.BeginRefill(now)
	w.waiting.Store(waitStoredTimer) // until idleTime
	limit := min(window.Size*cache.workers, timer.MaxScan)
	w.mu.Unlock()
	if catchUp {
		err = cache.lease.CatchUp(ctx)
	}
	var timers []replica.Timer
	if err == nil {
		timers, err = cache.lease.Timers(&replica.Timer{At: after.At, Key: []byte(after.Key)}, limit)
	}
	w.mu.Lock()
	if err == nil {
		window.EndRefill(timers, len(timers) < limit, func(key []byte) bool { return shard(key, cache.workers) == w.index })
	}
	return err
}

// appendUncommittedKeys appends the keys above after that have a change which is not committed yet.
func (w *worker) appendUncommittedKeys(keys []string, after string) []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, ch := range w.buffer.pending {
		if ch.key > after {
			keys = append(keys, ch.key)
		}
	}
	for ch := range w.store.cache.writing {
		if ch.key > after {
			keys = append(keys, ch.key)
		}
	}
	return keys
}
