package call

import (
	"fmt"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/arrival"
	"github.com/kafkafence/persistence/internal/engine/entries"
	"github.com/kafkafence/persistence/internal/engine/timer"
	"github.com/kafkafence/persistence/internal/engine/waiting"
)

// This file keeps an event whose arrival time is only an estimate from missing a deadline. The event precedes its key's timers from
// its earliest arrival on, and new deadlines count from its latest arrival. Package arrival finds those two times.

// keepDeadline keeps an event whose arrival time is only an estimate from missing a deadline. If one of the
// key's waiting events may have arrived before the key's next timer, keepDeadline makes the waiting events due
// one millisecond before that timer, so that they are folded first.
func (c *Call) keepDeadline() error {
	timers := c.currentTimers()
	timerIsFirst := timer.DueAt(timers, timer.Waiting) != 0 && timers[0].Name != timer.Waiting
	if !timerIsFirst {
		return nil
	}

	deadline := timers[0].At
	mayBeInTime := func(record *kgo.Record) bool {
		arrived := arrival.RangeOf(record)
		return arrived.Exists() && arrived.Earliest < deadline
	}

	var found bool
	var err error
	onlyStoredEvent := c.Task != nil && c.Timer == "" && c.Attempts == 0
	switch {
	case onlyStoredEvent: // earlier calls have examined the other waiting events
		found = mayBeInTime(c.Task.Event)
	case c.SetsTimers && deadline > c.Clock: // no event can precede a timer that is due immediately
		editor := entries.Edit(c.Key, c.Collections, c.env.Stored)
		found, err = waiting.Contains(editor, c.Key, maxSearchedEvents, mayBeInTime)
	}
	if err != nil {
		return fmt.Errorf("flow: key %q: reading its waiting events: %w", c.Key, err)
	}

	if found {
		c.scheduleWaiting(deadline - 1)
	}
	return nil
}

// ArrivedBy returns a time by which the call's event and the key's earlier events had arrived. arrived is the event's range.
func (k *Key) ArrivedBy(arrived arrival.Range) int64 {
	return k.scope.env.latestArrivals.raise(k.key, k.eventTime, arrived.Latest)
}

// latestArrivals has the highest arrival.Range.Latest of each key, until Env.ForgetArrivals. A key's events can come from
// several inputs, whose ranges differ. It is safe for concurrent use.
type latestArrivals struct {
	mu      sync.Mutex
	byKey   map[string]int64
	highest int64
}

// raise returns a time by which an event and the earlier events of its key had arrived, so that a new deadline
// does not start too early. latest is the end of the event's arrival.Range, or 0 if the arrival time is known
// exactly. raise remembers the highest value of latest for each key, and returns that value or eventTime,
// whichever is later.
func (l *latestArrivals) raise(key string, eventTime, latest int64) int64 {
	l.mu.Lock()
	defer l.mu.Unlock()

	if latest > l.byKey[key] {
		if l.byKey == nil {
			l.byKey = make(map[string]int64)
		}
		l.byKey[key] = latest
		l.highest = max(l.highest, latest)
	}
	return max(eventTime, l.byKey[key])
}

// ForgetArrivals frees the memory behind Key.ArrivedBy once no event can need it. All keys must have folded their events before the
// time foldedUntil. One key's time does not prove that, because a key can overtake a slow key.
func (env *Env) ForgetArrivals(foldedUntil int64) {
	l := &env.latestArrivals
	l.mu.Lock()
	defer l.mu.Unlock()

	if foldedUntil > l.highest {
		l.byKey = nil
	}
}
