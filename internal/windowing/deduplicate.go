package windowing

import (
	"fmt"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
)

// Deduplication says which events are duplicates, and how the others are emitted.
type Deduplication struct {
	Period, Grace time.Duration
	ID            func(event *kgo.Record) (string, error)
	Output        func(k *call.Key, event *kgo.Record, at int64) error
}

// Deduplicate returns the operation that forwards an event unless an event with the same key and ID was
// forwarded within d.Period of its time.
func Deduplicate(d Deduplication, callerProblems ...error) (Operation, Fold, error) {
	var p problems
	period, grace := p.millis("Period", d.Period, 0), p.millis("Grace", d.Grace, 0)
	if err := p.err("deduplication", callerProblems); err != nil {
		return Operation{}, nil, err
	}

	dd := &deduplicator{Deduplication: d, period: period, grace: grace}
	dd.byID = flow.NewMap[string]("ids", int64Codec)
	dd.byTime = &queue[string, int64]{Map: flow.NewMap[string]("times", int64Codec), due: dd.expiry, onRemoved: dd.forget}
	buffered := newBufferedEvents(grace, dd.release)
	dd.buffered = buffered

	by := "key"
	if d.ID != nil {
		by = "id"
	}
	return Operation{
		Codec:       stateCodec(fmt.Sprintf("deduplicate(%v,%v):%s", d.Period, d.Grace, by)),
		Timer:       closeEntries(buffered.delayed, buffered.events, dd.byTime), // a buffered event must see the IDs that expire at the same time
		Collections: []flow.Collection{dd.byID, dd.byTime.Map, buffered.events.Map, buffered.delayed.Map},
		Grace:       d.Grace,
		LinkDelay:   delayOf(period + grace + closeDelay),
	}, dd.fold, nil
}

// deduplicator runs a valid Deduplication. A forwarded event is in two sets, one for lookups and one for expiry.
type deduplicator struct {
	Deduplication
	period, grace int64

	byID     *flow.Map[string, int64] // by ID and time
	byTime   *queue[string, int64]    // by time and ID
	buffered *bufferedEvents
}

// fold drops an event that is late or a duplicate, and forwards any other event. With several sources, it
// stores the event instead, and a timer decides later whether it is a duplicate; see bufferedEvents.
func (d *deduplicator) fold(k *call.Key, event Event) error {
	at, now := event.Time, event.Now

	// The ID of an event that this event duplicates may have expired by now.
	isLate := now > at+d.period+d.grace
	if isLate {
		dropLate(k, event.Record)
		return nil
	}

	id, err := d.idOf(event.Record)
	if err != nil {
		return err
	}

	if !k.SingleSource() { // the merge order must not decide which of two duplicates is forwarded
		d.buffered.store(k, id, at, now, encodeEvent(event.Record))
		return nil
	}
	if d.isDuplicate(k, id, at) {
		// Do not call k.Skip. A snapshot must include the event, or a replay at a later time would report the
		// event as late.
		return nil
	}
	return d.forward(k, id, at, encodeEvent(event.Record))
}

// idOf returns the digest of an event's ID, or "" if Deduplication.ID is nil. Digests all have the same length,
// so no ID is a prefix of another ID in the keys of byID.
func (d *deduplicator) idOf(event *kgo.Record) (string, error) {
	if d.ID == nil {
		return "", nil
	}
	text, err := d.ID(event)
	if err != nil {
		return "", err
	}
	return digest([]byte(text)), nil
}

// isDuplicate reports whether an event with the ID was forwarded at most a period before or after a time.
func (d *deduplicator) isDuplicate(k *call.Key, id string, at int64) bool {
	for range d.byID.Of(k).Range(id+sortable(at-d.period), id+sortable(at+d.period+1)) {
		return true
	}
	return false
}

// forward emits an encoded event, and remembers its ID.
func (d *deduplicator) forward(k *call.Key, id string, at int64, data []byte) error {
	if err := d.emit(k, data, at); err != nil {
		return fmt.Errorf("window: output for the event at %s: %w", utc(at).Format(time.RFC3339Nano), err)
	}

	d.byID.Of(k).Put(id+sortable(at), 0)
	d.byTime.add(k, sortable(at)+id, 0)
	return nil
}

// release forwards a buffered event unless it is a duplicate. It runs in a timer, whose dead letter would not
// contain the event, so it uses k.Try to make the event itself the dead letter if the output fails.
func (d *deduplicator) release(k *call.Key, id string, at int64, data []byte) error {
	if d.isDuplicate(k, id, at) {
		return nil
	}
	return k.Try(func() error { return d.forward(k, id, at, data) }, func() *kgo.Record { return storedEvent(data, at) })
}

// expiry returns the watermark at which a forwarded event is forgotten, given its key in byTime. The event is
// needed for two periods plus the grace period: a duplicate's time may be one period later, and fold accepts
// that duplicate for another period plus the grace period.
func (d *deduplicator) expiry(key string) int64 { return leadingNumber(key) + 2*d.period + d.grace + 1 }

// forget deletes an event from byID, given its key in byTime.
func (d *deduplicator) forget(k *call.Key, key string) {
	at, id := key[:sortableSize], key[sortableSize:]
	d.byID.Of(k).Delete(id + at)
}

// emit decodes a stored event and passes it to Output.
func (d *Deduplication) emit(k *call.Key, data []byte, at int64) error {
	event, err := decodeEvent(data, at)
	if err != nil {
		return err
	}
	return d.Output(k, event, at)
}

// bufferedEvents buffers the events of several sources, and releases them in an order that depends only on the
// logs, not on how the sources were merged.
//
// An event is normally released when its grace period ends. An event that arrives after its grace period is delayed: it is released
// when the watermark exceeds the time that its input had on arrival, which cannot have happened before the event arrived. Delayed
// events are stored together with the other events, and have an index of their own.
type bufferedEvents struct {
	grace   int64
	events  *queue[string, []byte] // by time, ID and hash
	delayed *queue[string, int64]  // by the time of the input and the key in events
}

// delayedMark replaces the first half of a delayed event's hash.
const delayedMark = "\xff\xff\xff\xff\xff\xff\xff\xff"

// newBufferedEvents returns a buffer that calls release for each event when the event is due.
func newBufferedEvents(grace int64, release func(k *call.Key, id string, at int64, data []byte) error) *bufferedEvents {
	h := &bufferedEvents{grace: grace}
	h.events = &queue[string, []byte]{
		Map:  flow.NewMap[string]("held", eventCodec),
		due:  func(key string) int64 { return leadingNumber(key) + grace + 1 },
		head: h.firstOnTime,
		output: func(k *call.Key, key string, data []byte) error {
			id := key[sortableSize : len(key)-digestSize]
			return release(k, id, leadingNumber(key), data)
		},
	}

	// This queue is only an index. Each key is a time of arrival, followed by the event's key in h.events.
	h.delayed = &queue[string, int64]{
		Map: flow.NewMap[string]("deferred", int64Codec),
		due: func(key string) int64 { return leadingNumber(key) + 1 },
		output: func(k *call.Key, key string, _ int64) error {
			eventKey := key[sortableSize:]
			data, ok := h.events.Of(k).Get(eventKey)
			if !ok { // an owner that did not know this index has released it
				return nil
			}
			return h.events.output(k, eventKey, data)
		},
		onRemoved: func(k *call.Key, key string) { h.events.Of(k).Delete(key[sortableSize:]) },
	}
	return h
}

// store stores an encoded event and schedules its release. at is the event's time, and now is the current time
// of the event's input.
func (h *bufferedEvents) store(k *call.Key, id string, at, now int64, data []byte) {
	isWithinGrace := now <= at+h.grace
	if isWithinGrace {
		h.events.add(k, sortable(at)+id+digest(data), data)
		return
	}

	// The hash includes now, because identical events that arrive at different times are released separately.
	hash := digest([]byte(digest(data) + sortable(now)))
	key := sortable(at) + id + delayedMark + hash[len(delayedMark):]
	h.events.Of(k).Put(key, data) // not add, because its timer comes from h.delayed
	h.delayed.add(k, sortable(now)+key, 0)
}

// firstOnTime returns the next event to release from h.events. It skips delayed events, which h.delayed
// releases. It must be called from a timer.
func (h *bufferedEvents) firstOnTime(k *call.Key) (key string, data []byte, ok bool) {
	// If there are delayed events, scan only the events whose grace period ends between this timer and the
	// next delayed release. Otherwise every call would have to skip the same delayed events again.
	from, to := "", "\xff"
	if next, _, ok := h.delayed.first(k); ok {
		from = sortable(k.Now().UnixMilli() - h.grace - closeDelay)
		to = sortable(leadingNumber(next) - h.grace + 1)
	}

	for key, data := range h.events.Of(k).Range(from, to) {
		hash := key[len(key)-digestSize:]
		if !strings.HasPrefix(hash, delayedMark) {
			return key, data, true
		}
	}
	return "", nil, false
}
