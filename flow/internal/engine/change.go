package engine

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"
)

// change accumulates the uncommitted effects of one or more steps (events, timers or ticks) on a
// key. It is committed as at most one snapshot, together with its outputs.
type change struct {
	// The fields that every event touches come first, to share a cache line.
	key              string
	encoded          []byte // the key's current state, if it is already encoded
	latest           int64  // position of the last event; -1 if there are only timers or ticks
	stepCount        int
	ready            bool // queued for the next transaction
	collectAfterCall bool // a collection skipped the change because its key was in a call
	readOnly         bool // every step used Key.Unchanged, so the previous snapshot is still valid
	basePersisted    bool // the undo log covers the whole change, so a rollback leaves nothing to write
	manyTimers       bool // the header of the snapshot has a timer.Overflow

	entry         *entry
	first         position // first event, or noPosition
	createdAt     int64    // position of the last dispatched event when the change was created
	firedAt       int64    // the earliest due time of the timers that have fired; 0 if there is none, and without Spec.Links
	version       int      // codec version of encoded
	outputs       []*kgo.Record
	emissions     []emission        // the steps of the outputs; nil under WallClock
	traceContexts []context.Context // contexts of events without outputs, for tracing the commit

	undoLog
	bufferedBytes int // memory held by the outputs and the undo log

	list       *changeList // the list that holds the change; nil unless it is pending
	next, prev *change
}

// firstReplayed returns the earliest event of the change or its undo log, or noPosition. The offset
// must not pass it if the change is rolled back.
func (ch *change) firstReplayed() position {
	first := ch.first
	for i := range ch.steps {
		if t := ch.steps[i].task; t != nil {
			first.lower(t.position)
		}
	}
	return first
}

// changeList is an intrusive doubly linked list, sorted by each change's first event.
type changeList struct{ head, tail *change }

// insert searches from the tail, so it takes constant time for changes that arrive in order.
func (l *changeList) insert(c *change) {
	after := l.tail
	for after != nil && after.first.offset > c.first.offset {
		after = after.prev
	}
	c.list, c.prev = l, after
	if after == nil {
		c.next, l.head = l.head, c
	} else {
		c.next, after.next = after.next, c
	}
	if c.next == nil {
		l.tail = c
	} else {
		c.next.prev = c
	}
}

func (c *change) unlink() {
	if c.prev == nil {
		c.list.head = c.next
	} else {
		c.prev.next = c.next
	}
	if c.next == nil {
		c.list.tail = c.prev
	} else {
		c.next.prev = c.prev
	}
	c.list, c.prev, c.next = nil, nil, nil
}
