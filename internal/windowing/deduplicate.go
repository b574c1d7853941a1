package windowing

import (
	"fmt"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
)

// Deduplication is like window.Deduplication.
type Deduplication struct {
	Period, Grace time.Duration
	ID            func(event *kgo.Record) (string, error)
	Output        func(k *call.Key, event *kgo.Record, at int64) error
}

// Deduplicate implements window.Deduplicate.
func Deduplicate(d Deduplication, clientProblems ...error) (Operation, Fold, error) {
	var p problems
	period, grace := p.millis("Period", d.Period, 0), p.millis("Grace", d.Grace, 0)
	if err := p.err("deduplication", clientProblems); err != nil {
		return Operation{}, nil, err
	}

	dd := &deduplicator{Deduplication: d, period: period, grace: grace}
	dd.byID = flow.NewMap[string]("ids", int64Codec)
	dd.byTime = &queue[string, int64]{Map: flow.NewMap[string]("times", int64Codec), due: dd.expiry, removed: dd.forget}
	held := newHeldEvents(grace, dd.release)
	dd.held = held

	by := "key"
	if d.ID != nil {
		by = "id"
	}
	return Operation{
		Codec:       stateCodec(fmt.Sprintf("deduplicate(%v,%v):%s", d.Period, d.Grace, by)),
		Timer:       closeEntries(held.deferred, held.events, dd.byTime), // a held event must see the IDs that expire at the same time
		Collections: []flow.Collection{dd.byID, dd.byTime.Map, held.events.Map, held.deferred.Map},
		Grace:       d.Grace,
		LinkDelay:   delayOf(period + grace + closeDelay),
	}, dd.fold, nil
}

// deduplicator runs a valid Deduplication. A forwarded event is in two sets, one for lookups and one for expiry.
type deduplicator struct {
	Deduplication
	period, grace int64

	byID   *flow.Map[string, int64] // by ID and time
	byTime *queue[string, int64]    // by time and ID
	held   *heldEvents
}

// fold forwards an event, drops it, or holds it until that can be decided.
func (d *deduplicator) fold(k *call.Key, event Event) error {
	at, now := event.Time, event.Now
	if now > at+d.period+d.grace { // an event that it duplicates may have expired
		dropLate(k, event.Record)
		return nil
	}

	id, err := d.idOf(event.Record)
	if err != nil {
		return err
	}

	if !k.SingleSource() { // the merge order must not decide which of two duplicates is forwarded
		d.held.hold(k, id, at, now, encodeEvent(event.Record))
		return nil
	}
	if d.isDuplicate(k, id, at) {
		return nil // no Skip: unless a snapshot includes the event, a replay at a later time would report it as late
	}
	return d.forward(k, id, at, encodeEvent(event.Record))
}

// idOf returns the digest of an event's ID, or "" without Deduplication.ID. All IDs thus have one length, so that none is a
// prefix of another in byID.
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

// release forwards a held event unless it is a duplicate. This runs in a timer, whose own dead letter would lack the event.
func (d *deduplicator) release(k *call.Key, id string, at int64, data []byte) error {
	if d.isDuplicate(k, id, at) {
		return nil
	}
	return k.Try(func() error { return d.forward(k, id, at, data) }, func() *kgo.Record { return storedEvent(data, at) })
}

// expiry returns when a key of byTime is deleted. A duplicate may be a period later, and is not late for another period and
// the grace.
func (d *deduplicator) expiry(key string) int64 { return leadingNumber(key) + 2*d.period + d.grace + 1 }

// forget deletes an event from byID, given its key in byTime.
func (d *deduplicator) forget(k *call.Key, key string) {
	at, id := key[:sortableSize], key[sortableSize:]
	d.byID.Of(k).Delete(id + at)
}

// emit emits the result for an encoded event.
func (d *Deduplication) emit(k *call.Key, data []byte, at int64) error {
	event, err := decodeEvent(data, at)
	if err != nil {
		return err
	}
	return d.Output(k, event, at)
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

func newHeldEvents(grace int64, release func(k *call.Key, id string, at int64, data []byte) error) *heldEvents {
	h := &heldEvents{grace: grace}
	h.events = &queue[string, []byte]{
		Map:  flow.NewMap[string]("held", eventCodec),
		due:  func(key string) int64 { return leadingNumber(key) + grace + 1 },
		head: h.firstNotDeferred,
		output: func(k *call.Key, key string, data []byte) error {
			id := key[sortableSize : len(key)-digestSize]
			return release(k, id, leadingNumber(key), data)
		},
	}
	h.deferred = &queue[string, int64]{
		Map: flow.NewMap[string]("deferred", int64Codec),
		due: func(key string) int64 { return leadingNumber(key) + 1 },
		output: func(k *call.Key, key string, _ int64) error {
			eventKey := key[sortableSize:]
			data, ok := h.events.Of(k).Get(eventKey)
			if !ok { // a member of release 0.3 has released it
				return nil
			}
			return h.events.output(k, eventKey, data)
		},
		removed: func(k *call.Key, key string) { h.events.Of(k).Delete(key[sortableSize:]) },
	}
	return h
}

// hold stores an event until its release. now is the time of its input.
func (h *heldEvents) hold(k *call.Key, id string, at, now int64, data []byte) {
	if now <= at+h.grace {
		h.events.add(k, sortable(at)+id+digest(data), data)
		return
	}

	// The hash includes now, because identical events that arrive at different times are released separately.
	hash := digest([]byte(digest(data) + sortable(now)))
	key := sortable(at) + id + deferredMark + hash[len(deferredMark):]
	h.events.Of(k).Put(key, data) // not add, because its timer comes from h.deferred
	h.deferred.add(k, sortable(now)+key, 0)
}

// firstNotDeferred is the head of h.events, in a timer. It looks only at the events whose grace period ends between
// this timer and the next deferred release, so that the deferred events are not visited again by every call.
func (h *heldEvents) firstNotDeferred(k *call.Key) (key string, data []byte, ok bool) {
	from, to := "", "\xff"
	if next, _, ok := h.deferred.first(k); ok {
		from = sortable(k.Now().UnixMilli() - h.grace - closeDelay)
		to = sortable(leadingNumber(next) - h.grace + 1)
	}

	for key, data := range h.events.Of(k).Range(from, to) {
		hash := key[len(key)-digestSize:]
		if !strings.HasPrefix(hash, deferredMark) {
			return key, data, true
		}
	}
	return "", nil, false
}
