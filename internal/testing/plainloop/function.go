package plainloop

import (
	"errors"
	"fmt"
	"hash/crc32"
	"strconv"
	"strings"
	"time"
)

// This file has the random function. Each record and tick has a script, which the members and the plain loop interpret with the
// same code.

// world is what the function can read and change. The empty value stands for a missing state.
type world interface {
	read(state string) (string, error)
	scan(prefix string, visit visitor) error // ends with the first error of visit
	write(state, value string) error
	emit(key, value string) error
	deadLetter(cause string) error // replaces all that the call has written
	pause(time.Duration)
}

// visitor is the body of a scan.
type visitor func(state, value string) error

const (
	// maxEffects limits the writes and outputs of a call, so that all calls but sweeps fit into smallTransaction.
	maxEffects = 8
	// sweepPadding enlarges the outputs of a sweep, so that a few states exceed smallTransaction.
	sweepPadding = 600
	// countKey is the key of the output of opEmitCount.
	countKey = "count"
)

// These errors stand for statements of the function, and never leave it.
var (
	errReturn = errors.New("return")
	errBreak  = errors.New("break")
)

// interpreter runs one call.
type interpreter struct {
	world   world
	script  *script
	seen    uint32 // depends on all that the call has read
	effects int
	swept   int // the number of states that sweeps have deleted
}

// call is the function. Each of its values and decisions depends on all that it has read.
func (s *script) call(w world) error {
	in := &interpreter{world: w, script: s, seen: mix(0, strconv.Itoa(s.id))}
	return ignore(in.run(s.steps, ""), errReturn)
}

func ignore(err, statement error) error {
	if err == statement {
		return nil
	}
	return err
}

// mix returns a number that depends on seen and on text.
func mix(seen uint32, text string) uint32 {
	return crc32.ChecksumIEEE(fmt.Appendf(nil, "%d %s", seen, text))
}

// run interprets steps. visited is the state that the innermost scan has yielded.
func (in *interpreter) run(steps []step, visited string) error {
	for i := 0; i < len(steps); i++ {
		next := steps[i]
		in.seen = mix(in.seen, string(next.do))
		state := next.states[in.seen%2]
		if state == scannedState {
			state = visited
		}

		if reads := next.do == opRead || next.do == opUpdate || next.do == opTake; reads {
			value, err := in.world.read(state)
			if err != nil {
				return err
			}
			in.seen = mix(in.seen, value)
		}

		if next.do == opMaySkip && in.isChosen() {
			i++
		} else if err := in.apply(next, state); err != nil {
			return err
		}
	}
	return nil
}

func (in *interpreter) isChosen() bool { return in.seen%3 == 0 }

func (in *interpreter) value() string { return fmt.Sprintf("%d %x", in.script.id, in.seen) }

// apply does the part of a step that follows its read.
func (in *interpreter) apply(next step, state string) error {
	switch {
	case next.do == opScan:
		return in.scan(next)
	case next.do == opSweep:
		return in.sweep(next)
	case next.do == opEnqueue:
		return in.enqueue(next.prefix)
	case next.do == opPause:
		in.world.pause(next.pause)
	case next.do == opMayBreak && in.isChosen():
		return errBreak
	case next.do == opMayReturn && in.isChosen():
		return errReturn
	case next.do == opMayGiveUp && in.isChosen():
		return in.giveUp()
	case (next.do == opUpdate || next.do == opOverwrite) && in.takeEffect():
		return in.write(state, in.value())
	case (next.do == opDelete || next.do == opTake) && in.takeEffect():
		return in.write(state, "")
	case next.do == opAddToTotal && in.takeEffect():
		return in.addToTotal()
	case next.do == opEmitCount && in.swept > 0:
		return in.world.emit(countKey, strconv.Itoa(in.swept))
	case next.do == opEmit && in.takeEffect():
		return in.world.emit(recordKeys[in.seen%uint32(len(recordKeys))], in.value())
	}
	return nil
}

// takeEffect counts a write or an output, and reports whether it is within maxEffects.
func (in *interpreter) takeEffect() bool {
	in.effects++
	return in.effects <= maxEffects
}

func (in *interpreter) write(state, value string) error {
	if err := in.world.write(state, value); err != nil {
		return err
	}
	if !in.script.isTraced {
		return nil
	}
	return in.world.emit(state, "written")
}

func (in *interpreter) giveUp() error {
	if err := in.world.deadLetter(in.value()); err != nil {
		return err
	}
	return errReturn
}

func (in *interpreter) addToTotal() error {
	value, err := in.world.read(totalKey)
	if err != nil {
		return err
	}

	total, _ := strconv.Atoi(value) // 0 for a missing state
	return in.write(totalKey, strconv.Itoa(total+in.script.id))
}

// enqueue writes most states of a queue.
func (in *interpreter) enqueue(queue string) error {
	for _, state := range statesWithPrefix(queue) {
		in.seen = mix(in.seen, state)
		if in.isChosen() || !in.takeEffect() {
			continue
		}
		if err := in.write(state, in.value()); err != nil {
			return err
		}
	}
	return nil
}

func (in *interpreter) scan(next step) error {
	err := in.world.scan(next.prefix, func(state, value string) error {
		in.seen = mix(in.seen, state+"="+value)
		return in.run(next.body, state)
	})
	return ignore(err, errBreak)
}

// sweep is what Module.OnTick calls a sweep: it deletes most scanned states, and writes only for those. It has no limit.
func (in *interpreter) sweep(next step) error {
	return in.world.scan(next.prefix, func(state, value string) error {
		// A repeat of the tick must keep the same states, so the earlier visits have no influence.
		in.seen = mix(uint32(in.script.id), state+"="+value)
		in.effects = 0
		if isKept := in.seen%8 == 0; isKept {
			return nil
		}

		in.swept++
		if err := in.write(state, ""); err != nil {
			return err
		}
		if err := in.run(next.body, state); err != nil {
			return err
		}
		return in.world.emit(state, in.value()+strings.Repeat(".", sweepPadding))
	})
}
