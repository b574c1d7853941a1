package redrive

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/member"
	"github.com/kafkafence/persistence/stream/internal/records/fanout"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
)

// Spec returns the flow's spec. Its only snapshot keeps its position if the group's offset expires.
func Spec(j *graph.Job, log *slog.Logger) call.Spec {
	// A replay that fails again keeps the headers that say who has missed it.
	poison := program.FailurePolicy(j, func(record *kgo.Record) []kgo.RecordHeader {
		return slices.DeleteFunc(slices.Clone(record.Headers), func(h kgo.RecordHeader) bool { return !format.IsJobHeader(h.Key) })
	})
	return program.StatelessSpec(j, poison, func(_ context.Context, k *call.Key, record *kgo.Record) error {
		deliveries, err := replay(j, record, log)
		k.Deliver(deliveries...)
		return err
	})
}

// replay passes a record of the topic JOB.redrive to the consumers that it names.
func replay(j *graph.Job, record *kgo.Record, log *slog.Logger) ([]call.Delivery, error) {
	if !member.HasConsumers(record) { // it is only the receipt for a replay to another topic
		return nil, nil
	}

	group := string(format.LastHeader(record.Headers, format.StreamStep))
	named := strings.Split(string(format.LastHeader(record.Headers, format.StreamConsumers)), ",")
	i := slices.IndexFunc(j.Steps, func(s *graph.Step) bool { return s.Group == group })
	if i < 0 || len(fanout.Without(named, slices.Concat(j.Steps[i].Results.Consumers, j.Steps[i].Outputs))) > 0 {
		log.Warn("a replayed record names outputs or links that the job no longer has, and is delivered only to the outputs and links that still exist", "offset", record.Offset, "sender", group, "consumers", named)
	}
	if i < 0 {
		return nil, nil
	}

	s := j.Steps[i]
	if s.EmitsRows {
		return nil, fmt.Errorf("stream: a row of a table cannot be replayed, because it could replace a newer one; write the current row to topic %s",
			s.Inputs[0].Topic)
	}

	e, err := readRedriven(s, record)
	if err != nil {
		return nil, err
	}
	c := publish.BlankFanOut(s) // never recycled, because the returned deliveries refer to it
	c.SourceValue = record.Value
	c.Timestamp = e.Time
	c.IsDelayed = true
	c.Redriven = true
	c.Excluded = fanout.Without(s.Results.Consumers, named)
	if err := s.Results.Push(c, e); err != nil {
		return nil, err
	}

	for n, r := range c.Records {
		if j.IsInternal(r.Topic) { // a link, which the engine does not know as one of this flow
			addLinkHeaders(r, record.Offset, n)
		}
	}

	// A new dead letter keeps the headers that readRedriven needs, so that it can be replayed again.
	missed := func(consumers []string) call.Missed {
		kept := slices.DeleteFunc(slices.Clone(record.Headers), func(h kgo.RecordHeader) bool {
			return h.Key != format.StreamResult && h.Key != format.FlowEventTime && h.Key != format.StreamTimestamp
		})
		return call.Missed{Address: append(publish.AddressHeaders(s, consumers, nil), kept...)}
	}
	deliveries := c.Deliveries(missed)
	if replaced := replacedOutputs(s, named); len(replaced) > 0 {
		err := fmt.Errorf("stream: the record is for the To of topic %s, but in step %q only a ToTopics writes that topic now; "+
			"restore the To, and replay the record again", strings.Join(replaced, ", "), s.Name)
		deliveries = append(deliveries, call.Delivery{Err: err, Missed: missed, Consumers: replaced})
	}
	return deliveries, nil
}

// replacedOutputs returns those of a record's consumers that are still outputs of the step, but have lost their To.
// fencectl sees only that the step writes these topics, so it does not withhold the record.
func replacedOutputs(s *graph.Step, consumers []string) []string {
	gone := fanout.Without(consumers, s.Results.Consumers)
	return slices.DeleteFunc(gone, func(topic string) bool { return !slices.Contains(s.Outputs, topic) })
}

// readRedriven returns the source's event or the step's result in a replayed record.
func readRedriven(s *graph.Step, record *kgo.Record) (e untyped.Event, err error) {
	// A result has its event time. A source's record has its original timestamp, from which the source finds
	// the time again.
	timeHeader := format.FlowEventTime
	if s.Kind == definition.KindSource {
		timeHeader = format.StreamTimestamp
	}
	millis, err := strconv.ParseInt(string(format.LastHeader(record.Headers, timeHeader)), 10, 64)
	if err != nil {
		return e, fmt.Errorf("stream: header %s: %w; only fencectl redrive may write topic %s", timeHeader, err, record.Topic)
	}

	headers := slices.DeleteFunc(slices.Clone(record.Headers), func(h kgo.RecordHeader) bool { return format.IsJobHeader(h.Key) })
	if s.Kind == definition.KindSource {
		return s.Source.ReadChecked(&kgo.Record{Key: record.Key, Value: record.Value, Timestamp: time.UnixMilli(millis), Headers: headers})
	}

	if was, now := string(format.LastHeader(record.Headers, format.StreamResult)), publish.ResultCodecID(s.Job, s.ResultType); was != now {
		return e, fmt.Errorf("stream: the result was written with codec %q, but step %q now uses %q; run the version of the job that wrote it", was, s.Name, now)
	}
	value, err := publish.DecodeResult(s.Job, s.ResultType, record.Value)
	return untyped.Event{Value: value, Key: record.Key, Time: untyped.UTC(millis), Headers: headers}, err
}

// addLinkHeaders gives a record the headers of a link. Its receiver assigns its ordering time, and sorts it after
// the other events of that time.
func addLinkHeaders(r *kgo.Record, offset int64, index int) {
	at := r.Timestamp.UnixMilli()
	order := format.RedrivenOrder(offset, index)
	r.Timestamp = time.Time{} // the time of writing; the header has the event's
	r.Headers = append(slices.Clip(r.Headers),
		kgo.RecordHeader{Key: format.FlowRekeyed, Value: format.Rekeyed{EventTime: at, SourceTime: at}.Bytes()},
		kgo.RecordHeader{Key: format.FlowOrder, Value: order})
}
