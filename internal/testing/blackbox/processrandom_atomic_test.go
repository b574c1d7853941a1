package blackbox

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// This file adds what only ProcessAtomically allows to the random programs of processrandom_test.go.

// The functions are careless. They never ask Contains, write a state several times, build snapshots by hand, write outputs after
// their states, and fail, panic or give up after a write.
func TestRandomProgramsOfProcessAtomicallyAreExactlyOnce(t *testing.T) {
	tier.Race(t)

	const isAtomic = true
	testRandomPrograms(t, isAtomic)
}

// makeAtomic replaces the traits and conditions that follow from the rules of Process.
func (run *programRun) makeAtomic() {
	r := run.random
	run.programTraits = programTraits{
		layout:           run.layout,
		distinctValues:   run.distinctValues,
		isAtomic:         true,
		isSerial:         run.layout == sharedStates && r.IntN(3) > 0,
		hasReports:       r.IntN(3) == 0,
		hasBlindWrites:   r.IntN(2) == 0,
		hasDeadLetters:   r.IntN(3) == 0,
		hasSharedBatches: run.layout.isShared(),
	}

	// Without the list, a state that only its own key has written cannot tell which records of other keys it contains.
	needsList := run.layout == sharedStates && !run.isSerial
	run.losesProgress = !needsList && r.IntN(3) > 0

	// A redelivered record that takes another branch may use no state that contains it, and then takes effect again.
	// The next owner can cause that by merging the inputs differently.
	mayRepeat := run.layout == severalStates && run.hasTwoInputs && run.losesProgress
	run.hasFixedStates = mayRepeat || !run.hasSerialOrder()
}

// carelessBatches returns batches that may write each of the states several times.
func (p programTraits) carelessBatches(r *rand.Rand, states []string) (batches []scriptedBatch) {
	if len(states) == 0 {
		return nil
	}

	methods := []batchMethod{byApply, bySubmit, byWriteThenApply}
	if !p.layout.isShared() { // the order of shared updates is taken from their outputs
		methods = append(methods, byWrite)
	}

	for range faketest.Pick(r, 0, 1, 1, 2, 2, 3, 4) {
		size := 1 + r.IntN(min(len(states), 3))
		b := scriptedBatch{
			method:         faketest.Pick(r, methods...),
			updates:        shuffledStates(r, states)[:size],
			isLiteral:      r.IntN(3) == 0,
			editsState:     r.IntN(4) == 0,
			mayPass:        p.choosesStates() && r.IntN(3) == 0,
			usesHandle:     r.IntN(3) == 0,
			usesGoroutines: r.IntN(3) == 0,
		}
		if p.hasBlindWrites && r.IntN(4) == 0 {
			b.blind = b.updates[0]
			b.updates = b.updates[1:]
		}
		batches = append(batches, b)
	}
	return batches
}

// updateCarelessly returns the next snapshot of a state that the call has read.
func (c *scriptCall) updateCarelessly(b scriptedBatch, state persistence.Snapshot, value []byte) persistence.Snapshot {
	switch {
	case b.isLiteral:
		return persistence.Snapshot{Key: state.Key, Value: value}
	case b.editsState:
		state.Value = value
		return state
	}
	return state.Update(c.record, value)
}

// sendCarelessly writes a batch in several parts, and then overwrites its values.
func (c *scriptCall) sendCarelessly(b scriptedBatch, batch persistence.Batch) error {
	defer overwriteValues(batch)
	if !b.usesGoroutines {
		return c.sendPart(b, batch)
	}

	var goroutines sync.WaitGroup
	errs := make([]error, len(batch.Snapshots))
	for i := range batch.Snapshots {
		part := persistence.Batch{Snapshots: batch.Snapshots[i : i+1]}
		if len(batch.Outputs) > 0 {
			part.Outputs = batch.Outputs[i : i+1]
		}
		goroutines.Go(func() { errs[i] = c.sendPart(b, part) })
	}
	goroutines.Wait()
	return errors.Join(errs...)
}

func overwriteValues(batch persistence.Batch) {
	for _, snapshot := range batch.Snapshots {
		clear(snapshot.Value)
	}
	for _, output := range batch.Outputs {
		clear(output.Value)
	}
}

func (c *scriptCall) sendPart(b scriptedBatch, part persistence.Batch) error {
	ctx := c.record.Context
	write, apply := c.module.Write, c.module.Apply
	if b.usesHandle {
		handle, err := c.module.Partition(c.record.Partition)
		if err != nil {
			return err
		}
		write, apply = handle.Write, handle.Apply
	}

	switch b.method {
	case byWrite:
		return write(ctx, part.Snapshots...)
	case byApply:
		return apply(ctx, part)
	case bySubmit:
		return c.module.Submit(c.record, part)
	}

	if err := write(ctx, part.Snapshots...); err != nil {
		return err
	}
	if err := c.sleep(c.script.pauses[afterBatch]); err != nil {
		return err
	}
	return apply(ctx, persistence.Batch{Outputs: part.Outputs})
}

func (s *recordScript) deadLetter(seen string) scriptEffect {
	return scriptEffect{Record: s.id, Method: byDeadLetter, Seen: seen}
}

// giveUp replaces the call's writes with a dead letter, whose cause is its effect.
func (c *scriptCall) giveUp(seen string) error {
	cause := errors.New(string(c.encode(c.script.deadLetter(seen))))
	return c.module.DeadLetter(c.record, "out", cause)
}

// failingScript names a record whose calls fail after their writes, for as long as a member lives.
type failingScript struct {
	script *recordScript // nil for none
	panics bool
}

var errAfterWrites = errors.New("the function fails after its writes")

// randomFailure may choose one of the next round's records.
func (run *programRun) randomFailure() failingScript {
	r := run.random
	if !run.isAtomic || r.IntN(3) > 0 {
		return failingScript{}
	}
	return failingScript{script: run.scripts[run.produced+r.IntN(scriptsPerRound)], panics: r.IntN(2) == 0}
}

func (f failingScript) fail() error {
	if f.panics {
		panic(errAfterWrites)
	}
	return errAfterWrites
}

// explains reports whether err has the text of the failure, and names its record.
func (f failingScript) explains(err error) bool {
	if f.script == nil {
		return false
	}

	record := fmt.Sprintf("key %q at offset %d ", f.script.key, f.script.offset)
	return strings.Contains(err.Error(), errAfterWrites.Error()) && strings.Contains(err.Error(), record)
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
