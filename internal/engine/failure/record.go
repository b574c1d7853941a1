package failure

import (
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/producer"
)

const eventTimeHeader = format.FlowEventTime

// DeadLetterRecord builds the record for the dead-letter topic. An event with a negative offset
// represents a timer or tick. The record is partitioned by the state's key rather than the event's,
// so each state's dead letters stay in order.
func (p Policy) DeadLetterRecord(event *kgo.Record, key []byte, cause *Cause) *kgo.Record {
	r := &kgo.Record{Topic: p.Topic, Key: event.Key, Value: event.Value, Context: event.Context}
	if key != nil {
		producer.PlaceBy(r, key)
	}

	// A replayed event may still have the address of its earlier dead letter, which the new one replaces.
	r.Headers = format.OwnHeaders(event)
	if p.addresser != nil {
		r.Headers = withoutJobHeaders(r.Headers)
	}

	// If the dead letter was rejected before, Cause.Smaller has chosen which of the event's fields to leave
	// out.
	if cause.omitted > 0 {
		r.Headers = p.identityInPack(event)
		r.Value = nil
	}
	if cause.omitted == len(omittableParts) {
		r.Key, key = nil, nil
	}

	add := func(name string, value []byte) {
		r.Headers = append(r.Headers, kgo.RecordHeader{Key: name, Value: value})
	}
	r.Headers = format.AppendOriginalHeaders(r.Headers, event)
	if p.addresser != nil {
		r.Headers = append(r.Headers, p.addresser.address(event)...)
	}
	add(format.ExceptionMessage, []byte(cause.text()))
	add(format.DeadLetterKey, key)
	add(format.DeadLetterAttempts, strconv.AppendInt(nil, int64(cause.Attempts), 10))
	if event.Offset < 0 && key != nil { // a timer; a tick has no key
		add(format.DeadLetterTimer, []byte(cause.Timer))
	}
	if cause.omitted > 0 {
		add(format.DeadLetterOmitted, []byte(strings.Join(omittableParts[:cause.omitted], ",")))
	}
	return r
}

// identityInPack returns the headers by which a replay finds a job's event among the others at its offset.
func (p Policy) identityInPack(event *kgo.Record) []kgo.RecordHeader {
	// Only an event whose order has 1 to 255 bytes can be in a pack. Any other has its offset to itself.
	order := format.LastHeader(event.Headers, format.FlowOrder)
	mayBePacked := p.addresser != nil && len(order) > 0 && len(order) <= math.MaxUint8
	if !mayBePacked {
		return nil
	}
	return []kgo.RecordHeader{{Key: format.FlowOrder, Value: order}}
}

// PartDeadLetter builds the dead letter of a part: a piece of a call that can fail by itself, such as one pair of a join. Its
// event has no offset, and its timestamp is an event time.
func (p Policy) PartDeadLetter(event *kgo.Record, partition int32, key string, cause *Cause) *kgo.Record {
	headers := slices.DeleteFunc(slices.Clone(event.Headers), func(h kgo.RecordHeader) bool { return h.Key == eventTimeHeader })
	r := p.DeadLetterRecord(&kgo.Record{Topic: event.Topic, Partition: partition, Offset: -1, Key: event.Key, Value: event.Value, Headers: headers}, []byte(key), cause)
	if !event.Timestamp.IsZero() {
		r.Headers = append(r.Headers, kgo.RecordHeader{Key: eventTimeHeader, Value: strconv.AppendInt(nil, event.Timestamp.UnixMilli(), 10)})
	}
	return WithoutEmptyTimer(r, cause)
}

// WithoutEmptyTimer removes the timer's name from the dead letter of a part, unless a timer has run that part.
func WithoutEmptyTimer(r *kgo.Record, cause *Cause) *kgo.Record {
	if cause.Timer == "" {
		r.Headers = slices.DeleteFunc(r.Headers, func(h kgo.RecordHeader) bool { return h.Key == format.DeadLetterTimer })
	}
	return r
}

// withoutJobHeaders removes, in place, the headers that a job has added.
func withoutJobHeaders(headers []kgo.RecordHeader) []kgo.RecordHeader {
	return slices.DeleteFunc(headers, func(h kgo.RecordHeader) bool { return format.IsJobHeader(h.Key) })
}

// LateRecord returns the record for a late event, whose memory it takes over.
func LateRecord(topic string, event *kgo.Record, eventTime int64) *kgo.Record {
	headers := slices.DeleteFunc(event.Headers, func(h kgo.RecordHeader) bool {
		return h.Key == eventTimeHeader || format.IsDeadLetterHeader(h)
	})
	headers = append(format.AppendOriginalHeaders(headers, event), kgo.RecordHeader{Key: eventTimeHeader, Value: strconv.AppendInt(nil, eventTime, 10)})
	return &kgo.Record{Topic: topic, Key: event.Key, Value: event.Value, Headers: headers}
}

// MissedRecord returns the late record of a job. address says who has missed the event.
func MissedRecord(topic string, event *kgo.Record, address []kgo.RecordHeader) *kgo.Record {
	headers := append(format.AppendOriginalHeaders(withoutJobHeaders(format.OwnHeaders(event)), event), address...)
	return &kgo.Record{Topic: topic, Key: event.Key, Value: event.Value, Headers: headers}
}
