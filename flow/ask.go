package flow

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"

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
	none, missing, why := Answer[S]{Key: key}, 0, ErrElsewhere
	groups := f.serving.mostGroups()
	for placement, drivers := range f.serving.byModule() {
		switch got, err := f.getInModule(ctx, key, placement, drivers); {
		case errors.Is(err, persistence.ErrPartitioner):
			why = err
		case errors.Is(err, ErrElsewhere):
		case got.There || err != nil:
			return got, err
		default: // unless another module has it
			none, missing = got, missing+1
		}
	}
	if missing == 0 || missing < groups {
		return Answer[S]{Key: key}, fmt.Errorf("flow: key %q: %w", key, why)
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
		if !d.workers[shard([]byte(key), len(d.workers))].lacks(key) {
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
	return !w.dismissed && w.keys[key] == nil
}

// checkPlacement reports the recovered keys as evidence about the partitioner. The workers must not run yet.
func (d *driver[S]) checkPlacement() {
	if d.f.ownKey {
		d.p.Placement().IgnoreRecordKeys()
		return
	}
	d.p.Placement().Observe(d.p.ID(), func(yield func(string) bool) {
		for _, w := range d.workers {
			for key, e := range w.keys {
				if e.exists() && !yield(key) {
					return
				}
			}
		}
	})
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
			for a, err := range getAll(ctx, len(keys), func(i int) asked[S] { return d.ask(keys[i]) }) {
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
		for after, left, look := key, n, n; left > 0; look = min(2*look, max(n, 1<<16)) { // many keys may have no state
			next := page{after: after, size: look}
			for i, d := range serving {
				for _, w := range d.workers {
					w.collectKeys(&next, i)
				}
			}
			found := next.first()
			if len(found) == 0 {
				return
			}
			for a, err := range getAll(ctx, len(found), func(i int) asked[S] { return serving[found[i].in].ask(found[i].key) }) {
				if left <= 0 && a.Key != last || !yield(a, err) || err != nil {
					return
				}
				left, last = left-1, a.Key
			}
			after = found[len(found)-1].key
		}
	}, partitions
}

// page collects the first keys after one.
type page struct {
	after string
	size  int
	found []found
	bound string // if not empty, later keys are too many
}

// found is a key of one of the partitions. Those of several modules may have the same.
type found struct {
	key string
	in  int
}

func (p *page) add(key string, in int) {
	if key <= p.after || p.bound != "" && key > p.bound {
		return
	}
	if p.found = append(p.found, found{key, in}); len(p.found) >= 2*p.size+64 {
		p.found = p.first()
		p.bound = p.found[len(p.found)-1].key
	}
}

// first are as many as the page has room for, and whatever has the last one's key, too: the next page begins after it.
func (p *page) first() []found {
	slices.SortFunc(p.found, func(a, b found) int { return cmp.Compare(a.key, b.key) })
	n := min(len(p.found), p.size)
	for n > 0 && n < len(p.found) && p.found[n].key == p.found[n-1].key {
		n++
	}
	return p.found[:n]
}

func (w *worker[S]) collectKeys(p *page, in int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for key := range w.keys {
		p.add(key, in)
	}
}

// appendKeys adds the keys that have a state, as far as it is known now.
func (w *worker[S]) appendKeys(keys []string) []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	keys = slices.Grow(keys, len(w.keys))
	for key := range w.keys {
		keys = append(keys, key)
	}
	return keys
}

// Many keys are asked for together, since all of them may wait for the same transaction. What their states take, in
// memory and of the workers' time, is bounded: those that need not wait by their size, and the others by that of those
// before.
const (
	firstAsked = 16
	mostAsked  = 256
	bytesAsked = 1 << 20
)

// getAll asks for a number of keys, and gives the states of those that have one, in their order. After an error it ends.
func getAll[S any](ctx context.Context, keys int, ask func(i int) asked[S]) iter.Seq2[Answer[S], error] {
	return func(yield func(Answer[S], error) bool) {
		for next, n := 0, firstAsked; next < keys; {
			var group []asked[S]
			for bytes := 0; next < keys && len(group) < n && bytes < bytesAsked; next++ {
				q := ask(next)
				group, bytes = append(group, q), bytes+q.size()
			}
			bytes := 0
			for i, q := range group {
				a, size, err := q.answer(ctx)
				if (a.There || err != nil) && !yield(a, err) || err != nil {
					for _, q := range group[i+1:] {
						q.worker.unask(q.got)
					}
					return
				}
				bytes += size
			}
			n = min(max(bytesAsked/(bytes/len(group)+1), 1), 2*n, mostAsked)
		}
	}
}

// get asks for a key of the partition.
func (d *driver[S]) get(ctx context.Context, key string) (Answer[S], error) {
	a, _, err := d.ask(key).answer(ctx)
	return a, err
}

// asked is a key whose answer is under way.
type asked[S any] struct {
	driver *driver[S]
	worker *worker[S]
	key    string
	got    chan told[S]
}

func (d *driver[S]) ask(key string) asked[S] {
	q := asked[S]{d, d.workers[shard([]byte(key), len(d.workers))], key, make(chan told[S], 1)}
	q.worker.ask(question[S]{key, q.got})
	return q
}

// size is how many bytes of an answer are there already.
func (q asked[S]) size() (bytes int) {
	select {
	case t, open := <-q.got:
		if open {
			q.got <- t // which has room for it, since there is one answer
		}
		return t.size()
	default:
		return 0
	}
}

// answer waits for it, and says how many bytes the state has, if it was encoded.
func (q asked[S]) answer(ctx context.Context) (a Answer[S], size int, err error) {
	a.Key, a.Partition = q.key, q.driver.p.ID()
	select {
	case t, open := <-q.got:
		if !open {
			return a, 0, fmt.Errorf("flow: key %q: %w", q.key, ErrElsewhere)
		}
		a.Offset, a.There = t.through, t.there
		if err = t.err; err == nil && t.there {
			a.State, err = t.state(q.driver.f)
		}
		return a, t.size(), err
	case <-ctx.Done():
		q.worker.unask(q.got)
		return a, 0, fmt.Errorf("flow: key %q: state is not committed yet: %w", q.key, context.Cause(ctx))
	}
}

// servers are the partitions that a flow serves in this process.
type servers[S any] struct {
	mu      sync.Mutex
	live    map[*driver[S]]bool
	running map[string]int // modules that Run has the flow over, by their groups
	groups  int            // the most that were at once, since there was none: one that has ended has its keys elsewhere
}

// addGroup counts a module of a group, until it is over.
func (s *servers[S]) addGroup(name string) (over func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.running == nil {
		s.running = make(map[string]int)
	}
	s.running[name]++
	s.groups = max(s.groups, len(s.running))
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.running[name]--; s.running[name] == 0 {
			delete(s.running, name)
		}
		if len(s.running) == 0 {
			s.groups = 0
		}
	}
}

// mostGroups is how many may have a key: a group has it once.
func (s *servers[S]) mostGroups() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.groups
}

func (s *servers[S]) all() (all []*driver[S]) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for d := range s.live {
		all = append(all, d)
	}
	return all
}

// byModule groups the partitions by their module's Placement.
func (s *servers[S]) byModule() map[*persistence.Placement][]*driver[S] {
	modules := make(map[*persistence.Placement][]*driver[S])
	for _, d := range s.all() {
		modules[d.p.Placement()] = append(modules[d.p.Placement()], d)
	}
	return modules
}

// serve makes a recovered partition available to queries until over is called. Call it before the workers start.
func (s *servers[S]) serve(d *driver[S]) (over func()) {
	d.checkPlacement()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.live == nil {
		s.live = make(map[*driver[S]]bool)
	}
	s.live[d] = true
	return func() {
		s.mu.Lock()
		delete(s.live, d)
		s.mu.Unlock()
		for _, w := range d.workers {
			w.dismiss()
		}
	}
}

// question asks for a key's state. Its channel has room for the answer, and is closed if there will be none.
type question[S any] struct {
	key string
	to  chan<- told[S]
}

// told is a state as it is committed, or a copy of what makes it.
type told[S any] struct {
	there   bool
	plain   *S
	stored  *packed
	through int64
	err     error
}

// size is that of the state, if it was encoded.
func (t told[S]) size() int {
	if t.stored == nil {
		return 0
	}
	return len(t.stored.data)
}

// own is a copy for a codec that makes its state of the bytes themselves.
func (p *packed) own() *packed { return &packed{bytes.Clone(p.data), p.version} }

func (t told[S]) state(f *Flow[S]) (state S, err error) {
	if t.plain != nil {
		return *t.plain, nil
	}
	err = guard(func() (err error) {
		state, err = f.spec.Codec.Decode(t.stored.data, t.stored.version)
		return err
	})
	return state, err
}

// Questions wait until it is certain what is committed of a key. A worker answers at once if nothing of its
// keys is on its way to the brokers and the key is at rest. Else the next transaction's end decides: what it had of
// the key is committed then, or, if it had nothing, the key is looked at again before the next one begins.

func (w *worker[S]) ask(q question[S]) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.dismissed {
		close(q.to)
		return
	}
	if !w.answer(q) {
		w.questions = append(w.questions, q)
	}
}

// unask forgets a question that nobody waits for any more.
func (w *worker[S]) unask(to chan<- told[S]) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.questions = slices.DeleteFunc(w.questions, func(q question[S]) bool { return q.to == to })
}

// answer reports false if it is not known yet what is committed.
func (w *worker[S]) answer(q question[S]) bool {
	e := w.keys[q.key]
	switch {
	case w.unsettled || w.visited:
		return false
	case e == nil:
		q.to <- told[S]{through: w.through}
		return true
	case w.busy(e), slices.ContainsFunc(w.late, func(p part[S]) bool { return p.change.entry == e }):
		return false
	}
	if ch := w.changes.of[e]; ch != nil {
		w.hurry(ch)
		poke(w.news)
		return false
	}
	t := told[S]{there: e.exists(), through: max(w.through, e.source+1)}
	if t.there {
		was, err := w.save(w.newCall(q.key, e))
		if t.plain, t.err = was.plain, err; was.stored != nil {
			t.stored = was.stored.own()
		}
	}
	q.to <- t
	return true
}

// settle answers what is known now that a transaction is committed, or there was none.
func (w *worker[S]) settle(parts []part[S], through int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.unsettled = false
	w.through = max(w.through, through)
	if len(w.questions) == 0 {
		return
	}
	committed := make(map[string]part[S])
	for _, p := range parts {
		if p.worker == w {
			committed[p.change.key] = p
		}
	}
	w.reconsider(func(q question[S]) bool {
		p, is := committed[q.key]
		if !is {
			return w.answer(q)
		}
		t := told[S]{there: p.snapshot.Value != nil, through: max(w.through, p.snapshot.SourceOffset+1)}
		if t.there {
			t.stored = (&packed{p.snapshot.Value, p.change.version}).own()
		}
		q.to <- t
		return true
	})
}

// reconsider tries to answer all questions. There may be many, and folds go on while they wait for a transaction.
func (w *worker[S]) reconsider(answer func(question[S]) bool) {
	if w.unsettled && !w.dismissed {
		return
	}
	left := w.questions[:0]
	for _, q := range w.questions {
		if !answer(q) {
			left = append(left, q)
		}
	}
	clear(w.questions[len(left):])
	w.questions = left
}

// holdQuestions has all questions wait while a tick visits the keys.
func (w *worker[S]) holdQuestions(now bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.visited = now; !now {
		w.reconsider(w.answer)
	}
}

// dismiss leaves all questions without an answer, since the partition is given up.
func (w *worker[S]) dismiss() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.leaveOpen()
}

// leaveOpen is dismiss for who has the lock.
func (w *worker[S]) leaveOpen() {
	w.dismissed = true
	w.reconsider(func(q question[S]) bool { close(q.to); return true })
}
