package engine

import (
	"cmp"

	"github.com/kafkafence/persistence/flow/internal/timer"
)

// This file finds the timers that a link's events overtake, and those that can still emit to a link. An input's offset
// does not wait for the timers that its events make due, so the inputs' time alone would announce too much.

// checkOvertakenTimers reports a timer that would have fired before the event if its link were a plain input, and that
// the successful fold postpones or cancels. The caller holds w.mu, and has not applied the call yet.
func (w *worker) checkOvertakenTimers(c *call) {
	if w.spec.Clock != WatermarkClock || w.spec.InOrder {
		return
	}
	for _, t := range c.entry.timers() {
		if t.At > c.task.eventTime {
			return
		}
		if at, set := c.k.timers[t.Name]; c.k.deleted || set && (at == 0 || at > t.At) {
			w.onOvertakenTimer(c.task, t)
		}
	}
}

// noteFiredTimer records that a change has the effect of a timer. The change is flushed whatever Spec.Persist says,
// because announcements wait for it. The caller holds w.mu.
func (w *worker) noteFiredTimer(ch *change, due int64) {
	ch.firedAt = min(ch.earliestFired(), max(due, 1))
	w.buffer.requestFlush(ch)
}

// earliestFired returns the earliest due time of the timers that have fired in the change, or timer.Never.
func (ch *change) earliestFired() int64 { return cmp.Or(ch.firedAt, timer.Never) }

func firstDue(timers []timer.Timer) int64 {
	if len(timers) == 0 {
		return timer.Never
	}
	return timers[0].At
}

// earliestUncollectedTimer returns a time before which every timer has fired, and its effect has been collected.
func (w *worker) earliestUncollectedTimer() int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.fatalErr != nil {
		return 0
	}
	at := min(w.timers.Earliest(), cmp.Or(w.loadingTimer, timer.Never))
	for _, c := range w.exec.calls() {
		at = min(at, firstDue(c.entry.timers())) // the index lacks the keys of detached calls
		if ch := c.rejected; ch != nil {         // it is rolled back when the call returns
			at = min(at, ch.earliestFired(), firstDue(ch.base.timers))
		}
	}
	for _, ch := range w.buffer.ready {
		if ch.ready {
			at = min(at, ch.earliestFired())
		}
	}
	for _, write := range w.buffer.deferred {
		at = min(at, write.change.earliestFired())
	}
	return at
}

func (ws workerSet) earliestUncollectedTimer() int64 {
	at := int64(timer.Never)
	for _, w := range ws {
		at = min(at, w.earliestUncollectedTimer())
	}
	return at
}
