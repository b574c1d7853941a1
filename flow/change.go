package flow

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// change is what is not persisted yet of a key.
type change[S any] struct {
	// What each event needs is together, for the processor's cache.
	key     string
	encoded []byte // the state, if that was needed before
	latest  int64  // of its events; -1: there are only timers or ticks
	folded  int
	ready   bool // its turn has come
	asked   bool // while its key was busy
	looked  bool // the state is as it was written before: see Key.Unchanged
	clean   bool // the base is persisted

	entry   *entry[S]
	first   place // of its events, or nowhere
	since   int64 // the last event that was handed out when it began
	version int   // of encoded
	outputs []*kgo.Record
	silent  []context.Context // of events without outputs

	// What brokers may refuse is kept in such a way that it can be taken back: the key as it
	// was, and what has been done to it since.
	base  *saved[S] // nil: there is no such thing
	steps []step
	kept  int // bytes of outputs and steps

	list       *list[S]
	next, last *change[S]
}

// step is one thing that was done to a key.
type step struct {
	task    *task // nil: a timer
	timer   string
	due     int64    // when the timer was
	seen    int64    // by the key, before it: see worker.seen
	outputs int      // of the change, after it
	size    int      // of the key's snapshot, after it
	verdict *verdict // not nil: it became a dead letter
}

// step is what a call has done to its key.
func (c *call[S]) step() step {
	s := step{timer: c.timer, due: c.clock, seen: c.seen, verdict: c.verdict}
	if c.task != nil {
		event := *c.task
		s.task = &event
	}
	return s
}

func (s *step) suspect(key string) suspect {
	if s.task != nil {
		return suspect{offset: s.task.place.offset}
	}
	return suspect{key: key, timer: s.timer}
}

// loose is the verdict on an event whose key cannot be written.
func (s *step) loose(why error) *verdict {
	if s.verdict != nil {
		return &verdict{why: s.verdict.why, attempts: s.verdict.attempts, loose: true}
	}
	return &verdict{why: why, attempts: 1, loose: true, doubtful: true} // it may write nothing
}

// again is the first event that is folded again if the change is taken back, or nowhere.
func (ch *change[S]) again() place {
	first := ch.first
	for i := range ch.steps {
		if t := ch.steps[i].task; t != nil {
			first.lower(t.place)
		}
	}
	return first
}

// surelyTaken is a size of a snapshot that every topic takes.
const surelyTaken = 4 << 10

// list has changes in the order of their first events.
type list[S any] struct{ head, tail *change[S] }

// insert is quick for a change whose event is the latest.
func (l *list[S]) insert(c *change[S]) {
	after := l.tail
	for after != nil && after.first.offset > c.first.offset {
		after = after.last
	}
	c.list, c.last = l, after
	if after == nil {
		c.next, l.head = l.head, c
	} else {
		c.next, after.next = after.next, c
	}
	if c.next == nil {
		l.tail = c
	} else {
		c.next.last = c
	}
}

func (c *change[S]) unlink() {
	if c.last == nil {
		c.list.head = c.next
	} else {
		c.last.next = c.next
	}
	if c.next == nil {
		c.list.tail = c.last
	} else {
		c.next.last = c.last
	}
	c.list, c.last, c.next = nil, nil, nil
}

// changes are those of a worker's keys.
type changes[S any] struct {
	of      map[*entry[S]]*change[S]
	sent    map[*entry[S]]*change[S] // under way, and can be taken back
	events  list[S]
	timed   list[S] // without an event
	ready   []*change[S]
	refused map[suspect]judgement // on what is done again
	alone   map[string]int        // keys that are committed after each step, for so many
}

// suspect names what brokers have refused: an event or a timer.
type suspect struct {
	offset     int64
	key, timer string
}

// judgement is about one call of a timer, which is the same if it is due at the same time, or after the same events: an
// event that sets it may be folded again, and others may come before it.
type judgement struct {
	*verdict
	due, seen int64
}

func newChanges[S any]() changes[S] {
	return changes[S]{of: make(map[*entry[S]]*change[S]), sent: make(map[*entry[S]]*change[S]), refused: make(map[suspect]judgement), alone: make(map[string]int)}
}

// waits reports whether a key's next step must wait until the one before is committed.
func (cs *changes[S]) waits(key string, e *entry[S]) bool {
	return len(cs.alone) > 0 && cs.alone[key] > 0 && (cs.of[e] != nil || cs.sent[e] != nil)
}

// went counts a step of a key that is committed after each. One that was judged before is no new one.
func (cs *changes[S]) went(c *call[S]) {
	if n := cs.alone[c.key]; n > 1 && c.verdict == nil {
		cs.alone[c.key] = n - 1
	} else if n == 1 && c.verdict == nil {
		delete(cs.alone, c.key)
	}
}

// record notes a step, if the ones before may have to be taken back.
func (w *worker[S]) record(c *call[S]) {
	cs, ch := &w.changes, c.change
	if ch == nil || ch.base == nil {
		ch = cs.sent[c.entry]
	}
	if ch != nil {
		s := c.step()
		s.outputs = len(ch.outputs)
		if n := len(ch.steps); n > 0 {
			s.size = ch.steps[n-1].size
		}
		w.keepStep(ch, s)
		if c.task != nil && ch.list != nil {
			cs.reaches(ch, c.task.place)
		}
	}
}

// reaches notes the first event of a change that has had none: it is not passed before the change is committed.
func (cs *changes[S]) reaches(ch *change[S], at place) {
	if ch.first == nowhere {
		ch.unlink()
		ch.first, ch.latest = at, at.offset
		cs.add(ch)
	}
}

// judged gives the verdict on an event or a timer that is done again, for this one time.
func (cs *changes[S]) judged(s suspect, due, seen int64) *verdict {
	j := cs.refused[s]
	delete(cs.refused, s)
	if due != j.due && seen != j.seen {
		return nil
	}
	return j.verdict
}

func (cs *changes[S]) judge(key string, s *step, v *verdict) {
	cs.refused[s.suspect(key)] = judgement{v, s.due, s.seen}
}

// add puts a change among those that wait.
func (cs *changes[S]) add(c *change[S]) {
	cs.of[c.entry] = c
	if c.first == nowhere {
		cs.timed.insert(c)
	} else {
		cs.events.insert(c)
	}
}

func (cs *changes[S]) remove(c *change[S]) {
	c.unlink()
	c.ready = false
	delete(cs.of, c.entry)
}

// change notes what a call has done to its key.
func (w *worker[S]) change(c *call[S], at place, outputs []*kgo.Record) {
	cs, e, ch := &w.changes, c.entry, c.change
	clean := ch == nil
	if clean {
		ch = &change[S]{key: c.key, entry: e, latest: -1, first: at, since: w.last}
		cs.add(ch)
	} else if at != nowhere {
		cs.reaches(ch, at)
	}
	looked := c.looked()
	ch.looked = looked && (clean || ch.looked)
	if at != nowhere {
		ch.latest = at.offset
	}
	if !looked {
		version := c.version
		if ch.encoded = c.encoded; c.encoded != nil {
			version, ch.version = c.wrote, c.wrote
		}
		if version > w.spec.Codec.Version() {
			w.newer[e] = version
		} else if len(w.newer) > 0 {
			delete(w.newer, e)
		}
	}
	ch.folded++
	if len(outputs) > 0 {
		ch.outputs = append(ch.outputs, outputs...)
		w.keep(ch, footprint(outputs))
	} else if c.task != nil && c.task.event.Context != nil && len(ch.silent) < mostTraced {
		ch.silent = append(ch.silent, c.task.event.Context)
	}
	_, alone := cs.alone[c.key]
	if w.keeps && (ch.base != nil || len(outputs) > 0 || cs.sent[e] != nil || alone || w.revocable || c.size() > surelyTaken) {
		if ch.base == nil {
			was := c.was
			ch.base, ch.clean = &was, clean
		}
		size := c.size()
		if n := len(ch.steps); c.leftState() && n > 0 {
			size = ch.steps[n-1].size
		}
		s := c.step()
		s.outputs, s.size = len(ch.outputs), size
		w.keepStep(ch, s)
	}
	if alone || w.spec.Persist.isTurn(ch.folded, len(outputs)) {
		w.hurry(ch)
	}
	cs.went(c)
}

// keepStep keeps a step with its event, which may be folded again.
func (w *worker[S]) keepStep(ch *change[S], s step) {
	ch.steps = append(ch.steps, s)
	bytes := bytesOfRecord
	if s.task != nil {
		bytes += s.task.bytes
	}
	w.keep(ch, bytes)
}

// keep counts bytes that a change has until it is committed.
func (w *worker[S]) keep(ch *change[S], bytes int) {
	ch.kept += bytes
	w.kept.Add(int64(bytes))
	if !w.pressed {
		w.press()
	}
}

// press has all that is kept go with the next transaction, whatever the policy, before there is so much that folds have
// to wait.
func (w *worker[S]) press() {
	if w.pressed = w.kept.Load() >= maxKept/2/int64(w.spec.Workers); w.pressed {
		for _, ch := range w.changes.of {
			if ch.kept > 0 {
				w.hurry(ch)
			}
		}
	}
}

// release is for a change that is committed or taken back.
func (w *worker[S]) release(ch *change[S]) {
	w.kept.Add(-int64(ch.kept))
	ch.kept = 0
}

// hurry has a change persisted with the next transaction.
func (w *worker[S]) hurry(ch *change[S]) {
	if !ch.ready {
		ch.ready = true
		w.changes.ready = append(w.changes.ready, ch)
		w.backlog.Add(1)
	}
	w.hasty.Store(true)
}

// hurryRisky has all persisted that brokers may refuse.
func (w *worker[S]) hurryRisky() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, ch := range w.changes.of {
		if ch.base != nil {
			w.hurry(ch)
		}
	}
}

// part is a change on its way.
type part[S any] struct {
	worker   *worker[S]
	change   *change[S]
	snapshot persistence.Snapshot
	further  marks
}

// share is a worker's part of a transaction.
type share[S any] struct {
	parts []part[S]
	loose []letter
	low   place // the first event that is not persisted with it
	more  bool  // there was too much for one transaction, or a key has two parts
	err   error
}

// wanted says which changes are to be persisted besides those whose turn has come, and how many
// at the most.
type wanted struct {
	until int64 // all that began when no later event had been handed out; -1: none
	most  int
}

var everything = wanted{math.MaxInt64, math.MaxInt}

// collect gives what is to be persisted now. A key that is busy gives its part after the step that it
// is at, for the next time.
func (w *worker[S]) collect(want wanted) (s share[S]) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.broken != nil {
		return share[S]{err: w.broken}
	}
	w.unsettled = true
	s.loose, w.loose = w.loose, nil
	late, newer := w.late, false
	w.late = nil
	s.parts = append(make([]part[S], 0, len(late)+min(len(w.changes.of), want.most)), late...)
	w.hasty.Store(false)
	cs := &w.changes
	take := func(ch *change[S]) (stays bool) {
		switch {
		case slices.ContainsFunc(late, func(p part[S]) bool { return p.change.entry == ch.entry }):
			newer = newer || ch.ready || want.until == math.MaxInt64
			return true
		case w.busy(ch.entry):
			ch.asked = true
			w.release(ch) // others do not wait until its call returns
			return true
		}
		p, err := w.partOf(ch)
		if s.err = err; err == nil {
			s.parts = append(s.parts, p)
		}
		return false
	}
	full := func() bool {
		s.more = s.more || len(s.parts) >= want.most
		return s.more || s.err != nil
	}
	var stay []*change[S]
	n := 0
	for ; n < len(cs.ready) && !full(); n++ {
		if ch := cs.ready[n]; ch.ready && take(ch) {
			stay = append(stay, ch)
		}
	}
	clear(cs.ready[:n])
	cs.ready = append(cs.ready[n:], stay...)
	for _, l := range []*list[S]{&cs.events, &cs.timed} {
		for ch := l.head; ch != nil && ch.since <= want.until && !full(); {
			next := ch.next
			take(ch)
			ch = next
		}
	}
	w.backlog.Store(int64(len(cs.ready)))
	if len(cs.ready) > 0 {
		w.hasty.Store(true)
	} else {
		cs.ready = nil
	}
	for _, p := range s.parts {
		if p.snapshot.Value == nil {
			until := p.snapshot.SourceOffset
			if w.order.several() {
				until = w.last
			}
			if n := len(w.tombstones); n > 0 {
				until = max(until, w.tombstones[n-1].until)
			}
			w.tombstones = append(w.tombstones, tombstone{p.change.key, until})
		}
	}
	s.more = s.more || newer
	s.low = w.lowest()
	return s
}

// partOf makes a change a part of a transaction. What is done to its key from now on is another change.
func (w *worker[S]) partOf(ch *change[S]) (p part[S], err error) {
	snapshot, err := w.snapshot(ch)
	if err != nil {
		return p, w.blame(ch, err)
	}
	w.changes.remove(ch)
	if ch.base != nil {
		w.changes.sent[ch.entry] = ch
	}
	return part[S]{w, ch, snapshot, w.further[ch.entry]}, nil
}

// catchUp gives a key's part that was asked for during the step that is over: the key may be busy again
// before anybody can ask.
func (w *worker[S]) catchUp(ch *change[S]) error {
	if ch == nil || !ch.asked || ch.list == nil {
		return nil
	}
	p, err := w.partOf(ch)
	if err == nil {
		w.late = append(w.late, p)
		w.hasty.Store(true)
	}
	return err
}

// at is the call of the user's code for a key; nil: it is at rest.
func (w *worker[S]) at(e *entry[S]) *call[S] {
	if w.current != nil && w.current.entry == e {
		return w.current
	}
	return w.away[e]
}

func (w *worker[S]) busy(e *entry[S]) bool { return w.at(e) != nil }

// changed reports whether something is not persisted.
func (w *worker[S]) changed() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.changes.of)+len(w.late) > 0
}

// snapshot encodes a key.
func (w *worker[S]) snapshot(ch *change[S]) (persistence.Snapshot, error) {
	e := ch.entry
	s := persistence.Snapshot{Key: []byte(ch.key), SourceOffset: e.source}
	if !e.exists() {
		return s, nil
	}
	switch {
	case ch.encoded != nil:
	case e.stored != nil: // only its timers or its source have changed, so the codec is not needed
		ch.encoded, ch.version = bytes.Clone(e.stored.data), e.stored.version
	default:
		err := guard(func() (err error) {
			ch.encoded, ch.version, err = encode(w.spec.Codec, *e.state, w.newer[e])
			return err
		})
		if err != nil {
			return s, fmt.Errorf("state cannot be encoded: %w", err)
		}
	}
	if s.Value = ch.encoded; s.Value == nil {
		s.Value = []byte{} // nil would delete the key
	}
	s.Headers = w.headers
	if ch.version != w.spec.Codec.Version() || e.alarm != nil {
		s.Headers = []kgo.RecordHeader{{Key: codecHeader, Value: tagOf(w.spec.Codec, ch.version)}}
	}
	if e.alarm != nil {
		s.Headers = append(s.Headers, kgo.RecordHeader{Key: timersHeader, Value: []byte(formatTimers(e.alarm.timers))})
	}
	return s, nil
}

// blame names the last event of a change that ends the flow.
func (w *worker[S]) blame(ch *change[S], why error) error {
	e := &FoldError{Topic: w.topic, Partition: w.partition, Offset: -1, Key: []byte(ch.key), Attempts: 1, Err: why}
	if ch.first != nowhere {
		of := w.order.at(ch.latest)
		e.Topic, e.Offset = w.order.inputs[of.input].Topic, of.offset
	}
	if ch.folded > 1 {
		first := ""
		if !w.order.several() && ch.first != nowhere {
			first = fmt.Sprintf(", starting at offset %d", ch.first.offset)
		}
		e.Err = fmt.Errorf("caused by one of the %d changes since the last snapshot%s: %w", ch.folded, first, why)
	}
	return e
}

// committed forgets what is persisted, with all events before a place, and the inputs up to offsets.
func (w *worker[S]) committed(parts []part[S], before int64, done []int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	cs := &w.changes
	for _, p := range parts {
		if cs.sent[p.change.entry] == p.change {
			delete(cs.sent, p.change.entry)
		}
		w.release(p.change) // no step is recorded in it any more
	}
	w.press()
	n := 0
	for ; n < len(w.tombstones) && w.tombstones[n].until < before; n++ {
		t := w.tombstones[n]
		e := w.keys[t.key]
		switch {
		case e == nil || e.exists() || cs.of[e] != nil || cs.sent[e] != nil || w.lasts(e): // what is written of it next tells
		case !w.busy(e) && !w.comesAgain(e, done):
			w.forget(t.key)
		default: // the more has come since, the later it is looked at again
			again := tombstone{t.key, max(w.tombstones[len(w.tombstones)-1].until, min(2*before-t.until, before+maxParts))}
			w.tombstones = append(w.tombstones, again)
		}
	}
	clear(w.tombstones[:n])
	w.tombstones = w.tombstones[n:]
	w.forgetMarks(done)
	if w.current == nil && len(w.away)+len(w.again) == 0 { // else an event that sets a timer may come again
		for s := range cs.refused { // of timers that are set no more
			if e := w.keys[s.key]; s.key != "" && (e == nil || !slices.ContainsFunc(e.timers(), func(t timer) bool { return t.name == s.timer })) {
				delete(cs.refused, s)
			}
		}
	}
	if len(cs.alone) > 0 {
		poke(w.wake)
	}
}

// fault is a record of a change that a broker refuses.
type fault struct {
	persistence.RefusedRecord
	output int // of the change; -1: it is the snapshot
}

// refuse takes a change back that was not committed, since brokers will never take it. All that was
// done to its key since is done again, save the first step that is at fault: the later ones may do well
// without it. It returns the first event of that, which is not persisted any more.
func (w *worker[S]) refuse(ch *change[S], faults []fault) (again place, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if err := w.convict(ch, faults); err != nil {
		return nowhere, err
	}
	cs, e := &w.changes, ch.entry
	delete(cs.sent, e)
	if later := cs.of[e]; later != nil {
		ch.steps, ch.kept = append(ch.steps, later.steps...), ch.kept+later.kept
		cs.remove(later)
	}
	ch.ready = false
	cs.add(ch)
	again = ch.again()
	if c := w.at(e); c != nil {
		c.refused = ch // it is taken back after the step
	} else {
		w.revert(ch)
	}
	return again, nil
}

// convict finds the step of a change that is at fault, for when it is done again.
func (w *worker[S]) convict(ch *change[S], faults []fault) error {
	cs := &w.changes
	first, why := len(ch.steps), fault{}
	for _, f := range faults {
		if ch.base == nil {
			return w.blame(ch, f.reason())
		}
		i := ch.culprit(f)
		if i < first {
			first, why = i, f
		}
		if i >= 0 && f.output >= 0 && f.Limit > 0 && ch.steps[i].verdict == nil {
			cs.judge(ch.key, &ch.steps[i], &verdict{why: f.reason(), attempts: 1, doubtful: true, output: ch.outputs[f.output]})
		}
	}
	if first > 0 && first < len(ch.steps) && ch.steps[first].task == nil &&
		slices.ContainsFunc(ch.steps[:first], func(s step) bool { return s.task == nil && s.timer == ch.steps[first].timer }) {
		first = -1 // an earlier call of that timer would be taken for it
	}
	for _, s := range ch.steps[:max(first, 0)] {
		if s.verdict != nil { // which holds: nothing changes before it
			cs.judge(ch.key, &s, s.verdict)
		}
	}
	switch {
	case first < 0: // nobody can tell which it is, until each is committed alone
		cs.alone[ch.key] = len(ch.steps)
	case first < len(ch.steps):
		s := ch.steps[first]
		v := &verdict{why: why.reason(), attempts: 1}
		switch {
		case s.verdict == nil:
		case why.output < 0 && s.task != nil && len(ch.key) > surelyTaken && !ch.base.exists():
			// Not even that there is no state can be written: it is the key, and so all of its events.
			for _, s := range ch.steps {
				if s.task != nil {
					cs.judge(ch.key, &s, s.loose(why.reason()))
				}
			}
			return nil
		default:
			if v = s.verdict.smaller(why.RefusedRecord); v == nil {
				return w.blame(ch, noLetter(why.RefusedRecord).why)
			}
		}
		cs.judge(ch.key, &s, v)
	}
	return nil
}

// unwritable is an error about what brokers will never take.
type unwritable struct{ error }

func (e unwritable) Unwrap() error { return e.error }

func (f fault) reason() error {
	size := ""
	if f.Size > 0 && f.Limit == 0 { // else the reason says it
		size = fmt.Sprintf(" of %d bytes", f.Size)
	}
	if f.output < 0 {
		return unwritable{fmt.Errorf("state%s cannot be written: %w", size, f.Err)}
	}
	return unwritable{fmt.Errorf("output%s for topic %q cannot be written: %w", size, f.Topic, f.Err)}
}

// culprit finds the step that is at fault; -1: it is not known which.
func (ch *change[S]) culprit(f fault) int {
	n := len(ch.steps)
	if n == 1 {
		return 0
	}
	rest := f.Size - ch.steps[n-1].size // what all snapshots have
	for i, s := range ch.steps {
		if f.output >= 0 && s.outputs > f.output || f.output < 0 && f.Limit > 0 && s.size+rest > f.Limit {
			return i
		}
	}
	return -1
}

// revert makes a key what it was before the steps of a change, and has their events folded again.
func (w *worker[S]) revert(ch *change[S]) {
	e, base, steps := ch.entry, ch.base, ch.steps
	e.source, e.state, e.stored = base.source, base.plain, base.stored
	if base.newer > 0 {
		w.newer[e] = base.newer
	} else {
		delete(w.newer, e)
	}
	w.mark(e, base.further)
	w.setTimers(ch.key, e, base.timers)
	ch.outputs, ch.silent, ch.encoded, ch.base, ch.steps, ch.looked = nil, nil, nil, nil, nil, false
	w.release(ch)
	var events []task
	for _, s := range steps {
		if s.task != nil {
			events = append(events, *s.task)
			w.bytes.Add(int64(s.task.bytes))
		}
	}
	if ch.clean {
		w.changes.remove(ch)
		if w.isBlank(e) {
			w.forget(ch.key)
		}
	} else {
		w.hurry(ch)
	}
	w.done.Add(-int64(len(events)))
	w.takeBack(events)
	poke(w.wake)
}
