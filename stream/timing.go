package stream

import (
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/timing"
	"github.com/kafkafence/persistence/stream/internal/definition"
)

// This file builds the timing.Policy of a step. wait.go decides on the delay of its input.

// timeNeeds is what an operation says about time. The rest follows from the step's inputs and its stored layout.
type timeNeeds struct {
	linkDelay time.Duration // how far its results can be behind its clock

	keepsClosed bool // see timing.Arrival
	// dependsOnOrder says that its fold judges a delayed event by a key's state, so the order of the inputs can change the results.
	// It requires keepsClosed wherever events can be delayed.
	dependsOnOrder bool

	keep time.Duration // if it is set, the operation's timers only drop state; see timing.Expiring
}

// policy returns the step's treatment of time. layout is that of step.build.
func (s *step) policy(needs timeNeeds, layout definition.Step) (timing.Policy, error) {
	if s.ReadsOnlyRows() {
		return timing.Rows(s.source != nil && len(s.Inputs) == 1), nil
	}

	// A delay without a link would keep a step of one log from folding at once.
	var linkDelay time.Duration
	if len(s.Links) > 0 {
		linkDelay = needs.linkDelay
	}
	isAdmitted := func(record *kgo.Record, own, place int64) bool { return s.admits(record, own, place) }
	return timing.Step(s.timeInput(), s.mode(needs, layout), linkDelay, isAdmitted)
}

// mode chooses when the step folds an event: at once, or when its time has come. layout can differ from the step after a deploy.
func (s *step) mode(needs timeNeeds, layout definition.Step) timing.Mode {
	switch {
	case needs.keep > 0:
		return timing.Expiring{Keep: needs.keep}
	case layout.InOrder:
		// The layout stays in order after the user has added AnyOrder. A join goes on sorting, because its order is not the user's choice.
		return timing.Sorted{Draining: !s.InOrder && s.Kind != definition.KindJoin, KeepsClosed: needs.keepsClosed}
	case needs.dependsOnOrder && s.holdsDelayed(layout): // only delayed events wait, so that replays agree on them
		return timing.Holding{}
	case s.Kind == definition.KindSource: // it has no timers, and its link delay already holds the time back by the grace period
		return timing.Arrival{InTimers: s.grace()}
	}
	return timing.Arrival{InTimers: layout.TimerOffset(), KeepsClosed: needs.keepsClosed}
}

// keepsDeadlines reports whether the step is a fold with timers behind Source.ArrivalTime, or passes single events on to one.
// Keeping a deadline moves all earlier events of the key, so no source may have event times of its own.
func (s *step) keepsDeadlines() bool {
	passesEvents := s.Kind == definition.KindSource || s.Kind == definition.KindFold || s.Kind == definition.KindLookup || s.Kind == definition.KindAsOf
	hasOnlyArrivalTime := s.origins.haveArrivalTime && !s.origins.lackArrivalTime
	if !hasOnlyArrivalTime || !passesEvents || s.EmitsRows {
		return false
	}
	return s.hasTimer || slices.ContainsFunc(s.Links, func(link string) bool { return s.receivers[link].step.keepsDeadlines() })
}

// admits implements timing.Admits. A record for other steps gets no place, so that it is skipped at once instead of being stored.
func (s *step) admits(record *kgo.Record, own, place int64) bool {
	a := arrival{own: own, place: place, redriven: redriveHeader(record) != nil}
	return !s.isForOthers(record) && !s.intakes[record.Topic].isLate(a)
}
