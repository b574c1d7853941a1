package pollloop

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
)

// OrderChecks checks that a handler processes the records of each key in order. A Processor keeps that order itself.
// The checks apply only if the program reads its states with Module.Recover. It is safe for concurrent use.
type OrderChecks struct {
	tracker  *Tracker
	checker  keyorder.Checker // refuses a write or a Done that would lose a record
	hazards  hazards          // warns of what checker cannot prove wrong
	failOnce sync.Once        // reports the first overtaken record to the module

	hasAskedContains atomic.Bool                     // the handler has called Snapshot.Contains
	lastWritten      atomic.Pointer[consumer.Polled] // the event of the newest snapshot that may have committed
}

func (o *OrderChecks) init(t *Tracker) {
	o.tracker = t
	o.checker.TrackPolled = t.Outstanding.TrackPolled
	o.hazards.tracker = t
	o.hazards.checker = &o.checker
}

// Poll is Tracker.Poll for a program that finishes the records itself.
func (o *OrderChecks) Poll(ctx context.Context, max int) ([]*kgo.Record, error) {
	// The checker must know whether a state is used during a poll, which shows that the program has workers.
	o.checker.Polls.Step()
	records, err := o.tracker.Poll(ctx, max)
	o.checker.Polls.Step()

	consumer.NoteKeys(records)
	return records, err
}

// checkFinish returns an error if a record must not be finished. Finishing would lose a record that was overtaken: a later
// record was written to its key first, so the state seems to contain the record but does not.
func (o *OrderChecks) checkFinish(c *consumer.Polled, key []byte) error {
	if !o.tracker.cache.Used() {
		return nil
	}
	o.hazards.watchFinish(c.KeyOrderRecord(), key)
	return o.failIfOvertaken(o.checker.CheckFinish(c.KeyOrderRecord(), key))
}

// NeedsKeyOrderCheck reports whether a snapshot with the given origin and number of headers must pass through CheckKeyOrder. If
// it returns false, CheckKeyOrder would neither check nor change the snapshot.
func (o *OrderChecks) NeedsKeyOrderCheck(origin *SnapshotOrigin, headers int) bool {
	return o.tracker.cache.Used() || origin.mayNeedRepair(headers)
}

// CheckKeyOrder prepares a batch of n snapshots for a write, in two steps:
//
//  1. If the program uses Module.Recover, package keyorder checks the batch against the program's reads.
//  2. Source offsets that would go back are raised, so that a replay does not apply an event twice.
//
// It reads the snapshots with get, and changes them with set.
// The caller must call End on the result, which may be nil, when the write has ended.
func (o *OrderChecks) CheckKeyOrder(ctx context.Context, through Through, n int, get func(i int) Snapshot,
	set func(i int, source int64, headers []kgo.RecordHeader)) (*keyorder.Write, error) {
	if !o.tracker.cache.Used() {
		// Without Module.Recover there are no reads to check, and the keys' earlier offsets are unknown.
		repairAllSources(n, get, set)
		return nil, nil
	}

	var one [1]keyorder.Change // saves an allocation
	changes := one[:]
	if n != 1 {
		changes = make([]keyorder.Change, n)
	}

	var last Snapshot
	write, err := o.beginOrderedWrite(ctx, through, get, changes, &last)
	if err != nil {
		return nil, o.failIfOvertaken(err)
	}

	// The usual batch is one snapshot that continues from its read, and has nothing to raise.
	hasFinalSources := n == 1 && !last.mayNeedRepair(len(last.Headers)) && last.followsRead(&changes[0])
	if !hasFinalSources {
		if err := o.raiseAllSources(changes, get, set); err != nil {
			write.End(true) // the write has failed
			return nil, err
		}
	}

	o.hazards.watchWrite(changes, through, get)
	return write, nil
}

// repairAllSources gives each of n snapshots the source offsets that Update has set, in case the program has replaced
// its headers since.
func repairAllSources(n int, get func(int) Snapshot, set func(int, int64, []kgo.RecordHeader)) {
	for i := range n {
		s := get(i)
		if !s.mayNeedRepair(len(s.Headers)) {
			continue
		}
		if changed := s.repairSources(); changed {
			set(i, s.SourceOffset, s.Headers)
		}
	}
}

// raiseAllSources keeps a batch from moving any key's source offsets backwards. changes must have been filled by beginOrderedWrite.
func (o *OrderChecks) raiseAllSources(changes []keyorder.Change, get func(int) Snapshot, set func(int, int64, []kgo.RecordHeader)) (err error) {
	var lastOfKey map[string]int // the index of the batch's last snapshot of each key so far
	if len(changes) > 1 {
		lastOfKey = make(map[string]int, len(changes))
	}

	for i := range changes {
		change := &changes[i]
		s := get(i)

		// The key's previous state is an earlier snapshot of this batch, if the batch writes the key twice.
		var previous Snapshot
		if j, found := lastOfKey[string(s.Key)]; found {
			if err := checkBuildsOn(&changes[j], change); err != nil {
				return err
			}
			previous = get(j)
		} else {
			previous, err = o.knownSources(change)
			if err != nil {
				return err
			}
		}

		resetsState := change.Basis == nil && previous.containsEventOf(&s, change.Event)
		changed := s.continueSources(previous.SourceOffset, format.MergeSources(nil, previous.Headers), resetsState)
		changed = s.keepTimers(format.NamedTimers(previous.Headers)) || changed
		if changed {
			set(i, s.SourceOffset, s.Headers)
		}
		if lastOfKey != nil {
			lastOfKey[string(s.Key)] = i
		}
	}
	return nil
}

// checkBuildsOn refuses a batch's second change of a key if it has read the key again for another record. Recover does not see a
// batch before its commit, so that change would overwrite the first.
func checkBuildsOn(first, second *keyorder.Change) error {
	haveOwnReads := first.Read != nil && second.Read != nil && first.Read != second.Read
	haveOwnEvents := first.Event != nil && second.Event != nil && first.Event != second.Event
	if !haveOwnReads || !haveOwnEvents {
		return nil
	}
	return fmt.Errorf("the snapshot of key %.64q for %v is based on a result of Recover that lacks the same batch's snapshot for %v; "+
		"call Update on that snapshot instead; %w", second.Key, second.Event, first.Event, keyorder.ErrRule)
}

// beginOrderedWrite asks package keyorder whether a batch respects the order of each key's records, and begins the
// write if so. It fills changes with one element per snapshot. It also leaves the batch's last snapshot in s,
// which saves the caller a call of get.
func (o *OrderChecks) beginOrderedWrite(ctx context.Context, through Through, get func(i int) Snapshot,
	changes []keyorder.Change, s *Snapshot) (*keyorder.Write, error) {
	// Batch.Through must not finish a record that a later record has overtaken.
	for i := range through.len() {
		r := through.at(i)
		if r == nil {
			continue
		}
		if err := o.checkThrough(r); err != nil {
			return nil, err
		}
	}

	polled := o.tracker.Outstanding.From(ctx) // nil unless the write has the context of a polled record
	caller := polled.KeyOrderRecord()
	for i := range changes {
		*s = get(i)
		change := &changes[i]
		*change = keyorder.Change{Key: s.Key, Read: s.read, Caller: caller, Delete: s.Value == nil}

		// Find the record that caused the change: the event passed to Update or NewSnapshot if this ownership
		// polled it, and otherwise the record of the context.
		cause := polled
		switch {
		case s.event != nil && s.polledBy == o.tracker:
			change.Event = s.event.KeyOrderRecord()
			change.OwnKey = s.ownKey
			cause = s.event
		case caller != nil && caller.Input == primaryInput && caller.Offset == s.SourceOffset:
			// A struct literal names no event, but this one has the offset of the context's record.
			change.Event = caller
			change.IsEventPresumed = true
		}

		change.Finished = s.read == nil && cause != nil && cause.IsDone()
		change.Through = through.completes(change.Event)

		if err := o.checkReplayIsRecognized(s, cause, through); err != nil {
			return nil, err
		}
	}
	return o.checker.BeginWrite(changes)
}

// knownSources returns a snapshot that holds the source offsets and timers which a key is known to have before a change.
// For each input, it takes the higher of two offsets: the offset in the key's current state, and the offset in
// the read that the change is based on.
func (o *OrderChecks) knownSources(change *keyorder.Change) (Snapshot, error) {
	known := Snapshot{Key: change.Key, SourceOffset: offsets.NoPosition}
	if !change.Unchanged { // otherwise the read has returned the current state
		if err := o.fillIfKnown(&known); err != nil {
			return Snapshot{}, err
		}
	}

	if read := change.Basis; read != nil {
		known.SourceOffset = max(known.SourceOffset, read.Source)
		known.Headers, _ = format.RaiseSources(known.Headers, read.Sources)
		if change.Unchanged && read.Timers != nil {
			known.Headers = append(known.Headers, kgo.RecordHeader{Key: format.FlowTimers, Value: read.Timers})
		}
	}
	return known, nil
}

// fillIfKnown fills s with the committed state of s.Key. It never waits for a recovery or a transaction: if the cache is not
// loaded, s stays unchanged.
func (o *OrderChecks) fillIfKnown(s *Snapshot) error {
	cached, found, loaded := o.tracker.cache.Peek(s.Key)
	if !loaded {
		return nil
	}
	return o.tracker.viewCommitted(s.Key, cached, found, func(value []byte, source int64, headers []kgo.RecordHeader) {
		s.Value, s.SourceOffset, s.Headers = value, source, headers // committed bytes never change
	})
}

// recoverPolled is Recover for a handler. isReady is the result of the caller's check of cache.Ready.
func (o *OrderChecks) recoverPolled(ctx context.Context, s *Snapshot, isReady bool) error {
	read := o.checker.BeginRead(s.Key)
	if err := o.tracker.awaitCache(ctx, isReady); err != nil {
		return err
	}
	if err := o.tracker.fillCommitted(ctx, s); err != nil {
		return err
	}

	// CheckKeyOrder checks the writes that derive from s against this read.
	s.read = read
	read.Source = s.SourceOffset
	read.Sources = bytes.Clone(format.MergeSources(nil, s.Headers))
	read.Timers = format.NamedTimers(s.Headers)
	o.noteUse(ctx, s, false)
	return nil
}

// noteContains notes that the program has asked whether s contains the polled record that ctx belongs to.
func (o *OrderChecks) noteContains(ctx context.Context, s *Snapshot) {
	o.hasAskedContains.Store(true)
	if record := o.tracker.Outstanding.From(ctx).KeyOrderRecord(); record != nil {
		record.WasTested.Store(true)
	}
	if s.read != nil {
		s.read.WasTested.Store(true)
		o.noteUse(ctx, s, true)
	}
}

// noteUse tells the order check that the program uses the state s to process the polled record that ctx belongs
// to. s must derive from Module.Recover. askedContains is true if the use is a call of Snapshot.Contains. noteUse does
// nothing if ctx belongs to no polled record.
func (o *OrderChecks) noteUse(ctx context.Context, s *Snapshot, askedContains bool) {
	polled := o.tracker.Outstanding.From(ctx)
	record := polled.KeyOrderRecord()
	if record == nil {
		return
	}

	// If the state seems to contain an unfinished record, that is either a replay, or a later record has overtaken it.
	source := s.sourceOf(record.Topic, record.Input == primaryInput)
	contained := record.Offset <= source && !polled.Finished()
	if findsReplay := o.checker.NoteUse(s.read, record, contained, askedContains); findsReplay {
		o.hazards.warnIfSkippedOutOfOrder(record, s.Key)
	}
}

// checkThrough returns an error if finishing r and all earlier records of its input would lose an overtaken
// record. It accepts a record of another partition, which the callers reject themselves.
func (o *OrderChecks) checkThrough(r *kgo.Record) error {
	in, err := o.tracker.ownership.Inputs.InputOf(r)
	if err != nil {
		return nil
	}

	if c := o.tracker.Outstanding.From(r.Context); c != nil {
		if err := o.checker.CheckFinish(c.KeyOrderRecord(), r.Key); err != nil {
			return err
		}
	}
	return o.checker.CheckThrough(slices.Index(o.tracker.ownership.Inputs.All, in), r.Offset)
}

// failIfOvertaken returns err, and fails the module if err reports an overtaken record. No retry can finish
// that record, so the partition would otherwise stop.
func (o *OrderChecks) failIfOvertaken(err error) error {
	if err != nil && errors.Is(err, keyorder.ErrOvertaken) {
		o.failOnce.Do(func() { o.tracker.ownership.Fail(fmt.Errorf("persistence: %v: %w", o.tracker.ownership, err)) })
	}
	return err
}

// followsRead reports whether writing s certainly does not lower its key's source offsets, so that no lookup is
// needed. This holds if the key has not been written since it was read, and the read returned neither offsets
// of secondary inputs, nor a higher source offset than s has, nor a flow's timers.
func (s *Snapshot) followsRead(change *keyorder.Change) bool {
	read := change.Basis
	return change.Unchanged && read.Sources == nil && read.Timers == nil && read.Source <= s.SourceOffset
}

// containsEventOf reports whether the state s already contains the event that caused the snapshot next. event
// is nil if the event was not polled, in which case the source offset of next stands for it.
func (s *Snapshot) containsEventOf(next *Snapshot, event *keyorder.Record) bool {
	if event != nil {
		return event.Offset <= s.sourceOf(event.Topic, event.Input == primaryInput)
	}
	return next.SourceOffset >= 0 && next.SourceOffset <= s.SourceOffset
}
