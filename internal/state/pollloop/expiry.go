package pollloop

import (
	"cmp"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/state/pollloop/deadlines"
)

// This file expires the values of named states. A deadline is stored in its value's record, and passes at the first of these:
//
//   - A record of the same key has reached it. No other producer's clock matters for that, except in the merge of several inputs.
//   - The wall clock has reached it, and all records that were written by then are processed, as for a tick.
//   - A backlog has long passed it; see deadlines.BacklogClock.
//
// For example, ann's order must be paid by 10:30, bob's by 10:35, and the service is down from 10:10 to 12:00:
//
//	next record                  expiries before it
//	eve, stamped 10:50           none, although her clock may be right
//	ann pays, at 10:20           none
//	bob pays, at 10:45           bob's order
//	none                         all that are left up to 12:00
//
// The invariant: each deadline has an entry in the queue that is not later than it. A write that postpones or removes a deadline thus
// changes nothing there. When an entry is due, the value shows whether it has expired, needs a later entry, or needs none.

// expirer runs the expiries of a sequence. Only the loop's goroutine uses it, except for next. Like those of a ticker, its methods
// that run calls return false if the partition cannot continue.
type expirer struct {
	sequence *sequence
	queue    deadlines.Queue
	backlog  *deadlines.BacklogClock

	obsolete     int // about how many entries belong to no deadline
	loadCost     int // the number of keys that the last load has visited
	next         atomic.Int64
	isInputAtEnd func(input int) bool
}

func newExpirer(s *sequence) *expirer {
	inputs := s.Tracker.ownership.Inputs.All
	e := &expirer{sequence: s, backlog: deadlines.NewBacklogClock(len(inputs))}
	e.isInputAtEnd = func(input int) bool { return s.hasProcessed(input, max(inputs[input].End, inputs[input].FetchedEnd())) }
	return e
}

// load fills the queue from the stored deadlines. The partition must have been recovered.
func (e *expirer) load() error {
	t := e.sequence.Tracker
	keys, err := t.appendUnstoredKeys(nil)
	e.queue = deadlines.Queue{}
	e.obsolete = 0
	e.loadCost = len(keys)

	for _, key := range keys {
		if !e.mayExpire(key) {
			continue
		}
		version, err := t.peekNewest(key)
		if err != nil {
			return err
		}
		if version.Deadline != 0 {
			e.queue.Push(deadlines.Entry{At: version.Deadline, Key: key})
		}
	}

	if lease := t.ownership.Lease.Load(); lease != nil && err == nil {
		err = e.loadStored(lease)
	}
	e.next.Store(e.queue.Next())
	return cmp.Or(t.ownership.ReleaseReason(), err)
}

func (e *expirer) loadStored(lease *localcopy.Lease) error {
	var after *localcopy.Timer
	for {
		timers, err := lease.Timers(after, storePageRows)
		if err != nil || len(timers) == 0 {
			return err
		}

		for _, timer := range timers {
			if key := string(timer.Key); e.mayExpire(key) {
				e.queue.Push(deadlines.Entry{At: timer.At, Key: key})
			}
		}
		after = &timers[len(timers)-1]
		e.loadCost += len(timers)
		e.sequence.Tracker.ownership.MarkProgress()
	}
}

// mayExpire reports whether a key is that of a value whose state has OnExpiry. Any other deadline waits for a program that has.
func (e *expirer) mayExpire(key string) bool {
	named, _ := format.ParseNamedKey(key)
	state := e.sequence.processor.States[named.State]
	return state != nil && state.Expire != nil
}

// minObsolete is the number of obsolete entries that are never worth a load.
const minObsolete = 1024

// tidy loads the queue again if it has many obsolete entries. Values that are deleted long before their deadlines would otherwise fill the memory.
func (e *expirer) tidy() error {
	if e.obsolete < max(minObsolete, e.queue.Len()/2, e.loadCost/4) {
		return nil
	}
	return e.load()
}

// noteWrites updates the queue for a call that has taken effect.
func (e *expirer) noteWrites(a *AtomicCall) {
	for i := range a.states {
		state := &a.states[i]
		queued, deadline := state.before.Deadline, a.deadlineOf(state)
		if a.isExpiry() && a.tick.expired == string(state.key) {
			queued = 0
		}

		needsEntry := deadline != 0 && (queued == 0 || deadline < queued)
		if needsEntry {
			e.queue.Push(deadlines.Entry{At: deadline, Key: string(state.key)})
			e.next.Store(min(e.next.Load(), deadline))
		}
		if queued != 0 && deadline < queued {
			e.obsolete++
		}
	}
}

// runBefore runs the expiries that precede a record. timestamp is valid, and isInOrder says that no other input holds earlier records.
func (e *expirer) runBefore(record *kgo.Record, input int, timestamp int64, isInOrder bool, polledRecords int) bool {
	if isInOrder {
		reached := e.backlog.Add(input, timestamp, e.isInputAtEnd)
		if reached > 0 && !e.runUntil(reached, polledRecords) {
			return false
		}
	}

	if timestamp < e.queue.Next() {
		return true
	}
	return e.runEach(func() (deadlines.Entry, bool) { return e.queue.PopOf(record.Key, timestamp) }, polledRecords)
}

// runUntil runs the expiries of all keys up to a time.
func (e *expirer) runUntil(until int64, polledRecords int) bool {
	return e.runEach(func() (deadlines.Entry, bool) { return e.queue.Pop(until) }, polledRecords)
}

func (e *expirer) runEach(pop func() (deadlines.Entry, bool), polledRecords int) bool {
	own := e.sequence.Tracker.ownership
	for entry, isDue := pop(); isDue; entry, isDue = pop() {
		own.MarkProgress() // any number of entries in a row may need no call
		if own.TakeoverCtx.Err() != nil || !e.run(entry, polledRecords) {
			return false
		}
	}
	e.next.Store(e.queue.Next())
	return true
}

// run expires the value of a due entry, unless its deadline has changed.
func (e *expirer) run(entry deadlines.Entry, polledRecords int) bool {
	s := e.sequence
	version, err := s.Tracker.peekNewest(entry.Key)
	switch {
	case err != nil:
		s.failRead(err)
		return false
	case version.Deadline == 0:
		e.obsolete = max(e.obsolete-1, 0)
		return true
	case version.Deadline != entry.At:
		e.queue.Push(deadlines.Entry{At: version.Deadline, Key: entry.Key})
		return true
	}

	named, _ := format.ParseNamedKey(entry.Key)
	state := s.processor.States[named.State]
	run := &tickRun{time: time.UnixMilli(entry.At), expired: entry.Key, fn: func(r *kgo.Record) error { return state.Expire(r, named.ID) }}
	record := s.startTick(run, []byte(named.Owner), polledRecords)
	if record == nil {
		return false
	}

	writes := &s.call.atomic
	err = s.callTick(record)
	if err == nil {
		err = writes.submit(s.releaseSlot)
	}
	if err != nil {
		s.call.reportError(err)
		return false
	}
	e.noteWrites(writes)
	writes.reset(maxKeptMemory)
	return true
}
