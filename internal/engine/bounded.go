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

// boundedRun takes those steps for one partition. After the takeover, only the driver's loop changes it.
type boundedRun struct {
	d            *driver
	run          *bounded.Partition // nil without Spec.Bounded, and in a TestDriver
	allProcessed bool               // the committed offsets have reached the ends of all inputs
}

// interval returns how often to call advance, or 0.
func (b *boundedRun) interval() time.Duration {
	if b.run == nil {
		return 0
	}
	return chain.EndInterval
}

// resume keeps a partition finished that an earlier owner has finished.
func (b *boundedRun) resume() {
	if b.run == nil || !b.run.Finished() {
		return
	}

	b.allProcessed = true
	if b.d.f.spec.Time.Clock() == timing.WallClock {
		b.d.scheduler.Stop() // or the stored timers would fire; see endInputs
	}
}

// serve starts the goroutine that writes the end of a bounded run to the flow's links.
func (b *boundedRun) serve(ctx context.Context) {
	d := b.d
	if b.run == nil {
		return
	}

	d.goroutines.Go(func() {
		targets := d.f.spec.LinkTargets(d.p.Inputs())
		if err := chain.ServeBounded(ctx, b.run, d.p, targets); err != nil {
			d.fail(err)
		}
	})
}

// advance takes the next steps of a bounded run, and reports whether the partition has finished.
func (b *boundedRun) advance(state *loopState) (finished bool) {
	d := b.d
	run := b.run
	if run.Finished() || state.releaseErr != nil || state.repairsRows || d.backfill.isRunning() {
		return run.Finished()
	}

	// Step 1: end the inputs that are processed, while others are not.
	ends := b.drainInputs()
	if slices.Contains(ends, format.Unknown) {
		b.endInputs(ends)
		return false
	}

	// Step 2: stop the ticks, and end the last input.
	b.allProcessed = true
	if state.tickDue {
		return false // a tick that has begun must not see the end of time
	}
	if d.timerHold.awaitsRecoveredTimers() {
		return false
	}
	b.endInputs(ends)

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

	b.logRemainingTimers()
	run.Finish()
	return true
}

// drainInputs returns the end offset of each input whose committed offset has reached that end, and
// format.Unknown for each unfinished input. If an unfinished input has no more events to fetch, drainInputs
// makes all changes due, so that the input's offset can reach the end.
func (b *boundedRun) drainInputs() (ends []int64) {
	ends = make([]int64, len(b.d.store.Inputs.All))
	for i := range ends {
		end, fetched, processed := b.run.Progress(i)
		if processed {
			ends[i] = end
			continue
		}

		ends[i] = format.Unknown
		if fetched {
			b.d.runner.Do(b.d.scheduler.Flush) // Spec.Persist may be waiting for more events
		}
	}
	return ends
}

// logRemainingTimers logs that a partition finishes with timers of the wall clock, if it has any.
func (b *boundedRun) logRemainingTimers() {
	at := b.d.earliestUncollectedTimer()
	if at != timer.Never && b.d.f.spec.Time.Clock() == timing.WallClock {
		b.d.p.Logger().Info("wall-clock timers stay stored, and fire in a later run that is not Bounded",
			"not_before", time.UnixMilli(max(at, 0)))
	}
}

// endInputs ends the event time of each input whose item in ends is not format.Unknown. The wall clock has no end, so
// with that clock it stops all calls once every input has ended.
func (b *boundedRun) endInputs(ends []int64) {
	if b.d.f.spec.Time.HasWatermark() {
		b.d.dispatcher.EndInputs(ends)
	} else if !slices.Contains(ends, format.Unknown) {
		b.d.runner.Do(b.d.scheduler.Stop) // timers of the wall clock never run out
	}
}
