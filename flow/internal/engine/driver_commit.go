package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// commit applies the transaction and stores any error in t.err. Unless the transaction is atomic, it
// rolls back the keys whose records are rejected and retries with the rest.
func (t *transaction) commit(ctx context.Context) {
	for {
		b := t.batch()
		t.d.announceInEvents(t, b.Outputs)
		var err error
		if t.empty() {
			events, _ := t.inputOffsets()
			err = advanceInputs(t.d.p, events)
		} else {
			t.d.warnOfRetention(ctx, b.Outputs)
			err = t.d.p.Apply(ctx, b)
		}
		if err == nil {
			t.notifyCommitted() // until then, workers can add steps to the changes
			t.err = t.countWrites()
			t.reportDeadLetters()
			return
		}
		var refused *persistence.RefusedError
		if !errors.As(err, &refused) || t.atomic {
			t.err = fmt.Errorf("flow: committing: %w", err)
			return
		}
		if t.err = t.removeRejected(refused); t.err != nil {
			return
		}
		t.d.reviseAnnouncements(t)
	}
}

// batch builds the Batch to apply. removeRejected relies on the order of its outputs: those of the
// writes, then the tick's or the watermark records, then the standalone dead letters.
func (t *transaction) batch() persistence.Batch {
	n := len(t.outputs) + len(t.deadLetters)
	for _, write := range t.writes {
		n += len(write.change.outputs)
	}
	events, done := t.inputOffsets()
	b := persistence.Batch{FurtherThrough: events, Snapshots: make([]persistence.Snapshot, 0, len(t.writes)), Outputs: make([]*kgo.Record, 0, n)}
	committed := sourceOffsets(nil).raisedTo(t.d.sequencer, done)
	header := committed.header() // shared by most snapshots
	t.snapshotWrites = t.snapshotWrites[:0]
	for i, write := range t.writes {
		b.Outputs = append(b.Outputs, write.change.outputs...)
		b.Events = append(b.Events, write.change.traceContexts...)
		if write.change.readOnly && write.change.latest <= t.through.offset {
			continue // the state is unchanged and its events will not be replayed
		}
		if write.entries != nil { // before the key's snapshot, so that a reader finds the entries that it lists
			for _, record := range write.entries.Records {
				b.Snapshots, t.snapshotWrites = append(b.Snapshots, record), append(t.snapshotWrites, i)
			}
		}
		s := write.snapshot
		if s.Value == nil || write.change.first == noPosition || t.d.sequencer.multiInput() { // see "Source offsets" at stateStore
			s.SourceOffset = max(s.SourceOffset, done[0])
		}
		switch {
		case !write.secondary.coveredBy(committed):
			s.Headers = append(slices.Clip(s.Headers), write.secondary.raisedTo(t.d.sequencer, done).header())
		case len(committed) > 0:
			s.Headers = append(slices.Clip(s.Headers), header)
		}
		b.Snapshots, t.snapshotWrites = append(b.Snapshots, s), append(t.snapshotWrites, i)
	}
	t.unsortedOutputs = sortOutputs(b.Outputs, t.writes)
	b.Snapshots, b.Outputs = append(b.Snapshots, t.cleanup...), append(b.Outputs, t.outputs...)
	for i := range t.deadLetters {
		b.Outputs = append(b.Outputs, t.deadLetters[i].record(t.d.f.spec.Poison))
	}
	return b
}

// inputOffsets returns sequencer.upTo for the transaction. It also declares the stream times of
// those offsets, which are valid whether or not the transaction commits.
func (t *transaction) inputOffsets() (events []*kgo.Record, done []int64) {
	if t.done == nil {
		t.events, t.done = t.d.sequencer.upTo(t.d.p.ID(), t.through)
		if t.d.f.spec.Clock.followsEvents() {
			for _, e := range t.events {
				_ = t.d.p.SetStreamTime(e, e.Timestamp) // fails only for a record of another partition
			}
		}
	}
	return t.events, t.done
}

// removeRejected rolls back and removes the writes with rejected records, and shrinks rejected dead
// letters. It lowers through so that the offset does not pass the events to be replayed.
func (t *transaction) removeRejected(e *persistence.RefusedError) error {
	first := make([]int, len(t.writes)+1) // index of each write's first output in the batch
	for i, write := range t.writes {
		first[i+1] = first[i] + len(write.change.outputs)
	}
	rejected := make(map[int][]rejectedRecord) // by index in t.writes
	for _, r := range e.Records {
		if r.Output >= 0 && r.Output < len(t.unsortedOutputs) {
			r.Output = t.unsortedOutputs[r.Output]
		}
		if own := r.Output - first[len(t.writes)]; r.Snapshot >= len(t.snapshotWrites) || own >= 0 && own < len(t.outputs) {
			return fmt.Errorf("flow: committing: %w", e) // no event is at fault
		}
		if r.Snapshot >= 0 {
			i := t.snapshotWrites[r.Snapshot]
			record := rejectedRecord{r, rejectedSnapshot}
			if r.Snapshot+1 < len(t.snapshotWrites) && t.snapshotWrites[r.Snapshot+1] == i { // a write's snapshot comes last
				record.output = rejectedEntry
			}
			rejected[i] = append(rejected[i], record)
			continue
		}
		if i, _ := slices.BinarySearch(first, r.Output+1); i <= len(t.writes) {
			rejected[i-1] = append(rejected[i-1], rejectedRecord{r, r.Output - first[i-1]})
			continue
		}
		l := &t.deadLetters[r.Output-first[len(t.writes)]-len(t.outputs)]
		smaller := l.cause.smaller(r)
		if smaller == nil {
			return t.d.f.spec.AsError(eventFailure(l.event, l.key, 1, deadLetterRejected(r).err))
		}
		l.cause = smaller
	}
	keepsOrder := t.d.order.gate != nil && len(rejected) > 0
	if keepsOrder {
		defer t.d.order.gate.Close()()
	}
	for i, fs := range rejected {
		write := t.writes[i]
		firstReplayed, err := write.worker.onRejected(write.change, fs)
		if err != nil {
			return err
		}
		t.firstUncollected.lower(firstReplayed)
	}
	for i := range rejected {
		t.writes[i].worker = nil
	}
	t.writes = slices.DeleteFunc(t.writes, func(write pendingWrite) bool { return write.worker == nil })
	if keepsOrder {
		t.rollBackOutputs()
	}
	t.computeThrough()
	return nil
}

// notifyCommitted lets the workers free the committed changes and dead letters.
func (t *transaction) notifyCommitted() {
	byWorker := make(map[*worker][]pendingWrite)
	for _, write := range t.writes {
		if write.change.base != nil || t.d.lease != nil {
			byWorker[write.worker] = append(byWorker[write.worker], write)
		} else {
			write.worker.buffer.releaseBytes(write.change)
		}
	}
	for _, l := range t.deadLetters {
		if l.key == nil { // events with a key were finished when they were folded
			t.d.workers.forKey(nil).inbox.finish(sizeOf(l.event))
		}
	}
	_, done := t.inputOffsets()
	for _, w := range t.d.workers {
		w.onCommitted(byWorker[w], t.through.offset+1, done)
	}
}

// reportDeadLetters counts and logs the committed dead letters, and passes them to
// Spec.DeadLettered.
func (t *transaction) reportDeadLetters() {
	report := func(e *Failure) {
		defer t.d.waits.begin(waitDeadLettered)()
		t.d.f.reportDeadLetter(t.d.p.Logger(), t.d.f.spec.DeadLettered, e)
	}
	if t.tickFailure != nil {
		report(t.tickFailure)
	}
	for _, write := range t.writes {
		for _, s := range write.change.steps {
			reportCause := func(cause *deadLetterCause) {
				if cause == nil {
					return
				}
				e := &Failure{Topic: t.d.p.Topic(), Partition: t.d.p.ID(), Offset: -1, Key: []byte(write.change.key), Attempts: cause.attempts, Err: cause.err}
				if s.task != nil {
					e.Topic, e.Offset = s.task.event.Topic, s.task.source.offset
					e.Key = t.d.f.spec.reportedKey(e.Key, s.task.event)
				} else {
					e.Timer = cause.timer
				}
				report(e)
			}
			reportCause(s.cause)
			for _, part := range s.parts {
				reportCause(part.cause)
			}
		}
	}
	for _, l := range t.deadLetters {
		report(eventFailure(l.event, l.key, l.cause.attempts, l.cause.err))
	}
}

// finishTransaction records the progress of a transaction if it succeeded, and keeps its postponed
// dead letters.
func (d *driver) finishTransaction(t *transaction) {
	if t.err == nil {
		d.advanced = max(d.advanced, t.through.offset)
		t.resolveQueries()
		d.sequencer.markCommitted(t.through)
		for _, write := range t.writes {
			if write.entries != nil {
				d.cleaner.Add(write.entries.Garbage)
			}
		}
	}
	d.postponed = append(d.postponed, t.postponed...)
}

// resolveQueries lets the workers answer the queries that waited for this transaction.
func (t *transaction) resolveQueries() {
	if !t.collected {
		return
	}
	_, done := t.inputOffsets()
	for _, w := range t.d.workers {
		w.resolveQueries(t.writes, done[0]+1)
	}
}

// advance completes an empty transaction by moving the input offsets only.
func (d *driver) advance(t *transaction) error {
	t.resolveQueries()
	d.postponed = append(d.postponed, t.postponed...)
	if t.through.offset <= d.advanced {
		return nil
	}
	d.advanced = t.through.offset
	events, _ := t.inputOffsets()
	t.notifyCommitted()
	d.sequencer.markCommitted(t.through)
	return advanceInputs(d.p, events)
}

// commitNow commits a transaction synchronously. No other transaction may be in flight.
func (d *driver) commitNow(ctx context.Context, t *transaction) error {
	if t.err == nil && t.empty() {
		return d.advance(t)
	}
	if t.err == nil {
		t.commit(ctx)
	}
	d.finishTransaction(t)
	return t.err
}
