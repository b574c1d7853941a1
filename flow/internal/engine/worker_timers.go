package engine

import (
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/flow/internal/timer"
)

// TimerRecords is the name of the collection that flow.TimerRecords returns.
const TimerRecords = "flow.TimerRecords"

func (s *Spec) hasTimerRecords() bool {
	return slices.ContainsFunc(s.Collections, func(c Collection) bool { return c.Map.Name() == TimerRecords })
}

// updateTimers removes the timer that has fired in a call, if any, and applies the due times in set. The key's
// collections must have the call's changes already. The caller holds w.mu. An error ends the flow.
func (w *worker) updateTimers(c *call, set map[string]int64) (err error) {
	e, fired := c.entry, c.timer != "" && c.timer != timer.Waiting
	if c.timer != "" && w.spec.Clock.followsEvents() {
		w.dueTimers.fired(set, c.timer == timer.Waiting)
	}
	list := e.timers()
	if !fired && len(set) == 0 && len(list) <= timer.MaxListed { // a recovered list can be longer
		return nil
	}
	changes := make([]timer.Timer, 0, maxReusedItems)
	if fired {
		changes = append(changes, timer.Timer{Name: c.timer})
	}
	for name, at := range set {
		changes = append(changes, timer.Timer{Name: name, At: at})
	}
	if len(list)+len(set) <= timer.MaxListed && !timer.Overflows(c.scope.collections) {
		for _, t := range changes {
			list = timer.With(list, t.Name, t.At)
		}
	} else {
		editor := entries.Edit(c.key, w.store.collectionsOf(e), w.scope.store)
		if list, err = timer.OverflowOf(editor, w.spec.hasTimerRecords()).Update(list, changes); err != nil {
			return fmt.Errorf("flow: key %q: updating its timers: %w", c.key, err)
		}
		c.timerEditor = editor
		w.store.setCollections(e, editor.Result())
	}
	w.timers.Update(c.key, &e.scheduled, list)
	return nil
}

// dueTimers tells a long run of timers in event time, which ends, from timers that keep setting due timers.
type dueTimers struct {
	now    int64       // the time up to which timers are firing
	added  int         // how far the number of due timers is above its lowest since the last event
	shrank atomic.Bool // that number has reached a new low since the last sample

	sampledEvents int64 // inbox.done at the last sample; only the watchdog uses it
}

// fired records the call of a timer or of a stored event, which has set the given due times.
func (d *dueTimers) fired(set map[string]int64, isEvent bool) {
	for _, at := range set {
		if at != 0 && at <= d.now {
			d.added++
		}
	}
	if d.added--; d.added < 0 || isEvent {
		d.added = 0
		d.shrank.Store(true)
	}
}

// isDrainingTimers reports whether the worker has only fired timers since the last call, and is nearer to their end.
func (w *worker) isDrainingTimers() bool {
	d := &w.dueTimers
	before := d.sampledEvents
	d.sampledEvents = w.inbox.done.Load()
	running, _ := w.activities()
	return d.shrank.Swap(false) && d.sampledEvents == before && !running.since.IsZero()
}

// maxFollowUps is how many further timers each of a key's many timers may set after the newest event, on average,
// before maxTimerChain applies.
const maxFollowUps = 100

// checkTimerChain is Key.checkTimerChain with an allowance for a key whose timers overflow. That is fixed at the key's
// first such call, so timers that multiply still fail. It acquires w.mu.
func (w *worker) checkTimerChain(k *Key) error {
	if !w.end.reached.Load() || k.now <= w.end.newest.Load() || !timer.Overflows(k.scope.collections) {
		return k.checkTimerChain(w.end)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	left, known := w.followUps[k.key]
	if !known {
		left = maxFollowUps * timer.OverflowOf(entries.Edit(k.key, k.scope.collections, nil), false).Len()
	}
	if left == 0 {
		return k.checkTimerChain(w.end)
	}
	if w.followUps == nil {
		w.followUps = make(map[string]int)
	}
	w.followUps[k.key] = left - 1
	return nil
}
