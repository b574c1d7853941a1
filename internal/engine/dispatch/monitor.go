package dispatch

import (
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/lateness"
	"github.com/kafkafence/persistence/internal/engine/eventtime/watermark"
)

// timeMonitor collects the evidence about one partition's event time. Only the driver's loop uses it, except for
// explain, addLate and status. It affects no result.
type timeMonitor struct {
	log            *slog.Logger
	notices        *Notices
	forwardedTimes *lateness.ForwardedTimes
	settings       lateness.Settings
	grace          int64 // the milliseconds by which an event can be behind without being late
	maxSkew        int64 // in milliseconds
	inputs         []monitoredInput

	status    atomic.Pointer[timeStatus] // the last check; nil without WatermarkClock
	watermark lastChange[int64]
	newest    lastChange[int64] // the highest event time
	blocked   lastChange[bool]
	overtaken lastChange[bool]
	heldBack  problemLog

	mu   sync.Mutex
	late []*lateness.Tally // per input, the late events since the last check; nil if there are none
}

type monitoredInput struct {
	lateness.Input // never changes

	newest        lateness.Record  // has only the time Start until an event is newer
	newestCopy    *lateness.Record // a copy of newest that tasks refer to; nil until one does
	hasLinkEvents bool             // an event has come through a link
	folded        int64            // the number of events that had had their turn at the last check
	history       lateness.History
	manyLate      problemLog
}

func newTimeMonitor(c *Config) *timeMonitor {
	policy := &c.Spec.Time
	m := &timeMonitor{
		log:            c.Partition.Logger(),
		notices:        c.Notices,
		forwardedTimes: &c.Notices.forwardedTimes,
		settings:       c.Spec.LatenessSettings(),
		grace:          policy.GraceOrWait().Milliseconds(),
		maxSkew:        c.Spec.MaxClockSkew.Milliseconds(),
		inputs:         make([]monitoredInput, len(c.Inputs.All)),
		late:           make([]*lateness.Tally, len(c.Inputs.All)),
	}
	if policy.EndsOnWallClock() { // such a wait can be over for an event that is only just behind
		m.grace = 0
	}
	return m
}

// start notes the times at the takeover, because an event that is behind one of those has no cause among this owner's records.
func (m *timeMonitor) start(spec *call.Spec, clock *inputTimes, now time.Time) {
	targets := spec.LinkTargets(clock.inputs)
	for i, input := range clock.inputs {
		start := clock.Time(i)

		// No commit says that an input was added. It then has the watermark as its time, as does one that was idle.
		mayHaveIdled := spec.IdleTimeout > 0 && input.Resume > 0
		maybeAdded := i > 0 && start > 0 && start == clock.Watermark() && !mayHaveIdled
		m.inputs[i].Input = lateness.Input{Settings: m.settings, Start: start, MaybeAdded: maybeAdded}
		m.inputs[i].newest.Time = start

		// If the flow's own Rekey writes this input, a remedy can name the topics that its events come from.
		for _, target := range targets {
			if target.Rekeyed && target.Topic == input.Topic {
				m.inputs[i].RekeyedFrom = target.Source
			}
		}
	}
	m.watermark = lastChange[int64]{clock.Watermark(), now}
}

type lastChange[T comparable] struct {
	value T
	at    time.Time
}

// age records the current value, and returns for how long it has been the same.
func (c *lastChange[T]) age(value T, now time.Time) time.Duration {
	if value != c.value {
		c.value = value
		c.at = now
	}
	return now.Sub(c.at)
}

// observe notes an event that is being dispatched. If it may be late, it gets the record that is ahead of it, because
// the input will have moved on when it is folded. wall is the member's clock.
func (m *timeMonitor) observe(t *call.Task, now, wall time.Time) {
	if t.OrderTime == 0 { // it has no key or no valid time
		return
	}
	in := &m.inputs[t.Source.Input]

	age := wall.UnixMilli() - t.OrderTime
	aheadOfTimestamp := int64(0)
	if stamped := t.Event.Timestamp.UnixMilli(); stamped > 0 {
		aheadOfTimestamp = t.OrderTime - stamped
	}

	// The timestamp was checked against either the record's or the member's clock. It may be too far ahead of the other.
	isAhead := max(aheadOfTimestamp, -age) > m.maxSkew
	if t.FromLink { // its sender has warned
		in.hasLinkEvents = true
	} else if isAhead && m.notices.ahead.Due(now) {
		m.warnOfTimeAhead(t, wall)
	}

	mayBeLate := t.InputTime-t.OrderTime > m.grace
	// Otherwise the input has its time from an earlier owner, an idle timeout or an announcement, and no record here is to blame.
	newestSetTime := t.InputTime == in.newest.Time && in.newest.Time > in.Start
	switch {
	case t.OrderTime > in.newest.Time && !t.IsAhead:
		in.setNewest(t, age, aheadOfTimestamp)
	case mayBeLate && newestSetTime:
		t.MovedBy = in.shareNewest(t.Event)
	}

	if t.Forwarded != nil && mayBeLate {
		m.rememberForwardedTime(t)
	}
}

// logAppendTime is the timestamp type of a record whose timestamp the broker has set.
const logAppendTime = 1

// setNewest remembers an event as the newest of its input, so that the report of a late event can name the
// record that advanced the time. age is how far the event's time is behind the member's clock, and aheadOfTimestamp
// how far it is ahead of the record's timestamp, both in milliseconds.
func (in *monitoredInput) setNewest(t *call.Task, age, aheadOfTimestamp int64) {
	previous := in.newest.Time
	in.newest = lateness.Record{
		Offset: t.Source.Offset, Time: t.OrderTime, Age: age, AheadOfTimestamp: aheadOfTimestamp,
		BrokerStamped: t.Event.Attrs.TimestampType() == logAppendTime && !t.FromLink, // an event from a link has its time in a header
		Transactional: t.Event.Attrs.IsTransactional(),
	}
	if previous > 0 {
		in.newest.Step = t.OrderTime - previous
	}
	in.newestCopy = nil
}

// shareNewest returns a copy of the newest record that never changes. It is made on demand, because most events need none.
func (in *monitoredInput) shareNewest(sameInput *kgo.Record) *lateness.Record {
	if in.newestCopy == nil {
		in.newestCopy = new(in.newest)
		in.newestCopy.Topic = sameInput.Topic
		in.newestCopy.Partition = sameInput.Partition
	}
	return in.newestCopy
}

// rememberForwardedTime notes what has moved the time of an event that is being forwarded, and may then be late.
func (m *timeMonitor) rememberForwardedTime(t *call.Task) {
	forwarded, known := lateness.ForwardedTime{Input: m.inputs[t.Source.Input].Input, MovedBy: t.MovedBy}, true
	if t.FromLink { // it is forwarded a second time, and keeps the explanation from the first
		forwarded, known = m.forwardedTimes.Find(t.Event.Topic, t.InputTime)
	}
	if known {
		m.forwardedTimes.Add(t.Forwarded.Topic, t.InputTime, forwarded)
	}
}

// warnOfTimeAhead logs an accepted event whose time is more than MaxClockSkew ahead of the member's clock or of
// its record's timestamp. Validation compares the time with only one of the two, so the event has passed.
func (m *timeMonitor) warnOfTimeAhead(t *call.Task, wall time.Time) {
	log := m.log.With("input", t.Event.Topic, "offset", t.Source.Offset, "event_time", loggedTime(t.OrderTime), "record_timestamp", loggedTime(t.Event.Timestamp.UnixMilli()))
	if t.OrderTime-wall.UnixMilli() > m.maxSkew {
		log.Warn("accepted an event from the future; the event takes effect at its own time, and closes no windows before then; check the clock that sets its record's timestamp")
		return
	}

	log.Warn("accepted an event only because time has passed: " +
		"the event is more than Spec.MaxClockSkew ahead of its record's timestamp, and can make other events late; " +
		"set Spec.SkewFromRecord to reject such events in every run")
}

// explain returns the cause of a late event of an input. If the event was forwarded, it also replaces MovedBy with the
// original record, or else sets Source. It is safe for concurrent use.
func (m *timeMonitor) explain(input int32, topic string, e *lateness.Event) lateness.Cause {
	in := &m.inputs[input].Input
	if !e.FromLink {
		return in.CauseOf(*e)
	}

	// This member has forwarded the event itself, so it can be explained as in its first input.
	if forwarded, known := m.forwardedTimes.Find(topic, e.InputTime); known {
		e.FromLink = false
		e.MovedBy = forwarded.MovedBy
		return forwarded.CauseOf(*e)
	}

	// The record to blame was read by another member or service, so only its topic can be named.
	e.Source = in.RekeyedFrom
	if e.Source == "" {
		if s := m.status.Load(); s != nil {
			e.Source = s.Inputs[input].Sources
		}
	}
	return in.CauseOf(*e)
}

// addLate counts a late event. It is safe for concurrent use.
func (m *timeMonitor) addLate(input int32, cause lateness.Cause, e lateness.Event) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.late[input] == nil {
		m.late[input] = new(lateness.Tally)
	}
	m.late[input].Add(cause, e)
}

// checkLateness ends an input's current period, and returns nil unless too many of its recent events are late. folded is the
// number of its events that have had their turn so far.
func (m *timeMonitor) checkLateness(input int, folded int64, now time.Time) *lateness.Report {
	m.mu.Lock()
	late := m.late[input]
	m.late[input] = nil
	m.mu.Unlock()

	in := &m.inputs[input]
	in.history.Add(now, folded-in.folded, late)
	in.folded = folded
	return in.history.Report(now)
}

// logLateness warns of each input with too many late events, and logs when that is over.
func (m *timeMonitor) logLateness(s *timeStatus, now time.Time) {
	for i, r := range s.late {
		problem, end := m.inputs[i].manyLate.update(r != nil, now)
		switch {
		case problem:
			m.log.With("input", s.Inputs[i].Topic, "late", r.Late, "events", r.Events).Warn("many recent events are late", lateAttrs(m.settings, r.Cause, r.Worst)...)
		case end:
			m.log.Info("few or no recent events are late", "input", s.Inputs[i].Topic)
		}
	}
}

// logWatermark warns of a watermark that is held back, and logs when that is over. Idle inputs are normal, and get only a hint.
func (m *timeMonitor) logWatermark(s *timeStatus, now time.Time) {
	condition := s.Condition()
	detailed := func() *slog.Logger {
		return m.log.With("held_back_by", s.Slowest().String(), "watermark", loggedTime(s.Slowest().Time), "newest_event", loggedTime(s.NewestEvent),
			"next_timer", loggedTime(s.NextTimer), "unchanged_for", s.Unchanged.Round(time.Second))
	}

	problem, end := m.heldBack.update(condition == watermark.HeldBack, now)
	switch {
	case problem && s.DelaysEvents():
		detailed().Warn("the watermark is not advancing, so events and timers wait", "remedy", s.Remedy())
	case problem:
		detailed().Warn("the watermark is not advancing, so windows stay open", "remedy", s.Remedy())
	case end:
		m.log.Info("the watermark is no longer held back")
	case condition == watermark.Idle && m.notices.idle.Due(now):
		detailed().Info("timers and windows wait for a later event; " + s.IdleRemedy())
	}
}

// Notices counts a flow's late events, and limits the log lines about event time that its partitions would all repeat. The zero value
// is ready for concurrent use.
type Notices struct {
	overtakenTimer, wrongTimestamps sync.Once

	ahead wait.Reminder
	idle  wait.Reminder

	LateEvents     atomic.Uint64
	lateLogged     wait.AtomicTime         // when a late event was last logged
	forwardedTimes lateness.ForwardedTimes // of the times that Rekey has forwarded
}

// problemLog decides when to log a problem, and its end.
type problemLog struct {
	wait.Reminder
	logged bool
}

// update takes the current state of the problem.
func (a *problemLog) update(present bool, now time.Time) (logProblem, logEnd bool) {
	if present {
		logProblem = a.Due(now)
		a.logged = a.logged || logProblem
	} else if a.logged {
		logEnd = true
		a.logged = false
	}
	return logProblem, logEnd
}
