package windowing

import (
	"encoding/binary"
	"iter"
	"math"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
)

// Collect returns the operation that buffers a key's events, and passes each window's events to output when the
// window closes.
func Collect(windows Windows, output Output[iter.Seq[*kgo.Record]], callerProblems ...error) (Operation, Fold, error) {
	var p problems
	windows.check(&p)
	if err := p.err("collection of events", callerProblems); err != nil {
		return Operation{}, nil, err
	}

	op, fold := collect(Aggregation[int64]{Windows: windows}, output)
	return op, fold, nil
}

// collect is Collect for valid windows. Of counts, it takes Windows, Exact and InOrder.
func collect(counts Aggregation[int64], output Output[iter.Seq[*kgo.Record]]) (Operation, Fold) {
	// A count tracks which windows are open and closes them. The events are stored separately, so that
	// overlapping windows share one copy of each event.
	events := &collector{Map: flow.NewMap[string]("events", collectedCodec)}
	a := &aggregator[int64]{Aggregation: withCountFuncs(counts), storage: mapStorage[int64], onAdded: events.add}
	a.outputSpan = func(k *call.Key, w span, r Result[int64], at int64) error {
		returned := false // the iterator reads the key's collection, which only this call may use
		defer func() { returned = true }()
		each := func(yield func(*kgo.Record) bool) {
			if returned {
				panic("window: the events of a window were used after the output function returned")
			}
			events.each(k, w, yield)
		}
		return output(k, Result[iter.Seq[*kgo.Record]]{Key: r.Key, Start: r.Start, End: r.End, Value: each}, at)
	}

	open := openCounts(a)
	events.arrivesInOrder = a.arrivesInOrder
	events.firstNeeded = open.firstPosition
	open.queues = append(open.queues, events) // last, so that events are deleted only when no window is due
	open.collections = append(open.collections, events.Map)
	return open.operation(counts.Windows, Final, collectedCodec.ID(), countType)
}

// collector stores a key's events by position, time and tie order. As a queue, it deletes the events that precede
// all open windows. That can take several calls, since one call may change only so many entries.
type collector struct {
	*flow.Map[string, collected]
	// firstNeeded returns the lowest position in an open window, or 0 if there is none.
	firstNeeded    func(k *call.Key) int64
	arrivesInOrder func(k *call.Key) bool
}

// collected is a stored event. Its time is in the entry's key.
type collected struct {
	// firstWindow is the lowest position of the windows that use the event. An event from an input that is ahead
	// can be late for a hopping window that is still open.
	firstWindow int64
	event       *kgo.Record
}

func (c collected) encode() []byte {
	return append(binary.AppendVarint(nil, c.firstWindow), encodeEvent(c.event)...)
}

var collectedCodec = flow.NewCodec("collected", 1, func(c collected) ([]byte, error) { return c.encode(), nil },
	func(data []byte) (collected, error) {
		firstWindow, n := binary.Varint(data)
		if n <= 0 {
			return collected{}, errMalformedEvent
		}
		event, err := decodeEvent(data[n:], 0)
		return collected{firstWindow, event}, err
	})

// add stores an event under a key that sorts by position, then by time, and then by a tie-breaker. If the order
// of arrival is the same in every replay, the tie-breaker is count, which keeps events with the same time in that
// order; see aggregator.onAdded.
func (c *collector) add(k *call.Key, event Event, position, firstWindow, count int64) {
	value := collected{firstWindow, event.Record}
	prefix, number := sortable(position)+sortable(event.Time), count
	if !c.arrivesInOrder(k) {
		// With several sources, count depends on the order in which they are merged, so break ties by a hash of
		// the event instead. Identical events are numbered downwards: the first entry with the prefix then has
		// the most recently used number, and one lookup finds it.
		prefix += digest(value.encode())
		number = math.MaxInt64
		for key := range c.Of(k).Range(prefix, prefix+"\xff") {
			number = leadingNumber(key[len(prefix):]) - 1
			break
		}
	}

	c.Of(k).Put(prefix+sortable(number), value)
}

// each yields the stored events of the window w in order, except for events that arrived too late for w.
func (c *collector) each(k *call.Key, w span, yield func(*kgo.Record) bool) {
	for key, stored := range c.Of(k).Range(sortable(w.from), sortable(w.to)) {
		wasLateForWindow := stored.firstWindow > w.from
		if wasLateForWindow {
			continue
		}

		stored.event.Timestamp = utc(leadingNumber(key[sortableSize:])) // in the key, the time follows the position
		if !yield(stored.event) {
			return
		}
	}
}

// unused iterates over the events that no open window needs. It yields none if there is no open window, because
// the key is then deleted as a whole.
func (c *collector) unused(k *call.Key) iter.Seq2[string, collected] {
	return c.Of(k).Range(sortable(0), sortable(c.firstNeeded(k)))
}

const (
	// maxDeletedBytes limits the deletions of one call to well below flow.ErrTooManyChanges.
	maxDeletedBytes = 2 << 20
	// deletionBytes is an upper bound on what a deletion counts towards that limit, without the state's key.
	deletionBytes = 256
)

// closeFirst deletes as many unused events as one call may, and reports whether there were any.
func (c *collector) closeFirst(k *call.Key, _ string) (closed bool, _ error) {
	budget, size := maxDeletedBytes, deletionBytes+len(k.Key())
	for key := range c.unused(k) {
		c.Of(k).Delete(key)
		closed = true

		budget -= size
		if budget <= 0 {
			break
		}
	}
	return closed, nil
}

// scheduleFirst sets the close timer to the current time if any unused events remain. They must be deleted
// before the key's next event, which could extend a session backwards so that it covers them.
func (c *collector) scheduleFirst(k *call.Key) {
	for range c.unused(k) {
		scheduleClose(k, k.Now().UnixMilli())
		return
	}
}
