package dispatch

import (
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/format"
)

// This file gives events their time of arrival; see call.EventSettings.HasArrivalTime. Times are Unix milliseconds.
//
// An event's time is when the job first saw that its log had the record, but never before a time that an owner has already used.
// If the job could not observe the log then, the event meets each deadline that it may have met; see call.Outage.
//
// The job sees a record by reading it, or by looking up the end of the log. The lookups go on under backpressure and behind an open
// transaction.

// arrivalPrecision is the longest time between two observations of a log that is not an outage.
const arrivalPrecision = 2000

// arrivals is what is known about when the records of one input were written.
type arrivals struct {
	after  int64    // the records that are yet to be read were written after this time
	newest int64    // no further event gets an earlier time
	ends   []logEnd // those that no record has passed, by offset
}

// logEnd is an observation of an input's high watermark.
type logEnd struct {
	input    int
	offset   int64
	asked    int64 // the records from offset on were written after this time
	answered int64 // the records before offset were written by this time
}

// resumeArrivals continues from the previous owner. Its timers and events may have committed ahead of the offsets, so the events that
// are replayed start at the highest time that it has used for any input.
func (d *Dispatcher) resumeArrivals() []arrivals {
	metadata := d.Partition.Metadata()
	_, used := metadata.Grace()
	for i := range d.Inputs.All {
		used = max(used, metadata.Jump(i))
	}

	all := make([]arrivals, len(d.Inputs.All))
	for i := range all {
		all[i] = arrivals{after: d.clock.Time(i), newest: used}
		if used == 0 && all[i].after == 0 { // the time has not begun, so no deadline has passed
			all[i].after = d.steadyNow()
		}
	}
	return all
}

// declareArrivals stores the newest times in later commits. It must precede the offer of new records.
func (d *Dispatcher) declareArrivals() {
	for i, in := range d.arrivals {
		if in.newest < format.EndOfTime { // the end of one input must not end the others
			d.Partition.Metadata().SetJump(i, in.newest)
		}
	}
}

// steadyNow reads the wall clock. A time in the future would stay, so a clock that steps forward counts only once it has kept that step.
func (d *Dispatcher) steadyNow() int64 {
	earliest, _ := d.Machine.Bounds(d.Machine.Now())
	return earliest.UnixMilli()
}

// observeEnds looks up the ends of the inputs. It blocks, and may run concurrently with the other methods.
func (d *Dispatcher) observeEnds(ctx context.Context) (ends []logEnd) {
	for i, in := range d.Inputs.All {
		asked := d.steadyNow()
		offset, err := d.Partition.InputEnd(ctx, in.Topic)
		if err == nil { // otherwise the next check asks again
			ends = append(ends, logEnd{input: i, offset: offset, asked: asked, answered: d.steadyNow()})
		}
	}
	return ends
}

func (a *arrivals) observe(end logEnd) {
	if last := len(a.ends) - 1; last >= 0 && a.ends[last].offset == end.offset {
		a.ends[last].asked = end.asked
		return
	}
	a.ends = append(a.ends, end)
}

// next returns the time of the input's next record, which is read now, and the outage during which it arrived.
func (a *arrivals) next(offset, timestamp, now int64) (int64, call.Outage) {
	for len(a.ends) > 0 && a.ends[0].offset <= offset {
		a.after = max(a.after, a.ends[0].asked)
		a.ends = a.ends[1:]
	}

	seen := now
	if len(a.ends) > 0 {
		seen = min(seen, a.ends[0].answered)
	}
	seen = max(seen, a.newest)

	if seen-a.after <= arrivalPrecision {
		a.newest = seen
		return seen, call.Outage{}
	}

	// Only the timestamps can spread the events over the outage, and order the events of different partitions.
	a.newest = max(a.newest, a.after)
	if timestamp <= seen {
		a.newest = max(a.newest, timestamp)
	}
	return a.newest, call.Outage{Start: a.after, End: seen}
}

// arrive replaces the time of an event, for which Spec.Timestamp has read the clock. It moves the input, and returns the input's time.
func (d *Dispatcher) arrive(t *call.Task, latest time.Time) int64 {
	input := int(t.Source.Input)
	in := &d.arrivals[input]
	in.newest = max(in.newest, d.clock.Time(input))

	var outage call.Outage
	t.EventTime, outage = in.next(t.Source.Offset, t.Event.Timestamp.UnixMilli(), min(t.EventTime, d.steadyNow()))
	if !d.Spec.KeepsDeadlines {
		return d.moveInput(t, format.Rekeyed{}, latest)
	}

	if !outage.Exists() {
		setOutage(t, outage)
		return d.moveInput(t, format.Rekeyed{}, latest)
	}

	// The input's time waits until all events of the outage are read, so that no timestamp fires a timer.
	d.clock.Observe(t.EventTime)
	d.clock.Raise(input, outage.Start)
	outage.Start = d.clock.Time(input) // the event must not overtake the input's earlier events
	setOutage(t, outage)
	return outage.Start
}

// setOutage replaces the outage in an event's headers. A redriven record can have the outage of its first arrival.
func setOutage(t *call.Task, outage call.Outage) {
	if call.OutageOf(t.Event) == outage {
		return
	}

	t.Event = new(*t.Event)
	t.Event.Headers = slices.DeleteFunc(slices.Clone(t.Event.Headers), func(h kgo.RecordHeader) bool { return h.Key == call.OutageHeader })
	if outage.Exists() {
		t.Event.Headers = append(t.Event.Headers, outage.Header())
	}
}
