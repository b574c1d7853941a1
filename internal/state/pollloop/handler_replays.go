package pollloop

import (
	"bytes"
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
)

// This file finds the writes of a handler that would make a crash repeat or lose a record. The checks need no crash, so such a
// handler fails in its first test. They apply only if the program reads its states with Module.Recover.
//
// A record's snapshot must commit with the record's offset, or before it. If it commits before, the snapshot must contain the
// record, and the handler must ask Snapshot.Contains.

// checkReplayIsRecognized refuses a snapshot that would commit ahead of its record's offset, if the handler could not recognize the
// record after a crash. cause is the snapshot's event, or else the record whose context the write has, or nil.
func (o *OrderChecks) checkReplayIsRecognized(s *Snapshot, cause *consumer.Polled, through Through) error {
	switch {
	case !o.tracker.loop.usesRecover.Load():
		return nil
	case s.omitsEvent():
		return o.checkWithoutEvent(s, cause, through)
	case cause == nil || cause != s.event: // the program says that no polled record has caused the change
		return nil
	}

	// A finished record may still be redelivered. But a later write, such as that of an expiry, repeats nothing of its effect.
	record := cause.KeyOrderRecord()
	isLaterWrite := cause.IsBelowCommittable() || (cause.Finished() && !s.addsEvent())
	if through.completes(record) || isLaterWrite || record.WasTested.Load() || s.isFromTestedRead() {
		return nil
	}
	return missingContainsError(s.Key, record.String())
}

// checkWithoutEvent is checkReplayIsRecognized for a struct literal or a modified result of Recover, whose record only its source
// offset can name. caller is the record whose context the write has, or nil.
func (o *OrderChecks) checkWithoutEvent(s *Snapshot, caller *consumer.Polled, through Through) error {
	isLaterWrite := (caller != nil && caller.Finished()) || (caller == nil && s.Value == nil)
	if through.completes(caller.KeyOrderRecord()) || isLaterWrite {
		return nil
	}

	stored := Snapshot{Key: s.Key, SourceOffset: offsets.NoPosition}
	if err := o.fillIfKnown(&stored); err != nil {
		return err
	}
	isUnchanged := bytes.Equal(s.Value, stored.Value) && (s.Value == nil) == (stored.Value == nil)
	namesUnfinishedRecord := s.SourceOffset >= o.tracker.ownership.Inputs.Primary.Offsets.Committable().Offset

	switch {
	case isUnchanged:
		return nil
	case !namesUnfinishedRecord:
		return fmt.Errorf("the snapshot of key %.64q does not say which record has changed it, so a crash would apply that record twice; "+
			"build it with Snapshot.Update, and pass nil as the record if none has caused the change", s.Key)
	case !o.hasAskedContains.Load():
		return missingContainsError(s.Key, fmt.Sprint("offset ", s.SourceOffset))
	}
	return nil
}

func missingContainsError(key []byte, record string) error {
	return fmt.Errorf("the snapshot of key %.64q would commit before %s does, so a crash would apply that record twice; "+
		"call Snapshot.Contains on the result of Recover, even if that has found nothing, and skip the write if it is true; "+
		"if the handler does nothing after the write, use ProcessSequentially or Batch.Through instead", key, record)
}

func (o *SnapshotOrigin) isFromTestedRead() bool { return o.read != nil && o.read.WasTested.Load() }

// addsEvent reports whether the snapshot is the first for its event, and derives from a result of Recover that lacks the event.
func (o *SnapshotOrigin) addsEvent() bool {
	if o.event == nil || o.read == nil {
		return false
	}

	record := o.event.KeyOrderRecord()
	return sourceInRead(o.read, record) < record.Offset && !record.WasWritten.Load()
}

// sourceInRead returns the source offset that a read has found for the input of a record.
func sourceInRead(read *keyorder.Read, record *keyorder.Record) int64 {
	if record.Input == primaryInput {
		return read.Source
	}
	return format.SourceOf([]kgo.RecordHeader{{Key: format.FlowSources, Value: read.Sources}}, record.Topic)
}

// CheckNotPassed returns an error if the committable offset has passed a snapshot's event before the event's first write. The
// caller must still write the snapshot, so that the event is not lost, and then fail the module with the error.
func (o *OrderChecks) CheckNotPassed(origin *SnapshotOrigin) error {
	if origin.polledBy != o.tracker || !origin.addsEvent() || !origin.event.IsBelowCommittable() {
		return nil
	}
	return fmt.Errorf("persistence: %v: %v was finished before its snapshot was written, so a crash could have lost it; "+
		"use Done, after the write; Advance and Batch.Through also finish all earlier records, so they are not for a pool",
		o.tracker.ownership, origin.event.KeyOrderRecord())
}

// NoteWritten notes that a snapshot may have committed.
func (o *OrderChecks) NoteWritten(origin *SnapshotOrigin) {
	if origin.event != nil {
		origin.event.KeyOrderRecord().WasWritten.Store(true)
		o.lastWritten.Store(origin.event)
	}
}

// IsHalfWritten reports whether a snapshot of an unfinished record may have committed, so that a restart would skip the rest of the
// record. The record is the one that ctx belongs to, or else the one that was written last.
func (o *OrderChecks) IsHalfWritten(ctx context.Context) bool {
	record := o.tracker.Outstanding.From(ctx)
	if record == nil {
		record = o.lastWritten.Load()
	}
	return record != nil && record.KeyOrderRecord().WasWritten.Load() && !record.Finished()
}
