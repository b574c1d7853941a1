package call

import (
	"bytes"
	"fmt"
	"strconv"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/entries"
	"github.com/kafkafence/persistence/internal/engine/timer"
	"github.com/kafkafence/persistence/internal/engine/waiting"
	"github.com/kafkafence/persistence/internal/format"
)

// This file keeps an event that arrived during an outage from missing a deadline. The event's time is only an estimate, so the event
// precedes its key's timers from the start of the outage, and new deadlines count from the end. dispatch/arrival.go finds the outages.

// OutageHeader is the header in which an event carries its Outage, through links and while it waits.
const OutageHeader = "stream.outage"

// Outage is a period in which a job could not observe an input, in Unix milliseconds. The zero value stands for none.
type Outage struct{ Start, End int64 }

// OutageOf returns the outage during which a record arrived.
func OutageOf(record *kgo.Record) Outage {
	first, second, found := bytes.Cut(format.LastHeader(record.Headers, OutageHeader), []byte(","))
	if !found {
		return Outage{}
	}

	start, startErr := strconv.ParseInt(string(first), 10, 64)
	end, endErr := strconv.ParseInt(string(second), 10, 64)
	if startErr != nil || endErr != nil {
		return Outage{}
	}
	return Outage{start, end}
}

// Exists reports whether o is not the zero value.
func (o Outage) Exists() bool { return o != Outage{} }

// Header is the inverse of OutageOf.
func (o Outage) Header() kgo.RecordHeader {
	return kgo.RecordHeader{Key: OutageHeader, Value: fmt.Appendf(nil, "%d,%d", o.Start, o.End)}
}

// keepDeadline makes the key's waiting events due just before its next timer, if one of them may have arrived before that timer.
func (c *Call) keepDeadline() error {
	timers := c.currentTimers()
	timerIsFirst := timer.DueAt(timers, timer.Waiting) != 0 && timers[0].Name != timer.Waiting
	if !timerIsFirst {
		return nil
	}

	deadline := timers[0].At
	mayBeInTime := func(record *kgo.Record) bool {
		outage := OutageOf(record)
		return outage.Exists() && outage.Start < deadline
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

// ArrivedBy returns a time by which the call's event and the key's earlier events had arrived. outage is the event's.
func (k *Key) ArrivedBy(outage Outage) int64 {
	return k.scope.env.outageEnds.raise(k.key, k.eventTime, outage.End)
}

// outageEnds has the latest Outage.End of each key, until the events have passed them all. A key's events can come from several
// inputs, whose outages differ. It is safe for concurrent use.
type outageEnds struct {
	mu     sync.Mutex
	byKey  map[string]int64
	latest int64
}

// raise notes the end of an event's outage, which is 0 without one. It returns the later of the event's time and the key's end.
func (o *outageEnds) raise(key string, eventTime, end int64) int64 {
	o.mu.Lock()
	defer o.mu.Unlock()

	if eventTime > o.latest {
		o.byKey = nil
	}

	if end > o.byKey[key] {
		if o.byKey == nil {
			o.byKey = make(map[string]int64)
		}
		o.byKey[key] = end
		o.latest = max(o.latest, end)
	}
	return max(eventTime, o.byKey[key])
}
