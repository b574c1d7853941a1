package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"github.com/kafkafence/persistence"
)

// ErrElsewhere means that this member does not serve the key's partition now: persistence.Module.Locate says
// who does.
var ErrElsewhere = errors.New("the key's partition is not served by this member")

// Answer is a key's state as it is committed.
type Answer[S any] struct {
	Key   string
	State S
	There bool // there is a state
	// Partition and Offset are of the input: all of the key's events below Offset are in the state. Both are -1
	// for an absent key under persistence.AnyPartition.
	Partition int32
	Offset    int64
}

// Get returns a key's state as it is committed: never an effect that could still be undone. It holds up no
// fold. If the key is being changed, it has that committed with the next transaction, and waits for it, or until
// ctx ends. The state is the caller's own.
//
// The error is ErrElsewhere where another member serves the key's partition, or this one is not ready. With a Spec.Key
// of one's own the partition is not known: then ErrElsewhere may also mean that there is no such key. A
// member that was cut off from the brokers, and has not noticed, answers with what was committed before, for the session
// timeout at most. Not for the flow's own folds, timers and ticks: a key that one of them is at waits for it.
//
// Where Run has the flow over several modules, a key may have a state in any. That there is none is said only by a member
// that serves the key's partition of each.
//
// Before it reports a key as absent, a member that does not serve all partitions verifies the partitioner, which may
// ask the brokers (persistence.Placement.Verify). If that fails, the error is both ErrElsewhere and
// persistence.ErrPartitioner: call Find on all members.
func (f *Flow[S]) Get(ctx context.Context, key string) (Answer[S], error) {
	none, missing, cause := Answer[S]{Key: key}, 0, ErrElsewhere
	groups := f.serving.peakGroups()
	for placement, drivers := range f.serving.byModule() {
		switch got, err := f.getInModule(ctx, key, placement, drivers); {
		case errors.Is(err, persistence.ErrPartitioner):
			cause = err
		case errors.Is(err, ErrElsewhere):
		case got.There || err != nil:
			return got, err
		default: // unless another module has it
			none, missing = got, missing+1
		}
	}
	if missing == 0 || missing < groups {
		return Answer[S]{Key: key}, fmt.Errorf("flow: key %q: %w", key, cause)
	}
	return none, nil
}

// getInModule is Get for one module's partitions. The assumed partition goes first: after partitions were added,
// another one may have an older state of the key.
func (f *Flow[S]) getInModule(ctx context.Context, key string, placement *persistence.Placement, drivers []*driver[S]) (Answer[S], error) {
	none := Answer[S]{Key: key, Partition: -1, Offset: -1}
	if !f.ownKey {
		none.Partition = placement.PartitionOf([]byte(key))
	}
	if assumed := none.Partition; assumed >= 0 {
		err := ErrElsewhere
		for _, d := range drivers { // an ownership that is ending may be listed beside its successor
			if d.p.ID() == assumed && errors.Is(err, ErrElsewhere) {
				none, err = d.get(ctx, key)
			}
		}
		if none.There || err != nil {
			return none, err
		}
	}
	got, searched, err := find(ctx, key, drivers)
	switch {
	case got.There || err != nil:
		return got, err
	case f.ownKey:
		return none, ErrElsewhere
	case len(searched) == placement.Partitions():
		return none, nil
	case none.Partition < 0:
		err = persistence.ErrPartitioner
	default:
		err = placement.Verify(ctx)
	}
	if err != nil {
		return none, fmt.Errorf("%w, or cannot be determined: %w", ErrElsewhere, err)
	}
	return none, nil
}

// Find looks for a key in all partitions that this member serves, whatever the partitioner. It blocks as Get does.
// If it finds no state, it returns the partitions that it searched, sorted; the key is absent once all members'
// results cover all partitions. It never returns ErrElsewhere.
func (f *Flow[S]) Find(ctx context.Context, key string) (answer Answer[S], searched []int32, err error) {
	return find(ctx, key, f.serving.all())
}

func find[S any](ctx context.Context, key string, drivers []*driver[S]) (_ Answer[S], searched []int32, _ error) {
	for _, d := range drivers {
		if !d.workers.forKey([]byte(key)).lacks(key) {
			got, err := d.get(ctx, key)
			if errors.Is(err, ErrElsewhere) {
				continue
			}
			if got.There || err != nil {
				return got, nil, err
			}
		}
		searched = append(searched, d.p.ID())
	}
	slices.Sort(searched)
	return Answer[S]{Key: key}, slices.Compact(searched), nil
}

// lacks reports, without waiting for a transaction, that a key has no committed state. A deleted key keeps its entry
// until the tombstone is committed.
func (w *worker[S]) lacks(key string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return !w.queries.closed && w.store.get(key) == nil
}

// All goes through all states that this member has when it begins, partition by partition. Each is as Get gives it, and
// may have been asked for up to 256 keys before its turn. The loop may take its time, and holds up no fold; it needs
// memory for a partition's keys. After an error, which may be ErrElsewhere where a partition was given up meanwhile, it
// ends.
func (f *Flow[S]) All(ctx context.Context) iter.Seq2[Answer[S], error] {
	return func(yield func(Answer[S], error) bool) {
		for _, d := range f.serving.all() {
			var keys []string
			for _, w := range d.workers {
				keys = w.appendKeys(keys)
			}
			for a, err := range getAll(ctx, len(keys), func(i int) pendingQuery[S] { return d.submitQuery(keys[i]) }) {
				if !yield(a, err) || err != nil {
					return
				}
			}
		}
	}
}

// Page returns the first n states whose keys come after one, in the order of their bytes, of all partitions that this
// member serves, and which those are. Each state is as Get gives it; there are fewer than n only at the end. It needs a
// look at each key, and no memory for them. The error may be ErrElsewhere, where a partition was given up meanwhile.
// With several modules, a key's states come together, also where that makes more than n.
func (f *Flow[S]) Page(ctx context.Context, after string, n int) (states []Answer[S], partitions []int32, err error) {
	page, partitions := f.After(ctx, after, n)
	for a, err := range page {
		if err != nil {
			return nil, nil, err
		}
		states = append(states, a)
	}
	return states, partitions, nil
}

// After is Page for a loop that may end before it has n states, as when they are large: it has few in memory at a time.
// After an error it ends.
func (f *Flow[S]) After(ctx context.Context, key string, n int) (states iter.Seq2[Answer[S], error], partitions []int32) {
	serving := f.serving.all()
	for _, d := range serving {
		partitions = append(partitions, d.p.ID())
	}
	slices.Sort(partitions)
	return func(yield func(Answer[S], error) bool) {
		last := ""
		for after, remaining, scanSize := key, n, n; remaining > 0; scanSize = min(2*scanSize, max(n, 1<<16)) { // many keys may have no state
			next := pageBuilder{after: after, size: scanSize}
			for i, d := range serving {
				for _, w := range d.workers {
					w.collectKeys(&next, i)
				}
			}
			found := next.first()
			if len(found) == 0 {
				return
			}
			for a, err := range getAll(ctx, len(found), func(i int) pendingQuery[S] { return serving[found[i].driver].submitQuery(found[i].key) }) {
				if remaining <= 0 && a.Key != last || !yield(a, err) || err != nil {
					return
				}
				remaining, last = remaining-1, a.Key
			}
			after = found[len(found)-1].key
		}
	}, partitions
}

// pageBuilder collects the first keys after one.
type pageBuilder struct {
	after string
	size  int
	keys  []pageKey
	bound string // if not empty, later keys are too many
}

// pageKey is a key of one of the partitions. Those of several modules may have the same.
type pageKey struct {
	key    string
	driver int
}

func (p *pageBuilder) add(key string, driver int) {
	if key <= p.after || p.bound != "" && key > p.bound {
		return
	}
	if p.keys = append(p.keys, pageKey{key, driver}); len(p.keys) >= 2*p.size+64 {
		p.keys = p.first()
		p.bound = p.keys[len(p.keys)-1].key
	}
}

// first are as many as the page has room for, and whatever has the last one's key, too: the next page begins after it.
func (p *pageBuilder) first() []pageKey {
	slices.SortFunc(p.keys, func(a, b pageKey) int { return cmp.Compare(a.key, b.key) })
	n := min(len(p.keys), p.size)
	for n > 0 && n < len(p.keys) && p.keys[n].key == p.keys[n-1].key {
		n++
	}
	return p.keys[:n]
}

func (w *worker[S]) collectKeys(p *pageBuilder, driver int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for key := range w.store.all() {
		p.add(key, driver)
	}
}

// appendKeys adds the keys that have a state, as far as it is known now.
func (w *worker[S]) appendKeys(keys []string) []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	keys = slices.Grow(keys, w.store.len())
	for key := range w.store.all() {
		keys = append(keys, key)
	}
	return keys
}

// Many keys are asked for together, since all of them may wait for the same transaction. What their states take, in
// memory and of the workers' time, is bounded: those that need not wait by their size, and the others by that of those
// before.
const (
	initialQueryBatch  = 16
	maxQueryBatch      = 256
	maxQueryBatchBytes = 1 << 20
)

// getAll asks for a number of keys, and gives the states of those that have one, in their order. After an error it ends.
func getAll[S any](ctx context.Context, keys int, submit func(i int) pendingQuery[S]) iter.Seq2[Answer[S], error] {
	return func(yield func(Answer[S], error) bool) {
		for next, n := 0, initialQueryBatch; next < keys; {
			var group []pendingQuery[S]
			for bytes := 0; next < keys && len(group) < n && bytes < maxQueryBatchBytes; next++ {
				q := submit(next)
				group, bytes = append(group, q), bytes+q.size()
			}
			bytes := 0
			for i, q := range group {
				a, size, err := q.answer(ctx)
				if (a.There || err != nil) && !yield(a, err) || err != nil {
					for _, q := range group[i+1:] {
						q.worker.cancelQuery(q.result)
					}
					return
				}
				bytes += size
			}
			n = min(max(maxQueryBatchBytes/(bytes/len(group)+1), 1), 2*n, maxQueryBatch)
		}
	}
}

// get asks for a key of the partition.
func (d *driver[S]) get(ctx context.Context, key string) (Answer[S], error) {
	a, _, err := d.submitQuery(key).answer(ctx)
	return a, err
}

// pendingQuery is a key whose answer is under way.
type pendingQuery[S any] struct {
	driver *driver[S]
	worker *worker[S]
	key    string
	result chan queryResult[S]
}

func (d *driver[S]) submitQuery(key string) pendingQuery[S] {
	q := pendingQuery[S]{d, d.workers.forKey([]byte(key)), key, make(chan queryResult[S], 1)}
	q.worker.submitQuery(query[S]{key, q.result})
	return q
}

// size is how many bytes of an answer are there already.
func (q pendingQuery[S]) size() (bytes int) {
	select {
	case t, open := <-q.result:
		if open {
			q.result <- t // which has room for it, since there is one answer
		}
		return t.size()
	default:
		return 0
	}
}

// answer waits for it, and says how many bytes the state has, if it was encoded.
func (q pendingQuery[S]) answer(ctx context.Context) (a Answer[S], size int, err error) {
	a.Key, a.Partition = q.key, q.driver.p.ID()
	select {
	case t, open := <-q.result:
		if !open {
			return a, 0, fmt.Errorf("flow: key %q: %w", q.key, ErrElsewhere)
		}
		a.Offset, a.There = t.offset, t.exists
		if err = t.err; err == nil && t.exists {
			a.State, err = t.state(q.driver.f)
		}
		return a, t.size(), err
	case <-ctx.Done():
		q.worker.cancelQuery(q.result)
		return a, 0, fmt.Errorf("flow: key %q: state is not committed yet: %w", q.key, context.Cause(ctx))
	}
}
