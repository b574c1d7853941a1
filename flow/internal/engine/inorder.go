package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/codecs"
	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/format"
)

// This file has the rules of Spec.InOrder. The steps that apply them are in worker_inorder.go.

// checkInOrder validates InOrder, Grace and TieOrder.
func (s *Spec) checkInOrder(invalid func(string, ...any)) {
	if s.Grace < 0 {
		invalid("Grace %v: must not be negative", s.Grace)
	}
	if s.InOrder && s.Clock != WatermarkClock {
		invalid("InOrder: requires WatermarkClock")
	}
	if len(s.TieOrder) > 0 && !s.InOrder {
		invalid("TieOrder %q: has no effect without InOrder; see also persistence.MergeTieOrder", s.TieOrder)
	}
	for i, topic := range s.TieOrder {
		if slices.Contains(s.TieOrder[:i], topic) {
			invalid("TieOrder %q: listed twice; list each input at most once", topic)
		}
	}
}

// timerDelay returns the milliseconds by which the watermark must pass a timer or a waiting event.
func (s *Spec) timerDelay() int64 {
	switch {
	case !s.InOrder && s.Step == nil:
		return 0
	case !s.InOrder:
		return s.Grace.Milliseconds() - s.Step.TimerOffset
	case s.foldsAtOnce():
		return 0 // the only input is one log, whose later events of the same time also come later
	}
	return s.Grace.Milliseconds() + 1
}

// timerClock returns the time up to which timers and waiting events are due at a stream time or watermark. With
// InOrder, every event that is yet to come and is not late is to be folded after those.
func (s *Spec) timerClock(watermark int64) int64 {
	if watermark <= 0 || watermark >= format.EndOfTime {
		return watermark
	}
	return max(watermark-s.timerDelay(), 0)
}

// watermarkAt is the inverse of timerClock. It returns 0 until the watermark has exceeded the delay.
func (s *Spec) watermarkAt(clock int64) int64 {
	if clock == 0 || clock >= format.EndOfTime {
		return clock
	}
	return clock + s.timerDelay()
}

// isOrdered reports whether a task's event is to be folded in time order.
func (s *Spec) isOrdered(t *task) bool {
	return s.InOrder && t.forwarded == nil && t.err == nil && len(t.key) > 0 && !t.late
}

// mustWait reports whether an event that has just arrived is to be stored with its key, which has the given timers.
func (s *Spec) mustWait(t *task, timers []timer.Timer) bool {
	if s.Step != nil && s.Step.AnyOrder {
		return false
	}
	return s.isOrdered(t) && (!t.inTurn || len(timers) > 0 && timers[0].At <= t.eventTime)
}

// lookAhead sets the clocks of a worker's share of one poll, and marks the events that are in turn. clock is the
// timerClock after the poll, so all events up to it have been dispatched. A sorted backlog is then hardly stored.
func (s *Spec) lookAhead(tasks []task, clock int64) {
	// A follower sums up the later tasks of the keys that share its slot.
	type follower struct {
		time  int64 // the lowest time; 0 if there is no task
		input int32 // the input of all tasks with that time, if their offsets order them, and otherwise -1
	}
	followers, earliest := make([]follower, 2*len(tasks)+1), int64(timer.Never)
	for i := len(tasks) - 1; i >= 0; i-- {
		if t := &tasks[i]; s.isOrdered(t) {
			own, next := follower{max(t.eventTime, 1), t.source.input}, &followers[shard(t.key, len(followers))]
			if t.rekeyed || t.eventTime == 0 {
				own.input = -1
			}
			first := next.time == 0 || own.time < next.time || own == *next && own.input >= 0
			if first {
				*next = own
			} else if own.time == next.time {
				next.input = -1
			}
			// Earlier events of other keys count too, so that the partition's outputs are in time order.
			t.inTurn, t.inputTime = first && t.eventTime > 0 && t.eventTime <= min(clock, earliest), t.eventTime
			earliest = min(earliest, own.time)
		}
		tasks[i].streamTime = min(clock, earliest-1)
	}
}

// judgesLateness reports whether the engine applies Spec.Grace. Otherwise the fold decides which events are late.
func (s *Spec) judgesLateness() bool { return s.InOrder || s.Step != nil && s.Clock == WatermarkClock }

// tooLateToWait reports whether the engine reports an event as late instead of calling the fold.
func (s *Spec) tooLateToWait(t *task) bool { return t.late && s.Step == nil }

// tieRanks returns each input's place among events of the same time: first those in Spec.TieOrder, then those in
// mergeOrder, and then the others.
func (s *Spec) tieRanks(inputs []persistence.Input, mergeOrder []string) ([]int, error) {
	var topics []string
	for _, in := range inputs {
		topics = append(topics, in.Topic)
	}
	for _, topic := range s.TieOrder {
		if !slices.Contains(topics, topic) {
			return nil, fmt.Errorf("flow: Spec.TieOrder has %q, which is not among the input topics %q; remove it, or add the topic to kgo.ConsumeTopics", topic, topics)
		}
	}
	order := slices.Concat(s.TieOrder, mergeOrder, topics[:1], slices.Sorted(slices.Values(topics)))
	ranks := make([]int, len(topics))
	for i, topic := range topics {
		ranks[i] = slices.Index(order, topic)
	}
	return ranks, nil
}

var errWaitingEvents = errors.New("flow: the partition has events that wait to be folded in time order, but Spec.InOrder is not set; " +
	"set it again until they are folded (see docs/operate/upgrades.md)")

// checkWaitingTag is checkEntryTag for a waiting event.
func (s *Spec) checkWaitingTag(tag string) error {
	switch {
	case tag != format.WaitingTag:
		return fmt.Errorf("flow: waiting events: %w: found %.100q; upgrade the library", codecs.ErrNewerSnapshot, tag)
	case !s.InOrder:
		return errWaitingEvents
	}
	return nil
}

// waitingContexts keeps the Context of waiting events, which cannot be stored, so that their traces continue. It is
// guarded by worker.mu.
type waitingContexts map[inputOffset]context.Context

// maxWaitingContexts limits a worker's waitingContexts. Further events lose their Context.
const maxWaitingContexts = 4096

func (m *waitingContexts) put(t *task) {
	if t.event.Context == nil || len(*m) >= maxWaitingContexts {
		return
	}
	if *m == nil {
		*m = make(waitingContexts)
	}
	(*m)[inputOffset{offset: t.source.offset, input: t.source.input}] = t.event.Context
}

func (m waitingContexts) take(source inputOffset) context.Context {
	ctx := m[source]
	delete(m, source)
	return ctx
}
