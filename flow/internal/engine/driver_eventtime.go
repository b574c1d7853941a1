package engine

import (
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/watermark"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/jobstep"
)

// This file has the driver's part of event time: starting the clock, and the periodic work for WatermarkClock.
// dispatcher.dispatch moves the clock with each event.

// watermarkState is the state of the periodic work: advancing idle inputs.
type watermarkState struct {
	idleChecked  time.Time
	checkingIdle bool
}

// idleInputs lists the inputs that have been quiet for Spec.IdleTimeout.
type idleInputs struct {
	inputs []int
	since  time.Time // when that timeout began
	time   int64     // the earliest wall-clock time that since can be, in Unix milliseconds
}

// startClock sets the clock to the committed times. The workers must not run yet.
func (d *driver) startClock() {
	spec := &d.f.spec
	if spec.checksTimestamps() || spec.Clock == StreamClock {
		d.p.MergeBy(spec.mergeTime)
	}
	if !spec.Clock.followsEvents() {
		return
	}
	var inputs []watermark.Input
	highest := int64(0)
	for _, in := range d.sequencer.inputs {
		committed := max(d.p.StreamTime(in.Topic).UnixMilli(), 0)
		inputs = append(inputs, watermark.Input{Topic: in.Topic, Time: committed, Rekeyed: slices.Contains(spec.linkInputs(), in.Topic)})
		highest = max(highest, committed)
	}
	if at := time.UnixMilli(highest); time.Until(at) > time.Hour && highest != format.EndOfTime {
		d.p.Logger().Warn("the committed stream time is in the future, so current events look late; check the producers' clocks, and "+
			spec.Step.Say("see docs/operate/operations.md for how to reset it", "then "+jobstep.ResetAdvice), "stream_time", at)
	}
	if spec.Clock == StreamClock {
		d.dispatcher.setStreamTime(highest)
		return
	}
	now := d.f.clock.now()
	d.dispatcher.clock = watermark.New(inputs, now)
	d.dispatcher.receiver = newLinkReceiver(d.dispatcher.clock, d.p, d.sequencer.inputs)
	d.dispatcher.onWatermark = d.p.RaiseWatermark
	d.dispatcher.dispatch(nil)
	d.watermarks = watermarkState{idleChecked: now}
}

// watermarkInterval is how often maintainWatermark runs.
const watermarkInterval = 500 * time.Millisecond

// maintainWatermark does the periodic work. The result of an idle check arrives at idle.
func (d *driver) maintainWatermark(ctx context.Context, idle chan<- idleInputs) {
	s, now := &d.watermarks, d.f.clock.now()
	if timeout := d.f.spec.IdleTimeout; timeout > 0 && !s.checkingIdle && now.Sub(s.idleChecked) >= min(timeout/4, 10*time.Second) {
		if quiet := d.quietInputs(now); len(quiet.inputs) > 0 {
			s.idleChecked, s.checkingIdle = now, true
			d.supervisor.running.Go(func() { idle <- d.keepProcessed(ctx, quiet) })
		}
	}
	d.checkEventTime(now)
}

// quietInputs returns the inputs that have delivered nothing for Spec.IdleTimeout.
func (d *driver) quietInputs(now time.Time) idleInputs {
	wall, _ := d.f.clock.bounds(now)
	quiet := idleInputs{since: now.Add(-d.f.spec.IdleTimeout), time: wall.Add(-d.f.spec.IdleTimeout).UnixMilli()}
	for i := range d.sequencer.inputs {
		if d.dispatcher.clock.IsIdle(i, quiet.since, quiet.time) {
			quiet.inputs = append(quiet.inputs, i)
		}
	}
	return quiet
}

// keepProcessed removes the inputs that have unprocessed records or whose leader does not answer. Silence alone
// proves nothing: a slow network or an outage looks the same. It also removes links, whose senders decide on idleness.
func (d *driver) keepProcessed(ctx context.Context, quiet idleInputs) idleInputs {
	quiet.inputs = slices.DeleteFunc(quiet.inputs, func(i int) bool {
		processed, _ := d.p.IsProcessed(ctx, d.sequencer.inputs[i].Topic)
		return !processed || d.dispatcher.receiver.mayBeLink(ctx, i)
	})
	return quiet
}

// advanceIdle raises the inputs that are still idle. Their new time is declared before any timer can fire, so
// every transaction with an effect of it also commits it.
func (d *driver) advanceIdle(idle idleInputs) {
	d.watermarks.checkingIdle = false
	for _, i := range idle.inputs {
		if d.dispatcher.clock.IsIdle(i, idle.since, idle.time) {
			atAnyOffset := &kgo.Record{Topic: d.sequencer.inputs[i].Topic, Partition: d.p.ID(), Offset: -1}
			_ = d.p.SetStreamTime(atAnyOffset, time.UnixMilli(idle.time)) // fails only for a record of another partition
			d.dispatcher.clock.Raise(i, idle.time)
		}
	}
	d.dispatcher.dispatch(nil)
}
