package window_test

import (
	"cmp"
	"fmt"
	"slices"
)

// This file is a sequential model of the package. It shares no code with it, has no timers, and
// computes each result from the complete input logs. Times are in milliseconds.

// logged is an event in an input log.
type logged struct {
	name    string // unique
	input   int
	key, id string // the state key, after any rekeying, and the deduplication ID
	at      int64
	now     int64 // the highest time in its input partition, up to this event
}

// outcome is the observable result of a program, in sorted lists.
type outcome struct {
	Results []string
	Late    []string
	Updates int // results of window.Updates, without retractions
}

func (o outcome) sorted() outcome {
	slices.Sort(o.Results)
	slices.Sort(o.Late)
	return o
}

func (p *program) model() outcome {
	byKey := make(map[string][]logged)
	for _, partition := range p.logs {
		var now int64
		for _, e := range partition.events {
			now = max(now, e.at)
			e.now = now
			byKey[e.key] = append(byKey[e.key], e)
		}
	}
	var o outcome
	for key, events := range byKey {
		switch p.Operation {
		case "tumbling", "hopping":
			p.modelTimeWindows(&o, key, events)
		case "sessions":
			p.modelSessions(&o, key, events)
		case "join", "leftjoin":
			p.modelJoin(&o, key, p.withinGrace(&o, events))
		case "deduplicate":
			p.modelDeduplication(&o, key, p.withinGrace(&o, events))
		}
	}
	if !p.Updates {
		o.Updates = 0
	}
	return o.sorted()
}

func (p *program) withinGrace(o *outcome, events []logged) (accepted []logged) {
	for _, e := range events {
		if e.now-e.at > p.Grace {
			o.Late = append(o.Late, e.name)
		} else {
			accepted = append(accepted, e)
		}
	}
	return accepted
}

func (p *program) addWindow(o *outcome, key string, start, end int64, names []string) {
	o.Results = append(o.Results, fmt.Sprintf("%s %d-%d=%v", key, start, end, slices.Sorted(slices.Values(names))))
	o.Updates += len(names)
}

func (p *program) modelTimeWindows(o *outcome, key string, events []logged) {
	windows := make(map[int64][]string)
	for _, e := range events {
		late := false
		for start := e.at; start >= 0 && start > e.at-p.Size; start-- {
			switch {
			case start%p.Advance != 0:
			case e.now >= start+p.Size+p.Grace:
				late = true
			default:
				windows[start] = append(windows[start], e.name)
			}
		}
		if late {
			o.Late = append(o.Late, e.name)
		}
	}
	for start, names := range windows {
		p.addWindow(o, key, start, start+p.Size, names)
	}
}

func (p *program) modelSessions(o *outcome, key string, events []logged) {
	type session struct {
		start, end int64
		names      []string
	}
	if !p.singleSource() {
		// The sessions are the runs of the accepted events in time order.
		events = slices.SortedFunc(slices.Values(p.withinGrace(o, events)), func(a, b logged) int { return cmp.Compare(a.at, b.at) })
		for i := range events {
			events[i].now = events[i].at
		}
	}
	var all []session
	for _, e := range events {
		isOpen := func(s session) bool { return e.now-s.end <= p.Size+p.Grace }
		joined, others := session{e.at, e.at, []string{e.name}}, []session(nil)
		for _, s := range all {
			if isOpen(s) && s.start-p.Size <= e.at && e.at <= s.end+p.Size {
				joined = session{min(s.start, joined.start), max(s.end, joined.end), slices.Concat(s.names, joined.names)}
			} else {
				others = append(others, s)
			}
		}
		if isOpen(joined) {
			all = append(others, joined)
		} else {
			o.Late = append(o.Late, e.name)
		}
	}
	for _, s := range all {
		p.addWindow(o, key, s.start, s.end, s.names)
	}
}

func (p *program) modelJoin(o *outcome, key string, events []logged) {
	for _, left := range events {
		if left.input != 0 {
			continue
		}
		matched := false
		for _, right := range events {
			if right.input == 1 && left.at-right.at <= p.Size && right.at-left.at <= p.Advance {
				o.Results, matched = append(o.Results, fmt.Sprintf("%s %s+%s", key, left.name, right.name)), true
			}
		}
		if !matched && p.Operation == "leftjoin" {
			o.Results = append(o.Results, fmt.Sprintf("%s %s+", key, left.name))
		}
	}
}

func (p *program) modelDeduplication(o *outcome, key string, events []logged) {
	if !p.singleSource() {
		slices.SortFunc(events, func(a, b logged) int { return cmp.Compare(a.at, b.at) })
	}
	var forwarded []logged
	for _, e := range events {
		if !slices.ContainsFunc(forwarded, func(f logged) bool { return f.id == e.id && max(f.at-e.at, e.at-f.at) <= p.Size }) {
			forwarded = append(forwarded, e)
			o.Results = append(o.Results, key+" "+p.describeForwarded(e))
		}
	}
}

// describeForwarded omits the name if a hash chooses among events with the same time.
func (p *program) describeForwarded(e logged) string {
	if !p.singleSource() {
		e.name = ""
	}
	return fmt.Sprintf("%s@%d %s", e.id, e.at, e.name)
}
