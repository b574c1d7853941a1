package dispatch

import (
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/lateness"
	"github.com/kafkafence/persistence/internal/engine/timer"
	"github.com/kafkafence/persistence/internal/engine/watermark"
	"github.com/kafkafence/persistence/internal/format"
)

// This file reports late events and a watermark that is held back, in the log and in Health. Packages lateness and
// watermark make the decisions.

// startMonitor creates the monitor if timestamps are checked. The clock must have started.
func (d *Dispatcher) startMonitor() {
	spec, clock := d.Spec, d.clock
	now := d.Machine.Now()
	if !spec.ChecksTimestamps() || spec.Time.HasOnlyRows() {
		return
	}
	inputs := d.sequencer.All
	if len(spec.LinkInputs) < len(inputs) { // the sender of a link has checked its events' times
		d.Notices.skew.Do(func() { spec.ReportSkewAboveGrace(d.Partition.Logger()) })
	}
	m := &timeMonitor{log: d.Partition.Logger(), notices: d.Notices, origins: &d.Notices.origins, settings: spec.LatenessSettings(),
		grace: spec.Time.Delay().Milliseconds(), maxSkew: spec.MaxClockSkew.Milliseconds(),
		inputs: make([]monitoredInput, len(inputs)), late: make([]*lateness.Tally, len(inputs))}
	m.ignoresFuture = spec.Time.IgnoresFuture()
	if spec.Time.EndsOnWallClock() { // such a wait can be over for an event that is only just behind
		m.grace = 0
	}
	d.monitor = m
	if clock == nil {
		return
	}
	for i, input := range inputs {
		start := clock.Time(i)
		idle := spec.IdleTimeout > 0
		// No commit says that an input was added. It then has the watermark as its time, as does one that was idle.
		maybeAdded := i > 0 && start > 0 && start == clock.Watermark() && (!idle || input.Resume <= 0)
		m.inputs[i].Input = lateness.Input{Settings: m.settings, Start: start, MaybeAdded: maybeAdded}
		m.inputs[i].newest.Time = start
		for _, target := range spec.LinkTargets(inputs) {
			if target.Rekeyed && target.Topic == input.Topic {
				m.inputs[i].RekeyedFrom = target.Source
			}
		}
	}
	m.watermark = lastChange[int64]{clock.Watermark(), now}
	d.checkEventTime(now)
	d.Partition.ReportEventTime(func() *persistence.EventTimeHealth { return m.status.Load().health() })
}

// checkEventTime updates the status for Health, and logs problems. It requires WatermarkClock.
func (d *Dispatcher) checkEventTime(now time.Time) {
	m, clock := d.monitor, d.clock
	folded, nextTimer := d.Progress()
	if d.feed != nil {
		nextTimer = min(nextTimer, max(d.feed.queue.Earliest(), 1))
	}
	sinceNewest := m.newest.age(clock.Highest(), now)
	s := &timeStatus{settings: m.settings, Status: watermark.Status{
		Inputs:      clock.Inputs(now),
		Unchanged:   m.watermark.age(clock.Watermark(), now),
		Traffic:     sinceNewest < watermark.Patience && clock.Highest() > clock.Watermark(),
		NewestEvent: clock.Highest(),
		SinceNewest: sinceNewest,
		Wall:        d.Machine.Wall(now).UnixMilli(),
		HasLinks:    d.Spec.HasTimedLinks(),
		InOrder:     d.Spec.Time.InOrder(),
		IdleTimeout: d.Spec.IdleTimeout,
		Wording:     d.Spec.Wording,
	}}
	if nextTimer > 0 && nextTimer != timer.Never { // negative until the timers of a local store have been read
		s.NextTimer = min(nextTimer, format.EndOfTime) + d.Spec.Time.TimerDelay()
		if !d.Spec.Time.EndsOnWallClock() {
			s.NextTimer += d.Spec.Time.Wait().Milliseconds()
		}
	}
	if d.expiry != nil { // its timers do not need the watermark
		s.NextTimer = 0
	}
	for i := range m.inputs {
		s.Inputs[i].Link = s.Inputs[i].Link || m.inputs[i].linked
		s.late = append(s.late, m.checkLateness(i, folded[i], now))
	}
	blocked := s.Blocked()
	age := m.blocked.age(blocked, now)
	if blocked {
		s.BlockedFor = age
	}
	m.status.Store(s)
	m.logLateness(s, now)
	m.logWatermark(s, now)
}

// lateLogInterval is the minimum time between two log lines about single late events.
const lateLogInterval = time.Minute

// ReportLate counts a late event, and logs it unless another one was logged recently. It is safe for concurrent use.
func (d *Dispatcher) ReportLate(t *call.Task) {
	if t.ReportedLate {
		return
	}
	t.ReportedLate = true
	total := d.Notices.LateEvents.Add(1)
	now := d.Machine.Now()
	last := d.Notices.lateLogged.Load()
	e := d.describeLate(t, now)
	cause := lateness.Disorder
	if m := d.monitor; m != nil && t.Source.Input >= 0 { // a waiting event can be from an input that was removed
		cause = m.explain(t.Source.Input, d.topicOf(t), &e)
		m.addLate(t.Source.Input, cause, e)
	}
	if now.Sub(last) >= lateLogInterval && d.Notices.lateLogged.CompareAndSwap(last, now) {
		d.Partition.Logger().With("input", d.topicOf(t), "offset", t.Source.Offset, "late_events", total).
			Warn("an event came too late to be used", lateAttrs(d.Spec.LatenessSettings(), cause, e)...)
	}
}

// describeLate returns a late event with the time that its input had reached.
func (d *Dispatcher) describeLate(t *call.Task, now time.Time) lateness.Event {
	e := lateness.Event{Topic: d.topicOf(t), Time: t.OwnTime(), InputTime: t.InputTime, Wall: d.Machine.Wall(now).UnixMilli(), Linked: t.Rekeyed, MovedBy: t.MovedBy}
	if d.expiry != nil {
		e.InputTime += t.Waited
		if d.Spec.Wording.DropsWindows && !t.Late {
			e.KeptFor = d.Spec.Time.Expiry()
		}
		return e
	}
	if !d.Spec.Time.DelaysCalls() {
		return e
	}

	e.Stored = t.Position == keystate.NoPosition
	if e.Stored { // only its place was stored, which was at most a whole wait behind the input
		e.InputTime += d.Spec.Time.Wait().Milliseconds()
	} else {
		e.InputTime += t.Waited
	}
	return e
}

// ReportOvertakenTimer logs, once per flow, that an event has removed a timer that was due before it. It is
// safe for concurrent use.
func (d *Dispatcher) ReportOvertakenTimer(t *call.Task, overtaken timer.Timer) {
	d.Notices.overtakenTimer.Do(func() {
		name := "expiry"
		if overtaken.Name != timer.Expiry {
			name = timer.UserName(overtaken.Name)
		}
		d.Partition.Logger().Warn(d.Spec.Wording.Say("an event from a link", "an event")+
			" has replaced or canceled a timer that was due before it, because the watermark had not arrived yet; to fire such timers, "+
			d.Spec.Wording.Say("set Spec.InOrder", "remove the option AnyOrder"),
			"input", d.topicOf(t), "offset", t.Source.Offset, "event_time", loggedTime(t.EventTime), "timer", name, "due", loggedTime(overtaken.At))
	})
}

// reportUnorderedLink logs, once per flow, that StreamClock reads a link with several source partitions.
func (d *Dispatcher) reportUnorderedLink(topic string) {
	d.Notices.unorderedLink.Do(func() {
		d.Partition.Logger().Warn("StreamClock cannot follow a link with several source partitions, so timers can fire early or not at all, and a backlog gives other results than live traffic; "+
			"use WatermarkClock with Spec.InOrder", "input", topic)
	})
}

// topicOf returns the input of a task. That of an event that has waited may no longer be among the inputs.
func (d *Dispatcher) topicOf(t *call.Task) string {
	if t.Source.Input < 0 {
		return t.Event.Topic
	}
	return d.Inputs.All[t.Source.Input].Topic
}
