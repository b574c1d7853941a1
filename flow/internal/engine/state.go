package engine

import (
	"bytes"
	"cmp"
	"fmt"
	"iter"
	"maps"
	"slices"

	"github.com/kafkafence/persistence/flow/internal/codecs"
	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/flow/internal/link"
	"github.com/kafkafence/persistence/flow/internal/timer"
)

// entry is the in-memory record of one key. There may be millions, so data that only a modified key
// needs is in its change.
type entry struct {
	source    int64          // offset of the last primary input event in the state, or -1; see stateStore
	state     codecs.Pointer // the decoded state; nil if there is none or it is still encoded
	encoded   *encodedState  // a recovered or rolled-back state, until it is first used
	scheduled timer.Set      // the key's timers
	sequence  *link.Sequence // nil unless another call is due at the time of the last outputs
}

// encodedState is a state's bytes and the codec version that wrote them.
type encodedState struct {
	data    []byte
	version int
}

// unreadableVersion marks a recovered state whose codec or version this release cannot read. Its
// data holds the codec tag instead of the state.
const unreadableVersion = 0

// checkReadable returns an error if the entry is marked with unreadableVersion.
func (e *entry) checkReadable(c codecs.Untyped, key string) error {
	if e.encoded == nil || e.encoded.version != unreadableVersion {
		return nil
	}
	_, err := codecs.VersionOf(c, string(e.encoded.data))
	return fmt.Errorf("flow: key %q: %w", key, err)
}

func (e *entry) exists() bool { return e.state != nil || e.encoded != nil }

// onlyWaits reports whether a key has no state, but events that wait for the watermark. No other timer outlives a state.
func (e *entry) onlyWaits() bool { return !e.exists() && len(e.timers()) > 0 }

// live reports whether the key's snapshot is not a tombstone.
func (e *entry) live() bool { return e.exists() || e.onlyWaits() }

func (e *entry) timers() []timer.Timer { return e.scheduled.All() }

// clone returns a deep copy, which is safe to decode with a codec whose states alias their input.
func (s *encodedState) clone() *encodedState { return &encodedState{bytes.Clone(s.data), s.version} }

// stateStore holds the keys of one worker in memory. It is guarded by worker.mu, except during
// recovery and ticks, when the worker does not run. An entry's address identifies its key in other
// components, so an entry must not be replaced while it has a change or a running call.
//
// With a local store it holds only some of the keys, and its stateCache decides which. That includes
// deleted keys, whose source offsets are then read from their tombstones.
//
// # Source offsets
//
// A replay skips a key's events up to its source offset. The offset must therefore never claim too
// much: each event of the key up to it either has its effect in the state committed with it, waits in its
// collections, or will never have one because it was skipped or dead-lettered. It follows that:
//
//   - When an event is abandoned because the partition is released, so are all later events.
//   - A skipped event advances the source offset.
//   - A deleted key stays in the store until the committed offset has passed its source offset.
//     Until then its events may arrive again, from a replay or a queue.
//   - A state has one source offset per input (see sourceOffsets). A key that was dropped from the
//     store may have had events in any input, so each snapshot covers all committed input offsets.
//   - A snapshot written by a timer or a tick covers the committed offset.
type stateStore struct {
	sequencer *sequencer // describes the partition's inputs
	entries   map[string]*entry
	cache     *stateCache // nil without a local store
	index     *keyIndex   // nil until a page is requested

	// Attributes that few keys have are kept in separate maps, to keep entry small.
	newerVersions map[*entry]int           // codec versions above the one that this release writes
	secondary     map[*entry]sourceOffsets // source offsets in the secondary inputs
	collections   map[*entry]*entries.Set
	onlyWaiting   map[*entry]struct{} // the keys for which entry.onlyWaits holds; not used with a cache

	sizeAfterPrune int         // len(secondary) after the last pruneSecondary
	tombstones     []tombstone // deleted keys that wait to be dropped, in order of tombstone.until
}

// tombstone is a deleted key whose events may be replayed until position until is committed.
type tombstone struct {
	key   string
	until int64
}

func newStateStore(sequencer *sequencer) stateStore {
	return stateStore{
		sequencer:     sequencer,
		entries:       make(map[string]*entry),
		newerVersions: make(map[*entry]int),
		secondary:     make(map[*entry]sourceOffsets),
		collections:   make(map[*entry]*entries.Set),
		onlyWaiting:   make(map[*entry]struct{}),
	}
}

// get returns a key's entry, or nil. A deleted key may still have an entry.
func (s *stateStore) get(key string) *entry { return s.entries[key] }

// getBytes is like get, and does not allocate a string for the key.
func (s *stateStore) getBytes(key []byte) *entry { return s.entries[string(key)] }

func (s *stateStore) put(key string, e *entry) {
	if s.entries[key] = e; s.index != nil {
		s.index.added = s.index.added.With(s.index.batch, key, struct{}{})
		s.countChange()
	}
}

// delete drops the entry and source offsets of a key without state. A cache keeps them until they are evicted.
func (s *stateStore) delete(key string) {
	if s.cache != nil {
		return
	}
	if len(s.secondary) > 0 {
		delete(s.secondary, s.get(key))
	}
	if delete(s.entries, key); s.index != nil {
		s.countChange()
	}
}

// evict drops a key that the local store has.
func (s *stateStore) evict(key string, e *entry) {
	s.setSecondary(e, nil)
	s.setNewerVersion(e, 0)
	s.setCollections(e, nil)
	delete(s.entries, key)
}

// all iterates over the entries in no particular order, including those of deleted keys.
func (s *stateStore) all() iter.Seq2[string, *entry] { return maps.All(s.entries) }

// appendKeys appends the keys in no particular order, including deleted ones.
func (s *stateStore) appendKeys(keys []string) []string {
	return slices.AppendSeq(slices.Grow(keys, len(s.entries)), maps.Keys(s.entries))
}

// len returns the number of keys, including deleted ones, but not those that have only waiting events.
func (s *stateStore) len() int { return len(s.entries) - len(s.onlyWaiting) }

// recount keeps len correct after a key's state or timers have changed.
func (s *stateStore) recount(e *entry) {
	if e.onlyWaits() && s.cache == nil {
		s.onlyWaiting[e] = struct{}{}
	} else if len(s.onlyWaiting) > 0 {
		delete(s.onlyWaiting, e)
	}
}

// reset drops the keys recovered so far, when recovery restarts.
func (s *stateStore) reset() {
	clear(s.entries)
	clear(s.secondary)
	clear(s.collections)
}

// compact frees unused memory after a recovery that deleted about the given number of keys.
func (s *stateStore) compact(deleted int64) {
	s.entries, s.secondary, s.collections = shrink(s.entries, deleted), shrink(s.secondary, deleted), shrink(s.collections, deleted)
}

// shrink copies a map that has lost most of its entries, because a Go map never releases its buckets.
func shrink[K comparable, V any](m map[K]V, deleted int64) map[K]V {
	if deleted <= int64(len(m)) {
		return m
	}
	small := make(map[K]V, len(m))
	maps.Copy(small, m)
	return small
}

// newerVersion returns the codec version of a key's state if it is above the version that this
// release writes, and 0 otherwise. Such a state is written back in its own version; see flow.WriteOlder.
func (s *stateStore) newerVersion(e *entry) int { return s.newerVersions[e] }

// setNewerVersion sets the result of newerVersion for a key.
func (s *stateStore) setNewerVersion(e *entry, version int) {
	if version > 0 {
		s.newerVersions[e] = version
	} else if len(s.newerVersions) > 0 {
		delete(s.newerVersions, e)
	}
}

// collectionsOf returns a key's collections, including their uncommitted changes.
func (s *stateStore) collectionsOf(e *entry) *entries.Set { return s.collections[e] }

// setCollections replaces a key's collections.
func (s *stateStore) setCollections(e *entry, set *entries.Set) {
	if set != nil {
		s.collections[e] = set
	} else if len(s.collections) > 0 {
		delete(s.collections, e)
	}
}

// restore resets a key's state, collections and source offsets, but not its timers, to a checkpoint.
func (s *stateStore) restore(e *entry, to *checkpoint) {
	e.source, e.state, e.encoded = to.source, to.state, to.encoded
	e.sequence = to.sequence
	s.setNewerVersion(e, to.newerVersion)
	s.setSecondary(e, to.secondary)
	s.setCollections(e, to.collections)
}

// secondaryOffsets returns a key's source offsets in the secondary inputs.
func (s *stateStore) secondaryOffsets(e *entry) sourceOffsets { return s.secondary[e] }

// setSecondary replaces a key's source offsets in the secondary inputs.
func (s *stateStore) setSecondary(e *entry, m sourceOffsets) {
	if len(m) > 0 {
		s.secondary[e] = m
	} else if len(s.secondary) > 0 {
		delete(s.secondary, e)
	}
}

// contains reports whether an event is already folded into a key's state.
func (s *stateStore) contains(e *entry, event inputOffset) bool {
	if event.input == 0 {
		return event.offset <= e.source
	}
	at, ok := s.secondaryOffsets(e).get(s.sequencer.inputs[event.input].Topic)
	return ok && event.offset <= at
}

// advanceSource records an event as the last one of its input that a key's state contains.
func (s *stateStore) advanceSource(e *entry, event inputOffset) {
	if s.cache != nil {
		s.cache.item(e).advanced = true
	}
	if event.input == 0 {
		e.source = event.offset
		return
	}
	s.setSecondary(e, s.secondaryOffsets(e).with(s.sequencer.inputs[event.input].Topic, event.offset))
}

// sourceSum returns the sum of a key's source offsets, which changes as events are folded. It helps
// to recognize a timer call after a rollback; see rejectedStep.
func (s *stateStore) sourceSum(e *entry) int64 {
	n := e.source
	for _, m := range s.secondaryOffsets(e) {
		n += m.offset
	}
	return n
}

// pruneSecondary drops the secondary source offsets that the committed offsets in done cover. To
// amortize the scan, it waits until their number has doubled.
func (s *stateStore) pruneSecondary(done []int64) {
	if len(s.secondary) < 2*s.sizeAfterPrune+1000 {
		return
	}
	committed := sourceOffsets(nil).raisedTo(s.sequencer, done)
	maps.DeleteFunc(s.secondary, func(_ *entry, m sourceOffsets) bool { return m.coveredBy(committed) })
	s.sizeAfterPrune = len(s.secondary)
}

// isBlank reports whether an entry has no state, no waiting events and no source offsets.
func (s *stateStore) isBlank(e *entry) bool {
	return e.source < 0 && !e.live() && len(s.secondaryOffsets(e)) == 0
}

// pinnedByFormerInput reports whether a key must be kept even if it is deleted, because it contains
// events of a former input that could be replayed if that topic is consumed again.
func (s *stateStore) pinnedByFormerInput(e *entry) bool {
	return slices.ContainsFunc(s.secondaryOffsets(e), func(at topicOffset) bool {
		return s.sequencer.index(at.topic) < 0 && !sourceOffsets{at}.coveredBy(s.sequencer.formerInputs)
	})
}

// mayBeReplayed reports whether a key contains events beyond done, the last committed offset of each
// input, or is pinned by a former input.
func (s *stateStore) mayBeReplayed(e *entry, done []int64) bool {
	return keyOffsets{e.source, s.secondaryOffsets(e)}.beyond(s.sequencer, done) || s.pinnedByFormerInput(e)
}

// addTombstone schedules a key without state to be dropped once position until is committed.
func (s *stateStore) addTombstone(key string, until int64) {
	if s.cache == nil {
		s.tombstones = append(s.tombstones, tombstone{key, until})
	}
}

// addTombstoneInOrder is like addTombstone, and raises until if needed to keep the queue sorted.
func (s *stateStore) addTombstoneInOrder(key string, until int64) {
	if n := len(s.tombstones); n > 0 {
		until = max(until, s.tombstones[n-1].until)
	}
	s.addTombstone(key, until)
}

// sortTombstones sorts the queue after recovery, which adds tombstones in no particular order.
func (s *stateStore) sortTombstones() {
	slices.SortFunc(s.tombstones, func(a, b tombstone) int { return cmp.Compare(a.until, b.until) })
}

// dropTombstones drops the deleted keys whose events cannot be replayed any more. All positions below
// before are committed, and done has the last committed offset of each input. Keys that are dirty (have
// uncommitted changes) or busy (are in a call) are kept.
func (s *stateStore) dropTombstones(before int64, done []int64, dirty, busy func(*entry) bool) {
	n := 0
	for ; n < len(s.tombstones) && s.tombstones[n].until < before; n++ {
		t := s.tombstones[n]
		e := s.get(t.key)
		switch {
		case e == nil || dirty(e) || s.pinnedByFormerInput(e) || !busy(e) && e.live(): // a call changes the entry without the lock
		// If the key's next snapshot is a tombstone, the key is queued again.
		case !busy(e) && !s.mayBeReplayed(e, done):
			s.delete(t.key)
		default:
			// Check again later, backing off by the number of events since the check was due.
			s.addTombstoneInOrder(t.key, min(2*before-t.until, before+maxKeysPerCommit))
		}
	}
	clear(s.tombstones[:n])
	s.tombstones = s.tombstones[n:]
}
