// Package parked lets concurrent calls read each other's writes before those take effect, and finds the reads that turn out to be
// wrong. It does no I/O and has no lock.
//
// A call that returns before its turn is "parked" with its writes. For example, the calls for 7, 8 and 9 use the state "total":
//
//	                         parked writes   last effect   what the call has seen
//	8 reads, and returns     8               none          none
//	9 reads, and returns     8, 9            none          8
//	7 reads, and returns     7, 8, 9         none          none
//	the turn of 7            8, 9            7             none was right
//	the turn of 8            9               7             none was wrong, so 8 is called again
//
// The invariant: a call's reads are current in its turn only if it has seen the writes that took effect last. That does not
// depend on the values, so checking it never reads the table or the disk.
package parked

import (
	"cmp"
	"slices"

	"github.com/kafkafence/persistence/internal/state/table"
)

// CallID identifies one call of the program's function. It is positive, and rises in the order of the input.
type CallID int64

// Writes has the states that the running and the parked calls use. The zero value is ready for use.
type Writes struct{ byKey map[string]*state }

type state struct {
	key        string
	users      int      // the calls that have a Use of it
	lastEffect CallID   // the last call whose write has taken effect while the state had users, or 0
	parked     []write  // sorted by call
	oneWrite   [1]write // backs parked at first, which saves an allocation
}

type write struct {
	call    CallID
	version *table.Version
}

// search returns the position of a call's write in s.parked, or where it would be.
func (s *state) search(call CallID) (position int, found bool) {
	return slices.BinarySearchFunc(s.parked, call, func(w write, call CallID) int { return cmp.Compare(w.call, call) })
}

// newestBefore returns the write that a call would read now. Its version is nil if it has taken effect.
func (s *state) newestBefore(reader CallID) write {
	if position, _ := s.search(reader); position > 0 {
		return s.parked[position-1]
	}
	return write{call: s.lastEffect}
}

// Use is one call's use of one state. It is zero before the first Read, and ends with Leave.
type Use struct {
	state *state
	seen  CallID // the call whose write it has read; severalWriters if its reads have disagreed
}

const severalWriters CallID = -1

// Read returns the newest parked write of the calls before reader. If it returns nil, the caller must read the table afterwards.
func (w *Writes) Read(use *Use, key []byte, reader CallID) *table.Version {
	isFirst := use.state == nil
	if isFirst {
		use.state = w.join(key)
	}

	newest := use.state.newestBefore(reader)
	if isFirst {
		use.seen = newest.call
	} else if newest.call != use.seen {
		use.seen = severalWriters
	}
	return newest.version
}

func (w *Writes) join(key []byte) *state {
	s := w.byKey[string(key)]
	if s == nil {
		if w.byKey == nil {
			w.byKey = make(map[string]*state)
		}
		s = &state{key: string(key)}
		s.parked = s.oneWrite[:0]
		w.byKey[s.key] = s
	}
	s.users++
	return s
}

// Park shows a call's write to the later calls. version must not change until Leave.
func (u *Use) Park(call CallID, version *table.Version) {
	position, _ := u.state.search(call)
	u.state.parked = slices.Insert(u.state.parked, position, write{call, version})
}

// IsCurrent reports whether a call would read the same write again. In the call's turn, that is the one that the earlier records have left.
func (u *Use) IsCurrent(reader CallID) bool { return u.seen == u.state.newestBefore(reader).call }

// Leave ends a use, and removes the call's parked write if it has one. hasTakenEffect says that the table has that write.
func (w *Writes) Leave(use *Use, call CallID, hasTakenEffect bool) {
	s := use.state
	if position, isParked := s.search(call); isParked {
		copy(s.parked[1:], s.parked[:position]) // the write is usually the first, so this moves nothing
		s.parked[0] = write{}
		s.parked = s.parked[1:]
		if hasTakenEffect {
			s.lastEffect = call
		}
	}

	s.users--
	if s.users == 0 {
		delete(w.byKey, s.key)
	}
	*use = Use{}
}
