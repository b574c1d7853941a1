package flow

import (
	"cmp"
	"container/heap"
	"context"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// A worker owns a share of a partition's keys, by their hash: its goroutine alone calls
// the user's code for them, so their events stay in order. The driver puts events into
// its queue, and now and then collects what is to be persisted (change.go).
//
// The lock is not held while the user's code runs, so that a slow fold holds nobody up: its
// key is left out of what is collected meanwhile, since the fold may be changing its state.
//
// # What a key's state says
//
// A replay leaves out the events up to a key's source offset. So the offset, or that a
// key has none, never claims more than is true: each of the key's events up to it has its
// effect in the state that is committed with it, or none for good, because it was skipped
// or became a dead letter. From that follows:
//
//   - An event that is left out, when the partition is given up, stops all later ones.
//   - A skipped event counts as seen.
//   - A key that was deleted is forgotten only when the committed offset has passed its
//     source: before, its events may come again, from a replay or a queue.
//   - Each input has offsets of its own, and so a state has a source in each: see marks. A key that was forgotten may
//     have had events of other inputs. So what is written has seen all that is committed there.
//   - What a timer or a tick writes has seen all that the committed offset has passed.
//   - A tick sees no key that is half done, and what it changes is committed as a whole.
type worker[S any] struct {
	spec      *Spec[S]
	slots     slots
	topic     string // the first input
	partition int32
	order     *order
	revoked   <-chan struct{}
	drain     *atomic.Bool    // fold nothing more
	news      chan<- struct{} // something has been done
	fail      func(error)
	over      func() // its goroutine is waited for no more
	wake      chan struct{}
	turn      chan struct{} // taken while it works, and by a tick to stop it
	done      atomic.Int64  // events that it is through with
	bytes     atomic.Int64  // of the others
	kept      atomic.Int64  // bytes that wait for a commit: see keep
	ahead     atomic.Bool   // there are too many of them
	took      took
	hasty     atomic.Bool        // something is ready to be committed
	backlog   atomic.Int64       // how many keys are
	plain     bool               // a copy of a state is a state of its own
	raw       bool               // a state is bytes
	keeps     bool               // what a step changes may have to be undone
	headers   []kgo.RecordHeader // of most snapshots
	revocable bool               // a tick's changes may have to be undone

	mu         sync.Mutex // the rest
	events     queue
	again      []task // taken back, and so before all others
	clock      int64  // the events' time, after the last one that was handed out
	last       int64  // its offset
	keys       map[string]*entry[S]
	newer      map[*entry[S]]int // versions of states that are newer than what is written
	further    map[*entry[S]]marks
	marked     int // how many of them were kept last time
	alarms     alarms
	stepped    int64    // when the present step began
	timerLast  bool     // the last one was a timer's
	own        *call[S] // of each step, unless another goroutine has taken over
	current    *call[S] // of the user's code, now
	away       map[*entry[S]]*call[S]
	left       place // the first event that was left out
	stopped    bool  // fold nothing more
	broken     error // why the flow ends: nothing more is persisted
	loose      []letter
	tombstones []tombstone
	changes    changes[S]
	pressed    bool      // all that was kept goes with the next transaction
	late       []part[S] // of keys that were busy when they were asked for

	// See ask.go.
	questions []question[S]
	unsettled bool  // a transaction may be under way with some of its changes
	visited   bool  // a tick visits the keys
	dismissed bool  // the partition is given up
	through   int64 // all events below it are committed
}

func (f *Flow[S]) newWorker(order *order, partition int32, revoked <-chan struct{}, drain *atomic.Bool, news chan<- struct{}, fail func(error)) *worker[S] {
	return &worker[S]{
		spec: &f.spec, slots: f.slots, topic: order.inputs[0].Topic, partition: partition, order: order, revoked: revoked, drain: drain, news: news, fail: fail,
		wake: make(chan struct{}, 1), turn: make(chan struct{}, 1),
		plain:   plain(reflect.TypeFor[S]()),
		raw:     reflect.TypeFor[S]().Kind() == reflect.Slice && reflect.TypeFor[S]().Elem().Kind() == reflect.Uint8,
		keeps:   f.spec.Poison.goesOn() || f.spec.TimerPoison.goesOn(),
		headers: []kgo.RecordHeader{{Key: codecHeader, Value: codecTag(f.spec.Codec)}},
		left:    nowhere,
		keys:    make(map[string]*entry[S]),
		newer:   make(map[*entry[S]]int),
		further: make(map[*entry[S]]marks),
		own:     new(call[S]),
		away:    make(map[*entry[S]]*call[S]),
		changes: newChanges[S](),
	}
}

// tombstone is a key that was deleted, and whose events may come again up to an offset.
type tombstone struct {
	key   string
	until int64
}

// put hands events out, which are the worker's from then on, and tells the events' time and the last one's place.
func (w *worker[S]) put(tasks []task, clock, last int64) {
	bytes := 0
	for i := range tasks {
		bytes += tasks[i].bytes
	}
	w.bytes.Add(int64(bytes))
	w.mu.Lock()
	w.events.put(tasks)
	w.clock, w.last = clock, last
	due := w.spec.Clock == StreamClock && len(w.alarms) > 0 && w.alarms[0].timers[0].at <= clock
	w.mu.Unlock()
	if len(tasks) > 0 || due {
		poke(w.wake)
	}
}

// poke wakes who waits for a channel of capacity one.
func poke(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}

// run works until ctx ends, or another goroutine has taken over.
func (w *worker[S]) run(ctx context.Context) {
	alarm := time.NewTimer(time.Hour)
	defer alarm.Stop()
	for {
		wait := w.wait()
		if wait == 0 {
			relieved, err := w.burst(ctx, burstTime)
			if err != nil {
				w.fail(err)
			}
			poke(w.news)
			if relieved || err != nil {
				return
			}
			continue
		}
		alarm.Reset(wait)
		select {
		case <-w.wake:
		case <-alarm.C:
		case <-ctx.Done():
			return
		}
	}
}

// wait is how long there is nothing to do.
func (w *worker[S]) wait() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	_, some := w.next()
	switch {
	case !w.leaving() && w.held():
		return time.Hour
	case some || w.leaving() && w.events.len+len(w.again) > 0:
		return 0
	case len(w.alarms) == 0 || w.leaving() || w.changes.waits(w.alarms[0].key, w.keys[w.alarms[0].key]):
		return time.Hour
	case w.spec.Clock == StreamClock && w.alarms[0].timers[0].at > w.clock:
		return time.Hour
	case w.spec.Clock == StreamClock:
		return 0
	}
	return max(time.Until(time.UnixMilli(w.alarms[0].timers[0].at)), 0)
}

// held reports whether all wait for a commit: there is too much to be committed, or, by the events' time, a key waits that
// nothing may overtake.
func (w *worker[S]) held() bool {
	if w.ahead.Load() {
		return true
	}
	if w.spec.Clock != StreamClock {
		return false
	}
	for key := range w.changes.alone {
		if e := w.keys[key]; e != nil && !w.busy(e) && w.changes.waits(key, e) {
			return true
		}
	}
	return false
}

// leaving reports whether nothing more is folded.
func (w *worker[S]) leaving() bool { return w.stopped || w.drain.Load() }

// A burst is bounded so that what was done is told of, and others get the slot.
const (
	burstSteps = 256
	burstTime  = 2 * time.Millisecond
	burstMade  = 1 << 20 // bytes of outputs
)

// enter takes a slot and the turn. It waits for neither while it has the other: slots are other
// partitions' too, and a tick wants the turn.
func (w *worker[S]) enter(ctx context.Context) error {
	first, second := w.slots, w.turn
	for {
		select {
		case first <- struct{}{}:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		select {
		case second <- struct{}{}:
			return nil
		default:
			<-first
			first, second = second, first
		}
	}
}

// burst takes some steps, at least one: the time may be over before the first.
func (w *worker[S]) burst(ctx context.Context, enough time.Duration) (relieved bool, err error) {
	if err := w.enter(ctx); err != nil {
		return false, err
	}
	began := time.Now()
	for now, n := began, 1; ; n++ {
		c, more, err := w.step(ctx, now)
		before := now
		now = time.Now()
		if c != nil {
			w.took.note(now.Sub(before))
		}
		if c != nil && c.away {
			return true, err // and turn and slot are another's
		}
		if c != nil && c.slotless {
			<-w.turn
			return false, err
		}
		if err != nil || !more || n == burstSteps || now.Sub(began) >= enough {
			<-w.turn
			<-w.slots
			return false, err
		}
	}
}

// figures adds the worker's to others'.
func (w *worker[S]) figures(s *Stats) {
	w.took.add(&s.Calls)
	w.mu.Lock()
	defer w.mu.Unlock()
	s.InFlight += w.events.len + len(w.again) + len(w.away)
	for _, c := range w.away {
		s.InFlight += len(c.parked)
	}
	if w.current != nil {
		s.InFlight++
	}
	s.Keys += len(w.keys)
	s.Unsaved += len(w.changes.of)
	now := w.clock
	if w.spec.Clock == MachineClock {
		now = time.Now().UnixMilli()
	}
	s.TimersDue += w.alarms.due(0, now)
}

// next is the event whose turn it is.
func (w *worker[S]) next() (t *task, ok bool) {
	switch {
	case len(w.again) > 0:
		t = &w.again[0]
		if e := w.keys[string(t.key)]; w.away[e] == nil && w.changes.waits(string(t.key), e) { // of one that is away, fold parks it
			return nil, false
		}
		return t, true
	case w.events.len > 0:
		return w.events.first(), true
	}
	return nil, false
}

// take gives the event that next has found.
func (w *worker[S]) take() (t *task) {
	if len(w.again) == 0 {
		return w.events.take()
	}
	t, w.again = &w.again[0], w.again[1:]
	return t
}

// step takes one. It returns the call of the user's code, if there was one, and whether there may be more to do.
func (w *worker[S]) step(ctx context.Context, clock time.Time) (c *call[S], more bool, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	own := w.own // another's by the end, if it stands still
	unlessExited(func() { c, more, err = w.onward(ctx, clock) }, func() { w.exited(own) })
	if err != nil {
		w.breaks(err)
	}
	return c, more, err
}

// onward deals with the next event, or with a timer that is due. Where there are both they take
// turns; by the events' time, timers come before the events that are later.
func (w *worker[S]) onward(ctx context.Context, clock time.Time) (c *call[S], more bool, err error) {
	if w.leaving() {
		w.leave()
		return nil, false, nil
	}
	if w.held() {
		return nil, false, nil
	}
	w.stepped = clock.UnixNano()
	t, some := w.next()
	now := clock.UnixMilli()
	if w.spec.Clock == StreamClock {
		now = w.clock
		if some {
			now = t.clock
		}
	}
	due := len(w.alarms) > 0 && w.alarms[0].timers[0].at <= now && !w.changes.waits(w.alarms[0].key, w.keys[w.alarms[0].key])
	switch {
	case due && (!some || !w.timerLast || w.spec.Clock == StreamClock):
		w.timerLast = true
		c, err = w.ring(ctx)
	case some:
		w.timerLast = false
		c, err = w.fold(ctx, w.take())
		*t = task{}
	default:
		*w.own = call[S]{} // what it was given may be large
		return nil, false, nil
	}
	if c == nil {
		return nil, true, err
	}
	if err == nil {
		err = w.catchUp(c.change)
	}
	if err == nil && len(w.questions) > 0 {
		w.reconsider(w.answer)
	}
	if c.away {
		w.back(c)
	}
	return c, true, err
}

// breaks has nothing more persisted: an event is to come again, and its key may be half done.
func (w *worker[S]) breaks(err error) {
	w.broken, w.left = err, place{}
	w.leaveOpen()
}

// leave leaves out all that waits.
func (w *worker[S]) leave() {
	for _, t := range w.again {
		w.left.lower(t.place)
	}
	if w.events.len > 0 {
		w.left.lower(w.events.first().place)
	}
	w.done.Add(int64(len(w.again) + w.events.len))
	w.again, w.events = nil, queue{}
}

// low is the first event whose effect is in nothing that was collected.
func (w *worker[S]) low() place {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.lowest()
}

func (w *worker[S]) lowest() place {
	low := w.left
	if w.current != nil {
		low.lower(w.current.first())
	}
	for _, c := range w.away {
		low.lower(c.first())
		if len(c.parked) > 0 {
			low.lower(c.parked[0].place)
		}
	}
	if len(w.again) > 0 {
		low.lower(w.again[0].place)
	}
	if w.events.len > 0 {
		low.lower(w.events.first().place)
	}
	if first := w.changes.events.head; first != nil {
		low.lower(first.first)
	}
	for _, p := range w.late {
		low.lower(p.change.again())
	}
	for _, l := range w.loose { // those of events that were folded again are in no order
		low.lower(l.place)
	}
	return low
}

// finish is through with an event of so many bytes.
func (w *worker[S]) finish(bytes int) {
	w.done.Add(1)
	w.bytes.Add(-int64(bytes))
}

// quiet reports whether nothing waits or is being folded.
func (w *worker[S]) quiet() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.leaving() {
		w.leave() // which needs no slot
	}
	return w.current == nil && w.events.len+len(w.again) == 0
}

// fold folds an event.
func (w *worker[S]) fold(ctx context.Context, t *task) (*call[S], error) {
	if len(t.key) == 0 { // it is finished when its letter is committed
		why := cmp.Or(t.fault, ErrNoKey)
		if w.spec.Poison.topic == "" {
			return nil, failed(t.event, nil, 1, why)
		}
		w.loose = append(w.loose, letter{event: t.event, place: t.place, verdict: &verdict{why: why, attempts: 1}})
		w.hasty.Store(true)
		return nil, nil
	}
	e := w.keys[string(t.key)]
	known := e != nil
	switch {
	case !known:
		e = &entry[S]{source: -1}
	case w.away[e] != nil:
		w.away[e].parked = append(w.away[e].parked, *t)
		return nil, nil
	case w.contains(e, t.of):
		w.finish(t.bytes)
		return nil, nil // it is a part of the state
	}
	ch, key := w.changes.of[e], ""
	if ch != nil {
		key = ch.key
	} else {
		key = string(t.key)
	}
	c := w.prepare(w.own, key, e, ch)
	c.task, c.clock, c.verdict = t, t.clock, w.changes.judged(suspect{offset: t.place.offset}, 0, 0)
	w.unlocked(c, func() {
		w.try(ctx, c, w.spec.Poison, func(k *Key[S]) error {
			event := t.event
			if w.keeps {
				event = clone(event)
			}
			of := event.Context // the event is the user's
			err := w.spec.foldOf(w.order.inputs[t.of.input].Topic)(within(ctx, of), k, event)
			trace(k.outputs, of)
			return err
		})
	})
	w.finish(t.bytes)
	if c.refused != nil {
		// What it was folded on is refused.
		c.verdict = nil
		w.record(c)
		w.revert(c.change)
		return c, nil
	}
	var outputs []*kgo.Record
	switch poison := w.spec.Poison; {
	case c.broken != nil:
		return c, c.broken
	case c.err == nil && !c.k.hasEffect():
		switch {
		case !known && w.order.several(): // after a takeover, an event of another input may make the key before this one comes
			w.keys[c.key] = e
			w.saw(e, t.of)
			w.tombstones = append(w.tombstones, tombstone{c.key, w.last})
		case w.keys[c.key] != e:
		case c.away && w.isBlank(e):
			w.forget(c.key) // which relieve has put there
		default:
			w.saw(e, t.of)
			w.record(c)
			w.changes.went(c)
		}
		return c, nil
	case c.err == nil:
		w.apply(c)
		outputs = c.k.outputs
	case c.verdict == nil && ctx.Err() != nil:
		return c, context.Cause(ctx)
	case c.verdict == nil && c.attempts <= poison.retries:
		// Revoked before it was tried as often as it may be.
		w.left.lower(t.place)
		w.stopped = true
		return c, nil
	case poison.topic == "":
		return c, w.failed(c)
	default:
		v := cmp.Or(c.verdict, &verdict{why: c.err, attempts: c.attempts})
		if v.loose {
			w.loose = append(w.loose, letter{t.event, t.key, t.place, v})
			w.hasty.Store(true)
			if c.away && w.isBlank(e) {
				w.forget(c.key) // which relieve has put there
			}
			return c, nil
		}
		outputs = []*kgo.Record{poison.letter(t.event, t.key, v)}
		c.verdict = v
	}
	if !known {
		w.keys[c.key] = e
	}
	w.saw(e, t.of)
	w.change(c, t.place, outputs)
	return c, nil
}

// ring calls the first timer that is due. Each is looked at when its turn comes: the one before
// may have moved or cancelled it, or deleted the key.
func (w *worker[S]) ring(ctx context.Context) (*call[S], error) {
	a := w.alarms[0]
	e, t := w.keys[a.key], a.timers[0]
	c := w.prepare(w.own, a.key, e, w.changes.of[e])
	c.timer, c.clock, c.seen = t.name, t.at, w.seen(e)
	c.verdict = w.changes.judged(suspect{key: a.key, timer: t.name}, c.clock, c.seen)
	if t.name == expiry {
		if w.keeps {
			if c.was, c.broken = w.save(c); c.broken != nil {
				return nil, c.broken
			}
		}
		w.removeState(c)
		w.change(c, nowhere, nil)
		return nil, nil
	}
	w.unlocked(c, func() {
		w.try(ctx, c, w.spec.TimerPoison, func(k *Key[S]) error {
			if w.spec.Timer == nil {
				return fmt.Errorf("timer %q is due, but Spec.Timer is nil; set it", usersName(t.name))
			}
			return w.spec.Timer(ctx, k, usersName(t.name))
		})
	})
	if c.refused != nil {
		w.revert(c.change) // and the timer is due again
		return c, nil
	}
	var outputs []*kgo.Record
	switch poison := w.spec.TimerPoison; {
	case c.broken != nil:
		return c, c.broken
	case c.err == nil:
		w.setTimers(a.key, e, with(e.timers(), t.name, 0))
		w.apply(c)
		outputs = c.k.outputs
	case c.verdict == nil && ctx.Err() != nil:
		return c, context.Cause(ctx)
	case c.verdict == nil && c.attempts <= poison.retries:
		w.stopped = true // revoked: the next owner calls it
		return c, nil
	case poison.topic == "":
		return c, w.failed(c)
	default:
		w.setTimers(a.key, e, with(e.timers(), t.name, 0))
		v := cmp.Or(c.verdict, &verdict{why: c.err, attempts: c.attempts})
		v.timer = usersName(t.name)
		outputs = []*kgo.Record{poison.letter(w.origin(), []byte(c.key), v)}
		c.verdict = v
	}
	w.change(c, nowhere, outputs)
	return c, nil
}

// origin stands for the event in a dead letter of a timer or a tick.
func (w *worker[S]) origin() *kgo.Record {
	return &kgo.Record{Topic: w.topic, Partition: w.partition, Offset: -1}
}

// relieve has another goroutine go on in place of one that stands still: only its key waits for it. start starts it with
// the lock, without which the old one cannot end before.
func (w *worker[S]) relieve(since int64, start func()) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	c := w.current
	if c == nil || c.began.Load() != since {
		return false
	}
	c.away = true
	w.own, w.current = new(call[S]), nil
	w.away[c.entry] = c
	if w.keys[c.key] == nil {
		w.keys[c.key] = c.entry // a new one's, where its next events find the call
	}
	if a := c.entry.alarm; a != nil {
		heap.Remove(&w.alarms, int(a.index))
	}
	<-w.turn
	if !c.slotless {
		<-w.slots
	}
	start()
	return true
}

// returnSlot gives others the slot of a call that is still at work when the ownership is over: it may never return.
func (w *worker[S]) returnSlot() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if c := w.current; c != nil && c.began.Load() != 0 && !c.slotless { // else it returns the slot itself
		c.slotless = true
		<-w.slots
	}
}

// back goes on with the key of a call that stood still.
func (w *worker[S]) back(c *call[S]) {
	if a := c.entry.alarm; a != nil && a.index < 0 {
		heap.Push(&w.alarms, a)
	}
	w.takeBack(c.parked)
	poke(w.wake)
	poke(w.news)
}

// takeBack has events folded before all others.
func (w *worker[S]) takeBack(tasks []task) {
	w.again = append(w.again, tasks...)
	slices.SortStableFunc(w.again, func(a, b task) int { return cmp.Compare(a.place.offset, b.place.offset) })
}
