package scheduler

import (
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

// This file reuses the memory of committed transactions. With a large state, most keys have one call per write, so the changes
// and the lists of writes would be most of the garbage.
//
// Invariant: a change belongs to the scheduler until Scheduler.Committed, then to its transaction, and to nobody after
// Transaction.Release. User code never sees this memory. The produced records and their bytes are not reused, so hooks may keep
// them.

// A list belongs to one transaction until Transaction.Release.
var (
	writeLists    budget.SlicePool[pendingWrite]
	snapshotLists budget.SlicePool[persistence.Snapshot]
)

// Release overwrites the transaction's changes and the snapshot list of its last batch, and makes that memory available to
// later transactions. Call it only after Scheduler.Committed, because the producer may still read a batch whose outcome is unknown.
func (t *Transaction) Release() {
	for i := range t.writes {
		t.writes[i].change.release()
	}

	// A rollback shortens the writes, and the driver may append a ledger to the snapshots, so the lengths cannot be relied on.
	clear(t.writes[:cap(t.writes)])
	writeLists.Put(t.writes)
	t.writes = nil

	clear(t.snapshots[:cap(t.snapshots)])
	snapshotLists.Put(t.snapshots)
	t.snapshots = nil

	clear(t.tail.snapshots)
	snapshotLists.Put(t.tail.snapshots)
	t.tail = tail{}
}

// A commit passes over its changes several times, which is faster if they are adjacent in memory. A change that a rollback has
// discarded is never released.
var slabs budget.SlabPool[change]

// changeAllocator hands out the changes of one scheduler.
type changeAllocator struct {
	usesSlabs bool
	current   *budget.Slab[change] // nil unless it has unused changes
	used      int
}

// newChangeAllocator uses slabs only if every change commits soon. Otherwise each delayed change could keep a whole slab alive.
func newChangeAllocator(persist call.Persist) changeAllocator {
	commitsEveryCall := persist.ShouldFlush(0)
	commitsEverySecond := persist.Interval() > 0 && persist.Interval() <= time.Second
	return changeAllocator{usesSlabs: commitsEveryCall || commitsEverySecond}
}

// allocate returns an empty change.
func (a *changeAllocator) allocate() *change {
	if !a.usesSlabs {
		return new(change)
	}
	if a.current == nil {
		a.current = slabs.Get()
		a.used = 0
	}

	ch := &a.current.Items[a.used]
	ch.slab = a.current
	ch.due = false // release has set these two flags, and cleared everything else
	ch.awaitsPrefix = false

	a.used++
	if a.used == budget.SlabItems {
		a.current = nil
	}
	return ch
}

// release overwrites a committed change. It needs no lock.
func (ch *change) release() {
	pack.ReleaseSingles(ch.outputs)
	s := ch.slab

	// The flags make a list that has wrongly kept the change use it, and panic, instead of skipping it until it belongs to another key.
	*ch = change{due: true, awaitsPrefix: true}

	if s != nil {
		slabs.ReleaseItem(s)
	}
}
