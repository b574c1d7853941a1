package dispatch

import (
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/owned"
	"github.com/kafkafence/persistence/internal/engine/timing"
	"github.com/kafkafence/persistence/internal/engine/watermark"
	"github.com/kafkafence/persistence/internal/engine/wording"
	"github.com/kafkafence/persistence/internal/format"
)

// This file starts the clock, and advances idle inputs.

// idleState spaces the checks for idle inputs, and keeps them from overlapping.
type idleState struct {
	checked  time.Time
	checking bool
}

// IdleInputs carries one check of whether event time may advance without a new record. That is safe only for inputs that are
// processed up to the ends of their logs, and looking those up blocks. So the check has three steps: Dispatcher.MaintainWatermark
// chooses the candidates, Dispatcher.KeepProcessed asks the brokers on another goroutine, and Dispatcher.AdvanceIdle applies
// the result.
type IdleInputs struct {
	inputs []int     // those that have been quiet for Spec.IdleTimeout
	since  time.Time // when that timeout began
	time   int64     // the earliest wall-clock time that since can be, in Unix milliseconds

	// The end of a wait and a jump in event time also depend on the ends of the logs, so they share the check.
	waitEnd *waitEnd // may be nil
	overdue *waitEnd // the same for call.Expiry
	jumps   []*jumpCheck
}

// startClock sets the clock to the committed times.
func (d *Dispatcher) startClock() {
	spec := d.Spec
	// Rows have no time to compare, so a flow with any merges its links in the order of writing, which starves none.
	hasTimes := spec.ChecksTimestamps() || spec.Time.Clock() == timing.StreamClock
	if hasTimes && len(spec.UntimedInputs) == 0 {
		d.Partition.MergeBy(spec.MergeTime)
	}
	if !spec.Time.Clock().FollowsEvents() {
		return
	}
	var inputs []watermark.Input
	highest := int64(0)
	for _, in := range d.sequencer.All {
		committed := max(d.Partition.StreamTime(in.Topic).UnixMilli(), 0)
		inputs = append(inputs, watermark.Input{
			Topic: in.Topic, Time: committed, Rekeyed: slices.Contains(spec.AllLinkInputs(), in.Topic), Untimed: spec.IsUntimed(in.Topic),
		})
		highest = max(highest, committed)
	}
	if at := time.UnixMilli(highest); time.Until(at) > time.Hour && highest != format.EndOfTime {
		d.Partition.Logger().Warn("the committed stream time is in the future, so current events look late; check the producers' clocks, and "+
			spec.Wording.Say("see docs/operate/operations.md for how to reset it", "then "+wording.ResetAdvice), "stream_time", at)
	}
	if spec.Time.Clock() == timing.StreamClock {
		d.streamTime = highest
		return
	}
	now := d.Machine.Now()
	d.clock = watermark.New(inputs, now)
	d.receiver = chain.NewReceiver(d.clock, d.Partition, d.sequencer.All)
	d.startJumps(now)
	d.resumeIdleTimeouts(now)
	d.declareQuietTimes(now)
}

// resumeIdleTimeouts continues the timeouts of the previous owner. Any record that it has not committed starts its input's
// timeout again, and KeepProcessed waits for such records.
func (d *Dispatcher) resumeIdleTimeouts(now time.Time) {
	if d.Spec.IdleTimeout == 0 {
		return
	}

	earliest, _ := d.Machine.Bounds(now)
	for i := range d.sequencer.All {
		if millis := d.Partition.QuietSince(i); millis > 0 {
			quietFor := earliest.Sub(time.UnixMilli(millis))
			d.clock.Backdate(i, now.Add(-quietFor))
		}
	}

	// If the previous owner's clock was behind, a busy input looks quiet. So even the first check waits for its interval.
	d.idle.checked = now
}

// declareQuietTimes stores in later commits when each input's idle timeout began. It must precede the offer of new records.
func (d *Dispatcher) declareQuietTimes(now time.Time) {
	if d.Spec.IdleTimeout == 0 {
		return
	}

	_, latest := d.Machine.Bounds(now)
	for i := range d.sequencer.All {
		var millis int64
		if since, ok := d.clock.QuietSince(i); ok {
			millis = latest.Add(since.Sub(now)).UnixMilli()
		}
		d.Partition.SetQuietSince(i, millis)
	}
}

// QuietInputs returns the inputs that have delivered nothing for Spec.IdleTimeout.
func (d *Dispatcher) QuietInputs(now time.Time) IdleInputs {
	wall, _ := d.Machine.Bounds(now)
	quiet := IdleInputs{since: now.Add(-d.Spec.IdleTimeout), time: wall.Add(-d.Spec.IdleTimeout).UnixMilli()}
	for i := range d.sequencer.All {
		if d.clock.IsIdle(i, quiet.since, quiet.time) {
			quiet.inputs = append(quiet.inputs, i)
		}
	}
	return quiet
}

// KeepProcessed removes the inputs that have unprocessed records or whose leader does not answer. Silence alone
// proves nothing: a slow network or an outage looks the same. It also removes links, whose senders decide on idleness.
// It blocks, and may run concurrently with the other methods.
func (d *Dispatcher) KeepProcessed(ctx context.Context, quiet IdleInputs) IdleInputs {
	quiet.inputs = slices.DeleteFunc(quiet.inputs, func(i int) bool {
		processed, _ := owned.IsProcessed(ctx, d.Partition, d.sequencer.All[i].Topic)
		return !processed || d.receiver.MayBeLink(ctx, i)
	})
	for _, check := range quiet.jumps {
		check.isProcessed, _ = d.Partition.NoteEnd(ctx, check.topic) // after an error, the next check asks again
	}
	if quiet.waitEnd != nil {
		d.noteLogEnds(ctx, quiet.waitEnd)
	}
	if quiet.overdue != nil {
		d.noteEndsAfterSenders(ctx, quiet.overdue)
	}
	return quiet
}

// AdvanceIdle raises the inputs that are still idle. Their new time is declared before any timer can fire, so
// every transaction with an effect of it also commits it.
func (d *Dispatcher) AdvanceIdle(idle IdleInputs) {
	d.idle.checking = false
	raised := 0
	for _, i := range idle.inputs {
		if d.clock.IsIdle(i, idle.since, idle.time) {
			d.raiseProcessedInput(i, idle.time)
			raised++
		}
	}

	if d.Spec.Time.EndsOnWallClock() && raised == len(d.sequencer.All) { // the timeout has been the wait
		d.closeUpTo(idle.time)
	}
	d.finishJumpChecks()
	d.finishWaitEnd()
	d.publish(nil)
}

// raiseProcessedInput advances an input that has no uncommitted event.
func (d *Dispatcher) raiseProcessedInput(input int, to int64) {
	atAnyOffset := &kgo.Record{Topic: d.sequencer.All[input].Topic, Partition: d.Partition.ID(), Offset: -1}
	_ = d.Partition.SetStreamTime(atAnyOffset, time.UnixMilli(to)) // fails only for a record of another partition
	d.clock.Raise(input, to)
}

// InputTime returns the time of an input after the dispatched records. It requires WatermarkClock.
func (d *Dispatcher) InputTime(input int) int64 { return d.clock.Time(input) }

// WatermarkInterval is how often Dispatcher.MaintainWatermark must be called under WatermarkClock.
const WatermarkInterval = 500 * time.Millisecond

// MaintainWatermark updates Health and logs problems. If inputs may be idle, it returns them for Dispatcher.KeepProcessed, whose result
// must go to Dispatcher.AdvanceIdle.
func (d *Dispatcher) MaintainWatermark() (quiet IdleInputs, ok bool) {
	if d.Spec.Time.HasOnlyRows() {
		return quiet, false
	}

	now := d.Machine.Now()
	d.checkEventTime(now)
	d.Expire()
	if d.idle.checking {
		return quiet, false
	}

	timeout := d.Spec.IdleTimeout
	if timeout > 0 && now.Sub(d.idle.checked) >= min(timeout/4, 10*time.Second) {
		quiet = d.QuietInputs(now)
	}
	if len(quiet.inputs) > 0 {
		d.idle.checked = now
	}

	closed := d.finishWaitEnd()
	jumped := d.finishJumpChecks()
	if closed || jumped {
		d.publish(nil)
	}
	quiet.waitEnd = d.beginWaitEnd(now)
	quiet.overdue = d.checkOverdue(now)
	quiet.jumps = d.beginJumpChecks()

	d.idle.checking = len(quiet.inputs) > 0 || len(quiet.jumps) > 0 || quiet.waitEnd != nil || quiet.overdue != nil
	return quiet, d.idle.checking
}
