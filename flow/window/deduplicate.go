package window

import (
	"fmt"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
)

// Deduplication defines which events are duplicates: those with the same key and ID as a forwarded
// event that is at most Period earlier or later in event time. A duplicate does not extend the period.
type Deduplication struct {
	// Period is inclusive. With zero, only events with the same time are duplicates.
	Period time.Duration
	// Grace is how long an event's period stays open after its end. An event that is more than
	// Period+Grace behind the time of its own input is late and is not forwarded. To recognize all other
	// duplicates, an ID is stored for twice Period plus Grace.
	Grace time.Duration
	// ID identifies an event among those of its key. It must be deterministic and must not modify the
	// event. If ID is nil, the key alone identifies an event. Errors are handled by Spec.Poison.
	ID func(event *kgo.Record) (string, error)
	// Output builds the record for a forwarded event; see "Output functions" in the package
	// documentation. It owns its argument, which has only Topic, Key, Value, Headers and, as Timestamp,
	// the event time. It may change the topic and return the same record.
	Output func(event *kgo.Record) (*kgo.Record, error)
	// Outputs is like Output, but returns any number of records. Set only one of the two.
	Outputs func(event *kgo.Record) ([]*kgo.Record, error)
}

// Deduplicate returns a spec that forwards events and drops their duplicates. The error lists all
// invalid fields.
//
// With one input that is not rekeyed, the first event to arrive is forwarded at once. With several
// sources, the order of arrival varies. Each event then waits until the watermark exceeds both its
// time plus Grace and the time of its input when it arrived. The first to be released is forwarded:
// among events within the grace period, that is the earliest. A hash of the content breaks ties.
func Deduplicate(d Deduplication) (flow.Spec[State], error) {
	var p problems
	period, grace := p.millis("Period", d.Period, 0), p.millis("Grace", d.Grace, 0)
	p.oneOutput(d.Output != nil, d.Outputs != nil)
	if err := p.err("deduplication"); err != nil {
		return flow.Spec[State]{}, err
	}

	// A forwarded event is in two sets: by ID and time for lookups, and by time and ID for expiry.
	byID := flow.NewMap[string]("ids", int64Codec)
	byTime := &queue[string, int64]{
		Map:     flow.NewMap[string]("times", int64Codec),
		due:     func(key string) int64 { return leadingNumber(key) + 2*period + grace + 1 },
		removed: func(k *stateKey, key string) { byID.Of(k).Delete(key[8:] + key[:8]) },
	}
	isDuplicate := func(k *stateKey, id string, at int64) bool {
		for range byID.Of(k).Range(id+sortable(at-period), id+sortable(at+period+1)) {
			return true
		}
		return false
	}
	forward := func(k *stateKey, id string, at int64, data []byte) error {
		if err := d.emit(k, data, at); err != nil {
			return fmt.Errorf("window: output for the event at %s: %w", utc(at).Format(time.RFC3339Nano), err)
		}
		byID.Of(k).Put(id+sortable(at), 0)
		byTime.add(k, sortable(at)+id, 0)
		return nil
	}
	held := newHeldEvents(grace, func(k *stateKey, id string, at int64, data []byte) error {
		if isDuplicate(k, id, at) {
			return nil
		}
		return k.Try(func() error { return forward(k, id, at, data) }, func() *kgo.Record { return storedEvent(data, at) })
	})

	fold := func(k *stateKey, event *kgo.Record, at, now int64) error {
		if now > at+period+grace {
			dropLate(k, event)
			return nil
		}
		var id string
		if d.ID != nil {
			text, err := d.ID(event)
			if err != nil {
				return err
			}
			id = digest([]byte(text))
		}
		switch {
		case !k.SingleSource():
			held.hold(k, id, at, now, encodeEvent(event))
		case isDuplicate(k, id, at):
			// No Skip: unless a snapshot includes the event, a replay at a later time would report it as late.
		default:
			return forward(k, id, at, encodeEvent(event))
		}
		return nil
	}
	by := "key"
	if d.ID != nil {
		by = "id"
	}
	return flow.Spec[State]{
		Clock:       flow.WatermarkClock,
		Codec:       stateCodec(fmt.Sprintf("deduplicate(%v,%v):%s", d.Period, d.Grace, by)),
		Fold:        timedFold(fold),
		Timer:       closeEntries(held.deferred, held.events, byTime), // a held event must see the IDs that expire at the same time
		Collections: []flow.Collection{byID, byTime.Map, held.events.Map, held.deferred.Map},
		Grace:       d.Grace,
		LinkDelay:   delayOf(period + grace + closeDelay),
	}, nil
}

// emit emits the result for an encoded event.
func (d *Deduplication) emit(k *stateKey, data []byte, at int64) error {
	event, err := decodeEvent(data, at)
	if err != nil {
		return err
	}
	var record *kgo.Record
	var records []*kgo.Record
	if d.Output != nil {
		record, err = d.Output(event)
	} else {
		records, err = d.Outputs(event)
	}
	if err != nil {
		return err
	}
	emit(k, record, at)
	for _, record := range records {
		emit(k, record, at)
	}
	return nil
}

// heldEvents releases the events of several sources in an order that depends only on the logs.
//
// An event is normally released when its grace period ends. One that arrives after that is deferred until the
// watermark exceeds the time of its input, which it cannot have done before the event arrived. Deferred events
// are stored with the others, where release 0.3 finds them if it takes the partition over.
type heldEvents struct {
	grace    int64
	events   *queue[string, []byte] // by time, ID and hash
	deferred *queue[string, int64]  // by the time of the input and the key in events
}

// deferredMark replaces the first half of a deferred event's hash.
const deferredMark = "\xff\xff\xff\xff\xff\xff\xff\xff"

func newHeldEvents(grace int64, release func(k *stateKey, id string, at int64, data []byte) error) *heldEvents {
	h := &heldEvents{grace: grace}
	h.events = &queue[string, []byte]{
		Map:  flow.NewMap[string]("held", eventCodec),
		due:  func(key string) int64 { return leadingNumber(key) + grace + 1 },
		head: h.firstNotDeferred,
		output: func(k *stateKey, key string, data []byte) error {
			return release(k, key[8:len(key)-digestSize], leadingNumber(key), data)
		},
	}
	h.deferred = &queue[string, int64]{
		Map: flow.NewMap[string]("deferred", int64Codec),
		due: func(key string) int64 { return leadingNumber(key) + 1 },
		output: func(k *stateKey, key string, _ int64) error {
			data, ok := h.events.Of(k).Get(key[8:])
			if !ok { // a member of release 0.3 has released it
				return nil
			}
			return h.events.output(k, key[8:], data)
		},
		removed: func(k *stateKey, key string) { h.events.Of(k).Delete(key[8:]) },
	}
	return h
}

func (h *heldEvents) hold(k *stateKey, id string, at, now int64, data []byte) {
	if now <= at+h.grace {
		h.events.add(k, sortable(at)+id+digest(data), data)
		return
	}
	key := sortable(at) + id + deferredMark + digest([]byte(digest(data) + sortable(now)))[len(deferredMark):]
	h.events.Of(k).Put(key, data)
	h.deferred.add(k, sortable(now)+key, 0)
}

// firstNotDeferred is the head of h.events, in a timer. It looks only at the events whose grace period ends between
// this timer and the next deferred release, so that the deferred events are not visited again by every call.
func (h *heldEvents) firstNotDeferred(k *stateKey) (key string, data []byte, ok bool) {
	from, to := "", "\xff"
	if next, _, ok := h.deferred.first(k); ok {
		from, to = sortable(k.Now().UnixMilli()-h.grace-closeDelay), sortable(leadingNumber(next)-h.grace+1)
	}
	for key, data := range h.events.Of(k).Range(from, to) {
		if !strings.HasPrefix(key[len(key)-digestSize:], deferredMark) {
			return key, data, true
		}
	}
	return "", nil, false
}
