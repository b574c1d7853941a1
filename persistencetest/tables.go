package persistencetest

import (
	"maps"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
)

// This file decides what Check can compare in a job with tables. Their final rows are the same in every run. The updates that
// lead there are not, and neither is a lookup of a row that changes after its event.

// updatingPrefix begins the kind of each step with updating windows.
const updatingPrefix = "updating-"

// timersOnlyDropState reports whether no result depends on the step's timers.
func (s step) timersOnlyDropState() bool {
	return s.kind == definition.KindLatest || strings.HasPrefix(s.kind, updatingPrefix)
}

// timedInputs returns the inputs that have an event time.
func (s step) timedInputs() []string {
	return slices.DeleteFunc(s.inputs(), func(topic string) bool { return slices.Contains(s.tableInputs, topic) })
}

type graph []step

// upstreamOf returns the steps that lead to some inputs, and the source topics that do. Both may have duplicates.
func (g graph) upstreamOf(inputs []string) (steps []step, sources []string) {
	for _, topic := range inputs {
		i := slices.IndexFunc(g, func(s step) bool { return slices.Contains(s.links, topic) })
		if i < 0 {
			sources = append(sources, topic)
			continue
		}

		earlier, theirSources := g.upstreamOf(g[i].inputs())
		steps = append(append(steps, earlier...), g[i])
		sources = append(sources, theirSources...)
	}
	return steps, sources
}

func (g graph) withUpstream(s step) []step {
	earlier, _ := g.upstreamOf(s.inputs())
	return append(earlier, s)
}

func (s step) lookupTableInputs() []string {
	if s.kind != definition.KindLookup {
		return nil
	}
	return slices.DeleteFunc(s.inputs(), func(topic string) bool { return slices.Contains(s.awaitingInputs, topic) })
}

// lookupSources returns the source topics of the tables that any step looks up.
func (g graph) lookupSources() []string {
	var tables []string
	for _, s := range g {
		tables = append(tables, s.lookupTableInputs()...)
	}
	_, sources := g.upstreamOf(tables)
	return sources
}

// lookupRowsFirst returns the events with those of the given topics in front.
func lookupRowsFirst(events []*kgo.Record, lookupSources []string) []*kgo.Record {
	var rows, others []*kgo.Record
	for _, e := range events {
		if slices.Contains(lookupSources, e.Topic) {
			rows = append(rows, e)
		} else {
			others = append(others, e)
		}
	}
	return append(rows, others...)
}

// dependsOnTiming reports whether a step can give other results in each run, even after lookupRowsFirst.
func (g graph) dependsOnTiming(s step) bool {
	switch s.kind {
	case definition.KindFold, definition.KindTotal:
		return len(s.tableInputs) > 0
	case definition.KindLookup:
		tableSteps, _ := g.upstreamOf(s.lookupTableInputs())
		_, eventSources := g.upstreamOf(s.awaitingInputs)

		rowsWaitForTime := slices.ContainsFunc(tableSteps, func(s step) bool { return s.waitsForTime })
		eventsComeWithRows := overlap(eventSources, g.lookupSources())
		eventsAreUpdates := overlap(s.awaitingInputs, s.tableInputs)
		return rowsWaitForTime || eventsComeWithRows || eventsAreUpdates
	}
	return false
}

func overlap(a, b []string) bool {
	return slices.ContainsFunc(a, func(name string) bool { return slices.Contains(b, name) })
}

// hasRepeatableState reports whether a step's state is the same after every run. That of a table's steps also shows in which order
// the rows came, and which windows have been dropped so far.
func (g graph) hasRepeatableState(s step) bool {
	return !s.emitsRows && !slices.ContainsFunc(g.withUpstream(s), g.dependsOnTiming)
}

// unrepeatableOutputs returns the outputs that can differ between correct runs, in more than a table's intermediate rows.
func (g graph) unrepeatableOutputs() (topics []string) {
	for _, s := range g {
		varies := slices.ContainsFunc(g.withUpstream(s), g.dependsOnTiming)
		for _, topic := range s.outputs {
			hasUpdatesAsEvents := s.emitsRows && !s.isSource && !slices.Contains(s.tableOutputs, topic)
			if varies || hasUpdatesAsEvents {
				topics = append(topics, topic)
			}
		}
	}
	return topics
}

// finalRows returns the last record of each key, unless that is a tombstone.
func finalRows(records []*kgo.Record) (rows []*kgo.Record) {
	last := make(map[string]*kgo.Record)
	for _, r := range records {
		last[string(r.Key)] = r
	}

	for _, key := range slices.Sorted(maps.Keys(last)) {
		if last[key].Value != nil {
			rows = append(rows, last[key])
		}
	}
	return rows
}
