package consumer

import "slices"

// This file lets an owner of several inputs poll each input up to a given offset before it finishes any record.

// ReadAhead lifts the limit on outstanding records until it is called with nil. ends has an offset for each input.
//
// To bound the memory, the merge then stops each input that has reached its offset, even if its next records have the earliest
// timestamps. Do not call ReadAhead during a Poll.
func (o *Outstanding) ReadAhead(ends []int64) {
	o.isUnlimited.Store(ends != nil)

	m := &o.inputs.merge
	m.mu.Lock()
	defer m.mu.Unlock()
	m.readAheadEnds = ends
}

// HasPolledBelow reports whether Poll has returned every record of each input below its offset in ends. The last of those
// offsets need not hold a record. The ownership must have several inputs, and no Poll may be running.
func (o *Outstanding) HasPolledBelow(ends []int64) bool {
	for input, end := range ends {
		if o.nextOffset(input) < end {
			return false
		}
	}
	return true
}

// nextOffset returns a lower bound of the offset of the next record that Poll returns from an input.
func (o *Outstanding) nextOffset(input int) int64 {
	o.mu.Lock()
	unreturned := o.mu.unreturned
	o.mu.Unlock()
	for _, r := range unreturned {
		if o.inputs.indexOf(r) == input {
			return r.Offset
		}
	}

	in := o.inputs.All[input]
	next := in.ResumePosition().Offset

	m := &o.inputs.merge
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.merger == nil {
		return next
	}
	return max(next, m.merger.Released(slices.Index(m.inputs, in)))
}
