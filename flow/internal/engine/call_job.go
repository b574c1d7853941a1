package engine

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/failing"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/jobstep"
)

// This file has the parts of a call that only the steps of a job use.

// Times implements jobstep.TimesOf.
func (s *CallScope) Times() jobstep.Times {
	t := s.task
	if t.position == noPosition { // the event has waited, and only its place was stored
		t.behind = max(t.eventTime-s.storedOwnTime(), 0)
	}
	return jobstep.Times{Own: t.ownTime(), Place: t.eventTime, Late: t.late}
}

func (s *CallScope) storedOwnTime() int64 {
	t, spec := s.task, s.config.spec
	if t.rekeyed {
		times, _ := format.ParseRekeyed(format.RekeyedHeader(t.event)) // it was valid on arrival
		return times.EventTime
	}
	if spec.Timestamp == nil { // another producer has written to a link
		return t.event.Timestamp.UnixMilli()
	}
	if spec.Step.HasSourceTime && format.LastHeader(t.event.Headers, format.StreamRedrive) == nil {
		return t.eventTime // no other event of such a source waits at a later place
	}
	at, err := spec.extractTime(t.event)
	if err != nil {
		s.Abort(err)
	}
	return at.UnixMilli()
}

// deliver emits a result of jobstep.Bundle. An error fails the attempt when user code returns.
func (k *Key) deliver(bundle *kgo.Record) {
	if p := &k.call.partPolicy; p.inPart { // parts cannot be nested
		p.bundle = bundle
		return
	}
	for _, d := range jobstep.Deliveries(bundle) {
		if p := &k.call.partPolicy; d.Operation != nil {
			p.outcomes = append(p.outcomes, outcome{failing.Subject{Kind: "events for", Name: *d.Operation, ID: d.Operation}, d.Err})
			if d.Err == nil {
				continue
			}
		}
		if d.Late {
			k.deliverLate(d)
			continue
		}
		err := k.try(func() error {
			for _, r := range d.Records {
				if r.Timestamp.IsZero() {
					r.Timestamp = bundle.Timestamp
				}
			}
			k.addOutputs(d.Records)
			return d.Err
		}, func(p ErrorPolicy, cause *deadLetterCause) *kgo.Record {
			event, address := k.missed(d)
			p.step = &addresser{func(*kgo.Record) []kgo.RecordHeader { return address }}
			return withoutEmptyTimer(p.deadLetterRecord(event, []byte(k.key), cause), cause)
		})
		if err != nil {
			k.scope.err = err
			return
		}
	}
}

func (k *Key) deliverLate(d jobstep.Delivery) {
	k.scope.late = k.scope.task != nil
	event, address := k.missed(d)
	headers := append(appendOrigin(jobEventHeaders(event), event), address...)
	k.outputs = append(k.outputs, &kgo.Record{Topic: k.scope.config.lateTopic, Key: event.Key, Value: event.Value, Headers: headers})
}

// missed returns the event or result that a delivery was about, with its origin.
func (k *Key) missed(d jobstep.Delivery) (*kgo.Record, []kgo.RecordHeader) {
	m := d.Missed()
	if isTransient(m.EncodeErr) { // a retry can keep the result
		k.scope.err = m.EncodeErr
	}
	if m.Result == nil {
		return k.scope.task.event, m.Address
	}
	m.Result.Partition, m.Result.Offset = k.partition, -1
	return m.Result, m.Address
}

// jobEventHeaders returns a copy of an event's headers, without those of an earlier dead letter or late record.
func jobEventHeaders(event *kgo.Record) []kgo.RecordHeader {
	return slices.DeleteFunc(slices.Clone(event.Headers), func(h kgo.RecordHeader) bool {
		return format.IsJobHeader(h.Key) || slices.Contains(deadLetterHeaders, h.Key)
	})
}

// reportedKey returns the key for an event's Failure. A step without state folds all records under one placeholder.
func (s *Spec) reportedKey(key []byte, event *kgo.Record) []byte {
	if s.Step != nil && event != nil && len(event.Key) > 0 {
		return slices.Clone(event.Key)
	}
	return key
}
