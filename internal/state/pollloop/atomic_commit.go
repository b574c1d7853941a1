package pollloop

import (
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/state/commit"
)

// This file runs the function of an atomic loop, and submits what it has written.
//
// The invariant: a record has one batch, which commits together with the mark that the record is finished. A finished record is
// therefore redelivered only if the progress list is missing, and any one state that is known to contain the record then
// proves that all of its batch has committed.

const (
	warnTookEffect = "skipped a redelivered record, because a state shows that it has already taken effect; " +
		"this is expected after an offset reset, or after a member that did not use ProcessAtomically or ProcessSequentially"
	warnOvertaken = "a record updates a shared state after a later record, which had committed while calls still ran concurrently; " +
		"if the results depend on the order of these records, rebuild the partition; see docs/operate/runbooks.md#rebuild-a-partition"
)

// collect calls the program's function with the call's record. isReplay says that an earlier owner has committed the record,
// so that the call's writes must be dropped.
func (a *AtomicCall) collect(record *kgo.Record) (isReplay bool, err error) {
	err = a.call.callFunction(record)
	if isPanic(err) {
		return false, err
	}
	if err := a.lookUpOwnStateIfUnlisted(); err != nil {
		return false, err
	}
	a.markReturned()

	if !a.hasTakenEffect() {
		return false, err
	}

	// A replay meets states that already count its record, so the function may fail for that reason alone.
	if err != nil || !a.isEmpty() {
		a.call.warnOnce(warnTookEffect)
	}
	return true, nil
}

// lookUpOwnStateIfUnlisted adds the state of the record's key to the evidence of hasTakenEffect, if no progress list says
// whether the record is finished. That state also covers the key's earlier records that have left no other trace.
func (a *AtomicCall) lookUpOwnStateIfUnlisted() error {
	c := a.call
	t := c.tracker
	input, offset := c.polled.Position()
	isUnlisted := offset < t.inheritedProgress[input].UnlistedEnd
	if !isUnlisted || c.key == "" || t.ownership.Stateless {
		return nil
	}

	c.BeginWait()
	defer c.EndWait()
	a.mu.Lock()
	defer a.mu.Unlock()
	_, err := a.previousLocked(c.polled, []byte(c.key))
	return err
}

// markReturned refuses all further writes. From then on, the call's goroutine needs no lock.
func (a *AtomicCall) markReturned() {
	if a.hasReturned { // only this goroutine sets it
		return
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	a.hasReturned = true
}

// release drops the call's copies.
func (a *AtomicCall) release() {
	a.markReturned() // if the function has panicked or ended its goroutine
	a.workspace.recycle()
	a.workspace = nil
}

// hasTakenEffect reports whether a state shows that an earlier owner has committed the record.
func (a *AtomicCall) hasTakenEffect() bool {
	c := a.call

	// Process may have left the record half done. As there, a function that asks Contains decides itself what is missing.
	if c.wasBegun && a.askedContains {
		return false
	}

	return slices.ContainsFunc(a.states, func(state *usedState) bool {
		if state.presence == inCompletedPrefix {
			// If the state names no writers, a later record of any key raises its completed prefix. A state that the record
			// only looks up may belong to such a key.
			return state.isWritten || state.wasDiscarded || state.key == c.key
		}
		return state.presence != absent
	})
}

// checkNotHalfDone returns an error if dropping the writes of a replay could lose a part of a record that Process has begun.
func (a *AtomicCall) checkNotHalfDone() error {
	if !a.call.wasBegun {
		return nil
	}

	for _, state := range a.states {
		if state.isWritten && state.presence == absent {
			return fmt.Errorf("the record may be half done after Process: a state contains it, but state key %.64q does not; "+
				"run Process until the record is finished, or let the function ask Snapshot.Contains, and skip the writes that are complete", state.key)
		}
	}
	return nil
}

// wasOvertaken reports whether a state contains a later record of the same input, but not the call's record.
func (a *AtomicCall) wasOvertaken(state *usedState) bool {
	input, offset := a.call.polled.Position()
	newest := state.before.sourceOf(a.call.tracker.storedName(input))
	return newest >= offset && state.presence == absent
}

// warnIfOvertaken reports the write of a state that a later record has written first, while calls ran concurrently. One call at a
// time is the remedy for that conflict, so it must be able to complete the record.
func (a *AtomicCall) warnIfOvertaken(state *usedState) {
	if state.isWritten && a.wasOvertaken(state) {
		a.call.warnOnce(warnOvertaken, "state_key", loggedKey(state.key))
	}
}

// awaitRoom blocks until the call's writes may be submitted. The error matches ErrNotOwned if the ownership accepts no more calls.
func (a *AtomicCall) awaitRoom() error {
	t := a.call.tracker
	if err := t.checkOwned(); err != nil {
		return err
	}
	if t.hasRoom(a.writtenStates) {
		return nil // saves reading the clock
	}

	a.call.BeginWait()
	defer a.call.EndWait()
	return t.awaitRoomOrStop(a.writtenStates)
}

// submit passes the call's writes to the submitter as one batch, which finishes the record when it commits. It does not block.
func (a *AtomicCall) submit() error {
	var few [2]commit.SizedSnapshot // saves an allocation
	return a.call.tracker.submitter.Submit(a.submission(), a.appendSnapshots(few[:0]), a.outputs, a.events)
}

func (a *AtomicCall) submission() commit.Submission {
	submission := commit.Submission{OutputBytes: a.bytes}
	submission.Input, submission.Record = a.call.polled.Range()
	for _, state := range a.states {
		if state.isWritten {
			submission.OutputBytes -= state.snapshot.Bytes
		}
	}
	return submission
}

func (a *AtomicCall) appendSnapshots(snapshots []commit.SizedSnapshot) []commit.SizedSnapshot {
	for _, state := range a.states {
		if state.isWritten {
			snapshots = append(snapshots, state.snapshot)
		}
	}
	return snapshots
}
