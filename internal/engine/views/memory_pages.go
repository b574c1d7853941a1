package views

import (
	"strings"
	"sync"

	"github.com/kafkafence/persistence/internal/base/ordered"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Row is a key with its state.
type Row struct {
	Key   string
	State codecs.Pointer
}

// keyIndex orders the visible keys of a Memory. The first page builds it, so a view that is never listed has none.
type keyIndex struct {
	build sync.Once

	// These fields are guarded by Memory.mu.
	keys   ordered.Map[struct{}]
	batch  ordered.Batch   // zero until the index is built
	missed map[string]bool // during the build, the keys that have changed and whether they exist; otherwise nil
}

// record notes that a key was written or deleted.
func (x *keyIndex) record(key string, exists bool) {
	switch {
	case x.missed != nil:
		x.missed[key] = exists
	case x.batch == 0: // there is no index to update
	case exists:
		x.keys = x.keys.With(x.batch, key, struct{}{})
	default:
		x.keys = x.keys.Without(x.batch, key)
	}
}

// buildIndex sorts the keys without holding the lock, because that can take a second, and Get must not wait so long.
func (v *Memory) buildIndex() {
	v.mu.Lock()
	unsorted := v.rows.Keys()
	v.index.missed = make(map[string]bool)
	v.mu.Unlock()

	built := keyIndex{batch: ordered.NewBatch()}
	for _, key := range unsorted {
		built.record(key, true)
	}

	v.mu.Lock()
	defer v.mu.Unlock()
	for key, exists := range v.index.missed {
		built.record(key, exists)
	}
	v.index.keys = built.keys
	v.index.batch = built.batch
	v.index.missed = nil
}

// Page returns the first n rows whose keys have the prefix and sort after the given key. Their states are shared.
func (v *Memory) Page(prefix, after string, n int) (page []Row) {
	v.mustAwaitRows()
	v.index.build.Do(v.buildIndex)

	v.mu.RLock()
	defer v.mu.RUnlock()
	for key := range v.index.keys.From(max(prefix, after+"\x00")) {
		if len(page) >= n || !strings.HasPrefix(key, prefix) {
			break
		}
		state, _ := v.rows.Get(key)
		page = append(page, Row{key, state})
	}
	return page
}
