package engine

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/kafkafence/persistence/flow/internal/timeorder"
	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/stall"
	"github.com/kafkafence/persistence/internal/wait"
)

// This file has the worker's part of writing outputs in time order; see package timeorder. Unless a method says
// otherwise, its caller holds w.mu.

// maxCatchUpBytes replaces maxBufferedBytes while workers catch up for a cut. Beyond it, the order is given up.
const maxCatchUpBytes = 2 * maxBufferedBytes

// workerOrder is a worker's place among the steps of its partition. It is guarded by worker.mu.
type workerOrder struct {
	gate    *timeorder.Gate // nil under WallClock, where outputs have no order; fixed at construction
	alone   bool            // the partition has no other worker
	maxKeys int             // number of keys with outputs at which the worker waits for a commit

	step      timeorder.Stamp // the running or latest step
	next      timeorder.Stamp // see timeorder.Worker; it keeps its value once the worker stops
	notBefore timeorder.Stamp // the stamp of a timer that was set in the past
	steps     int64
	exempt    bool
	undoCall  *call // a running call whose outputs are rolled back when it returns

	blockedAt time.Time     // zero unless the worker waits
	waited    time.Duration // see timeorder.Worker

	lead       timeorder.Lead
	burstStart time.Time // zero if the lead has observed all steps
}

// keepOrder connects the workers of a partition. They must not run yet.
func (ws workerSet) keepOrder() *timeorder.Gate {
	var wake []chan struct{}
	for _, w := range ws {
		wake = append(wake, w.wake)
	}
	gate := timeorder.NewGate(wake)
	for _, w := range ws {
		w.order = workerOrder{gate: gate, alone: len(ws) == 1, maxKeys: ws.keysPerWorker(), next: timeorder.First, notBefore: timeorder.First}
	}
	return gate
}

func (t *task) stamp() timeorder.Stamp {
	return timeorder.Stamp{Time: t.streamTime, Position: t.position.offset}
}

// eventAfter returns the stamp of the event that follows n others in the inbox. If there is none, it returns that of the
// partition's last event.
func (in *inbox) eventAfter(n int) timeorder.Stamp {
	if n < len(in.replayQueue) {
		return in.replayQueue[n].stamp()
	}
	n -= len(in.replayQueue)
	for _, batch := range in.events.batches {
		if n < len(batch) {
			return batch[n].stamp()
		}
		n -= len(batch)
	}
	return timeorder.Stamp{Time: in.streamTime, Position: in.lastDispatched}
}

// earliestTimer returns a time before which no timer fires.
func (w *worker) earliestTimer() int64 {
	return min(w.timers.Earliest(), cmp.Or(w.loadingTimer, timer.Never))
}

// updateNext updates order.next, and reports whether the worker has a step to take.
func (w *worker) updateNext() (hasStep bool) {
	o := &w.order
	if w.stopping() {
		return false
	}
	o.next, hasStep = w.inbox.eventAfter(0), w.inbox.len() > 0
	if due := w.earliestTimer(); due <= o.next.Time && due != timer.Never {
		o.next, hasStep = timeorder.Min(o.next, timeorder.Max(timeorder.OfTimer(due), o.notBefore)), true
	}
	if c := w.exec.current; c != nil && c == o.undoCall {
		o.next = timeorder.First
	} else if c != nil {
		o.next = timeorder.Min(o.next, o.step)
	}
	return hasStep
}

// blocked returns why the worker must not take its next step, or nil.
func (w *worker) blocked() *stall.Wait {
	o := &w.order
	if o.gate == nil || !w.updateNext() || o.exempt {
		return w.blockedOnCommit(w.buffer.throttled.Load())
	}
	bounds, keys, bytes := o.gate.Bounds(), w.buffer.emitters.count(), w.buffer.bufferedBytes.Load()
	switch {
	case !o.next.Before(bounds.Stop):
		return waitSlowerWorkers
	case bounds.Urgent && bytes < maxCatchUpBytes:
		return w.blockedByIsolation()
	case keys > 0 && bounds.Lead.Before(o.next):
		return waitSlowerWorkers
	}
	return w.needsCommit()
}

// needsCommit is blockedOnCommit for a worker that keeps order. It is not throttled below its share of the memory, because
// the outputs that fill the buffers may be waiting for its steps.
func (w *worker) needsCommit() *stall.Wait {
	if w.buffer.emitters.count() >= w.order.maxKeys {
		return waitOutputKeys
	}
	return w.blockedOnCommit(w.buffer.throttled.Load() && w.buffer.bufferedBytes.Load() >= w.buffer.flushThreshold)
}

// beginStep records that the step which blocked has allowed begins.
func (w *worker) beginStep(now time.Time) {
	o := &w.order
	if o.gate == nil {
		return
	}
	o.step, o.notBefore, o.steps = o.next, o.next, o.steps+1
	if o.lead.Step(o.step.Time); o.burstStart.IsZero() {
		o.burstStart = now
	}
}

// blockedAfterBurst is blocked for a worker that is about to sleep or to begin a burst. It tells the others how far they
// may run ahead now.
func (w *worker) blockedAfterBurst() *stall.Wait {
	o := &w.order
	if o.gate == nil {
		return w.blocked()
	}
	now := w.clock.now()
	if o.countWait(now); !o.burstStart.IsZero() {
		o.lead.Observe(w.buffer.addedBytes, w.buffer.flushThreshold/2, now.Sub(o.burstStart))
		o.burstStart, w.buffer.addedBytes = time.Time{}, 0
	}
	before := o.next
	if w.publishLimit(); o.next != before { // also without a step, after reading stored timers
		wait.Notify(w.progress)
	}
	reason := w.blocked()
	if reason != nil {
		o.gate.Await(w.index)
		reason = w.blocked()
	}
	if o.blockedAt = now; reason == nil {
		o.blockedAt = time.Time{}
	}
	return reason
}

// countWait brings waited up to date.
func (o *workerOrder) countWait(now time.Time) {
	if !o.blockedAt.IsZero() {
		o.waited, o.blockedAt = o.waited+now.Sub(o.blockedAt), now
	}
}

// publishLimit updates order.next, and tells the other workers how far they may run ahead.
func (w *worker) publishLimit() {
	o := &w.order
	if o.gate == nil {
		return
	}
	if w.updateNext(); o.alone {
		return
	}
	limit := w.inbox.eventAfter(o.lead.Steps())
	if due := w.earliestTimer(); due <= limit.Time {
		if due = max(due, 0); o.lead.Span() < limit.Time-due {
			limit = timeorder.Stamp{Time: due + o.lead.Span(), Position: math.MaxInt64}
		}
	}
	if w.rejections.hasIsolatedKeys() {
		limit = timeorder.Min(limit, w.nextIsolatedStep())
	}
	if limit = timeorder.Max(limit, o.next); o.exempt {
		limit = timeorder.Last
	} else if o.next == timeorder.First {
		limit = o.next
	}
	o.gate.SetLimit(w.index, limit)
}

// nextIsolatedStep returns a stamp that is not after the next step of an isolated key. A cut must follow that step at
// once, so the other workers must not pass it.
func (w *worker) nextIsolatedStep() timeorder.Stamp {
	if w.blockedByIsolation() != nil {
		return timeorder.First
	}
	n := 0
search:
	for _, batch := range append([][]task{w.inbox.replayQueue}, w.inbox.events.batches...) {
		for i := range batch {
			if n == burstSteps || w.rejections.isIsolated(string(batch[i].key)) {
				break search
			}
			n++
		}
	}
	next := w.inbox.eventAfter(n)
	for key := range w.rejections.isolated {
		if e := w.store.get(key); e != nil {
			next = timeorder.Min(next, timeorder.OfTimer(firstDue(e.timers())))
		}
	}
	return next
}

// orderStatus is what the driver needs to know about a worker to plan a cut.
type orderStatus struct {
	needsCommit bool // it takes no step before a commit, unless the step is urgent
	cannotRun   bool // it does not even take an urgent step
	stuck       bool // it has a detached call, whose key is left behind
	writesTwice bool // a key with outputs has a deferred write, which must commit first
	bytes       int64
}

// readOrder describes the worker. It acquires w.mu.
func (w *worker) readOrder() (timeorder.Worker, orderStatus) {
	w.mu.Lock()
	defer w.mu.Unlock()
	o, e := &w.order, &w.buffer.emitters
	hasOutputs := func(key *entry) bool { ch := w.buffer.get(key); return ch != nil && len(ch.emissions) > 0 }
	w.updateNext()
	o.countWait(w.clock.now())
	keys, c, waited := e.count(), w.exec.current, o.waited
	o.waited = 0
	return timeorder.Worker{
			Next: o.next, Steps: o.steps, Keys: keys, From: e.from, To: e.to,
			Running: c != nil, Busy: c != nil && hasOutputs(c.entry), Waited: waited, Exempt: o.exempt,
		}, orderStatus{
			needsCommit: w.needsCommit() != nil, cannotRun: w.stopping() || w.blockedByIsolation() != nil,
			stuck: len(w.exec.detachedCalls) > 0, bytes: w.buffer.bufferedBytes.Load(),
			writesTwice: slices.ContainsFunc(w.buffer.deferred, func(write pendingWrite) bool { return hasOutputs(write.change.entry) }),
		}
}

// oldestCall describes the longest-running call, if there is one. It acquires w.mu.
func (w *worker) oldestCall() (oldest activity) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, c := range w.exec.calls() {
		oldest = older(oldest, activity{c.startedAt.Load(), c.describe()})
	}
	return oldest
}

// setExempt sets timeorder.Worker.Exempt. It acquires w.mu.
func (w *worker) setExempt(exempt bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.order.exempt = exempt
	w.publishLimit()
	wait.Notify(w.wake)
}

// setCut makes the next collection take the outputs up to a stamp, and no others. It acquires w.mu.
func (w *worker) setCut(until timeorder.Stamp) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.buffer.cut = &until
}

// beginTick gives the calls of a tick their stamp. It acquires w.mu.
func (w *worker) beginTick(at timeorder.Stamp) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.order.step, w.order.notBefore = at, at
}

// rollBackOutputs rolls back the worker's writes among the given ones, and its pending changes that have outputs,
// because the replay of a rejected key must come before them. The gate must be closed. It returns the first event of those
// writes, and acquires w.mu.
func (w *worker) rollBackOutputs(writes []pendingWrite) (firstReplayed position) {
	w.mu.Lock()
	defer w.mu.Unlock()
	firstReplayed = noPosition
	for _, write := range writes {
		if ch := write.change; write.worker == w {
			steps := ch.steps
			if later := w.buffer.get(ch.entry); later != nil {
				steps = slices.Concat(steps, later.steps)
			}
			w.rejections.keepCauses(ch.key, steps)
			firstReplayed.lower(w.rollBack(ch))
		}
	}
	w.buffer.emitters.count()
	for _, ch := range slices.Clone(w.buffer.emitters.changes) {
		if !w.exec.busy(ch.entry) {
			w.revertOutputs(ch)
		}
	}
	w.order.undoCall = w.exec.current
	w.publishLimit()
	return firstReplayed
}

// undoIfOvertaken completes rollBackOutputs for the call that was running then, and has now returned.
func (w *worker) undoIfOvertaken(c *call) {
	if c != w.order.undoCall {
		return
	}
	if w.order.undoCall = nil; !c.detached {
		w.revertOutputs(w.buffer.get(c.entry))
	}
}

// revertOutputs reverts a pending change, which may be nil, if it has outputs.
func (w *worker) revertOutputs(ch *change) {
	if ch != nil && len(ch.emissions) > 0 {
		w.rejections.keepCauses(ch.key, ch.steps)
		w.revert(ch)
	}
}
