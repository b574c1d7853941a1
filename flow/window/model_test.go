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
		case "sliding":
			p.modelSliding(&o, key, events)
		case "calendar":
			p.modelCalendar(&o, key, events)
		case "sessions":
			p.modelSessions(&o, key, events)
		case "join", "leftjoin", "outerjoin", "selfjoin":
			p.modelJoin(&o, key, atMostBehind(&o, events, p.Size+p.Advance+p.Grace))
		case "deduplicate":
			p.modelDeduplication(&o, key, atMostBehind(&o, events, p.Size+p.Grace))
		}
	}
	if !p.Updates {
		o.Updates = 0
	}
	return o.sorted()
}

// atMostBehind reports the events that are more than limit behind their input as late, and returns the others.
func atMostBehind(o *outcome, events []logged, limit int64) (accepted []logged) {
	for _, e := range events {
		if e.now-e.at > limit {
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

func (p *program) modelCalendar(o *outcome, key string, events []logged) {
	windows, zone := make(map[[2]int64][]string), zoneNamed(p.Calendar.Zone)
	var start, end int64
	for _, e := range events {
		if e.at < start || e.at >= end {
			start, end = p.Calendar.bounds(zone, e.at)
		}
		if bounds := [2]int64{start, end}; e.now < end+p.Grace {
			windows[bounds] = append(windows[bounds], e.name)
		} else {
			o.Late = append(o.Late, e.name)
		}
	}
	for bounds, names := range windows {
		p.addWindow(o, key, bounds[0], bounds[1], names)
	}
}

func (p *program) modelSessions(o *outcome, key string, events []logged) {
	type session struct {
		start, end int64
		names      []string
	}
	if !p.singleSource() {
		// The sessions are the runs of the accepted events in time order.
		events = slices.SortedFunc(slices.Values(atMostBehind(o, events, p.Grace)), func(a, b logged) int { return cmp.Compare(a.at, b.at) })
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
	emitsUnmatched := [...]bool{p.Operation == "leftjoin" || p.Operation == "outerjoin", p.Operation == "outerjoin"}
	matched := make(map[string]bool)
	for _, left := range events {
		for _, right := range events {
			// findsOpen reports whether e arrives while the window of the left or of the right event is open.
			findsOpen := func(e logged) (leftWindow, rightWindow bool) {
				return e.now-left.at <= p.Advance+p.Grace, e.now-right.at <= p.Size+p.Grace
			}
			leftFindsOwn, leftFindsPartner := findsOpen(left)
			rightFindsPartner, rightFindsOwn := findsOpen(right)
			switch {
			case p.Operation != "selfjoin" && (left.input != 0 || right.input != 1):
			case left.at-right.at > p.Size || right.at-left.at > p.Advance:
			case emitsUnmatched[0] && !rightFindsPartner, emitsUnmatched[1] && !leftFindsPartner:
			case leftFindsOwn && rightFindsPartner, rightFindsOwn && leftFindsPartner:
				o.Results = append(o.Results, fmt.Sprintf("%s %s+%s", key, left.name, right.name))
				matched[left.name], matched[right.name] = true, true
			}
		}
	}
	for _, e := range events {
		if p.mayMissPartner(e, emitsUnmatched) {
			o.Late = append(o.Late, e.name)
		}
		if emitsUnmatched[e.input] && !matched[e.name] {
			o.Results = append(o.Results, key+" "+[...]string{e.name + "+", "+" + e.name}[e.input])
		}
	}
}

// mayMissPartner reports whether a punctual partner of the event could fail to pair with it.
func (p *program) mayMissPartner(e logged, emitsUnmatched [2]bool) bool {
	behind := e.now - e.at - p.Grace
	asLeft := behind > p.Advance || (emitsUnmatched[1] && behind > 0)
	asRight := behind > p.Size || (emitsUnmatched[0] && behind > 0)
	switch {
	case p.Operation == "selfjoin":
		return asLeft || asRight
	case e.input == 0:
		return asLeft
	}
	return asRight
}

func (p *program) modelDeduplication(o *outcome, key string, events []logged) {
	if !p.singleSource() {
		slices.SortFunc(events, func(a, b logged) int {
			return cmp.Or(cmp.Compare(max(a.at+p.Grace, a.now), max(b.at+p.Grace, b.now)), cmp.Compare(a.at, b.at))
		})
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
