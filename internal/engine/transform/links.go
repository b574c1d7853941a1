package transform

import (
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/eventtime/watermark"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/format"
)

// This file has the event time of a transform. Only a transform with links keeps a clock. Its events commit in order,
// and it has no timers, so it announces the time of its inputs at the committed offsets.

// transformTimes extracts and validates a transform's event times like a flow with the default settings.
var transformTimes = call.Spec{Time: timing.Flow(timing.WatermarkClock, false, 0, 0), MaxClockSkew: call.DefaultMaxClockSkew, IsTransform: true}

// taskTimes is the event time of a task, in Unix milliseconds.
type taskTimes struct {
	call      link.Call
	inputTime int64 // the time of the task's input, including the task
	err       error // why the record has no valid time
}

// startLinks checks the transform's links against the partition, and starts its clock.
func (d *driver) startLinks(ctx context.Context) error {
	targets := call.TargetsOf(d.t.links, d.inputs.All, 0)
	if len(targets) == 0 {
		return nil
	}
	if err := call.CheckLinksNotConsumed(targets); err != nil {
		return err
	}
	if err := chain.CheckTargets(ctx, d.p, targets); err != nil {
		return err
	}

	var inputs []watermark.Input
	for _, in := range d.inputs.All {
		inputs = append(inputs, watermark.Input{Topic: in.Topic, Time: max(d.p.StreamTime(in.Topic).UnixMilli(), 0), Rekeyed: slices.Contains(d.t.spec.LinkInputs, in.Topic)})
	}
	d.clock = watermark.New(inputs, time.Now())
	d.links = chain.NewSender(targets, d.p.ID())
	d.receiver = chain.NewReceiver(d.clock, d.p, d.inputs.All)
	d.p.MergeBy(transformTimes.MergeTime)
	return nil
}

// assignTimes gives new tasks their times, and moves the clock, if the transform has one. An error ends the transform.
func (d *driver) assignTimes(tasks []task, records []*kgo.Record) error {
	if d.clock == nil {
		return nil
	}

	all := make([]taskTimes, len(tasks))
	now := d.t.machine.Now()
	_, latest := d.t.machine.Bounds(now)
	latest = wait.Later(latest, d.p.PastUntil())
	for i, r := range records {
		t := &all[i]
		input := int(d.inputs.SourceOf(r).Input)
		if format.IsWatermarkRecord(r) {
			before := d.clock.Time(input)
			t.err = d.receiver.Announce(input, r, latest.Add(transformTimes.MaxClockSkew))
			if failure.IsFatal(t.err) {
				return t.err
			}
			endsUnexpectedly := before < format.EndOfTime && d.clock.Time(input) >= format.EndOfTime && d.bounded == nil
			if endsUnexpectedly {
				chain.WarnOfEndedInput(d.p.Logger(), r.Topic)
			}
		} else {
			t.call, t.err = d.callFor(input, r, latest)
		}

		d.clock.MarkActive(input, now)
		t.inputTime = d.clock.Time(input)
		tasks[i].times = t
	}
	return nil
}

// callFor applies an event to the clock of its input, and returns the times and the order that the event's
// outputs for links derive from. It fails if the event has no valid time, or its input has ended.
func (d *driver) callFor(input int, event *kgo.Record, now time.Time) (link.Call, error) {
	times, err := transformTimes.TimesOf(event, now)
	switch {
	case err != nil:
		return link.Call{}, call.WithPoisonAdvice(err, d.t.spec.Poison)
	case d.clock.Time(input) >= format.EndOfTime: // a bounded run has ended the input
		return link.Call{}, call.ErrAfterEnd
	case times.IsRekeyed: // it is from a link, so its sender's announcements move the clock
		d.receiver.AnnounceEvent(input, event, now.Add(transformTimes.MaxClockSkew))
		return link.Call{Time: times.EventTime, Now: d.clock.ObserveRekeyed(input, times.Rekeyed), Order: link.OrderOf(event).FromInput(input)}, nil
	}

	inputTime := d.clock.ObserveUnlessFuture(input, times.EventTime, max(now.UnixMilli(), d.p.SentUntil()))
	return link.Call{Time: times.EventTime, Now: inputTime, Order: link.EventOrder(event.Topic, event.Partition, event.Offset)}, nil
}

// announcements sets the stream times that the inputs have after tasks, and returns the watermark records to commit with them. No
// transaction may be in flight.
func (d *driver) announcements(tasks []*task) []*kgo.Record {
	if d.links == nil {
		return nil
	}

	through := d.lastEvents(tasks)
	for _, r := range through {
		_ = d.p.SetStreamTime(r, r.Timestamp) // fails only for a record of another partition
	}

	outputs := 0
	for _, t := range tasks {
		outputs += len(t.outputs)
	}

	// The events of a sender with one partition announce their own time. They are replaced by copies, which go back to their tasks.
	progress := &chain.Progress{Partition: d.p, Through: through}
	if chain.PartitionCount(d.p.Placement()) == 1 {
		all := make([]*kgo.Record, 0, outputs)
		for _, t := range tasks {
			all = append(all, t.outputs...)
		}
		d.links.Announcer.AnnounceInEvents(progress, all)
		for _, t := range tasks {
			all = all[copy(t.outputs, all):]
		}
	}

	return d.links.Next(progress, outputs, d.p.Placement(), d.t.machine.Now())
}

// userEvent returns the task's event as Each sees it. An event from a link is copied, so that it has its event
// time as its timestamp, and lacks the link's headers.
func (t *task) userEvent() *kgo.Record {
	header := format.RekeyedHeader(t.event)
	if header == nil {
		return t.event
	}
	if t.times == nil && !link.IsOrdered(t.event) { // without a clock, rekeyed events stay as they are
		return t.event
	}

	if times, err := format.ParseRekeyed(header); err == nil {
		return link.UserEvent(t.event, time.UnixMilli(times.EventTime))
	}
	return link.UserEvent(t.event, t.event.Timestamp)
}

// setLinkHeaders gives the task's outputs for links their time. If links is nil, it removes the header of a Rekey that
// they have taken over from the event, whose record timestamp was inherited.
func (t *task) setLinkHeaders(links *link.Outputs, inherited time.Time) error {
	if links == nil && !slices.ContainsFunc(t.outputs, func(r *kgo.Record) bool { return r != nil && link.IsEvent(r) }) {
		return nil
	}

	t.outputs = append([]*kgo.Record(nil), t.outputs...) // Each may return the same slice again
	if links == nil {
		for i, r := range t.outputs {
			t.outputs[i] = link.StripHeaders(r, inherited.UnixMilli())
		}
		return nil
	}
	return call.AddLinkHeaders(links, t.outputs, 0, func() link.Call { return t.times.call })
}
