package dispatch

import (
	"time"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/format"
)

// This file applies call.Spec.UntimedInputs.

// prepareUntimed is prepare for a record of such an input.
func (d *Dispatcher) prepareUntimed(t *call.Task, now time.Time) (isEvent bool) {
	input := int(t.Source.Input)
	if format.IsWatermarkRecord(t.Event) {
		// Only the end matters, and any other announcement would make the receiver search the link for earlier ones.
		w, err := link.WatermarkOf(t.Event)
		if err != nil || w.Time >= format.EndOfTime {
			t.Err = d.announce(input, t.Event, now)
		}
		return t.Err != nil
	}

	d.markUntimed(t)
	t.Rekeyed = link.IsEvent(t.Event)
	t.Key, t.Err = d.keyOf(t.Event)
	if d.clock.Time(input) >= format.EndOfTime {
		t.Err = call.ErrAfterEnd
	}
	return true
}

// markUntimed gives a task the earliest time that no announcement has passed.
func (d *Dispatcher) markUntimed(t *call.Task) {
	t.Untimed = true
	t.AnyOrder = d.Spec.Time.HasOnlyRows()
	t.EventTime = max(d.clock.Watermark(), call.NoTime)
	t.InputTime = t.EventTime
}

// ExpectedArrival returns when the newest record would have arrived without a backlog.
func (d *Dispatcher) ExpectedArrival() time.Time {
	if d.Spec.Time.HasOnlyRows() {
		return d.written
	}
	return time.UnixMilli(d.End.Newest.Load()).Add(d.Spec.LiveAge)
}
