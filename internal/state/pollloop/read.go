package pollloop

import (
	"slices"
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/pollloop/conflict"
)

// stateRead is one result of Module.Recover for a Call.
type stateRead struct {
	provenance
	key      string
	reader   *consumer.Polled // the record that presence is about; may be nil
	presence presence         // of the reader's record

	// The remaining fields are used only under Process.
	version conflict.Version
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

// usualRead stands for each read in which an atomic call has found its own state without headers. The snapshot itself then says
// which records it contains, so the read needs no allocation.
var usualRead = new(stateRead)

// markRecovered makes a stored snapshot a result of Module.Recover under an atomic loop.
func (s *Snapshot) markRecovered(isOwnState bool) {
	if isOwnState && len(s.Headers) == 0 {
		s.callRead = usualRead
		s.Headers = nil
		return
	}
	s.attachRead(&stateRead{key: string(s.Key)})
}

// contains reports whether a snapshot contains the call's record.
//
// bySource is the answer according to the snapshot's source offset. That answer can be wrong for a state that
// several record keys write, so the stored writers decide instead if the snapshot is still as Recover returned
// it.
func (c *Call) contains(s *Snapshot, bySource bool) bool {
	isContained := bySource
	read := s.callRead
	if read == usualRead {
		read = &stateRead{key: string(s.Key), provenance: recordsIn(s)}
	}

	isAsRecovered := read != nil && !s.updated && read.key == string(s.Key) && read.source == s.SourceOffset
	switch {
	case isAsRecovered && read.reader == c.polled:
		isContained = read.presence != absent
	case isAsRecovered:
		// read.presence is not set, or is about another record.
		isContained = c.presenceIn(s.Key, &read.provenance) != absent
	}
	return isContained
}
