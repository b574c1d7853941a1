package engine

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/failing"
	"github.com/kafkafence/persistence/internal/stall"
	"github.com/kafkafence/persistence/internal/wait"
)

// worker processes the keys of a partition that hash to it. Its goroutine runs one step (an event or
// a timer) at a time, so each key's events stay in order. The driver enqueues events and collects
// the resulting changes for each transaction.
//
// The worker coordinates its components under one lock. The lock is released while user code runs,
// so that a slow fold does not block commits or queries of other keys. The key of a running call is
// busy: it is not collected, because the call may be modifying its state.
type worker struct {
	workerConfig
	wake     chan struct{} // signals that there may be work
	waiting  currentWait   // why the worker does not fold its next event
	indexing sync.Mutex    // held while the key index is built or read; acquired before mu

	mu         sync.Mutex // guards the fields below, with the exceptions that their types document
	inbox      inbox
	exec       executor
	store      stateStore
	timers     timer.Index
	buffer     writeBuffer
	order      workerOrder
	rejections rejections
	queries    queryQueue
	committed  committedStates
	contexts   waitingContexts
	fatalErr   error // the error that ends the flow; once it is set, nothing more is collected

	loadingTimer int64 // the due time of a stored timer whose key is being read, or 0

	dueTimers dueTimers

	followUps map[string]int // by key; see worker.checkTimerChain
}

// workerConfig is the part of a worker that is fixed at construction, and can be read without the lock.
type workerConfig struct {
	spec      *Spec
	codec     stateCodec
	scope     scopeConfig
	topic     string // the primary input
	partition int32
	index     int // in the partition's workerSet
	sequencer *sequencer
	tieRanks  []int // by input; see Spec.tieRanks

	clock         *machineClock
	keepCommitted *atomic.Bool // see Flow.keepCommitted

	revoked  <-chan struct{} // closed when the partition is revoked
	draining *atomic.Bool    // set by the driver to stop folding before it releases the partition
	progress chan<- struct{} // wakes the driver
	fail     func(error)     // ends the ownership with an error
	waits    *waitSet        // those of the partition
	end      *endOfTime      // that of the partition
	onLate   func(*task)     // counts and logs a late event

	onOvertakenTimer func(*task, timer.Timer) // see driver.reportOvertakenTimer
	failing          *failing.Tracker         // nil in a TestDriver
	onTransient      func(error)              // see ErrorPolicy.attempt

	stateIsBytes    bool // the state is a byte slice
	rollbackEnabled bool // a Poison policy continues after failures, so steps must be undoable
}

// enqueue takes ownership of tasks. streamTime and last are the partition's stream time and the
// position of its last dispatched event, which may have gone to another worker. The worker's own
// stream time is the result of Spec.timerClock.
func (w *worker) enqueue(tasks []task, streamTime, last int64) {
	streamTime = w.spec.timerClock(streamTime)
	if w.spec.InOrder {
		w.spec.lookAhead(tasks, streamTime)
	}
	w.inbox.addBytes(tasks)
	w.mu.Lock()
	w.inbox.put(tasks, streamTime, last)
	w.publishLimit()
	due := w.spec.Clock.followsEvents() && w.timers.Earliest() <= streamTime
	w.mu.Unlock()
	if len(tasks) > 0 || due {
		wait.Notify(w.wake)
	}
}

// run executes steps until ctx ends, a step fails, or a detached call returns. In the last case
// another goroutine is already running the worker.
func (w *worker) run(ctx context.Context) {
	wakeup := time.NewTimer(time.Hour)
	defer wakeup.Stop()
	for {
		if w.store.cache != nil {
			if err := w.maintainCache(ctx); err != nil {
				w.fail(err)
				return
			}
		}
		idle := w.idleTime()
		if idle == 0 {
			detached, err := w.burst(ctx, burstTime)
			if err != nil {
				w.fail(err)
			}
			wait.Notify(w.progress)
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

// burst acquires a slot and runs steps until the time limit, but at least one. It reports whether
// the last call was detached.
func (w *worker) burst(ctx context.Context, limit time.Duration) (detached bool, err error) {
	if err := w.exec.acquire(ctx, w.waits); err != nil {
		return false, err
	}
	began := w.clock.now()
	for now, n := began, 1; ; n++ {
		c, more, err := w.step(ctx, now)
		before := now
		now = w.clock.after(began)
		if c != nil && c.attempts > 0 { // not for an event that was only stored
			w.exec.durations.observe(now.Sub(before))
		}
		if c != nil && c.detached {
			return true, err // detachStuckCall has released the turn and the slot
		}
		if c != nil && c.slotReleased || err != nil || !more || n == burstSteps || now.Sub(began) >= limit {
			w.exec.release(c)
			return false, err
		}
	}
}

// step processes one event or timer. It returns the call of user code, if there was one, and whether
// there may be more work.
func (w *worker) step(ctx context.Context, clock time.Time) (c *call, more bool, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	stepCall := w.exec.reusable // read now, because detaching the call replaces it
	wait.OnGoexit(func() { c, more, err = w.stepLocked(ctx, clock) }, func() { w.onGoexit(stepCall) })
	if err != nil {
		w.markFailed(err)
	}
	return c, more, err
}

// stepLocked folds the next event or fires a due timer. If both are ready they alternate, except
// that with event time a timer always fires before later events.
func (w *worker) stepLocked(ctx context.Context, clock time.Time) (c *call, more bool, err error) {
	if w.stopping() {
		w.inbox.abandonAll()
		return nil, false, nil
	}
	if w.blocked() != nil {
		return nil, false, nil
	}
	w.exec.stepStart = clock
	t, hasTask := w.nextTask()
	now := w.clock.wall(clock).UnixMilli()
	if w.spec.Clock.followsEvents() {
		now = w.inbox.streamTime
		if hasTask {
			now = t.streamTime
		}
	}
	timerTurn := !hasTask || !w.exec.lastWasTimer || w.spec.Clock.followsEvents()
	if w.store.cache != nil {
		switch ready, err := w.prepareStep(t, now, timerTurn); {
		case err != nil || ready == stepNeedsTimers:
			return nil, false, err
		case ready == stepReloaded:
			return w.stepLocked(ctx, clock)
		}
	}
	switch {
	case timerTurn && w.timers.HasDue(now) && !w.nextTimerAwaitsCommit():
		w.exec.lastWasTimer = true
		w.dueTimers.now = now
		w.beginStep(clock)
		c, err = w.fireTimer(ctx)
	case hasTask:
		w.exec.lastWasTimer = false
		w.dueTimers.added = 0
		w.beginStep(clock)
		c, err = w.fold(ctx, w.inbox.take())
		if *t = (task{}); !w.exec.hasCalls() { // a running call points to its task
			w.inbox.events.recycle()
		}
	default:
		return nil, false, nil
	}
	if c == nil {
		return nil, true, err
	}
	w.undoIfOvertaken(c)
	if w.afterCall(c); err == nil {
		err = w.takeDeferredWrite(c.change)
	}
	if err == nil && len(w.queries.waiting) > 0 {
		w.queries.retry(w.tryAnswer)
	}
	if c.detached {
		w.reattach(c)
	}
	return c, true, err
}

// nextTask returns the next event without removing it, unless there is none or it must wait for a
// commit.
func (w *worker) nextTask() (t *task, ok bool) {
	t = w.inbox.peek()
	if w.inbox.replaying() {
		// An event whose key has a detached call need not wait here, because fold parks it.
		if e := w.store.getBytes(t.key); !w.exec.isDetached(e) && w.awaitsCommit(string(t.key), e) {
			return nil, false
		}
	}
	return t, t != nil
}

// idleTime returns how long the worker may sleep unless it is woken, or 0 if it has work. It also
// publishes why the next event must wait.
func (w *worker) idleTime() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	t, hasTask := w.nextTask()
	if !hasTask && w.exec.current == nil {
		w.exec.reusable.release()
	}
	due, blocked := w.timers.Earliest(), w.blockedAfterBurst()
	switch {
	case blocked != nil:
		w.waiting.Store(blocked)
	case !hasTask && w.inbox.len() > 0:
		w.waiting.Store(waitIsolatedKey)
	case hasTask && w.spec.Clock.followsEvents() && due <= t.streamTime:
		w.waiting.Store(waitDueTimers)
	default:
		w.waiting.Store(nil)
	}
	switch {
	case !w.stopping() && blocked != nil:
		return time.Hour
	case hasTask || w.stopping() && w.inbox.len() > 0:
		return 0
	case due == timer.Never || w.stopping() || w.timers.Len() > 0 && w.nextTimerAwaitsCommit():
		return time.Hour
	case w.spec.Clock.followsEvents() && due > w.inbox.streamTime:
		return time.Hour
	case w.spec.Clock.followsEvents():
		return 0
	}
	idle := max(time.UnixMilli(due).Sub(w.clock.wall(w.clock.now())), 0)
	if w.clock.simulated == nil {
		return min(idle, wallClockInterval)
	}
	return idle
}

// wallClockInterval is how often a worker that sleeps until a timer reads the wall clock, which may have stepped.
const wallClockInterval = 2 * time.Second

// blockedOnCommit returns why the whole worker must wait for a commit, or nil: it is throttled, its cache
// is full of changes, or blockedByIsolation applies.
func (w *worker) blockedOnCommit(throttled bool) *stall.Wait {
	switch {
	case throttled:
		return waitOutputs
	case w.store.cache != nil && w.store.cache.full():
		return waitEvictedKeys
	}
	return w.blockedByIsolation()
}

// blockedByIsolation returns a reason if an isolated key waits for a commit, and event time forbids other keys to overtake it.
func (w *worker) blockedByIsolation() *stall.Wait {
	if !w.spec.Clock.followsEvents() || !w.rejections.hasIsolatedKeys() {
		return nil
	}
	for key := range w.rejections.isolated {
		if e := w.store.get(key); e != nil && !w.exec.busy(e) && w.awaitsCommit(key, e) {
			return waitIsolatedKey
		}
	}
	return nil
}

// stopping reports whether the worker has stopped folding because the partition is being released.
func (w *worker) stopping() bool { return w.inbox.stopped || w.draining.Load() }

// awaitsCommit reports whether a key is isolated and its previous step is not committed yet.
func (w *worker) awaitsCommit(key string, e *entry) bool {
	return w.rejections.isIsolated(key) && w.buffer.dirty(e)
}

// nextTimerAwaitsCommit is awaitsCommit for the key with the earliest timer, which must exist.
func (w *worker) nextTimerAwaitsCommit() bool {
	key, _ := w.timers.Peek()
	return w.awaitsCommit(key, w.store.get(key))
}

// markFailed stops all further snapshots, offset commits and queries. The failed event must be
// replayed, and its key may be partly modified.
func (w *worker) markFailed(err error) {
	w.fatalErr, w.inbox.firstAbandoned = err, position{}
	w.queries.close()
}

// idle reports whether no event is queued or being folded. Detached calls are not counted.
func (w *worker) idle() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.stopping() {
		w.inbox.abandonAll() // done here because the worker may be waiting for a slot
	}
	return w.exec.current == nil && w.inbox.len() == 0
}

// clockNow returns the time of Spec.Clock in Unix milliseconds. The caller holds w.mu.
func (w *worker) clockNow() int64 {
	if w.spec.Clock.followsEvents() {
		return w.inbox.streamTime
	}
	return w.clock.wall(w.clock.now()).UnixMilli()
}

// streamTime returns the partition's stream time or watermark.
func (w *worker) streamTime() int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.inbox.streamTime
}

// addStats adds the worker's counters to s.
func (w *worker) addStats(s *Stats) {
	w.exec.durations.addTo(&s.Calls)
	w.mu.Lock()
	defer w.mu.Unlock()
	s.InFlight += w.inbox.len() + w.exec.inFlight()
	s.Unsaved += len(w.buffer.pending)
	now := w.clockNow()
	s.TimersDue += w.timers.CountDue(now)
	if w.store.cache == nil {
		s.Keys += w.store.len()
	} else {
		s.TimersDue += w.timers.Window.CountDue(now, func(key string) bool { return w.store.get(key) != nil })
	}
}
