package engine

import (
	"bytes"
	"context"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/dispatch"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/engine/scheduler/keycache"
	"github.com/kafkafence/persistence/internal/engine/stats"
	"github.com/kafkafence/persistence/internal/format"
)

// storage is where a partition's keys are: all in memory, or in a local store with a cache. It is the only place where the driver
// and the queries meet that difference.
type storage interface {
	// These methods are for the takeover, before any call.

	// open recovers the partition, and checks that the flow can read its state.
	open(ctx context.Context) (hasCollections bool, err error)
	// eachState visits the stored states, and eachEntry the entries of their collections.
	eachState(ctx context.Context, visit func(key string, state *keystate.Encoded) error) error
	eachEntry(ctx context.Context, visit func(key, tag string, data []byte) error) error
	// findReservedKey returns a key that has a state and starts with format.KeyPrefix, or "".
	findReservedKey(ctx context.Context) (string, error)
	// resumeCleanup finds the dropped collections whose entries are not deleted yet, unless open has done that.
	resumeCleanup() error
	// missingRows returns the ascending offsets that the entries of format.MissingRowKey list. Call it at most once.
	missingRows() ([]int64, error)
	// cache returns the scheduler's cache, or nil if all keys are in memory.
	cache() scheduler.Cache
	// grace returns what the snapshots show of an earlier owner's grace period.
	grace() (dispatch.StoredGrace, error)
	// recoveredTimers describes the timers in the snapshots.
	recoveredTimers() (recoveredTimers, error)
	// firstTimerFrom returns the earliest due time, from the given one on, of the keys' first timers, or timer.Never. No call may
	// have run yet.
	firstTimerFrom(from int64) (int64, error)
	// sampleKeys iterates over some or all stored keys, as evidence about the input's partitioner.
	sampleKeys() iter.Seq[string]
	// joinCachePool makes the cache share the member's memory budget until leave is called.
	joinCachePool() (leave func())
	// shrinkInterval returns how often to call shrink, or 0 for never.
	shrinkInterval() time.Duration

	// The caller of these methods holds the runner's lock.

	// trim lets the cache evict keys after each burst of calls.
	trim()
	// shrink lets the cache free memory at each shrinkInterval, and after each tick.
	shrink()
	// pollLimit returns why no more events may be polled, or nil.
	pollLimit() *stall.Wait
	// addStats adds the number of keys, and the timers of uncached keys that are due at now.
	addStats(s *stats.Stats, now int64)

	// These methods may block.

	// catchUp waits until visitKey finds all that has committed.
	catchUp(ctx context.Context) error
	// visitAll visits the keys that have a state.
	visitAll(t *tickCall, visitor func(*call.Key) error) error
	// visitKey visits one key, even if it has no state.
	visitKey(t *tickCall, key string, visitor func(*call.Key) error) error
	// readStoredState reads the state of a result for which the scheduler has set scheduler.QueryResult.Stored.
	readStoredState(key string, result scheduler.QueryResult) scheduler.QueryResult
	// readEntries reads the committed entries of the key that a result belongs to.
	readEntries(ctx context.Context, key string, result scheduler.QueryResult, q entries.Query) ([]entries.Row, error)
	// keyBatches iterates over the keys, which may include deleted ones. It ends after an error.
	keyBatches(ctx context.Context) iter.Seq2[[]string, error]
	// addToPage adds the first keys to a page, or else returns a cursor for them. The partition is number i of n.
	addToPage(ctx context.Context, page *keystate.PageBuilder, i, n int) (*keycache.KeyCursor, error)
	// endPaging frees what addToPage keeps for its next call.
	endPaging()
}

type memoryStorage struct {
	d           *driver
	storedGrace dispatch.StoredGrace
	savedAt     time.Time          // the timestamp of the last snapshot that open has read
	listedRows  map[int64]struct{} // the result of missingRows, from open until its call
	indexing    sync.Mutex         // held while the key index is built or read; acquired before the runner's lock
}

// open recovers the partition's keys from the snapshot topic into memory, and reports whether the partition has
// used collections. It also recovers the ledger, the list of missing rows and the stored grace period, and
// queues the entries of dropped collections for deletion. It fails if the codec cannot read the version of a
// key's latest snapshot.
func (m *memoryStorage) open(ctx context.Context) (hasCollections bool, err error) {
	spec := &m.d.f.spec
	r := keystate.NewRecoverer(m.d.store)
	m.listedRows = make(map[int64]struct{})
	apply := func(s persistence.Snapshot) error {
		// The ledger is stored like an entry of a collection, but belongs to the dispatcher and not to a key.
		if format.IsLedger(s.Key) && format.KindOf(s.Headers) == format.KindEntry {
			m.d.storedLedger = bytes.Clone(s.Value)
			return nil
		}
		if offset, isMissingRow := format.ParseMissingRowKey(s.Key); isMissingRow && format.KindOf(s.Headers) == format.KindEntry {
			m.listRow(offset, s.Value != nil)
			return nil
		}
		m.storedGrace.Observe(s.LogOffset, s.Headers)
		m.savedAt = s.Timestamp
		return r.Apply(s)
	}
	forget := func() {
		m.d.storedLedger = nil
		clear(m.listedRows)
		r.Reset()
	}

	read, err := m.d.p.Recover(ctx, apply, forget)
	if err == nil {
		err = spec.CheckSnapshotTopic(read.Topic)
	}
	if err == nil {
		err = r.Finish(read.Tombstones, spec.CheckEntryTag)
	}

	m.d.cleaner.Add(r.Entries.Garbage())
	return r.Entries.Used(), err
}

func (m *memoryStorage) eachState(_ context.Context, visit func(key string, state *keystate.Encoded) error) error {
	for key, e := range m.d.store.All() {
		if e.Encoded == nil {
			continue
		}
		if err := visit(key, e.Encoded); err != nil {
			return err
		}
	}
	return nil
}

func (m *memoryStorage) eachEntry(_ context.Context, visit func(key, tag string, data []byte) error) error {
	for key, e := range m.d.store.All() {
		for row := range m.d.store.CollectionsOf(e).Recovered() {
			if err := visit(key, row.Tag, row.Value); err != nil {
				return err
			}
		}
	}
	return nil
}

func (m *memoryStorage) listRow(offset int64, isMissing bool) {
	if isMissing {
		m.listedRows[offset] = struct{}{}
	} else {
		delete(m.listedRows, offset)
	}
}

func (m *memoryStorage) missingRows() ([]int64, error) {
	offsets := slices.Sorted(maps.Keys(m.listedRows))
	m.listedRows = nil
	return offsets, nil
}

func (m *memoryStorage) recoveredTimers() (recoveredTimers, error) {
	return recoveredTimers{earliest: m.d.store.Timers.Earliest(), savedAt: m.savedAt}, nil
}

func (m *memoryStorage) firstTimerFrom(from int64) (int64, error) {
	earliest := int64(timer.Never)
	for _, timers := range m.d.store.Timers.All() {
		if due := timers[0].At; due >= from {
			earliest = min(earliest, due)
		}
	}
	return earliest, nil
}

func (m *memoryStorage) findReservedKey(context.Context) (string, error) {
	for key := range m.sampleKeys() {
		if strings.HasPrefix(key, format.KeyPrefix) {
			return key, nil
		}
	}
	return "", nil
}

// sampleKeys yields every key that has a state, which findReservedKey relies on.
func (m *memoryStorage) sampleKeys() iter.Seq[string] {
	return func(yield func(string) bool) {
		for key, e := range m.d.store.All() {
			if e.Exists() && !yield(key) {
				return
			}
		}
	}
}

func (m *memoryStorage) catchUp(context.Context) error        { return nil }
func (m *memoryStorage) resumeCleanup() error                 { return nil }
func (m *memoryStorage) cache() scheduler.Cache               { return nil }
func (m *memoryStorage) grace() (dispatch.StoredGrace, error) { return m.storedGrace, nil }
func (m *memoryStorage) joinCachePool() (leave func())        { return func() {} }
func (m *memoryStorage) shrinkInterval() time.Duration        { return 0 }
func (m *memoryStorage) trim()                                {}
func (m *memoryStorage) shrink()                              {}
func (m *memoryStorage) pollLimit() *stall.Wait               { return nil }
func (m *memoryStorage) addStats(s *stats.Stats, _ int64)     { s.Keys += m.d.store.Len() }

func (m *memoryStorage) visitAll(t *tickCall, visitor func(*call.Key) error) error {
	var all iter.Seq2[string, *keystate.Entry]
	m.d.runner.Do(func() { all = m.d.store.All() }) // it modifies the store, which queries read during a tick

	for key, e := range all {
		if !e.Exists() {
			continue
		}
		if _, err := t.visit(key, e, visitor); err != nil {
			return err
		}
	}
	return nil
}

func (m *memoryStorage) visitKey(t *tickCall, key string, visitor func(*call.Key) error) error {
	var e *keystate.Entry
	m.d.runner.Do(func() { e = m.d.store.Get(key) })
	_, err := t.visit(key, e, visitor)
	return err
}

func (m *memoryStorage) readStoredState(_ string, result scheduler.QueryResult) scheduler.QueryResult {
	return result
}

func (m *memoryStorage) readEntries(_ context.Context, key string, result scheduler.QueryResult, q entries.Query) ([]entries.Row, error) {
	return result.Collections.Read(key, nil, q)
}

func (m *memoryStorage) keyBatches(context.Context) iter.Seq2[[]string, error] {
	return func(yield func([]string, error) bool) {
		var keys []string
		m.d.runner.Do(func() { keys = m.d.store.AppendKeys(nil) })
		yield(keys, nil)
	}
}

// addToPage adds the partition's lowest keys above page.After to the page, marked with the index i. All keys
// are in memory, so it returns no cursor.
func (m *memoryStorage) addToPage(_ context.Context, page *keystate.PageBuilder, i, _ int) (*keycache.KeyCursor, error) {
	m.indexing.Lock()
	defer m.indexing.Unlock()
	m.d.runner.Lock()
	defer m.d.runner.Unlock()

	// CollectKeys sorts all keys if it has no index. That must not block folds, so only m.indexing is held meanwhile.
	sortUnlocked := func(keys []string) {
		m.d.runner.Unlock()
		defer m.d.runner.Lock()
		slices.Sort(keys)
	}
	m.d.store.CollectKeys(page, i, sortUnlocked)
	return nil, nil
}

func (m *memoryStorage) endPaging() {
	m.indexing.Lock()
	defer m.indexing.Unlock()
	m.d.runner.Do(m.d.store.DropIndex)
}
