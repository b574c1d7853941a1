package eventtime

import (
	"time"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/member/demand"
)

// This file says for which times the results of each step can wait; see package demand.

// everyTime is the demand.Step.Period of a step whose results can wait for any time.
const everyTime = 1

// LongGrace is the shortest grace period that counts as long. Dropping state a few seconds late then concerns only
// events that a replay could treat differently anyway.
const LongGrace = time.Hour

// Demands returns the demand of each step that gets its time from links, by name.
func Demands(j *graph.Job) map[string]*demand.Step {
	all := make(map[string]*demand.Step)
	for _, s := range j.ActiveSteps() {
		if s.Source != nil || s.ReadsOnlyRows() {
			continue
		}

		d := demandOf(s)
		all[s.Name] = d
		for i, in := range s.Inputs {
			// Senders come before their receivers. No time passes through a table.
			if sender := all[s.Senders[i].Name]; sender != nil && !in.IsTable {
				sender.Receivers[in.Topic] = d
			}
		}
	}
	return all
}

func demandOf(s *graph.Step) *demand.Step {
	d := &demand.Step{Name: s.Name, Period: everyTime, Sorts: s.InOrder, Receivers: make(map[string]*demand.Step)}
	switch s.Kind {
	case definition.KindCount, definition.KindAggregate:
		d.Period = s.FinalWindows.EndPeriod(0)
	case definition.KindUpdatingCount, definition.KindUpdatingAggregate: // no update waits, but an event is late once its window was dropped
		d.Period = s.DropPeriod
	case definition.KindLookup, definition.KindLatest, definition.KindTotal: // Latest only forgets its deletions, after a day
		if !s.InOrder {
			d.Period = 0
			d.OnlyReportsTime = s.Kind != definition.KindLatest && timedInputs(s) == 1
		}
	case definition.KindFold:
		d.MayExpire = !s.InOrder && !s.HasTimer
	}
	return d
}

func timedInputs(s *graph.Step) (count int) {
	for _, in := range s.Inputs {
		if !in.IsTable {
			count++
		}
	}
	return count
}
