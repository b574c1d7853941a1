package flow

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/wait"
)

// transaction is what is committed together.
type transaction[S any] struct {
	d                *driver[S]
	writes           []pendingWrite[S]
	snapshotWrites   []int // which of them each snapshot is of
	deadLetters      []deadLetter
	outputs          []*kgo.Record // of a tick
	atomic           bool          // a tick's: all or nothing
	last             position      // of the events that were handed out
	firstUncollected position      // the first event that is not persisted with it
	through          position      // the last event before that; offset -1: none
	events           []*kgo.Record // see upTo
	done             []int64       // see upTo; nil: not looked up for the present through
	postponed        []deadLetter  // whose events are not passed
	more             bool          // there was too much for one
	collected        bool          // from the workers
	tickErr          *FoldError    // of the tick, if it became a dead letter
	err              error
}

// commitNow commits a transaction while no other is under way.
func (d *driver[S]) commitNow(ctx context.Context, t *transaction[S]) error {
	if t.err == nil && t.empty() {
		return d.advance(t)
	}
	if t.err == nil {
		t.commit(ctx)
	}
	d.finishTransaction(t)
	return t.err
}

// finishTransaction notes what a transaction has moved.
func (d *driver[S]) finishTransaction(t *transaction[S]) {
	if t.err == nil {
		d.advanced = max(d.advanced, t.through.offset)
		t.resolveQueries()
		d.sequencer.markCommitted(t.through)
	}
	d.postponed = append(d.postponed, t.postponed...)
}

// collect asks all workers for their shares.
func (d *driver[S]) collect(want selection, last position) *transaction[S] {
	batches := make([]workerBatch[S], len(d.workers))
	var collecting sync.WaitGroup
	for i, w := range d.workers {
		collecting.Go(func() {
			wait.UnlessExited(func() { batches[i] = w.collect(want) }, func() { batches[i].err = fmt.Errorf("flow: encoding state: %w", wait.ErrExited) })
		})
	}
	collecting.Wait()
	t := &transaction[S]{d: d, last: last, firstUncollected: noPosition, deadLetters: d.postponed, collected: true}
	d.postponed = nil
	for _, s := range batches {
		t.err = errors.Join(t.err, s.err)
		t.writes = append(t.writes, s.writes...)
		t.deadLetters = append(t.deadLetters, s.deadLetters...)
		t.firstUncollected.lower(s.firstUncollected)
		t.more = t.more || s.more
	}
	t.computeThrough()
	return t
}

// offsetOnlyTransaction is a transaction of the offset, over events that left nothing to persist, and the letters that
// have waited for it.
func (d *driver[S]) offsetOnlyTransaction() *transaction[S] {
	t := &transaction[S]{d: d, last: d.dispatcher.last, firstUncollected: noPosition, deadLetters: d.postponed}
	d.postponed = nil
	for _, w := range d.workers {
		t.firstUncollected.lower(w.firstUncollected())
	}
	t.computeThrough()
	return t
}

// computeThrough finds the last event before the first one that is not persisted.
func (t *transaction[S]) computeThrough() {
	t.done = nil
	t.through = t.last
	if t.firstUncollected.offset <= t.last.offset {
		t.through = position{t.firstUncollected.offset - 1, t.firstUncollected.epoch, t.firstUncollected.streamTime}
	}
	if t.through.offset < t.d.sequencer.begin {
		t.through = position{offset: -1}
	}
	passed := t.deadLetters[:0]
	for _, l := range t.deadLetters {
		if l.position.offset <= t.through.offset {
			passed = append(passed, l)
		} else {
			t.postponed = append(t.postponed, l)
		}
	}
	t.deadLetters = passed
}

func (t *transaction[S]) empty() bool { return len(t.writes)+len(t.deadLetters)+len(t.outputs) == 0 }

// inputOffsets is where the inputs are done with the transaction. It also declares the stream times of those offsets,
// which are valid whether or not the transaction commits.
func (t *transaction[S]) inputOffsets() (events []*kgo.Record, done []int64) {
	if t.done == nil {
		t.events, t.done = t.d.sequencer.upTo(t.d.p.ID(), t.through)
		if t.d.f.spec.Clock == StreamClock {
			for _, e := range t.events {
				_ = t.d.p.SetStreamTime(e, e.Timestamp) // fails only for a record of another partition
			}
		}
	}
	return t.events, t.done
}

// advanceInputs moves the offsets of the inputs that have events up to there.
func advanceInputs(p *persistence.Partition, events []*kgo.Record) error {
	for _, e := range events {
		if err := p.Advance(e); err != nil {
			return err
		}
	}
	return nil
}

// advance moves the offset, where there is nothing else to commit.
func (d *driver[S]) advance(t *transaction[S]) error {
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

// resolveQueries tells the workers that their shares are committed.
func (t *transaction[S]) resolveQueries() {
	if !t.collected {
		return
	}
	_, done := t.inputOffsets()
	for _, w := range t.d.workers {
		w.resolveQueries(t.writes, done[0]+1)
	}
}

func (t *transaction[S]) notifyCommitted() {
	byWorker := make(map[*worker[S]][]pendingWrite[S])
	for _, p := range t.writes {
		if p.change.base != nil {
			byWorker[p.worker] = append(byWorker[p.worker], p)
		} else {
			p.worker.buffer.releaseBytes(p.change)
		}
	}
	for _, l := range t.deadLetters {
		if l.key == nil { // else the event was folded
			t.d.workers.forKey(nil).inbox.finish(sizeOf(l.event))
		}
	}
	_, done := t.inputOffsets()
	for _, w := range t.d.workers {
		w.onCommitted(byWorker[w], t.through.offset+1, done)
	}
}

// commit commits what can ever be written, and takes back the rest.
func (t *transaction[S]) commit(ctx context.Context) {
	for {
		b := t.batch()
		var err error
		if t.empty() {
			events, _ := t.inputOffsets()
			err = advanceInputs(t.d.p, events)
		} else {
			err = t.d.p.Apply(ctx, b)
		}
		if err == nil {
			t.notifyCommitted()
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
	}
}

// batch has the parts' snapshots in order, and their outputs, those of a tick, and the letters.
func (t *transaction[S]) batch() persistence.Batch {
	n := len(t.outputs) + len(t.deadLetters)
	for _, p := range t.writes {
		n += len(p.change.outputs)
	}
	events, done := t.inputOffsets()
	b := persistence.Batch{FurtherThrough: events, Snapshots: make([]persistence.Snapshot, 0, len(t.writes)), Outputs: make([]*kgo.Record, 0, n)}
	passed := sourceOffsets(nil).raisedTo(t.d.sequencer, done)
	header := passed.header() // the same for most
	t.snapshotWrites = t.snapshotWrites[:0]
	for i, p := range t.writes {
		b.Outputs = append(b.Outputs, p.change.outputs...)
		b.Events = append(b.Events, p.change.traceContexts...)
		if p.change.readOnly && p.change.latest <= t.through.offset {
			continue // no replay comes upon its events, and the state is there
		}
		s := p.snapshot
		if s.Value == nil || p.change.first == noPosition || t.d.sequencer.multiInput() { // see "What a key's state says"
			s.SourceOffset = max(s.SourceOffset, done[0])
		}
		switch {
		case !p.secondary.coveredBy(passed):
			s.Headers = append(slices.Clip(s.Headers), p.secondary.raisedTo(t.d.sequencer, done).header())
		case len(passed) > 0:
			s.Headers = append(slices.Clip(s.Headers), header)
		}
		b.Snapshots, t.snapshotWrites = append(b.Snapshots, s), append(t.snapshotWrites, i)
	}
	b.Outputs = append(b.Outputs, t.outputs...)
	for i := range t.deadLetters {
		b.Outputs = append(b.Outputs, t.deadLetters[i].record(t.d.f.spec.Poison))
	}
	return b
}

// removeRejected takes out what brokers will never take. The events of a key that is taken back are not
// passed any more.
func (t *transaction[S]) removeRejected(e *persistence.RefusedError) error {
	first := make([]int, len(t.writes)+1) // output of each part
	for i, p := range t.writes {
		first[i+1] = first[i] + len(p.change.outputs)
	}
	rejected := make(map[int][]rejectedRecord) // by part
	for _, r := range e.Records {
		if r.Snapshot >= 0 {
			i := t.snapshotWrites[r.Snapshot]
			rejected[i] = append(rejected[i], rejectedRecord{r, -1})
			continue
		}
		if i, _ := slices.BinarySearch(first, r.Output+1); i <= len(t.writes) {
			rejected[i-1] = append(rejected[i-1], rejectedRecord{r, r.Output - first[i-1]})
			continue
		}
		l := &t.deadLetters[r.Output-first[len(t.writes)]-len(t.outputs)]
		smaller := l.cause.smaller(r)
		if smaller == nil {
			return eventError(l.event, l.key, 1, deadLetterRejected(r).err)
		}
		l.cause = smaller
	}
	for i, fs := range rejected {
		p := t.writes[i]
		firstReplayed, err := p.worker.onRejected(p.change, fs)
		if err != nil {
			return err
		}
		t.firstUncollected.lower(firstReplayed)
	}
	for i := range rejected {
		t.writes[i].worker = nil
	}
	t.writes = slices.DeleteFunc(t.writes, func(p pendingWrite[S]) bool { return p.worker == nil })
	t.computeThrough()
	return nil
}

// reportDeadLetters tells of the dead letters that are committed.
func (t *transaction[S]) reportDeadLetters() {
	report := func(e *FoldError) { t.d.f.reportDeadLetter(t.d.p.Logger(), t.d.f.spec.DeadLettered, e) }
	if t.tickErr != nil {
		report(t.tickErr)
	}
	for _, p := range t.writes {
		for _, s := range p.change.steps {
			if s.cause == nil {
				continue
			}
			e := &FoldError{Topic: t.d.p.Topic(), Partition: t.d.p.ID(), Offset: -1, Key: []byte(p.change.key), Attempts: s.cause.attempts, Err: s.cause.err}
			if s.task != nil {
				e.Topic, e.Offset = t.d.sequencer.inputs[s.task.source.input].Topic, s.task.source.offset
			} else {
				e.Timer = s.cause.timer
			}
			report(e)
		}
	}
	for _, l := range t.deadLetters {
		report(eventError(l.event, l.key, l.cause.attempts, l.cause.err))
	}
}
