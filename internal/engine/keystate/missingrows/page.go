package missingrows

import (
	"hash/maphash"
	"slices"
)

// Page finds the records of a range of offsets that are their keys' last, with a limited number of keys in memory. The range ends
// where the page is full, and later records only remove keys. For example, with room for two keys:
//
//	offset   0   1   2   3   4
//	key      a   b   c   a   d
//
// The first page ends before offset 2, and has only b, because offset 3 replaces a. The second page has c and a, and the third has d.
type Page struct {
	End int64 // the offset at which the next page begins

	maxKeys int
	offsets map[keyHash]int64
}

// keyHash stands for a key of any length. It has 128 bits, so that no two keys are equal by chance.
type keyHash [2]uint64

var keySeeds = [2]maphash.Seed{maphash.MakeSeed(), maphash.MakeSeed()}

// NewPage begins a page that ends at the given offset at the latest.
func NewPage(maxKeys int, end int64) *Page {
	return &Page{End: end, maxKeys: maxKeys, offsets: make(map[keyHash]int64)}
}

// Add takes the next record. It must get all records up to the end that was passed to NewPage.
func (p *Page) Add(key string, offset int64) {
	hash := keyHash{maphash.String(keySeeds[0], key), maphash.String(keySeeds[1], key)}
	delete(p.offsets, hash)
	if len(p.offsets) == p.maxKeys {
		p.End = min(p.End, offset)
	}
	if offset < p.End {
		p.offsets[hash] = offset
	}
}

// Rows returns the page's rows in their order, without their keys.
func (p *Page) Rows() []Row {
	rows := make([]Row, 0, len(p.offsets))
	for _, offset := range p.offsets {
		rows = append(rows, Row{Offset: offset, IsApplied: true})
	}
	slices.SortFunc(rows, compareOffsets)
	return rows
}
