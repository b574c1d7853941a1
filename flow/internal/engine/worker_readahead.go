package engine

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/internal/replica"
)

// loadForEvent is load for the key of the next event, and usually for the missing keys of the events behind it too.
// In that case it may leave the event's own key out, and the next call reads that key alone.
func (w *worker) loadForEvent(t *task) error {
	cache := w.store.cache
	if w.inbox.replaying() || t.position.offset < cache.readAhead.unseen {
		return w.load(string(t.key))
	}
	room := cache.share.AheadLimit() - cache.ahead.bytes
	limit := max(min(int(room/cache.meanSize()), cache.readAhead.maxKeys), 1)
	keys := cache.readAhead.missingKeys(&w.inbox.events, limit, func(key []byte) bool { return w.store.getBytes(key) != nil })
	if len(keys) == 1 {
		return w.load(string(t.key))
	}
	return w.loadAhead(keys, room)
}

// loadAhead adds keys to the cache until they take room bytes. The caller holds the turn and w.mu, which is released
// during the read. The rows stay current for the same reason as in load: see the invariants of stateCache.
func (w *worker) loadAhead(keys [][]byte, room int64) error {
	cache, first := w.store.cache, keys[0]
	w.mu.Unlock()
	before := w.waiting.Swap(waitStoredKey)
	slices.SortFunc(keys, bytes.Compare)
	keys = slices.CompactFunc(keys, bytes.Equal)
	rows, err := cache.lease.GetMany(keys, replica.ReadLimit{Bytes: room, Time: maxAheadTime})
	w.waiting.Store(before)
	w.mu.Lock()
	if err != nil {
		return fmt.Errorf("flow: reading key %q and those of later events: %w", first, err)
	}
	added := 0
	for ; added < len(rows) && room > 0; added++ {
		it, err := w.installCounted(string(rows[added].Key), rows[added])
		if err != nil {
			continue // load reports it when the key's event is next, after the earlier events are folded
		}
		cache.misses++
		if room -= it.size; room >= 0 {
			cache.keepUntilUsed(it)
		}
	}
	cache.readAhead.adapt(len(keys), added)
	w.trim()
	return nil
}
