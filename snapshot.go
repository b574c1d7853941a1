package persistence

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
	"github.com/kafkafence/persistence/internal/state/pollloop"
	"github.com/kafkafence/persistence/internal/state/topics"
)

// This file defines what a write contains, Snapshot and Batch, and the checks that a batch passes before it is
// queued (see groupcommit.go). Writes share a transaction, so a record that a broker rejects makes the other
// writes start over. Checking first avoids that cost.
//
//	this ownership has polled the batch's events               checkPolled
//	the batch loses no event of a key                          checkKeyOrder
//	each record is valid, and within the size limit            newWrite, checkRecords
//	unless the caller waits: no record is too large for Kafka  checkBrokerLimits
//
// The file ends with the conversions to the snapshot types of the internal packages.

// Snapshot is the complete state of one key, stored as one record in the snapshot topic. Prefer
// [NewSnapshot] to a struct literal.
type Snapshot struct {
	Key   []byte // required
	Value []byte // nil deletes the key
	// SourceOffset is the offset of the last input event that was applied to Value. It is stored in a record
	// header. A negative value means that the offset is unknown, and no header is written.
	//
	// With several inputs, it refers to the primary input (Partition.Topic). Snapshot.Update stores the
	// offsets of secondary inputs in Headers.
	SourceOffset int64
	// Headers are application headers. Names that begin with "persistence." are reserved.
	Headers []kgo.RecordHeader

	// LogOffset and Timestamp are the record's offset and timestamp in the snapshot topic.
	// Partition.Recover sets them; writes ignore them.
	LogOffset int64
	Timestamp time.Time

	rebuild bool // this is a tombstone written by a rebuild
	partial bool // the rebuild needs more transactions after this one
	origin  pollloop.SnapshotOrigin
}

// NewSnapshot returns a snapshot that sets the state of key to value, and records event as the last event
// applied to that state. event must be a record of the primary input, or nil if no event caused the change. A
// nil value deletes the key. key and value are not copied.
//
// NewSnapshot is safer than a struct literal: a literal that omits SourceOffset claims that the event at offset
// 0 has been applied.
func NewSnapshot(event *kgo.Record, key, value []byte) Snapshot {
	s := Snapshot{Key: key, Value: value}
	s.SourceOffset = s.origin.SetEvent(event, key)
	return s
}

// Contains reports whether event, a polled record of the snapshot's key, has already been applied to the
// snapshot. This happens when a record is redelivered after a takeover. If Contains returns true, skip the
// event. [Module.ProcessSequentially] and [Module.ProcessAtomically] do not need this check.
//
// Contains also works on the snapshot that [Module.Recover] returns for a deleted or unknown key. The zero
// Snapshot contains no event. With several inputs, Contains requires that you create your snapshots with
// [Snapshot.Update].
//
// # States whose key differs from the event's key
//
// Under those two loops, Contains works for any result of Module.Recover, even if records with other keys
// write the same state.
//
// Under [Module.Run], calling Contains on a result of Module.Recover also declares that the event
// belongs in that state, even if their keys differ. If a later event was written to the state first, finishing
// this event fails with [ErrKeyOrder]. A handler that finishes records out of order must call Contains on every
// state that it reads and that belongs to the event's key. Do not call Contains on another key's state that you
// only look up.
func (s Snapshot) Contains(event *kgo.Record) bool {
	var state pollloop.Snapshot
	s.copyTo(&state)
	return state.Contains(event)
}

// Update returns the next snapshot of the same key, with the given value and with event recorded as applied.
// event is a polled record of any input, or nil if no event caused the change. A nil value deletes the key.
// value is not copied. If s is the zero Snapshot, the result is the first snapshot of the event's key.
//
// Only the key and the source offsets are carried over from s.
//
// # Several inputs
//
// Update keeps the source offsets of all inputs, even of inputs that this member does not consume. The offsets
// of secondary inputs are stored in a header. If you remove, replace or duplicate that header, the write
// restores it.
//
// If a handler has several inputs and finishes records out of order, it must write Update(event, s.Value)
// even when the event leaves the state unchanged. Otherwise a replay can apply the event after later events of
// another input.
func (s Snapshot) Update(event *kgo.Record, value []byte) (next Snapshot) {
	var state pollloop.Snapshot
	s.copyTo(&state)
	state.Update(event, value)
	next.copyFrom(&state)
	return next
}

// Batch contains the snapshots, output records and input offsets that [Partition.Apply] commits
// atomically. All fields are optional.
type Batch struct {
	// Snapshots are written to this partition of the snapshot topic, in order.
	Snapshots []Snapshot
	// Outputs are records for any topic except the snapshot topic, partitioned according to the kgo
	// options. An empty Topic is set to kgo.DefaultProduceTopic. The Record structs are copied before
	// they are sent. If a topic is unknown or access to it is denied, the batch is retried as in kgo,
	// for 20 s by default, and then fails.
	Outputs []*kgo.Record
	// Through is the last input record that this batch completes. If the batch commits, this record and all
	// earlier records of its input are marked as processed, as with Partition.Advance.
	Through *kgo.Record
	// FurtherThrough is like Through, for a batch that completes records of several inputs.
	FurtherThrough []*kgo.Record
	// Events contains the contexts of the input events that caused this batch, for tracing; see
	// TransactionInfo.Contexts. The contexts of Outputs and Through are included automatically.
	Events []context.Context
}

func (b *Batch) hasThrough() bool { return b.Through != nil || len(b.FurtherThrough) > 0 }

func (b *Batch) through() pollloop.Through {
	return pollloop.Through{Last: b.Through, Further: b.FurtherThrough}
}

// checkPolled verifies that t has polled all events that the batch refers to. overtaken is a record that the batch
// completes although the committable offset has already passed it, or nil.
func (b *Batch) checkPolled(t *pollloop.Tracker) (overtaken *kgo.Record, err error) {
	for i := range b.Snapshots {
		if b.Snapshots[i].origin.IsNotPolledBy(t) {
			return nil, unpolledEventError(&b.Snapshots[i])
		}
	}

	if !b.hasThrough() {
		return nil, nil
	}
	return t.MarkThrough(b.through())
}

func unpolledEventError(s *Snapshot) error {
	return fmt.Errorf("the snapshot of key %.64q was created from offset %d of %s, but %w, so the write would not be fenced; "+
		"consume with Partition.Poll, and pass the same record's Context",
		s.Key, s.SourceOffset, s.origin.Topic, consumer.ErrNotPolled)
}

// checkKeyOrder checks that the batch loses no event of a key that Module.Recover has read, and keeps its source offsets from going
// back. If a snapshot has to change, b gets a copy of the caller's slice. Call End on the result, which may be nil, when
// the write has ended.
func (b *Batch) checkKeyOrder(ctx context.Context, t *pollloop.Tracker) (*keyorder.Write, error) {
	needed := len(b.Snapshots) == 0 // CheckKeyOrder also checks Through
	for i := 0; i < len(b.Snapshots) && !needed; i++ {
		needed = t.Order.NeedsKeyOrderCheck(&b.Snapshots[i].origin, len(b.Snapshots[i].Headers))
	}
	if !needed {
		return nil, nil
	}

	get := func(i int) (s pollloop.Snapshot) {
		b.Snapshots[i].copyTo(&s)
		return s
	}
	copied := false
	set := func(i int, source int64, headers []kgo.RecordHeader) {
		if !copied {
			b.Snapshots = append([]Snapshot(nil), b.Snapshots...) // slices.Clone would move the caller's slice to the heap
			copied = true
		}
		b.Snapshots[i].SourceOffset = source
		b.Snapshots[i].Headers = headers
	}
	return t.Order.CheckKeyOrder(ctx, b.through(), len(b.Snapshots), get, set)
}

// newWrite validates a batch and converts it to a commit.Write.
//
// Callers often start one goroutine per write, and growing its stack is a measurable cost. Error
// construction needs large stack frames, so it is kept in separate functions that return before the
// write is submitted.
func (p *Partition) newWrite(b Batch) (*commit.Write, error) {
	snapshotBytes, outputBytes, err := p.checkRecords(&b, p.m.topics.Limits.Record)
	if err != nil {
		return nil, err
	}
	through, err := b.through().Positions(p.inputs)
	if err != nil {
		return nil, err
	}

	// The write and the list that it points to share one allocation.
	storage := &struct {
		commit.Write
		list snapshotList
	}{list: b.Snapshots}
	w := &storage.Write
	*w = commit.Write{
		Snapshots: &storage.list,
		Outputs:   b.Outputs,
		Events:    b.Events,
		Through:   through,
		Bytes:     snapshotBytes + outputBytes,
	}
	if b.Through != nil && b.Through.Context != nil {
		// Clip keeps append from writing into the caller's slice.
		w.Events = append(slices.Clip(b.Events), b.Through.Context)
	}
	return w, nil
}

// checkRecords validates the snapshots and outputs of a batch, and returns their approximate sizes.
// snapshotLimit returns the maximum size of a record in the snapshot topic.
func (p *Partition) checkRecords(b *Batch, snapshotLimit func(topic string) int) (snapshotBytes, outputBytes int, err error) {
	limit := 0
	if len(b.Snapshots) > 0 {
		if p.m.cfg.stateless {
			return 0, 0, ErrStateless
		}
		limit = snapshotLimit(p.m.cfg.snapshotTopic)
	}

	for i := range b.Snapshots {
		n, err := p.checkSnapshot(&b.Snapshots[i], limit)
		if err != nil {
			return 0, 0, p.refusedRecords(*b, limit)
		}
		snapshotBytes += n
	}

	for _, r := range b.Outputs {
		n, err := p.checkOutput(r)
		if err != nil {
			return 0, 0, p.refusedRecords(*b, limit)
		}
		outputBytes += n
	}
	return snapshotBytes, outputBytes, nil
}

// checkSnapshot validates a snapshot and returns its approximate size in bytes. limit applies to the
// size without the library's headers.
func (p *Partition) checkSnapshot(s *Snapshot, limit int) (int, error) {
	if len(s.Key) == 0 {
		return 0, errNoKey
	}
	namesEvent := s.origin.Topic != "" && !p.tracker.Kind.IsAtomic() // there, the call's record replaces the event
	if namesEvent && s.origin.Topic != p.Topic() {
		return 0, fmt.Errorf("snapshot was created from a record of topic %s, but SourceOffset must refer to the primary input %s; "+
			"build the snapshot with Recover and Snapshot.Update, or pass NewSnapshot a record of that topic, or nil if a replay may repeat the change",
			s.origin.Topic, p.Topic())
	}
	if namesEvent && s.origin.IsNotPolledBy(p.tracker) {
		// This is only a warning, because a handler that imports state legitimately names events that it has not polled.
		p.tracker.WarnIfUnpolled(s.SourceOffset)
	}

	for _, h := range s.Headers {
		if format.Reserved(h.Key) && !p.isOwnHeader(s, h.Key) {
			return 0, fmt.Errorf("header %q is reserved for the library; use another name", h.Key)
		}
	}

	n := topics.RecordSize(s.Key, s.Value, s.Headers)
	if n > limit {
		return 0, p.m.topics.Limits.TooLarge(p.m.cfg.snapshotTopic, n, limit)
	}
	return n + commit.MaxHeaderOverhead, nil
}

// isOwnHeader reports whether the library itself may have put a reserved header on a snapshot. The only such header marks
// the kind of a collection's records, and of the tombstones with which a rebuild deletes them.
func (p *Partition) isOwnHeader(s *Snapshot, name string) bool {
	writesKinds := s.rebuild || p.collections.Load()
	return writesKinds && name == format.KindHeader
}

// checkOutput validates an output and returns its size in bytes. It sets an empty topic to
// kgo.DefaultProduceTopic.
func (p *Partition) checkOutput(r *kgo.Record) (int, error) {
	if r == nil {
		return 0, topics.ErrNilRecord
	}
	if r.Topic == "" {
		r.Topic = p.m.cfg.user.DefaultTopic
	}

	switch {
	case r.Topic == "":
		return 0, errNoTopic
	case !topics.IsName(r.Topic):
		return 0, fmt.Errorf("invalid topic name %.64q (%d bytes): %s", r.Topic, len(r.Topic), topics.NameRule)
	case r.Topic == p.m.cfg.snapshotTopic:
		return 0, fmt.Errorf("outputs cannot be written to the snapshot topic %s; use Snapshots for the states in a Batch, and another topic for any other record", r.Topic)
	}

	n := topics.RecordSize(r.Key, r.Value, r.Headers)
	return n, p.m.topics.Limits.CheckOutput(r, n)
}

var (
	errNoKey   = errors.New("no key; a compacted topic requires a key")
	errNoTopic = errors.New("no topic; set Record.Topic or kgo.DefaultProduceTopic")
)

// refusedRecords returns a *RefusedError that lists all invalid records of a batch. checkRecords stops at the
// first invalid record, so the batch is checked again here, to let the caller remove all of them before it
// retries. limit is the maximum size of a snapshot.
func (p *Partition) refusedRecords(b Batch, limit int) error {
	e := new(RefusedError)
	for i := range b.Snapshots {
		if _, err := p.checkSnapshot(&b.Snapshots[i], limit); err != nil {
			e.add(RefusedRecord{Snapshot: i, Output: -1, Topic: p.m.cfg.snapshotTopic, Key: b.Snapshots[i].Key, Err: err})
		}
	}

	for i, r := range b.Outputs {
		if _, err := p.checkOutput(r); err != nil {
			refused := RefusedRecord{Snapshot: -1, Output: i, Err: err}
			if r != nil {
				refused.Topic = r.Topic
				refused.Key = r.Key
			}
			e.add(refused)
		}
	}
	return e
}

// add appends r, with the size and the limit that its error has.
func (e *RefusedError) add(r RefusedRecord) {
	if sizeErr, ok := errors.AsType[*topics.SizeError](r.Err); ok {
		r.Size = sizeErr.Size
		r.Limit = sizeErr.Limit
	}
	r.Key = bytes.Clone(r.Key) // the caller may reuse its buffer before it formats the error
	e.Records = append(e.Records, r)
}

// checkSubmitted validates a batch whose caller does not wait for the commit, and returns the size of its outputs.
func (p *Partition) checkSubmitted(b *Batch) (outputBytes int, err error) {
	_, outputBytes, err = p.checkRecords(b, p.m.topics.Limits.SubmittedRecord)
	if err != nil {
		return 0, err
	}
	return outputBytes, p.checkBrokerLimits(b)
}

// checkBrokerLimits returns a *RefusedError that lists the records of a valid batch that are sure to exceed
// max.message.bytes if the batch commits by itself. Only an atomic call and a dead letter need this check: they return before the broker
// responds, so a rejection by the broker would stop the module. Small records are skipped, so that most
// programs never wait for a lookup of the limit.
func (p *Partition) checkBrokerLimits(b *Batch) error {
	var e RefusedError
	for i := range b.Snapshots {
		if s := &b.Snapshots[i]; topics.RecordSize(s.Key, s.Value, s.Headers) > topics.SmallRecord {
			isLast := i == len(b.Snapshots)-1
			if err := p.checkSnapshotLimit(s, isLast); err != nil {
				e.add(RefusedRecord{Snapshot: i, Output: -1, Topic: p.m.cfg.snapshotTopic, Key: s.Key, Err: err})
			}
		}
	}

	for i, r := range b.Outputs {
		if topics.RecordSize(r.Key, r.Value, r.Headers) > topics.SmallRecord {
			if err := p.m.topics.BrokerLimits.Check(r); err != nil {
				e.add(RefusedRecord{Snapshot: -1, Output: i, Topic: r.Topic, Key: r.Key, Err: err})
			}
		}
	}

	if len(e.Records) == 0 {
		return nil
	}
	return &RefusedError{Records: e.Records}
}

// checkSnapshotLimit checks a snapshot, with the library's headers, against max.message.bytes. isLast is true for the
// last snapshot of a batch.
func (p *Partition) checkSnapshotLimit(s *Snapshot, isLast bool) error {
	limits := p.m.topics.BrokerLimits
	r := kgo.Record{Topic: p.m.cfg.snapshotTopic, Key: s.Key, Value: s.Value, Headers: s.Headers}
	if !limits.MayReject(&r, p.snapshotHeaderBytes()) {
		return nil // saves building the headers
	}

	r.Headers = format.NewHeaders(1).WithSource(s.Headers, s.SourceOffset)
	if isLast { // only the last snapshot of a transaction records the offsets that commit with it
		r.Headers = p.ownership.Commit.AppendCurrentOffsetHeaders(r.Headers)
	}
	if ticks := len(p.m.ticks); isLast && ticks > 0 {
		longest := format.TickClock{Time: time.Now().UnixMilli(), Unfinished: int64(ticks), Intervals: math.MaxUint32}
		r.Headers = format.AppendTicks(r.Headers, longest)
	}
	return limits.Check(&r)
}

// snapshotHeaderBytes returns an upper bound of what the library's headers add to the last snapshot of a transaction.
func (p *Partition) snapshotHeaderBytes() int {
	n := commit.MaxHeaderOverhead + format.MaxTicksHeaderBytes + format.MaxPartitionsHeaderBytes
	for _, in := range p.m.topics.Inputs()[1:] {
		n += commit.MaxHeaderOverhead + 3*len(in.Name) // three headers contain the name: offset, topic ID and stream time
	}
	return n
}

// copyTo and copyFrom convert a snapshot. They set single fields, because a composite literal would be copied again.
func (s *Snapshot) copyTo(to *pollloop.Snapshot) {
	to.Key = s.Key
	to.Value = s.Value
	to.SourceOffset = s.SourceOffset
	to.Headers = s.Headers
	to.SnapshotOrigin = s.origin
}

func (s *Snapshot) copyFrom(from *pollloop.Snapshot) {
	s.Key = from.Key
	s.Value = from.Value
	s.SourceOffset = from.SourceOffset
	s.Headers = from.Headers
	s.origin = from.SnapshotOrigin
}

type snapshotList []Snapshot

func (l *snapshotList) Len() int { return len(*l) }

func (l *snapshotList) At(i int) commit.Snapshot {
	s := &(*l)[i]
	return commit.Snapshot{
		Key:          s.Key,
		Value:        s.Value,
		SourceOffset: s.SourceOffset,
		Headers:      s.Headers,
		Rebuild:      s.rebuild,
		Partial:      s.partial,
	}
}
