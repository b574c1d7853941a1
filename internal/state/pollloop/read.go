package pollloop

import (
	"slices"
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/state/pollloop/conflict"
)

// stateRead is one result of Module.Recover for a Call.
type stateRead struct {
	provenance
	key      string
	reader   *Call    // nil if the read had the context of a finished record
	presence presence // of the reader's record
	version  conflict.Version

	// The remaining fields are used only under Process.
	access  *stateAccess // the reader's
	wasUsed atomic.Bool  // a write was based on it
}

// attachRead makes a stored snapshot the result of read. The WritersHeader is the library's bookkeeping, so it stays
// with the read, and is hidden from the program.
func (s *Snapshot) attachRead(read *stateRead) {
	read.provenance = provenanceOf(s)
	s.callRead = read
	s.Headers = slices.DeleteFunc(s.Headers, isWritersHeader)
	if len(s.Headers) == 0 {
		s.Headers = nil
	}
}

// contains reports whether a snapshot contains the call's record, and remembers that the function has asked.
//
// bySource is the answer according to the snapshot's source offset. That answer can be wrong for a state that
// several record keys write, so the stored writers decide instead if the snapshot is still as Recover returned
// it.
func (c *Call) contains(s *Snapshot, bySource bool) bool {
	isContained := bySource
	read := s.callRead
	isAsRecovered := read != nil && !s.updated && read.key == string(s.Key) && read.source == s.SourceOffset
	switch {
	case isAsRecovered && read.reader == c:
		isContained = read.presence != absent
	case isAsRecovered:
		// The program has kept the snapshot from a read outside this call, so read.presence is not about this
		// record.
		isContained = c.presenceIn(s.Key, &read.provenance) != absent
	}

	if c.dispatcher.Tracker.Kind.IsAtomic() {
		c.atomic.noteContains()
	} else {
		c.noteContains(isContained)
	}
	return isContained
}
