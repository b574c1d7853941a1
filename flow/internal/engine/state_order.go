package engine

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/ordered"
	"github.com/kafkafence/persistence/internal/replica"
)

// pageBuilder selects the size smallest keys greater than after, in memory proportional to size.
type pageBuilder struct {
	after string
	size  int
	keys  []pageKey
	bound string // if not empty, keys greater than bound cannot be on the page
}

// pageKey is a key and the index of its partition among those that are paged. Several modules may have the same key.
type pageKey struct {
	key       string
	partition int
}

// isPast reports whether a key is known to sort after the page.
func (p *pageBuilder) isPast(key string) bool { return p.bound != "" && key > p.bound }

func (p *pageBuilder) add(key string, partition int) {
	if key <= p.after || p.isPast(key) {
		return
	}
	if p.keys = append(p.keys, pageKey{key, partition}); len(p.keys) >= 2*p.size+64 {
		p.keys = p.first()
		p.bound = p.keys[len(p.keys)-1].key
	}
}

// first returns the keys of the page in order. It includes all duplicates of the last key, because
// the next page starts after that key.
func (p *pageBuilder) first() []pageKey {
	slices.SortFunc(p.keys, func(a, b pageKey) int { return cmp.Compare(a.key, b.key) })
	n := min(len(p.keys), p.size)
	for n > 0 && n < len(p.keys) && p.keys[n].key == p.keys[n-1].key {
		n++
	}
	return p.keys[:n]
}

// keyIndex orders the keys of a stateStore for paging. It exists only after a page was requested, and is dropped
// once the keys have changed so much that sorting them again costs no more than those changes did.
type keyIndex struct {
	sorted  []string              // the keys when the index was created; may include deleted ones
	added   ordered.Map[struct{}] // the keys added since
	batch   ordered.Batch
	changes int // how many more keys may be added or deleted
}

// minIndexChanges keeps a small index from being rebuilt for every few changes.
const minIndexChanges = 1024

// after iterates in order over the keys above after, each once.
func (x *keyIndex) after(after string) iter.Seq[string] {
	return func(yield func(string) bool) {
		first, _ := slices.BinarySearch(x.sorted, after+"\x00")
		old := x.sorted[first:]
		for key := range x.added.From(after + "\x00") {
			for ; len(old) > 0 && old[0] <= key; old = old[1:] {
				if old[0] != key && !yield(old[0]) {
					return
				}
			}
			if !yield(key) {
				return
			}
		}
		slices.Values(old)(yield)
	}
}

// countChange records that a key was added or deleted.
func (s *stateStore) countChange() {
	if s.index.changes--; s.index.changes < 0 {
		s.index = nil
	}
}

// rowCursor iterates in key order over the stored rows that have a state. It reads them in chunks that
// double in size, so that it reads at most about twice as many rows as its caller needs.
type rowCursor struct {
	lease *replica.Lease
	after []byte // the last key read
	chunk int
	rows  []replica.Row // read and not yet returned
	ended bool
}

const maxRowChunk = 1024

// newRowCursor starts after the given key, or at the first row if it is nil.
func newRowCursor(lease *replica.Lease, after []byte, firstChunk int) *rowCursor {
	return &rowCursor{lease: lease, after: after, chunk: min(firstChunk, maxRowChunk)}
}

// next returns the next row, or nil at the end and after an error.
func (c *rowCursor) next(ctx context.Context) (row *replica.Row, err error) {
	for {
		for len(c.rows) > 0 {
			if row, c.rows = &c.rows[0], c.rows[1:]; format.HasState(row.Value, row.Headers) {
				return row, nil
			}
		}
		if err := context.Cause(ctx); err != nil || c.ended {
			return nil, err
		}
		rows, err := c.lease.Rows(c.after, c.chunk)
		if c.ended = err != nil || len(rows) == 0; c.ended {
			return nil, err
		}
		c.rows, c.after, c.chunk = rows, append([]byte{}, rows[len(rows)-1].Key...), min(2*c.chunk, maxRowChunk)
	}
}

// keyCursor iterates in order over the keys of a partition with a local store. It includes every key that has
// a state throughout the iteration, committed or not, and may include deleted ones.
type keyCursor struct {
	partition int    // see pageKey
	key       string // the current key; empty at the end

	rows   *rowCursor
	stored string   // the next stored key; empty at the end
	recent []string // the sorted keys whose newest state was not in the store when the iteration began
}

// advance moves to the next key.
func (c *keyCursor) advance(ctx context.Context) error {
	if c.stored == c.key {
		row, err := c.rows.next(ctx)
		if err != nil && ctx.Err() == nil {
			return queryErrorOf(err)
		}
		if err != nil {
			return fmt.Errorf("flow: listing keys: %w", err)
		}
		if c.stored = ""; row != nil {
			c.stored = string(row.Key)
		}
	}
	if c.key = c.stored; len(c.recent) > 0 && (c.stored == "" || c.recent[0] <= c.stored) {
		c.key, c.recent = c.recent[0], c.recent[1:]
	}
	return nil
}
