// Package link builds and reads the records of links, which are topics that carry event time. It does no I/O and reads
// no clock. Times are Unix milliseconds.
//
// Each event in a link has its event time and the time of the partition that sent it. That partition also announces a
// time to all partitions of the link. announce.go has the invariant, and follows an example from the sender to the receiver.
//
// The subfolders have how a link's events are packed, and which of them have been processed.
package link

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// Call describes the call of user code that emits a record.
type Call struct {
	Time               int64     // the event's time, the timer's due time, or the watermark in a tick
	Now                int64     // the clock that the call sees, which no announcement has passed
	Waited             int64     // how far the links in Outputs.WaitingLinks are behind Now
	InheritedTimestamp time.Time // the timestamp of the event's record; an output that keeps it has no time of its own
	Order              Order
}

// AppendOrder appends the order of the call's output with the given index.
func (c Call) AppendOrder(to Order, index int) Order {
	return appendNumber(c.Order.appendShortened(to), uint64(index))
}

// Outputs says which outputs of a flow or transform go to links.
type Outputs struct {
	Links          []string
	RekeyOnlyLinks []string // links that receive only rekeyed events
	Delay          int64    // how far an output's time may be before that of its call
	AllowsOlder    bool     // an output may exceed Delay, and is then behind its source time
	WaitingLinks   []string // see Call.Waited
	InPlace        bool     // each output is a new record that its emitter does not use again, so AddHeaders changes it instead of a copy
}

// IsLink reports whether r is for a link. It fails if r may not be emitted.
func (o *Outputs) IsLink(r *kgo.Record) (bool, error) {
	switch {
	case r == nil:
		return false, nil
	case r.Topic == "":
		return false, errors.New("an output has no topic; with Links, each output must name its topic")
	case slices.Contains(o.RekeyOnlyLinks, r.Topic):
		return false, fmt.Errorf("link %s is the To of a Rekey, and carries only the time of its From; emit to another link", r.Topic)
	}
	return slices.Contains(o.Links, r.Topic), nil
}

// AddHeaders returns the record to write for the output r of a call, which has emitted index records before.
func (o *Outputs) AddHeaders(r *kgo.Record, c Call, index int) (*kgo.Record, error) {
	times, err := o.Times(r, c)
	if err != nil {
		return nil, err
	}

	if !o.InPlace {
		r = copyOutput(r)
	}
	h := new(headerMemory)
	h.setHeaders(r, times, c.AppendOrder(h.order[:0], index))
	return r, nil
}

// Times returns the event time and the source time that AddHeaders gives an output. The event time is the output's
// own timestamp if it has one, and otherwise the time of the call. Times fails if that timestamp is out of
// range or too old. It does not use c.Order.
func (o *Outputs) Times(r *kgo.Record, c Call) (times format.Rekeyed, _ error) {
	at := c.Time
	if !r.Timestamp.IsZero() && !r.Timestamp.Equal(c.InheritedTimestamp) {
		if seconds := r.Timestamp.Unix(); seconds < 0 || seconds >= format.EndOfTime/1000 {
			return times, fmt.Errorf("an output for link %s has the timestamp %s; it must be in the years 1970 to 9999", r.Topic, r.Timestamp.UTC().Format(time.RFC3339))
		}
		at = r.Timestamp.UnixMilli()
	}

	// The link's time stays only Delay behind the calls, so an older output could be late for the receiver.
	if c.Time-at > o.Delay && !o.AllowsOlder {
		return times, fmt.Errorf("an output for link %s has the timestamp %s, which is %v before the time of the call that emits it; "+
			"at most %v is allowed, so use a later timestamp or none, or raise a flow's Spec.LinkDelay",
			r.Topic, r.Timestamp.UTC().Format(time.RFC3339Nano), time.UnixMilli(c.Time).Sub(time.UnixMilli(at)), time.Duration(o.Delay)*time.Millisecond)
	}

	sourceTime := c.Now - o.Delay
	if slices.Contains(o.WaitingLinks, r.Topic) {
		sourceTime -= c.Waited
	}
	return format.Rekeyed{EventTime: at, SourceTime: sourceTime}, nil
}

// Record returns a copy of r with the headers of a link. order may be nil. The copy has no timestamp, so that it gets
// the time of producing, and retention does not delete a backlog at once.
func Record(r *kgo.Record, times format.Rekeyed, order Order) *kgo.Record {
	r = copyOutput(r)
	new(headerMemory).setHeaders(r, times, order)
	return r
}

func copyOutput(r *kgo.Record) *kgo.Record {
	return &kgo.Record{Topic: r.Topic, Partition: r.Partition, Key: r.Key, Value: r.Value, Headers: r.Headers, Context: r.Context}
}

// headerMemory holds the headers of a typical event in one allocation.
type headerMemory struct {
	headers [2]kgo.RecordHeader
	times   [27]byte
	order   [21]byte
}

// setHeaders replaces the headers of r, and removes its timestamp.
func (h *headerMemory) setHeaders(r *kgo.Record, times format.Rekeyed, order Order) {
	times.SourceTime = max(times.SourceTime, times.EventTime) // a source's time includes the event
	headers := appendUserHeaders(slices.Grow(h.headers[:0], len(r.Headers)+2), r.Headers)
	headers = append(headers, kgo.RecordHeader{Key: format.FlowRekeyed, Value: times.Append(h.times[:0])})
	if order != nil {
		headers = append(headers, kgo.RecordHeader{Key: format.FlowOrder, Value: order})
	}
	r.Headers, r.Timestamp = headers, time.Time{}
}

// IsEvent reports whether r is an event from a link.
func IsEvent(r *kgo.Record) bool { return format.RekeyedHeader(r) != nil }

// IsOrdered reports whether r is an event from a link with an Order. Only a plain Rekey writes events without one.
func IsOrdered(r *kgo.Record) bool {
	return IsEvent(r) && format.LastHeader(r.Headers, format.FlowOrder) != nil
}

// StripHeaders returns an output without the headers of a link, which would make a receiver wait for watermark records.
// inherited is the record timestamp of the call's event. An output that has that timestamp or none gets the event
// time from the header. If r has no such headers, it is returned itself.
func StripHeaders(r *kgo.Record, inherited int64) *kgo.Record {
	if r == nil || !IsEvent(r) {
		return r
	}

	timestamp := r.Timestamp
	if times, err := format.ParseRekeyed(format.RekeyedHeader(r)); err == nil && (timestamp.IsZero() || timestamp.UnixMilli() == inherited) {
		timestamp = time.UnixMilli(times.EventTime)
	}
	return UserEvent(r, timestamp)
}

// UserEvent returns a shallow copy of an event from a link, with the given timestamp and without the link's headers. User
// code can then pass the event's headers on to other topics.
func UserEvent(event *kgo.Record, timestamp time.Time) *kgo.Record {
	copied := *event
	copied.Timestamp, copied.Headers = timestamp, appendUserHeaders(nil, event.Headers)
	return &copied
}

func appendUserHeaders(to, headers []kgo.RecordHeader) []kgo.RecordHeader {
	for _, h := range headers {
		if !IsOwnHeader(h) {
			to = append(to, h)
		}
	}
	return to
}

// IsOwnHeader reports whether a header is one of those that a link adds to its events.
func IsOwnHeader(h kgo.RecordHeader) bool {
	return h.Key == format.FlowRekeyed || h.Key == format.FlowOrder || h.Key == format.FlowAnnounced
}
