package plainloop

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// output is an output record or a dead letter.
type output struct {
	record int // the ID of the script that has written it
	text   string
}

func emitted(s *script, key, value string) output {
	return output{s.id, key + "=" + strings.TrimRight(value, ".")} // the padding would hide a difference in a report
}

func deadLetterOf(s *script, cause string) output { return output{s.id, "dead letter: " + cause} }

// effect is what one call of the plain loop has written.
type effect struct {
	script  *script
	before  map[string]string
	writes  map[string]string
	outputs []output

	// These fields follow the visits of the outermost scan, to find where a part of a sweep can end.
	scans      int // the running ones
	swept      int // the number of outputs that belong to visits which have deleted their states
	stopAfter  int // if positive, the call ends with errEndOfPart if a part can end after this many outputs
	mayResume  bool
	mustResume bool // the whole call has more outputs
}

var errEndOfPart = errors.New("a part of the sweep ends here")

func newEffect(s *script, before map[string]string) *effect {
	return &effect{script: s, before: before, writes: make(map[string]string)}
}

// isSweep reports whether a whole call has written only in visits that have deleted their states.
func (e *effect) isSweep() bool { return e.swept == len(e.outputs) }

// hasLargeCount reports whether the call has sent the count of a sweep that exceeds smallTransaction.
func (e *effect) hasLargeCount() bool {
	isCount := func(o output) bool { return strings.HasPrefix(o.text, countKey+"=") }
	isLarge := len(e.writes)*sweepPadding > smallTransaction
	return isLarge && slices.ContainsFunc(e.outputs, isCount)
}

func (e *effect) applyTo(states map[string]string) {
	maps.Copy(states, e.writes)
	maps.DeleteFunc(states, func(_, value string) bool { return value == "" })
}

// plainLoop calls the function for each record of a partition, in order.
func plainLoop(scripts []*script) (states map[string]string, effects []*effect) {
	states = make(map[string]string)
	for _, s := range scripts {
		e := newEffect(s, states)
		_ = s.call(e) // the methods of effect cannot fail

		e.applyTo(states)
		effects = append(effects, e)
	}
	return states, effects
}

func (e *effect) read(state string) (string, error) {
	if value, isWritten := e.writes[state]; isWritten {
		return value, nil
	}
	return e.before[state], nil
}

func (e *effect) scan(prefix string, visit visitor) error {
	e.scans++
	defer func() { e.scans-- }()

	return scanByReading(e, prefix, func(state, value string) error {
		outputsBefore := len(e.outputs)
		err := visit(state, value)
		if e.scans > 1 {
			return err
		}

		if left, _ := e.read(state); left == "" {
			e.swept += len(e.outputs) - outputsBefore
		}
		endsPart := e.stopAfter > 0 && e.stopAfter == len(e.outputs) && e.swept == len(e.outputs)
		if err == nil && endsPart {
			return errEndOfPart
		}
		return err
	})
}

// scanByReading is the definition of a scan: it reads each possible key in order, after the visit of the previous one.
func scanByReading(w world, prefix string, visit visitor) error {
	for _, state := range statesWithPrefix(prefix) {
		value, err := w.read(state)
		if err == nil && value != "" {
			err = visit(state, value)
		}
		if err != nil {
			return err
		}
	}
	return nil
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

// coveredBySnapshots returns the number of effects up to and including the last one that writes a state or an output.
func coveredBySnapshots(effects []*effect) int {
	for i, e := range slices.Backward(effects) {
		if len(e.writes) > 0 || len(e.outputs) > 0 {
			return i + 1
		}
	}
	return 0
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
