package dispatch

import (
	"context"
	"time"
)

// This file applies call.Wait. An input's time stays that of its newest event, and d.grace derives the closed time from it. Both
// are in each commit, so the next owner neither reopens a time nor forgets to close one.

// timerClock returns the time up to which timers and waiting events are due.
func (d *Dispatcher) timerClock() int64 {
	if d.Spec.Time.DelaysCalls() {
		return d.Spec.Time.TimerClock(d.grace.ClosedTime(d.streamTime))
	}
	return d.Spec.Time.TimerClock(d.streamTime)
}

// waitEnd is a time that the watermark reached a whole wait ago. It closes once the inputs are processed up to the ends that
// their logs had after that wait.
type waitEnd struct {
	time   int64
	inputs []string // those that could have an earlier event

	// isProcessed has a result of owned.Partition.NoteEnd for each of the inputs, or fewer after an error. Another goroutine
	// sets it while idleState.checking is true.
	isProcessed []func() bool
}

// isNoted reports whether the ends of all inputs are known.
func (end *waitEnd) isNoted() bool { return len(end.isProcessed) == len(end.inputs) }

// isReached reports whether the inputs are processed up to the noted ends.
func (end *waitEnd) isReached() bool {
	for _, isProcessed := range end.isProcessed {
		if !isProcessed() {
			return false
		}
	}
	return true
}

// minWaitGain is the number of milliseconds for which it pays to ask the brokers while the events still advance the time.
const minWaitGain = 1000

// beginWaitEnd returns nil unless the wall clock can close a time that the events have not closed.
func (d *Dispatcher) beginWaitEnd(now time.Time) *waitEnd {
	if !d.Spec.Time.EndsOnWallClock() {
		return nil
	}
	current := d.clock.Watermark()
	d.reached.Add(now, current)
	reached := d.reached.Before(now.Add(-d.Spec.Time.Wait()))

	gain := reached - d.grace.ClosedTime(current)
	eventsKeepUp := reached < current && gain < minWaitGain
	if d.waitEnd != nil || gain <= 0 || eventsKeepUp {
		return nil
	}

	d.waitEnd = &waitEnd{time: reached}
	for _, in := range d.sequencer.All {
		if committed := d.Partition.StreamTime(in.Topic); d.grace.Cutoff(committed.UnixMilli()) < reached {
			d.waitEnd.inputs = append(d.waitEnd.inputs, in.Topic)
		}
	}
	return d.waitEnd
}

// noteLogEnds asks the brokers where the inputs of a waitEnd end. It may run concurrently with Dispatch.
func (d *Dispatcher) noteLogEnds(ctx context.Context, end *waitEnd) {
	for _, topic := range end.inputs {
		isProcessed, err := d.Partition.NoteEnd(ctx, topic)
		if err != nil {
			return // the wait goes on, and the next check asks again
		}
		end.isProcessed = append(end.isProcessed, isProcessed)
	}
}

// finishWaitEnd closes the time of d.waitEnd if its inputs are processed.
func (d *Dispatcher) finishWaitEnd() (closed bool) {
	end := d.waitEnd
	if end == nil || !end.isNoted() {
		d.waitEnd = nil
		return false
	}
	if !end.isReached() {
		return false
	}

	d.waitEnd = nil
	d.closeUpTo(end.time)
	return true
}

// closeUpTo ends the wait for the events before a time. That is declared before any timer can fire by it.
func (d *Dispatcher) closeUpTo(at int64) {
	d.grace = d.grace.ClosedUpTo(at)
	d.Partition.SetGrace(d.grace)
}

// EndWait does at once what the wall clock would do if no further record came. All dispatched events must be committed.
func (d *Dispatcher) EndWait() {
	if d.Spec.Time.EndsOnWallClock() {
		d.closeUpTo(d.clock.Watermark())
		d.publish(nil)
	}
}
