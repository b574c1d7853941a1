package rowcache

import (
	"bytes"
	"cmp"
	"slices"
	"sort"
)

// A run lists records of distinct keys in key order, and never changes. The records of a generation are sorted only when a scan
// or the drain needs them. A generation has a few runs, so that a scan after each write need not sort or copy all of them.
type run []ref

// runGrowth is the least ratio of a run's length to that of the next newer run.
const runGrowth = 4

// withRun sorts newer records into a run (a list in key order), and returns runs, which are oldest first, with
// that run added. To keep the runs few, it merges them until each is at least runGrowth times as long as the
// next. It reorders unsorted, and does not modify runs.
func (c chunks) withRun(runs []run, unsorted []ref) []run {
	if len(unsorted) == 0 {
		return runs
	}

	newest := c.sorted(unsorted)
	for len(runs) > 0 && len(runs[len(runs)-1]) < runGrowth*len(newest) {
		newest = c.merged(runs[len(runs)-1], newest)
		runs = runs[:len(runs)-1]
	}
	return append(slices.Clip(runs), newest)
}

func (c chunks) compare(a, b ref) int { return bytes.Compare(c.at(a).key(), c.at(b).key()) }

// sorted keeps the newest record of each key.
func (c chunks) sorted(refs []ref) run {
	slices.SortFunc(refs, func(a, b ref) int { return cmp.Or(c.compare(a, b), cmp.Compare(b, a)) })
	return slices.CompactFunc(refs, func(a, b ref) bool { return c.compare(a, b) == 0 })
}

// merged merges two sorted runs into a new run. For a key that both have, it keeps the newer record.
func (c chunks) merged(older, newer run) run {
	all := make(run, 0, len(older)+len(newer))
	for len(older) > 0 && len(newer) > 0 {
		order := c.compare(older[0], newer[0])
		if order < 0 {
			all = append(all, older[0])
		} else {
			all = append(all, newer[0])
			newer = newer[1:]
		}
		if order <= 0 {
			older = older[1:]
		}
	}
	return append(append(all, older...), newer...)
}

// from returns the part of a run whose keys are at least key.
func (c chunks) from(r run, key []byte) run {
	return r[sort.Search(len(r), func(i int) bool { return bytes.Compare(c.at(r[i]).key(), key) >= 0 }):]
}

// cursor visits the newest record of each key in several runs, in key order.
type cursor struct {
	chunks  chunks
	runs    []run  // what remains of them, oldest first
	current record // nil at the end
}

// newCursor modifies runs, but no run.
func newCursor(c chunks, runs []run) cursor {
	cur := cursor{chunks: c, runs: runs}
	cur.advance()
	return cur
}

// advance moves c.current to the newest record of the next key, or to nil at the end.
func (c *cursor) advance() {
	var lowest record
	for i, r := range c.runs {
		isVisited := len(r) > 0 && c.current != nil && bytes.Equal(c.chunks.at(r[0]).key(), c.current.key())
		if isVisited {
			r = r[1:]
			c.runs[i] = r
		}
		if len(r) == 0 {
			continue
		}

		// Of equal keys, that of the later run wins.
		if first := c.chunks.at(r[0]); lowest == nil || bytes.Compare(first.key(), lowest.key()) <= 0 {
			lowest = first
		}
	}
	c.current = lowest
}
