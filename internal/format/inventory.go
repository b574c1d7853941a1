package format

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"
)

// This file derives the collections of a snapshot partition from its records, for tools and tests. It
// does no I/O and needs no codec.

// Identity says what a record of the snapshot topic belongs to. A snapshot has only a Key.
type Identity struct {
	Kind Kind
	CollectionID
	Subkey string
}

// Identify parses a record's kind and key. The error matches ErrUnknownKind.
func Identify(r *kgo.Record) (Identity, error) {
	kind := KindOf(r.Headers)
	if kind == KindSnapshot {
		return Identity{Key: string(r.Key)}, nil
	}
	id, subkey, err := ParseKey(kind, r.Key)
	if err != nil {
		return Identity{}, fmt.Errorf("offset %d: %w", r.Offset, err)
	}
	return Identity{kind, id, subkey}, nil
}

// Entry is the latest version of one entry of a collection.
type Entry struct {
	Collection string
	Subkey     string // as stored
	Tag        EntryTag
	Value      []byte
	Offset     int64
}

// IntegerSubkey returns the subkey in decimal. ok is false if the collection's keys are not integers.
func (e Entry) IntegerSubkey() (decimal string, ok bool) {
	if len(e.Subkey) != 8 {
		return "", false
	}
	switch n := binary.BigEndian.Uint64([]byte(e.Subkey)); e.Tag.KeyType {
	case "int":
		// The sign bit is stored inverted, so that the subkeys sort in numeric order.
		return strconv.FormatInt(int64(n^1<<63), 10), true
	case "uint":
		return strconv.FormatUint(n, 10), true
	}
	return "", false
}

// Inventory accumulates the committed records of one snapshot partition. It is not safe for concurrent use.
type Inventory struct {
	collectionsByKey map[string][]Collection // only keys that have collections
	entries          map[CollectionID]map[string]Entry
	cleanups         map[CollectionID]bool
}

func NewInventory() *Inventory {
	return &Inventory{make(map[string][]Collection), make(map[CollectionID]map[string]Entry), make(map[CollectionID]bool)}
}

// Add applies the next record, whose Identity is id. It copies the value of an entry if keepValue is set, and
// retains no other part of r. It fails if a snapshot's list of collections is malformed.
func (p *Inventory) Add(id Identity, r *kgo.Record, keepValue bool) error {
	switch {
	case id.Kind == KindSnapshot:
		collections, err := CollectionsOf(r.Headers)
		if err != nil {
			return fmt.Errorf("offset %d: %w", r.Offset, err)
		}
		delete(p.collectionsByKey, id.Key)
		if r.Value != nil && len(collections) > 0 {
			p.collectionsByKey[id.Key] = collections
		}
	case id.Kind == KindNamed, BelongsToPartition(r.Key):
		// These belong to no collection.
	case id.Kind == KindCleanup && r.Value == nil:
		delete(p.cleanups, id.CollectionID)
	case id.Kind == KindCleanup:
		p.cleanups[id.CollectionID] = true
	case r.Value == nil:
		delete(p.entries[id.CollectionID], id.Subkey)
		if len(p.entries[id.CollectionID]) == 0 {
			delete(p.entries, id.CollectionID)
		}
	default:
		e := Entry{Collection: id.Name, Subkey: id.Subkey, Offset: r.Offset}
		e.Tag, _ = ParseEntryTag(string(LastHeader(r.Headers, FlowCodec)))
		if keepValue {
			e.Value = bytes.Clone(r.Value)
		}
		if p.entries[id.CollectionID] == nil {
			p.entries[id.CollectionID] = make(map[string]Entry)
		}
		p.entries[id.CollectionID][id.Subkey] = e
	}
	return nil
}

// Keys returns the sorted keys that have collections.
func (p *Inventory) Keys() []string { return slices.Sorted(maps.Keys(p.collectionsByKey)) }

// Visible returns the entries of the generations that a key's snapshot names, sorted by collection and subkey.
func (p *Inventory) Visible(key string) (all []Entry) {
	for _, c := range p.collectionsByKey[key] {
		all = slices.AppendSeq(all, maps.Values(p.entries[CollectionID{Key: key, Name: c.Name, Generation: c.Generation}]))
	}
	slices.SortFunc(all, func(a, b Entry) int {
		return cmp.Or(cmp.Compare(a.Collection, b.Collection), cmp.Compare(a.Subkey, b.Subkey))
	})
	return all
}

// Problem is a disagreement between a key's snapshot and the records of one of its collections.
type Problem struct {
	CollectionID
	Detail string
}

// Report is the result of Inventory.Check.
type Report struct {
	Entries  int       // visible entries
	Cleanups int       // dropped collections whose entries the owner is still deleting
	Problems []Problem // sorted by key and collection
}

// Check compares the snapshots with the entries and cleanup records. The records added so far must end at a
// transaction boundary.
func (p *Inventory) Check() Report {
	report := Report{Cleanups: len(p.cleanups)}
	addProblem := func(id CollectionID, detail string, args ...any) {
		report.Problems = append(report.Problems, Problem{id, fmt.Sprintf(detail, args...)})
	}
	current := make(map[CollectionID]bool)
	for key, collections := range p.collectionsByKey {
		for _, c := range collections {
			id := CollectionID{Key: key, Name: c.Name, Generation: c.Generation}
			entries, hidden := p.entries[id], 0
			current[id] = true
			report.Entries += len(entries)
			for subkey := range entries {
				if subkey < c.Low {
					hidden++
				}
			}
			switch {
			case len(entries) != c.Len:
				addProblem(id, "the snapshot counts %d entries, but the topic has %d", c.Len, len(entries))
			case hidden > 0:
				addProblem(id, "%d entries sort before the lower bound in the snapshot, so iterations miss them", hidden)
			case p.cleanups[id]:
				addProblem(id, "it has a cleanup record although it is in use, so its %d entries may be deleted", c.Len)
			}
		}
	}
	for id, entries := range p.entries {
		if !current[id] && !p.cleanups[id] {
			addProblem(id, "%d entries of generation %x have neither a snapshot nor a cleanup record, so they are never read or deleted", len(entries), id.Generation)
		}
	}
	slices.SortFunc(report.Problems, func(a, b Problem) int {
		return cmp.Or(cmp.Compare(a.Key, b.Key), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Generation, b.Generation))
	})
	return report
}
