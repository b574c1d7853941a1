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
	key              string
	encoded          []byte // the state, if that was needed before
	latest           int64  // of its events; -1: there are only timers or ticks
	stepCount        int
	ready            bool // its turn has come
	collectAfterCall bool // while its key was busy
	readOnly         bool // the state is as it was written before: see Key.Unchanged
	basePersisted    bool // the base is persisted

	entry         *entry[S]
	first         position // of its events, or nowhere
	createdAt     int64    // the last event that was handed out when it began
	version       int      // of encoded
	outputs       []*kgo.Record
	traceContexts []context.Context // of events without outputs

	// What brokers may refuse is kept in such a way that it can be taken back: the key as it
	// was, and what has been done to it since.
	base          *checkpoint[S] // nil: there is no such thing
	steps         []step
	bufferedBytes int // bytes of outputs and steps

	list       *changeList[S]
	next, prev *change[S]
}

// step is one thing that was done to a key.
type step struct {
	task      *task // nil: a timer
	timer     string
	due       int64            // when the timer was
	sourceSum int64            // by the key, before it: see worker.seen
	outputs   int              // of the change, after it
	size      int              // of the key's snapshot, after it
	cause     *deadLetterCause // not nil: it became a dead letter
}

// step is what a call has done to its key.
func (c *call[S]) step() step {
	s := step{timer: c.timer, due: c.clock, sourceSum: c.sourceSum, cause: c.cause}
	if c.task != nil {
		event := *c.task
		s.task = &event
	}
	return s
}

func (s *step) id(key string) stepID {
	if s.task != nil {
		return stepID{offset: s.task.position.offset}
	}
	return stepID{key: key, timer: s.timer}
}

// standaloneCause is the verdict on an event whose key cannot be written.
func (s *step) standaloneCause(err error) *deadLetterCause {
	if s.cause != nil {
		return &deadLetterCause{err: s.cause.err, attempts: s.cause.attempts, standalone: true}
	}
	return &deadLetterCause{err: err, attempts: 1, standalone: true, provisional: true} // it may write nothing
}

// firstReplayed is the first event that is folded again if the change is taken back, or nowhere.
func (ch *change[S]) firstReplayed() position {
	first := ch.first
	for i := range ch.steps {
		if t := ch.steps[i].task; t != nil {
			first.lower(t.position)
		}
	}
	return first
}

// safeSnapshotSize is a size of a snapshot that every topic takes.
const safeSnapshotSize = 4 << 10

// changeList has changes in the order of their first events.
type changeList[S any] struct{ head, tail *change[S] }

// insert is quick for a change whose event is the latest.
func (l *changeList[S]) insert(c *change[S]) {
	after := l.tail
	for after != nil && after.first.offset > c.first.offset {
		after = after.prev
	}
	c.list, c.prev = l, after
	if after == nil {
		c.next, l.head = l.head, c
	} else {
		c.next, after.next = after.next, c
	}
	if c.next == nil {
		l.tail = c
	} else {
		c.next.prev = c
	}
}

func (c *change[S]) unlink() {
	if c.prev == nil {
		c.list.head = c.next
	} else {
		c.prev.next = c.next
	}
	if c.next == nil {
		c.list.tail = c.prev
	} else {
		c.next.prev = c.prev
	}
	c.list, c.prev, c.next = nil, nil, nil
}

// changes are those of a worker's keys.
type changes[S any] struct {
	pending       map[*entry[S]]*change[S]
	inFlight      map[*entry[S]]*change[S] // under way, and can be taken back
	withEvents    changeList[S]
	withoutEvents changeList[S] // without an event
	ready         []*change[S]
	steps         map[stepID]rejectedStep // on what is done again
	isolated      map[string]int          // keys that are committed after each step, for so many
}

// stepID names what brokers have refused: an event or a timer.
type stepID struct {
	offset     int64
	key, timer string
}

// rejectedStep is about one call of a timer, which is the same if it is due at the same time, or after the same events: an
// event that sets it may be folded again, and others may come before it.
type rejectedStep struct {
	*deadLetterCause
	due, sourceSum int64
}

func newChanges[S any]() changes[S] {
	return changes[S]{pending: make(map[*entry[S]]*change[S]), inFlight: make(map[*entry[S]]*change[S]), steps: make(map[stepID]rejectedStep), isolated: make(map[string]int)}
}

// waits reports whether a key's next step must wait until the one before is committed.
func (cs *changes[S]) waits(key string, e *entry[S]) bool {
	return len(cs.isolated) > 0 && cs.isolated[key] > 0 && (cs.pending[e] != nil || cs.inFlight[e] != nil)
}

// countStep counts a step of a key that is committed after each. One that was judged before is no new one.
func (cs *changes[S]) countStep(c *call[S]) {
	if n := cs.isolated[c.key]; n > 1 && c.cause == nil {
		cs.isolated[c.key] = n - 1
	} else if n == 1 && c.cause == nil {
		delete(cs.isolated, c.key)
	}
}

// logNoOpStep notes a step, if the ones before may have to be taken back.
func (w *worker[S]) logNoOpStep(c *call[S]) {
	cs, ch := &w.changes, c.change
	if ch == nil || ch.base == nil {
		ch = cs.inFlight[c.entry]
	}
	if ch != nil {
		s := c.step()
		s.outputs = len(ch.outputs)
		if n := len(ch.steps); n > 0 {
			s.size = ch.steps[n-1].size
		}
		w.logStep(ch, s)
		if c.task != nil && ch.list != nil {
			cs.setFirstEvent(ch, c.task.position)
		}
	}
}

// setFirstEvent notes the first event of a change that has had none: it is not passed before the change is committed.
func (cs *changes[S]) setFirstEvent(ch *change[S], at position) {
	if ch.first == noPosition {
		ch.unlink()
		ch.first, ch.latest = at, at.offset
		cs.add(ch)
	}
}

// takeCause gives the verdict on an event or a timer that is done again, for this one time.
func (cs *changes[S]) takeCause(s stepID, due, seen int64) *deadLetterCause {
	j := cs.steps[s]
	delete(cs.steps, s)
	if due != j.due && seen != j.sourceSum {
		return nil
	}
	return j.deadLetterCause
}

func (cs *changes[S]) setCause(key string, s *step, v *deadLetterCause) {
	cs.steps[s.id(key)] = rejectedStep{v, s.due, s.sourceSum}
}

// add puts a change among those that wait.
func (cs *changes[S]) add(c *change[S]) {
	cs.pending[c.entry] = c
	if c.first == noPosition {
		cs.withoutEvents.insert(c)
	} else {
		cs.withEvents.insert(c)
	}
}

func (cs *changes[S]) remove(c *change[S]) {
	c.unlink()
	c.ready = false
	delete(cs.pending, c.entry)
}

// bufferResult notes what a call has done to its key.
func (w *worker[S]) bufferResult(c *call[S], at position, outputs []*kgo.Record) {
	cs, e, ch := &w.changes, c.entry, c.change
	clean := ch == nil
	if clean {
		ch = &change[S]{key: c.key, entry: e, latest: -1, first: at, createdAt: w.lastDispatched}
		cs.add(ch)
	} else if at != noPosition {
		cs.setFirstEvent(ch, at)
	}
	readOnly := c.readOnly()
	ch.readOnly = readOnly && (clean || ch.readOnly)
	if at != noPosition {
		ch.latest = at.offset
	}
	if !readOnly {
		version := c.version
		if ch.encoded = c.encoded; c.encoded != nil {
			version, ch.version = c.encodedVersion, c.encodedVersion
		}
		if version > w.spec.Codec.Version() {
			w.newerVersions[e] = version
		} else if len(w.newerVersions) > 0 {
			delete(w.newerVersions, e)
		}
	}
	ch.stepCount++
	if len(outputs) > 0 {
		ch.outputs = append(ch.outputs, outputs...)
		w.addBytes(ch, footprint(outputs))
	} else if c.task != nil && c.task.event.Context != nil && len(ch.traceContexts) < mostTraced {
		ch.traceContexts = append(ch.traceContexts, c.task.event.Context)
	}
	_, isolated := cs.isolated[c.key]
	if w.rollbackEnabled && (ch.base != nil || len(outputs) > 0 || cs.inFlight[e] != nil || isolated || w.undoableTick || c.size() > safeSnapshotSize) {
		if ch.base == nil {
			before := c.before
			ch.base, ch.basePersisted = &before, clean
		}
		size := c.size()
		if n := len(ch.steps); c.stateUnchanged() && n > 0 {
			size = ch.steps[n-1].size
		}
		s := c.step()
		s.outputs, s.size = len(ch.outputs), size
		w.logStep(ch, s)
	}
	if isolated || w.spec.Persist.shouldFlush(ch.stepCount, len(outputs)) {
		w.requestFlush(ch)
	}
	cs.countStep(c)
}

// logStep keeps a step with its event, which may be folded again.
func (w *worker[S]) logStep(ch *change[S], s step) {
	ch.steps = append(ch.steps, s)
	bytes := recordOverhead
	if s.task != nil {
		bytes += s.task.bytes
	}
	w.addBytes(ch, bytes)
}

// addBytes counts bytes that a change has until it is committed.
func (w *worker[S]) addBytes(ch *change[S], bytes int) {
	ch.bufferedBytes += bytes
	w.bufferedBytes.Add(int64(bytes))
	if !w.overFlushThreshold {
		w.checkFlushThreshold()
	}
}

// checkFlushThreshold has all that is kept go with the next transaction, whatever the policy, before there is so much that folds have
// to wait.
func (w *worker[S]) checkFlushThreshold() {
	if w.overFlushThreshold = w.bufferedBytes.Load() >= maxBufferedBytes/2/int64(w.spec.Workers); w.overFlushThreshold {
		for _, ch := range w.changes.pending {
			if ch.bufferedBytes > 0 {
				w.requestFlush(ch)
			}
		}
	}
}

// releaseBytes is for a change that is committed or taken back.
func (w *worker[S]) releaseBytes(ch *change[S]) {
	w.bufferedBytes.Add(-int64(ch.bufferedBytes))
	ch.bufferedBytes = 0
}

// requestFlush has a change persisted with the next transaction.
func (w *worker[S]) requestFlush(ch *change[S]) {
	if !ch.ready {
		ch.ready = true
		w.changes.ready = append(w.changes.ready, ch)
		w.backlog.Add(1)
	}
	w.flushRequested.Store(true)
}

// flushUndoable has all persisted that brokers may refuse.
func (w *worker[S]) flushUndoable() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, ch := range w.changes.pending {
		if ch.base != nil {
			w.requestFlush(ch)
		}
	}
}

// pendingWrite is a change on its way.
type pendingWrite[S any] struct {
	worker    *worker[S]
	change    *change[S]
	snapshot  persistence.Snapshot
	secondary sourceOffsets
}

// workerBatch is a worker's part of a transaction.
type workerBatch[S any] struct {
	writes           []pendingWrite[S]
	deadLetters      []deadLetter
	firstUncollected position // the first event that is not persisted with it
	more             bool     // there was too much for one transaction, or a key has two parts
	err              error
}

// selection says which changes are to be persisted besides those whose turn has come, and how many
// at the most.
type selection struct {
	until int64 // all that began when no later event had been handed out; -1: none
	limit int
}

var selectAll = selection{math.MaxInt64, math.MaxInt}

// collect gives what is to be persisted now. A key that is busy gives its part after the step that it
// is at, for the next time.
func (w *worker[S]) collect(want selection) (s workerBatch[S]) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.fatalErr != nil {
		return workerBatch[S]{err: w.fatalErr}
	}
	w.commitInFlight = true
	s.deadLetters, w.standaloneDeadLetters = w.standaloneDeadLetters, nil
	late, newer := w.deferred, false
	w.deferred = nil
	s.writes = append(make([]pendingWrite[S], 0, len(late)+min(len(w.changes.pending), want.limit)), late...)
	w.flushRequested.Store(false)
	cs := &w.changes
	take := func(ch *change[S]) (stays bool) {
		switch {
		case slices.ContainsFunc(late, func(p pendingWrite[S]) bool { return p.change.entry == ch.entry }):
			newer = newer || ch.ready || want.until == math.MaxInt64
			return true
		case w.busy(ch.entry):
			ch.collectAfterCall = true
			w.releaseBytes(ch) // others do not wait until its call returns
			return true
		}
		p, err := w.takeWrite(ch)
		if s.err = err; err == nil {
			s.writes = append(s.writes, p)
		}
		return false
	}
	full := func() bool {
		s.more = s.more || len(s.writes) >= want.limit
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
	for _, l := range []*changeList[S]{&cs.withEvents, &cs.withoutEvents} {
		for ch := l.head; ch != nil && ch.createdAt <= want.until && !full(); {
			next := ch.next
			take(ch)
			ch = next
		}
	}
	w.backlog.Store(int64(len(cs.ready)))
	if len(cs.ready) > 0 {
		w.flushRequested.Store(true)
	} else {
		cs.ready = nil
	}
	for _, p := range s.writes {
		if p.snapshot.Value == nil {
			until := p.snapshot.SourceOffset
			if w.sequencer.multiInput() {
				until = w.lastDispatched
			}
			if n := len(w.tombstones); n > 0 {
				until = max(until, w.tombstones[n-1].until)
			}
			w.tombstones = append(w.tombstones, tombstone{p.change.key, until})
		}
	}
	s.more = s.more || newer
	s.firstUncollected = w.firstUncollectedLocked()
	return s
}

// takeWrite makes a change a part of a transaction. What is done to its key from now on is another change.
func (w *worker[S]) takeWrite(ch *change[S]) (p pendingWrite[S], err error) {
	snapshot, err := w.snapshot(ch)
	if err != nil {
		return p, w.changeError(ch, err)
	}
	w.changes.remove(ch)
	if ch.base != nil {
		w.changes.inFlight[ch.entry] = ch
	}
	return pendingWrite[S]{w, ch, snapshot, w.secondary[ch.entry]}, nil
}

// takeDeferredWrite gives a key's part that was asked for during the step that is over: the key may be busy again
// before anybody can ask.
func (w *worker[S]) takeDeferredWrite(ch *change[S]) error {
	if ch == nil || !ch.collectAfterCall || ch.list == nil {
		return nil
	}
	p, err := w.takeWrite(ch)
	if err == nil {
		w.deferred = append(w.deferred, p)
		w.flushRequested.Store(true)
	}
	return err
}

// callFor is the call of the user's code for a key; nil: it is at rest.
func (w *worker[S]) callFor(e *entry[S]) *call[S] {
	if w.current != nil && w.current.entry == e {
		return w.current
	}
	return w.detachedCalls[e]
}

func (w *worker[S]) busy(e *entry[S]) bool { return w.callFor(e) != nil }

// hasChanges reports whether something is not persisted.
func (w *worker[S]) hasChanges() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.changes.pending)+len(w.deferred) > 0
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
	case e.encoded != nil: // only its timers or its source have changed, so the codec is not needed
		ch.encoded, ch.version = bytes.Clone(e.encoded.data), e.encoded.version
	default:
		err := guard(func() (err error) {
			ch.encoded, ch.version, err = encode(w.spec.Codec, *e.state, w.newerVersions[e])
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
	if ch.version != w.spec.Codec.Version() || e.scheduled != nil {
		s.Headers = []kgo.RecordHeader{{Key: codecHeader, Value: tagOf(w.spec.Codec, ch.version)}}
	}
	if e.scheduled != nil {
		s.Headers = append(s.Headers, kgo.RecordHeader{Key: timersHeader, Value: []byte(formatTimers(e.scheduled.timers))})
	}
	return s, nil
}

// changeError names the last event of a change that ends the flow.
func (w *worker[S]) changeError(ch *change[S], cause error) error {
	e := &FoldError{Topic: w.topic, Partition: w.partition, Offset: -1, Key: []byte(ch.key), Attempts: 1, Err: cause}
	if ch.first != noPosition {
		source := w.sequencer.at(ch.latest)
		e.Topic, e.Offset = w.sequencer.inputs[source.input].Topic, source.offset
	}
	if ch.stepCount > 1 {
		first := ""
		if !w.sequencer.multiInput() && ch.first != noPosition {
			first = fmt.Sprintf(", starting at offset %d", ch.first.offset)
		}
		e.Err = fmt.Errorf("caused by one of the %d changes since the last snapshot%s: %w", ch.stepCount, first, cause)
	}
	return e
}

// onCommitted forgets what is persisted, with all events before a place, and the inputs up to offsets.
func (w *worker[S]) onCommitted(writes []pendingWrite[S], before int64, done []int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	cs := &w.changes
	for _, p := range writes {
		if cs.inFlight[p.change.entry] == p.change {
			delete(cs.inFlight, p.change.entry)
		}
		w.releaseBytes(p.change) // no step is recorded in it any more
	}
	w.checkFlushThreshold()
	n := 0
	for ; n < len(w.tombstones) && w.tombstones[n].until < before; n++ {
		t := w.tombstones[n]
		e := w.keys[t.key]
		switch {
		case e == nil || e.exists() || cs.pending[e] != nil || cs.inFlight[e] != nil || w.pinnedByFormerInput(e): // what is written of it next tells
		case !w.busy(e) && !w.mayBeReplayed(e, done):
			w.delete(t.key)
		default: // the more has come since, the later it is looked at again
			again := tombstone{t.key, max(w.tombstones[len(w.tombstones)-1].until, min(2*before-t.until, before+maxKeysPerCommit))}
			w.tombstones = append(w.tombstones, again)
		}
	}
	clear(w.tombstones[:n])
	w.tombstones = w.tombstones[n:]
	w.pruneSecondary(done)
	if w.current == nil && len(w.detachedCalls)+len(w.replayQueue) == 0 { // else an event that sets a timer may come again
		for s := range cs.steps { // of timers that are set no more
			if e := w.keys[s.key]; s.key != "" && (e == nil || !slices.ContainsFunc(e.timers(), func(t timer) bool { return t.name == s.timer })) {
				delete(cs.steps, s)
			}
		}
	}
	if len(cs.isolated) > 0 {
		poke(w.wake)
	}
}

// rejectedRecord is a record of a change that a broker refuses.
type rejectedRecord struct {
	persistence.RefusedRecord
	output int // of the change; -1: it is the snapshot
}

// onRejected takes a change back that was not committed, since brokers will never take it. All that was
// done to its key since is done again, save the first step that is at fault: the later ones may do well
// without it. It returns the first event of that, which is not persisted any more.
func (w *worker[S]) onRejected(ch *change[S], rejected []rejectedRecord) (firstReplayed position, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if err := w.markFailedStep(ch, rejected); err != nil {
		return noPosition, err
	}
	cs, e := &w.changes, ch.entry
	delete(cs.inFlight, e)
	if later := cs.pending[e]; later != nil {
		ch.steps, ch.bufferedBytes = append(ch.steps, later.steps...), ch.bufferedBytes+later.bufferedBytes
		cs.remove(later)
	}
	ch.ready = false
	cs.add(ch)
	firstReplayed = ch.firstReplayed()
	if c := w.callFor(e); c != nil {
		c.rejected = ch // it is taken back after the step
	} else {
		w.revert(ch)
	}
	return firstReplayed, nil
}

// markFailedStep finds the step of a change that is at fault, for when it is done again.
func (w *worker[S]) markFailedStep(ch *change[S], rejected []rejectedRecord) error {
	cs := &w.changes
	first, rejection := len(ch.steps), rejectedRecord{}
	for _, f := range rejected {
		if ch.base == nil {
			return w.changeError(ch, f.reason())
		}
		i := ch.findFailedStep(f)
		if i < first {
			first, rejection = i, f
		}
		if i >= 0 && f.output >= 0 && f.Limit > 0 && ch.steps[i].cause == nil {
			cs.setCause(ch.key, &ch.steps[i], &deadLetterCause{err: f.reason(), attempts: 1, provisional: true, output: ch.outputs[f.output]})
		}
	}
	if first > 0 && first < len(ch.steps) && ch.steps[first].task == nil &&
		slices.ContainsFunc(ch.steps[:first], func(s step) bool { return s.task == nil && s.timer == ch.steps[first].timer }) {
		first = -1 // an earlier call of that timer would be taken for it
	}
	for _, s := range ch.steps[:max(first, 0)] {
		if s.cause != nil { // which holds: nothing changes before it
			cs.setCause(ch.key, &s, s.cause)
		}
	}
	switch {
	case first < 0: // nobody can tell which it is, until each is committed alone
		cs.isolated[ch.key] = len(ch.steps)
	case first < len(ch.steps):
		s := ch.steps[first]
		v := &deadLetterCause{err: rejection.reason(), attempts: 1}
		switch {
		case s.cause == nil:
		case rejection.output < 0 && s.task != nil && len(ch.key) > safeSnapshotSize && !ch.base.exists():
			// Not even that there is no state can be written: it is the key, and so all of its events.
			for _, s := range ch.steps {
				if s.task != nil {
					cs.setCause(ch.key, &s, s.standaloneCause(rejection.reason()))
				}
			}
			return nil
		default:
			if v = s.cause.smaller(rejection.RefusedRecord); v == nil {
				return w.changeError(ch, deadLetterRejected(rejection.RefusedRecord).err)
			}
		}
		cs.setCause(ch.key, &s, v)
	}
	return nil
}

// unwritableError is an error about what brokers will never take.
type unwritableError struct{ error }

func (e unwritableError) Unwrap() error { return e.error }

func (f rejectedRecord) reason() error {
	size := ""
	if f.Size > 0 && f.Limit == 0 { // else the reason says it
		size = fmt.Sprintf(" of %d bytes", f.Size)
	}
	if f.output < 0 {
		return unwritableError{fmt.Errorf("state%s cannot be written: %w", size, f.Err)}
	}
	return unwritableError{fmt.Errorf("output%s for topic %q cannot be written: %w", size, f.Topic, f.Err)}
}

// findFailedStep finds the step that is at fault; -1: it is not known which.
func (ch *change[S]) findFailedStep(f rejectedRecord) int {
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
	e.source, e.state, e.encoded = base.source, base.state, base.encoded
	if base.newerVersion > 0 {
		w.newerVersions[e] = base.newerVersion
	} else {
		delete(w.newerVersions, e)
	}
	w.setSecondary(e, base.secondary)
	w.setTimers(ch.key, e, base.timers)
	ch.outputs, ch.traceContexts, ch.encoded, ch.base, ch.steps, ch.readOnly = nil, nil, nil, nil, nil, false
	w.releaseBytes(ch)
	var events []task
	for _, s := range steps {
		if s.task != nil {
			events = append(events, *s.task)
			w.bytes.Add(int64(s.task.bytes))
		}
	}
	if ch.basePersisted {
		w.changes.remove(ch)
		if w.isBlank(e) {
			w.delete(ch.key)
		}
	} else {
		w.requestFlush(ch)
	}
	w.done.Add(-int64(len(events)))
	w.requeue(events)
	poke(w.wake)
}
