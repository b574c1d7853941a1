package consumer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// maxOutstandingBytes limits the keys, values and headers of one ownership's outstanding records. It does not follow
// the budget: a program may hold records until it has polled a certain amount, and would hang if the limit fell below that.
const maxOutstandingBytes = 64 << 20

// Outstanding hands an ownership's records to code that may finish them in any order. A record is
// outstanding from Poll until its input's committable offset has passed it.
//
// Each record's Context remembers where the previous record of its input ended, so Done needs no list of
// the polled records, and a handler that never calls Done costs no memory. The list exists only to
// apply backpressure, from the first call of EnableBackpressure or MarkDone on. All methods are safe for concurrent use.
type Outstanding struct {
	// ExemptRecords returns how many outstanding records do not count toward the limit. It may be nil. Set it before use.
	ExemptRecords func() int
	// Handle is the ownership's tracker, for Polled.Handle. Set it before use.
	Handle any
	// Advice completes the warning about a long pause. Change it only before the first Poll.
	Advice string

	inputs          *Inputs
	ownerCtx        context.Context // the parent of every record's Context
	limit           int
	hasBackpressure atomic.Bool
	polling         chan struct{} // held during Poll, so that records are linked in offset order

	isUnlimited atomic.Bool // see ReadAhead

	mu struct {
		sync.Mutex
		next       []int64       // for each input, the offset after its last polled record; nil before the first Poll
		unreturned []*kgo.Record // taken from the inputs, but not returned yet
		tracked    []*Polled     // the polled records from the oldest outstanding one on, under backpressure
		bytes      int           // total size of tracked
		since      time.Time     // when tracked last became non-empty
		finished   int64         // number of records that have left tracked
		lastPoll   pollStart

		countUnfinished func() int // nil unless LeaveCountingTo was called
	}
}

type pollStart struct {
	records, input int
	offset         int64
}

// UnfinishedPoll returns the number of records of the last poll, or 0 once the first of them is finished.
func (o *Outstanding) UnfinishedPoll() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	if last := o.mu.lastPoll; o.inputs.All[last.input].Offsets.Committable().Offset <= last.offset {
		return last.records
	}
	return 0
}

// NewOutstanding returns an Outstanding that allows limit records. owner is the parent of their contexts.
func NewOutstanding(owner context.Context, inputs *Inputs, limit int) *Outstanding {
	const advice = "call Done for every polled record, or raise MaxOutstandingRecords"
	return &Outstanding{Advice: advice, inputs: inputs, ownerCtx: owner, limit: limit, polling: make(chan struct{}, 1)}
}

// EnableBackpressure makes Poll block while too many records are outstanding.
func (o *Outstanding) EnableBackpressure() { o.hasBackpressure.Store(true) }

// LeaveCountingTo is for a caller that finishes the records in order, and limits them itself. The caller adds them to the inputs'
// Meter, and unfinished returns how many of the polled records it has yet to finish. Call LeaveCountingTo before the first Poll,
// instead of EnableBackpressure and MarkDone.
func (o *Outstanding) LeaveCountingTo(unfinished func() int) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.mu.countUnfinished = unfinished
}

// Poll blocks until there are records, the partition is being released, or ctx ends. It returns at most max records and sets
// their contexts. Under backpressure, it also blocks while the limit is reached.
func (o *Outstanding) Poll(ctx context.Context, max int) ([]*kgo.Record, error) {
	select {
	case o.polling <- struct{}{}: // tried alone first, so that a free turn wins over a ctx that has ended
	default:
		select {
		case o.polling <- struct{}{}:
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
	defer func() { <-o.polling }()
	if err := o.awaitRoom(ctx); err != nil {
		return nil, err
	}
	if records := o.nextRecords(nil, max); len(records) > 0 {
		o.inputs.cfg.OnProgress()
		return records, nil
	}
	records, err := o.inputs.Poll(ctx)
	if err != nil {
		return nil, err
	}
	return o.nextRecords(records, max), nil
}

// awaitRoom blocks until another record may become outstanding. It warns if that takes long, because
// the usual cause is a record for which Done is never called.
func (o *Outstanding) awaitRoom(ctx context.Context) error {
	var warn <-chan time.Time
	for {
		if err := o.inputs.cfg.ReleaseReason(); err != nil {
			return err
		}
		oldest, full := o.oldestAndFull()
		if !full {
			return nil
		}
		if warn == nil {
			warn = time.After(inputGracePeriod)
		}
		select {
		case <-o.inputs.advanced:
		case <-warn:
			oldest.input().log.Warn("polling is paused because too many records are outstanding; "+o.Advice,
				"oldest_offset", oldest.end.Offset-1, "limit", o.limit)
		case <-o.inputs.ctx.Done():
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// NoteExempt wakes a Poll that is waiting for room, because the result of ExemptRecords may have grown.
func (o *Outstanding) NoteExempt() { wait.Notify(o.inputs.advanced) }

// oldestAndFull returns the oldest outstanding record, or nil, and whether the limit is reached.
func (o *Outstanding) oldestAndFull() (oldest *Polled, full bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.trimLocked()
	if len(o.mu.tracked) == 0 {
		return nil, false
	}
	isAtLimit := o.roomLocked(1) == 0 || o.mu.bytes >= maxOutstandingBytes
	return o.mu.tracked[0], isAtLimit && !o.isUnlimited.Load()
}

// roomLocked returns how many of n more records the limit allows.
func (o *Outstanding) roomLocked(n int) int {
	room := o.limit - len(o.mu.tracked)
	if room < n && o.ExemptRecords != nil {
		room += o.ExemptRecords()
	}
	return min(n, max(room, 0))
}

// trimLocked removes the records that are no longer outstanding from the front of tracked.
func (o *Outstanding) trimLocked() {
	for len(o.mu.tracked) > 0 && o.mu.tracked[0].IsBelowCommittable() {
		o.mu.tracked[0].countOnce() // a later record's offset may have finished it, without MarkDone
		o.mu.bytes -= int(o.mu.tracked[0].bytes)
		o.mu.tracked[0] = nil
		o.mu.tracked = o.mu.tracked[1:]
		o.mu.finished++
	}
}

// nextRecords returns the next unreturned records for Poll, at most max and as many as the limits allow. taken replaces the
// unreturned records unless it is nil.
//
// Each returned record gets a Context with the range of offsets that finishing it completes. If backpressure is
// on, the record also counts as outstanding from now on.
func (o *Outstanding) nextRecords(taken []*kgo.Record, max int) []*kgo.Record {
	o.mu.Lock()
	defer o.mu.Unlock()

	if taken != nil {
		o.mu.unreturned = taken
	}
	if o.mu.next == nil {
		for _, in := range o.inputs.All {
			o.mu.next = append(o.mu.next, in.ResumePosition().Offset)
		}
	}

	hasBackpressure := o.hasBackpressure.Load()
	countsNow := !hasBackpressure && o.mu.countUnfinished == nil // nothing would notice when these records finish
	isLimited := hasBackpressure && !o.isUnlimited.Load()
	n := min(len(o.mu.unreturned), max)
	if isLimited && n > 1 { // awaitRoom has found room for one, although fewer may be exempt by now
		n = cmp.Or(o.roomLocked(n), 1)
	}
	if len(o.mu.tracked) == 0 {
		o.mu.since = time.Now()
	}

	contexts := make([]Polled, n)
	for i, r := range o.mu.unreturned[:n] {
		if isLimited && o.mu.bytes >= maxOutstandingBytes {
			n = i
			break
		}

		index := o.inputs.indexOf(r)
		c := &contexts[i]
		c.outstanding = o
		c.hookCtx = r.Context
		c.inputIndex = uint8(index)
		c.from = o.mu.next[index]
		c.end = offsets.After(r)
		c.timestamp = r.Timestamp.UnixMilli()
		r.Context = c

		o.mu.next[index] = r.Offset + 1
		if hasBackpressure {
			c.bytes = int32(OutstandingSize(r))
			o.mu.tracked = append(o.mu.tracked, c)
			o.mu.bytes += int(c.bytes)
		} else if countsNow {
			c.isCounted.Store(true)
		}
	}
	if countsNow {
		o.inputs.Meter().Add(time.Now(), n)
	}

	records := o.mu.unreturned[:n:n]
	if n > 0 {
		o.mu.lastPoll = pollStart{n, o.inputs.indexOf(records[0]), records[0].Offset}
	}
	o.mu.unreturned = o.mu.unreturned[n:]
	if len(o.mu.unreturned) == 0 {
		o.mu.unreturned = nil
	}
	return records
}

// ForTick returns a Context for a call without a record. Its offset is -1, and its Range is zero.
func (o *Outstanding) ForTick() *Polled { return &Polled{outstanding: o} }

// ErrNotPolled means that a record's Context does not come from the ownership's Poll.
var ErrNotPolled = errors.New("the record was not polled in this ownership")

// Find returns the context that Poll gave to r.
func (o *Outstanding) Find(r *kgo.Record) (*Polled, error) {
	c := o.From(r.Context)
	if c == nil {
		return nil, fmt.Errorf("offset %d of partition %d of %s: %w; pass a record from Poll, and keep its Context or derive from it", r.Offset, r.Partition, r.Topic, ErrNotPolled)
	}
	if in := c.input(); r.Offset != c.end.Offset-1 || r.Topic != in.Topic.Name || r.Partition != in.ID {
		return nil, fmt.Errorf("offset %d of partition %d of %s has the Context of offset %d of %v; do not change a polled record's position, and produce a copy to forward it", r.Offset, r.Partition, r.Topic, c.end.Offset-1, in)
	}
	return c, nil
}

// From returns the Polled that ctx is or derives from, if it belongs to this ownership, and otherwise nil.
func (o *Outstanding) From(ctx context.Context) *Polled {
	if c := PolledFrom(ctx); c != nil && c.outstanding == o {
		return c
	}
	return nil
}

// MarkDone notes that the program has finished the record of a result of Find, and reports whether that is
// new. The caller must then pass the record's Range to its input's offsets.
func (o *Outstanding) MarkDone(c *Polled) bool {
	if !o.hasBackpressure.Load() {
		o.EnableBackpressure()
	}
	c.countOnce()
	return c.state.Or(stateDone)&stateDone == 0
}

// TrackPolled returns a function that reports whether the committable offsets have passed all records that
// were polled before the call.
func (o *Outstanding) TrackPolled() (passed func() bool) {
	polled := o.polledOffsets()
	return func() bool {
		for i, next := range polled {
			if o.inputs.All[i].Offsets.Committable().Offset < next {
				return false
			}
		}
		return true
	}
}

// polledOffsets returns the offset after the last polled record of each input, or nil before the first Poll.
func (o *Outstanding) polledOffsets() []int64 {
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.Clone(o.mu.next)
}

// HasPolled reports whether the ownership has received the primary input up to and including offset,
// or started after it.
func (o *Outstanding) HasPolled(offset int64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.mu.next == nil {
		return offset < o.inputs.Primary.ResumePosition().Offset
	}
	return offset < o.mu.next[0]
}

// Unpolled returns the number of fetched records that Poll has not returned yet.
func (o *Outstanding) Unpolled() int {
	records, _ := o.inputs.Backlog()
	o.mu.Lock()
	defer o.mu.Unlock()
	return records + len(o.mu.unreturned)
}

// HasMore reports whether a poll can return records without waiting for a producer, as far as one input and the fetched records show.
func (o *Outstanding) HasMore(input int) bool {
	return o.Unpolled() > 0 || o.inputs.All[input].hasUntakenRecords()
}

// Full reports whether the limit is reached, so that Poll blocks.
func (o *Outstanding) Full() bool {
	_, full := o.oldestAndFull()
	return full
}

// WouldBeFull reports whether that many outstanding records, of that total OutstandingSize, reach the limit. Unlike Full, it
// also works without backpressure.
func (o *Outstanding) WouldBeFull(records, bytes int) bool {
	return records >= o.limit || bytes >= maxOutstandingBytes
}

// OutstandingSize returns the bytes with which a record counts toward the limit.
func OutstandingSize(r *kgo.Record) int {
	return min(wire.RecordMemory(r), maxOutstandingBytes)
}

// Len returns the number of records from the oldest outstanding one on, and since when there have been
// any. It is 0 without backpressure or LeaveCountingTo.
func (o *Outstanding) Len() (records int, since time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()

	if o.mu.countUnfinished != nil {
		return o.mu.countUnfinished(), o.mu.since
	}
	o.trimLocked()
	return len(o.mu.tracked), o.mu.since
}
