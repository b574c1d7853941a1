package pollloop

import (
	"context"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/pollloop/conflict"
)

// This file tracks which states a Call reads and writes under Process. The checks for conflicts (process_batch.go) and for
// replays (process_replay.go) are based on this information.

// stateAccess is what one call has done with one state. Call.mu guards it.
type stateAccess struct {
	key      string
	handle   conflict.Handle
	lastRead *stateRead // nil if the function has not read the state

	// presence says whether the state contained the record when the call first saw the state. It is not updated
	// afterwards, because the call's own write would make the record look redelivered.
	presence   presence
	wasSeen    bool
	wasWritten bool // a snapshot has committed or may have, or it was left out as a repetition

	// These fields describe the function's last snapshot of the state.
	omittedEvent   bool // it was built without Update or NewSnapshot
	containsRecord bool // it contains the record, unlike an intermediate step

	firstRead    stateRead // saves an allocation
	hasFirstRead bool
}

// callStates is what a call has done with all states. Call.mu guards it.
type callStates struct {
	firstState  stateAccess // saves the map for a call with one state; unused while its key is empty
	otherStates map[string]*stateAccess
	isClosed    bool // the function has returned

	batches int             // the number of batches that have committed, or may have
	inDoubt []*commit.Write // the batches whose outcome the function has not learned; see process_retry.go

	replayFacts
}

// runNonAtomically calls the function of Process, whose batches commit while it runs. It finishes the record if the function succeeds.
func (c *Call) runNonAtomically(record *kgo.Record) error {
	c.states = new(callStates)
	c.attach()
	err := c.callFunction(record)
	c.closeStates()
	if err != nil {
		return err
	}
	return c.finish()
}

// accessLocked returns the call's entry for a state key. On first use, it creates the entry and registers the
// key with the conflict detector. It returns nil if the program's function has already returned, or if the key
// is empty, which is invalid.
func (c *Call) accessLocked(key []byte) *stateAccess {
	states := c.states
	switch {
	case states.isClosed || len(key) == 0:
		return nil
	case states.firstState.key == string(key):
		return &states.firstState
	case states.otherStates[string(key)] != nil:
		return states.otherStates[string(key)]
	}

	name := c.key // saves a copy
	if !c.isOwnKey(key) {
		name = string(key)
	}

	// Most calls use a single state, so the map is only allocated for the second state.
	access := &states.firstState
	if access.key != "" {
		if states.otherStates == nil {
			states.otherStates = make(map[string]*stateAccess)
		}
		access = new(stateAccess)
		states.otherStates[name] = access
	}

	access.key = name
	c.dispatcher.conflicts.Open(&access.handle, name, c.key)
	return access
}

// closeStates unregisters the call's states from the conflict detector after the program's function has
// returned. From then on, accessLocked returns nil.
func (c *Call) closeStates() {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.states.isClosed = true
	if c.states.firstState.key != "" {
		c.dispatcher.conflicts.Close(&c.states.firstState.handle)
	}
	for _, access := range c.states.otherStates {
		c.dispatcher.conflicts.Close(&access.handle)
	}
	c.states.otherStates = nil
}

// beginRead starts a read of a state, and notes the state's current version in the conflict detector. Call it
// before the lookup, so that a write during the lookup counts as a conflict. If c is nil or its function has
// returned, the detector does not track the read.
func (c *Call) beginRead(key []byte) *stateRead {
	var access *stateAccess
	if c != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		access = c.accessLocked(key)
	}
	if access == nil {
		return &stateRead{key: string(key)}
	}

	// The first read is stored inline to save an allocation. It cannot be reused for a later read, because the
	// program's snapshot still points to it.
	read := &access.firstRead
	if access.hasFirstRead {
		read = new(stateRead)
	}
	access.hasFirstRead = true

	read.key = access.key
	read.access = access
	read.version = c.dispatcher.conflicts.BeginRead(&access.handle)
	return read
}

// noteRead completes a read from beginRead: it records whether the state contains the call's record, and makes
// the read the call's latest read of that state. It ignores an untracked read, for which c may be nil.
func (c *Call) noteRead(key []byte, read *stateRead) {
	if read.access == nil {
		return
	}
	read.reader = c.polled
	read.presence = c.presenceIn(key, &read.provenance)

	c.mu.Lock()
	defer c.mu.Unlock()
	read.access.lastRead = read
	c.notePresenceLocked(read.access, read.presence, true)
}

// notePresenceLocked records whether a state contains the call's record, which indicates a replay. Only the first
// observation of each state counts, because later observations may reflect the call's own write. wasRead is
// true if the program has read the state, and false if only the library has looked it up.
func (c *Call) notePresenceLocked(access *stateAccess, found presence, wasRead bool) {
	if access.wasSeen {
		return
	}
	access.wasSeen = true
	access.presence = found

	switch {
	case access.presence != absent && access.key == c.key:
		c.states.ownStateContains = true
		c.states.containingKey = access.key
	case access.presence >= lastWriter && wasRead:
		// Another key's state counts only if it lists the record's key as a writer. Its completed prefix also covers
		// records that never wrote to it.
		c.states.containingKey = access.key
	}
}

func (c *Call) noteContains(isContained bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.states.askedContains = true
	c.states.knowsOfReplay = c.states.knowsOfReplay || isContained
}

// isOmittedFrom reports whether the program has left the call's record out of a snapshot's source offsets.
func (c *Call) isOmittedFrom(change *Change) bool {
	input, offset := c.polled.Position()
	source := change.sourceOf(c.topic(), input == primaryInput)

	// The offset that Recover has returned may belong to a later record of another key.
	keepsReadOffset := change.basis != nil && source == change.basis.sourceOf(c.tracker.storedName(input))
	return keepsReadOffset || offset > source
}

// warnIfRecordOmitted warns about a write that a replay cannot recognize, because the program has omitted the record. A blind
// write is usually harmless to repeat, so it is reported only in a replay.
func (c *Call) warnIfRecordOmitted(change *Change) {
	isRisky := change.basis != nil || c.wasBegun
	if change.omitsRecord && isRisky && c.presenceIn(change.Key, &change.previous) == absent {
		c.warnOnce(warnRecordOmitted)
	}
}

// countBatch counts a batch that has committed or may have, and warns if it is the call's second.
func (c *Call) countBatch() {
	c.mu.Lock()
	c.states.batches++
	isSecond := c.states.batches == 2
	c.mu.Unlock()

	if isSecond {
		c.warnOnce(warnSecondBatch)
	}
}

// takeInDoubt removes and returns the call's first write in doubt that matches, or nil.
func (c *Call) takeInDoubt(matches func(*commit.Write) bool) *commit.Write {
	c.mu.Lock()
	defer c.mu.Unlock()

	i := slices.IndexFunc(c.states.inDoubt, matches)
	if i < 0 {
		return nil
	}
	w := c.states.inDoubt[i]
	c.states.inDoubt = slices.Delete(c.states.inDoubt, i, i+1)
	return w
}

// errUndecidable does not match ErrUnknownOutcome, because another retry cannot help.
var errUndecidable = errors.New("no state shows whether the first attempt of this batch has committed, so a retry could repeat its outputs; " +
	atomicRemedy + "pass the batch to Submit in the first place")

// awaitOutcome blocks until it is known whether a write of the call has committed.
func (c *Call) awaitOutcome(ctx context.Context, w *commit.Write) (hasCommitted bool, err error) {
	hasEnded, result := w.Await(ctx)
	if !hasEnded {
		return false, errdefs.WithCause(errdefs.ErrUnknownOutcome, context.Cause(ctx))
	}
	if !errors.Is(result, errdefs.ErrUnknownOutcome) {
		return result == nil, nil
	}

	// The group commit has not learned the outcome either, so the states must tell.
	isEqual := true
	containsRecord := false
	for i := range w.Snapshots.Len() {
		written := w.Snapshots.At(i)
		stored := Snapshot{Key: written.Key, SourceOffset: offsets.NoPosition}
		if err := c.tracker.lookUp(ctx, &stored); err != nil {
			return false, errdefs.WithCause(errdefs.ErrUnknownOutcome, err)
		}

		found := provenanceOf(&stored)
		wanted := provenanceOf(&Snapshot{Value: written.Value, SourceOffset: written.SourceOffset, Headers: written.Headers})
		hasRecord := c.presenceIn(written.Key, &found) != absent
		if !hasRecord && c.presenceIn(written.Key, &wanted) != absent {
			return false, nil // the batch would have added the record
		}
		isEqual = isEqual && isSameValue(stored.Value, written.Value) && found.equals(&wanted)
		containsRecord = containsRecord || hasRecord
	}

	// Different states may have been overwritten since this batch, and equal states may have been the same before it.
	// That matters only for outputs.
	c.mu.Lock()
	isFirstBatch := c.states.batches == 1 && !c.wasBegun
	c.mu.Unlock()
	isProven := isEqual && isFirstBatch && containsRecord
	if !isProven && len(w.Outputs) > 0 {
		return false, errUndecidable
	}
	return isEqual, nil
}
