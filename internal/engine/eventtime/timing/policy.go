// Package timing says how a flow or a job's step treats time: how long it waits for events, in which order it folds them, which of
// them are delayed or late, and when its timers are due. A Policy is built once and never changed. The package does no I/O and keeps
// no clock; see package dispatch for that. Times and results of type int64 are milliseconds.
package timing

import (
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

type Clock int

const (
	WallClock Clock = iota
	WatermarkClock
)

// AcceptsDelayed is asked about each event that is behind its input by more than the grace period or wait. orderTime is the
// earliest time that is not so far behind. If the result is true, the event is delayed, and is folded at that ordering time. Otherwise
// it is late: it is folded at once, with call.Times.Late, and the fold must report it.
type AcceptsDelayed func(event *kgo.Record, eventTime, orderTime int64) bool

// Policy is the treatment of time in one flow or step. The zero value is that of a flow with WallClock. It is safe for concurrent use.
//
// It is flat, because the engine reads it for each event.
type Policy struct {
	input
	clock          Clock
	linkDelay      time.Duration
	acceptsDelayed AcceptsDelayed // nil in a flow

	inOrder          bool
	isDraining       bool
	followsLog       bool
	storesDelayed    bool
	keepsClosedState bool
	hasOnlyRows      bool
	expiry           time.Duration

	graceInTimers int64
	timerDelay    int64
}

// input embeds an Input without exporting the field.
type input = Input

// Step returns the policy of a job's step that has events. linkDelay is how far its outputs can be behind its clock.
func Step(in Input, mode Mode, linkDelay time.Duration, acceptsDelayed AcceptsDelayed) (Policy, error) {
	p := Policy{input: in, clock: WatermarkClock, linkDelay: linkDelay, acceptsDelayed: acceptsDelayed}
	err := mode.applyTo(&p)
	return p, err
}

// Rows returns the policy of a job's step whose inputs all carry the rows of tables, which have no event time. Its clock stays at
// watermark.NoTime until they end, and its outputs keep their order only within a key. A timer that is set to NoTime fires before its key's
// next event, so a fold can do a large piece of work in pages, with commits in between.
func Rows(isOneSource bool) Policy {
	// No row is late. The step still detects late events, or its commits would have no format.Grace.
	acceptsAll := func(*kgo.Record, int64, int64) bool { return true }
	return Policy{isOneSource: isOneSource, clock: WatermarkClock, acceptsDelayed: acceptsAll, hasOnlyRows: true}
}

// Flow returns the policy for the fields of a flow.Spec. It accepts any values, because call.Spec.Prepare reports the user's mistakes together.
func Flow(clock Clock, inOrder bool, grace, linkDelay time.Duration) Policy {
	p := Policy{grace: grace, clock: clock, linkDelay: linkDelay}
	if inOrder {
		_ = Sorted{}.applyTo(&p) // it suits every input
	}
	return p
}

// ForTestDriver returns the policy for a driver that has no backlog, and that ends a default wait with each call, even in a bounded job.
func (p Policy) ForTestDriver() Policy {
	p.filtersJumps = false
	p.endsOnWallClock = p.isDefaultWait
	return p
}

// Clock returns the clock of the timers.
func (p *Policy) Clock() Clock { return p.clock }

func (p *Policy) HasWatermark() bool { return p.clock == WatermarkClock }

func (p *Policy) HasOnlyRows() bool { return p.hasOnlyRows }

// InOrder reports whether stored events wait for their time, as in Sorted.
func (p *Policy) InOrder() bool { return p.inOrder }

// SortsNewEvents is InOrder, unless the step is draining.
func (p *Policy) SortsNewEvents() bool { return p.inOrder && !p.isDraining }

func (p *Policy) StoresDelayed() bool { return p.storesDelayed }

func (p *Policy) KeepsClosedState() bool { return p.keepsClosedState }

// Expiry returns how far the clock of Expiring stays behind the inputs, and 0 in other modes.
func (p *Policy) Expiry() time.Duration { return p.expiry }

// LinkDelay returns how far the outputs for links can be behind the clock.
func (p *Policy) LinkDelay() time.Duration { return p.linkDelay }

// ReadsOneSource reports whether there is only one input, which is not a link. Its offsets then order events of the same time.
func (p *Policy) ReadsOneSource() bool { return p.isOneSource }

// Grace returns the period of a Grace, or 0. Only that of a flow can have fractions of a millisecond.
func (p *Policy) Grace() time.Duration { return p.grace }

func (p *Policy) GraceInTimers() int64 { return p.graceInTimers }

// Wait returns the period of a Wait or DefaultWait, or 0.
func (p *Policy) Wait() time.Duration { return p.wait }

// EndsOnWallClock reports whether the wait also ends without further events.
func (p *Policy) EndsOnWallClock() bool { return p.endsOnWallClock }

// FollowsLog reports whether a Sorted step folds its events in the order of their offsets, whatever their times are.
func (p *Policy) FollowsLog() bool { return p.followsLog }

func (p *Policy) FiltersJumps() bool { return p.filtersJumps }

// OnlyDelayedLinks returns the links of OneSourceDelayingLinks, and nil for any other input. The caller must not change them.
func (p *Policy) OnlyDelayedLinks() []string { return p.onlyLinks }

// DelaysCalls reports whether a wait applies to the clock of the calls.
func (p *Policy) DelaysCalls() bool { return p.wait > 0 && p.onlyLinks == nil }

// DelaysLink reports whether a wait applies to a link.
func (p *Policy) DelaysLink(topic string) bool {
	return p.DelaysCalls() || slices.Contains(p.onlyLinks, topic)
}

// EventTimeWait returns the part of the wait that only further events can end.
func (p *Policy) EventTimeWait() int64 {
	if p.endsOnWallClock {
		return 0
	}
	return p.wait.Milliseconds()
}
