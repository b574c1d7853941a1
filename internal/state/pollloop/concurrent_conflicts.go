package pollloop

import (
	"bytes"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
	"github.com/kafkafence/persistence/internal/state/pollloop/conflict"
	"github.com/kafkafence/persistence/internal/state/pollloop/perkey"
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

// concurrentAtomicCall is an AtomicCall that a dispatcher runs.
type concurrentAtomicCall struct{ *AtomicCall }

// watchForConflicts makes another call's write of a state a conflict from now on. That holds even if this call only overwrites
// the state, because its headers derive from the previous state.
func (a concurrentAtomicCall) watchForConflicts(state *usedState) {
	state.handle = a.call.dispatcher.conflicts.Open(state.key, a.call.key)
}

func (a concurrentAtomicCall) stopWatchingForConflicts() {
	a.markReturned() // if the function has panicked or ended its goroutine
	for _, state := range a.states {
		a.call.dispatcher.conflicts.Close(state.handle)
	}
}

// mustDefer reports whether the batch may commit only after the partition's earlier records; see deferredBatch.
//
// That applies to a call that overwrites a state without reading it. If an earlier record of another key writes the state too,
// the conflict then shows before either has committed, and a restart with one call at a time leaves the later value.
func (a concurrentAtomicCall) mustDefer() bool {
	isBlind := func(state *usedState) bool { return state.isWritten && !state.wasRead }
	hasOnlyOutputs := a.writtenStates == 0
	return hasOnlyOutputs || slices.ContainsFunc(a.states, isBlind)
}

// deferBatch delays the call's batch until the partition's earlier records have finished. If it returns false, the caller must
// submit the batch. The writes stay registered with the conflict detector until they are submitted.
//
// A deferred batch has its own copies. The workspace may have grown for earlier calls, and the budget counts only the batch.
func (a concurrentAtomicCall) deferBatch() (isDeferred bool) {
	if a.call.isOldest() {
		return false // saves the copies
	}

	b := &deferredBatch{submission: a.submission(), events: a.events}
	for _, r := range a.outputs {
		b.outputs = append(b.outputs, cloneOutput(r))
	}

	var writes []conflict.Handle
	for _, state := range a.states {
		if state.isWritten {
			b.snapshots = append(b.snapshots, cloneSnapshot(state.snapshot))
			writes = append(writes, state.handle)
		}
	}

	conflicts := &a.call.dispatcher.conflicts
	b.onSubmitted = func() {
		for _, w := range writes {
			conflicts.EndWrite(w, false)
		}
	}
	return a.call.deferBatch(b)
}

func cloneSnapshot(s commit.SizedSnapshot) commit.SizedSnapshot {
	s.Key = bytes.Clone(s.Key)
	s.Value = bytes.Clone(s.Value)
	s.Headers = wire.CloneHeaders(s.Headers)
	return s
}

func conflictAt(state *usedState, cause string) error {
	return &conflictError{wasOnlyRead: !state.isWritten, stateKey: state.key, cause: cause}
}

func (a concurrentAtomicCall) isConcurrent() bool { return a.call.dispatcher.slots.Size() > 1 }

// checkReads checks the states that the function has read but not written, and remembers them for the earlier records that
// are still unfinished.
func (a concurrentAtomicCall) checkReads() error {
	d := a.call.dispatcher
	for _, state := range a.states {
		if !state.wasRead || state.isWritten {
			continue
		}
		if !a.isConcurrent() {
			a.warnIfOvertaken(state)
			continue
		}

		// A writer registers before it looks for readers, so one of the two calls finds the other.
		isOwn := a.isOwnState(state)
		d.noteEarlyRead(state.key, earlyRead{a.call, isOwn})
		otherWriter, wasWritten := d.conflicts.WriterSince(state.handle)

		switch {
		case wasWritten && isOwn:
			return conflictAt(state, concurrentWrite(otherWriter))
		case isOwn && a.wasOvertaken(state):
			return conflictAt(state, overtakenCause)
		case wasWritten || a.wasOvertaken(state):
			a.call.warnOnce(warnLookupOrder, "state_key", loggedKey(state.key))
		}
	}
	return nil
}

// isOwnState reports whether a state has the record's key, or names that key among its writers.
func (a concurrentAtomicCall) isOwnState(state *usedState) bool {
	c := a.call
	if state.key == c.key {
		return true
	}
	if state.before.writers == nil {
		return false
	}

	var buffer [2]format.Writer
	input, _ := c.polled.Position()
	writers := state.before.writersOf(c.tracker, []byte(state.key), input, buffer[:0])
	return writers.OffsetOf(c.writerID) != format.Unknown
}

// beginWrites registers the call's writes with the conflict detector. If it fails, none is registered.
func (a concurrentAtomicCall) beginWrites() error {
	for i, state := range a.states {
		if !state.isWritten {
			continue
		}

		otherWriter, isAccepted := a.call.dispatcher.conflicts.BeginWrite(state.handle)
		if !isAccepted {
			a.endWrites(a.states[:i], true)
			return conflictAt(state, concurrentWrite(otherWriter))
		}
		if err := a.checkOrder(state); err != nil {
			a.endWrites(a.states[:i+1], true)
			return err
		}
	}
	return nil
}

// checkOrder returns an error if a later record has used a state that the call writes.
func (a concurrentAtomicCall) checkOrder(state *usedState) error {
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
func (a concurrentAtomicCall) endWrites(states []*usedState, failed bool) {
	for _, state := range states {
		if state.isWritten {
			a.call.dispatcher.conflicts.EndWrite(state.handle, failed)
		}
	}
}

// earlyReads remembers the states that atomic calls have read, but not written, while earlier records were unfinished. A
// written state needs no entry, because its source offsets show the order. dispatcher.mu guards all fields but hasAny.
type earlyReads struct {
	hasAny atomic.Bool // saves the lock for a function that writes all that it reads
	newest map[earlyReadKey]*Call
	noted  []notedRead // in the order in which they were added
}

type earlyReadKey struct {
	state      string
	isOwnState bool
}

type notedRead struct {
	key    earlyReadKey
	reader *Call
}

type earlyRead struct {
	reader     *Call
	isOwnState bool // the state belongs to the reader's key
}

// earlyReadMemory estimates the memory of a remembered read, without its state key.
const earlyReadMemory = 96

// noteEarlyRead remembers a read until all records before its reader are finished. That counts toward the memory budget.
func (d *dispatcher) noteEarlyRead(state string, read earlyRead) {
	d.mu.Lock()
	defer d.mu.Unlock()

	r := &d.earlyReads
	key := earlyReadKey{state, read.isOwnState}
	newest := r.newest[key]
	isCovered := newest != nil && newest.task.IsAfter(&read.reader.task)
	if isCovered || d.queue.IsOldest(&read.reader.task) {
		return
	}

	if r.newest == nil {
		r.newest = make(map[earlyReadKey]*Call)
	}
	r.newest[key] = read.reader
	r.noted = append(r.noted, notedRead{key, read.reader})
	r.hasAny.Store(true)
	d.queue.Retain(&read.reader.task, earlyReadMemory+len(state))
}

// laterRead returns a read of a state by a call that follows c in the queue, preferably by the state's own key.
func (d *dispatcher) laterRead(state string, c *Call) (_ earlyRead, found bool) {
	if !d.earlyReads.hasAny.Load() {
		return earlyRead{}, false
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	for _, isOwnState := range []bool{true, false} {
		reader := d.earlyReads.newest[earlyReadKey{state, isOwnState}]
		if reader != nil && reader.task.IsAfter(&c.task) {
			return earlyRead{reader, isOwnState}, true
		}
	}
	return earlyRead{}, false
}

// forget drops the first reads, as far as no unfinished record precedes them. oldest is nil if all records are finished.
func (r *earlyReads) forget(oldest *perkey.Task) {
	for len(r.noted) > 0 {
		first := r.noted[0]
		if oldest != nil && first.reader.task.IsAfter(oldest) {
			return
		}
		if r.newest[first.key] == first.reader {
			delete(r.newest, first.key)
		}
		r.noted[0] = notedRead{}
		r.noted = r.noted[1:]
	}

	if r.newest != nil { // a Go map never releases its buckets
		r.newest = nil
		r.noted = nil
		r.hasAny.Store(false)
	}
}

// sharedStateRemedy completes the errors about a state that several record keys update.
const sharedStateRemedy = "use ProcessSequentially, under which the records of a partition can share states; " +
	"or keep a separate state per record key by including the record key in the state key, " +
	"repartition the input by the state key, " +
	"or set MaxConcurrentCalls(1) if all records that share the state are in one partition; " +
	"do not reset the offsets, because this record could then be skipped"

// conflictError refuses a write that could lose an update. It matches keyorder.ErrRule.
type conflictError struct {
	stateKey    string
	wasOnlyRead bool
	cause       string // what another record has done with the state
}

// concurrentWrite returns the cause of a conflictError. otherWriter is the key of the record whose write has come first.
func concurrentWrite(otherWriter string) string {
	return fmt.Sprintf("the call for record key %.64q has written it concurrently, so an update would be lost", otherWriter)
}

func (e *conflictError) Error() string {
	problem := "cannot write state key"
	if e.wasOnlyRead {
		problem = "cannot rely on state key"
	}
	return fmt.Sprintf("%s %.64q: %s; no part of this call was written; %s", problem, e.stateKey, e.cause, sharedStateRemedy)
}

func (e *conflictError) Unwrap() error { return keyorder.ErrRule }
