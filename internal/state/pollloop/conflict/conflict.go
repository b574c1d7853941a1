// Package conflict detects concurrent calls that would overwrite each other's updates of a state. It never makes a call wait.
//
// The invariant: no write of another call takes effect between a call's Open of a state and its own accepted write.
package conflict

import "sync"

// Detector follows the states that the running calls of one partition use. The zero value is ready for concurrent use.
type Detector struct {
	mu     sync.Mutex
	states map[string]*state
	peak   int      // the most entries that states has had
	spare  []*state // zero values, which save allocations
}

// state counts the writes of one state by all calls, for as long as any call uses it.
type state struct {
	key        string
	users      int    // the open handles and the write in flight
	lastWriter string // the owner of the handle that has begun the latest write
	version    uint64 // the number of writes that have ended, and may have taken effect
	isWriting  bool   // a write is in flight
}

// Handle is one call's access to one state, for at most one write.
type Handle struct {
	owner   string
	state   *state
	version uint64 // of the state at Open
}

func (h Handle) isStale() bool { return h.state.isWriting || h.state.version != h.version }

// Open returns a handle of the state with the given key, for use until Close. Call it before the state is looked up.
// owner names the call in the results of WriterSince and BeginWrite.
func (d *Detector) Open(key, owner string) Handle {
	d.mu.Lock()
	defer d.mu.Unlock()

	s := d.states[key]
	if s == nil {
		s = d.newStateLocked(key)
		if d.states == nil {
			d.states = make(map[string]*state)
		}
		d.states[key] = s
		d.peak = max(d.peak, len(d.states))
	}
	s.users++
	return Handle{owner: owner, state: s, version: s.version}
}

func (d *Detector) newStateLocked(key string) *state {
	last := len(d.spare) - 1
	if last < 0 {
		return &state{key: key}
	}

	s := d.spare[last]
	d.spare = d.spare[:last]
	s.key = key
	return s
}

// Close ends the use of a handle. A write that is in flight must still be passed to EndWrite.
func (d *Detector) Close(h Handle) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.releaseLocked(h.state)
}

// maxIdleStates is the largest size for which an empty map is kept. A Go map never releases its buckets.
const maxIdleStates = 4096

// maxSpareStates is enough for the calls that do not block. The others hardly notice an allocation.
const maxSpareStates = 64

// releaseLocked ends one use of a state, by a handle or a write, and forgets the state after its last use.
func (d *Detector) releaseLocked(s *state) {
	s.users--
	if s.users > 0 {
		return
	}

	delete(d.states, s.key)
	if len(d.spare) < maxSpareStates {
		*s = state{}
		d.spare = append(d.spare, s)
	}

	// A Go map never releases its buckets, so drop an empty map that was once large.
	if len(d.states) == 0 && d.peak > maxIdleStates {
		d.states = nil
		d.peak = 0
	}
}

// WriterSince reports whether a write of another call has begun since Open, and returns the owner of the latest write.
func (d *Detector) WriterSince(h Handle) (otherWriter string, found bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return h.state.lastWriter, h.isStale()
}

// BeginWrite accepts a write, or returns the owner of the write with which it conflicts. Call EndWrite if the write is accepted.
func (d *Detector) BeginWrite(h Handle) (otherWriter string, isAccepted bool) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if h.isStale() {
		return h.state.lastWriter, false
	}
	h.state.users++
	h.state.lastWriter = h.owner
	h.state.isWriting = true
	return "", true
}

// EndWrite ends an accepted write. Call it once a lookup of the state can no longer miss the write. failed means that the write
// has not taken effect and never will.
func (d *Detector) EndWrite(h Handle, failed bool) {
	d.mu.Lock()
	defer d.mu.Unlock()

	h.state.isWriting = false
	if !failed {
		h.state.version++
	}
	d.releaseLocked(h.state)
}
