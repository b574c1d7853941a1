package publish

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/fanout"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
)

// This file describes what a consumer or step has missed, for dead letters and late records.

// stepDescriber describes what the consumers of a step have missed. It holds only a pointer, so storing it in an
// interface allocates nothing.
type stepDescriber struct{ step *graph.Step }

func (d stepDescriber) DescribeMissed(result untyped.Event, consumers []string) call.Missed {
	// The engine has a source's record. A result exists only in memory, so it must be encoded.
	if d.step.Kind == definition.KindSource {
		return call.Missed{Address: AddressHeaders(d.step, consumers, nil)}
	}
	return missedResult(d.step, result, consumers)
}

// missedResult returns the content of a result's dead letter or late record. A result that cannot be encoded
// is kept as text.
func missedResult(s *graph.Step, result untyped.Event, consumers []string) call.Missed {
	var value []byte
	var codec string
	err := usercode.Guard(func() (err error) {
		value, codec, err = encodeResult(s.Job, s.ResultType, result.Value)
		return err
	})
	if err != nil {
		value, codec = describeResult(result.Value), ""
	}

	address := append(AddressHeaders(s, consumers, nil),
		kgo.RecordHeader{Key: format.StreamResult, Value: []byte(codec)}, eventTimeHeader(result.Time.UnixMilli()))
	record := &kgo.Record{Topic: s.Inputs[0].Topic, Key: result.Key, Value: value, Headers: result.Headers}
	return call.Missed{Address: address, Result: record, EncodeErr: err}
}

// AddressHeaders returns the headers of a dead letter or late record that tell a replay where to go. consumers are
// the outputs and links that have missed the event, and readers are the groups of the steps that have missed
// it.
func AddressHeaders(s *graph.Step, consumers, readers []string) []kgo.RecordHeader {
	headers := []kgo.RecordHeader{{Key: format.StreamStep, Value: []byte(s.Group)}}
	if len(consumers) > 0 {
		headers = append(headers, kgo.RecordHeader{Key: format.StreamConsumers, Value: []byte(strings.Join(consumers, ","))})
	}
	if len(readers) > 0 {
		headers = append(headers, kgo.RecordHeader{Key: format.StreamReaders, Value: []byte(strings.Join(readers, ","))})
	}
	return headers
}

func eventTimeHeader(millis int64) kgo.RecordHeader {
	return kgo.RecordHeader{Key: format.FlowEventTime, Value: strconv.AppendInt(nil, millis, 10)}
}

func noReplayHeader(reason string) kgo.RecordHeader {
	return kgo.RecordHeader{Key: format.StreamNoReplay, Value: []byte(reason)}
}

// RowAddressHeaders returns the headers for the dead letter of a record in a table's topic. They forbid a replay,
// which could replace a newer row.
func RowAddressHeaders(s *graph.Step) []kgo.RecordHeader {
	return append(AddressHeaders(s, slices.Concat(s.Links, s.Outputs), nil), noReplayHeader(format.NoReplayOfRow))
}

// LateEvent reports that the step, or else the given links, have missed the event of a call. Each reader of a
// source writes its own record, because they are at different offsets when the grace period changes.
func LateEvent(s *graph.Step, a eventtime.Arrival, links []string) call.Delivery {
	var readers []string
	if s.Kind != definition.KindSource {
		readers = []string{s.Group}
	}
	return call.Delivery{Late: true, Consumers: links, Missed: func(links []string) call.Missed {
		return call.Missed{Address: append(AddressHeaders(s, links, readers), eventTimeHeader(a.EventTime))}
	}}
}

// A record for an event that only some of its windows take names no reader, so that fencectl never replays it. Those windows
// would count the event twice, and the others never come back.
//
// Only the sender has the source's key, value and offset. It therefore reports the sliding windows that an event will miss, and names
// them in a header of the event. The receiver reports an event unless that header is right: a stored event may lack the header, or
// the event may be a replay.

// PartlyLateEvent reports that only some of an event's windows have taken it, unless its sender has done that. cause is the fold's
// windowing.ErrPartlyClosed, and reported is the header format.StreamMissedWindows of an event from a link, or nil.
func PartlyLateEvent(s *graph.Step, k *call.Key, a eventtime.Arrival, cause error, reported []byte) {
	address := append(AddressHeaders(s, nil, nil), eventTimeHeader(a.EventTime), noReplayHeader(format.NoReplayOfCounted))
	if missed, ok := cause.(windowing.MissedWindows); ok {
		header := missedWindowsHeader(missed)
		if bytes.Equal(header.Value, reported) {
			return
		}
		address = append(address, header)
	}
	k.Deliver(call.Delivery{Late: true, Missed: func([]string) call.Missed { return call.Missed{Address: address} }})
}

// PartlyLateLinks marks the records in c that will miss some of their receiver's sliding windows, and returns a late record for each
// link that has any.
func PartlyLateLinks(s *graph.Step, a eventtime.Arrival, c *fanout.FanOut) (late []call.Delivery) {
	if !c.IsDelayed {
		return nil
	}

	for _, link := range s.Links {
		receiver := s.Receivers[link].Step
		if receiver.FinalWindows == nil || slices.Contains(c.Excluded, link) {
			continue
		}
		missed, isPartlyClosed := receiver.FinalWindows.MissedBy(a.EventTime, a.LinkOrderTime)
		header := missedWindowsHeader(missed)
		if !isPartlyClosed || !addHeader(c.Records, link, header) { // a filter may have dropped the event
			continue
		}

		late = append(late, call.Delivery{Late: true, Missed: func([]string) call.Missed {
			m := c.Missed(nil)
			if m.Result == nil { // the address of a result has the time already
				m.Address = append(m.Address, eventTimeHeader(a.EventTime))
			}
			m.Address = slices.DeleteFunc(m.Address, func(h kgo.RecordHeader) bool { return h.Key == format.StreamStep })
			m.Address = slices.Concat(AddressHeaders(receiver, nil, nil), m.Address, []kgo.RecordHeader{noReplayHeader(format.NoReplayOfCounted), header})
			return m
		}})
	}
	return late
}

// addHeader appends a header to the records for a topic, and reports whether there are any.
func addHeader(records []*kgo.Record, topic string, header kgo.RecordHeader) (found bool) {
	for _, r := range records {
		if r.Topic == topic {
			r.Headers = append(slices.Clip(r.Headers), header) // other consumers share the headers
			found = true
		}
	}
	return found
}

func missedWindowsHeader(missed windowing.MissedWindows) kgo.RecordHeader {
	return kgo.RecordHeader{Key: format.StreamMissedWindows, Value: fmt.Appendf(nil, "%d,%d", missed.FirstEnd, missed.LastEnd)}
}
