package engine

import (
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/ordered"
	"github.com/kafkafence/persistence/internal/wait"
)

func (w *worker) submitQuery(q query) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.queries.submit(q, w.tryAnswer)
}

// cancelQuery removes a query whose caller has stopped waiting.
func (w *worker) cancelQuery(result chan<- queryResult) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.queries.cancel(result)
}

// tryAnswer answers a query if the key's committed state is known, and reports whether it did. It
// requests a flush if the key has a pending change. The caller holds w.mu.
func (w *worker) tryAnswer(q query) bool {
	e := w.store.get(q.key)
	switch {
	case e == nil && w.store.cache != nil:
		q.result <- queryResult{stored: true, offset: w.queries.committedOffset}
		return true
	case w.queries.blocked():
		return false
	case e == nil:
		q.result <- queryResult{offset: w.queries.committedOffset}
		return true
	case w.exec.busy(e), containsEntry(w.buffer.deferred, e):
		return false
	}
	if ch := w.buffer.get(e); ch != nil {
		w.buffer.requestFlush(ch)
		wait.Notify(w.progress)
		return false
	}
	result := queryResult{exists: e.exists(), collections: w.store.collectionsOf(e), offset: max(w.queries.committedOffset, e.source+1)}
	if result.exists {
		before, err := w.codec.checkpoint(w.newCall(q.key, e))
		if result.copied, result.err = before.state, err; before.encoded != nil {
			result.encoded = before.encoded.clone()
		}
	}
	q.result <- result
	return true
}

// resolveQueries answers waiting queries after the collected writes, if any, were committed with the
// given input offset.
func (w *worker) resolveQueries(writes []pendingWrite, offset int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.queries.endCommit(offset)
	w.updateCommitted(writes)
	if len(w.queries.waiting) == 0 {
		return
	}
	committed := make(map[string]pendingWrite)
	for _, write := range writes {
		if write.worker == w {
			committed[write.change.key] = write
		}
	}
	w.queries.retry(func(q query) bool {
		write, ok := committed[q.key]
		if !ok {
			// The driver has just left a due change for a later cut. Waking it again would make it spin.
			if ch := w.buffer.get(w.store.get(q.key)); ch != nil && ch.ready {
				return false
			}
			return w.tryAnswer(q)
		}
		result := queryResult{exists: format.HasState(write.snapshot.Value, write.snapshot.Headers), offset: max(w.queries.committedOffset, write.snapshot.SourceOffset+1)}
		if result.exists {
			result.encoded = (&encodedState{write.snapshot.Value, write.change.version}).clone()
		}
		if write.entries != nil {
			result.collections = write.entries.Next
		}
		q.result <- result
		return true
	})
}

// holdQueries suspends queries during a tick, or resumes them.
func (w *worker) holdQueries(hold bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.queries.tickRunning = hold; !hold {
		w.queries.retry(w.tryAnswer)
	}
}

// closeQueries ends all queries without a result, when the ownership ends.
func (w *worker) closeQueries() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.queries.close()
}

// lacks reports, without waiting for a transaction, that a key has no committed state. A deleted key keeps its entry
// until the tombstone is committed. With a local store, only a query can tell.
func (w *worker) lacks(key string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return !w.queries.closed && w.store.cache == nil && w.store.get(key) == nil
}

// appendKeys appends all keys in the worker's store, which may include deleted ones.
func (w *worker) appendKeys(keys []string) []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.store.appendKeys(keys)
}

// collectKeys adds the worker's first keys to a page. It sorts the keys if there is no index, which does not
// block folds.
func (w *worker) collectKeys(p *pageBuilder, partition int) {
	w.indexing.Lock()
	defer w.indexing.Unlock()
	w.mu.Lock()
	defer w.mu.Unlock()
	index := w.store.index
	if index == nil {
		keys := w.store.appendKeys(nil)
		index = &keyIndex{batch: ordered.NewBatch(), changes: len(keys)/2 + minIndexChanges}
		w.store.index = index
		w.mu.Unlock()
		slices.Sort(keys)
		w.mu.Lock()
		index.sorted = keys
	}
	added := 0
	for key := range index.after(p.after) {
		if added == p.size || p.isPast(key) {
			return
		}
		if w.store.get(key) != nil {
			p.add(key, partition)
			added++
		}
	}
}

// lastCommitted returns a key's committed state, unless only a waiting query can tell it.
func (w *worker) lastCommitted(key string) (result queryResult, known bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	result.offset = w.queries.committedOffset
	switch {
	case w.queries.closed:
		result.err = fmt.Errorf("flow: key %q: %w", key, ErrElsewhere)
		return result, true
	case w.store.cache != nil:
		result.stored = true
		return result, true
	case !w.trackCommitted():
		return result, false
	}
	s, ok := w.committed.keys[key]
	if !ok {
		s = w.currentState(key, w.store.get(key))
	}
	result.exists, result.offset = s.state != nil || s.encoded != nil, max(result.offset, s.source+1)
	if result.copied = s.state; s.encoded != nil {
		result.encoded = s.encoded.clone()
	}
	return result, s.known
}

// trackCommitted reports whether committedStates is in use, and starts it if that is wanted and no transaction
// or tick is running. The caller holds w.mu.
func (w *worker) trackCommitted() bool {
	if w.committed.keys != nil {
		return true
	}
	if !w.keepCommitted.Load() || w.store.cache != nil || w.queries.blocked() {
		return false
	}
	w.committed.keys = make(map[string]committedState)
	for _, c := range w.exec.calls() {
		w.committed.keys[c.key] = committedState{}
	}
	for _, ch := range w.buffer.pending {
		w.committed.keys[ch.key] = committedState{changed: true}
	}
	for _, write := range w.buffer.deferred {
		w.committed.keys[write.change.key] = committedState{changed: true}
	}
	return true
}

// currentState copies the state of a key that is not in a call. e may be nil. The caller holds w.mu.
func (w *worker) currentState(key string, e *entry) committedState {
	if e == nil {
		return committedState{known: true, source: -1}
	}
	var c call
	s, err := w.codec.checkpoint(w.initCall(&c, key, e, nil))
	if e.encoded != nil && !w.codec.shallowCopySafe {
		s.encoded = s.encoded.clone() // a decoded state may alias these bytes, and be modified in place
	}
	return committedState{known: err == nil, source: s.source, state: s.state, encoded: s.encoded}
}

// beforeCall keeps the committed state of a key that a call may change. The caller holds w.mu.
func (w *worker) beforeCall(c *call) {
	if w.trackCommitted() {
		if _, ok := w.committed.keys[c.key]; !ok {
			w.committed.keys[c.key] = w.currentState(c.key, c.entry)
		}
	}
}

// afterCall drops the committed state of a key unless it has an uncommitted change. The caller holds w.mu.
func (w *worker) afterCall(c *call) {
	switch s, ok := w.committed.keys[c.key]; {
	case !ok || s.changed:
	case w.buffer.get(c.entry) != nil:
		s.changed = true
		w.committed.keys[c.key] = s
	default:
		delete(w.committed.keys, c.key)
	}
}

// updateCommitted applies the writes of a committed transaction. The caller holds w.mu.
func (w *worker) updateCommitted(writes []pendingWrite) {
	if !w.trackCommitted() {
		return
	}
	for _, write := range writes {
		if write.worker != w {
			continue
		}
		ch := write.change
		e := w.store.get(ch.key) // not ch.entry, because a deleted key may have been dropped and created again
		s := committedState{known: true, source: write.snapshot.SourceOffset, changed: w.buffer.get(e) != nil || containsEntry(w.buffer.deferred, e)}
		if inCall := w.exec.isDetached(e) || w.exec.current != nil && w.exec.current.key == ch.key; !s.changed && !inCall {
			delete(w.committed.keys, ch.key)
			continue
		}
		if format.HasState(write.snapshot.Value, write.snapshot.Headers) {
			s.encoded = &encodedState{write.snapshot.Value, ch.version}
		}
		w.committed.keys[ch.key] = s
	}
}
