package plainloop

import (
	"fmt"
	"maps"
	"slices"
	"time"
)

// output is an output record or a dead letter.
type output struct {
	record int // the ID of the script that has written it
	text   string
}

func emitted(s *script, key, value string) output { return output{s.id, key + "=" + value} }

func deadLetterOf(s *script, cause string) output { return output{s.id, "dead letter: " + cause} }

// effect is what one call of the plain loop has written.
type effect struct {
	script  *script
	before  map[string]string
	writes  map[string]string
	outputs []output
}

// plainLoop calls the function for each record of a partition, in order.
func plainLoop(scripts []*script) (states map[string]string, effects []*effect) {
	states = make(map[string]string)
	for _, s := range scripts {
		e := &effect{script: s, before: states, writes: make(map[string]string)}
		_ = s.call(e) // the methods of effect cannot fail

		maps.Copy(states, e.writes)
		effects = append(effects, e)
	}

	maps.DeleteFunc(states, func(_, value string) bool { return value == "" })
	return states, effects
}

func (e *effect) read(state string) (string, error) {
	if value, isWritten := e.writes[state]; isWritten {
		return value, nil
	}
	return e.before[state], nil
}

func (e *effect) write(state, value string) error {
	e.writes[state] = value
	return nil
}

func (e *effect) emit(key, value string) error {
	e.outputs = append(e.outputs, emitted(e.script, key, value))
	return nil
}

func (e *effect) deadLetter(cause string) error {
	clear(e.writes)
	e.outputs = []output{deadLetterOf(e.script, cause)}
	return nil
}

func (*effect) pause(time.Duration) {}

// coveredBySnapshots returns the number of effects up to and including the last one that writes a state.
func coveredBySnapshots(effects []*effect) int {
	for i, e := range slices.Backward(effects) {
		if len(e.writes) > 0 {
			return i + 1
		}
	}
	return 0
}

// withoutRepeats removes from the start of got the outputs that an offset reset has repeated. Each of the effects may repeat
// once, as a whole and in order.
func withoutRepeats(got []output, mayRepeat []*effect) []output {
	for _, e := range mayRepeat {
		n := len(e.outputs)
		if n <= len(got) && slices.Equal(got[:n], e.outputs) {
			got = got[n:]
		}
	}
	return got
}

// compareOutputs returns an error that describes the first difference.
func compareOutputs(got, want []output) error {
	i := 0
	for i < min(len(got), len(want)) && got[i] == want[i] {
		i++
	}
	if i == len(got) && i == len(want) {
		return nil
	}

	const shown = 4
	return fmt.Errorf("after %d equal outputs, the members have written %+v, and the plain loop %+v",
		i, got[i:min(i+shown, len(got))], want[i:min(i+shown, len(want))])
}
