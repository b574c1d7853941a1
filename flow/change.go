package flow

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"
)

// change is what is not persisted yet of a key.
type change[S any] struct {
	// What each event needs is together, for the processor's cache.
	key              string
	encoded          []byte // the state, if that was needed before
	latest           int64  // of its events; -1: there are only timers or ticks
	stepCount        int
	ready            bool // its turn has come
	collectAfterCall bool // while its key was busy
	readOnly         bool // the state is as it was written before: see Key.Unchanged
	basePersisted    bool // the base is persisted

	entry         *entry[S]
	first         position // of its events, or nowhere
	createdAt     int64    // the last event that was handed out when it began
	version       int      // of encoded
	outputs       []*kgo.Record
	traceContexts []context.Context // of events without outputs

	undoLog[S]
	bufferedBytes int // bytes of outputs and steps

	list       *changeList[S]
	next, prev *change[S]
}

// firstReplayed is the first event that is folded again if the change is taken back, or nowhere.
func (ch *change[S]) firstReplayed() position {
	first := ch.first
	for i := range ch.steps {
		if t := ch.steps[i].task; t != nil {
			first.lower(t.position)
		}
	}
	return first
}

// changeList has changes in the order of their first events.
type changeList[S any] struct{ head, tail *change[S] }

// insert is quick for a change whose event is the latest.
func (l *changeList[S]) insert(c *change[S]) {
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

func (c *change[S]) unlink() {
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
