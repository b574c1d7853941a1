package engine

import (
	"time"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/format"
)

// This file tells the earlier steps of a job which times a partition waits for, through its commit metadata.

// waitingState is what a partition's need follows from.
type waitingState struct {
	finished  int64 // the number of events that have had their call
	isBusy    bool  // events wait in memory, or are being folded
	nextTimer int64 // the watermark that the earliest timer waits for; timer.Never without one, and not positive if it is unknown
	hadTimer  bool  // a key of this step has had a timer in this member
}

type timeNeed struct {
	last     waitingState
	changed  time.Time
	declared format.TimeNeed
}

// update records the partition's state, and returns which advances of event time the partition needs to hear
// of. Upstream steps announce other advances only rarely. A step that needs time only for expiries needs no
// advance until it has had a timer. A partition that has been quiet for QuietAfter needs none before its next
// timer. Any other partition needs all advances, which is the zero value.
func (n *timeNeed) update(settings call.NeedSettings, state waitingState, now time.Time) format.TimeNeed {
	if state != n.last {
		n.last = state
		n.changed = now
	}

	isTimeless := settings.DeclaresNoNeed && !state.hadTimer && state.nextTimer == timer.Never
	isQuiet := settings.QuietAfter > 0 && !state.isBusy && now.Sub(n.changed) >= settings.QuietAfter
	switch {
	case isTimeless && state.finished > 0:
		return format.TimeNeed{Kind: format.NeedsNone}
	case isTimeless:
		return format.TimeNeed{Kind: format.NeedsNoneYet}
	case isQuiet && state.nextTimer > 0:
		return format.TimeNeed{Kind: format.NeedsFrom, From: state.nextTimer}
	}
	return format.TimeNeed{}
}
