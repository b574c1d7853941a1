package engine

import (
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/lateness"
	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/flow/internal/watermark"
	"github.com/kafkafence/persistence/internal/format"
)

// This file reports late events and a watermark that is held back, in the log and in Health. Packages lateness and
// watermark make the decisions.

// startMonitor follows startClock. The workers must not run yet.
func (d *driver) startMonitor() {
	spec, clock, now := &d.f.spec, d.dispatcher.clock, d.f.clock.now()
	if !spec.checksTimestamps() {
		return
	}
	inputs := d.sequencer.inputs
	if len(spec.LinkInputs) < len(inputs) { // the sender of a link has checked its events' times
		d.f.timeNotices.skew.Do(func() { spec.reportSkewAboveGrace(d.p.Logger()) })
	}
	m := &timeMonitor{log: d.p.Logger(), notices: &d.f.timeNotices, origins: &d.f.origins, settings: spec.latenessSettings(),
		grace: spec.Grace.Milliseconds(), maxSkew: spec.MaxClockSkew.Milliseconds(),
		inputs: make([]monitoredInput, len(inputs)), late: make([]*lateness.Tally, len(inputs))}
	if d.dispatcher.monitor = m; clock == nil {
		return
	}
	for i, input := range inputs {
		start, idle := clock.Time(i), spec.IdleTimeout > 0
		// No commit says that an input was added. It then has the watermark as its time, as does one that was idle.
		maybeAdded := i > 0 && start > 0 && start == clock.Watermark() && (!idle || input.Resume <= 0)
		m.inputs[i].Input, m.inputs[i].newest.Time = lateness.Input{Settings: m.settings, Start: start, MaybeAdded: maybeAdded}, start
		for _, target := range spec.linkTargets(inputs) {
			if target.Rekeyed && target.Topic == input.Topic {
				m.inputs[i].RekeyedFrom = target.Source
			}
		}
	}
	for _, w := range d.workers {
		w.inbox.taken = make([]int64, len(inputs), max(len(inputs), 8)) // workers must not share a cache line
	}
	m.watermark = lastChange[int64]{clock.Watermark(), now}
	d.checkEventTime(now)
	d.p.ReportEventTime(func() *persistence.EventTimeHealth { return m.status.Load().health() })
}

func (s *Spec) latenessSettings() lateness.Settings {
	return lateness.Settings{Grace: s.Grace, MaxClockSkew: s.MaxClockSkew, IdleTimeout: s.IdleTimeout,
		InOrder: s.InOrder, LateTopic: s.LateTopic != "", SkewFromClock: s.Timestamp != nil && !s.SkewFromRecord, Step: s.Step}
}

// timestampField and skewField return the names under which the user knows Timestamp and MaxClockSkew.
func (s *Spec) timestampField() string { return s.Step.Say("Spec.Timestamp", "Source.Time") }
func (s *Spec) skewField() string      { return s.Step.Say("Spec.MaxClockSkew", "Source.MaxClockSkew") }

// checkEventTime updates the status for Health, and logs problems. It requires WatermarkClock.
func (d *driver) checkEventTime(now time.Time) {
	m, clock := d.dispatcher.monitor, d.dispatcher.clock
	folded, nextTimer := make([]int64, len(m.inputs)), int64(timer.Never)
	for _, w := range d.workers {
		w.mu.Lock()
		nextTimer = min(nextTimer, w.timers.Earliest())
		for i, n := range w.inbox.taken {
			folded[i] += n
		}
		w.mu.Unlock()
	}
	sinceNewest := m.newest.age(clock.Highest(), now)
	s := &timeStatus{settings: m.settings, Status: watermark.Status{
		Inputs:      clock.Inputs(now),
		Unchanged:   m.watermark.age(clock.Watermark(), now),
		Traffic:     sinceNewest < watermark.Patience && clock.Highest() > clock.Watermark(),
		NewestEvent: clock.Highest(),
		SinceNewest: sinceNewest,
		Wall:        d.f.clock.wall(now).UnixMilli(),
		HasLinks:    len(d.f.spec.Links) > 0,
		IdleTimeout: d.f.spec.IdleTimeout,
		Step:        d.f.spec.Step,
	}}
	if nextTimer > 0 && nextTimer != timer.Never { // negative until the timers of a local store have been read
		s.NextTimer = min(nextTimer, format.EndOfTime) + d.f.spec.timerDelay()
	}
	for i := range m.inputs {
		s.Inputs[i].Link = s.Inputs[i].Link || m.inputs[i].linked
		s.late = append(s.late, m.checkLateness(i, folded[i], now))
	}
	blocked := s.Blocked()
	if age := m.blocked.age(blocked, now); blocked {
		s.BlockedFor = age
	}
	m.status.Store(s)
	m.logLateness(s, now)
	m.logWatermark(s, now)
}

// lateLogInterval is the minimum time between two log lines about single late events.
const lateLogInterval = time.Minute

// reportLate counts a late event, and logs it unless another one was logged recently. It is safe for concurrent use.
func (d *driver) reportLate(t *task) {
	if t.reportedLate {
		return
	}
	t.reportedLate = true
	total, now, last := d.f.lateEvents.Add(1), d.f.clock.now(), d.f.lateLogged.Load()
	e := lateness.Event{Time: t.ownTime(), InputTime: t.inputTime, Wall: d.f.clock.wall(now).UnixMilli(), Linked: t.rekeyed, MovedBy: t.movedBy}
	cause := lateness.Disorder
	if m := d.dispatcher.monitor; m != nil && t.source.input >= 0 { // a waiting event can be from an input that was removed
		cause = m.explain(t.source.input, d.sequencer.inputOf(t).Topic, &e)
		m.addLate(t.source.input, cause, e)
	}
	if now.Sub(last) >= lateLogInterval && d.f.lateLogged.CompareAndSwap(last, now) {
		d.p.Logger().With("input", d.sequencer.inputOf(t).Topic, "offset", t.source.offset, "late_events", total).
			Warn("an event came too late to be used", lateAttrs(d.f.spec.latenessSettings(), cause, e)...)
	}
}

// reportOvertakenTimer logs, once per flow, that an event from a link has removed a timer that was due before it. It is
// safe for concurrent use.
func (d *driver) reportOvertakenTimer(t *task, overtaken timer.Timer) {
	d.f.timeNotices.overtakenTimer.Do(func() {
		name := "expiry"
		if overtaken.Name != timer.Expiry {
			name = timer.UserName(overtaken.Name)
		}
		d.p.Logger().Warn("an event from a link has replaced or canceled a timer that was due before it, because the watermark had not arrived yet; to fire such timers, "+
			d.f.spec.Step.Say("set Spec.InOrder", "remove the option AnyOrder"),
			"input", d.sequencer.inputOf(t).Topic, "offset", t.source.offset, "event_time", loggedTime(t.eventTime), "timer", name, "due", loggedTime(overtaken.At))
	})
}

// reportUnorderedLink logs, once per flow, that StreamClock reads a link with several source partitions.
func (d *driver) reportUnorderedLink(topic string) {
	d.f.timeNotices.unorderedLink.Do(func() {
		d.p.Logger().Warn("StreamClock cannot follow a link with several source partitions, so timers can fire early or not at all, and a backlog gives other results than live traffic; "+
			"use WatermarkClock with Spec.InOrder", "input", topic)
	})
}
