package store

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sort"
	"sync"
)

// Memory returns a Store that keeps its data in memory. The data survives closing and reopening the store.
// Standbys use a memory store if no other store is configured, and tests can use it in place of a disk.
// cacheBudget sets [Stats.CacheBudget]; it does not limit the amount of data.
func Memory(cacheBudget int64) Store { return &memory{budget: cacheBudget} }

// memory is a two-level B-tree: a sorted list of non-empty sorted leaves.
type memory struct {
	budget int64

	mu     sync.RWMutex
	leaves [][]item
	open   *memoryDB // nil while the store is closed
}

// item is a key followed by its value, in one allocation.
type item struct {
	data   []byte
	keyLen int
}

func (i item) key() []byte   { return i.data[:i.keyLen] }
func (i item) value() []byte { return i.data[i.keyLen:] }

// maxLeaf is the number of items at which a leaf is split.
const maxLeaf = 256

func (m *memory) Open(context.Context) (DB, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.open != nil {
		return nil, errors.New("the store is in use; give each module and view its own")
	}
	m.open = &memoryDB{m}
	return m.open, nil
}

// seek returns the position of the first item whose key is at least key. leaf is len(m.leaves) if there
// is none.
func (m *memory) seek(key []byte) (leaf, index int, found bool) {
	leaf = sort.Search(len(m.leaves), func(i int) bool { return bytes.Compare(m.leaves[i][len(m.leaves[i])-1].key(), key) >= 0 })
	if leaf < len(m.leaves) {
		index, found = slices.BinarySearchFunc(m.leaves[leaf], key, func(i item, key []byte) int { return bytes.Compare(i.key(), key) })
	}
	return leaf, index, found
}

func (m *memory) put(key, value []byte) {
	next := item{slices.Concat(key, value), len(key)}
	leaf, index, found := m.seek(key)
	switch {
	case found:
		m.leaves[leaf][index] = next
		return
	case len(m.leaves) == 0:
		m.leaves = [][]item{nil}
	case leaf == len(m.leaves): // the key follows all others, so it goes to the end of the last leaf
		leaf--
		index = len(m.leaves[leaf])
	}

	items := slices.Insert(m.leaves[leaf], index, next)
	m.leaves[leaf] = items
	if len(items) >= maxLeaf {
		m.leaves[leaf] = slices.Clone(items[:maxLeaf/2])
		m.leaves = slices.Insert(m.leaves, leaf+1, slices.Clone(items[maxLeaf/2:]))
	}
}

func (m *memory) deleteRange(from, to []byte) {
	first, start, _ := m.seek(from)
	last, end, _ := m.seek(to)
	if first == len(m.leaves) || bytes.Compare(from, to) >= 0 {
		return
	}
	if first == last {
		m.leaves[first] = without(m.leaves[first], start, end) // the item at end remains
		return
	}
	if last < len(m.leaves) {
		m.leaves[last] = without(m.leaves[last], 0, end)
	}
	if start > 0 {
		m.leaves[first] = without(m.leaves[first], start, len(m.leaves[first]))
		first++
	}
	m.leaves = slices.Delete(m.leaves, first, last)
}

// without removes the items in [start, end) from a leaf, and frees the capacity of one that is left mostly empty.
func without(leaf []item, start, end int) []item {
	if leaf = slices.Delete(leaf, start, end); len(leaf) < cap(leaf)/4 {
		return slices.Clone(leaf)
	}
	return leaf
}

// memoryDB is one opening of a memory store.
type memoryDB struct{ *memory }

// locked calls do with the lock held, unless the DB is closed.
func (db *memoryDB) locked(lock sync.Locker, do func()) error {
	lock.Lock()
	defer lock.Unlock()
	if db.open != db {
		return ErrClosed
	}
	do()
	return nil
}

func (db *memoryDB) Get(key []byte) (value []byte, found bool, err error) {
	err = db.locked(db.mu.RLocker(), func() {
		var leaf, index int
		if leaf, index, found = db.seek(key); found {
			value = bytes.Clone(db.leaves[leaf][index].value())
		}
	})
	return value, found, err
}

func (db *memoryDB) Scan(from, to []byte, each func(key, value []byte) bool) error {
	return db.locked(db.mu.RLocker(), func() {
		for leaf, index, _ := db.seek(from); leaf < len(db.leaves); leaf, index = leaf+1, 0 {
			for _, i := range db.leaves[leaf][index:] {
				if bytes.Compare(i.key(), to) >= 0 || !each(i.key(), i.value()) {
					return
				}
			}
		}
	})
}

func (db *memoryDB) Write(ops []Op) error {
	return db.locked(&db.mu, func() {
		for _, op := range ops {
			switch op.Kind {
			case Put:
				db.put(op.Key, op.Value)
			case Delete:
				db.deleteRange(op.Key, append(slices.Clip(op.Key), 0))
			case DeleteRange:
				db.deleteRange(op.Key, op.Value)
			}
		}
	})
}

func (db *memoryDB) Flush() error { return db.locked(db.mu.RLocker(), func() {}) }
func (db *memoryDB) Clear() error { return db.locked(&db.mu, func() { db.leaves = nil }) }
func (db *memoryDB) Close() error { return db.locked(&db.mu, func() { db.open = nil }) }
func (db *memoryDB) Stats() Stats { return Stats{CacheBudget: db.budget} }
