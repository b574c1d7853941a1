package entries

import (
	"fmt"
	"math/rand/v2"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/ordered"
	"github.com/kafkafence/persistence/internal/replica"
)

// Editor reads and changes the collections of one key during one call. The Set that it started from does not
// change. Errors come from the Store. An Editor is not safe for concurrent use.
type Editor struct {
	key   string
	store Store
	set   *Set
	owned bool // set is the editor's own copy
	batch ordered.Batch

	Changes int // number of calls that have changed something
	Bytes   int // estimated memory of the entries that were not changed before
	Largest int // size of the largest changed entry, with its key

	ExemptBytes int // see Exempt

	// The last result of the Store, because a Put usually follows a Get of the same entry.
	storedKey   string
	storedValue value
}

// Edit returns an editor that starts from s.
func Edit(key string, s *Set, store Store) *Editor { return &Editor{key: key, store: store, set: s} }

// EditorOf returns the editor of a *flow.Key's call, given one of its flow.Collections. Package flow sets it.
var EditorOf func(key, collection any) *Editor

// Exempt moves Bytes to ExemptBytes, so that the changes so far do not count towards the limit of a call.
func (e *Editor) Exempt() { e.Bytes, e.ExemptBytes = 0, e.ExemptBytes+e.Bytes }

// Result returns the collections with the editor's changes. The editor must not be used afterwards.
func (e *Editor) Result() *Set { return e.set }

// writable returns a collection that the editor may modify, and creates it if there is none.
func (e *Editor) writable(name string) *collection {
	if !e.owned {
		e.set, e.owned = e.set.clone(), true
	}
	if e.set.find(name) == nil {
		e.set.collections = append(e.set.collections, collection{Collection: format.Collection{Name: name, Generation: max(rand.Uint64(), 1)}})
	}
	return e.set.find(name)
}

// Len returns the number of entries in a collection.
func (e *Editor) Len(name string) int { return e.set.Len(name) }

// Get returns an entry.
func (e *Editor) Get(name, subkey string) (Row, bool, error) {
	c := e.set.find(name)
	if c == nil {
		return Row{}, false, nil
	}
	v, _, err := e.lookUp(c, subkey)
	return Row{subkey, v.data, v.tag}, v.data != nil, err
}

// lookUp returns the newest value of a subkey, and whether it is in c.changed.
func (e *Editor) lookUp(c *collection, subkey string) (v value, changed bool, err error) {
	if v, ok := c.changed.Get(subkey); ok || c.Len == 0 || subkey < c.Low {
		return v, ok, nil
	}
	for i := len(c.inFlight) - 1; i >= 0; i-- {
		if v, ok := c.inFlight[i].entries.Get(subkey); ok {
			return v, false, nil
		}
	}
	if e.store == nil || !c.written {
		v, _ = c.base.Get(subkey)
		return v, false, nil
	}
	if key := c.id(e.key).EntryKey(subkey); string(key) != e.storedKey {
		row, _, err := e.store.Entry(key)
		if err != nil {
			return value{}, false, fmt.Errorf("reading an entry: %w", err)
		}
		e.storedKey, e.storedValue = string(key), valueOf(row)
	}
	return e.storedValue, false, nil
}

func valueOf(row replica.Row) value {
	return value{data: row.Value, tag: string(format.LastHeader(row.Headers, format.FlowCodec))}
}

// Put sets an entry, and takes ownership of its bytes. A nil Value deletes the entry, if there is one.
func (e *Editor) Put(name string, r Row) error {
	if r.Value == nil && e.Len(name) == 0 {
		return nil
	}
	c := e.writable(name)
	old, wasChanged, err := e.lookUp(c, r.Subkey)
	if err != nil || r.Value == nil && old.data == nil {
		return err
	}
	if e.Changes++; e.Changes == 4 { // a few changes are not worth the shared counter
		e.batch = ordered.NewBatch()
	}
	v := value{r.Value, r.Tag, wasChanged && old.new || !wasChanged && old.data == nil}
	switch {
	case v.data == nil:
		c.Len--
	case old.data == nil:
		if c.Len++; c.Len == 1 || r.Subkey < c.Low {
			c.Low = r.Subkey
		}
	}
	size := len(e.key) + len(name) + len(r.Subkey) + len(r.Value)
	added := size + entryBytes
	if wasChanged {
		added = len(r.Value) - len(old.data)
	}
	c.changedBytes, e.Bytes, e.Largest = c.changedBytes+added, e.Bytes+added, max(e.Largest, size)
	if v.data == nil && v.new {
		c.changed = c.changed.Without(e.batch, r.Subkey)
		c.changedBytes -= size + entryBytes
	} else {
		c.changed = c.changed.With(e.batch, r.Subkey, v)
	}
	return nil
}

// Clear deletes all entries of a collection, without visiting them.
func (e *Editor) Clear(name string) {
	if e.Len(name) > 0 {
		e.writable(name)
		e.set.drop(e.key, func(c *collection) bool { return c.Name == name })
		e.Changes++
	}
}

// Cursor visits a range of one collection in order. It sees the changes that its Editor makes meanwhile.
type Cursor struct {
	editor   *Editor
	name     string
	from, to string

	generation uint64 // the generation that the fields below belong to
	stored     []replica.Row
	nextStored []byte // where to continue in the Store; nil at the end
	chunk      int
}

// Range returns a cursor before the subkeys in [from, to). An empty to means no upper bound.
func (e *Editor) Range(name, from, to string) Cursor {
	return Cursor{editor: e, name: name, from: from, to: to}
}

// Next returns the next entry, or false at the end.
func (r *Cursor) Next() (Row, bool, error) {
	c := r.editor.set.find(r.name)
	if c == nil || c.Len == 0 {
		return Row{}, false, nil
	}
	atStart := r.from <= c.Low
	r.from = max(r.from, c.Low)
	for {
		subkey, v, ok, err := r.seek(c)
		if !ok || err != nil || r.to != "" && subkey >= r.to {
			return Row{}, false, err
		}
		if r.from = subkey + "\x00"; v.data == nil {
			continue
		}
		if atStart && subkey != c.Low {
			r.editor.writable(r.name).Low = subkey
		}
		return Row{subkey, v.data, v.tag}, true, nil
	}
}

// seek returns the first subkey from r.from on, with its newest value, which may be a deletion.
func (r *Cursor) seek(c *collection) (subkey string, v value, ok bool, err error) {
	if r.editor.store == nil || !c.written {
		subkey, v, ok = c.base.Seek(r.from)
	} else if subkey, v, ok, err = r.seekStored(c); err != nil {
		return "", value{}, false, err
	}
	overlay := func(m ordered.Map[value]) {
		if key, newer, found := m.Seek(r.from); found && (!ok || key <= subkey) {
			subkey, v, ok = key, newer, true
		}
	}
	for _, l := range c.inFlight {
		overlay(l.entries)
	}
	overlay(c.changed)
	return subkey, v, ok, nil
}

// seekStored is seek for the Store alone. It reads in chunks that double in size.
func (r *Cursor) seekStored(c *collection) (subkey string, v value, ok bool, err error) {
	id := c.id(r.editor.key)
	if r.generation != c.Generation {
		r.generation, r.stored, r.nextStored, r.chunk = c.Generation, nil, id.EntryKey(r.from), 2
	}
	prefix := id.EntryKey("")
	for {
		for ; len(r.stored) > 0; r.stored = r.stored[1:] {
			if subkey := r.stored[0].Key[len(prefix):]; string(subkey) >= r.from {
				return string(subkey), valueOf(r.stored[0]), true, nil
			}
		}
		if r.nextStored == nil {
			return "", value{}, false, nil
		}
		end := id.EntryKey(r.to)
		if r.to == "" {
			end = format.PrefixEnd(prefix)
		}
		r.chunk = min(2*r.chunk, maxChunk)
		if r.stored, r.nextStored, err = r.editor.store.Entries(r.nextStored, end, r.chunk); err != nil {
			return "", value{}, false, fmt.Errorf("reading entries: %w", err)
		}
	}
}

const maxChunk = 1024

// Query selects the first Limit entries of a collection whose subkeys are in [From, To). An empty To means no
// upper bound.
type Query struct {
	Name, From, To string
	Limit          int
}

// Read returns the entries that q selects.
func (s *Set) Read(key string, store Store, q Query) (rows []Row, err error) {
	for cursor := Edit(key, s, store).Range(q.Name, q.From, q.To); len(rows) < q.Limit; {
		row, ok, err := cursor.Next()
		if !ok {
			return rows, err
		}
		rows = append(rows, row)
	}
	return rows, nil
}
