package flow

import (
	"context"
	"fmt"
	"iter"
	"reflect"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/call/collection"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// MapKey lists the key types of a [Map]. Strings are ordered bytewise, and integers by value.
type MapKey interface {
	~string | ~int | ~int32 | ~int64 | ~uint | ~uint32 | ~uint64
}

// Map declares a collection: an ordered map that each key of a flow has in addition to its state. Every entry
// is stored as a separate record in the snapshot topic, so changing one entry does not rewrite the others.
// Entries are committed, rolled back and deleted together with their key.
//
// List the Map in Spec.Collections, and use [Map.Of] in a fold. A Map holds no data, and is safe for
// concurrent use.
type Map[K MapKey, V any] struct {
	sealedDefinition
	codec codecs.Codec[V]
}

// Collection is a [Map] of any key and value type.
type Collection interface{ holdsDefinition }

// These let the library's other packages reach the engine's part of a Map.
type (
	sealedDefinition = collection.Sealed
	holdsDefinition  = collection.Holder
)

// NewMap declares a map whose values are serialized by codec. The name is stored with each entry, and must
// consist of 1 to 64 ASCII letters, digits, '.', '_' or '-'. [New] validates the name and the codec.
//
// To change the schema of the values, raise the codec's version, as you would for a state. If you change K
// from one kind of key to another (string, signed integer or unsigned integer), give the map a new name.
// Otherwise the member refuses the partition.
func NewMap[K MapKey, V any](name string, codec Codec[V]) *Map[K, V] {
	codec = codecs.ForFlowState(codec)
	return &Map[K, V]{collection.Seal(collection.Define(name, codec, reflect.TypeFor[K](), reflect.TypeFor[V]())), codec}
}

func (m *Map[K, V]) definition() *collection.Definition {
	return collection.Unseal(&m.sealedDefinition)
}

func (m *Map[K, V]) subkey(key K) string { return m.definition().Subkey(reflect.ValueOf(key)) }

func (m *Map[K, V]) decodeValue(codec codecs.Codec[V], row entries.Row) (value V, err error) {
	err = m.definition().Decode(row, func(data []byte, version int) (err error) {
		value, err = codec.Decode(data, version)
		return err
	})
	return value, err
}

func (m *Map[K, V]) decode(codec codecs.Codec[V], row entries.Row) (e Entry[K, V], err error) {
	e.Value, err = m.decodeValue(codec, row)
	if err != nil {
		return e, err
	}
	var key K
	err = m.definition().ParseSubkey(row.Subkey, reflect.ValueOf(&key).Elem())
	e.Key = key
	return e, err
}

// AnyKey is a *[Key] of any state type.
type AnyKey interface{ holdsKey }

// Of returns the entries that the key k has in this map. Call it in a fold, in a timer, or while a tick
// visits the key.
func (m *Map[K, V]) Of(k AnyKey) Entries[K, V] {
	return Entries[K, V]{m, m.definition().Open(call.KeyOf(k).Scope())}
}

// Entries gives access to one key's [Map] during a fold, a timer or a tick's visit. Like the [Key], it must
// not be used after that call returns, or from other goroutines.
//
// Changes are visible to later reads in the same call, and take effect if the call succeeds. Changing an
// entry creates the key if it has no state yet, and overrides [Key.Skip] and [Key.Unchanged]. With a
// [persistence.LocalStore], reads and writes may access the disk.
//
// # Errors and limits
//
// The methods do not return errors. Instead, a failure aborts your function immediately, like a panic. If a
// value cannot be encoded or a limit is exceeded, the Poison policy applies. If a stored entry cannot be
// read, Run stops, because the event is not at fault.
//
// An entry's string key can be up to 1 KiB long. One call can change up to 16 MiB, or about 80,000 small
// entries; see [ErrTooManyChanges].
type Entries[K MapKey, V any] struct {
	m      *Map[K, V]
	access collection.Access
}

// ErrTooManyChanges means that a single call has changed more than 16 MiB of entries. The limit exists
// because all changes of a call must commit in one transaction.
var ErrTooManyChanges = collection.ErrTooManyChanges

func (e Entries[K, V]) codec() codecs.Codec[V] {
	if replacement := e.access.Codec(); replacement != nil {
		return replacement.(codecs.Codec[V])
	}
	return e.m.codec
}

// Len returns the number of entries, in constant time.
func (e Entries[K, V]) Len() int { return e.access.Len() }

// Get returns a copy of an entry's value. Changes to the copy take effect only through Put.
func (e Entries[K, V]) Get(key K) (value V, ok bool) {
	ok = e.access.Get(e.m.subkey(key), func(row entries.Row) (err error) {
		value, err = e.m.decodeValue(e.codec(), row)
		return err
	})
	return value, ok
}

// Put sets an entry. The value is encoded immediately.
func (e Entries[K, V]) Put(key K, value V) {
	e.access.Put(e.m.subkey(key), func(storedVersion int) ([]byte, int, error) {
		return codecs.Encode(e.codec(), value, storedVersion)
	})
}

// Delete removes an entry, if there is one.
func (e Entries[K, V]) Delete(key K) { e.access.Delete(e.m.subkey(key)) }

// Clear removes all entries, in constant time. Their records are deleted in later transactions.
func (e Entries[K, V]) Clear() { e.access.Clear() }

// All iterates over the entries in ascending key order. The loop body may modify the map, and the iteration
// sees changes to entries that it has not reached yet.
func (e Entries[K, V]) All() iter.Seq2[K, V] { return e.between("", "") }

// From is like All, but yields only the keys greater than or equal to from.
func (e Entries[K, V]) From(from K) iter.Seq2[K, V] { return e.between(e.m.subkey(from), "") }

// Range is like All, for the keys in [from, to).
func (e Entries[K, V]) Range(from, to K) iter.Seq2[K, V] {
	if from >= to {
		return func(func(K, V) bool) {}
	}
	return e.between(e.m.subkey(from), e.m.subkey(to))
}

func (e Entries[K, V]) between(from, to string) iter.Seq2[K, V] {
	return func(yield func(K, V) bool) {
		var entry Entry[K, V]
		decode := func(row entries.Row) (err error) {
			entry, err = e.m.decode(e.codec(), row)
			return err
		}
		e.access.Range(from, to, decode, func() bool { return yield(entry.Key, entry.Value) })
	}
}

// Entry is one entry of a [Map].
type Entry[K MapKey, V any] struct {
	Key   K
	Value V
}

// Source is where [Map.Lookup] and [Map.Page] read committed entries: a *[Flow], *[View], *[StoredView] or
// *[TestDriver].
type Source interface {
	// readEntries returns the visible entries of a key that q selects.
	readEntries(ctx context.Context, key string, q entries.Query) ([]entries.Row, error)
}

// Lookup returns a copy of one committed entry of a key's map. With a Flow, it blocks and fails as [Flow.Get]
// does. It is safe for concurrent use.
func (m *Map[K, V]) Lookup(ctx context.Context, source Source, key string, entry K) (value V, ok bool, err error) {
	subkey := m.subkey(entry)
	found, err := m.read(ctx, source, key, entries.Query{From: subkey, To: subkey + "\x00", Limit: 1})
	if len(found) == 0 {
		return value, false, err
	}
	return found[0].Value, true, nil
}

// Page returns copies of up to n committed entries of a key's map, starting with the first entry whose key is
// greater than *after. Pass nil to start at the beginning. Only the last page has fewer than n entries. Page
// blocks and fails in the same cases as [Map.Lookup].
//
// If source is a Flow without a local store, the whole page reflects a single commit. With any other source,
// the page can also include entries that are committed during the call.
func (m *Map[K, V]) Page(ctx context.Context, source Source, key string, after *K, n int) ([]Entry[K, V], error) {
	q := entries.Query{Limit: n}
	if after != nil {
		q.From = m.subkey(*after) + "\x00"
	}
	return m.read(ctx, source, key, q)
}

func (m *Map[K, V]) read(ctx context.Context, source Source, key string, q entries.Query) (found []Entry[K, V], err error) {
	err = readCollection(ctx, collection.DefinitionOf(m), source, key, q, func(row entries.Row) error {
		entry, err := m.decode(m.codec, row)
		found = append(found, entry)
		return err
	})
	if err != nil {
		return nil, err
	}
	return found, nil
}

// readCollection passes the committed entries that q selects to decode.
func readCollection(ctx context.Context, d *collection.Definition, source Source, key string, q entries.Query, decode func(entries.Row) error) error {
	if q.Limit < 1 {
		return fmt.Errorf("flow: collection %q: page size %d: must be at least 1", d.Name(), q.Limit)
	}
	if err := d.Check(); err != nil {
		return fmt.Errorf("flow: invalid Map: %w", err)
	}
	q.Name = d.Name()
	rows, err := source.readEntries(ctx, key, q)
	if err != nil {
		return err
	}
	for _, row := range rows {
		if err := decode(row); err != nil {
			return fmt.Errorf("flow: key %q: collection %q: %w", key, d.Name(), err)
		}
	}
	return nil
}

func (f *Flow[S]) readEntries(ctx context.Context, key string, q entries.Query) ([]entries.Row, error) {
	return f.engine().ReadEntries(ctx, key, q)
}

func (d *TestDriver[S]) readEntries(_ context.Context, key string, q entries.Query) ([]entries.Row, error) {
	return d.driver().Log.Entries(key, q)
}
