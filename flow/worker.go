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
	spec            *Spec[S]
	slots           slots
	topic           string // the first input
	partition       int32
	sequencer       *sequencer
	revoked         <-chan struct{}
	draining        *atomic.Bool    // fold nothing more
	progress        chan<- struct{} // something has been done
	fail            func(error)
	stopWaiting     func() // its goroutine is waited for no more
	wake            chan struct{}
	turn            chan struct{} // taken while it works, and by a tick to stop it
	done            atomic.Int64  // events that it is through with
	bytes           atomic.Int64  // of the others
	bufferedBytes   atomic.Int64  // bytes that wait for a commit: see keep
	throttled       atomic.Bool   // there are too many of them
	durations       durationHistogram
	flushRequested  atomic.Bool        // something is ready to be committed
	backlog         atomic.Int64       // how many keys are
	shallowCopySafe bool               // a copy of a state is a state of its own
	stateIsBytes    bool               // a state is bytes
	rollbackEnabled bool               // what a step changes may have to be undone
	headers         []kgo.RecordHeader // of most snapshots
	undoableTick    bool               // a tick's changes may have to be undone

	mu                    sync.Mutex // the rest
	events                taskQueue
	replayQueue           []task // taken back, and so before all others
	streamTime            int64  // the events' time, after the last one that was handed out
	lastDispatched        int64  // its offset
	keys                  map[string]*entry[S]
	newerVersions         map[*entry[S]]int // versions of states that are newer than what is written
	secondary             map[*entry[S]]sourceOffsets
	sizeAfterPrune        int // how many of them were kept last time
	alarms                timerHeap
	stepStart             int64    // when the present step began
	lastWasTimer          bool     // the last one was a timer's
	reusable              *call[S] // of each step, unless another goroutine has taken over
	current               *call[S] // of the user's code, now
	detachedCalls         map[*entry[S]]*call[S]
	firstAbandoned        position // the first event that was left out
	stopped               bool     // fold nothing more
	fatalErr              error    // why the flow ends: nothing more is persisted
	standaloneDeadLetters []deadLetter
	tombstones            []tombstone
	changes               changes[S]
	overFlushThreshold    bool              // all that was kept goes with the next transaction
	deferred              []pendingWrite[S] // of keys that were busy when they were asked for

	// See ask.go.
	questions       []query[S]
	commitInFlight  bool  // a transaction may be under way with some of its changes
	tickRunning     bool  // a tick visits the keys
	closed          bool  // the partition is given up
	committedOffset int64 // all events below it are committed
}

func (f *Flow[S]) newWorker(order *sequencer, partition int32, revoked <-chan struct{}, drain *atomic.Bool, news chan<- struct{}, fail func(error)) *worker[S] {
	return &worker[S]{
		spec: &f.spec, slots: f.slots, topic: order.inputs[0].Topic, partition: partition, sequencer: order, revoked: revoked, draining: drain, progress: news, fail: fail,
		wake: make(chan struct{}, 1), turn: make(chan struct{}, 1),
		shallowCopySafe: isShallowCopySafe(reflect.TypeFor[S]()),
		stateIsBytes:    reflect.TypeFor[S]().Kind() == reflect.Slice && reflect.TypeFor[S]().Elem().Kind() == reflect.Uint8,
		rollbackEnabled: f.spec.Poison.needsRollback() || f.spec.TimerPoison.needsRollback(),
		headers:         []kgo.RecordHeader{{Key: codecHeader, Value: codecTag(f.spec.Codec)}},
		firstAbandoned:  noPosition,
		keys:            make(map[string]*entry[S]),
		newerVersions:   make(map[*entry[S]]int),
		secondary:       make(map[*entry[S]]sourceOffsets),
		reusable:        new(call[S]),
		detachedCalls:   make(map[*entry[S]]*call[S]),
		changes:         newChanges[S](),
	}
}

// tombstone is a key that was deleted, and whose events may come again up to an offset.
type tombstone struct {
	key   string
	until int64
}

// enqueue hands events out, which are the worker's from then on, and tells the events' time and the last one's place.
func (w *worker[S]) enqueue(tasks []task, clock, last int64) {
	bytes := 0
	for i := range tasks {
		bytes += tasks[i].bytes
	}
	w.bytes.Add(int64(bytes))
	w.mu.Lock()
	w.events.put(tasks)
	w.streamTime, w.lastDispatched = clock, last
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
	wakeup := time.NewTimer(time.Hour)
	defer wakeup.Stop()
	for {
		idle := w.idleTime()
		if idle == 0 {
			detached, err := w.burst(ctx, burstTime)
			if err != nil {
				w.fail(err)
			}
			poke(w.progress)
			if detached || err != nil {
				return
			}
			continue
		}
		wakeup.Reset(idle)
		select {
		case <-w.wake:
		case <-wakeup.C:
		case <-ctx.Done():
			return
		}
	}
}

// idleTime is how long there is nothing to do.
func (w *worker[S]) idleTime() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	_, hasTask := w.nextTask()
	switch {
	case !w.stopping() && w.blockedOnCommit():
		return time.Hour
	case hasTask || w.stopping() && w.events.len+len(w.replayQueue) > 0:
		return 0
	case len(w.alarms) == 0 || w.stopping() || w.changes.waits(w.alarms[0].key, w.keys[w.alarms[0].key]):
		return time.Hour
	case w.spec.Clock == StreamClock && w.alarms[0].timers[0].at > w.streamTime:
		return time.Hour
	case w.spec.Clock == StreamClock:
		return 0
	}
	return max(time.Until(time.UnixMilli(w.alarms[0].timers[0].at)), 0)
}

// blockedOnCommit reports whether all wait for a commit: there is too much to be committed, or, by the events' time, a key waits that
// nothing may overtake.
func (w *worker[S]) blockedOnCommit() bool {
	if w.throttled.Load() {
		return true
	}
	if w.spec.Clock != StreamClock {
		return false
	}
	for key := range w.changes.isolated {
		if e := w.keys[key]; e != nil && !w.busy(e) && w.changes.waits(key, e) {
			return true
		}
	}
	return false
}

// stopping reports whether nothing more is folded.
func (w *worker[S]) stopping() bool { return w.stopped || w.draining.Load() }

// A burst is bounded so that what was done is told of, and others get the slot.
const (
	burstSteps       = 256
	burstTime        = 2 * time.Millisecond
	burstOutputBytes = 1 << 20 // bytes of outputs
)

// acquire takes a slot and the turn. It waits for neither while it has the other: slots are other
// partitions' too, and a tick wants the turn.
func (w *worker[S]) acquire(ctx context.Context) error {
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
func (w *worker[S]) burst(ctx context.Context, limit time.Duration) (detached bool, err error) {
	if err := w.acquire(ctx); err != nil {
		return false, err
	}
	began := time.Now()
	for now, n := began, 1; ; n++ {
		c, more, err := w.step(ctx, now)
		before := now
		now = time.Now()
		if c != nil {
			w.durations.observe(now.Sub(before))
		}
		if c != nil && c.detached {
			return true, err // and turn and slot are another's
		}
		if c != nil && c.slotReleased {
			<-w.turn
			return false, err
		}
		if err != nil || !more || n == burstSteps || now.Sub(began) >= limit {
			<-w.turn
			<-w.slots
			return false, err
		}
	}
}

// addStats adds the worker's to others'.
func (w *worker[S]) addStats(s *Stats) {
	w.durations.addTo(&s.Calls)
	w.mu.Lock()
	defer w.mu.Unlock()
	s.InFlight += w.events.len + len(w.replayQueue) + len(w.detachedCalls)
	for _, c := range w.detachedCalls {
		s.InFlight += len(c.parked)
	}
	if w.current != nil {
		s.InFlight++
	}
	s.Keys += len(w.keys)
	s.Unsaved += len(w.changes.pending)
	now := w.streamTime
	if w.spec.Clock == MachineClock {
		now = time.Now().UnixMilli()
	}
	s.TimersDue += w.alarms.countDue(0, now)
}

// nextTask is the event whose turn it is.
func (w *worker[S]) nextTask() (t *task, ok bool) {
	switch {
	case len(w.replayQueue) > 0:
		t = &w.replayQueue[0]
		if e := w.keys[string(t.key)]; w.detachedCalls[e] == nil && w.changes.waits(string(t.key), e) { // of one that is away, fold parks it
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
	if len(w.replayQueue) == 0 {
		return w.events.take()
	}
	t, w.replayQueue = &w.replayQueue[0], w.replayQueue[1:]
	return t
}

// step takes one. It returns the call of the user's code, if there was one, and whether there may be more to do.
func (w *worker[S]) step(ctx context.Context, clock time.Time) (c *call[S], more bool, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	own := w.reusable // another's by the end, if it stands still
	unlessExited(func() { c, more, err = w.stepLocked(ctx, clock) }, func() { w.onGoexit(own) })
	if err != nil {
		w.markFailed(err)
	}
	return c, more, err
}

// stepLocked deals with the next event, or with a timer that is due. Where there are both they take
// turns; by the events' time, timers come before the events that are later.
func (w *worker[S]) stepLocked(ctx context.Context, clock time.Time) (c *call[S], more bool, err error) {
	if w.stopping() {
		w.abandonAll()
		return nil, false, nil
	}
	if w.blockedOnCommit() {
		return nil, false, nil
	}
	w.stepStart = clock.UnixNano()
	t, hasTask := w.nextTask()
	now := clock.UnixMilli()
	if w.spec.Clock == StreamClock {
		now = w.streamTime
		if hasTask {
			now = t.streamTime
		}
	}
	due := len(w.alarms) > 0 && w.alarms[0].timers[0].at <= now && !w.changes.waits(w.alarms[0].key, w.keys[w.alarms[0].key])
	switch {
	case due && (!hasTask || !w.lastWasTimer || w.spec.Clock == StreamClock):
		w.lastWasTimer = true
		c, err = w.fireTimer(ctx)
	case hasTask:
		w.lastWasTimer = false
		c, err = w.fold(ctx, w.take())
		*t = task{}
	default:
		*w.reusable = call[S]{} // what it was given may be large
		return nil, false, nil
	}
	if c == nil {
		return nil, true, err
	}
	if err == nil {
		err = w.takeDeferredWrite(c.change)
	}
	if err == nil && len(w.questions) > 0 {
		w.retry(w.tryAnswer)
	}
	if c.detached {
		w.reattach(c)
	}
	return c, true, err
}

// markFailed has nothing more persisted: an event is to come again, and its key may be half done.
func (w *worker[S]) markFailed(err error) {
	w.fatalErr, w.firstAbandoned = err, position{}
	w.close()
}

// abandonAll leaves out all that waits.
func (w *worker[S]) abandonAll() {
	for _, t := range w.replayQueue {
		w.firstAbandoned.lower(t.position)
	}
	if w.events.len > 0 {
		w.firstAbandoned.lower(w.events.first().position)
	}
	w.done.Add(int64(len(w.replayQueue) + w.events.len))
	w.replayQueue, w.events = nil, taskQueue{}
}

// firstUncollected is the first event whose effect is in nothing that was collected.
func (w *worker[S]) firstUncollected() position {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.firstUncollectedLocked()
}

func (w *worker[S]) firstUncollectedLocked() position {
	low := w.firstAbandoned
	if w.current != nil {
		low.lower(w.current.first())
	}
	for _, c := range w.detachedCalls {
		low.lower(c.first())
		if len(c.parked) > 0 {
			low.lower(c.parked[0].position)
		}
	}
	if len(w.replayQueue) > 0 {
		low.lower(w.replayQueue[0].position)
	}
	if w.events.len > 0 {
		low.lower(w.events.first().position)
	}
	if first := w.changes.withEvents.head; first != nil {
		low.lower(first.first)
	}
	for _, p := range w.deferred {
		low.lower(p.change.firstReplayed())
	}
	for _, l := range w.standaloneDeadLetters { // those of events that were folded again are in no order
		low.lower(l.position)
	}
	return low
}

// finish is through with an event of so many bytes.
func (w *worker[S]) finish(bytes int) {
	w.done.Add(1)
	w.bytes.Add(-int64(bytes))
}

// idle reports whether nothing waits or is being folded.
func (w *worker[S]) idle() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.stopping() {
		w.abandonAll() // which needs no slot
	}
	return w.current == nil && w.events.len+len(w.replayQueue) == 0
}

// fold folds an event.
func (w *worker[S]) fold(ctx context.Context, t *task) (*call[S], error) {
	if len(t.key) == 0 { // it is finished when its letter is committed
		keyErr := cmp.Or(t.keyErr, ErrNoKey)
		if w.spec.Poison.topic == "" {
			return nil, eventError(t.event, nil, 1, keyErr)
		}
		w.standaloneDeadLetters = append(w.standaloneDeadLetters, deadLetter{event: t.event, position: t.position, cause: &deadLetterCause{err: keyErr, attempts: 1}})
		w.flushRequested.Store(true)
		return nil, nil
	}
	e := w.keys[string(t.key)]
	known := e != nil
	switch {
	case !known:
		e = &entry[S]{source: -1}
	case w.detachedCalls[e] != nil:
		w.detachedCalls[e].parked = append(w.detachedCalls[e].parked, *t)
		return nil, nil
	case w.contains(e, t.source):
		w.finish(t.bytes)
		return nil, nil // it is a part of the state
	}
	ch, key := w.changes.pending[e], ""
	if ch != nil {
		key = ch.key
	} else {
		key = string(t.key)
	}
	c := w.initCall(w.reusable, key, e, ch)
	c.task, c.clock, c.cause = t, t.streamTime, w.changes.takeCause(stepID{offset: t.position.offset}, 0, 0)
	w.runUnlocked(c, func() {
		w.callWithRetries(ctx, c, w.spec.Poison, func(k *Key[S]) error {
			event := t.event
			if w.rollbackEnabled {
				event = cloneRecord(event)
			}
			eventCtx := event.Context // the event is the user's
			err := w.spec.foldOf(w.sequencer.inputs[t.source.input].Topic)(within(ctx, eventCtx), k, event)
			trace(k.outputs, eventCtx)
			return err
		})
	})
	w.finish(t.bytes)
	if c.rejected != nil {
		// What it was folded on is refused.
		c.cause = nil
		w.logNoOpStep(c)
		w.revert(c.change)
		return c, nil
	}
	var outputs []*kgo.Record
	switch poison := w.spec.Poison; {
	case c.fatalErr != nil:
		return c, c.fatalErr
	case c.err == nil && !c.k.hasEffect():
		switch {
		case !known && w.sequencer.multiInput(): // after a takeover, an event of another input may make the key before this one comes
			w.keys[c.key] = e
			w.advanceSource(e, t.source)
			w.tombstones = append(w.tombstones, tombstone{c.key, w.lastDispatched})
		case w.keys[c.key] != e:
		case c.detached && w.isBlank(e):
			w.delete(c.key) // which relieve has put there
		default:
			w.advanceSource(e, t.source)
			w.logNoOpStep(c)
			w.changes.countStep(c)
		}
		return c, nil
	case c.err == nil:
		w.apply(c)
		outputs = c.k.outputs
	case c.cause == nil && ctx.Err() != nil:
		return c, context.Cause(ctx)
	case c.cause == nil && c.attempts <= poison.retries:
		// Revoked before it was tried as often as it may be.
		w.firstAbandoned.lower(t.position)
		w.stopped = true
		return c, nil
	case poison.topic == "":
		return c, w.callError(c)
	default:
		v := cmp.Or(c.cause, &deadLetterCause{err: c.err, attempts: c.attempts})
		if v.standalone {
			w.standaloneDeadLetters = append(w.standaloneDeadLetters, deadLetter{t.event, t.key, t.position, v})
			w.flushRequested.Store(true)
			if c.detached && w.isBlank(e) {
				w.delete(c.key) // which relieve has put there
			}
			return c, nil
		}
		outputs = []*kgo.Record{poison.deadLetterRecord(t.event, t.key, v)}
		c.cause = v
	}
	if !known {
		w.keys[c.key] = e
	}
	w.advanceSource(e, t.source)
	w.bufferResult(c, t.position, outputs)
	return c, nil
}

// fireTimer calls the first timer that is due. Each is looked at when its turn comes: the one before
// may have moved or cancelled it, or deleted the key.
func (w *worker[S]) fireTimer(ctx context.Context) (*call[S], error) {
	a := w.alarms[0]
	e, t := w.keys[a.key], a.timers[0]
	c := w.initCall(w.reusable, a.key, e, w.changes.pending[e])
	c.timer, c.clock, c.sourceSum = t.name, t.at, w.sourceSum(e)
	c.cause = w.changes.takeCause(stepID{key: a.key, timer: t.name}, c.clock, c.sourceSum)
	if t.name == expiryTimer {
		if w.rollbackEnabled {
			if c.before, c.fatalErr = w.checkpoint(c); c.fatalErr != nil {
				return nil, c.fatalErr
			}
		}
		w.removeState(c)
		w.bufferResult(c, noPosition, nil)
		return nil, nil
	}
	w.runUnlocked(c, func() {
		w.callWithRetries(ctx, c, w.spec.TimerPoison, func(k *Key[S]) error {
			if w.spec.Timer == nil {
				return fmt.Errorf("timer %q is due, but Spec.Timer is nil; set it", userTimerName(t.name))
			}
			return w.spec.Timer(ctx, k, userTimerName(t.name))
		})
	})
	if c.rejected != nil {
		w.revert(c.change) // and the timer is due again
		return c, nil
	}
	var outputs []*kgo.Record
	switch poison := w.spec.TimerPoison; {
	case c.fatalErr != nil:
		return c, c.fatalErr
	case c.err == nil:
		w.setTimers(a.key, e, withTimer(e.timers(), t.name, 0))
		w.apply(c)
		outputs = c.k.outputs
	case c.cause == nil && ctx.Err() != nil:
		return c, context.Cause(ctx)
	case c.cause == nil && c.attempts <= poison.retries:
		w.stopped = true // revoked: the next owner calls it
		return c, nil
	case poison.topic == "":
		return c, w.callError(c)
	default:
		w.setTimers(a.key, e, withTimer(e.timers(), t.name, 0))
		v := cmp.Or(c.cause, &deadLetterCause{err: c.err, attempts: c.attempts})
		v.timer = userTimerName(t.name)
		outputs = []*kgo.Record{poison.deadLetterRecord(w.placeholderEvent(), []byte(c.key), v)}
		c.cause = v
	}
	w.bufferResult(c, noPosition, outputs)
	return c, nil
}

// placeholderEvent stands for the event in a dead letter of a timer or a tick.
func (w *worker[S]) placeholderEvent() *kgo.Record {
	return &kgo.Record{Topic: w.topic, Partition: w.partition, Offset: -1}
}

// detachStuckCall has another goroutine go on in place of one that stands still: only its key waits for it. start starts it with
// the lock, without which the old one cannot end before.
func (w *worker[S]) detachStuckCall(since int64, start func()) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	c := w.current
	if c == nil || c.startedAt.Load() != since {
		return false
	}
	c.detached = true
	w.reusable, w.current = new(call[S]), nil
	w.detachedCalls[c.entry] = c
	if w.keys[c.key] == nil {
		w.keys[c.key] = c.entry // a new one's, where its next events find the call
	}
	if a := c.entry.scheduled; a != nil {
		heap.Remove(&w.alarms, int(a.index))
	}
	<-w.turn
	if !c.slotReleased {
		<-w.slots
	}
	start()
	return true
}

// returnSlot gives others the slot of a call that is still at work when the ownership is over: it may never return.
func (w *worker[S]) returnSlot() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if c := w.current; c != nil && c.startedAt.Load() != 0 && !c.slotReleased { // else it returns the slot itself
		c.slotReleased = true
		<-w.slots
	}
}

// reattach goes on with the key of a call that stood still.
func (w *worker[S]) reattach(c *call[S]) {
	if a := c.entry.scheduled; a != nil && a.index < 0 {
		heap.Push(&w.alarms, a)
	}
	w.requeue(c.parked)
	poke(w.wake)
	poke(w.progress)
}

// requeue has events folded before all others.
func (w *worker[S]) requeue(tasks []task) {
	w.replayQueue = append(w.replayQueue, tasks...)
	slices.SortStableFunc(w.replayQueue, func(a, b task) int { return cmp.Compare(a.position.offset, b.position.offset) })
}
