package stream

import (
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/definition"
)

// This file has the rule of lateness: an event counts at its own time, unless its step has closed what it would change.
//
// An event that is behind its partition by more than the wait has a place besides its own time. That is the earliest time which
// the steps have not passed, and there they take it. Both times travel in the links, so a sender knows what its receivers have
// closed. Times are Unix milliseconds.
//
// An event can be found late in these places, in this order. They cannot be one, because the later ones need a key's state, which
// only that key's call may read.
//
//  1. Its sender asks intake.isLate of each receiver, in lateLinks, and reports the event instead of writing it to that link.
//  2. The receiver's dispatcher finds it behind the cutoff, and asks the same function through step.admits. call.Spec.tooLateToWait only
//     acts on that verdict, and only in a flow.
//  3. Before an admitted row of an AsOf is stored, call.Call.isSuperseded looks for a newer one of its key. Such a row is both behind and late.
//  4. When its turn has come, foldRecord asks windowHasClosed again, because an earlier release or setting may have admitted a stored event.
//  5. The operation's fold returns errLate: for a closed session, a join's partner that is gone, a replaced row of an AsOf, or a replayed
//     event that a Latest cannot order. Updating windows judge by their expiry clock, and return windowing.ErrPartlyClosed if only some have been dropped.

// arrival describes an event as it reaches a step. The zero value is punctual.
type arrival struct {
	own, place int64
	linkPlace  int64  // the place of its results; see call.Times
	redriven   bool   // an operator has replayed it
	sequence   string // see format.StreamSequence
	timeRange  call.ArrivalRange
}

func (a arrival) isBehind() bool { return a.own < a.place }

// intake is one input of a step.
type intake struct {
	step    *step
	side    string // of a link
	cutsOff bool   // it has the events of a source with Grace
	isTable bool   // it has the rows of an AsOf
}

// timerTolerance is how far an event may be behind a fold with timers. The job cannot know what those have closed.
const timerTolerance = time.Minute

// isLate reports whether the step has closed what an event would change. Where that depends on the key's state, it returns
// false, and the step's fold returns errLate: for a closed session, a deleted or unmatched partner, or a replaced row. It also
// does so for updating windows, because only their step knows which it has dropped.
func (in *intake) isLate(a arrival) bool {
	switch s := in.step; {
	case !a.isBehind(), s.Kind == definition.KindSource, in.isTable: // a source's step closes nothing, and an AsOf judges a row by its key's state
		return false
	case in.cutsOff && !a.redriven: // Grace would make the replay of a late event late again
		return true
	case s.hasTimer:
		return a.place-a.own > timerTolerance.Milliseconds() && !a.redriven
	default:
		return s.windowHasClosed(a)
	}
}

// windowHasClosed is the part of isLate that applies to a count or aggregate.
func (s *step) windowHasClosed(a arrival) bool {
	switch {
	case s.windows == nil, !a.isBehind():
		return false
	case s.windows.AreSessions():
		return !s.expectsDelays() // it has not kept track of its closed sessions
	default:
		return s.windows.HaveClosed(a.own, a.place)
	}
}

// errLate makes a fold report its event as late. The fold must have changed nothing.
var errLate = windowing.ErrClosed

// expectsDelays reports whether events can reach the step behind their time without an operator's help. It must then remember
// more of what it has closed.
func (s *step) expectsDelays() bool { return s.origins.lackGrace }

// holdsDelayed reports whether a step that decides by a key's state should first let the earlier events of all inputs arrive, so that
// replays agree. That stores the event in a form which release 0.5 refuses, so it needs a setting which that release lacks.
func (s *step) holdsDelayed(layout definition.Step) bool {
	return s.origins.haveWait && !layout.InOrder && len(s.direct) != 1 && layout.TimerOffset() == 0
}

// lateLinks returns the links of s for whose steps an event or result is late.
func (s *step) lateLinks(a arrival) (links []string) {
	a.place = a.linkPlace // the receivers see only its place in the link
	if !a.isBehind() {
		return nil
	}

	for _, link := range s.Links {
		if s.receivers[link].isLate(a) {
			links = append(links, link)
		}
	}
	return links
}

// shiftOf returns how far release 0.5 has moved the time of an event in a link.
func (s *step) shiftOf(record *kgo.Record) (shift int64) {
	if header := format.LastHeader(record.Headers, format.StreamShift); header != nil && s.source == nil {
		shift, _ = strconv.ParseInt(string(header), 10, 64)
	}
	return shift
}

func redriveHeader(record *kgo.Record) []byte {
	return format.LastHeader(record.Headers, format.StreamRedrive)
}

// isForOthers reports whether a record was replayed only for other steps.
func (s *step) isForOthers(record *kgo.Record) bool {
	readers := redriveHeader(record)
	return readers != nil && !slices.Contains(strings.Split(string(readers), ","), s.Group)
}

// userHeaders returns a record's headers without those that an arrival holds.
func userHeaders(headers []kgo.RecordHeader) []kgo.RecordHeader {
	return slices.DeleteFunc(slices.Clone(headers), func(h kgo.RecordHeader) bool {
		return h.Key == format.StreamRedrive || h.Key == format.StreamShift || h.Key == format.StreamSequence || h.Key == call.ArrivalHeader
	})
}

// lateEvent reports that the step, or else the given links, have missed the event of a call. Each reader of a source writes its
// own record, because they are at different offsets when the grace period changes.
func (s *step) lateEvent(a arrival, links []string) call.Delivery {
	var readers []string
	if s.Kind != definition.KindSource {
		readers = []string{s.Group}
	}
	return call.Delivery{Late: true, Consumers: links, Missed: func(links []string) call.Missed {
		return call.Missed{Address: append(s.address(links, readers), eventTimeHeader(a.own))}
	}}
}

// partlyLateEvent reports that only some of an event's windows have taken it. The record names no reader, so that no release of
// fencectl replays it: those windows would count it twice, and the others never come back.
func (s *step) partlyLateEvent(a arrival) call.Delivery {
	return call.Delivery{Late: true, Missed: func([]string) call.Missed {
		return call.Missed{Address: append(s.address(nil, nil), eventTimeHeader(a.own), noReplayHeader(format.NoReplayOfCounted))}
	}}
}
