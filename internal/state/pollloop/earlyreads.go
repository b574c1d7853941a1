package pollloop

import (
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/state/pollloop/perkey"
)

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
