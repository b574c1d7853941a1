package stream

import (
	"time"

	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/demand"
)

// This file says for which times the results of each step can wait; see package demand.

// everyTime is the demand.Step.Period of a step whose results can wait for any time.
const everyTime = 1

// longKeep is the time from which state counts as kept for long. Dropping it a few seconds late then concerns only events that
// a replay could treat differently anyway.
const longKeep = time.Hour

// demands returns the demand of each step that gets its time from links, by name.
func (j *jobGraph) demands() map[string]*demand.Step {
	all := make(map[string]*demand.Step)
	for _, s := range j.activeSteps() {
		if s.source != nil || s.ReadsOnlyRows() {
			continue
		}

		d := s.demand()
		all[s.Name] = d
		for i, in := range s.Inputs {
			// Senders come before their receivers. No time passes through a table.
			if sender := all[s.senders[i].Name]; sender != nil && !in.IsTable {
				sender.Receivers[in.Topic] = d
			}
		}
	}
	return all
}

// demand describes a step that reads events from links.
func (s *step) demand() *demand.Step {
	d := &demand.Step{Name: s.Name, Period: everyTime, Sorts: s.InOrder, Receivers: make(map[string]*demand.Step)}
	switch s.Kind {
	case definition.KindCount, definition.KindAggregate:
		d.Period = s.windows.EndPeriod(0)
	case definition.KindUpdatingCount, definition.KindUpdatingAggregate: // no update waits, but an event is late once its window was dropped
		d.Period = s.dropPeriod
	case definition.KindLookup, definition.KindLatest, definition.KindTotal: // Latest only forgets its deletions, after a day
		if !s.InOrder {
			d.Period = 0
			d.HasNoUse = s.Kind != definition.KindLatest && s.timedInputs() == 1
		}
	case definition.KindFold:
		d.MayExpire = !s.InOrder && !s.hasTimer
	}
	return d
}

// timedInputs returns the number of the step's inputs that have event time.
func (s *step) timedInputs() (count int) {
	for _, in := range s.Inputs {
		if !in.IsTable {
			count++
		}
	}
	return count
}
