package blackbox

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

// This file checks the calls and the committed effects of atomicrandom_test.go.

type pastCall struct {
	script      *recordScript
	ownership   int
	hasReturned bool // with nil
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
	h.calls = append(h.calls, pastCall{script: s, ownership: h.takeovers})
	return len(h.calls) - 1
}

func (h *callHistory) noteReturn(number int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.calls[number].hasReturned = true
}

func (h *callHistory) list() []pastCall {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.calls)
}

func (run *programRun) check() {
	effects := run.committedEffects()
	for _, e := range effects {
		run.logf("committed %+v", e)
	}
	assert.NoError(run.t, run.checkSerialOrder(effects))
	assert.NoError(run.t, run.checkCalls(effects))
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

// checkSerialOrder checks that one serial run explains all effects, their order and the final states.
func (run *programRun) checkSerialOrder(effects []scriptEffect) error {
	search := mergeSearch{programTraits: run.programTraits, final: run.w.Values(0), tried: make(map[string]bool)}
	for _, s := range run.scripts {
		search.inputs[s.input] = append(search.inputs[s.input], s)
	}

	if !search.succeedsFrom([2]int{}, make(map[string]string), effects) {
		return fmt.Errorf("no serial order explains the results; the longest orders end because:\n%s", strings.Join(search.obstacles, "\n"))
	}
	return nil
}

// mergeSearch looks for a merge of the inputs whose serial run gives the committed results.
type mergeSearch struct {
	programTraits
	inputs [2][]*recordScript
	final  map[string]string

	tried     map[string]bool
	longest   int
	obstacles []string // what ends the longest orders
}

// succeedsFrom continues a merge, which must explain the remaining effects.
func (m *mergeSearch) succeedsFrom(positions [2]int, states map[string]string, effects []scriptEffect) bool {
	node := fmt.Sprint(positions, states, len(effects))
	if m.tried[node] {
		return false
	}
	m.tried[node] = true

	length := positions[0] + positions[1]
	if length == len(m.inputs[0])+len(m.inputs[1]) {
		m.noteObstacle(length, fmt.Sprintf("the final states are %v, want %v; further effects: %+v", m.final, states, effects))
		return len(effects) == 0 && maps.Equal(states, m.final)
	}

	for input, position := range positions {
		if position == len(m.inputs[input]) {
			continue
		}

		s := m.inputs[input][position]
		nextStates := maps.Clone(states)
		want := m.simulate(s, nextStates)
		got := effects[:min(len(want), len(effects))]
		if !slices.Equal(comparableEffects(want), comparableEffects(got)) {
			m.noteObstacle(length, fmt.Sprintf("record %d has committed %+v, want %+v", s.id, got, want))
			continue
		}

		next := positions
		next[input]++
		if m.succeedsFrom(next, nextStates, effects[len(got):]) {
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

// checkCalls checks that an owner repeats a record at most twice, and only if keys share states. All effects of a record must come from
// its last call, which has returned nil.
func (run *programRun) checkCalls(effects []scriptEffect) error {
	maxCalls := 1
	if run.layout == sharedStates {
		maxCalls = 3
	}

	calls := run.history.list()
	counts := make(map[pastCall]int)
	lastCalls := make(map[int]int)
	for number, c := range calls {
		lastCalls[c.script.id] = number
		delivery := pastCall{script: c.script, ownership: c.ownership}
		counts[delivery]++
		if counts[delivery] > maxCalls {
			return fmt.Errorf("one owner has called record %d %d times", c.script.id, counts[delivery])
		}
	}

	for _, e := range effects {
		if !calls[e.Call].hasReturned {
			return fmt.Errorf("failed call committed: %+v", e)
		}
		if last := lastCalls[e.Record]; last != e.Call {
			return fmt.Errorf("call %d repeats a record, although %+v has committed", last, e)
		}
	}
	return nil
}
