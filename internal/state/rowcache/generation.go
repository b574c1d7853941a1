package rowcache

import (
	"bytes"
	"hash/maphash"
	"sync/atomic"

	"github.com/kafkafence/persistence/store"
)

// generation stores the newest write of some keys. Cache.mu guards it.
type generation struct {
	arena
	slots []slot // a hash table with linear probing; its length is a power of two

	rows     int // the number of keys
	rowBytes int // the length of the keys and their newest values
	rewrites int // the operations on a key that it already had
	records  int // includes those that a later record has superseded

	unsorted []ref        // the records that are in no run yet
	runs     []run        // guarded by Cache.sorting
	views    atomic.Int32 // the number of open views, whose records must not change
}

// slot is an entry of the hash table. It is free if its hash is 0.
type slot struct {
	hash uint32
	at   ref
}

var seed = maphash.MakeSeed()

// hashOf never returns 0.
func hashOf(key []byte) uint32 { return uint32(maphash.Bytes(seed, key)) | 1<<31 }

func newGeneration(chunkSize int) *generation {
	return &generation{chunkSize: chunkSize, slots: make([]slot, 1)}
}

// indexBytes is the most that a record needs outside the arena: 8/3 slots just after the table has grown, and its ref in two
// runs during a merge.
const indexBytes = 30

func (g *generation) size() int64 { return g.bytes + indexBytes*int64(g.records) }

// slotOf returns the slot of a key, or the free one that it would get.
func (g *generation) slotOf(key []byte, hash uint32) *slot {
	mask := uint32(len(g.slots) - 1)
	for i := hash & mask; ; i = (i + 1) & mask {
		s := &g.slots[i]
		if s.hash == 0 || (s.hash == hash && bytes.Equal(g.chunks.at(s.at).key(), key)) {
			return s
		}
	}
}

// find returns a key's newest record, or nil.
func (g *generation) find(key []byte, hash uint32) record {
	s := g.slotOf(key, hash)
	if s.hash == 0 {
		return nil
	}
	return g.chunks.at(s.at)
}

// apply makes a Put or a Delete the newest write of its key. A Delete is stored as a record too, because it must
// hide the key's value in older generations and in the backend.
func (g *generation) apply(op store.Op) {
	deleted := op.Kind == store.Delete
	if deleted {
		op.Value = nil
	}
	if 4*(g.rows+1) > 3*len(g.slots) {
		g.growTable()
	}

	hash := hashOf(op.Key)
	s := g.slotOf(op.Key, hash)
	if s.hash == 0 {
		g.rows++
		g.rowBytes += len(op.Key) + len(op.Value)
	} else {
		g.rewrites++
		previous := g.chunks.at(s.at)
		g.rowBytes += len(op.Value) - previous.valueLen()

		// The records of an open view must not change, so overwrite in place only if there is no view.
		if previous.fits(op.Value) && g.views.Load() == 0 {
			previous.overwrite(op.Value, deleted)
			return
		}
	}

	*s = slot{hash: hash, at: g.add(op.Key, op.Value, deleted)}
	g.unsorted = append(g.unsorted, s.at)
	g.records++
}

// growTable doubles the hash table, and reinserts the used slots (those whose hash is not 0) by linear probing.
func (g *generation) growTable() {
	grown := make([]slot, 2*len(g.slots))
	mask := uint32(len(grown) - 1)
	for _, s := range g.slots {
		if s.hash == 0 {
			continue
		}
		i := s.hash & mask
		for grown[i].hash != 0 {
			i = (i + 1) & mask
		}
		grown[i] = s
	}
	g.slots = grown
}
