package dispatch

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/arrival"
	"github.com/kafkafence/persistence/internal/format"
)

// This file connects package arrival to a partition with call.Spec.HasArrivalTime. Times are Unix milliseconds.

// arrivals is the dispatcher's state for that setting. It has no inputs without the setting.
type arrivals struct {
	inputs []arrival.Input

	// postponed is the rest of a poll, from a record that arrived during an outage. Dispatcher.OfferBuffered takes it once the outage is scanned.
	postponed  []*kgo.Record
	awaitsScan bool
	scanning   *arrival.Scan // the scan that has begun, or nil; a running check owns it
}

// arrivalCheck is the part of TimeCheck that observes the logs, and scans an outage.
type arrivalCheck struct {
	ends map[int]arrival.LogEnd // by input

	input     int
	scan      *arrival.Scan // nil if there is nothing to scan
	isScanned bool          // the scan has finished
}

// resumeArrivals continues each input's arrival clock from the commit metadata, so that a redelivered record
// does not get an earlier time than the previous owner gave it. A key can have events of several inputs, so the
// highest time that any input has used applies to all inputs.
func (d *Dispatcher) resumeArrivals() {
	metadata := d.Partition.Metadata()
	_, used := metadata.Grace()
	for i := range d.Inputs.All {
		used = max(used, metadata.Jump(i))
	}

	for i := range d.Inputs.All {
		// An input has no time until its first record has committed, but an earlier owner may still have observed the log.
		quietSince := min(metadata.QuietSince(i), d.earliestWallMillis(d.Machine.Now()))
		observed := cmp.Or(d.clock.Time(i), quietSince)
		d.arrivals.inputs = append(d.arrivals.inputs, arrival.Resume(observed, arrival.Used{Time: used, Delay: metadata.ArrivalDelay(i)}))
	}
}

// saveArrivalsToMetadata stores the newest times in later commits. It must precede the offer of new records.
func (d *Dispatcher) saveArrivalsToMetadata() {
	for i := range d.arrivals.inputs {
		if used := d.arrivals.inputs[i].Used(); used.Time < format.EndOfTime { // the end of one input must not end the others
			d.Partition.Metadata().SetArrival(i, used.Time, used.Delay)
		}
	}
}

// earliestWallMillis returns the earliest wall-clock time that now can be. An arrival time in the future could never be
// taken back, so a forward step of the wall clock counts only once it has lasted.
func (d *Dispatcher) earliestWallMillis(now time.Time) int64 {
	earliest, _ := d.Machine.Bounds(now)
	return earliest.UnixMilli()
}

// needsScan reports whether a record must wait for the scan of its outage.
func (d *Dispatcher) needsScan(record *kgo.Record, now time.Time) bool {
	if !d.Spec.HasArrivalTime || d.Machine.Simulated != nil { // a test driver sees each record as it is sent
		return false
	}
	return d.arrivals.inputs[d.Inputs.Index(record.Topic)].NeedsScan(record.Offset, d.earliestWallMillis(now))
}

// AwaitsScan reports whether polling must pause until a result of MaintainWatermark has scanned an outage.
func (d *Dispatcher) AwaitsScan() bool { return d.arrivals.awaitsScan }

// beginArrivalCheck prepares the work for runArrivalCheck, or returns nil without Spec.HasArrivalTime. If
// polled records are waiting because they arrived during an outage (while the job could not observe the log),
// the work includes a scan of that outage's timestamps.
func (d *Dispatcher) beginArrivalCheck() *arrivalCheck {
	if !d.Spec.HasArrivalTime {
		return nil
	}

	check := &arrivalCheck{ends: make(map[int]arrival.LogEnd)}
	if d.arrivals.awaitsScan {
		first := d.arrivals.postponed[0]
		check.input = d.Inputs.Index(first.Topic)
		if d.arrivals.scanning == nil {
			d.arrivals.scanning = d.arrivals.inputs[check.input].BeginScan(first.Offset)
		}
		check.scan = d.arrivals.scanning
	}
	return check
}

// runArrivalCheck looks up the end of each input's log, and notes the time before and after each request, which
// bounds when records arrived. It then reads the timestamps for check.scan, if there is one. The results stay
// in check for finishArrivalCheck, and the next check continues a scan that has failed. Starting over might
// never end if fetches fail again and again.
//
// It blocks, and may run concurrently with the other methods.
func (d *Dispatcher) runArrivalCheck(ctx context.Context, check *arrivalCheck) {
	for i, in := range d.Inputs.All {
		asked := d.earliestWallMillis(d.Machine.Now())
		offset, err := d.Partition.InputEnd(ctx, in.Topic, false)
		if err == nil {
			check.ends[i] = arrival.LogEnd{Offset: offset, Asked: asked, Answered: d.earliestWallMillis(d.Machine.Now())}
		}
	}
	if check.scan == nil {
		return
	}

	topic := d.Inputs.All[check.input].Topic
	var err error
	check.isScanned, err = d.scan(ctx, topic, check.scan)
	if err != nil && ctx.Err() == nil {
		d.Partition.Logger().WarnContext(repeats.Limited, "reading the timestamps of the backlog failed; retrying", "input", topic, "error", err)
	}
}

// scan adds the remaining records to a scan. The scan stays unfinished while an open transaction hides a part of the backlog.
func (d *Dispatcher) scan(ctx context.Context, topic string, scan *arrival.Scan) (isFinished bool, err error) {
	stable, err := d.Partition.InputEnd(ctx, topic, true)
	if err != nil {
		return false, err
	}

	err = d.Partition.ReadFrom(ctx, topic, scan.From, func(record *kgo.Record) bool { return scan.Add(arrivalRecord(record)) })
	if err != nil {
		return false, err
	}
	return scan.Finish(stable), nil
}

// finishArrivalCheck passes the log ends that runArrivalCheck has found to the inputs' arrival clocks. If the
// check has scanned an outage, the records that waited for the scan can now be dispatched, and wrong timestamps
// are reported.
func (d *Dispatcher) finishArrivalCheck(check *arrivalCheck) {
	for input, end := range check.ends {
		d.arrivals.inputs[input].Observe(end)
	}
	if !check.isScanned {
		return
	}

	d.arrivals.inputs[check.input].EndScan(check.scan)
	d.arrivals.scanning = nil
	d.arrivals.awaitsScan = false
	for _, outage := range check.scan.Outages {
		d.Reporter.wrongTimestamps(d.Inputs.All[check.input].Topic, outage)
	}
}

func arrivalRecord(record *kgo.Record) arrival.Record {
	return arrival.Record{Offset: record.Offset, Timestamp: record.Timestamp.UnixMilli(), Key: record.Key}
}

// assignArrivalTime replaces an event's time, for which Spec.Timestamp has only read the clock, by the time at which the
// record reached its log. It advances the input's time, and returns that time. If the arrival is uncertain and
// timers are deadlines, the event gets a header with the possible range, and the input advances only to the
// start of that range.
func (d *Dispatcher) assignArrivalTime(t *call.Task, latest time.Time) int64 {
	input := int(t.Source.Input)

	// The job saw the record when it was polled. The user's functions may have taken long for the poll's earlier records.
	now := min(t.OrderTime, latest.UnixMilli(), d.earliestWallMillis(d.Machine.Now()))
	times := d.arrivals.inputs[input].Next(arrivalRecord(t.Event), d.clock.Time(input), now)
	t.OrderTime = times.Estimate

	if times.IsKnown() || !d.Spec.KeepsDeadlines {
		setArrivalRange(t, arrival.Range{})
		return d.advanceInputTime(t, format.Rekeyed{}, latest)
	}

	// The estimate may come from a fast clock, so it must not fire a timer.
	setArrivalRange(t, arrival.Range{Earliest: times.Earliest, Latest: times.Latest})
	d.clock.RaiseNewestEvent(times.Estimate)
	if d.isFrozen {
		return d.clock.Time(input)
	}
	d.clock.Raise(input, times.Earliest)
	return times.Earliest
}

// setArrivalRange replaces the range in an event's headers. A redriven record can have the range of its first arrival.
func setArrivalRange(t *call.Task, arrived arrival.Range) {
	if arrival.RangeOf(t.Event) == arrived {
		return
	}

	t.Event = new(*t.Event)
	t.Event.Headers = slices.DeleteFunc(slices.Clone(t.Event.Headers), func(h kgo.RecordHeader) bool { return h.Key == arrival.RangeHeader })
	if arrived.Exists() {
		t.Event.Headers = append(t.Event.Headers, arrived.Header())
	}
}
