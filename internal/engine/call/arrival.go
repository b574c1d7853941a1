package call

import (
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/eventtime/arrival"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/keystate/waiting"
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
