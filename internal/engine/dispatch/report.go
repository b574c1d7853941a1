package dispatch

import (
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/arrival"
	"github.com/kafkafence/persistence/internal/engine/eventtime/lateness"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/eventtime/watermark"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/format"
)

// Reporter reports late events and a watermark that is held back, in the log and in Health. Packages lateness and watermark make the
// decisions. It affects no result. Only its exported methods are safe for concurrent use.
type Reporter struct {
	config     *Config
	clock      *inputTimes  // nil without WatermarkClock
	linkBuffer *linkBuffer  // may be nil
	monitor    *timeMonitor // nil unless timestamps are checked
}

// newReporter returns the Reporter of one partition. With a watermark, it makes a first check of the event time
// before it registers with Health, so that Health always finds a status. clock and buffer may be nil.
func newReporter(c *Config, clock *inputTimes, buffer *linkBuffer) *Reporter {
	r := &Reporter{config: c, clock: clock, linkBuffer: buffer}
	spec := c.Spec
	now := c.Machine.Now()
	if !spec.ChecksTimestamps() || spec.Time.HasOnlyRows() { // there are no event times to monitor
		return r
	}

	r.monitor = newTimeMonitor(c)
	if clock == nil { // there is no watermark to watch
		return r
	}

	r.monitor.start(spec, clock, now)
	r.checkEventTime(now)
	c.Partition.ReportEventTime(func() *persistence.EventTimeHealth { return r.monitor.status.Load().health() })
	return r
}

func (r *Reporter) observe(t *call.Task, now, wall time.Time) {
	if r.monitor != nil {
		r.monitor.observe(t, now, wall)
	}
}

// checkEventTime updates the status for Health, and logs problems. It requires WatermarkClock.
func (r *Reporter) checkEventTime(now time.Time) {
	m, clock := r.monitor, r.clock
	eventsTaken, nextTimer := r.config.Progress()
	if r.linkBuffer != nil { // its queued events wait for the watermark, as timers do
		earliestQueued := max(r.linkBuffer.queue.Earliest(), 1) // 0 would count as unknown
		nextTimer = min(nextTimer, earliestQueued)
	}

	sinceNewest := m.newest.age(clock.NewestEvent(), now)
	s := &timeStatus{
		settings:    m.settings,
		Inputs:      clock.Inputs(now),
		Unchanged:   m.watermark.age(clock.Watermark(), now),
		Traffic:     sinceNewest < watermark.StallThreshold && clock.NewestEvent() > clock.Watermark(),
		NewestEvent: clock.NewestEvent(),
		SinceNewest: sinceNewest,
		Wall:        r.config.Machine.Wall(now).UnixMilli(),
		HasLinks:    r.config.Spec.HasTimedLinks(),
		InOrder:     r.config.Spec.Time.InOrder(),
		IdleTimeout: r.config.Spec.IdleTimeout,
		Wording:     r.config.Spec.Wording,
	}
	s.NextTimer = watermarkFor(nextTimer, &r.config.Spec.Time)

	for i := range m.inputs {
		// The clock may learn of a link only from its first announcement, but an event can show it sooner.
		s.Inputs[i].Link = s.Inputs[i].Link || m.inputs[i].hasLinkEvents
		s.late = append(s.late, m.checkLateness(i, eventsTaken[i], now))
	}

	blocked := s.Blocked()
	age := m.blocked.age(blocked, now)
	if blocked {
		s.BlockedFor = age
	}

	overtaken := s.Overtaken()
	age = m.overtaken.age(overtaken, now)
	awaitsIdleTimeout := !s.Slowest().Link && s.Unchanged < s.IdleTimeout
	if overtaken && !awaitsIdleTimeout {
		s.Delayed = min(age, s.Unchanged)
	}

	m.status.Store(s)
	m.logLateness(s, now)
	m.logWatermark(s, now)
}

// watermarkFor returns the watermark that the earliest timer needs, or 0 if it needs none.
func watermarkFor(nextTimer int64, policy *timing.Policy) int64 {
	isKnown := nextTimer > 0 && nextTimer != timer.Never // negative until the timers of a local store have been read
	if !isKnown || policy.Expiry() > 0 {                 // an expiry also advances without the watermark
		return 0
	}

	// The watermark must pass a timer by the timers' delay, and by any wait that the wall clock does not end.
	return min(nextTimer, format.EndOfTime) + policy.TimerDelay() + policy.EventTimeWait()
}

// lateLogInterval is the minimum time between two log lines about single late events.
const lateLogInterval = time.Minute

// Late counts a late event, and logs it unless another one was logged recently.
func (r *Reporter) Late(t *call.Task) {
	if t.ReportedLate { // a replay after a rollback must not count it again
		return
	}
	t.ReportedLate = true

	total := r.config.Notices.LateEvents.Add(1)
	now := r.config.Machine.Now()
	last := r.config.Notices.lateLogged.Load()
	e := r.describeLate(t, now)
	cause := lateness.Disorder
	if m := r.monitor; m != nil && t.Source.Input >= 0 { // a waiting event can be from an input that was removed
		cause = m.explain(t.Source.Input, r.topicOf(t), &e)
		m.addLate(t.Source.Input, cause, e)
	}

	// Of the calls that find the interval over, only one wins the swap.
	if now.Sub(last) >= lateLogInterval && r.config.Notices.lateLogged.CompareAndSwap(last, now) {
		r.config.Partition.Logger().With("input", r.topicOf(t), "offset", t.Source.Offset, "late_events", total).
			Warn("an event came too late to be used", lateAttrs(r.config.Spec.LatenessSettings(), cause, e)...)
	}
}

// describeLate returns a late event with the time that its input had reached.
func (r *Reporter) describeLate(t *call.Task, now time.Time) lateness.Event {
	e := lateness.Event{Topic: r.topicOf(t), Time: t.EventTime(), InputTime: t.InputTime, Wall: r.config.Machine.Wall(now).UnixMilli(), FromLink: t.FromLink, MovedBy: t.MovedBy}

	// The clock of the call was set back by the expiry or the wait, which is added again.
	if r.config.Spec.Time.Expiry() > 0 {
		e.InputTime += t.Waited
		if r.config.Spec.Wording.DropsWindows && !t.Late { // the fold has found it late, so its window was dropped
			e.KeptFor = r.config.Spec.Time.Expiry()
		}
		return e
	}
	if !r.config.Spec.Time.DelaysCalls() {
		return e
	}

	e.Stored = t.Position == keystate.NoPosition
	if e.Stored { // only its ordering time was stored, which was at most a whole wait behind the input
		e.InputTime += r.config.Spec.Time.Wait().Milliseconds()
	} else {
		e.InputTime += t.Waited
	}
	return e
}

// OvertakenTimer logs, once per flow, that an event has removed a timer that was due before it.
func (r *Reporter) OvertakenTimer(t *call.Task, overtaken timer.Timer) {
	r.config.Notices.overtakenTimer.Do(func() {
		name := "expiry"
		if overtaken.Name != timer.Expiry {
			name = timer.UserName(overtaken.Name)
		}
		r.config.Partition.Logger().Warn(r.config.Spec.Wording.FlowOrJob("an event from a link", "an event")+
			" has replaced or canceled a timer that was due before it, because the watermark had not arrived yet; to fire such timers, "+
			r.config.Spec.Wording.FlowOrJob("set Spec.InOrder", "remove the option AnyOrder"),
			"input", r.topicOf(t), "offset", t.Source.Offset, "event_time", loggedTime(t.OrderTime), "timer", name, "due", loggedTime(overtaken.At))
	})
}

// minReportedOutage keeps an ordinary rebalance from causing a warning. No estimate is wrong by more than its outage.
const minReportedOutage = 10 * time.Second

// wrongTimestamps warns once if the arrival times of an outage are estimates.
func (r *Reporter) wrongTimestamps(topic string, outage *arrival.Outage) {
	length := time.Duration(outage.End-outage.Start) * time.Millisecond
	if outage.Wrong == 0 || length < minReportedOutage {
		return
	}

	r.config.Notices.wrongTimestamps.Do(func() {
		r.config.Partition.Logger().Warn("records with wrong timestamps arrived while the job could not observe their topic, so their arrival times are estimates; "+
			"for exact times, set the topic's message.timestamp.type to LogAppendTime",
			"input", topic, "outage", length, "records", outage.Wrong, "first_offset", outage.WrongOffset)
	})
}

// topicOf returns the input of a task. That of an event that has waited may no longer be among the inputs.
func (r *Reporter) topicOf(t *call.Task) string {
	if t.Source.Input < 0 {
		return t.Event.Topic
	}
	return r.config.Inputs.All[t.Source.Input].Topic
}
