package views

import (
	"bytes"
	"cmp"
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// This file reads the entries of a flow's collections. The snapshot that is a key's visible row names the
// generation of each collection. Entries of that generation count in any partition, because a repartition moves a
// key's records in several transactions.

// collectionNamed looks for a collection in the headers of a key's snapshot. It returns the ID of the
// collection's current generation, and a lower bound of its subkeys.
func collectionNamed(headers []kgo.RecordHeader, key, name string) (id format.CollectionID, low string, ok bool, err error) {
	all, err := format.CollectionsOf(headers)
	if err != nil {
		return id, "", false, fmt.Errorf("key %q: %w", key, err)
	}
	for _, c := range all {
		if c.Name == name {
			return format.CollectionID{Key: key, Name: name, Generation: c.Generation}, c.Low, true, nil
		}
	}
	return id, "", false, nil
}

// Entries returns the visible entries of a key that q selects.
func (v *Memory) Entries(ctx context.Context, key string, q entries.Query) (found []entries.Row, _ error) {
	if !v.awaitRows(ctx) {
		return nil, fmt.Errorf("%w: %w", usercode.ErrViewUnavailable, cmp.Or(v.Ready(ctx), context.Cause(ctx)))
	}

	v.mu.RLock()
	defer v.mu.RUnlock()
	partition, ok := v.rows.PartitionOf(key)
	if !ok {
		return nil, nil
	}

	id, low, ok, err := collectionNamed([]kgo.RecordHeader{{Key: format.FlowCollections, Value: []byte(v.collections.Header(key, partition))}}, key, q.Name)
	if err != nil {
		return nil, fmt.Errorf("flow: reading the view of %s: %w", v.topic, err)
	}
	if ok {
		for _, e := range v.collections.Range(id, max(q.From, low), q.To, q.Limit) {
			found = append(found, entries.Row{Subkey: e.Subkey, Value: bytes.Clone(e.Value), Tag: e.Tag})
		}
	}
	return found, nil
}

// Entries returns the visible entries of a key that q selects.
func (v *Stored) Entries(ctx context.Context, key string, q entries.Query) (found []entries.Row, err error) {
	err = v.read(ctx, func(r *localcopy.Reader) error {
		// The snapshot is read again after the scan, because the collection may have been dropped and partly deleted.
		for scanned := (format.CollectionID{}); ; {
			_, row, err := v.visibleRow(ctx, r, key)
			if row == nil {
				found = nil
				return err
			}

			id, low, ok, err := collectionNamed(row.Headers, key, q.Name)
			switch {
			case !ok:
				found = nil
				return err
			case id == scanned: // the collection has outlasted the scan
				return nil
			case scanned.Name != "" && ctx.Err() != nil: // only a repeated scan depends on ctx
				return context.Cause(ctx)
			}

			if found, err = scanEntries(r, id, max(q.From, low), q.To, q.Limit); err != nil {
				return err
			}
			scanned = id
		}
	})
	if err != nil {
		return nil, err
	}
	return found, nil
}

// scanEntries reads up to limit entries of a collection from a store, with subkeys in [from, to) and in order.
// An empty to means no upper bound. If several partitions have an entry, latestRow chooses among them.
func scanEntries(r *localcopy.Reader, id format.CollectionID, from, to string, limit int) (found []entries.Row, err error) {
	prefix := id.EntryKey("")
	end := format.PrefixEnd(prefix)
	if to != "" {
		end = id.EntryKey(to)
	}

	for next := id.EntryKey(from); next != nil && len(found) < limit; {
		var page [][]localcopy.PartitionRow
		if page, next, err = r.Entries(next, end, limit-len(found)); err != nil {
			return nil, err
		}

		// The limit of r.Entries applies to each partition, so the page may be longer.
		for _, candidates := range page[:min(len(page), limit-len(found))] {
			row, _ := latestRow(candidates)
			found = append(found, entries.Row{Subkey: string(row.Key[len(prefix):]), Value: row.Value, Tag: codecs.TagIn(row.Headers)})
		}
	}
	return found, nil
}
