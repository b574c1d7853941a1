package window

import (
	"encoding/binary"
	"iter"
	"math"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
)

// Collect returns a spec that keeps the events of each key and window, and passes them to output when the window
// closes. Each event is stored once, as an entry of its own, so a window may hold more than fits into a record.
// The error lists all invalid arguments.
//
// The result's Value yields the events in the order of their times. Events with the same time are in the order
// of their offsets if the flow has one input that is not rekeyed, and otherwise in the order of a hash of their
// content. Every replay agrees on that order. Value reads the events as it goes, and may be iterated several
// times, but only until output returns. The events belong to the caller, and have only Topic, Key, Value, Headers
// and, as Timestamp, the event time.
//
// For the records that output returns, see "Output functions" in the package documentation. Their default
// timestamp is as for [Final]. The aggregate that [Open] reads is the number of events, an int64.
func Collect(windows Windows, output func(Result[iter.Seq[*kgo.Record]]) ([]*kgo.Record, error)) (flow.Spec[State], error) {
	var p problems
	if windows.check(&p); output == nil {
		p.add("output: required")
	}
	if err := p.err("collection of events"); err != nil {
		return flow.Spec[State]{}, err
	}
	events := &collector{Map: flow.NewMap[string]("events", collectedCodec)}
	a := &aggregator[int64]{Aggregation: counting(windows, Final), storage: inMap[int64], added: events.add}
	a.build = func(k *stateKey, w span, r Result[int64]) ([]*kgo.Record, error) {
		returned := false
		defer func() { returned = true }()
		return output(Result[iter.Seq[*kgo.Record]]{Key: r.Key, Start: r.Start, End: r.End, Value: func(yield func(*kgo.Record) bool) {
			if returned {
				panic("window: the events of a window were used after the output function returned")
			}
			events.each(k, w, yield)
		}})
	}
	open := a.openWindows()
	events.firstNeeded = open.firstPosition
	open.queues, open.collections = append(open.queues, events), append(open.collections, events.Map)
	return open.spec(windows, Final, collectedCodec.ID(), countType), nil
}

// collector stores a key's events by position, time and tie order. As a queue, it deletes the events that precede
// all open windows. That can take several calls, since one call may change only so many entries.
type collector struct {
	*flow.Map[string, collected]
	// firstNeeded returns the lowest position in an open window, or 0 if there is none.
	firstNeeded func(k *stateKey) int64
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

// add stores an event. count is the number of events in its last window, so it rises among events of the same time.
func (c *collector) add(k *stateKey, event *kgo.Record, position, firstWindow, count int64) {
	value := collected{firstWindow, event}
	prefix, number := sortable(position)+sortable(k.EventTime().UnixMilli()), count
	if !k.SingleSource() {
		// The count depends on the merge order. Identical events are numbered downwards instead, so that the first
		// of them has the last number used.
		prefix, number = prefix+digest(value.encode()), math.MaxInt64
		for key := range c.Of(k).Range(prefix, prefix+"\xff") {
			number = leadingNumber(key[len(prefix):]) - 1
			break
		}
	}
	c.Of(k).Put(prefix+sortable(number), value)
}

// each yields the events of a window.
func (c *collector) each(k *stateKey, w span, yield func(*kgo.Record) bool) {
	for key, stored := range c.Of(k).Range(sortable(w.from), sortable(w.to)) {
		stored.event.Timestamp = utc(leadingNumber(key[8:]))
		if stored.firstWindow <= w.from && !yield(stored.event) {
			return
		}
	}
}

// unused iterates over the events that no open window needs. It yields none if there is no open window, because
// the key is then deleted as a whole.
func (c *collector) unused(k *stateKey) iter.Seq2[string, collected] {
	return c.Of(k).Range(sortable(0), sortable(c.firstNeeded(k)))
}

const (
	// maxDeletedBytes limits the deletions of one call to well below flow.ErrTooManyChanges.
	maxDeletedBytes = 2 << 20
	// deletionBytes is an upper bound on what a deletion counts towards that limit, without the state's key.
	deletionBytes = 256
)

func (c *collector) closeFirst(k *stateKey, _ string) (closed bool, _ error) {
	budget, size := maxDeletedBytes, deletionBytes+len(k.Key())
	for key := range c.unused(k) {
		c.Of(k).Delete(key)
		if closed, budget = true, budget-size; budget <= 0 {
			break
		}
	}
	return closed, nil
}

// scheduleFirst sets the timer to the present, so the deletion ends before the key's next event. That event could
// extend a session back over the unused events.
func (c *collector) scheduleFirst(k *stateKey) {
	for range c.unused(k) {
		schedule(k, k.Now().UnixMilli())
		return
	}
}
