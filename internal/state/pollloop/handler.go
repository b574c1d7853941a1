package pollloop

import (
	"errors"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
	"github.com/kafkafence/persistence/internal/state/validate"
)

// This file has the methods of Tracker for a handler, whose writes commit by themselves. A handler finishes a record with
// Advance, Done, Batch.Through or a dead letter.

// Advance marks r and all earlier records of its input as processed. It implements Partition.Advance.
func (t *Tracker) Advance(r *kgo.Record) error {
	if t.Kind.IsAtomic() {
		return fmt.Errorf("persistence: Advance: %w", t.refuse(errAtomicOffsets))
	}

	in, err := t.ownership.Inputs.InputOf(r)
	if err != nil {
		return fmt.Errorf("persistence: Advance: %w", err)
	}
	if err := t.ownership.CheckCallable(); err != nil {
		return err
	}

	// The order of a key's records can only be checked if the program reads its states with Recover.
	if t.cache.Used() {
		err := t.Order.failIfOvertaken(t.Order.checkThrough(r))
		if err != nil {
			return fmt.Errorf("persistence: Advance: %w", err)
		}
	}

	input := slices.Index(t.ownership.Inputs.All, in)
	t.submitter.Finish(input, offsets.Through(offsets.After(r)))
	t.ownership.MarkProgress()
	return nil
}

// Done marks a single polled record as processed. It implements Partition.Done.
func (t *Tracker) Done(record *kgo.Record) error {
	t.loop.NoteContextUse()
	if err := t.ownership.CheckCallable(); err != nil {
		return err
	}

	c, err := t.Outstanding.Find(record)
	if err != nil {
		return fmt.Errorf("persistence: Done: %w", err)
	}

	if t.Kind.IsAtomic() {
		return nil // the call finishes its record together with its writes
	}
	if err := t.Order.checkFinish(c, record.Key); err != nil {
		return fmt.Errorf("persistence: Done: %w", err)
	}

	t.finish(c)
	return nil
}

// finish marks a record as done, so that its offset can be committed. It may be called twice for a record.
func (t *Tracker) finish(c *consumer.Polled) {
	if isNew := t.Outstanding.MarkDone(c); isNew {
		t.submitter.Finish(c.Range())
	}
	t.ownership.MarkProgress()
}

// noSnapshots is the empty commit.SnapshotList.
var noSnapshots = new(preparedWrites)

var errAlreadyDone = errors.New("the record is already finished, so its offset could commit without the dead letter; " +
	"do not pass it to Done, Advance or Batch.Through before DeadLetter")

// SubmitDeadLetter validates and queues the dead letter of a polled record, and marks the record as done. It waits until there is
// memory for the letter, but not for the commit.
func (t *Tracker) SubmitDeadLetter(record, letter *kgo.Record) error {
	bytes, err := t.cfg.Validator.Write(noSnapshots, []*kgo.Record{letter}, validate.Rules{IsSubmitted: true})
	if err != nil {
		return err
	}
	c, err := t.Outstanding.Find(record)
	if err != nil {
		return err
	}
	if err := t.Order.checkFinish(c, record.Key); err != nil {
		return err
	}
	if c.IsDone() {
		return errAlreadyDone
	}
	if !t.hasRoom(0) {
		if err := t.awaitRoomFor(0); err != nil {
			return err
		}
	}

	batch := commit.Batch{OutputBytes: bytes}
	batch.Input, batch.Record = c.Range()
	batch.Outputs.Add(letter)
	if err := t.submitter.Submit(&batch); err != nil {
		return err
	}
	t.Outstanding.MarkDone(c)
	return nil
}

// MarkThrough records that a batch completes the polled records in through. If the committable offset has
// already passed one of them before it was processed, that record is returned as overtaken.
//
// The caller must pass overtaken to FailIfOffsetPassed, but only after the write, so that the record's effects are
// not lost.
func (t *Tracker) MarkThrough(through Through) (overtaken *kgo.Record, err error) {
	for i := range through.len() {
		r := through.at(i)
		if r == nil {
			continue
		}
		c, err := t.Outstanding.Find(r)
		if err != nil {
			return nil, fmt.Errorf("invalid Batch.Through: %w", err)
		}
		if wasPassed := c.MarkThrough(); wasPassed {
			overtaken = r
		}
	}
	return overtaken, nil
}

// FailIfOffsetPassed stops the module if MarkThrough has returned an overtaken record, which a crash could have lost.
// It does nothing if overtaken is nil.
func (t *Tracker) FailIfOffsetPassed(overtaken *kgo.Record) {
	if overtaken != nil {
		t.ownership.Fail(overtakenError(overtaken))
	}
}

func overtakenError(r *kgo.Record) error {
	return fmt.Errorf("persistence: the offset of partition %d of %s passed record %d before the record was processed, "+
		"so a crash could have lost it; Batch.Through completes all earlier records, "+
		"so use Done for records that finish out of order",
		r.Partition, r.Topic, r.Offset)
}

// WarnIfUnpolled logs a warning, once per ownership, if a snapshot's source offset refers to an event that this
// ownership has not polled. This is normal for an import. It is unsafe if the event comes from another
// consumer, whose events are not fenced.
func (t *Tracker) WarnIfUnpolled(source int64) {
	if t.Outstanding.HasPolled(source) {
		return
	}
	if warned := t.warnedUnpolled.Swap(true); !warned {
		t.ownership.Log.Warn("a snapshot names an event that this ownership has not polled; this is expected during an import; "+
			"in any other case, consume with Partition.Poll, because events from another consumer are not fenced",
			"source_offset", source)
	}
}

// NoteUnknownOutcome makes Recover wait for the outcome of a write.
func (t *Tracker) NoteUnknownOutcome() { t.cache.NoteUnknownOutcome() }

// Through contains the records that a batch completes, each with all earlier records of its input. Any may be nil.
type Through struct {
	Last    *kgo.Record
	Further []*kgo.Record
}

func (through Through) len() int { return 1 + len(through.Further) }

// at returns Last for 0, and the elements of Further from 1 on.
func (through Through) at(i int) *kgo.Record {
	if i == 0 {
		return through.Last
	}
	return through.Further[i-1]
}

// completes reports whether the batch finishes event, because through has a record of the same input at or
// after the event. If event is nil, it reports whether through has any record.
func (through Through) completes(event *keyorder.Record) bool {
	for i := range through.len() {
		r := through.at(i)
		if r == nil {
			continue
		}
		if event == nil || (r.Topic == event.Topic && r.Offset >= event.Offset) {
			return true
		}
	}
	return false
}

// Positions returns, for each input, the position after the last record that the batch
// completes, or NoPosition. It returns nil if the batch completes no record.
func (through Through) Positions(inputs *consumer.Inputs) ([]offsets.Position, error) {
	if through.Last == nil && len(through.Further) == 0 {
		return nil, nil
	}

	positions := make([]offsets.Position, len(inputs.All))
	for i := range positions {
		positions[i].Offset = offsets.NoPosition
	}

	for i := range through.len() {
		r := through.at(i)
		if r == nil {
			continue
		}
		in, err := inputs.InputOf(r)
		if err != nil {
			return nil, fmt.Errorf("invalid Batch.Through: %w", err)
		}

		index := slices.Index(inputs.All, in)
		if next := offsets.After(r); next.Offset > positions[index].Offset {
			positions[index] = next
		}
	}
	return positions, nil
}
