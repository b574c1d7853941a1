package engine

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/engine/scheduler/keycache"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Answer is the engine's copy of flow.Answer, which has the documentation.
type Answer struct {
	Key       string
	State     codecs.Pointer // nil if there is none; must not be modified
	Exists    bool
	Partition int32
	Offset    int64
}

// Get returns the committed state of a key, and waits for the commit of its pending change. The error matches ErrElsewhere if
// another member may have the key.
func (f *Flow) Get(ctx context.Context, key string) (Answer, error) {
	return f.get(ctx, key, func(d *driver) (Answer, error) { return d.get(ctx, key) })
}

// ReadEntries returns the committed entries of a key that q selects. It blocks and fails as Get does.
func (f *Flow) ReadEntries(ctx context.Context, key string, q entries.Query) (rows []entries.Row, err error) {
	read := func(d *driver) (Answer, error) {
		result, err := d.submitQuery(key).await(ctx)
		if err == nil {
			rows, err = d.storage.readEntries(ctx, key, result, q)
		}
		return Answer{Key: key, Exists: result.Exists, Partition: d.p.ID()}, err
	}

	// The caller may have named the key's partition with entries.InPartition.
	partition, known := entries.PartitionOf(ctx)
	if !known {
		_, err = f.get(ctx, key, read)
		return rows, err
	}

	notServed := fmt.Errorf("flow: key %q: %w", key, scheduler.ErrElsewhere)
	_, err = readPartition(f.serving.all(), partition, read, notServed)
	return rows, err
}

type partitionReader func(*driver) (Answer, error)

// readPartition calls read for the driver of a partition. It returns notServed if there is none. An ownership that is ending
// may be listed beside its successor, so the search goes on after ErrElsewhere.
func readPartition(drivers []*driver, partition int32, read partitionReader, notServed error) (answer Answer, err error) {
	err = notServed
	for _, d := range drivers {
		if d.p.ID() != partition {
			continue
		}
		answer, err = read(d)
		if !errors.Is(err, scheduler.ErrElsewhere) {
			break
		}
	}
	return answer, err
}

// get calls read for the partitions that may have a key, until one has it. Errors are as for Get.
//
// A flow can run in several modules, and each of their consumer groups may have a state for the key. So the key is
// reported as absent only if as many modules as there are groups have ruled it out.
func (f *Flow) get(ctx context.Context, key string, read partitionReader) (Answer, error) {
	var absent Answer
	ruledOut := 0
	cause := scheduler.ErrElsewhere
	groups := f.serving.peakGroups()

	for placement, drivers := range f.serving.byModule() {
		got, err := f.getInModule(ctx, key, placement, drivers, read)
		switch {
		case errors.Is(err, persistence.ErrPartitioner):
			cause = err // it matches ErrElsewhere too, and says more
		case errors.Is(err, scheduler.ErrElsewhere):
		// Another module may serve the key's partition.
		case got.Exists || err != nil:
			return got, err
		default:
			absent = got
			ruledOut++
		}
	}

	if ruledOut == 0 || ruledOut < groups { // groups is 0 if the program calls Handle without Run
		return Answer{Key: key}, fmt.Errorf("flow: key %q: %w", key, cause)
	}
	return absent, nil
}

// getInModule is get for one module's partitions. It returns ErrElsewhere if it can neither find the key nor rule it out.
func (f *Flow) getInModule(
	ctx context.Context, key string, placement *placement.Locator, drivers []*driver, read partitionReader,
) (Answer, error) {
	// The partitioner places records by their own keys, so it says nothing about a key from Spec.Key.
	assumed := int32(-1)
	if !f.customKey {
		assumed = placement.PartitionOf([]byte(key))
	}

	// The assumed partition goes first: after partitions were added, another one may have an older state of the key.
	absent := Answer{Key: key, Partition: assumed, Offset: -1}
	if assumed >= 0 {
		got, err := readPartition(drivers, assumed, read, scheduler.ErrElsewhere)
		if got.Exists || err != nil {
			return got, err
		}
		absent = got
	}

	got, searched, err := find(key, drivers, read)
	if got.Exists || err != nil {
		return got, err
	}

	// No partition of this member has the key. Decide whether that proves it absent.
	switch {
	case f.customKey: // the key may be in any partition
		return absent, scheduler.ErrElsewhere
	case len(searched) == placement.Partitions(): // no other member has a partition
		return absent, nil
	case assumed < 0:
		err = persistence.ErrPartitioner
	default: // it does if the input's producers really use the assumed partitioner
		err = placement.Verify(ctx)
	}
	if err != nil {
		return absent, fmt.Errorf("%w, or cannot be determined: %w", scheduler.ErrElsewhere, err)
	}
	return absent, nil
}

// Find looks for a key in all of this member's partitions, whatever the partitioner says. If none has it, searched lists them.
func (f *Flow) Find(ctx context.Context, key string) (answer Answer, searched []int32, err error) {
	return find(key, f.serving.all(), func(d *driver) (Answer, error) { return d.get(ctx, key) })
}

// find returns the answer of the first partition that has a key. If none has, searched lists those that lack it, in order.
func find(key string, drivers []*driver, read partitionReader) (_ Answer, searched []int32, _ error) {
	for _, d := range drivers {
		if !d.lacksState(key) { // a read may wait for a commit, so it is avoided where possible
			got, err := read(d)
			if errors.Is(err, scheduler.ErrElsewhere) {
				continue // the ownership is ending, so its partition does not count as searched
			}
			if got.Exists || err != nil {
				return got, nil, err
			}
		}
		searched = append(searched, d.p.ID())
	}

	slices.Sort(searched)
	return Answer{Key: key}, slices.Compact(searched), nil
}

// All yields the committed states of this member's partitions, one partition after another, and stops at the
// first error.
func (f *Flow) All(ctx context.Context) iter.Seq2[Answer, error] {
	return func(yield func(Answer, error) bool) {
		for _, d := range f.serving.all() {
			for keys, err := range d.storage.keyBatches(ctx) {
				if err != nil {
					yield(Answer{Partition: d.p.ID()}, err)
					return
				}
				for a, err := range getAll(ctx, len(keys), func(i int) pendingQuery { return d.submitQuery(keys[i]) }) {
					if !yield(a, err) || err != nil {
						return
					}
				}
			}
		}
	}
}

// After yields the committed states of the first n keys above key, in key order, and returns the sorted
// partitions that it searches. It yields more than n states only if several partitions have the last key.
//
// Without a local store, the first call sorts the keys. Later calls use that index, which takes 16 bytes per key.
func (f *Flow) After(ctx context.Context, key string, n int) (states iter.Seq2[Answer, error], partitions []int32) {
	serving := f.serving.all()
	for _, d := range serving {
		partitions = append(partitions, d.p.ID())
	}
	slices.Sort(partitions)

	return func(yield func(Answer, error) bool) {
		last := ""
		after := key
		remaining := n
		scanSize := n

		// A page may list deleted keys, which yield nothing, so one page may not be enough.
		for remaining > 0 {
			next := keystate.PageBuilder{After: after, Size: scanSize}
			if err := fillPage(ctx, &next, serving); err != nil {
				yield(Answer{}, err)
				return
			}
			found := next.SortedKeys()
			if len(found) == 0 {
				return
			}

			submit := func(i int) pendingQuery { return serving[found[i].Partition].submitQuery(found[i].Key) }
			for a, err := range getAll(ctx, len(found), submit) {
				// Several partitions can have the last key, and the next page would skip their states.
				if remaining <= 0 && a.Key != last {
					return
				}
				if !yield(a, err) || err != nil {
					return
				}
				remaining--
				last = a.Key
			}

			after = found[len(found)-1].Key
			scanSize = min(2*scanSize, max(n, 1<<16)) // grows because many keys may be deleted
		}
	}, partitions
}

// Queries are submitted in batches, so that they can wait for the same transaction. To bound memory
// and the time under the lock, a batch is limited by the size of the results that are available at once, and by
// the average size in the previous batch.
const (
	initialQueryBatch  = 16
	maxQueryBatch      = 256
	maxQueryBatchBytes = 1 << 20
)

// getAll submits queries 0 to keys-1 in batches, and yields the existing states in that order. It
// stops after an error.
func getAll(ctx context.Context, keys int, submit func(i int) pendingQuery) iter.Seq2[Answer, error] {
	return func(yield func(Answer, error) bool) {
		batchSize := initialQueryBatch
		for next := 0; next < keys; {
			var batch []pendingQuery
			for bytes := 0; next < keys && len(batch) < batchSize && bytes < maxQueryBatchBytes; next++ {
				q := submit(next)
				batch = append(batch, q)
				bytes += q.size()
			}

			bytes := 0
			for i, q := range batch {
				a, size, err := q.answer(ctx)
				wantsMore := true
				if a.Exists || err != nil {
					wantsMore = yield(a, err)
				}
				if !wantsMore || err != nil {
					for _, q := range batch[i+1:] {
						q.cancel()
					}
					return
				}
				bytes += size
			}

			averageSize := bytes/len(batch) + 1
			batchSize = min(max(maxQueryBatchBytes/averageSize, 1), 2*batchSize, maxQueryBatch)
		}
	}
}

// fillPage adds the lowest keys above page.After to the page, from all given partitions. A partition in memory
// adds its keys directly. A partition with a local store returns a cursor instead, and the cursors are merged
// at the end.
func fillPage(ctx context.Context, page *keystate.PageBuilder, drivers []*driver) error {
	var cursors []*keycache.KeyCursor
	for i, d := range drivers {
		c, err := d.storage.addToPage(ctx, page, i, len(drivers))
		if err != nil {
			return err
		}
		if c != nil {
			cursors = append(cursors, c)
		}
	}
	return keycache.MergeCursors(ctx, page, cursors)
}
