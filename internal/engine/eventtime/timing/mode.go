package timing

import (
	"errors"
	"fmt"
	"math"
	"time"
)

// Mode is the order in which a step folds its events: Immediate, StoresDelayed, Sorted or Expiring.
type Mode interface{ applyTo(*Policy) error }

// Immediate folds each event at once.
type Immediate struct {
	// InTimers is the grace period that the fold adds to its timers itself. The engine delays them by the rest, so a Grace can change
	// without touching stored timers. It comes from the stored layout, and may exceed today's Grace.
	InTimers time.Duration

	// KeepsClosedState says that the fold keeps state beyond its closing, to judge delayed events; see call.Key.KeptFrom.
	KeepsClosedState bool
}

// StoresDelayed is Immediate with KeepsClosedState, but stores a delayed event until the watermark has passed its ordering time. Its
// fold then finds the effects of all earlier events, however the inputs were merged.
type StoresDelayed struct{}

// Sorted stores each event until no earlier one can come.
type Sorted struct {
	// Draining folds new events at once. Those that an earlier version of the step has stored still wait for their time.
	Draining bool

	// MayFollowLog says that no later step needs the results in time order; see Policy.FollowsLog.
	MayFollowLog bool

	KeepsClosedState bool // as in Immediate
}

// Expiring folds each event at once, and has only timers that drop state. The clock of the calls is then the time up to which
// state counts as dropped; see watermark.Expiry. No stored timer depends on Keep. The step's links must carry rows.
type Expiring struct {
	Keep time.Duration // how long state stays after the input's grace period or wait
}

func (m Immediate) applyTo(p *Policy) error {
	p.graceInTimers = m.InTimers.Milliseconds()
	p.timerDelay = p.grace.Milliseconds() - p.graceInTimers
	p.keepsClosedState = m.KeepsClosedState
	return nil
}

func (StoresDelayed) applyTo(p *Policy) error {
	if p.isOneSource {
		return errors.New("one log needs no holding, because its offsets order its events")
	}
	p.storesDelayed = true
	return Immediate{KeepsClosedState: true}.applyTo(p)
}

func (m Sorted) applyTo(p *Policy) error {
	p.inOrder = true
	p.isDraining = m.Draining
	p.followsLog = m.MayFollowLog && p.IsPresorted() && !p.DelaysCalls()
	p.keepsClosedState = m.KeepsClosedState

	// More events of a time can come until the watermark has passed it by the grace period. In one source without a grace period they need
	// no waiting, because they also come in their order.
	if !p.IsPresorted() {
		p.timerDelay = p.grace.Milliseconds() + 1
	}
	return nil
}

func (m Expiring) applyTo(p *Policy) error {
	if m.Keep <= 0 || p.linkDelay != 0 {
		return fmt.Errorf("expiry after %v with a link delay of %v: must be positive, and have no such delay", m.Keep, p.linkDelay)
	}

	// The time of a link includes the wait of its source, so a step that reads the source itself adds that.
	p.expiry = m.Keep + min(p.GraceOrWait(), math.MaxInt64-m.Keep)
	return Immediate{InTimers: p.grace}.applyTo(p) // the expiry clock already waits, so the timers do not
}
