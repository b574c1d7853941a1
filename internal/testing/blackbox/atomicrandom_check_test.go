package blackbox

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

// This file checks the calls and the committed effects of atomicrandom_test.go.

type pastCall struct {
	script    *recordScript
	ownership int
	began     time.Time
	returned  time.Time // zero unless the call has returned nil
}

func (c pastCall) hasReturned() bool { return !c.returned.IsZero() }

func (c pastCall) hasKeyOf(other pastCall) bool {
	return c.script.key != "" && c.script.key == other.script.key
}

// callHistory lists the calls of all members in the order in which they began. It is safe for concurrent use.
type callHistory struct {
	mu        sync.Mutex
	calls     []pastCall
	takeovers int
}

func (h *callHistory) noteTakeover() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.takeovers++
}

func (h *callHistory) noteCall(s *recordScript) (number int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.calls = append(h.calls, pastCall{script: s, ownership: h.takeovers, began: time.Now()})
	return len(h.calls) - 1
}

func (h *callHistory) noteReturn(number int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.calls[number].returned = time.Now()
}

func (h *callHistory) list() []pastCall {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.calls)
}

func (run *programRun) check() {
	effects := run.committedEffects()
	final := run.w.Values(0)
	byRecord := make(map[int][]scriptEffect)
	for _, e := range effects {
		run.logf("committed %+v", e)
		byRecord[e.Record] = append(byRecord[e.Record], e)
	}

	if !run.hasSerialOrder() {
		assert.NoError(run.t, run.checkEachEffectOnce(byRecord))
	}
	if run.layout.isShared() {
		assert.NoError(run.t, run.checkChains(effects, final))
	}
	if run.hasSerialOrder() {
		assert.NoError(run.t, run.checkSerialOrders(byRecord, final))
	}
	assert.NoError(run.t, run.history.checkOneCallPerRecord(byRecord))

	if !run.losesProgress {
		assert.NoError(run.t, run.checkFinishedStayFinished(effects))
	}
}

// committedEffects returns the effects in the outputs, in their order.
func (run *programRun) committedEffects() []scriptEffect {
	var encoded []string
	for _, r := range run.w.Read("out", 0) {
		effect := r.Value
		for _, header := range r.Headers {
			if header.Key == format.ExceptionMessage { // a dead letter
				effect = header.Value
			}
		}
		encoded = append(encoded, string(effect))
	}

	effects := make([]scriptEffect, len(encoded))
	for i := range effects {
		require.NoError(run.t, json.Unmarshal([]byte(encoded[i]), &effects[i]))
	}
	return effects
}

// simulate applies a record to the states as a serial run would, and returns its observable effects.
func (p programTraits) simulate(s *recordScript, states map[string]string) (effects []scriptEffect) {
	seen := ""
	for _, key := range s.reads {
		seen += states[key] + ","
	}

	if s.givesUp {
		return []scriptEffect{s.deadLetter(seen)}
	}

	batches := s.branch(seen)
	if len(batches) == 0 && s.reports {
		return []scriptEffect{s.report(seen)}
	}

	for _, b := range batches {
		values := make(map[string]string)
		for _, key := range b.updates {
			values[key] = states[key]
		}
		for _, e := range p.effectsOf(s, b, seen, values) {
			e.applyTo(states)
			if b.isObservable() {
				effects = append(effects, e)
			}
		}
	}
	return effects
}

func (e scriptEffect) applyTo(states map[string]string) {
	if e.New == "" {
		delete(states, e.State)
	} else {
		states[e.State] = e.New
	}
}

// comparableEffects returns the effects of one record by state, without call numbers.
func comparableEffects(effects []scriptEffect) []scriptEffect {
	effects = slices.Clone(effects)
	for i := range effects {
		effects[i].Call = 0
	}

	slices.SortStableFunc(effects, func(a, b scriptEffect) int { return strings.Compare(a.State, b.State) })
	return effects
}

// checkSerialOrders checks that a serial run explains the effects and the final states of each key, or of all keys
// together if they share states.
func (run *programRun) checkSerialOrders(byRecord map[int][]scriptEffect, final map[string]string) error {
	keys := append([]string{""}, scriptKeys...)
	groupSize := 1
	if run.layout.isShared() {
		groupSize = len(keys)
	}

	for group := range slices.Chunk(keys, groupSize) {
		var states []string
		for _, key := range group {
			states = append(states, run.layout.statesOf(key)...)
		}

		search := mergeSearch{programTraits: run.programTraits, committed: byRecord, final: maps.Clone(final), tried: make(map[string]bool)}
		maps.DeleteFunc(search.final, func(state, _ string) bool { return !slices.Contains(states, state) })
		for _, s := range run.scripts {
			if slices.Contains(group, s.key) {
				search.inputs[s.input] = append(search.inputs[s.input], s)
			}
		}

		if !search.succeedsFrom([2]int{}, make(map[string]string)) {
			return fmt.Errorf("no serial order explains the keys %q; the longest orders end because:\n%s", group, strings.Join(search.obstacles, "\n"))
		}
	}
	return nil
}

// mergeSearch looks for a merge of the inputs whose serial run gives the committed results.
type mergeSearch struct {
	programTraits
	inputs    [2][]*recordScript
	committed map[int][]scriptEffect
	final     map[string]string

	tried     map[string]bool
	longest   int
	obstacles []string // what ends the longest orders
}

func (m *mergeSearch) succeedsFrom(positions [2]int, states map[string]string) bool {
	node := fmt.Sprint(positions, states)
	if m.tried[node] {
		return false
	}
	m.tried[node] = true

	length := positions[0] + positions[1]
	if length == len(m.inputs[0])+len(m.inputs[1]) {
		m.noteObstacle(length, fmt.Sprintf("the final states are %v, want %v", m.final, states))
		return maps.Equal(states, m.final)
	}

	for input, position := range positions {
		if position == len(m.inputs[input]) {
			continue
		}

		s := m.inputs[input][position]
		nextStates := maps.Clone(states)
		want := m.simulate(s, nextStates)
		if !slices.Equal(comparableEffects(want), comparableEffects(m.committed[s.id])) {
			m.noteObstacle(length, fmt.Sprintf("record %d has committed %+v, want %+v", s.id, m.committed[s.id], want))
			continue
		}

		next := positions
		next[input]++
		if m.succeedsFrom(next, nextStates) {
			return true
		}
	}
	return false
}

func (m *mergeSearch) noteObstacle(length int, obstacle string) {
	if length > m.longest {
		m.longest = length
		m.obstacles = nil
	}
	if length == m.longest {
		m.obstacles = append(m.obstacles, obstacle)
	}
}

// checkEachEffectOnce checks that each record has written each of its fixed states once, or has reported once.
func (run *programRun) checkEachEffectOnce(byRecord map[int][]scriptEffect) error {
	written := func(effects []scriptEffect) (states []string) {
		for _, e := range comparableEffects(effects) {
			states = append(states, e.State)
		}
		return states
	}

	for _, s := range run.scripts {
		want := written(run.simulate(s, make(map[string]string)))
		got := written(byRecord[s.id])
		if !slices.Equal(want, got) {
			return fmt.Errorf("lost or repeated effect: record %d has written %q, want %q", s.id, got, want)
		}
	}
	return nil
}

// checkChains checks that each update starts from the state's previous value, and that each key keeps the order of each input.
func (run *programRun) checkChains(effects []scriptEffect, final map[string]string) error {
	states := make(map[string]string)
	lastRecords := [2]map[string]int{{}, {}}

	for _, e := range effects {
		if !e.IsBlind && e.Old != states[e.State] {
			return fmt.Errorf("broken chain: %+v follows the value %q", e, states[e.State])
		}
		e.applyTo(states)

		s := run.scripts[e.Record]
		if last := lastRecords[s.input][s.key]; s.key != "" && s.id < last {
			return fmt.Errorf("wrong order: %+v follows record %d of the same key and input", e, last)
		}
		lastRecords[s.input][s.key] = s.id
	}

	if !maps.Equal(states, final) {
		return fmt.Errorf("broken chain: the final states are %v, want %v", final, states)
	}
	return nil
}

// checkOneCallPerRecord checks that all effects of a record come from one call, which has returned nil.
func (h *callHistory) checkOneCallPerRecord(byRecord map[int][]scriptEffect) error {
	calls := h.list()
	for _, effects := range byRecord {
		for _, e := range effects {
			if !calls[e.Call].hasReturned() {
				return fmt.Errorf("failed call committed: %+v", e)
			}
			if e.Call != effects[0].Call {
				return fmt.Errorf("two calls of a record committed: %+v and %+v", effects[0], e)
			}
		}
	}
	return nil
}

// checkFinishedStayFinished checks that no record is redelivered after its finish has committed. A finish commits with the record's
// own batch, or at the latest with a batch of a call that the same owner began afterwards.
func (run *programRun) checkFinishedStayFinished(effects []scriptEffect) error {
	calls := run.history.list()
	lastCalls := make(map[*recordScript]int)
	for number, c := range calls {
		lastCalls[c.script] = number
	}

	for _, e := range effects {
		writer := calls[e.Call]
		for number, c := range calls[:e.Call+1] {
			isEarlierSuccess := number < e.Call && c.ownership == writer.ownership && c.hasReturned()
			finishedBefore := c.returned.Before(writer.began) && !c.script.mayWaitForTurn()
			isCommitted := number == e.Call || (isEarlierSuccess && (finishedBefore || c.hasKeyOf(writer)))

			if last := lastCalls[c.script]; isCommitted && last > number {
				return fmt.Errorf("finished record redelivered: call %d repeats call %d of record %d, although %+v has committed", last, number, c.script.id, e)
			}
		}
	}
	return nil
}
