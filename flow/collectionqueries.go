package flow

import (
	"context"
	"errors"
	"fmt"

	"github.com/kafkafence/persistence/flow/internal/entries"
)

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

// Page returns copies of the first n committed entries of a key's map that follow after, or that start at the
// first entry if after is nil. Only the last page has fewer than n. Blocking and errors are as for Lookup.
//
// A Flow without a local store reads a page from one commit. Otherwise, a page can also have entries of
// commits that happen during the call.
func (m *Map[K, V]) Page(ctx context.Context, source Source, key string, after *K, n int) ([]Entry[K, V], error) {
	if n < 1 {
		return nil, fmt.Errorf("flow: collection %q: page size %d: must be at least 1", m.name, n)
	}
	q := entries.Query{Limit: n}
	if after != nil {
		q.From = m.subkey(*after) + "\x00"
	}
	return m.read(ctx, source, key, q)
}

func (m *Map[K, V]) read(ctx context.Context, source Source, key string, q entries.Query) (found []Entry[K, V], err error) {
	if err := m.check(); err != nil {
		return nil, fmt.Errorf("flow: invalid Map: %w", err)
	}
	q.Name = m.name
	rows, err := source.readEntries(ctx, key, q)
	if err != nil {
		return nil, err
	}
	for _, row := range rows {
		entry, err := m.decode(row)
		if err != nil {
			return nil, fmt.Errorf("flow: key %q: collection %q: %w", key, m.name, err)
		}
		found = append(found, entry)
	}
	return found, nil
}

func (f *Flow[S]) readEntries(ctx context.Context, key string, q entries.Query) (rows []entries.Row, err error) {
	read := func(d *driver[S]) (Answer[S], error) {
		result, err := d.submitQuery(key).await(ctx)
		if err == nil && d.lease == nil {
			rows, err = result.collections.Read(key, nil, q)
		} else if err == nil {
			rows, err = d.readStoredEntries(ctx, key, q)
		}
		return Answer[S]{Key: key, There: result.exists, Partition: d.p.ID()}, err
	}
	partition, known := entries.PartitionOf(ctx)
	if !known {
		_, err = f.get(ctx, key, read)
		return rows, err
	}
	err = fmt.Errorf("flow: key %q: %w", key, ErrElsewhere)
	for _, d := range f.serving.all() { // an ownership that is ending may be listed beside its successor
		if d.p.ID() == partition && errors.Is(err, ErrElsewhere) {
			_, err = read(d)
		}
	}
	return rows, err
}

// readStoredEntries reads entries from the local store. It starts again if the collection is dropped meanwhile,
// because its entries then disappear one by one.
func (d *driver[S]) readStoredEntries(ctx context.Context, key string, q entries.Query) (rows []entries.Row, err error) {
	for read := uint64(0); ctx.Err() == nil; {
		head, _, err := d.lease.Get([]byte(key))
		if err != nil {
			return nil, queryErrorOf(err)
		}
		set, err := entries.Parse(head.Headers)
		if err != nil || set.Generation(q.Name) == read {
			return rows, err
		}
		if rows, err = set.Read(key, d.lease, q); err != nil {
			return nil, queryErrorOf(err)
		}
		read = set.Generation(q.Name)
	}
	return nil, fmt.Errorf("flow: key %q: reading entries: %w", key, context.Cause(ctx))
}

func (d *TestDriver[S]) readEntries(_ context.Context, key string, q entries.Query) ([]entries.Row, error) {
	return d.log.Entries(key, q)
}
