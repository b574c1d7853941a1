package dispatch

import (
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/arrival"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/format"
)

// This file finds the key and the times of a record. Throughout, latest is the latest time that it can be on the wall clock, against
// which timestamps are validated.

// buildTask fills an empty task with a record's key and times, moves the clock, and decides whether the event is late. It returns false for
// a watermark record, which needs no fold. An error ends the ownership; one that fails only this event is in t.Err.
func (d *Dispatcher) buildTask(t *call.Task, record *kgo.Record, now, latest time.Time) (isEvent bool, _ error) {
	t.Event = record
	t.Source = d.Inputs.SourceOf(record)
	t.Bytes = limits.SizeOf(record)

	t.Err = d.setKeyAndTimes(t, latest)
	isEvent = t.Err != nil || !format.IsWatermarkRecord(record) // a malformed watermark record goes the way of a bad event
	if t.Err != nil {
		if err := d.handleTaskError(t, latest); err != nil {
			return false, err
		}
	}

	if d.clock == nil { // the partition has one time, that of its newest event
		t.InputTime = max(d.streamTime, t.OrderTime)
	}
	if !isEvent || t.Untimed {
		return isEvent, nil
	}

	// The monitor comes first, because a delayed event then gets a later ordering time.
	d.Reporter.observe(t, now, latest)
	if d.Spec.Time.DetectsLateEvents() && t.Err == nil {
		d.markLateOrDelayed(t)
	}
	return true, nil
}

// handleTaskError handles a task whose key or time could not be determined. It retries a transient t.Err, and
// returns any remaining error that must end the ownership. An error that is the event's own fault stays in
// t.Err for Spec.Poison, and the result is nil.
func (d *Dispatcher) handleTaskError(t *call.Task, latest time.Time) error {
	if failure.IsTransient(t.Err) && d.Retry != nil {
		*t = d.retryKeyAndTimes(*t, latest)
	}

	switch {
	case t.Err == nil:
		return nil
	case failure.IsTransient(t.Err): // the retries have been given up, and the next owner must see the event again
		return d.Spec.AsError(failure.OfEvent(t.Event, t.Key, 1, t.Err))
	case failure.IsFatal(t.Err):
		return t.Err
	}
	return nil
}

// retryKeyAndTimes repeats setKeyAndTimes while user code fails with a transient error. It takes a copy, because a pointer in its closure would
// move every task to the heap.
func (d *Dispatcher) retryKeyAndTimes(t call.Task, latest time.Time) call.Task {
	calls := 1
	d.Retry(func() error {
		calls++
		t.Err = d.setKeyAndTimes(&t, latest)
		if t.Err == nil {
			return nil
		}
		return d.Spec.AsError(failure.OfEvent(t.Event, call.ReportedKey(t.Key, t.Event), calls, t.Err))
	})
	return t
}

// setKeyAndTimes sets the key and the times of a task, and moves the watermark clock. It returns why the record cannot be folded.
func (d *Dispatcher) setKeyAndTimes(t *call.Task, latest time.Time) (err error) {
	switch {
	case format.IsWatermarkRecord(t.Event):
		return d.announce(t, latest)
	case d.clock != nil && d.clock.IsUntimed(int(t.Source.Input)):
		return d.setRowKeyAndTimes(t)
	}

	// Spec.Forward computes the key of an event that it forwards. It comes last, because its record carries the times.
	rekey := d.Spec.RekeyOf(t.Event.Topic)
	if rekey == nil {
		t.Key, err = d.keyOf(t.Event)
	}

	// A flow that checks no times takes any timestamp. An event from a link has its time in a header instead.
	takesAnyTimestamp := !d.Spec.ChecksTimestamps() && !link.IsOrdered(t.Event)
	if takesAnyTimestamp {
		t.OrderTime = t.Event.Timestamp.UnixMilli()
		return err
	}
	if rekey == nil && len(t.Key) == 0 { // no fold will see it, so it must not move the time
		return err
	}

	times, err := d.Spec.TimesOf(t.Event, latest)
	t.OrderTime = times.EventTime
	t.FromLink = times.IsRekeyed
	t.Decoded = times.Decoded
	if err != nil && !d.Spec.IsJob { // a job adds its own advice
		err = call.WithPoisonAdvice(err, d.Spec.Poison)
	}
	if err != nil && rekey != nil {
		return d.rejectRekeyedEvent(t, rekey, err)
	}
	if err != nil || d.clock == nil { // without a watermark, buildTask sets the input's time
		return err
	}

	if d.Spec.HasArrivalTime {
		t.InputTime = d.assignArrivalTime(t, latest)
	} else {
		t.InputTime = d.advanceInputTime(t, times.Rekeyed, latest)
	}
	t.HasArrivalRange = d.Spec.KeepsDeadlines && arrival.RangeOf(t.Event).Exists()

	switch {
	case t.InputTime >= format.EndOfTime:
		return call.ErrAfterEnd
	case rekey != nil:
		t.Forwarded, t.Key, err = d.Spec.Forward(rekey, t)
		return err
	}
	return d.checkEvent(t)
}

// rejectRekeyedEvent handles an event of a rekeyed input whose time is invalid, and returns the event's error. It
// gives the event the internal state key under which it would have been forwarded, and whose source offset prevents
// duplicates.
//
// The dead letter must commit no later than that key's next event. Otherwise a later owner that accepts the time would
// find the key past the event, and would drop the event as a replay.
func (d *Dispatcher) rejectRekeyedEvent(t *call.Task, rekey *call.Rekey, timeErr error) error {
	if !d.Spec.Poison.DeadLetters(timeErr) {
		return timeErr
	}

	_, stateKey, keyErr := d.Spec.Forward(rekey, t)
	switch {
	case failure.SparesRecord(keyErr): // the event may have a state key, so its dead letter must not be standalone
		return keyErr
	case keyErr != nil: // no owner can forward the event, so a standalone dead letter is safe
		return timeErr
	}

	t.Key = stateKey
	t.HasInternalKey = true
	return timeErr
}

// advanceInputTime applies an event to the watermark clock, and returns the time of its input. linked has the times of an event from a link.
func (d *Dispatcher) advanceInputTime(t *call.Task, linked format.Rekeyed, latest time.Time) int64 {
	input := int(t.Source.Input)
	_, isEstimated := t.Decoded.(call.Estimated)

	switch {
	case isEstimated: // a guess must not close anything
		return d.clock.Time(input)
	case t.FromLink: // a link's time is what its senders announce, and an event can carry such an announcement
		d.receiver.AnnounceEvent(input, t.Event, latest.Add(d.Spec.MaxClockSkew))
		return d.clock.ObserveRekeyed(input, linked)
	case d.Spec.Time.IgnoresFuture():
		return d.clock.ObserveUnlessFuture(input, d.jumps.credibleTime(input, t.OrderTime, latest), latest.UnixMilli())
	}
	return d.clock.ObserveEvent(input, t.OrderTime)
}

// setRowKeyAndTimes sets the key and the clocks of a task for a table's row, which has no event time of its own. It
// returns why the row cannot be folded, or nil.
func (d *Dispatcher) setRowKeyAndTimes(t *call.Task) (err error) {
	d.markUntimed(t)
	t.FromLink = link.IsEvent(t.Event) // setKeyAndTimes learns this from the times, which a row does not have
	t.Key, err = d.keyOf(t.Event)

	// An untimed input has no lateness, but a bounded run still ends it.
	if d.clock.Time(int(t.Source.Input)) >= format.EndOfTime {
		return call.ErrAfterEnd
	}
	return err
}

// markUntimed gives a task the earliest time that no announcement has passed.
func (d *Dispatcher) markUntimed(t *call.Task) {
	t.Untimed = true
	t.AnyOrder = d.Spec.Time.HasOnlyRows()
	t.OrderTime = max(d.clock.Watermark(), call.NoTime)
	t.InputTime = t.OrderTime
}

// announce applies a watermark record. A time in the future counts only up to Spec.MaxClockSkew.
func (d *Dispatcher) announce(t *call.Task, latest time.Time) error {
	input := int(t.Source.Input)

	switch {
	case format.IsPurgeReceipt(t.Event):
		return nil
	case d.clock == nil: // the other clocks have no use for it
		w, err := format.WatermarkOf(t.Event)
		if err != nil {
			return err
		}

		d.Reporter.observeAnnouncement(t.Event, w)
		if w.Partitions > 1 && d.Spec.Time.Clock() == timing.StreamClock {
			d.Reporter.unorderedLink(t.Event.Topic)
		}
		return nil
	case d.clock.IsUntimed(input):
		// Only the end matters, and any other announcement would make the receiver search the link for earlier ones.
		if w, err := format.WatermarkOf(t.Event); err == nil && w.Time < format.EndOfTime {
			return nil
		}
	}
	return d.receiver.Announce(input, t.Event, latest.Add(d.Spec.MaxClockSkew))
}

// checkEvent passes an event to the step's own check, if it has one. An error of the check is fatal.
func (d *Dispatcher) checkEvent(t *call.Task) (err error) {
	if d.Spec.CheckEvent == nil {
		return nil
	}

	t.Decoded, err = d.Spec.CheckEvent(t.Event, t.OrderTime, t.Decoded, d.partitions)
	if err != nil {
		return failure.Fatal(err) // handleTaskError looks for a transient cause first
	}
	return nil
}

// markLateOrDelayed compares an event with its input's cutoff. An earlier event is late, unless the policy accepts it as delayed.
// A delayed event gets a later ordering time.
func (d *Dispatcher) markLateOrDelayed(t *call.Task) {
	// The cutoff follows the event's own input and not the watermark, so the result does not depend on the order of fetches.
	cutoff, clock, waited := d.Spec.Time.CutoffAt(&d.grace.Grace, t.InputTime)
	t.InputTime = clock
	t.Waited = waited

	// Even a punctual event must keep the wall clock from closing its time before it has committed.
	d.wallClockWait.observe(t.OrderTime)

	if t.OrderTime >= cutoff {
		return
	}
	if d.Spec.HasArrivalTime { // no such event is late, whatever an earlier setting has closed
		t.OrderTime = cutoff
		return
	}

	// The step may still take the event, as an open window does. Its time is closed, so it is folded at the earliest open one.
	orderTime, isAccepted := d.Spec.Time.OrderTimeOfDelayed(t.Event, t.OrderTime, cutoff)
	if !isAccepted {
		t.Late = true
		return
	}

	t.DelayedBy = orderTime - t.OrderTime
	t.OrderTime = orderTime
}

// ErrReservedKey fails an event whose key could collide with the records of collections.
var ErrReservedKey = fmt.Errorf("the key starts with %q, which is reserved in a service with collections", format.KeyPrefix)

// keyOf calls Spec.Key. A panic is returned as an error, which fails only this event. The key is empty after any error.
func (d *Dispatcher) keyOf(event *kgo.Record) (key []byte, err error) {
	err = usercode.Guard(func() error {
		key = d.Spec.Key(event)
		return nil
	})
	if d.ReservesKeys && format.HasKeyPrefix(key) {
		return nil, ErrReservedKey
	}
	return key, err
}
