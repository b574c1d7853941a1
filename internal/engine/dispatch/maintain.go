package dispatch

import (
	"context"
	"slices"
	"time"

	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
)

// This file advances event time without a new record: by the periodic checks, and at the end of a bounded run.

// WatermarkInterval is how often Dispatcher.MaintainWatermark must be called under WatermarkClock.
const WatermarkInterval = 500 * time.Millisecond

// TimeCheck carries one check of whether event time may advance without a new record. That is safe only for inputs that are
// processed up to the ends of their logs, and looking those up blocks. So the check has three steps: Dispatcher.MaintainWatermark
// chooses the candidates, Dispatcher.RunTimeCheck asks the brokers on another goroutine, and Dispatcher.FinishTimeCheck applies
// the result.
type TimeCheck struct {
	quiet quietInputs
	// awaitedIdleTime is the time that a quiet input would have reached if its events had been committed, or 0.
	awaitedIdleTime int64

	// These also depend on the ends of the logs, so they share the check. Each may be nil.
	wallClockClose *pendingClose
	overdue        *pendingClose // of an expiry
	jumps          []*jumpCheck
	arrival        *arrivalCheck

	needsOthers bool            // the expiry of a quiet partition asks for those of the other partitions
	others      []format.Expiry // the answer
}

// MaintainWatermark does the periodic work on event time. It updates Health, logs problems, and applies the
// advances for which the inputs have been processed far enough. If a further check needs the brokers, such as
// whether an input is idle, it returns true. The caller must then pass check to Dispatcher.RunTimeCheck, and
// that result to Dispatcher.FinishTimeCheck.
func (d *Dispatcher) MaintainWatermark() (check TimeCheck, ok bool) {
	if d.Spec.Time.HasOnlyRows() { // its clock never advances
		return check, false
	}

	now := d.Machine.Now()
	d.Reporter.checkEventTime(now)
	d.Expire()
	if d.isChecking { // another goroutine is still writing to the previous check
		return check, false
	}
	if d.isFrozen { // events still need their arrival times
		check.arrival = d.beginArrivalCheck()
		d.isChecking = check.arrival != nil
		return check, d.isChecking
	}
	check.quiet = d.idle.findQuietIfDue(now)

	// An earlier check has looked up the ends of the logs, and the inputs may have reached them since.
	closed := d.wallClockWait.finish()
	jumped := d.jumps.finishChecks()
	if closed || jumped {
		d.offerWithClock(nil)
	}

	check.wallClockClose = d.wallClockWait.begin(now)
	check.overdue = d.expiry.checkOverdue(&d.Config, now)
	check.needsOthers = d.expiry.needsOthers(&d.Config, now)
	check.jumps = d.jumps.beginChecks(d.Machine.Wall(now))
	check.arrival = d.beginArrivalCheck()

	hasInputs := len(check.quiet.inputs)+len(check.jumps) > 0
	concernsExpiry := check.overdue != nil || check.needsOthers
	d.isChecking = hasInputs || concernsExpiry || check.wallClockClose != nil || check.arrival != nil
	return check, d.isChecking
}

// IdleCheck returns a check with the inputs that have delivered nothing for Spec.IdleTimeout, which must be set. It is for a caller that knows
// that all inputs are processed, and so needs no RunTimeCheck.
func (d *Dispatcher) IdleCheck(now time.Time) TimeCheck {
	return TimeCheck{quiet: d.idle.findQuiet(now)}
}

// RunTimeCheck makes the broker requests for a check from MaintainWatermark. Of the quiet inputs, it keeps
// only those that are confirmed to be fully processed. Silence alone proves nothing: a slow network or an
// outage looks the same. It removes links too, whose senders decide on idleness. It also looks up the log ends
// that the check's other fields need.
//
// It blocks, and may run concurrently with the other methods.
func (d *Dispatcher) RunTimeCheck(ctx context.Context, check TimeCheck) TimeCheck {
	check.quiet.inputs = slices.DeleteFunc(check.quiet.inputs, func(i int) bool {
		processed, err := partitionapi.IsProcessed(ctx, d.Partition, d.Inputs.All[i].Topic) // after an error, the next check asks again
		if err == nil && !processed {
			check.awaitedIdleTime = check.quiet.time
		}
		return !processed || d.receiver.MayBeLink(ctx, i)
	})

	for _, jump := range check.jumps {
		jump.isProcessed, _ = d.Partition.NoteEnd(ctx, jump.topic) // after an error, the next check asks again
	}
	if check.arrival != nil {
		d.runArrivalCheck(ctx, check.arrival)
	}
	if check.wallClockClose != nil {
		check.wallClockClose.lookUpLogEnds(ctx, d.Partition)
	}
	if check.overdue != nil {
		d.expiry.lookUpEndsAfterSenders(ctx, check.overdue)
	}
	if check.needsOthers {
		check.others, _ = d.Spec.CommittedExpiries(ctx) // after an error, a later check asks again
	}
	return check
}

// FinishTimeCheck applies the result of RunTimeCheck, and allows the next check to begin. It advances the time of
// the inputs that are still idle, ends the waits whose inputs are processed, and passes the new clock to the scheduler.
//
// An input is idle only once its events have committed. If a timer or a later step waits for that, the caller must write the changes
// that Spec.Persist has delayed, once all events are folded.
func (d *Dispatcher) FinishTimeCheck(check TimeCheck) (needsFlush bool) {
	d.isChecking = false
	if check.arrival != nil {
		d.finishArrivalCheck(check.arrival)
	}

	allRaised := check.quiet.raise(d.clock) == len(d.Inputs.All)
	if allRaised {
		d.isIdle.Store(true)
	}
	if d.wallClockWait != nil && allRaised { // the timeout has been the wait
		d.grace.closeUpTo(check.quiet.time)
	}

	d.expiry.borrow(check.others)
	d.jumps.finishChecks()
	d.wallClockWait.finish()
	d.offerWithClock(nil)

	if check.awaitedIdleTime == 0 {
		return false
	}
	_, nextTimer := d.Progress()
	return d.Spec.HasTimedLinks() || nextTimer <= d.Spec.Time.TimerClock(check.awaitedIdleTime)
}

// EndWait does at once what the wall clock would do if no further record came. All dispatched events must be committed.
func (d *Dispatcher) EndWait() {
	if d.wallClockWait != nil {
		d.grace.closeUpTo(d.clock.Watermark())
		d.offerWithClock(nil)
	}
}

// Expire makes the timers due that have waited for a commit under timing.Expiring.
func (d *Dispatcher) Expire() {
	if d.expiry != nil {
		d.offerWithClock(nil)
	}
}

func (d *Dispatcher) WatermarkHasEnded() bool {
	return d.clock != nil && d.clock.Watermark() >= format.EndOfTime
}

// EndInputs ends the event time of the inputs that are processed. ends has the end offset of each such input, and
// format.Unknown for the others. It requires WatermarkClock.
func (d *Dispatcher) EndInputs(ends []int64) {
	for i, end := range ends {
		if end == format.Unknown {
			continue
		}
		chain.SetEndOfTime(d.Partition, d.Inputs.All[i].Topic, end)
		d.clock.Raise(i, format.EndOfTime)
	}
	d.offerWithClock(nil)
}
