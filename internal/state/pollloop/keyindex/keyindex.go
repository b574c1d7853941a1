// Package keyindex visits the keys of a partition's states in order, at a cost that follows the number of results.
//
// An Index only proposes candidates, and its caller looks each one up. The invariant: each key that has a state is outside all
// gaps, and is either in the Index's memory or a row of the local store. A candidate without a state only costs a lookup.
//
// Without a store, the memory has all keys. With a store, it has only those that the store may lack, and the two are merged.
//
// A store keeps tombstones for a while. In a queue with keys such as due/TIME/ID they pile up at the head, where each scan
// would read them again. The Index therefore remembers such a range as a gap:
//
//	stored rows                   due/01 to due/40 are tombstones, and due/41 has a state
//	a scan of "due/"              reads 41 rows, and adds the gap from "due/" to due/41
//	the next scan                 begins at due/41
//	a write of due/30             splits the gap in two
package keyindex

import (
	"slices"
	"strings"
	"sync"

	"github.com/kafkafence/persistence/internal/base/ordered"
	"github.com/kafkafence/persistence/internal/format"
)

const (
	// minNotesPerBuild is the number of changes that an Index with a store accepts, at least, before it forgets its keys.
	minNotesPerBuild = 1024
	// minGapKeys is the number of consecutive keys without a state that is worth a gap.
	minGapKeys = 8
	maxGaps    = 16 << 10

	// A scan reads the store in pages, which grow with the scan.
	firstPageRows = 8
	maxPageRows   = 512
)

// Source connects an Index to the states. Its functions run under the Index's lock.
type Source struct {
	// Unstored returns, in any order, at least the keys that have a state and whose newest row may not be in the store.
	Unstored func() ([]string, error)
	// Stored returns the store's rows that have a prefix and are at least from, in order and up to limit. more is false at their
	// end. Stored is nil without a store.
	Stored func(prefix, from string, limit int) (rows []Row, more bool, err error)
}

// Row is a key in the store.
type Row struct {
	Key         string
	IsTombstone bool
}

// Index orders the keys of one partition. It is safe for concurrent use.
type Index struct {
	source Source

	mu        sync.Mutex
	keys      ordered.Map[struct{}]
	build     ordered.Batch       // identifies the last build of keys; 0 if the next scan must build them
	notesLeft int                 // with a store, the calls of Note until keys is dropped
	gaps      ordered.Map[string] // the first key of each gap, by the gap's exclusive end; gaps do not overlap
	gapEdit   ordered.Batch       // lets gaps change in place
}

// New returns an Index, which Build or the first call of Next fills.
func New(source Source) *Index { return &Index{source: source, gapEdit: ordered.NewBatch()} }

// Build fills the Index ahead of a call of Next.
func (x *Index) Build() error {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.buildIfNeeded()
}

// Note records that a key has gained or lost its state. Call it once a lookup would see the change.
func (x *Index) Note(key string, hasState bool) {
	x.mu.Lock()
	defer x.mu.Unlock()

	if hasState {
		x.splitGap(key)
	} else if _, _, isBelowGap := x.gapAt(successor(key)); isBelowGap {
		x.addGap(key, successor(key)) // undoes the split
	}

	x.notesLeft--
	switch {
	case x.build == 0:
		// The next build finds the key.
	case x.source.Stored != nil && x.notesLeft < 0:
		// The store has most of the keys by now, so they must not take memory too.
		x.keys = ordered.Map[struct{}]{}
		x.build = 0
	case hasState:
		x.keys = x.keys.With(x.build, key, struct{}{})
	default:
		x.keys = x.keys.Without(x.build, key)
	}
}

// Cursor is the position of one scan.
type Cursor struct {
	prefix string
	from   string // the lowest key that is left
	hasRun bool   // Next has been called

	isOfNamed bool // otherwise it skips the values of named states

	// The remaining fields are for the store.
	page      []Row         // its next rows
	pageFrom  string        // where the page after that begins
	pageRows  int           // the size of that page; 0 if there is none
	pageBuild ordered.Batch // the build that has the keys which were written after the page was read
}

// NewCursor returns a cursor for the keys that have a prefix and are above after.
func NewCursor(prefix, after string) Cursor {
	return Cursor{prefix: prefix, from: max(prefix, successor(after))}
}

// NewNamedCursor returns a cursor for the values of named states that have a prefix.
func NewNamedCursor(prefix string) Cursor {
	return Cursor{prefix: prefix, from: prefix, isOfNamed: true}
}

var namedEnd = string(format.PrefixEnd([]byte(format.NamedPrefix)))

// end returns a key above all that the cursor has passed, and if possible above all with its prefix.
func (c *Cursor) end() string {
	if strings.Count(c.prefix, "\xff") == len(c.prefix) {
		return c.from // no key is above such a prefix
	}
	return string(format.PrefixEnd([]byte(c.prefix)))
}

// successor returns the lowest key that is above key.
func successor(key string) string { return key + "\x00" }

// Next moves the cursor to the next key that has a state, and reports whether there is one. It calls lookUp for each candidate,
// under the Index's lock.
func (x *Index) Next(c *Cursor, lookUp func(key string) (hasState bool, err error)) (found bool, err error) {
	x.mu.Lock()
	defer x.mu.Unlock()

	if err := x.buildIfNeeded(); err != nil {
		return false, err
	}

	// A store also slows down on keys that it has removed, which cannot be counted. So the start of a scan is always worth a gap.
	start, isFirst := c.from, !c.hasRun
	c.hasRun = true

	for skipped := 0; ; skipped++ {
		isWorthGap := isFirst || skipped >= minGapKeys
		c.from = x.skipGaps(c.from)
		row, isLeft, err := x.candidate(c)
		if err != nil {
			return false, err
		}
		if !isLeft {
			if isWorthGap {
				x.addGap(start, c.end())
			}
			return false, nil
		}

		if format.IsNamedKey(row.Key) && !c.isOfNamed {
			if isWorthGap {
				x.addGap(start, row.Key)
			}
			start, c.from = namedEnd, namedEnd
			continue
		}

		c.from = successor(row.Key)
		if row.IsTombstone {
			continue
		}
		hasState, err := lookUp(row.Key)
		if err != nil {
			return false, err
		}
		if hasState {
			if isWorthGap {
				x.addGap(start, row.Key)
			}
			return true, nil
		}
		x.keys = x.keys.Without(x.build, row.Key)
	}
}

func (x *Index) buildIfNeeded() error {
	if x.build != 0 {
		return nil
	}
	keys, err := x.source.Unstored()
	if err != nil {
		return err
	}

	slices.Sort(keys) // halves the time of the inserts
	x.build = ordered.NewBatch()
	x.notesLeft = max(minNotesPerBuild, 2*len(keys))
	for _, key := range keys {
		x.keys = x.keys.With(x.build, key, struct{}{})
	}
	return nil
}

// candidate returns the cursor's lowest key, in memory or in the store. A key that is in both may have a newer state than its
// stored tombstone, so the memory takes precedence.
func (x *Index) candidate(c *Cursor) (row Row, isLeft bool, err error) {
	key, _, isInMemory := x.keys.Seek(c.from)
	isInMemory = isInMemory && strings.HasPrefix(key, c.prefix)

	// A gap can reach beyond the prefix, and the store then need not be read.
	if !strings.HasPrefix(c.from, c.prefix) {
		return Row{}, false, nil
	}
	if x.source.Stored != nil {
		if err := x.fillPage(c); err != nil {
			return Row{}, false, err
		}
	}
	if len(c.page) > 0 && (!isInMemory || c.page[0].Key < key) {
		return c.page[0], true, nil
	}
	return Row{Key: key}, isInMemory, nil
}

// fillPage makes c.page begin with the cursor's lowest stored row. The page is then empty only if no row is left.
func (x *Index) fillPage(c *Cursor) error {
	if c.pageBuild != x.build {
		c.page = nil
		c.pageFrom = c.from
		c.pageRows = firstPageRows
		c.pageBuild = x.build
	}

	for len(c.page) > 0 && c.page[0].Key < c.from {
		c.page = c.page[1:]
	}
	if len(c.page) > 0 || c.pageRows == 0 {
		return nil
	}

	rows, more, err := x.source.Stored(c.prefix, max(c.from, c.pageFrom), c.pageRows)
	if err != nil {
		return err
	}
	c.page = rows
	if !more {
		c.pageRows = 0
		return nil
	}
	c.pageFrom = successor(rows[len(rows)-1].Key)
	c.pageRows = min(4*c.pageRows, maxPageRows)
	return nil
}

// gapAt returns the gap that contains a key.
func (x *Index) gapAt(key string) (from, end string, found bool) {
	end, from, found = x.gaps.First(ordered.Bound{Key: key, Exclusive: true})
	return from, end, found && from <= key
}

// skipGaps returns the lowest key that is at least key, and in no gap.
func (x *Index) skipGaps(key string) string {
	for {
		_, end, found := x.gapAt(key)
		if !found {
			return key
		}
		key = end
	}
}

// addGap remembers that no key in [from, end) has a state.
func (x *Index) addGap(from, end string) {
	if x.source.Stored == nil || from >= end {
		return // without a store, the scan has removed the keys that it has skipped
	}
	if x.gaps.Len() >= maxGaps {
		x.gaps = ordered.Map[string]{}
	}

	// The new gap replaces those that it touches.
	end = x.skipGaps(end)
	for {
		oldEnd, oldFrom, found := x.gaps.Seek(from)
		if !found || oldEnd > end {
			break
		}
		from = min(from, oldFrom)
		x.gaps = x.gaps.Without(x.gapEdit, oldEnd)
	}
	x.gaps = x.gaps.With(x.gapEdit, end, from)
}

// splitGap takes a key out of the gap that contains it. If there are many gaps, it keeps only the part below the key, which is the
// useful one in a queue.
func (x *Index) splitGap(key string) {
	from, end, found := x.gapAt(key)
	if !found {
		return
	}

	x.gaps = x.gaps.Without(x.gapEdit, end)
	if from < key {
		x.gaps = x.gaps.With(x.gapEdit, key, from)
	}
	if above := successor(key); above < end && x.gaps.Len() < maxGaps/2 {
		x.gaps = x.gaps.With(x.gapEdit, end, above)
	}
}
