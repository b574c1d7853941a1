package flow

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// transaction is what is committed together.
type transaction[S any] struct {
	d         *driver[S]
	parts     []part[S]
	written   []int // which of them each snapshot is of
	loose     []letter
	outputs   []*kgo.Record // of a tick
	atomic    bool          // a tick's: all or nothing
	last      place         // of the events that were handed out
	low       place         // the first event that is not persisted with it
	through   place         // the last event before that; offset -1: none
	events    []*kgo.Record // see upTo
	done      []int64       // see upTo; nil: not looked up for the present through
	held      []letter      // whose events are not passed
	more      bool          // there was too much for one
	collected bool          // from the workers
	dead      *FoldError    // of the tick, if it became a dead letter
	err       error
}

// commitNow commits a transaction while no other is under way.
func (d *driver[S]) commitNow(ctx context.Context, t *transaction[S]) error {
	if t.err == nil && t.empty() {
		return d.advance(t)
	}
	if t.err == nil {
		t.commit(ctx)
	}
	d.settled(t)
	return t.err
}

// settled notes what a transaction has moved.
func (d *driver[S]) settled(t *transaction[S]) {
	if t.err == nil {
		d.advanced = max(d.advanced, t.through.offset)
		t.settle()
		d.order.pass(t.through)
	}
	d.loose = append(d.loose, t.held...)
}

// collect asks all workers for their shares.
func (d *driver[S]) collect(want wanted, last place) *transaction[S] {
	shares := make([]share[S], len(d.workers))
	var collecting sync.WaitGroup
	for i, w := range d.workers {
		collecting.Go(func() {
			unlessExited(func() { shares[i] = w.collect(want) }, func() { shares[i].err = fmt.Errorf("flow: encoding state: %w", errExited) })
		})
	}
	collecting.Wait()
	t := &transaction[S]{d: d, last: last, low: nowhere, loose: d.loose, collected: true}
	d.loose = nil
	for _, s := range shares {
		t.err = errors.Join(t.err, s.err)
		t.parts = append(t.parts, s.parts...)
		t.loose = append(t.loose, s.loose...)
		t.low.lower(s.low)
		t.more = t.more || s.more
	}
	t.pass()
	return t
}

// passed is a transaction of the offset, over events that left nothing to persist, and the letters that
// have waited for it.
func (d *driver[S]) passed() *transaction[S] {
	t := &transaction[S]{d: d, last: d.last, low: nowhere, loose: d.loose}
	d.loose = nil
	for _, w := range d.workers {
		t.low.lower(w.low())
	}
	t.pass()
	return t
}

// pass finds the last event before the first one that is not persisted.
func (t *transaction[S]) pass() {
	t.done = nil
	t.through = t.last
	if t.low.offset <= t.last.offset {
		t.through = place{t.low.offset - 1, t.low.epoch, t.low.streamTime}
	}
	if t.through.offset < t.d.order.begin {
		t.through = place{offset: -1}
	}
	passed := t.loose[:0]
	for _, l := range t.loose {
		if l.place.offset <= t.through.offset {
			passed = append(passed, l)
		} else {
			t.held = append(t.held, l)
		}
	}
	t.loose = passed
}

func (t *transaction[S]) empty() bool { return len(t.parts)+len(t.loose)+len(t.outputs) == 0 }

// upTo is where the inputs are done with the transaction. It also declares the stream times of those offsets,
// which are valid whether or not the transaction commits.
func (t *transaction[S]) upTo() (events []*kgo.Record, done []int64) {
	if t.done == nil {
		t.events, t.done = t.d.order.upTo(t.d.p.ID(), t.through)
		if t.d.f.spec.Clock == StreamClock {
			for _, e := range t.events {
				_ = t.d.p.SetStreamTime(e, e.Timestamp) // fails only for a record of another partition
			}
		}
	}
	return t.events, t.done
}

// advance moves the offsets of the inputs that have events up to there.
func advance(p *persistence.Partition, events []*kgo.Record) error {
	for _, e := range events {
		if err := p.Advance(e); err != nil {
			return err
		}
	}
	return nil
}

// advance moves the offset, where there is nothing else to commit.
func (d *driver[S]) advance(t *transaction[S]) error {
	t.settle()
	d.loose = append(d.loose, t.held...)
	if t.through.offset <= d.advanced {
		return nil
	}
	d.advanced = t.through.offset
	events, _ := t.upTo()
	t.forget()
	d.order.pass(t.through)
	return advance(d.p, events)
}

// settle tells the workers that their shares are committed.
func (t *transaction[S]) settle() {
	if !t.collected {
		return
	}
	_, done := t.upTo()
	for _, w := range t.d.workers {
		w.settle(t.parts, done[0]+1)
	}
}

func (t *transaction[S]) forget() {
	of := make(map[*worker[S]][]part[S])
	for _, p := range t.parts {
		if p.change.base != nil {
			of[p.worker] = append(of[p.worker], p)
		} else {
			p.worker.release(p.change)
		}
	}
	for _, l := range t.loose {
		if l.key == nil { // else the event was folded
			t.d.workers[shard(nil, len(t.d.workers))].finish(sizeOf(l.event))
		}
	}
	_, done := t.upTo()
	for _, w := range t.d.workers {
		w.committed(of[w], t.through.offset+1, done)
	}
}

// commit commits what can ever be written, and takes back the rest.
func (t *transaction[S]) commit(ctx context.Context) {
	for {
		b := t.batch()
		var err error
		if t.empty() {
			events, _ := t.upTo()
			err = advance(t.d.p, events)
		} else {
			err = t.d.p.Apply(ctx, b)
		}
		if err == nil {
			t.forget()
			t.tell()
			return
		}
		var refused *persistence.RefusedError
		if !errors.As(err, &refused) || t.atomic {
			t.err = fmt.Errorf("flow: committing: %w", err)
			return
		}
		if t.err = t.refuse(refused); t.err != nil {
			return
		}
	}
}

// batch has the parts' snapshots in order, and their outputs, those of a tick, and the letters.
func (t *transaction[S]) batch() persistence.Batch {
	n := len(t.outputs) + len(t.loose)
	for _, p := range t.parts {
		n += len(p.change.outputs)
	}
	events, done := t.upTo()
	b := persistence.Batch{FurtherThrough: events, Snapshots: make([]persistence.Snapshot, 0, len(t.parts)), Outputs: make([]*kgo.Record, 0, n)}
	passed := marks(nil).upTo(t.d.order, done)
	header := passed.header() // the same for most
	t.written = t.written[:0]
	for i, p := range t.parts {
		b.Outputs = append(b.Outputs, p.change.outputs...)
		b.Events = append(b.Events, p.change.silent...)
		if p.change.looked && p.change.latest <= t.through.offset {
			continue // no replay comes upon its events, and the state is there
		}
		s := p.snapshot
		if s.Value == nil || p.change.first == nowhere || t.d.order.several() { // see "What a key's state says"
			s.SourceOffset = max(s.SourceOffset, done[0])
		}
		switch {
		case !p.further.within(passed):
			s.Headers = append(slices.Clip(s.Headers), p.further.upTo(t.d.order, done).header())
		case len(passed) > 0:
			s.Headers = append(slices.Clip(s.Headers), header)
		}
		b.Snapshots, t.written = append(b.Snapshots, s), append(t.written, i)
	}
	b.Outputs = append(b.Outputs, t.outputs...)
	for i := range t.loose {
		b.Outputs = append(b.Outputs, t.loose[i].record(t.d.f.spec.Poison))
	}
	return b
}

// refuse takes out what brokers will never take. The events of a key that is taken back are not
// passed any more.
func (t *transaction[S]) refuse(e *persistence.RefusedError) error {
	first := make([]int, len(t.parts)+1) // output of each part
	for i, p := range t.parts {
		first[i+1] = first[i] + len(p.change.outputs)
	}
	faults := make(map[int][]fault) // by part
	for _, r := range e.Records {
		if r.Snapshot >= 0 {
			i := t.written[r.Snapshot]
			faults[i] = append(faults[i], fault{r, -1})
			continue
		}
		if i, _ := slices.BinarySearch(first, r.Output+1); i <= len(t.parts) {
			faults[i-1] = append(faults[i-1], fault{r, r.Output - first[i-1]})
			continue
		}
		l := &t.loose[r.Output-first[len(t.parts)]-len(t.outputs)]
		smaller := l.verdict.smaller(r)
		if smaller == nil {
			return failed(l.event, l.key, 1, noLetter(r).why)
		}
		l.verdict = smaller
	}
	for i, fs := range faults {
		p := t.parts[i]
		again, err := p.worker.refuse(p.change, fs)
		if err != nil {
			return err
		}
		t.low.lower(again)
	}
	for i := range faults {
		t.parts[i].worker = nil
	}
	t.parts = slices.DeleteFunc(t.parts, func(p part[S]) bool { return p.worker == nil })
	t.pass()
	return nil
}

// tell tells of the dead letters that are committed.
func (t *transaction[S]) tell() {
	tell := func(e *FoldError) { t.d.f.letter(t.d.p.Logger(), t.d.f.spec.DeadLettered, e) }
	if t.dead != nil {
		tell(t.dead)
	}
	for _, p := range t.parts {
		for _, s := range p.change.steps {
			if s.verdict == nil {
				continue
			}
			e := &FoldError{Topic: t.d.p.Topic(), Partition: t.d.p.ID(), Offset: -1, Key: []byte(p.change.key), Attempts: s.verdict.attempts, Err: s.verdict.why}
			if s.task != nil {
				e.Topic, e.Offset = t.d.order.inputs[s.task.of.input].Topic, s.task.of.offset
			} else {
				e.Timer = s.verdict.timer
			}
			tell(e)
		}
	}
	for _, l := range t.loose {
		tell(failed(l.event, l.key, l.verdict.attempts, l.verdict.why))
	}
}
