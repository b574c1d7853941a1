package entries

import (
	"fmt"
	"math/rand/v2"

	"github.com/kafkafence/persistence/internal/base/ordered"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/localcopy"
)

// Editor reads and changes the collections of one key during one call. Errors come from the Store, or from
// encoding a Decoded value. An Editor is not safe for concurrent use.
type Editor struct {
	key        string
	store      Store
	set        *Set
	hasOwnCopy bool
	journal    *Journal // nil if only an own copy may be modified

	Changes int // number of calls that have changed something
	Added   int // number of new entries, less the removed ones
	Bytes   int // estimated memory of the entries that were not changed before
	Largest int // size of the largest changed entry, with its key

	ExemptBytes int // see ExemptFromLimit

	// The last result of the Store, because a Put usually follows a Get of the same entry.
	storedKey   string
	storedValue value
}

// Edit returns an editor that starts from s, and does not modify it.
func Edit(key string, s *Set, store Store) *Editor { return &Editor{key: key, store: store, set: s} }

// ExemptFromLimit moves Bytes to ExemptBytes, so that the changes so far do not count towards the limit of a call.
func (e *Editor) ExemptFromLimit() { e.Bytes, e.ExemptBytes = 0, e.ExemptBytes+e.Bytes }

// Result returns the collections with the editor's changes. The editor must not be used afterwards.
func (e *Editor) Result() *Set {
	e.Close()
	return e.set
}

// Close keeps an editor from modifying any existing set, in case a program wrongly continues to use it.
func (e *Editor) Close() {
	e.hasOwnCopy = false
	e.journal = nil
}

func (e *Editor) copySet() {
	if !e.hasOwnCopy {
		e.set = e.set.clone()
		e.set.batch = ordered.NewBatch()
		e.hasOwnCopy = true
	}
}

// writable returns a collection that the editor may modify, and creates it if there is none.
func (e *Editor) writable(name string) *collection {
	if !e.set.isMutable() || !e.journal.hasRoom() {
		e.copySet()
	}
	if c := e.set.find(name); c != nil {
		return c
	}

	// The generation is random, so that a recreated collection does not see the entries of a dropped one. 0 means no collection.
	e.set.collections = append(e.set.collections, collection{Name: name, Generation: max(rand.Uint64(), 1)})
	return e.set.find(name)
}

func (e *Editor) Len(name string) int { return e.set.Len(name) }

func (e *Editor) Get(name, subkey string) (Row, bool, error) {
	c := e.set.find(name)
	if c == nil {
		return Row{}, false, nil
	}
	v, _, err := e.lookUp(c, subkey)
	if err != nil {
		return Row{}, false, err
	}
	return v.row(subkey)
}

// Has reports whether there is an entry. Unlike Get, it runs no deferred encoding.
func (e *Editor) Has(name, subkey string) (bool, error) {
	c := e.set.find(name)
	if c == nil {
		return false, nil
	}
	v, _, err := e.lookUp(c, subkey)
	return v.data != nil, err
}

// row returns false for a deletion.
func (v *change) row(subkey string) (Row, bool, error) {
	present, err := v.encoded()
	return Row{subkey, present.data, present.tag}, present.data != nil, err
}

// lookUp returns the newest value of a subkey, and whether it is in c.changed. If the entry does not exist,
// the value has no data.
func (e *Editor) lookUp(c *collection, subkey string) (v change, changed bool, err error) {
	// An empty collection has no older value to find, and no entry is below c.Low.
	if v, ok := c.changed.Get(subkey); ok || c.Len == 0 || subkey < c.Low {
		return v, ok, nil
	}

	for i := len(c.inFlight) - 1; i >= 0; i-- {
		if v, ok := c.inFlight[i].entries.Get(subkey); ok {
			return change{value: v}, false, nil
		}
	}
	if e.store == nil || !c.wasWritten { // the Store has nothing of a generation that was never written
		v.value, _ = c.base.Get(subkey)
		return v, false, nil
	}

	if key := c.id(e.key).EntryKey(subkey); string(key) != e.storedKey {
		row, _, err := e.store.Entry(key)
		if err != nil {
			return change{}, false, fmt.Errorf("reading an entry: %w", err)
		}
		e.storedKey, e.storedValue = string(key), valueOf(row)
	}
	return change{value: e.storedValue}, false, nil
}

func valueOf(row localcopy.Row) value {
	return value{data: row.Value, tag: string(format.LastHeader(row.Headers, format.FlowCodec))}
}

// Put sets an entry, and takes ownership of its bytes. A nil Value deletes the entry, if there is one.
func (e *Editor) Put(name string, r Row) error { return e.put(name, r, nil) }

// put sets an entry, or deletes it if r.Value is nil. d is the decoded form of the value, and may be nil. It
// also updates the collection's length and lower bound, and the editor's counters. Deleting an absent entry
// does not count as a change.
func (e *Editor) put(name string, r Row, d *Decoded) error {
	deletes := r.Value == nil
	if deletes && e.Len(name) == 0 {
		return nil
	}

	c := e.writable(name)
	old, wasChanged, err := e.lookUp(c, r.Subkey)
	if err != nil {
		return err
	}
	existed := old.data != nil
	if deletes && !existed {
		return nil
	}

	e.Changes++
	if !e.hasOwnCopy {
		// The set is modified in place, so the journal must be able to undo the change.
		e.journal.replaced = append(e.journal.replaced, replaced{
			set:          e.set,
			name:         name,
			subkey:       r.Subkey,
			change:       old,
			wasChanged:   wasChanged,
			len:          c.Len,
			changedBytes: c.changedBytes,
			low:          c.Low,
		})
	}

	isFirstValue := !wasChanged && !existed
	v := change{value: value{r.Value, r.Tag}, isNew: old.isNew || isFirstValue}
	if d != nil {
		v.decoded = d
		v.revision = d.revision
	}

	switch {
	case deletes:
		c.Len--
		e.Added--
	case !existed:
		c.Len++
		e.Added++
		if c.Len == 1 || r.Subkey < c.Low {
			c.Low = r.Subkey
		}
	}

	size := len(e.key) + len(name) + len(r.Subkey) + len(r.Value)
	added := size + entryBytes
	if wasChanged {
		added = len(r.Value) - len(old.data)
	}
	c.changedBytes += added
	e.Bytes += added
	e.Largest = max(e.Largest, size)

	if deletes && v.isNew {
		// The entry was never written, so it needs no tombstone.
		c.changed = c.changed.Without(e.set.batch, r.Subkey)
		c.changedBytes -= size + entryBytes
	} else {
		c.changed = c.changed.With(e.set.batch, r.Subkey, v)
	}
	return nil
}

// Clear deletes all entries of a collection, without visiting them.
func (e *Editor) Clear(name string) {
	if e.Len(name) > 0 {
		e.Added -= e.Len(name)
		e.copySet() // a journal can undo only changes of single entries
		e.set.drop(e.key, func(c *collection) bool { return c.Name == name })
		e.Changes++
	}
}
