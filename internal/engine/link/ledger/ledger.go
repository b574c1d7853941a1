// Package ledger records which events of a partition's links are settled: their effects have committed, or they have none. All
// others are unsettled. It does no I/O.
//
// A flow skips the records up to the source offset in a key's snapshot. That fails for a link, because the events of a pack share
// an offset, and may take effect in different transactions. For example, a step with InOrder counts each key's events in the order
// of their times, and has read this:
//
//	offset    7, a pack                           8, a pack   9
//	record    ann 10:01   ann 10:09   bob 10:02   bob 10:03   announces 10:05
//	settled   yes         no          yes         yes
//
// The step has counted the events before 10:05, so ann has 1 and bob has 2. The event of 10:09 waits in memory. No source offset
// describes ann's state. With offset 7, the next owner would skip 10:09, and ann would stay at 1. With a lower offset, it would
// count 10:01 again, and ann would reach 3. So the step uses a ledger instead:
//
//  1. One transaction commits both counts, the offset 7, and a ledger. The ledger says that all events before offset 9 are
//     settled, except in pack 7, which has the flags 1, 0, 1.
//  2. The owner crashes. The next owner reads from offset 7, leaves out the three settled events, and lets 10:09 wait again.
//  3. Offset 10 announces 10:10. The next transaction commits ann's count of 2, the offset 11, and a ledger without the exception.
//
// Invariant: no committed offset passes an unsettled event, and a transaction that writes an event's effect also writes a ledger
// in which the event is settled.
//
// An owner calls the methods in this order:
//
//	Read       adds the next record of a link
//	Offer      gives some events their positions in the scheduler
//	Settle     marks the events of a transaction, and returns the offsets to commit
//	Encode     returns the record that must commit with their effects
//	Committed  makes the marks final
package ledger

import (
	"hash/maphash"
	"maps"
	"math/bits"
	"slices"
	"sync"
)

// Ledger belongs to one ownership. It is safe for concurrent use.
type Ledger struct {
	seed maphash.Seed

	mu          sync.Mutex
	inputs      []input
	stored      Stored  // what the previous owner has left
	offered     []Event // the events that are in the scheduler, by position
	provisional []int   // the indexes in offered that the last Settle has marked
	changed     bool    // events are settled that no committed ledger lists
	encoded     bool    // the current transaction has the result of Encode

	offeredBytes int // about how many bytes the records of offered can add to Encode
}

type input struct {
	topic   string
	last    CommitPoint // the last record that was read
	records []*Record   // those that had an unsettled event at the last commit, or were read since
	count   int64       // the number of records with events so far
	end     int64       // no event at or after this offset is settled
	written int64       // the highest CommitPoint.Written so far
}

// CommitPoint describes a record that the committed offset can pass.
type CommitPoint struct {
	Offset  int64
	Epoch   int32
	Time    int64 // the input's time after the record, in Unix milliseconds
	Written int64 // the record's timestamp, in Unix milliseconds
}

// Record tracks the events of one record.
type Record struct {
	input             *input
	offset            int64
	number            int64       // counts the input's records with events, from 1
	previous          CommitPoint // the record before it
	settled           []byte
	events, unsettled int
	offered           int // its number of items in Ledger.offered
}

// storedBytes returns about how much the record adds to a stored ledger while only some of its events are settled.
func (r *Record) storedBytes() int {
	const spanBytes = 4
	return spanBytes + len(r.settled)
}

// IsSettled reports whether an earlier owner has settled an event. It must not be called once any event of the record is offered.
func (r *Record) IsSettled(index int) bool { return r.settled[index/8]&(1<<(index%8)) != 0 }

// Event is an unsettled event that goes to the scheduler.
type Event struct {
	record   *Record
	index    int
	position int64
	keyHash  uint64 // the key itself would keep the whole pack in memory, and user code may modify it
}

// KeyHash returns a hash of the event's key, which is the same for all events of a ledger.
func (e *Event) KeyHash() uint64 { return e.keyHash }

func (e *Event) settle() {
	r := e.record
	r.settled[e.index/8] |= 1 << (e.index % 8)
	r.unsettled--
	r.input.end = max(r.input.end, r.offset+1)
}

// unsettle reverses settle. input.end may stay, because Encode lists the unsettled events before it.
func (e *Event) unsettle() {
	e.record.settled[e.index/8] &^= 1 << (e.index % 8)
	e.record.unsettled++
}

// New continues a stored ledger. done has the last committed offset of each of the topics.
func New(stored Stored, topics []string, done []int64) *Ledger {
	l := &Ledger{seed: maphash.MakeSeed(), stored: stored}
	for i, topic := range topics {
		link, isListed := stored[topic]
		if !isListed && done[i] >= 0 {
			// The link was read without a ledger. Keys drop their committed source offsets when they are next written, so
			// the ledger must then say what those did, in case a tool moves the offset back.
			link.End = done[i] + 1
			l.changed = true
		}
		l.inputs = append(l.inputs, input{topic: topic, last: CommitPoint{Offset: done[i]}, end: link.End})
	}
	return l
}

// Read adds the next record of the input with the given index. events is the number of events in the record.
// The result tracks which of them are settled, and is nil for a record without events. Read fails if the
// record contradicts the ledger that the previous owner has stored.
func (l *Ledger) Read(index int, at CommitPoint, events int) (*Record, error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	in := &l.inputs[index]
	if err := l.stored[in.topic].checkOriginal(at); err != nil {
		return nil, err
	}
	settled, err := l.stored[in.topic].SettledIn(at.Offset, events)
	if err != nil {
		return nil, err
	}

	previous := in.last
	in.last = at
	in.written = max(in.written, at.Written)
	if events == 0 {
		return nil, nil
	}

	in.count++
	r := &Record{input: in, offset: at.Offset, number: in.count, previous: previous, settled: settled, events: events, unsettled: events}

	// An earlier owner may have settled some or all of its events.
	for _, b := range settled {
		r.unsettled -= bits.OnesCount8(b)
	}
	if r.unsettled > 0 {
		in.records = append(in.records, r)
	}
	return r, nil
}

// Event describes an unsettled event of a record for Offer.
func (l *Ledger) Event(r *Record, index int, key []byte, position int64) Event {
	return Event{record: r, index: index, position: position, keyHash: maphash.Bytes(l.seed, key)}
}

// Offer registers events that are about to be passed to the scheduler, so that Settle can find them. It copies the
// events, whose positions must be ascending.
func (l *Ledger) Offer(events []Event) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.offered = append(l.offered, events...)
	for _, e := range events {
		if e.record.offered == 0 { // a record's flags are stored once for all its events
			l.offeredBytes += e.record.storedBytes()
		}
		e.record.offered++
	}
}

// Offered returns the number of offered events that have not committed, and about how many bytes they can add to Encode.
func (l *Ledger) Offered() (events, bytes int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.offered), l.offeredBytes
}

// OfferedFrom returns how many of the events of Offered are from one input.
func (l *Ledger) OfferedFrom(index int) (events int) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, r := range l.inputs[index].records {
		events += r.offered
	}
	return events
}

// Coverage says which offered events are settled once a transaction has committed: those before the position End, with exceptions.
type Coverage struct {
	End           int64
	UnsettledFrom map[string]int64 // by key, the position from which on its events are unsettled
	Unsettled     map[int64]bool   // single positions
}

// ExcludeFrom excludes the events of a key from a position on.
func (c *Coverage) ExcludeFrom(key string, from int64) {
	earlier, isKnown := c.UnsettledFrom[key]
	if from >= c.End || (isKnown && earlier <= from) {
		return
	}

	if c.UnsettledFrom == nil {
		c.UnsettledFrom = make(map[string]int64)
	}
	c.UnsettledFrom[key] = from
}

// Settle marks the offered events that a transaction covers as settled. For each input, it returns the last
// record that the committed offset may pass, which is the record before the first unsettled event.
//
// The marks are provisional until Committed. If Committed has not followed the previous Settle, the events of
// that call are unsettled again first.
func (l *Ledger) Settle(c Coverage) []CommitPoint {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, i := range l.provisional {
		l.offered[i].unsettle()
	}
	l.provisional = l.provisional[:0]
	l.encoded = false

	// The offered events have only the hashes of their keys.
	unsettledFrom := make(map[uint64]int64, len(c.UnsettledFrom))
	for key, from := range c.UnsettledFrom {
		unsettledFrom[maphash.String(l.seed, key)] = from
	}
	for i := 0; i < len(l.offered) && l.offered[i].position < c.End; i++ {
		e := &l.offered[i]
		from, hasUnsettled := unsettledFrom[e.keyHash]
		staysUnsettled := (hasUnsettled && e.position >= from) || c.Unsettled[e.position]
		if !staysUnsettled {
			e.settle()
			l.provisional = append(l.provisional, i)
		}
	}

	points := make([]CommitPoint, len(l.inputs))
	for i := range l.inputs {
		points[i] = l.inputs[i].lastCommitPoint()
	}
	return points
}

// lastCommitPoint returns the record before the first one with an unsettled event.
func (in *input) lastCommitPoint() CommitPoint {
	for _, r := range in.records {
		if r.unsettled > 0 {
			return r.previous
		}
	}
	return in.last
}

// Encode returns the ledger after the last Settle, or nil if the stored one is current. Each transaction that has a record needs it.
func (l *Ledger) Encode() []byte {
	l.mu.Lock()
	defer l.mu.Unlock()

	if !l.changed && len(l.provisional) == 0 {
		return nil
	}
	l.encoded = true

	next := Stored{}
	maps.Copy(next, l.stored) // a link that was removed may be added again
	for i := range l.inputs {
		in := &l.inputs[i]
		next[in.topic] = in.toStored(l.stored[in.topic])
	}
	return next.Encode()
}

// LastListed returns the highest offset of an input that Encode describes, or -1.
func (l *Ledger) LastListed(index int) int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.inputs[index].end - 1
}

// toStored returns the stored form of an input, which lists the unsettled events before in.end.
// For the records that this owner has not read yet, it copies the spans from inherited, which the previous
// owner has stored.
func (in *input) toStored(inherited Link) Link {
	link := Link{End: in.end, Written: inherited.Written}
	if in.last.Offset+1 >= in.end { // otherwise a record that has not been read again may be newer
		link.Written = max(link.Written, in.written)
	}

	var lastUntouched *Record // the last one without a settled event
	for _, r := range in.records {
		if r.offset >= in.end {
			break
		}

		switch {
		case r.unsettled == 0:
			// All its events are settled, as those of any record outside the spans.
		case r.unsettled < r.events:
			link.Unsettled = append(link.Unsettled, Span{From: r.offset, To: r.offset + 1, Settled: r.settled})
		case lastUntouched != nil && lastUntouched.number == r.number-1:
			// Consecutive records whose events are all unsettled share a span, which keeps the ledger small.
			link.Unsettled[len(link.Unsettled)-1].To = r.offset + 1
			lastUntouched = r
		default:
			link.Unsettled = append(link.Unsettled, Span{From: r.offset, To: r.offset + 1})
			lastUntouched = r
		}
	}

	unread := in.last.Offset + 1
	for _, span := range inherited.unsettledFrom(unread) {
		span.From = max(span.From, unread)
		link.Unsettled = append(link.Unsettled, span)
	}
	return link
}

// Committed forgets the events that the last Settle has marked.
func (l *Ledger) Committed() {
	l.mu.Lock()
	defer l.mu.Unlock()

	// A transaction without records commits no ledger, so the next one that has any must list these events.
	l.changed = !l.encoded && (l.changed || len(l.provisional) > 0)
	if len(l.provisional) == 0 {
		return
	}

	for _, i := range l.provisional {
		r := l.offered[i].record
		r.offered--
		if r.offered == 0 {
			l.offeredBytes -= r.storedBytes()
		}
		l.offered[i].record = nil
	}
	l.provisional = l.provisional[:0]
	l.offered = slices.DeleteFunc(l.offered, func(e Event) bool { return e.record == nil })
	for i := range l.inputs {
		in := &l.inputs[i]
		in.records = slices.DeleteFunc(in.records, func(r *Record) bool { return r.unsettled == 0 })
	}

	if len(l.offered) == 0 && cap(l.offered) > maxIdleCapacity {
		l.offered = nil
		l.provisional = nil
	}
}

// maxIdleCapacity is the number of events for which a ledger without any keeps its memory.
const maxIdleCapacity = 4096
