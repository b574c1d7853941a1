package flow

import (
	"context"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/internal/wait"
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
	workerConfig[S]
	wake chan struct{} // signals that there may be work

	mu         sync.Mutex // guards the fields below, with the exceptions that their types document
	inbox      inbox
	exec       executor[S]
	store      stateStore[S]
	timers     timerIndex[S]
	buffer     writeBuffer[S]
	rejections rejections[S]
	queries    queryQueue[S]
	fatalErr   error // the error that ends the flow; once it is set, nothing more is collected
}

func (f *Flow[S]) newWorker(sequencer *sequencer, partition int32, revoked <-chan struct{}, draining *atomic.Bool, progress chan<- struct{}, fail func(error)) *worker[S] {
	stateType := reflect.TypeFor[S]()
	return &worker[S]{
		workerConfig: workerConfig[S]{
			spec: &f.spec, codec: newStateCodec(f.spec.Codec),
			topic: sequencer.inputs[0].Topic, partition: partition, sequencer: sequencer,
			revoked: revoked, draining: draining, progress: progress, fail: fail,
			stateIsBytes:    stateType.Kind() == reflect.Slice && stateType.Elem().Kind() == reflect.Uint8,
			rollbackEnabled: f.spec.Poison.needsRollback() || f.spec.TimerPoison.needsRollback(),
		},
		wake:       make(chan struct{}, 1),
		inbox:      inbox{firstAbandoned: noPosition},
		exec:       newExecutor[S](f.slots),
		store:      newStateStore[S](sequencer),
		buffer:     newWriteBuffer[S](f.spec.Workers),
		rejections: newRejections[S](),
	}
}

// enqueue hands events out, which are the worker's from then on, and tells the events' time and the last one's place.
func (w *worker[S]) enqueue(tasks []task, streamTime, last int64) {
	w.inbox.addBytes(tasks)
	w.mu.Lock()
	w.inbox.put(tasks, streamTime, last)
	due := w.spec.Clock == StreamClock && w.timers.hasDue(streamTime)
	w.mu.Unlock()
	if len(tasks) > 0 || due {
		wait.Notify(w.wake)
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

// idleTime is how long there is nothing to do.
func (w *worker[S]) idleTime() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	_, hasTask := w.nextTask()
	switch {
	case !w.stopping() && w.blockedOnCommit():
		return time.Hour
	case hasTask || w.stopping() && w.inbox.len() > 0:
		return 0
	case w.timers.len() == 0 || w.stopping() || w.nextTimerAwaitsCommit():
		return time.Hour
	case w.spec.Clock == StreamClock && w.timers.nextDue() > w.inbox.streamTime:
		return time.Hour
	case w.spec.Clock == StreamClock:
		return 0
	}
	return max(time.Until(time.UnixMilli(w.timers.nextDue())), 0)
}

// blockedOnCommit reports whether all wait for a commit: there is too much to be committed, or, by the events' time, a key waits that
// nothing may overtake.
func (w *worker[S]) blockedOnCommit() bool {
	if w.buffer.throttled.Load() {
		return true
	}
	if w.spec.Clock != StreamClock {
		return false
	}
	for key := range w.rejections.isolated {
		if e := w.store.get(key); e != nil && !w.exec.busy(e) && w.awaitsCommit(key, e) {
			return true
		}
	}
	return false
}

// stopping reports whether nothing more is folded.
func (w *worker[S]) stopping() bool { return w.inbox.stopped || w.draining.Load() }

// awaitsCommit reports whether a key is isolated and its previous step is not committed yet.
func (w *worker[S]) awaitsCommit(key string, e *entry[S]) bool {
	return w.rejections.isIsolated(key) && w.buffer.dirty(e)
}

// nextTimerAwaitsCommit is awaitsCommit for the key with the earliest timer, which must exist.
func (w *worker[S]) nextTimerAwaitsCommit() bool {
	key := w.timers.peek().key
	return w.awaitsCommit(key, w.store.get(key))
}

// A burst is bounded so that what was done is told of, and others get the slot.
const (
	burstSteps       = 256
	burstTime        = 2 * time.Millisecond
	burstOutputBytes = 1 << 20 // bytes of outputs
)

// burst takes some steps, at least one: the time may be over before the first.
func (w *worker[S]) burst(ctx context.Context, limit time.Duration) (detached bool, err error) {
	if err := w.exec.acquire(ctx); err != nil {
		return false, err
	}
	began := time.Now()
	for now, n := began, 1; ; n++ {
		c, more, err := w.step(ctx, now)
		before := now
		now = time.Now()
		if c != nil {
			w.exec.durations.observe(now.Sub(before))
		}
		if c != nil && c.detached {
			return true, err // and turn and slot are another's
		}
		if c != nil && c.slotReleased || err != nil || !more || n == burstSteps || now.Sub(began) >= limit {
			w.exec.release(c)
			return false, err
		}
	}
}

// addStats adds the worker's to others'.
func (w *worker[S]) addStats(s *Stats) {
	w.exec.durations.addTo(&s.Calls)
	w.mu.Lock()
	defer w.mu.Unlock()
	s.InFlight += w.inbox.len() + w.exec.inFlight()
	s.Keys += w.store.len()
	s.Unsaved += len(w.buffer.pending)
	now := w.inbox.streamTime
	if w.spec.Clock == MachineClock {
		now = time.Now().UnixMilli()
	}
	s.TimersDue += w.timers.countDue(now)
}

// nextTask is the event whose turn it is.
func (w *worker[S]) nextTask() (t *task, ok bool) {
	t = w.inbox.peek()
	if w.inbox.replaying() {
		// An event whose key has a detached call need not wait here, because fold parks it.
		if e := w.store.getBytes(t.key); !w.exec.isDetached(e) && w.awaitsCommit(string(t.key), e) {
			return nil, false
		}
	}
	return t, t != nil
}

// step takes one. It returns the call of the user's code, if there was one, and whether there may be more to do.
func (w *worker[S]) step(ctx context.Context, clock time.Time) (c *call[S], more bool, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	own := w.exec.reusable // another's by the end, if it stands still
	wait.UnlessExited(func() { c, more, err = w.stepLocked(ctx, clock) }, func() { w.onGoexit(own) })
	if err != nil {
		w.markFailed(err)
	}
	return c, more, err
}

// stepLocked deals with the next event, or with a timer that is due. Where there are both they take
// turns; by the events' time, timers come before the events that are later.
func (w *worker[S]) stepLocked(ctx context.Context, clock time.Time) (c *call[S], more bool, err error) {
	if w.stopping() {
		w.inbox.abandonAll()
		return nil, false, nil
	}
	if w.blockedOnCommit() {
		return nil, false, nil
	}
	w.exec.stepStart = clock.UnixNano()
	t, hasTask := w.nextTask()
	now := clock.UnixMilli()
	if w.spec.Clock == StreamClock {
		now = w.inbox.streamTime
		if hasTask {
			now = t.streamTime
		}
	}
	due := w.timers.hasDue(now) && !w.nextTimerAwaitsCommit()
	switch {
	case due && (!hasTask || !w.exec.lastWasTimer || w.spec.Clock == StreamClock):
		w.exec.lastWasTimer = true
		c, err = w.fireTimer(ctx)
	case hasTask:
		w.exec.lastWasTimer = false
		c, err = w.fold(ctx, w.inbox.take())
		*t = task{}
	default:
		*w.exec.reusable = call[S]{} // what it was given may be large
		return nil, false, nil
	}
	if c == nil {
		return nil, true, err
	}
	if err == nil {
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

// markFailed has nothing more persisted: an event is to come again, and its key may be half done.
func (w *worker[S]) markFailed(err error) {
	w.fatalErr, w.inbox.firstAbandoned = err, position{}
	w.queries.close()
}

// idle reports whether nothing waits or is being folded.
func (w *worker[S]) idle() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.stopping() {
		w.inbox.abandonAll() // which needs no slot
	}
	return w.exec.current == nil && w.inbox.len() == 0
}

// detachStuckCall has another goroutine go on in place of one that stands still: only its key waits for it. start starts it with
// the lock, without which the old one cannot end before.
func (w *worker[S]) detachStuckCall(since int64, start func()) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	c := w.exec.detach(since)
	if c == nil {
		return false
	}
	if w.store.get(c.key) == nil {
		w.store.put(c.key, c.entry) // a new one's, where its next events find the call
	}
	w.timers.remove(c.entry)
	w.exec.release(c)
	start()
	return true
}

// returnSlot gives others the slot of a call that is still at work when the ownership is over: it may never return.
func (w *worker[S]) returnSlot() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.exec.releaseRunningSlot()
}

// reattach goes on with the key of a call that stood still.
func (w *worker[S]) reattach(c *call[S]) {
	w.timers.add(c.entry)
	w.inbox.requeue(c.parked)
	wait.Notify(w.wake)
	wait.Notify(w.progress)
}

// hasDetachedCalls reports whether a key waits for a call that does not return.
func (w *worker[S]) hasDetachedCalls() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.exec.detachedCalls) > 0
}

// activities is executor.activities with the lock held.
func (w *worker[S]) activities() (running, stuck activity) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.exec.activities()
}
