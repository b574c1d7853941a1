package model

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// What happens to a key, as pure functions: the service calls them from its folds and timers,
// and the model one after another.

// State is a key's.
type State struct {
	log   []byte // the numbers of its events and the names of its timers, in order
	sum   int
	fault string // it cannot be encoded, or is too large
}

// effect is what an event or a timer does.
type effect struct {
	state    State
	outputs  []string
	timers   []Timer
	skipped  bool
	looked   bool // the state is as it was
	deleted  bool
	tooLarge bool // an output is
}

// Timer is set, or cancelled if Due is 0. Without a name it is the key's expiry.
type Timer struct {
	Name string
	Due  int64 // in milliseconds since 1970; in a Program, since the beginning of its round
}

// with returns the state after something more; s stays as it is.
func (s State) with(what string) State {
	s.log = append(slices.Clip(s.log), what...)
	return s
}

func (e Event) obey(s State, exists bool) effect {
	if e.Do == "skip" || e.Do == "once" && exists {
		return effect{skipped: true}
	}
	looked := e.Do == "look"
	if !looked {
		s = s.with(fmt.Sprintf("%d.", e.N))
		s.sum += e.Add
	}
	if e.Fault == "unencodable" || e.Fault == "large" {
		s.fault = e.Fault
	}
	f := effect{state: s, looked: looked, timers: e.Timers, deleted: e.Do == "delete", tooLarge: e.Fault == "large output"}
	for i := range e.Emit {
		f.outputs = append(f.outputs, fmt.Sprintf("%d/%d after %s", e.N, i, s.log))
	}
	return f
}

// becomes is what a transform makes of the event.
func (e Event) becomes() (outputs []string) {
	for i := range e.Emit {
		outputs = append(outputs, fmt.Sprintf("%d/%d", e.N, i))
	}
	return outputs
}

// call is what a timer does, by its name: "emit", "delete" the key, "cancel" or "move"
// the one that emits to the end of the round, and "fails", always, or is refused for a "large" output; others only
// leave their name.
func call(name string, s State, at int64) effect {
	f := effect{state: s.with(name + "."), deleted: name == "delete"}
	later := RoundOf(at) + Late
	switch name {
	case "fails", "large":
		return effect{skipped: true}
	case "emit":
		f.outputs = []string{fmt.Sprintf("emit after %s late=%v", f.state.log, at >= later)}
	case "cancel":
		f.timers = []Timer{{Name: "emit"}}
	case "move":
		f.timers = []Timer{{Name: "emit", Due: later}}
	}
	return f
}

// told is what happened to one key: its events, in order, with the times, and what
// came out.
type told struct {
	events   []Placed
	letters  map[int]bool
	calls    int // dead letters of timers
	outputs  []string
	state    string          // encoded; "" for none
	ticks    bool            // they take the sums
	stream   bool            // timers are called by the events' time
	timeless bool            // what timers do does not depend on the time
	refuted  map[string]bool // moments from which it cannot have gone on, where there was a choice
}

// Placed is an event and its round.
type Placed struct {
	Event
	At      int64  // its timestamp
	Began   int64  // the round: all timers that were due well before have been called
	Value   []byte // as it was sent
	Settled int64  // the round: all its events were folded by then
}

// moment is a key in the middle of its history.
type moment struct {
	state  State
	exists bool
	timers map[string]int64
	folded int // events
	wrote  int // outputs
	failed int // timers
}

// after is the moment after an effect, or false if other outputs were seen.
func (m moment) after(f effect, seen []string) (moment, bool) {
	if f.skipped {
		return m, true
	}
	if f.tooLarge || m.wrote+len(f.outputs) > len(seen) || !slices.Equal(seen[m.wrote:m.wrote+len(f.outputs)], f.outputs) {
		return m, false
	}
	m.wrote += len(f.outputs)
	if f.looked {
		return m, true
	}
	if f.deleted {
		m.state, m.exists, m.timers = State{}, false, nil
		return m, true
	}
	m.state, m.exists, m.timers = f.state, true, maps.Clone(m.timers)
	if m.timers == nil {
		m.timers = make(map[string]int64)
	}
	for _, t := range f.timers {
		if t.Due == 0 {
			delete(m.timers, t.Name)
		} else {
			m.timers[t.Name] = t.Due
		}
	}
	return m, true
}

// explains reports whether the history can have happened, with each event folded once, in
// order, and each timer called once. A timer that is due while events of its round are
// folded may come before or after each.
func (h *told) explains(m moment) (possible bool) {
	first := int64(0)
	for _, due := range m.timers {
		if first == 0 || due < first {
			first = due
		}
	}
	done := m.folded == len(h.events)
	if first > 0 && h.mayCall(first, m.folded) {
		here := fmt.Sprint(m)
		if h.refuted[here] {
			return false
		}
		defer func() {
			if !possible {
				h.refute(here)
			}
		}()
		for name, due := range m.timers {
			if due != first {
				continue // the earliest is called first
			}
			next := m
			if name == "" {
				next.state, next.exists, next.timers = State{}, false, nil
			} else {
				next.timers = maps.Clone(m.timers)
				delete(next.timers, name)
				if name == "fails" || name == "large" {
					next.failed++
				}
				var ok bool
				if next, ok = next.after(h.call(name, m.state, due), h.outputs); !ok {
					continue
				}
			}
			if h.explains(next) {
				return true
			}
		}
		if h.mustCall(first, m.folded) {
			return false
		}
	}
	if done {
		return m.wrote == len(h.outputs) && m.failed == h.calls && h.text(m) == h.state
	}
	e := h.events[m.folded]
	m.folded++
	if h.letters[e.N] {
		return h.explains(m)
	}
	next, ok := m.after(e.obey(m.state, m.exists), h.outputs)
	return ok && h.explains(next)
}

func (h *told) refute(moment string) {
	if h.refuted == nil {
		h.refuted = make(map[string]bool)
	}
	h.refuted[moment] = true
}

// mayCall reports whether a timer that is due can have been called before the next event.
func (h *told) mayCall(due int64, next int) bool {
	switch {
	case next == len(h.events):
		return true
	case h.stream:
		return due <= h.events[next].At
	}
	return due <= h.events[next].Settled
}

// mustCall reports whether it must have been. By the events' time, those after the last event
// wait for another key's, which may not come.
func (h *told) mustCall(due int64, next int) bool {
	switch {
	case h.stream:
		return next < len(h.events) && due <= h.events[next].At
	case next == len(h.events):
		return true
	}
	return due < h.events[next].Began
}

func (h *told) call(name string, s State, at int64) effect {
	if h.timeless {
		at = 0
	}
	return call(name, s, at)
}

func (h *told) text(m moment) string {
	if !m.exists {
		return ""
	}
	if h.ticks {
		m.state.sum = 0
	}
	return string(m.state.encode())
}

// expected is what comes out if timers are called after all events of their round, for a
// person.
func (h *told) expected() string {
	var m moment
	var seen []string
	apply := func(f effect) {
		seen = append(seen[:m.wrote:m.wrote], f.outputs...)
		f.tooLarge = false
		m, _ = m.after(f, seen)
	}
	fire := func(before int64) {
		for {
			name, first := "", int64(0)
			for n, due := range m.timers {
				if due < before && (first == 0 || due < first) {
					name, first = n, due
				}
			}
			switch {
			case first == 0:
				return
			case h.stream && before > h.events[len(h.events)-1].At+1:
				return
			case name == "":
				apply(effect{deleted: true})
			default:
				delete(m.timers, name)
				apply(h.call(name, m.state, first))
			}
		}
	}
	for _, e := range h.events {
		if h.stream {
			fire(e.At + 1)
		} else {
			fire(e.Began)
		}
		if !h.letters[e.N] {
			apply(e.obey(m.state, m.exists))
		}
	}
	fire(1 << 62)
	return fmt.Sprintf("state %q, outputs %q", h.text(m), seen[:m.wrote])
}

func (s State) encode() []byte {
	text := fmt.Appendf(nil, "%d %s", s.sum, s.log)
	if s.fault == "large" {
		text = append(text, strings.Repeat(" ", TooLarge)...)
	}
	return text
}

func decode(data []byte) (s State, err error) {
	sum, log, _ := bytes.Cut(data, []byte(" "))
	if s.log = bytes.TrimRight(log, " "); len(s.log) < len(log) {
		s.fault = "large"
	}
	_, err = fmt.Sscan(string(sum), &s.sum)
	return s, err
}
