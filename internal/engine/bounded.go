package engine

import (
	"context"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer/bounded"
)

// This file is where a flow meets a bounded run. Such a run takes these steps:
//
//  1. When the committed offset of an input reaches its end, the input's time becomes format.EndOfTime.
//  2. When that has happened to all inputs, ticks stop and all event-time timers are due.
//  3. When their effects have committed, the partition has finished.
//
// The driver then keeps serving queries and repeating its announcements until the whole group has finished.

// boundedState belongs to the driver's loop.
type boundedState struct {
	run          *bounded.Partition // nil without Spec.Bounded, and in a TestDriver
	allProcessed bool               // the committed offsets have reached the ends of all inputs
}

// interval returns how often to call advanceBounded, or 0.
func (b *boundedState) interval() time.Duration {
	if b.run == nil {
		return 0
	}
	return chain.EndInterval
}

// resumeBounded keeps a partition finished that an earlier owner has finished.
func (d *driver) resumeBounded() {
	if d.bounded.run == nil || !d.bounded.run.Finished() {
		return
	}

	d.bounded.allProcessed = true
	if d.f.spec.Time.Clock() == timing.WallClock {
		d.scheduler.Stop() // or the stored timers would fire; see endInputs
	}
}

// serveBounded starts the goroutine that writes the end of a bounded run to the flow's links.
func (d *driver) serveBounded(ctx context.Context) {
	if d.bounded.run == nil {
		return
	}

	d.goroutines.Go(func() {
		targets := d.f.spec.LinkTargets(d.p.Inputs())
		if err := chain.ServeBounded(ctx, d.bounded.run, d.p, targets); err != nil {
			d.fail(err)
		}
	})
}

// advanceBounded takes the next steps of a bounded run, and reports whether the partition has finished.
func (d *driver) advanceBounded(state *loopState) (finished bool) {
	run := d.bounded.run
	if run.Finished() || state.releaseErr != nil || state.repairsRows || d.backfill.isRunning() {
		return run.Finished()
	}

	// Step 1: end the inputs that are processed, while others are not.
	ends := d.drainInputs()
	if slices.Contains(ends, format.Unknown) {
		d.endInputs(ends)
		return false
	}

	// Step 2: stop the ticks, and end the last input.
	d.bounded.allProcessed = true
	if state.tickDue {
		return false // a tick that has begun must not see the end of time
	}
	if d.awaitsRecoveredTimers() {
		return false
	}
	d.endInputs(ends)

	// Step 3: wait until all effects have committed, and the entries of dropped collections are deleted.
	settled := false
	d.runner.Do(func() {
		d.scheduler.Flush()
		settled = d.scheduler.Status().IsSettled()
	})
	isCommitting := state.inFlight != nil
	if isCommitting || !settled || d.cleaner.Len() > 0 {
		return false
	}

	d.logRemainingTimers()
	run.Finish()
	return true
}

// drainInputs returns the end offset of each input whose committed offset has reached that end, and
// format.Unknown for each unfinished input. If an unfinished input has no more events to fetch, drainInputs
// makes all changes due, so that the input's offset can reach the end.
func (d *driver) drainInputs() (ends []int64) {
	ends = make([]int64, len(d.store.Inputs.All))
	for i := range ends {
		end, fetched, processed := d.bounded.run.Progress(i)
		if processed {
			ends[i] = end
			continue
		}

		ends[i] = format.Unknown
		if fetched {
			d.runner.Do(d.scheduler.Flush) // Spec.Persist may be waiting for more events
		}
	}
	return ends
}

// logRemainingTimers logs that a partition finishes with timers of the wall clock, if it has any.
func (d *driver) logRemainingTimers() {
	at := d.earliestUncollectedTimer()
	if at != timer.Never && d.f.spec.Time.Clock() == timing.WallClock {
		d.p.Logger().Info("wall-clock timers stay stored, and fire in a later run that is not Bounded",
			"not_before", time.UnixMilli(max(at, 0)))
	}
}

// endInputs ends the event time of each input whose item in ends is not format.Unknown. The wall clock has no end, so
// with that clock it stops all calls once every input has ended.
func (d *driver) endInputs(ends []int64) {
	if d.f.spec.Time.Clock().FollowsEvents() {
		d.dispatcher.EndInputs(ends)
	} else if !slices.Contains(ends, format.Unknown) {
		d.runner.Do(d.scheduler.Stop) // timers of the wall clock never run out
	}
}
