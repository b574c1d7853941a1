package engine

import (
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/cachepool"
	"github.com/kafkafence/persistence/internal/replica"
)

// stateCache bounds a stateStore whose keys are also in a local store. It is a write-back cache, guarded
// by worker.mu.
//
// # Invariants
//
//   - A key without an entry has no uncommitted effect, so the lease has its current snapshot.
//   - Every step loads its key first. A key without a snapshot gets a blank entry.
//   - Entries are added only by the holder of the worker's turn, who alone can start a change. A row that
//     it reads without the lock is therefore still current when it is added.
//
// All workers of a member share one budget, and the least recently used entry of them all is evicted, by whichever
// worker needs the room (see package cachepool). If it is pinned (see worker.pinned), it moves to a second list
// instead, and its change is flushed. Its worker waits for a commit while that list is over its limit.
//
// An entry that was read ahead of its event is like any other, except that it is not evicted before its first use.
type stateCache struct {
	lease     *replica.Lease
	workers   int // the number of the partition's workers
	stateSize int // of the state's type
	share     *cachepool.Share
	limits    cachepool.Limits
	stamp     int64 // the pool's clock at the last report

	items   map[*entry]*cacheItem
	recent  cacheList
	pinned  cacheList
	ahead   cacheList            // items that were read for queued events, and are not used yet
	writing map[*change]struct{} // collected changes that are neither committed nor rejected

	flushingBytes int64 // size of the pinned items that the next commits release
	skipped       skippedOffsets
	readAhead     readAhead
	hits, misses  int64 // not yet passed to the lease
}

// cacheItem is an entry with its bookkeeping.
type cacheItem struct {
	entry      entry
	key        string
	size       int64 // estimated memory
	usedAt     int64 // stateCache.stamp when it was last used
	lastEvent  int64 // position of the key's last event in this ownership, or -1
	stateBytes int32 // length of the state when it was last encoded
	writes     int16 // number of its changes in stateCache.writing
	unused     bool  // no step has used the entry since it was loaded
	advanced   bool  // the source offsets may be ahead of the key's newest snapshot

	list         *cacheList
	newer, older *cacheItem
}

// Estimated memory of a cached key and of its optional parts.
const (
	cacheItemBytes = 272
	timerBytes     = 96
	secondaryBytes = 64
)

func newStateCache(lease *replica.Lease, workers, stateSize int, done []int64) *stateCache {
	c := &stateCache{lease: lease, workers: workers, stateSize: stateSize, items: make(map[*entry]*cacheItem), writing: make(map[*change]struct{})}
	c.readAhead = readAhead{maxKeys: initialAheadKeys}
	c.skipped.done = append(c.skipped.done, done...)
	return c
}

// report publishes the lookups and the memory in use, and adopts the current limits.
func (c *stateCache) report() {
	if c.hits+c.misses > 0 {
		c.lease.CountLookups(c.hits, c.misses)
		c.hits, c.misses = 0, 0
	}
	usage := cachepool.Usage{Recent: c.recent.bytes + c.ahead.bytes, Pinned: c.pinned.bytes, Offsets: c.skipped.bytes, Oldest: cachepool.Empty}
	if it := c.recent.oldest; it != nil {
		usage.Oldest = it.usedAt
	}
	c.stamp, c.limits = c.share.Report(usage)
}

// item returns the item of a cached entry.
func (c *stateCache) item(e *entry) *cacheItem {
	if it := c.recent.newest; it != nil && &it.entry == e {
		return it
	}
	return c.items[e]
}

func (c *stateCache) add(it *cacheItem) {
	c.items[&it.entry], it.usedAt = it, c.stamp
	c.recent.push(it)
}

func (c *stateCache) remove(it *cacheItem) {
	delete(c.items, &it.entry)
	it.unlink()
}

// keepUntilUsed protects an item from eviction until release or use is called.
func (c *stateCache) keepUntilUsed(it *cacheItem) {
	it.unlink()
	c.ahead.push(it)
}

// release makes an item that was read ahead equal to one that has just been loaded.
func (c *stateCache) release(it *cacheItem) {
	it.unlink()
	it.usedAt = c.stamp
	c.recent.push(it)
}

// meanSize returns the mean estimated memory of the items, or the least possible if there are none.
func (c *stateCache) meanSize() int64 {
	return max((c.recent.bytes+c.pinned.bytes+c.ahead.bytes)/int64(max(len(c.items), 1)), cacheItemBytes)
}

// use makes an item the most recently used one, and counts a hit unless it was loaded for this step.
// event is the position of the step's event, or -1.
func (c *stateCache) use(it *cacheItem, event int64) {
	it.lastEvent = max(it.lastEvent, event)
	if !it.unused {
		c.hits++
	}
	it.unused, it.usedAt = false, c.stamp
	it.unlink()
	c.recent.push(it)
}

// resize estimates an item's memory. A decoded state is assumed to take twice the bytes of its encoding.
func (c *stateCache) resize(it *cacheItem, stateBytes, otherBytes int) {
	size := int64(cacheItemBytes + c.stateSize + len(it.key) + 2*stateBytes + timerBytes*len(it.entry.timers()) + otherBytes)
	it.list.bytes += size - it.size
	it.size, it.stateBytes = size, int32(stateBytes)
}

// beginWrite pins the key of a collected change until endWrite.
func (c *stateCache) beginWrite(ch *change) {
	it := c.item(ch.entry)
	c.writing[ch] = struct{}{}
	it.writes++
	it.advanced = it.advanced && ch.readOnly // the snapshot of a read-only change may be left out
}

// endWrite records that a collected change was committed or rejected.
func (c *stateCache) endWrite(ch *change, committed bool) {
	it := c.item(ch.entry)
	delete(c.writing, ch)
	it.writes--
	it.advanced = it.advanced || !committed
}

// full reports whether the worker must wait for a commit before it changes more keys.
func (c *stateCache) full() bool { return c.flushingBytes >= c.limits.Pinned }

// cacheList is an intrusive doubly linked list of items, with their total size.
type cacheList struct {
	newest, oldest *cacheItem
	bytes          int64
}

func (l *cacheList) push(it *cacheItem) {
	if it.list, it.older = l, l.newest; l.newest == nil {
		l.oldest = it
	} else {
		l.newest.newer = it
	}
	l.newest, l.bytes = it, l.bytes+it.size
}

func (it *cacheItem) unlink() {
	l := it.list
	if it.newer == nil {
		l.newest = it.older
	} else {
		it.newer.older = it.older
	}
	if it.older == nil {
		l.oldest = it.newer
	} else {
		it.older.newer = it.newer
	}
	l.bytes -= it.size
	it.list, it.newer, it.older = nil, nil, nil
}

// skippedOffsets keeps the source offsets of evicted keys that no snapshot has, because their last events
// were skipped or read-only. A key's next snapshot must cover those events (see stateStore), so the offsets
// stay until the key is loaded again or its last event is committed.
//
// Polling pauses while there are too many, so committing the dispatched events must release them all. That is
// why positions decide, and not the offsets: those may include events that a former owner has folded, which are
// not polled yet. The key's snapshot has these anyway.
type skippedOffsets struct {
	keys   map[string]skippedKey
	bytes  int64
	before int64       // all positions below it are committed
	done   []int64     // the last committed offset of each input
	full   atomic.Bool // polling must pause until the offsets advance; the driver reads it without the lock
}

// skippedKey is what skippedOffsets keeps of a cacheItem.
type skippedKey struct {
	keyOffsets
	lastEvent int64
}

// keyOffsets is a key's source offsets in all inputs.
type keyOffsets struct {
	source    int64
	secondary sourceOffsets
}

func (o keyOffsets) size(key string) int64 {
	return int64(96 + len(key) + secondaryBytes*len(o.secondary))
}

// beyond reports whether the offsets include an event after done, the last committed offset of each input.
func (o keyOffsets) beyond(seq *sequencer, done []int64) bool {
	for i := 1; i < len(done) && len(o.secondary) > 0; i++ {
		if at, ok := o.secondary.get(seq.inputs[i].Topic); ok && at > done[i] {
			return true
		}
	}
	return o.source > done[0]
}

// put keeps a key's offsets, unless its last event is committed.
func (s *skippedOffsets) put(key string, o skippedKey) {
	if o.lastEvent < s.before {
		return
	}
	if s.keys == nil {
		s.keys = make(map[string]skippedKey)
	}
	s.keys[key] = o
	s.bytes += o.size(key)
}

// take removes and returns a key's offsets.
func (s *skippedOffsets) take(key string) (o skippedKey, ok bool) {
	if o, ok = s.keys[key]; ok {
		delete(s.keys, key)
		s.bytes -= o.size(key)
	}
	return o, ok
}

// advance records a commit of all positions below before, and drops the keys that it covers.
func (s *skippedOffsets) advance(before int64, done []int64) {
	if before <= s.before {
		return
	}
	s.before = before
	copy(s.done, done)
	for key, o := range s.keys {
		if o.lastEvent < before {
			s.take(key)
		}
	}
	if len(s.keys) == 0 {
		s.keys = nil
	}
}
