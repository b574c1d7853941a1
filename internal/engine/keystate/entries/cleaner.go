package entries

import (
	"fmt"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/ordered"
	"github.com/kafkafence/persistence/internal/format"
)

// Garbage is a dropped collection whose entries are still in the snapshot topic.
type Garbage struct {
	id      format.CollectionID
	entries ordered.Map[value] // without a Store
	from    string             // the subkeys before it have tombstones
}

// Cleaner deletes the entries of a partition's dropped collections, some in each transaction. It is not safe
// for concurrent use.
type Cleaner struct {
	Store Store
	queue []Garbage
}

// Add queues collections whose cleanup records have committed.
func (c *Cleaner) Add(garbage []Garbage) { c.queue = append(c.queue, garbage...) }

func (c *Cleaner) Len() int { return len(c.queue) }

// Resume queues the dropped collections whose cleanup is unfinished. Each of them still has a cleanup record
// in the Store.
func (c *Cleaner) Resume() error {
	from := []byte(format.CleanupPrefix)
	end := format.PrefixEnd(from)
	for from != nil {
		rows, next, err := c.Store.Entries(from, end, maxChunk)
		if err != nil {
			return fmt.Errorf("reading cleanup records: %w", err)
		}
		from = next

		for _, row := range rows {
			id, _, err := format.ParseKey(format.KindCleanup, row.Key)
			if err != nil {
				return err
			}
			c.queue = append(c.queue, Garbage{id: id})
		}
	}
	return nil
}

// maxCleanupBytes limits the keys of one result of Next.
const maxCleanupBytes = 4 << 20

// Next returns up to limit tombstones for the queued collections: first for a collection's entries, and then
// for its cleanup record, at which point the collection leaves the queue. The tombstones must commit before
// the tombstones of the next call.
func (c *Cleaner) Next(limit int) (tombstones []persistence.Snapshot, err error) {
	bytes := 0
	full := func() bool { return len(tombstones) >= limit || bytes >= maxCleanupBytes }

	for len(c.queue) > 0 && !full() {
		g := &c.queue[0]

		// A cursor needs a set. The real length is unknown, but 0 would end the scan at once. With wasWritten, it reads the Store.
		remaining := &Set{collections: []collection{{Name: g.id.Name, Generation: g.id.Generation, Len: 1, wasWritten: true, base: g.entries}}}
		for cursor := Edit(g.id.Key, remaining, c.Store).Range(g.id.Name, g.from, ""); !full(); {
			row, ok, err := cursor.Next()
			if err != nil {
				return nil, err
			}
			if !ok {
				tombstones = append(tombstones, record(g.id.CleanupKey(), nil, cleanupHeaders[:1])) // a tombstone has no codec header
				c.queue[0], c.queue = Garbage{}, c.queue[1:]
				break
			}

			key := g.id.EntryKey(row.Subkey)
			tombstones = append(tombstones, record(key, nil, entryTombstone))
			bytes += len(key)
			g.from = row.Subkey + "\x00" // the next possible subkey
		}
	}
	return tombstones, nil
}
