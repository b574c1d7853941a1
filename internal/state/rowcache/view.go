package rowcache

import (
	"bytes"
	"slices"

	"github.com/kafkafence/persistence/store"
)

// view is the young generation at one moment, in key order. It needs no lock. While it is open, writes add records
// instead of overwriting them.
type view struct {
	generation *generation
	chunks     chunks
	runs       []run
	batches    int64 // Cache.batches at that moment
}

func (v view) close() { v.generation.views.Add(-1) }

// between returns a cursor over the keys in [from, to).
func (v view) between(from, to []byte) cursor {
	var parts []run
	for _, r := range v.runs {
		r = v.chunks.from(r, from)
		if len(r) == 0 || bytes.Compare(v.chunks.at(r[0]).key(), to) >= 0 {
			continue // the usual case, which saves the second search
		}
		beyond := v.chunks.from(r, to)
		parts = append(parts, r[:len(r)-len(beyond)])
	}
	return newCursor(v.chunks, parts)
}

// ops iterates over all rows.
func (v view) ops(yield func(store.Op) bool) {
	for cur := newCursor(v.chunks, slices.Clone(v.runs)); cur.current != nil; cur.advance() {
		op := store.Op{Key: cur.current.key(), Value: cur.current.value()}
		if cur.current.deleted() {
			op.Kind = store.Delete
		}
		if !yield(op) {
			return
		}
	}
}
