package plainloop

import (
	"fmt"
	"maps"
	"time"

	"github.com/kafkafence/persistence"
)

// This file connects a valueFunction to a module, and to the plain loop.

// moduleValues is the valueWorld of a member.
type moduleValues struct {
	*moduleCall
	states map[string]*persistence.State[value]
}

func (m moduleValues) at(s slot) persistence.Value[value] {
	if s.id == "" {
		return m.states[s.state].Value
	}
	return m.states[s.state].Sub(s.id)
}

func (m moduleValues) get(s slot) (value, error) {
	v, found, err := m.at(s).Get(m.record)
	if err == nil && found != (v != value{}) {
		return v, fmt.Errorf("the call of Get of %s returns %v and %t", s, v, found)
	}
	return v, err
}

func (m moduleValues) all(key, state string) (map[string]value, error) {
	if m.call.loop != sequential { // ProcessAtomically cannot list values
		return allByGetting(m, key, state)
	}

	values := make(map[string]value)
	previous := ""
	for entry, err := range m.states[state].All(m.record) {
		if err != nil {
			return nil, err
		}
		if len(values) > 0 && entry.ID <= previous {
			return nil, fmt.Errorf("the call of All yields the ID %q after %q", entry.ID, previous)
		}

		values[entry.ID] = entry.Value
		previous = entry.ID
	}
	return values, nil
}

func (m moduleValues) put(s slot, v value) error { return m.at(s).Put(m.record, v) }

func (m moduleValues) putUntil(s slot, v value, deadline int64) error {
	return m.at(s).PutUntil(m.record, v, time.UnixMilli(deadline))
}

func (m moduleValues) remove(s slot) error { return m.at(s).Delete(m.record) }

// allByGetting is the definition of State.All.
func allByGetting(w valueWorld, key, state string) (map[string]value, error) {
	values := make(map[string]value)
	for _, id := range valueIDs {
		v, err := w.get(slot{key, state, id})
		if err != nil {
			return nil, err
		}
		if v != (value{}) {
			values[id] = v
		}
	}
	return values, nil
}

// storedValue is a value with its deadline.
type storedValue struct {
	value    value
	deadline int64 // 0 for none
}

func (v storedValue) isDueBy(t int64) bool { return v.deadline != 0 && v.deadline <= t }

func (v storedValue) String() string {
	if v.deadline == 0 {
		return fmt.Sprint(v.value)
	}
	return fmt.Sprintf("%v until %s", v.value, formatTime(v.deadline))
}

// valueEffect is the valueWorld of the plain loop, for one call.
type valueEffect struct {
	script        *script
	before, after map[slot]storedValue
	outputs       []output
}

func newValueEffect(s *script, before map[slot]storedValue) *valueEffect {
	return &valueEffect{script: s, before: before, after: maps.Clone(before)}
}

func (e *valueEffect) get(s slot) (value, error) { return e.after[s].value, nil }

func (e *valueEffect) all(key, state string) (map[string]value, error) {
	return allByGetting(e, key, state)
}

func (e *valueEffect) put(s slot, v value) error { return e.putUntil(s, v, e.after[s].deadline) }

func (e *valueEffect) putUntil(s slot, v value, deadline int64) error {
	e.after[s] = storedValue{v, deadline}
	return nil
}

func (e *valueEffect) remove(s slot) error {
	delete(e.after, s)
	return nil
}

func (e *valueEffect) emit(key, value string) error {
	e.outputs = append(e.outputs, emitted(e.script, key, value))
	return nil
}

func (e *valueEffect) deadLetter(cause string) error {
	e.after = maps.Clone(e.before)
	e.outputs = []output{deadLetterOf(e.script, cause)}
	return nil
}

func (*valueEffect) pause(time.Duration) {}
