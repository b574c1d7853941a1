package pollloop

import (
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/conflict"
)

// This file commits a call of Module.ProcessAtomically.
//
// The invariant: a record has one batch, which commits together with the mark that the record is finished. A finished record is
// therefore redelivered only if the progress list is missing, and any one state that contains the record then proves that
// all of its batch has committed.

const warnTookEffect = "skipped a redelivered record, because a state shows that it has already taken effect; " +
	"this is expected after an offset reset, or after a member that did not use ProcessAtomically"

const warnOvertaken = "a record updates a shared state after a later record, which had committed before MaxConcurrentCalls became 1; " +
	"no update is lost, but check the state if its value depends on the order of its records"

// runAtomically calls the program's function, and then submits all that it has written as one batch.
func (c *Call) runAtomically() error {
	a := newAtomicCall(c)
	c.atomic = a
	defer a.closeStates()

	err := c.callFunction()
	a.mu.Lock()
	a.hasReturned = true
	a.mu.Unlock()

	// A replay meets states that already count its record, so the function may fail for that reason alone.
	hasResult := err != nil || !a.isEmptyLocked()
	switch {
	case hasResult && !isPanic(err) && a.hasTakenEffect():
		c.warnOnce(warnTookEffect)
		return c.finish()
	case err != nil:
		return err
	case !hasResult:
		return c.finish()
	}
	return a.submit()
}

// closeStates unregisters the call's states from the conflict detector.
func (a *AtomicCall) closeStates() {
	a.mu.Lock()
	defer a.mu.Unlock()

	a.hasReturned = true // the function may have ended its goroutine
	for _, state := range a.states {
		a.call.dispatcher.conflicts.Close(&state.handle)
	}
}

// hasTakenEffect reports whether a state shows that an earlier owner has committed the record.
func (a *AtomicCall) hasTakenEffect() bool {
	c := a.call

	// Process may have left the record half done. As there, a function that asks Contains decides itself what is missing.
	if c.wasBegun && a.askedContains {
		return false
	}

	return slices.ContainsFunc(a.states, func(state *usedState) bool {
		if state.found.presence == belowFloor {
			// If the state names no writers, a later record of any key raises its floor. A state that the record
			// only looks up may belong to such a key.
			return state.isWritten || state.wasDiscarded || state.found.key == c.key
		}
		return state.found.presence != absent
	})
}

// submit passes the call's writes to the submitter as one batch, unless they conflict with those of another call.
func (a *AtomicCall) submit() error {
	c := a.call
	t := c.dispatcher.Tracker
	if err := t.checkOwned(); err != nil {
		return err
	}

	c.BeginWait()
	err := t.awaitRoomOrStop(a.written)
	c.EndWait()
	if err != nil {
		return err
	}

	if err := a.beginWrites(); err != nil {
		return err
	}

	var few [2]commit.Sized // saves an allocation
	snapshots := a.appendSnapshots(few[:0])
	submission := commit.Submission{OutputBytes: a.bytes}
	submission.Input, submission.Record = c.polled.Range()
	for i := range snapshots {
		submission.OutputBytes -= snapshots[i].Bytes
	}

	isHeld := a.mustWaitForTurn() && a.hold(submission)
	if !isHeld {
		err := t.submitter.Submit(submission, snapshots, a.outputs, a.events)
		a.endWrites(a.states, err != nil)
		if err != nil {
			return err
		}
	}
	t.Outstanding.MarkDone(c.polled)
	return nil
}

// hold is like Call.hold. The writes stay registered with the conflict detector until they are submitted.
func (a *AtomicCall) hold(submission commit.Submission) (isHeld bool) {
	return a.call.hold(&heldBatch{
		submission:  submission,
		snapshots:   a.appendSnapshots(nil),
		outputs:     a.outputs,
		events:      a.events,
		onSubmitted: func() { a.endWrites(a.states, false) },
	})
}

func (a *AtomicCall) appendSnapshots(snapshots []commit.Sized) []commit.Sized {
	for _, state := range a.states {
		if state.isWritten {
			snapshots = append(snapshots, state.snapshot)
		}
	}
	return snapshots
}

// mustWaitForTurn reports whether the batch may commit only after the partition's earlier records; see heldBatch.
//
// That applies to a call that overwrites a state without reading it. If an earlier record of another key writes the state too,
// the conflict then shows before either has committed, and a restart with one call at a time leaves the later value.
func (a *AtomicCall) mustWaitForTurn() bool {
	isBlind := func(state *usedState) bool { return state.isWritten && !state.wasRead }
	return a.written == 0 || slices.ContainsFunc(a.states, isBlind)
}

// beginWrites registers the call's writes with the conflict detector. If it fails, none is registered.
func (a *AtomicCall) beginWrites() error {
	for i, state := range a.states {
		if !state.isWritten {
			continue
		}
		if cause := a.beginWrite(state); cause != "" {
			a.endWrites(a.states[:i], true)
			return &conflictError{stateKey: state.found.key, cause: cause, refused: "call"}
		}
	}
	return nil
}

// beginWrite registers one write, or returns the cause of its conflict.
func (a *AtomicCall) beginWrite(state *usedState) (conflictCause string) {
	d := a.call.dispatcher

	if a.wasOvertaken(state) {
		if d.slots.Size() > 1 {
			return "a later record of another key has written it first, so the records would take effect in the wrong order"
		}
		a.call.warnOnce(warnOvertaken) // one call at a time is the remedy, so it must be able to complete the record
	}

	if rival, verdict := d.conflicts.BeginWrite(state.write()); verdict == conflict.Refused {
		return concurrentWrite(fmt.Sprintf("record key %.64q", rival))
	}
	return ""
}

// wasOvertaken reports whether a state contains a later record of the same input, but not the call's record.
func (a *AtomicCall) wasOvertaken(state *usedState) bool {
	input, offset := a.call.polled.Position()
	newest := state.found.sourceOf(a.call.dispatcher.Tracker.storedName(input))
	return newest >= offset && state.found.presence == absent
}

// endWrites ends the registered writes of the given states. Call it once lookups find them, or if they have failed.
func (a *AtomicCall) endWrites(states []*usedState, failed bool) {
	for _, state := range states {
		if state.isWritten {
			a.call.dispatcher.conflicts.EndWrite(state.write(), failed)
		}
	}
}

// write describes the state's write to the conflict detector. Even an overwrite counts as an update, because its headers
// derive from the previous state.
func (state *usedState) write() conflict.Write {
	return conflict.Write{Handle: &state.handle, IsUpdate: true, Read: state.found.version}
}
