package engine

import (
	"slices"
	"time"

	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/bounded"
	"github.com/kafkafence/persistence/internal/format"
)

// This file has the driver's part of the end of time, and of a bounded run. Such a run takes these steps:
//
//  1. When the committed offset of an input reaches its end, the input's time becomes format.EndOfTime.
//  2. When that has happened to all inputs, ticks stop and all event-time timers are due.
//  3. When their effects have committed, the partition has finished.
//
// The driver then keeps serving queries and repeating its announcements until the whole group has finished.

// endState belongs to the driver's loop, except for time.
type endState struct {
	time       endOfTime
	run        *bounded.Partition // nil without Spec.Bounded, and in a TestDriver
	inputs     []bool             // whether each input's time is known to have ended
	stopsTicks bool
}

// startEnd prepares for the end, after startClock. The workers must not run yet.
func (d *driver) startEnd() {
	e := &d.end
	e.inputs = make([]bool, len(d.sequencer.inputs))
	if e.run != nil {
		e.time.newest.Store(e.run.Newest())
		if e.run.Finished() {
			e.stopsTicks = true
			d.draining.Store(d.f.spec.Clock == WallClock) // see endInputs
		}
	}
	if d.dispatcher.clock != nil {
		next := d.dispatcher.onWatermark
		d.dispatcher.onWatermark = func(watermark int64) { d.observeInputTimes(); next(watermark) }
		d.observeInputTimes()
	}
}

// observeInputTimes notes which inputs have ended under WatermarkClock, before any timer fires by their times.
func (d *driver) observeInputTimes() {
	e, clock := &d.end, d.dispatcher.clock
	d.raiseNewest(clock.Highest())
	for i, in := range d.sequencer.inputs {
		if at := clock.Time(i); at < format.EndOfTime {
			d.raiseNewest(at)
		} else if !e.inputs[i] {
			if e.inputs[i] = true; !d.f.spec.Bounded {
				warnOfEndedInput(d.p.Logger(), in.Topic)
			}
		}
	}
	if clock.Watermark() >= format.EndOfTime {
		e.stopsTicks = true
		e.time.reached.Store(true)
	}
}

func (d *driver) raiseNewest(eventTime int64) {
	if e := &d.end; eventTime > e.time.newest.Load() && eventTime < format.EndOfTime {
		if e.time.newest.Store(eventTime); e.run != nil {
			e.run.RaiseNewest(eventTime)
		}
	}
}

// advanceBounded takes the next steps of a bounded run, and reports whether the partition has finished.
func (d *driver) advanceBounded(state *loopState) (finished bool) {
	run := d.end.run
	if run.Finished() || state.releaseErr != nil {
		return run.Finished()
	}
	ends, allProcessed := make([]int64, len(d.sequencer.inputs)), true
	for i := range ends {
		end, fetched, processed := run.Progress(i)
		if ends[i] = end; !processed {
			ends[i], allProcessed = format.Unknown, false
		}
		if fetched && !processed {
			d.flushAllChanges() // Spec.Persist may be waiting for more events
		}
	}
	if d.end.stopsTicks = d.end.stopsTicks || allProcessed; allProcessed && state.pause != nil {
		return false // a tick that has begun must not see the end of time
	}
	if d.endInputs(ends); !allProcessed {
		return false
	}
	d.flushAllChanges()
	if state.commit != nil || !d.isSettled() {
		return false
	}
	if at := d.workers.earliestUncollectedTimer(); at != timer.Never && d.f.spec.Clock == WallClock {
		d.p.Logger().Info("timers of the wall clock stay stored, and fire in a later run that is not Bounded", "not_before", time.UnixMilli(max(at, 0)))
	}
	run.Finish()
	return true
}

// endInputs ends the time of the inputs that are processed. ends has the end offset of each such input, and
// format.Unknown for the others. The time is declared before any timer can fire, as in advanceIdle.
func (d *driver) endInputs(ends []int64) {
	e, all := &d.end, !slices.Contains(ends, format.Unknown)
	switch d.f.spec.Clock {
	case WallClock:
		if all {
			d.draining.Store(true) // stops the workers, whose timers never run out
		}
		return
	case StreamClock:
		if d.raiseNewest(d.dispatcher.streamTime); !all {
			return // any input's time is that of the partition
		}
		e.time.reached.Store(true)
		d.dispatcher.streamTime = max(d.dispatcher.streamTime, format.EndOfTime)
	}
	for i, end := range ends {
		if end == format.Unknown {
			continue
		}
		if declareEnd(d.p, d.sequencer.inputs[i].Topic, end); d.dispatcher.clock != nil {
			d.dispatcher.clock.Raise(i, format.EndOfTime)
		}
	}
	d.dispatcher.dispatch(nil)
}

// isSettled reports whether nothing is left to fire or to commit, given that all inputs have ended and no transaction
// is in flight. The timers are read first, because firing the last one leaves a change.
func (d *driver) isSettled() bool {
	if d.f.spec.Clock.followsEvents() && d.workers.earliestUncollectedTimer() <= format.EndOfTime {
		return false
	}
	return d.workers.idle() && !slices.ContainsFunc(d.workers, (*worker).hasDetachedCalls) && !d.workers.hasChanges() && d.cleaner.Len() == 0
}
