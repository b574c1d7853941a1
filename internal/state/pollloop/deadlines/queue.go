// Package deadlines decides when the values of a partition's named states expire. It does no I/O and reads no clock. Times are in
// milliseconds since 1970.
package deadlines

import (
	"container/heap"
	"math"

	"github.com/kafkafence/persistence/internal/format"
)

// Never is later than any deadline.
const Never = math.MaxInt64

// Entry is a reminder to look at a value.
type Entry struct {
	At  int64
	Key string // from format.AppendNamedKey
}

func (e Entry) precedes(other Entry) bool {
	return e.At < other.At || (e.At == other.At && e.Key < other.Key)
}

func (e Entry) owner() string {
	key, _ := format.ParseNamedKey(e.Key)
	return key.Owner
}

// Queue orders entries by time and key, both for the partition and for each owner. The zero value is empty.
//
// Nearly all entries are in one heap. They are also sorted by owner only once some record's timestamp has passed them, because the
// partition's time follows soon.
type Queue struct {
	future  entries
	byOwner map[string]*entries
	passed  entries // has all entries of byOwner, and those that PopOf has taken from there
}

func (q *Queue) Push(e Entry) { q.future.push(e) }

func (q *Queue) Len() int { return len(q.future) + len(q.passed) }

// Next returns a time that is not after any entry, or Never.
func (q *Queue) Next() int64 { return min(q.future.first().At, q.passed.first().At) }

// Pop removes the first entry, unless that is after until.
func (q *Queue) Pop(until int64) (_ Entry, ok bool) {
	for q.Next() <= until {
		if q.future.first().precedes(q.passed.first()) {
			return q.future.pop(), true
		}

		e := q.passed.pop()
		if own := q.byOwner[e.owner()]; own != nil && own.first() == e {
			return q.popOwn(own), true
		}
	}
	return Entry{}, false
}

// PopOf is Pop for the entries of one owner.
func (q *Queue) PopOf(owner []byte, until int64) (_ Entry, ok bool) {
	for q.future.first().At <= until {
		q.pass(q.future.pop())
	}

	if own := q.byOwner[string(owner)]; own != nil && own.first().At <= until {
		return q.popOwn(own), true
	}
	return Entry{}, false
}

func (q *Queue) pass(e Entry) {
	if q.byOwner == nil {
		q.byOwner = make(map[string]*entries)
	}

	owner := e.owner()
	own := q.byOwner[owner]
	if own == nil {
		own = new(entries)
		q.byOwner[owner] = own
	}
	own.push(e)
	q.passed.push(e)
}

func (q *Queue) popOwn(own *entries) Entry {
	e := own.pop()
	if len(*own) == 0 {
		delete(q.byOwner, e.owner())
	}
	if len(q.byOwner) == 0 {
		q.byOwner = nil // a Go map never releases its buckets
		q.passed = nil
	}
	return e
}

// entries is a heap. It is changed with heap.Fix, because heap.Push and heap.Pop would allocate for each entry.
type entries []Entry

func (h *entries) Len() int           { return len(*h) }
func (h *entries) Less(i, j int) bool { return (*h)[i].precedes((*h)[j]) }
func (h *entries) Swap(i, j int)      { (*h)[i], (*h)[j] = (*h)[j], (*h)[i] }
func (h *entries) Push(any)           { panic("use push") }
func (h *entries) Pop() any           { panic("use pop") }

func (h *entries) first() Entry {
	if len(*h) == 0 {
		return Entry{At: Never}
	}
	return (*h)[0]
}

func (h *entries) push(e Entry) {
	*h = append(*h, e)
	heap.Fix(h, len(*h)-1)
}

func (h *entries) pop() Entry {
	all := *h
	first, last := all[0], len(all)-1
	all[0] = all[last]
	all[last] = Entry{}

	*h = all[:last]
	if last < cap(all)/4 {
		*h = append(entries(nil), *h...)
	}
	heap.Fix(h, 0)
	return first
}
