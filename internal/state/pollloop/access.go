package pollloop

import (
	"context"
	"slices"
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/state/conflict"
)

// This file follows the states that a Call reads.

// stateAccess is what one call has done with one state. Call.mu guards it.
type stateAccess struct {
	key      string
	handle   conflict.Handle
	lastRead *stateRead // nil if the function has not read the state

	// presence says whether the state contained the record when the call first saw it. Later, the call's own write changes that.
	presence   presence
	wasSeen    bool
	wasWritten bool // a snapshot has committed or may have, or it was left out as a repetition

	wasNamedImplicitly bool // the call's last snapshot of the state contains the record, although the function has not said so

	firstRead    stateRead // saves an allocation
	hasFirstRead bool
}

// stateRead is one result of Module.Recover under Process.
type stateRead struct {
	provenance
	key      string
	access   *stateAccess // nil if the read had the context of a finished record
	reader   *Call        // the owner of access
	presence presence     // of the reader's record
	version  conflict.Version
	wasUsed  atomic.Bool // a write was based on it
}

// callStates is what a call has done with all states. Call.mu guards it.
type callStates struct {
	first    stateAccess // saves the map for a call with one state; unused while its key is empty
	others   map[string]*stateAccess
	isClosed bool // the function has returned

	replayFacts
}

func (c *Call) isOwnKey(key []byte) bool { return c.key != "" && string(key) == c.key }

// accessLocked returns the call's access to a state. It returns nil if the function has returned, or if the key is empty and so invalid.
func (c *Call) accessLocked(key []byte) *stateAccess {
	states := c.states
	switch {
	case states.isClosed || len(key) == 0:
		return nil
	case states.first.key == string(key):
		return &states.first
	case states.others[string(key)] != nil:
		return states.others[string(key)]
	}

	name := c.key // saves a copy
	if !c.isOwnKey(key) {
		name = string(key)
	}

	access := &states.first
	if access.key != "" {
		if states.others == nil {
			states.others = make(map[string]*stateAccess)
		}
		access = new(stateAccess)
		states.others[name] = access
	}

	access.key = name
	c.dispatcher.conflicts.Open(&access.handle, name, c.key)
	return access
}

// closeStates ends the call's use of all states.
func (c *Call) closeStates() {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.states.isClosed = true
	if c.states.first.key != "" {
		c.dispatcher.conflicts.Close(&c.states.first.handle)
	}
	for _, access := range c.states.others {
		c.dispatcher.conflicts.Close(&access.handle)
	}
	c.states.others = nil
}

// recoverForCall is Recover under Process. isReady says that the cache was ready.
func (t *Tracker) recoverForCall(ctx context.Context, s *Snapshot, isReady bool) error {
	call := CallOf(ctx)
	if call != nil && !call.isOwnKey(s.Key) {
		if err := call.requireListing(ctx); err != nil {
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

	read.provenance = provenanceOf(s)
	s.callRead = read
	if read.writers != nil {
		s.Headers = slices.DeleteFunc(s.Headers, isWritersHeader)
	}
	if len(s.Headers) == 0 {
		s.Headers = nil
	}

	call.noteRead(s.Key, read)
	return nil
}

// beginRead must be called before a state is looked up. c may be nil.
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

// noteRead notes that the function receives the result of a read. c may be nil.
func (c *Call) noteRead(key []byte, read *stateRead) {
	if read.access == nil {
		return
	}
	read.reader = c
	read.presence = c.presenceIn(key, &read.provenance)

	c.mu.Lock()
	defer c.mu.Unlock()
	read.access.lastRead = read
	c.seeLocked(read.access, read.presence, true)
}

// seeLocked notes what a state says about the call's record. wasRead is false if only the library has looked the state up.
func (c *Call) seeLocked(access *stateAccess, found presence, wasRead bool) {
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
		c.states.containingKey = access.key
	}
}

// contains implements Snapshot.Contains for the call's record. bySource is the answer that the snapshot's source offset gives.
func (c *Call) contains(s *Snapshot, bySource bool) bool {
	isContained := bySource
	read := s.callRead
	isAsRecovered := read != nil && !s.updated && read.key == string(s.Key) && read.source == s.SourceOffset
	switch {
	case isAsRecovered && read.reader == c:
		isContained = read.presence != absent
	case isAsRecovered:
		isContained = c.presenceIn(s.Key, &read.provenance) != absent
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.states.askedContains = true
	c.states.knowsOfReplay = c.states.knowsOfReplay || isContained
	return isContained
}
