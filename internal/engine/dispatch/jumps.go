package dispatch

import (
	"time"

	"github.com/kafkafence/persistence/internal/engine/watermark"
)

// This file applies call.Wait.DoubtsJumps.
//
// The doubt ends with the backlog. The wall clock had passed a jump when it was read, so the punctual events before its time are in
// the log. Once the input is processed up to the end that it had then, the jump counts, as it would have in live traffic.

// inputJumps is the state of one input. Times are Unix milliseconds.
type inputJumps struct {
	filter  watermark.JumpFilter
	highest int64      // of the events that were not from the future
	trusted int64      // the time of the last check that has passed
	events  int64      // how many the filter has seen
	check   *jumpCheck // nil unless one is in flight
}

// jumpCheck waits until an input is processed up to an end of its log.
type jumpCheck struct {
	topic           string
	highest, events int64 // those of the input before that end was looked up

	// isProcessed is the result of owned.Partition.NoteEnd, or nil after an error. Another goroutine sets it while
	// idleState.checking is true.
	isProcessed func() bool
}

// startJumps continues with the jumps that the previous owner has committed.
func (d *Dispatcher) startJumps(now time.Time) {
	for i := range d.sequencer.All {
		if d.Spec.Time.DoubtsJumps() {
			d.jumps = append(d.jumps, inputJumps{filter: watermark.NewJumpFilter(d.Spec.Time.Wait(), now), highest: d.Partition.Jump(i)})
		} else {
			d.Partition.SetJump(i, 0)
		}
	}
	d.declareJumps()
}

// declareJumps stores the jumps in later commits. It must precede the offer of new records.
func (d *Dispatcher) declareJumps() {
	for i := range d.jumps {
		d.Partition.SetJump(i, d.jumps[i].highest)
	}
}

// credibleTime returns the time up to which an event may move its input. It leaves one from the future to watermark.Clock.
func (d *Dispatcher) credibleTime(input int, eventTime int64, wall time.Time) int64 {
	if d.jumps == nil || watermark.IsFuture(eventTime, wall.UnixMilli()) {
		return eventTime
	}

	d.clock.Observe(eventTime)
	in := &d.jumps[input]
	in.highest = max(in.highest, eventTime)
	in.events++
	return in.filter.Next(max(d.clock.Time(input), in.trusted), eventTime, wall)
}

// beginJumpChecks returns a check for each input whose jump needs one.
func (d *Dispatcher) beginJumpChecks() (checks []*jumpCheck) {
	for i := range d.jumps {
		if in := &d.jumps[i]; in.check == nil && in.highest > d.clock.Time(i) {
			in.check = &jumpCheck{topic: d.sequencer.All[i].Topic, highest: in.highest, events: in.events}
			checks = append(checks, in.check)
		}
	}
	return checks
}

// finishJumpChecks trusts the jumps whose inputs are processed, and reports whether that has advanced one.
func (d *Dispatcher) finishJumpChecks() (advanced bool) {
	for i := range d.jumps {
		in := &d.jumps[i]
		check := in.check
		if check == nil || check.isProcessed == nil {
			in.check = nil
			continue
		}
		if !check.isProcessed() {
			continue
		}

		in.check = nil
		in.trusted = check.highest
		// An event that has arrived meanwhile may not have committed, and the time must not be announced ahead of it. The
		// next event or check then applies that time.
		if in.events == check.events {
			d.raiseProcessedInput(i, in.trusted)
			advanced = true
		}
	}
	return advanced
}
