package scheduler_test

import (
	"encoding/binary"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/format"
)

// simFeed follows the dispatcher of a flow with a ledger, to which the whole input is one pack. It is nil without a ledger.
type simFeed struct {
	*world
	ledger *ledger.Ledger
	pack   *ledger.Record
}

func newSimFeed(w *world) *simFeed {
	if !w.hasLedger {
		return nil
	}
	l := ledger.New(w.brokers.ledger, []string{"in"}, []int64{-1})
	pack, err := l.Read(0, ledger.CommitPoint{}, len(w.input))
	mustSucceed(err)
	return &simFeed{w, l, pack}
}

// positionOf returns the position of the record at an offset. With a ledger, positions start at 1.
func (w *world) positionOf(offset int) int64 {
	if w.hasLedger {
		return int64(offset) + 1
	}
	return int64(offset)
}

// offer returns the tasks that no earlier owner has settled.
func (f *simFeed) offer(tasks []call.Task) (open []call.Task) {
	if f == nil {
		return tasks
	}
	for _, t := range tasks {
		if index := int(t.Source.Offset); !f.pack.IsSettled(index) {
			f.ledger.Offer([]ledger.Event{f.ledger.Event(f.pack, index, t.Key, t.Position.Offset)})
			open = append(open, t)
		}
	}
	return open
}

// commit stores the ledger of an accepted transaction. Exactly those events must then be settled whose effects have committed,
// or that wait in a committed entry.
func (f *simFeed) commit(t *scheduler.Transaction, batch persistence.Batch) {
	if f == nil {
		return
	}
	f.ledger.Settle(t.Covered)
	if !t.Empty() {
		f.store(f.ledger.Encode(), batch)
	}
	f.ledger.Committed()
	if f.toggles {
		f.brokers.checkToggles()
	}

	for _, e := range f.input {
		isCommitted := f.brokers.done[e.offset] || f.brokers.stored[e.offset]
		isSettled := f.pack.IsSettled(e.offset)
		if isSettled && !f.inOrder { // with InOrder, an event is settled once it waits
			f.brokers.checkSkip(e)
		}

		needsNoCommit := !e.does.hasEffect() && isSettled
		if isSettled != isCommitted && !needsNoCommit {
			violated("event %d of %s: settled %t, committed %t", e.offset, e.key, isSettled, isCommitted)
		}
	}
}

func (f *simFeed) store(encodedLedger []byte, batch persistence.Batch) {
	if encodedLedger != nil {
		var err error
		f.brokers.ledger, err = ledger.Parse(encodedLedger)
		mustSucceed(err)
	}
	for _, s := range batch.Snapshots {
		if format.KindOf(s.Headers) == format.KindEntry && s.Value != nil { // the key of a waiting event ends with its offset
			f.brokers.stored[binary.BigEndian.Uint64(s.Key[len(s.Key)-8:])] = true
		}
	}
}

// checkOpen fails if a settled event arrives at its key again. After a crash, that call would be missing.
func (f *simFeed) checkOpen(s *scheduler.ScheduledCall) {
	if f != nil && s.Task != nil && f.pack.IsSettled(int(s.Task.Source.Offset)) {
		violated("event %d of %s is settled, but begins a call", s.Task.Source.Offset, s.Key)
	}
}
