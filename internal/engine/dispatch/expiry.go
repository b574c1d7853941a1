package dispatch

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/watermark"
	"github.com/kafkafence/persistence/internal/format"
)

// This file applies call.Expiry. watermark.Expiry makes the decisions.

type expiry struct {
	*watermark.Expiry
	committed atomic.Int64 // the last position that has committed
	overdue   *waitEnd     // nil unless a time waits only for the inputs to be processed
}

// startExpiry must follow startGrace.
func (d *Dispatcher) startExpiry() {
	if period := d.Spec.Time.Expiry(); period > 0 {
		d.expiry = &expiry{Expiry: watermark.NewExpiry(d.grace.Expiry, period)}
		d.expiry.committed.Store(-1)
	}
}

// applyExpiry replaces the clocks of a task that is otherwise complete.
func (d *Dispatcher) applyExpiry(t *call.Task, wall time.Time) {
	if d.expiry == nil {
		return
	}
	d.advanceExpiry(t.OwnTime(), wall.UnixMilli())
	t.InputTime = d.expiry.Cutoff()
	t.Waited = d.expiry.Lag()
	t.StreamTime = d.grace.Expiry.Closed
}

// advanceExpiry takes a time that some input has reached, and follows the watermark.
func (d *Dispatcher) advanceExpiry(reached, wall int64) {
	d.expiry.Observe(reached, wall)
	d.expiry.Advance(d.clock.CredibleWatermark(wall))
}

// declareExpiry returns the time up to which timers are due, and stores it in all later commits.
func (d *Dispatcher) declareExpiry() int64 {
	wall, _ := d.Machine.Bounds(d.Machine.Now())
	d.advanceExpiry(d.clock.Furthest(), wall.UnixMilli())
	d.expiry.Close(d.last.Offset, d.expiry.committed.Load())
	d.grace.Expiry = d.expiry.Stored()
	d.Partition.SetGrace(d.grace)

	if d.WatermarkHasEnded() {
		return format.EndOfTime
	}
	return d.grace.Expiry.Closed
}

// Expire makes the timers due that have waited for a commit under call.Expiry.
func (d *Dispatcher) Expire() {
	if d.expiry != nil {
		d.publish(nil)
	}
}

// checkOverdue advances to an overdue time once the inputs are processed. It returns one for which their ends must be noted, or nil.
func (d *Dispatcher) checkOverdue(now time.Time) *waitEnd {
	e := d.expiry
	if e == nil {
		return nil
	}
	if end := e.overdue; end != nil && end.isNoted() {
		if !end.isReached() {
			return nil
		}
		e.Advance(end.time)
	}
	e.overdue = nil

	wall, _ := d.Machine.Bounds(now)
	if overdue := e.Overdue(wall.UnixMilli()); overdue > 0 {
		e.overdue = &waitEnd{time: overdue}
		for _, in := range d.sequencer.All {
			e.overdue.inputs = append(e.overdue.inputs, in.Topic)
		}
	}
	return e.overdue
}

// noteEndsAfterSenders is noteLogEnds once the senders have caught up. A link's end alone proves nothing, because a sender that is down
// or in a backlog looks like a quiet one.
func (d *Dispatcher) noteEndsAfterSenders(ctx context.Context, end *waitEnd) {
	if await := d.Spec.AwaitSenders; await != nil {
		if err := await(ctx); err != nil {
			return // the state stays, and the next check asks again
		}
	}
	d.noteLogEnds(ctx, end)
}
