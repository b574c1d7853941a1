package persistence

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/consumer"
	"github.com/kafkafence/persistence/internal/cursor"
	"github.com/kafkafence/persistence/internal/diagnose"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/keyorder"
	"github.com/kafkafence/persistence/internal/offsets"
	"github.com/kafkafence/persistence/internal/producer"
	"github.com/kafkafence/persistence/internal/topics"
	"github.com/kafkafence/persistence/internal/wait"
	"github.com/kafkafence/persistence/internal/wire"
)

// This file holds the write API. It validates batches and submits them to internal/commit, where one
// goroutine per partition combines all queued writes into a fenced transaction. The adapters at the
// end connect that package to Kafka and to the public types.

// Snapshot is the complete state of one key, stored as one record in the snapshot topic. Prefer
// [NewSnapshot] to a struct literal.
type Snapshot struct {
	Key   []byte // required
	Value []byte // nil deletes the key
	// SourceOffset is the offset of the last input event folded into Value. It is stored in a header. A
	// negative value means unknown, and omits the header.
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

	rebuild     bool       // this is a tombstone written by a rebuild
	partial     bool       // the rebuild needs more transactions after this one
	sourceTopic string     // topic of the event passed to NewSnapshot; empty if unknown
	polledBy    *Partition // the ownership that polled the event behind this snapshot; nil if none did
	sources     *[]byte    // the FlowSources header that Update has set, in case Headers is replaced; may be nil

	read   *keyorder.Read   // the call of Module.Recover that this snapshot derives from; may be nil
	event  *consumer.Polled // the polled event behind this snapshot; nil unless Module.Recover is used
	ownKey bool             // Key is the key of event
}

// NewSnapshot returns the snapshot of a key after an event of the primary input. event may be nil if
// no event caused the change. A nil value deletes the key. key and value are not copied.
//
// It is safer than a struct literal, in which an omitted SourceOffset claims that the event at
// offset 0 has been folded in.
func NewSnapshot(event *kgo.Record, key, value []byte) Snapshot {
	s := Snapshot{Key: key, Value: value, SourceOffset: offsets.NoPosition}
	if event != nil {
		s.SourceOffset, s.sourceTopic, s.polledBy = event.Offset, event.Topic, partitionOf(event.Context)
	}
	if p := s.polledBy; p != nil && p.cache.Used() {
		s.event, s.ownKey = p.outstanding.From(event.Context), bytes.Equal(key, event.Key)
	}
	return s
}

// Contains reports whether a polled event of the snapshot's key is already folded into it, and must be
// skipped. That is the case for a replay after a takeover. It also works for the results of
// [Module.Recover] for a deleted or unknown key. The zero Snapshot contains no event. With several inputs,
// write the snapshots with [Snapshot.Update].
//
// Calling it on a result of Module.Recover declares that the event belongs in that state, even if the key is
// not the event's. If a later event was written there first, finishing this one fails with [ErrKeyOrder].
// So do not call it on a key that the event only reads.
func (s Snapshot) Contains(event *kgo.Record) bool {
	p := partitionOf(event.Context)
	if p != nil && s.read != nil {
		p.meet(event.Context, &s, true)
	}
	return event.Offset <= s.sourceOf(event.Topic, p == nil || event.Topic == p.Topic())
}

// sourceOf returns the source offset of an input, or a negative number if there is none.
func (s Snapshot) sourceOf(topic string, isPrimary bool) int64 {
	switch {
	case !isPrimary:
		s.restoreSources()
		return format.SourceOf(s.Headers, topic)
	case s.isZero():
		return offsets.NoPosition
	}
	return s.SourceOffset
}

// isZero reports whether s describes no key, like the result of a failed map lookup.
func (s *Snapshot) isZero() bool { return s.Key == nil && s.Value == nil && s.SourceOffset == 0 }

// Update returns the key's next snapshot, after a polled event of any input. event may be nil if no event
// caused the change. A nil value deletes the key. value is not copied. The zero Snapshot stands for the
// event's key without a state.
//
// Only the key and the source offsets are carried over, including those of inputs that this member does not
// consume. The offsets of secondary inputs are in a header, which a write restores if it is removed,
// replaced or repeated.
func (s Snapshot) Update(event *kgo.Record, value []byte) Snapshot {
	if s.isZero() {
		if s.SourceOffset = offsets.NoPosition; event != nil {
			s.Key = event.Key
		}
	}
	next := NewSnapshot(event, s.Key, value)
	if next.read = s.read; s.read != nil && next.polledBy != nil {
		next.polledBy.meet(event.Context, &s, false)
	}
	var sources []byte
	if p := next.polledBy; p != nil && len(p.inputs.All) > 1 {
		// Every key contains the events below the committable offsets, even if its tombstone was forgotten.
		for _, in := range p.inputs.All {
			offset := in.Offsets.Committable().Offset - 1
			if in.Topic.Name == event.Topic {
				offset = max(offset, event.Offset)
			}
			if in == p.inputs.Primary {
				next.SourceOffset, next.sourceTopic = offset, in.Topic.Name
			} else {
				sources = format.AppendSource(sources, in.Topic.Name, offset)
			}
		}
	}
	next.SourceOffset = max(next.SourceOffset, s.SourceOffset)
	s.restoreSources()
	if sources = format.MergeSources(sources, s.Headers); sources != nil {
		next.Headers, next.sources = []kgo.RecordHeader{{Key: format.FlowSources, Value: sources}}, new(sources)
	}
	return next
}

// restoreSources gives s a single header with the source offsets of secondary inputs, which includes those
// that Update has set. It does not modify the elements of s.Headers, and reports whether s has changed.
func (s *Snapshot) restoreSources() (changed bool) {
	var atLeast []byte
	if s.sources != nil {
		atLeast = *s.sources
	}
	s.Headers, changed = format.RaiseSources(s.Headers, atLeast)
	return changed
}

// raiseSources raises the source offsets of s to at least those of floor, and reports whether s has changed.
func (s *Snapshot) raiseSources(floor *Snapshot) (changed bool) {
	s.Headers, changed = format.RaiseSources(s.Headers, format.MergeSources(nil, floor.Headers))
	if floor.SourceOffset > max(s.SourceOffset, offsets.NoPosition) {
		s.SourceOffset, changed = floor.SourceOffset, true
	}
	return changed
}

// Batch holds the snapshots, output records and input offsets that [Partition.Apply] commits
// atomically. All fields are optional.
type Batch struct {
	// Snapshots are written to this partition of the snapshot topic, in order.
	Snapshots []Snapshot
	// Outputs are records for any topic except the snapshot topic, partitioned according to the kgo
	// options. An empty Topic is set to kgo.DefaultProduceTopic. The Record structs are copied before
	// they are sent. If a topic is unknown or access to it is denied, the batch is retried as in kgo,
	// for 20 s by default, and then fails.
	Outputs []*kgo.Record
	// Through is the last input record that this batch completes. It has the effect of
	// Partition.Advance, but only if the batch commits.
	Through *kgo.Record
	// FurtherThrough is like Through, for a batch that completes records of several inputs.
	FurtherThrough []*kgo.Record
	// Events are the contexts of the input events behind this batch, for tracing; see
	// TransactionInfo.Contexts. The contexts of Outputs and Through are included automatically.
	Events []context.Context
}

// through returns Through for 0, and the elements of FurtherThrough from 1 on.
func (b *Batch) through(i int) *kgo.Record {
	if i == 0 {
		return b.Through
	}
	return b.FurtherThrough[i-1]
}

// Write commits snapshots to the partition that ctx belongs to, like [Partition.Write]. ctx must be or
// derive from the Context of a polled record, or a handler's ctx. Concurrent writes share a transaction.
// Write does not mark a record as processed; call [Module.Done] afterwards.
//
// If the program uses [Module.Recover], a write that would lose an event of its key fails with
// [ErrKeyOrder], and a snapshot's source offsets are raised to those that its key already has. The exception
// is a write for a replayed event that has not recovered the key: it resets the offsets with the state.
//
// If the ownership has ended, the error matches [ErrNotOwned], even if this member owns the partition
// again. After any other error, write again or stop: skipping the event loses it. Write also fails inside
// a flow, and for a snapshot whose event was not polled in the same ownership.
func (m *Module) Write(ctx context.Context, snapshots ...Snapshot) error {
	return m.Apply(ctx, Batch{Snapshots: snapshots})
}

// Apply commits a batch to the partition that ctx belongs to, like [Partition.Apply]. ctx and the errors
// are as for [Module.Write].
//
// Batch.Through completes all earlier records of its input too, so it is only for loops that process a
// partition in order. Concurrent workers must use [Module.Done]. A Through that arrives after a later
// one has committed is a fatal error of the module.
func (m *Module) Apply(ctx context.Context, b Batch) error {
	p, err := m.ownershipOf(ctx)
	if err != nil && p == nil {
		return fmt.Errorf("persistence: write: %w", err)
	}
	var overtaken *kgo.Record
	if err == nil {
		overtaken, err = p.checkPolled(&b)
	}
	if err != nil {
		return p.writeError(err)
	}
	if c := consumer.PolledFrom(ctx); c != nil && c.Hooked() {
		b.Events = append(slices.Clip(b.Events), ctx)
	}
	err = p.onceJoined(ctx, func() error { return p.Apply(ctx, b) })
	if overtaken != nil { // only now, so that the event's effects are not lost
		m.fail(overtakenError(overtaken))
	}
	return p.markIfReleased(err)
}

func overtakenError(r *kgo.Record) error {
	return fmt.Errorf("persistence: the offset of partition %d of %s passed record %d before that was processed, so a crash could have lost it; "+
		"Batch.Through completes all earlier records, so use Done for records that finish out of order", r.Partition, r.Topic, r.Offset)
}

// onceJoined calls write, and repeats it after ErrNotJoined until the member has rejoined, the ownership
// has ended or TransactionTimeout has passed.
func (p *Partition) onceJoined(ctx context.Context, write func() error) error {
	err := write()
	for pause, waited := time.Duration(0), time.Duration(0); err != nil && errors.Is(err, ErrNotJoined) && waited < p.m.cfg.txnTimeout; waited += pause {
		pause = wait.Backoff(pause, 250*time.Millisecond)
		wait.Sleep(ctx, pause)
		err = write()
	}
	return err
}

// checkPolled verifies that this ownership polled all events that a batch refers to. overtaken is a
// Through record that the committable offset has passed too early, or nil.
func (p *Partition) checkPolled(b *Batch) (overtaken *kgo.Record, err error) {
	for i := range b.Snapshots {
		if s := &b.Snapshots[i]; s.sourceTopic != "" && s.polledBy != p {
			return nil, foreignEventError(s)
		}
	}
	for i := range len(b.FurtherThrough) + 1 {
		r := b.through(i)
		if r == nil {
			continue
		}
		c, err := p.outstanding.Find(r)
		if err != nil {
			return nil, fmt.Errorf("invalid Batch.Through: %w", err)
		}
		if c.MarkThrough() {
			overtaken = r
		}
	}
	return overtaken, nil
}

func foreignEventError(s *Snapshot) error {
	return fmt.Errorf("the snapshot of key %.64q was created from offset %d of %s, but %w, so the write would not be fenced; "+
		"consume with Module.Poll or Partition.Poll, and pass the same record's Context", s.Key, s.SourceOffset, s.sourceTopic, consumer.ErrNotPolled)
}

// warnOfUnpolledEvent logs, once per ownership, that a handler writes the snapshot of an event that it has
// not polled. That is right for an import, but not for an event that another consumer is processing.
func (p *Partition) warnOfUnpolledEvent(s *Snapshot) {
	if !p.warnedUnpolled.Swap(true) {
		p.log.Warn("a snapshot names an event that this ownership has not polled; that is expected for an import, but the events of another consumer are not fenced, so consume with Module.Poll or Partition.Poll",
			"source_offset", s.SourceOffset)
	}
}

// Write commits snapshots in one transaction, together with the offsets passed to
// [Partition.Advance] so far. It blocks until the transaction has committed or failed. Concurrent
// writes share a transaction (group commit), and the writes of one goroutine commit in order.
//
// The caller must not modify the snapshots or their bytes until Write returns. ctx limits only the
// wait: if it is canceled while the transaction is in flight, Write returns [ErrUnknownOutcome], the
// write may still commit, and the snapshots must never be modified again.
//
// Every error is a [*WriteError]. Unless it wraps ErrUnknownOutcome, nothing was written. The cause
// is one of:
//
//   - [ErrRevoked], [ErrLost], [ErrFenced], [ErrClosed] or [ErrProducerConflict]: the
//     ownership has ended.
//   - A [*RefusedError]: some records can never be written, for example because of
//     [ErrRecordTooLarge].
//   - [ErrKeyOrder], [ErrNotJoined], [ErrStateless] or ctx's error.
//   - A broker error. The partition is still owned, so the handler may write again, or
//     return the error to end Run.
//
// Broker errors that need an operator, such as a missing ACL, are returned at once, except that an
// unknown or unauthorized output topic is retried for about 20 s. Other broker errors are retried
// for [TransactionTimeout], or for about twice as long if the write was queued behind failing
// writes.
func (p *Partition) Write(ctx context.Context, snapshots ...Snapshot) error {
	return p.Apply(ctx, Batch{Snapshots: snapshots})
}

// Delete removes a key by writing a tombstone. sourceOffset is the offset of the last event folded
// into the key. Blocking, ownership of bytes and errors are as for [Partition.Write].
func (p *Partition) Delete(ctx context.Context, key []byte, sourceOffset int64) error {
	return p.Apply(ctx, Batch{Snapshots: []Snapshot{{Key: key, SourceOffset: sourceOffset}}})
}

// Apply commits a batch in one transaction: its snapshots, outputs and input offsets become visible
// to read_committed consumers together or not at all. Blocking, ownership of bytes and errors are as
// for [Partition.Write].
//
// A batch is never split across transactions, whatever its size. A batch with only Through commits
// that offset. An empty batch sends nothing, but fails if the ownership has ended.
func (p *Partition) Apply(ctx context.Context, b Batch) error {
	p.activeCalls.Add(1)
	defer func() {
		p.markProgress()
		p.activeCalls.Add(-1)
	}()
	admitted, err := p.admit(ctx, &b, false)
	if err != nil {
		return p.writeError(err)
	}
	err = p.write(ctx, b)
	admitted.End(err != nil && !errors.Is(err, ErrUnknownOutcome))
	return err
}

// admit checks a batch against the reads of Module.Recover, and keeps its source offsets from going back. It
// replaces b.Snapshots if one has to change. The caller must call End on the result when the write has ended.
func (p *Partition) admit(ctx context.Context, b *Batch, submitted bool) (admitted *keyorder.Write, err error) {
	var changes []keyorder.Change
	if p.cache.Used() {
		var one [1]keyorder.Change // saves an allocation
		if changes = one[:]; len(b.Snapshots) != 1 {
			changes = make([]keyorder.Change, len(b.Snapshots))
		}
		if admitted, err = p.checkOrder(ctx, b, submitted, changes); err != nil {
			return nil, p.failIfOvertaken(err)
		}
	}
	var earlier map[string]int // the index of the batch's last snapshot of each key so far
	if len(changes) > 1 {
		earlier = make(map[string]int, len(changes))
	}
	copied := false
	for i := range b.Snapshots {
		if s := &b.Snapshots[i]; s.sources == nil && len(s.Headers) < 2 && (changes == nil || len(changes) == 1 && s.followsRead(&changes[0])) {
			continue
		}
		s := b.Snapshots[i]
		changed := s.restoreSources()
		if changes != nil {
			var floor Snapshot
			if j, found := earlier[string(s.Key)]; found {
				floor = b.Snapshots[j]
			} else if floor, err = p.sourceFloor(&changes[i]); err != nil {
				admitted.End(true)
				return nil, err
			}
			// A blind write of a replayed event resets the key, so the events after it must be replayed too.
			if changes[i].Basis != nil || !floor.containsEventOf(&s, changes[i].Event) {
				changed = s.raiseSources(&floor) || changed
			}
		}
		if changed {
			if !copied {
				b.Snapshots, copied = append([]Snapshot(nil), b.Snapshots...), true // slices.Clone would move the caller's slice to the heap
			}
			b.Snapshots[i] = s
		}
		if earlier != nil {
			earlier[string(s.Key)] = i
		}
	}
	return admitted, nil
}

// checkOrder passes a batch to package keyorder, and sets one change for each snapshot.
func (p *Partition) checkOrder(ctx context.Context, b *Batch, submitted bool, changes []keyorder.Change) (*keyorder.Write, error) {
	for i := range len(b.FurtherThrough) + 1 {
		r := b.through(i)
		if r == nil {
			continue
		}
		if err := p.checkThrough(r); err != nil {
			return nil, err
		}
	}
	polled := p.outstanding.From(ctx)
	caller := polled.Order()
	for i := range b.Snapshots {
		s := &b.Snapshots[i]
		changes[i] = keyorder.Change{Key: s.Key, Read: s.read, Caller: caller, Delete: s.Value == nil, Submitted: submitted}
		cause := polled
		switch {
		case s.event != nil && s.polledBy == p:
			changes[i].Event, changes[i].OwnKey = s.event.Order(), s.ownKey
			cause = s.event
		case caller != nil && caller.Input == 0 && caller.Offset == s.SourceOffset: // a struct literal
			changes[i].Event, changes[i].Presumed = caller, true
		}
		changes[i].Finished = s.read == nil && cause != nil && cause.IsDone()
		changes[i].Through = b.completes(changes[i].Event)
	}
	return p.order.BeginWrite(changes)
}

// completes reports whether Through or FurtherThrough covers an event, or is set at all if event is nil.
func (b *Batch) completes(event *keyorder.Record) bool {
	for i := range len(b.FurtherThrough) + 1 {
		if r := b.through(i); r != nil && (event == nil || r.Topic == event.Topic && r.Offset >= event.Offset) {
			return true
		}
	}
	return false
}

// checkThrough returns an error if finishing r and all earlier records of its input would lose an overtaken
// record. It accepts a record of another partition, which the callers reject themselves.
func (p *Partition) checkThrough(r *kgo.Record) error {
	in, err := p.inputs.InputOf(r)
	if err != nil {
		return nil
	}
	if c := p.outstanding.From(r.Context); c != nil {
		if err := p.order.CheckFinish(c.Order(), r.Key); err != nil {
			return err
		}
	}
	return p.order.CheckThrough(slices.Index(p.inputs.All, in), r.Offset)
}

// followsRead reports whether a change is known to keep its key's source offsets from going back.
func (s *Snapshot) followsRead(change *keyorder.Change) bool {
	return change.Unchanged && change.Basis.Sources == nil && change.Basis.Source <= s.SourceOffset
}

// sourceFloor returns a snapshot with the source offsets that a key is known to have before a change.
func (p *Partition) sourceFloor(change *keyorder.Change) (floor Snapshot, err error) {
	floor.Key, floor.SourceOffset = change.Key, offsets.NoPosition
	if !change.Unchanged {
		var submitted bool
		if submitted, err = p.fillSubmitted(&floor); err == nil && !submitted {
			if cached, found, loaded := p.cache.Peek(change.Key); loaded {
				err = p.fill(&floor, cached, found)
			}
		}
	}
	if r := change.Basis; r != nil {
		floor.SourceOffset = max(floor.SourceOffset, r.Source)
		floor.Headers, _ = format.RaiseSources(floor.Headers, r.Sources)
	}
	return floor, err
}

// containsEventOf reports whether s already contains the event behind next. event is nil if it was not polled.
func (s *Snapshot) containsEventOf(next *Snapshot, event *keyorder.Record) bool {
	if event != nil {
		return event.Offset <= s.sourceOf(event.Topic, event.Input == 0)
	}
	return next.SourceOffset >= 0 && next.SourceOffset <= s.SourceOffset
}

// failIfOvertaken returns err, and fails the module if err reports an overtaken record. No retry can finish
// that record, so the partition would otherwise stop.
func (p *Partition) failIfOvertaken(err error) error {
	if err != nil && errors.Is(err, keyorder.ErrOvertaken) {
		p.failOrderOnce.Do(func() { p.m.fail(fmt.Errorf("persistence: %v: %w", p, err)) })
	}
	return err
}

// write validates a batch, queues it and waits for the result.
func (p *Partition) write(ctx context.Context, b Batch) error {
	w, err := p.newWrite(b)
	if err == nil {
		err = cmp.Or(ctx.Err(), p.checkCallable())
	}
	if err == nil && w.Records() == 0 && w.Through == nil {
		return nil
	}
	if lease := p.lease.Load(); err == nil && lease != nil && len(b.Snapshots) > 0 {
		err = lease.AwaitRoom(ctx)
	}
	if err != nil {
		return p.writeError(err)
	}
	if err = p.queue.Submit(ctx, p.handlerCtx, w, p.writeError); err != nil && errors.Is(err, ErrUnknownOutcome) {
		p.cache.Doubt()
	}
	return err
}

// PlaceBy makes the configured partitioner place output by key instead of by output.Key. Use it to
// keep related outputs with different keys in one partition, and so in order.
//
// It replaces output.Context with a derived context that keeps the existing values. Any output whose
// Context derives from that one is placed by the same key.
func PlaceBy(output *kgo.Record, key []byte) { producer.PlaceBy(output, key) }

// maxHeaderOverhead is an upper bound on the bytes that the library's headers add to a snapshot.
const maxHeaderOverhead = 200

// newWrite validates a batch and converts it to a commit.Write.
//
// Callers often start one goroutine per write, and growing its stack is a measurable cost. Error
// construction needs large stack frames, so it is kept in separate functions that return before the
// write is submitted.
func (p *Partition) newWrite(b Batch) (*commit.Write, error) {
	snapshotBytes, outputBytes, err := p.checkRecords(&b)
	if err != nil {
		return nil, err
	}
	through, err := p.throughPositions(b)
	if err != nil {
		return nil, err
	}
	storage := &struct { // one allocation
		commit.Write
		list snapshotList
	}{list: b.Snapshots}
	w := &storage.Write
	*w = commit.Write{Snapshots: &storage.list, Outputs: b.Outputs, Events: b.Events, Through: through, Bytes: snapshotBytes + outputBytes}
	if b.Through != nil && b.Through.Context != nil {
		w.Events = append(slices.Clip(b.Events), b.Through.Context)
	}
	return w, nil
}

// checkRecords validates the snapshots and outputs of a batch, and returns their approximate sizes.
func (p *Partition) checkRecords(b *Batch) (snapshotBytes, outputBytes int, err error) {
	limit := 0
	if len(b.Snapshots) > 0 {
		if p.m.cfg.stateless {
			return 0, 0, ErrStateless
		}
		limit = p.m.topics.Limits.Record(p.m.cfg.snapshotTopic)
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

// throughPositions returns, for each input, the position after the last record that the batch
// completes, or NoPosition. It returns nil if the batch completes no record.
func (p *Partition) throughPositions(b Batch) ([]offsets.Position, error) {
	if b.Through == nil && len(b.FurtherThrough) == 0 {
		return nil, nil
	}
	positions := make([]offsets.Position, len(p.inputs.All))
	for i := range positions {
		positions[i].Offset = offsets.NoPosition
	}
	for i := range len(b.FurtherThrough) + 1 {
		r := b.through(i)
		if r == nil {
			continue
		}
		in, err := p.inputs.InputOf(r)
		if err != nil {
			return nil, fmt.Errorf("invalid Batch.Through: %w", err)
		}
		index := slices.Index(p.inputs.All, in)
		if next := offsets.After(r); next.Offset > positions[index].Offset {
			positions[index] = next
		}
	}
	return positions, nil
}

// checkSnapshot validates a snapshot and returns its approximate size in bytes. limit applies to the
// size without the library's headers.
func (p *Partition) checkSnapshot(s *Snapshot, limit int) (int, error) {
	if len(s.Key) == 0 {
		return 0, errNoKey
	}
	if s.sourceTopic != "" && s.sourceTopic != p.Topic() {
		return 0, fmt.Errorf("snapshot was created from a record of topic %s, but SourceOffset must refer to the primary input %s; pass NewSnapshot a record of that topic, or nil", s.sourceTopic, p.Topic())
	}
	if s.sourceTopic != "" && s.polledBy != p && !p.outstanding.HasPolled(s.SourceOffset) {
		p.warnOfUnpolledEvent(s)
	}
	for _, h := range s.Headers {
		if format.Reserved(h.Key) && (h.Key != format.KindHeader || !s.rebuild && !p.collections.Load()) {
			return 0, fmt.Errorf("header %q is reserved for the library; use another name", h.Key)
		}
	}
	n := topics.RecordSize(s.Key, s.Value, s.Headers)
	if n > limit {
		return 0, p.m.topics.Limits.TooLarge(p.m.cfg.snapshotTopic, n, limit)
	}
	return n + maxHeaderOverhead, nil
}

// checkOutput validates an output and returns its size in bytes. It sets an empty topic to
// kgo.DefaultProduceTopic.
func (p *Partition) checkOutput(r *kgo.Record) (int, error) {
	if r != nil && r.Topic == "" {
		r.Topic = p.m.cfg.user.DefaultTopic
	}
	switch {
	case r == nil:
		return 0, topics.ErrNilRecord
	case r.Topic == "":
		return 0, errNoTopic
	case !topics.IsName(r.Topic):
		return 0, fmt.Errorf("invalid topic name %.64q (%d bytes): %s", r.Topic, len(r.Topic), topics.NameRule)
	case r.Topic == p.m.cfg.snapshotTopic:
		return 0, fmt.Errorf("outputs cannot be written to the snapshot topic %s; use Snapshots", r.Topic)
	}
	n := topics.RecordSize(r.Key, r.Value, r.Headers)
	return n, p.m.topics.Limits.Check(r.Topic, n)
}

// refusedRecords returns a *RefusedError that lists all invalid records of a batch. limit is the
// maximum size of a snapshot.
func (p *Partition) refusedRecords(b Batch, limit int) error {
	e := new(RefusedError)
	add := func(r RefusedRecord) {
		if sizeErr, ok := errors.AsType[*topics.SizeError](r.Err); ok {
			r.Size, r.Limit = sizeErr.Size, sizeErr.Limit
		}
		e.Records = append(e.Records, r)
	}
	for i := range b.Snapshots {
		if _, err := p.checkSnapshot(&b.Snapshots[i], limit); err != nil {
			add(RefusedRecord{Snapshot: i, Output: -1, Topic: p.m.cfg.snapshotTopic, Key: b.Snapshots[i].Key, Err: err})
		}
	}
	for i, r := range b.Outputs {
		if _, err := p.checkOutput(r); err != nil {
			refused := RefusedRecord{Snapshot: -1, Output: i, Err: err}
			if r != nil {
				refused.Topic, refused.Key = r.Topic, r.Key
			}
			add(refused)
		}
	}
	return e
}

var (
	errNoKey   = errors.New("no key; a compacted topic requires one")
	errNoTopic = errors.New("no topic; set Record.Topic or kgo.DefaultProduceTopic")
)

// snapshotList adapts a Batch's snapshots to commit.SnapshotList.
type snapshotList []Snapshot

func (l *snapshotList) Len() int { return len(*l) }

func (l *snapshotList) At(i int) commit.Snapshot {
	s := &(*l)[i]
	return commit.Snapshot{Key: s.Key, Value: s.Value, SourceOffset: s.SourceOffset, Headers: s.Headers, Rebuild: s.rebuild, Partial: s.partial}
}

// commitHooks converts the events and errors of package commit to their public types.
func (p *Partition) commitHooks() commit.Hooks {
	trace := &p.m.cfg.trace
	return commit.Hooks{
		Transaction: func(i commit.TransactionInfo) {
			trace.Transaction(TransactionInfo{i.Topic, i.Partition, i.Generation, i.Writes, i.Records, i.Offset, i.Attempts, i.Took, i.Err, i.Batch})
		},
		OffsetsCommitted: func(i commit.OffsetsInfo) { trace.OffsetsCommitted(OffsetsInfo(i)) },
		FenceSurvived:    func(i commit.FenceInfo) { trace.FenceSurvived(FenceInfo(i)) },
		Fenced:           func(i commit.FenceInfo) { trace.Fenced(FenceInfo(i)) },
		Committed:        p.cacheCommitted,
		OutcomeUnknown:   p.cache.Invalidate,
		WriteError: func(generation int32, err error) error {
			return &WriteError{Topic: p.Topic(), Partition: p.id, Generation: generation, Err: err}
		},
		RefusedError: newRefusedError,
		ErrTruncated: SnapshotsTruncated,
	}
}

func newRefusedError(records []commit.RefusedRecord) error {
	e := new(RefusedError)
	for _, r := range records {
		e.Records = append(e.Records, RefusedRecord(r))
	}
	return e
}

// writeError wraps a non-nil err in a *WriteError with the current generation.
func (p *Partition) writeError(err error) error {
	if err == nil {
		return nil
	}
	return &WriteError{Topic: p.Topic(), Partition: p.id, Generation: max(p.m.group.Current().Generation, 0), Err: err}
}

// snapshotPartitions returns the snapshot partitions of the given handles, to be checked for hanging
// transactions.
func (m *Module) snapshotPartitions(owned []*Partition) (all []diagnose.Partition) {
	if m.cfg.stateless {
		return nil
	}
	for _, o := range owned {
		all = append(all, diagnose.Partition{Topic: m.cfg.snapshotTopic, ID: o.id})
	}
	return all
}

// newSharedCommitter creates the committer for transactions that span several partitions. Its
// transactional ID is random, so that a starting process never fences one that is still running.
func (m *Module) newSharedCommitter() *commit.SharedCommitter {
	s := commit.NewSharedCommitter(commit.Sharing(m.cfg.sharing), m.cfg.logger)
	s.Name, s.Linger, s.Member, s.KnowsAssignment, s.Inputs = newOwnerID(), m.cfg.linger, m.group.Current, m.group.KnowsAssignment, m.topics.All
	s.Init = func(ctx context.Context) (commit.SharedProducer, error) {
		return m.producers.Reopen(ctx, format.SharedTransactionalID(m.cfg.prefix, s.Name), producer.NoPartition, m.snapshotPartitions(m.assigned.Handles()))
	}
	return s
}

// broker connects the partition's group commit to Kafka.
func (p *Partition) broker() commit.Broker {
	m := p.m
	byTopic := func(commits []wire.Commit) []wire.Offsets {
		all := make([]wire.Offsets, len(commits))
		for i, c := range commits {
			all[i] = wire.Offsets{Topic: p.inputs.All[i].Topic.Topic, Partitions: map[int32]wire.Commit{p.id: c}}
		}
		return all
	}
	return commit.Broker{
		Member:     m.group.Current,
		CheckOwned: p.checkWritable,
		Txn: commit.Txn{
			CommitOffsets: func(ctx context.Context, member wire.Member, commits []wire.Commit) error {
				return p.producer().CommitOffsets(ctx, member, byTopic(commits))
			},
			CommitOffsetsWhile: func(ctx context.Context, member wire.Member, commits []wire.Commit, produce func()) error {
				return p.producer().CommitOffsetsWhile(ctx, member, byTopic(commits), produce)
			},
			Abort: func(ctx context.Context) error { return p.producer().Abort(ctx) },
			Produce: func(ctx context.Context, records iter.Seq[*kgo.Record], singly bool) []error {
				return p.producer().Produce(ctx, records, singly)
			},
			End:   func(ctx context.Context) error { return p.producer().End(ctx) },
			Leave: func() {}, // the next producer's InitProducerID aborts the transaction
		},
		ReplaceProducer: func(ctx context.Context, reason error) error {
			began := time.Now()
			old := p.producer()
			next, err := m.producers.Reopen(ctx, old.ID().TransactionalID, p.id, m.snapshotPartitions([]*Partition{p}))
			if err != nil {
				return err
			}
			if !p.setProducer(next) {
				return p.checkWritable()
			}
			old.Close()
			id := next.ID()
			m.cfg.trace.ProducerRenewed(RenewInfo{Topic: p.Topic(), Partition: p.id, ProducerID: id.ID, ProducerEpoch: id.Epoch, Reason: reason, Took: time.Since(began)})
			p.log.Info("producer replaced", "reason", reason, "took", time.Since(began))
			return nil
		},
		StableCommit: func(ctx context.Context) (wire.Commit, error) { return p.inputs.Primary.Topic.Committed.Get(ctx, p.id) },
		LatestCommit: func(ctx context.Context) (wire.Commit, error) {
			return p.inputs.Primary.Topic.Committed.Latest(ctx, p.id)
		},
		TxnStatus:            m.recordStatus,
		LoseIfOutage:         p.loseIfOutage,
		RefreshAtEnd:         func() bool { return m.group.ServerSide() && m.assigned.HasEnded() },
		KnowsAssignment:      func() bool { return m.group.KnowsAssignment(m.group.Current()) },
		HasUnansweredRequest: func() bool { return p.producer().HasUnansweredRequest() },
	}
}

// recordStatus looks up whether a produced record was committed.
func (m *Module) recordStatus(ctx context.Context, r *kgo.Record) (cursor.TxnStatus, error) {
	status, err := cursor.New(m.reader, wire.Topic{Name: r.Topic}, r.Partition, 1<<20).TxnStatus(ctx, r.Offset)
	if err != nil || status != cursor.Open {
		return status, err
	}
	// Another producer's transaction may be holding the last stable offset.
	switch found, committed, err := cursor.FindMarker(ctx, m.reader, r); {
	case !found:
		return cursor.Open, err
	case committed:
		return cursor.Committed, nil
	}
	return cursor.Aborted, nil
}
