package engine

import (
	"context"
	"fmt"
	"iter"
	"slices"

	"github.com/kafkafence/persistence/flow/internal/entries"
)

// get queries one key of the partition and waits for the answer.
func (d *driver) get(ctx context.Context, key string) (Answer, error) {
	a, _, err := d.submitQuery(key).answer(ctx)
	return a, err
}

// pendingQuery is the caller's handle for a submitted query.
type pendingQuery struct {
	driver *driver
	worker *worker
	key    string
	result chan queryResult
}

func (d *driver) submitQuery(key string) pendingQuery {
	q := pendingQuery{d, d.workers.forKey([]byte(key)), key, make(chan queryResult, 1)}
	q.worker.submitQuery(query{key, q.result})
	return q
}

// size returns the encoded size of the result if it has arrived, and otherwise 0. It does not
// consume the result.
func (q pendingQuery) size() (bytes int) {
	select {
	case result, open := <-q.result:
		if open {
			q.result <- result // cannot block, because only one result is ever sent
		}
		return result.size()
	default:
		return 0
	}
}

// answer waits for the result and decodes it. size is the length of the state if it was encoded.
func (q pendingQuery) answer(ctx context.Context) (a Answer, size int, err error) {
	result, err := q.await(ctx)
	result.err = err
	a, err = q.driver.answerOf(q.key, result)
	return a, result.size(), err
}

// answerOf decodes the result of a query.
func (d *driver) answerOf(key string, result queryResult) (a Answer, err error) {
	a = Answer{Key: key, Partition: d.p.ID(), Offset: result.offset, Exists: result.exists}
	if err = result.err; err == nil && result.exists {
		a.State, err = result.state(d.f.spec.Codec)
	}
	return a, err
}

// await waits for the result, and reads it from the local store if the key is not cached.
func (q pendingQuery) await(ctx context.Context) (queryResult, error) {
	select {
	case result, open := <-q.result:
		if !open {
			return result, fmt.Errorf("flow: key %q: %w", q.key, ErrElsewhere)
		}
		if result.stored {
			result = q.driver.readStored(q.key, result.offset)
		}
		return result, result.err
	case <-ctx.Done():
		q.worker.cancelQuery(q.result)
		return queryResult{}, fmt.Errorf("flow: key %q: state is not committed yet: %w", q.key, context.Cause(ctx))
	}
}

// readStored returns the committed state of a key that was not cached when all events below offset were
// committed.
func (d *driver) readStored(key string, offset int64) queryResult {
	row, found, err := d.lease.Get([]byte(key))
	if err != nil || !found {
		return queryResult{offset: offset, err: queryErrorOf(err)}
	}
	e, _, err := entryFromRow(d.f.spec.Codec, row)
	if err != nil {
		return queryResult{offset: offset, err: err}
	}
	return queryResult{exists: e.exists(), encoded: e.encoded, offset: max(offset, e.source+1)}
}

// readStoredEntries reads entries from the local store. It starts again if the collection is dropped meanwhile,
// because its entries then disappear one by one.
func (d *driver) readStoredEntries(ctx context.Context, key string, q entries.Query) (rows []entries.Row, err error) {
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

// keyBatches iterates over the keys of a partition, which may include deleted ones. Without a local store, they
// come in one batch. The iteration ends after an error.
func (d *driver) keyBatches(ctx context.Context) iter.Seq2[[]string, error] {
	return func(yield func([]string, error) bool) {
		var keys []string
		if d.lease == nil {
			for _, w := range d.workers {
				keys = w.appendKeys(keys)
			}
			yield(keys, nil)
			return
		}
		c, err := d.newKeyCursor(ctx, "", initialQueryBatch)
		for size := initialQueryBatch; err == nil && c.key != ""; err = c.advance(ctx) {
			if keys = append(keys, c.key); len(keys) == size {
				if !yield(keys, nil) {
					return
				}
				keys, size = nil, min(2*size, maxRowChunk)
			}
		}
		yield(keys, err)
	}
}

// newKeyCursor returns a cursor at the first key above after.
func (d *driver) newKeyCursor(ctx context.Context, after string, firstChunk int) (*keyCursor, error) {
	// A write moves from a worker to the lease's overlay, and then to the store. Looking in this order misses none.
	c := &keyCursor{rows: newRowCursor(d.lease, append([]byte{}, after...), firstChunk)}
	for _, w := range d.workers {
		c.recent = w.appendUncommittedKeys(c.recent, after)
	}
	c.recent = d.lease.AppendUnstoredKeys(c.recent, after)
	slices.Sort(c.recent)
	c.recent = slices.Compact(c.recent)
	return c, c.advance(ctx)
}
