package plainloop

import (
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// This file has the random function. Each record has a script, which the members and the plain loop interpret with the same code.

// world is what the function can read and change. The empty value stands for a missing state.
type world interface {
	read(state string) (string, error)
	write(state, value string) error
	emit(key, value string) error
	deadLetter(cause string) error // replaces all that the call has written
	pause(time.Duration)
}

type operation string

const (
	opRead       operation = "read"
	opUpdate     operation = "update"
	opOverwrite  operation = "overwrite" // without reading
	opDelete     operation = "delete"    // without reading
	opTake       operation = "read and delete"
	opAddToTotal operation = "add to the total"
	opEmit       operation = "emit"
	opMaySkip    operation = "maybe skip the next step"
	opMayReturn  operation = "maybe return"
	opMayGiveUp  operation = "maybe write a dead letter"
	opPause      operation = "pause"
)

type step struct {
	do     operation
	states [2]string // what the call has read so far chooses one of them
	pause  time.Duration
}

// script is an input record and what the function does for it.
type script struct {
	id        int // the index among all records of the run, which have increasing timestamps
	partition int32
	input     int
	offset    int64
	key       string // empty for a record without a key
	steps     []step
}

var recordKeys = []string{"a", "b", "c", "d"}

const totalKey = "total"

// randomScript returns a script without a position.
func (l layout) randomScript(r *rand.Rand) *script {
	s := new(script)
	if r.IntN(8) > 0 {
		s.key = faketest.Pick(r, recordKeys...)
	}

	states := l.statesFor(r, s.key)
	operations := []operation{opEmit, opEmit, opMaySkip, opMayReturn, opMayGiveUp, opPause}
	if len(states) > 0 {
		operations = append(operations, opRead, opRead, opRead)
	}
	if writes := r.IntN(4) > 0; writes && len(states) > 0 {
		operations = append(operations, opUpdate, opUpdate, opUpdate, opUpdate, opOverwrite, opDelete, opTake)
	}
	if l == sharedTotal {
		operations = append(operations, opAddToTotal, opAddToTotal)
	}

	for range 1 + r.IntN(6) {
		next := step{do: faketest.Pick(r, operations...)}
		if next.do == opPause {
			next.pause = faketest.Pick(r, time.Millisecond, 20*time.Millisecond, 300*time.Millisecond)
		} else if len(states) > 0 {
			next.states = [2]string{faketest.Pick(r, states...), faketest.Pick(r, states...)}
		}
		s.steps = append(s.steps, next)
	}

	if r.IntN(4) > 0 { // shows what the call has read
		s.steps = append(s.steps, step{do: opEmit})
	}
	return s
}

// statesFor returns the states that a record may use.
func (l layout) statesFor(r *rand.Rand, key string) (states []string) {
	if key != "" {
		states = []string{key, key + "/other"}
	}
	if l == sharedStates {
		states = append(states, "left", "right", faketest.Pick(r, recordKeys...))
	}
	return states
}

// mix returns a number that depends on seen and on text.
func mix(seen uint32, text string) uint32 {
	return crc32.ChecksumIEEE(fmt.Appendf(nil, "%d %s", seen, text))
}

// call is the function. Each of its values and decisions depends on all that it has read.
func (s *script) call(w world) error {
	seen := mix(0, strconv.Itoa(s.id))
	for i := 0; i < len(s.steps); i++ {
		next := s.steps[i]
		seen = mix(seen, string(next.do))
		state := next.states[seen%2]

		if reads := next.do == opRead || next.do == opUpdate || next.do == opTake; reads {
			value, err := w.read(state)
			if err != nil {
				return err
			}
			seen = mix(seen, value)
		}

		var err error
		value := fmt.Sprintf("%d %x", s.id, seen)
		isChosen := seen%3 == 0
		switch {
		case next.do == opUpdate || next.do == opOverwrite:
			err = w.write(state, value)
		case next.do == opDelete || next.do == opTake:
			err = w.write(state, "")
		case next.do == opAddToTotal:
			err = addToTotal(w, s.id)
		case next.do == opEmit:
			err = w.emit(recordKeys[seen%uint32(len(recordKeys))], value)
		case next.do == opPause:
			w.pause(next.pause)
		case next.do == opMaySkip && isChosen:
			i++
		case next.do == opMayReturn && isChosen:
			return nil
		case next.do == opMayGiveUp && isChosen:
			return w.deadLetter(value)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func addToTotal(w world, amount int) error {
	value, err := w.read(totalKey)
	if err != nil {
		return err
	}

	total, _ := strconv.Atoi(value) // 0 for a missing state
	return w.write(totalKey, strconv.Itoa(total+amount))
}
