package pollloop

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/pollloop/conflict"
)

// This file tracks which states a Call reads and writes under Process. The checks for conflicts (callbatch.go) and for
// replays (replay.go) are based on this information.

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
	inDoubt []*commit.Write // the batches whose outcome the function has not learned; see retry.go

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

// AttachCall associates a write with the record of the running call that ctx belongs to, if any. The write's
// transaction then lists the record as begun, which tells the next owner that the record may have had an
// effect.
func (t *Tracker) AttachCall(ctx context.Context, w *commit.Write) {
	if c := t.callOf(ctx); c != nil {
		w.Input, w.Record = c.polled.Range()
		c.hasWritten.Store(true)
	}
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

// recoverForCall fills s with the newest state of s.Key, and
// records the read so that a later write can be checked for conflicts and replays. isReady is the result of the
// caller's check of cache.Ready.
func (t *Tracker) recoverForCall(ctx context.Context, s *Snapshot, isReady bool) error {
	// If this record were replayed, it could find that other records have changed another key's state in the
	// meantime. The progress list prevents that replay, so the record must fit into the list.
	call := CallOf(ctx)
	if call != nil && !call.isOwnKey(s.Key) {
		if err := call.requireProgressList(); err != nil {
			return err
		}
	}

	// Wait before the read begins, or the writes during the wait would count as conflicts.
	if err := t.awaitCache(ctx, isReady); err != nil {
		return err
	}
	read := call.beginRead(s.Key)
	if err := t.fillNewest(ctx, s); err != nil {
		return err
	}

	s.attachRead(read)
	call.noteRead(s.Key, read)
	return nil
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
