package timing

import (
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file has the arithmetic that follows from a policy.

// DetectsLateEvents reports whether the engine finds the delayed and late events. Otherwise the fold decides which are late.
func (p *Policy) DetectsLateEvents() bool { return p.inOrder || p.acceptsDelayed != nil }

// FoldReportsLate reports whether a late event reaches the fold. In a flow, the engine reports it instead.
func (p *Policy) FoldReportsLate() bool { return p.acceptsDelayed != nil }

// CutoffAt applies the grace period or wait, which g has, to an event that arrives when its input has the time inputTime. The results are:
//
//   - cutoff, the earliest event time that is punctual;
//   - clock, the time that the event's call sees as that of its input;
//   - waited, by how much a wait keeps the closed time behind inputTime.
func (p *Policy) CutoffAt(g *format.Grace, inputTime int64) (cutoff, clock, waited int64) {
	// A Grace moves only the cutoff. The clock follows the input, because the timers are delayed instead; see TimerDelay.
	if p.wait == 0 {
		return g.Cutoff(inputTime), inputTime, 0
	}

	// A wait holds the clock itself back, so that no stored timer depends on it. Events before that clock are delayed or late.
	closed := g.ClosedTime(inputTime)
	if p.DelaysCalls() {
		return closed, closed, inputTime - closed
	}

	// Only some links wait. The step itself takes its events as it would without a wait.
	return inputTime, inputTime, inputTime - closed
}

// OrderTimeOfDelayed takes an event whose time is before a cutoff, and returns the time at which to fold it. ok is false if it is late.
func (p *Policy) OrderTimeOfDelayed(event *kgo.Record, eventTime, cutoff int64) (orderTime int64, ok bool) {
	if p.acceptsDelayed == nil || !p.acceptsDelayed(event, eventTime, cutoff) {
		return 0, false
	}
	if p.storesDelayed { // events of the cutoff's time can come until the watermark has passed it
		return cutoff + 1, true
	}
	return cutoff, true
}

// IsPresorted reports whether the step's events come in their order, so that they need not wait. The step can then get more events of
// a time after it has fired that time's timers. Its events have rising orders, and its timers get orders below them, so that no
// link.Sequence has to be kept for an event that may come. A timer that an event makes due at once continues that event's sequence.
func (p *Policy) IsPresorted() bool { return p.isOneSource && p.grace == 0 && p.linkDelay == 0 }

// TimerDelay returns by how much the watermark must pass a timer or a waiting event. It is negative if the stored timers
// include a longer grace period than today's.
func (p *Policy) TimerDelay() int64 { return p.timerDelay }

// TimerClock returns the time up to which timers and waiting events are due at a watermark. With
// InOrder, every event that is yet to come and is not late is to be folded after those.
func (p *Policy) TimerClock(watermark int64) int64 {
	if watermark <= 0 || watermark >= format.EndOfTime { // "no time yet" and "the end" must stay recognizable
		return watermark
	}
	return max(watermark-p.timerDelay, 0)
}

// WatermarkAt is the inverse of TimerClock. It returns 0 until the watermark has exceeded the delay.
func (p *Policy) WatermarkAt(clock int64) int64 {
	if clock == 0 || clock >= format.EndOfTime { // as in TimerClock, "no time yet" and "the end" are not shifted
		return clock
	}
	return clock + p.timerDelay
}

// StoredDelay returns the value of format.FlowTimerDelay, or nil if snapshots have none. It leaves out a wait that ends by itself, because
// persistencetest computes from it which event time a timer needs.
func (p *Policy) StoredDelay() []byte {
	var wait int64
	if p.DelaysCalls() {
		wait = p.EventTimeWait()
	}

	if !p.inOrder && wait == 0 {
		return nil
	}
	return strconv.AppendInt(nil, max(p.timerDelay+wait, 0), 10) // timerDelay can be negative; see TimerDelay
}

// LinkLag returns how far the time that the step announces is behind its watermark, apart from a wait and LinkDelay.
func (p *Policy) LinkLag() int64 {
	if p.inOrder && p.grace > 0 {
		return CeilMillis(p.grace) + 1 // TimerDelay rounds a fraction of a millisecond down
	}
	return p.timerDelay
}

func CeilMillis(d time.Duration) int64 {
	if d%time.Millisecond > 0 {
		return d.Milliseconds() + 1
	}
	return d.Milliseconds()
}
