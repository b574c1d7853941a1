package pollloop

import (
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/pollloop/conflict"
)

// This file has what Module.ProcessAtomically adds to an atomic call, because other calls run at the same time.
//
// It finds the calls whose results could differ from those of one call at a time. That happens if a call
// writes a state, and a call for another key uses the state concurrently or in the wrong order.
//
// It is a conflict if the other call writes the state too, or if the state belongs to that call's key. Otherwise the other call
// only looks the state up, as it would an exchange rate. Many programs accept any recent version of such a state, so that is only logged.

const (
	overtakenCause = "a later record of another key has used it first, so the records would take effect in the wrong order"

	warnLookupOrder = "a call has read a shared state that a record of another key writes, and may have seen an earlier or later version " +
		"than in the order of the input; if the results depend on that order, use ProcessSequentially, or set MaxConcurrentCalls(1)"
)

// runConcurrently calls the program's function. It then submits all that the function has written as one batch, unless that
// conflicts with another call.
func (c *Call) runConcurrently(record *kgo.Record) error {
	a := &c.atomic
	a.start()
	defer a.release()
	defer a.stopWatchingForConflicts()

	isReplay, err := a.collect(record)
	if err != nil {
		return err
	}
	if isReplay {
		return c.finish()
	}

	if err := a.checkReads(); err != nil {
		return err
	}
	if a.isEmpty() {
		return c.finish()
	}

	if err := a.awaitRoom(); err != nil {
		return err
	}
	if err := a.beginWrites(); err != nil {
		return err
	}

	isDeferred := a.mustDefer() && a.deferBatch()
	if !isDeferred {
		err := a.submit()
		a.endWrites(a.states, err != nil)
		if err != nil {
			return err
		}
	}
	c.tracker.Outstanding.MarkDone(c.polled)
	return nil
}

// watchForConflicts makes another call's write of a state a conflict from now on.
func (a *AtomicCall) watchForConflicts(state *usedState) {
	conflicts := &a.call.dispatcher.conflicts
	conflicts.Open(&state.handle, state.key, a.call.key)
	state.version = conflicts.BeginRead(&state.handle)
}

func (a *AtomicCall) stopWatchingForConflicts() {
	a.markReturned() // if the function has panicked or ended its goroutine
	for _, state := range a.states {
		a.call.dispatcher.conflicts.Close(&state.handle)
	}
}

// mustDefer reports whether the batch may commit only after the partition's earlier records; see deferredBatch.
//
// That applies to a call that overwrites a state without reading it. If an earlier record of another key writes the state too,
// the conflict then shows before either has committed, and a restart with one call at a time leaves the later value.
func (a *AtomicCall) mustDefer() bool {
	isBlind := func(state *usedState) bool { return state.isWritten && !state.wasRead }
	hasOnlyOutputs := a.writtenStates == 0
	return hasOnlyOutputs || slices.ContainsFunc(a.states, isBlind)
}

// deferBatch delays the call's batch until the partition's earlier records have finished. If it returns false, the caller must
// submit the batch. The writes stay registered with the conflict detector until they are submitted.
func (a *AtomicCall) deferBatch() (isDeferred bool) {
	states := a.states // release drops the workspace
	a.isDeferred = a.call.deferBatch(&deferredBatch{
		submission:  a.submission(),
		snapshots:   a.appendSnapshots(nil),
		outputs:     a.outputs,
		events:      a.events,
		onSubmitted: func() { a.endWrites(states, false) },
	})
	return a.isDeferred
}

func conflictAt(state *usedState, cause string) error {
	return &conflictError{wasOnlyRead: !state.isWritten, stateKey: state.key, cause: cause, refused: "call"}
}

func (a *AtomicCall) isConcurrent() bool { return a.call.dispatcher.slots.Size() > 1 }

// checkReads checks the states that the function has read but not written, and remembers them for the earlier records that
// are still unfinished.
func (a *AtomicCall) checkReads() error {
	if !a.isConcurrent() {
		return nil
	}

	d := a.call.dispatcher
	for _, state := range a.states {
		if !state.wasRead || state.isWritten {
			continue
		}

		// A writer registers before it looks for readers, so one of the two calls finds the other.
		isOwn := a.isOwnState(state)
		d.noteEarlyRead(state.key, earlyRead{a.call, isOwn})
		otherWriter, wasWritten := d.conflicts.WriterSince(&state.handle, state.version)

		switch {
		case wasWritten && isOwn:
			return conflictAt(state, concurrentWrite(fmt.Sprintf("record key %.64q", otherWriter)))
		case isOwn && a.wasOvertaken(state):
			return conflictAt(state, overtakenCause)
		case wasWritten || a.wasOvertaken(state):
			a.call.warnOnce(warnLookupOrder, "state_key", loggedKey(state.key))
		}
	}
	return nil
}

// isOwnState reports whether a state has the record's key, or names that key among its writers.
func (a *AtomicCall) isOwnState(state *usedState) bool {
	c := a.call
	if state.key == c.key {
		return true
	}
	if state.before.writers == nil {
		return false
	}

	var buffer [2]format.Writer
	input, _ := c.polled.Position()
	writers := c.tracker.writersOf([]byte(state.key), &state.before, input, buffer[:0])
	return writers.OffsetOf(c.writerID) != format.Unknown
}

// beginWrites registers the call's writes with the conflict detector. If it fails, none is registered.
func (a *AtomicCall) beginWrites() error {
	for i, state := range a.states {
		if !state.isWritten {
			continue
		}

		otherWriter, outcome := a.call.dispatcher.conflicts.BeginWrite(state.write())
		if outcome == conflict.Refused {
			a.endWrites(a.states[:i], true)
			return conflictAt(state, concurrentWrite(fmt.Sprintf("record key %.64q", otherWriter)))
		}
		if err := a.checkOrder(state); err != nil {
			a.endWrites(a.states[:i+1], true)
			return err
		}
	}
	return nil
}

// checkOrder returns an error if a later record has used a state that the call writes.
func (a *AtomicCall) checkOrder(state *usedState) error {
	c := a.call
	if !a.isConcurrent() {
		a.warnIfOvertaken(state)
		return nil
	}

	later, wasRead := c.dispatcher.laterRead(state.key, c)
	switch {
	case a.wasOvertaken(state), wasRead && later.isOwnState:
		return conflictAt(state, overtakenCause)
	case wasRead:
		later.reader.warnOnce(warnLookupOrder, "state_key", loggedKey(state.key))
	}
	return nil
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
	return conflict.Write{Handle: &state.handle, IsUpdate: true, Read: state.version}
}
