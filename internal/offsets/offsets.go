package offsets

import (
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/streamtime"
)

// Position is an input offset to commit: the next to read, and the leader epoch
// of the record before it.
type Position struct {
	Offset int64
	Epoch  int32
}

const NoPosition int64 = -1

// After is the position behind an input record.
func After(r *kgo.Record) Position { return Position{r.Offset + 1, r.LeaderEpoch} }

// Tracker is the committable offset of one ownership: before the next event, as far as
// the input has been read, that the handler has not advanced past. It never goes back.
type Tracker struct {
	StreamTime streamtime.Index

	mu struct {
		sync.Mutex
		committable Position
		gaps        gaps
		committed   Position
	}
}

// Start sets where the ownership resumed from; nothing is owed yet.
func (o *Tracker) Start(at Position) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.mu.committable, o.mu.committed = at, at
}

func (o *Tracker) Advance(to Position) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.raise(to)
}

// raise is called with the lock.
func (o *Tracker) raise(to Position) {
	if to.Offset < o.mu.committable.Offset {
		return
	}
	next, passed := o.mu.gaps.skip(to)
	o.mu.gaps = o.mu.gaps.forget(passed)
	if next.Offset > o.mu.committable.Offset {
		o.mu.committable = next
	}
}

// AddGaps notes gaps that were read, in order.
func (o *Tracker) AddGaps(read gaps) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, next := range read {
		o.mu.gaps = o.mu.gaps.add(next)
	}
	o.raise(o.mu.committable)
}

// CommittableAfter is what committable would be after an advance.
func (o *Tracker) CommittableAfter(to Position) Position {
	o.mu.Lock()
	defer o.mu.Unlock()
	if to.Offset < o.mu.committable.Offset {
		to = o.mu.committable
	}
	next, _ := o.mu.gaps.skip(to)
	return next
}

func (o *Tracker) Committable() Position {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.mu.committable
}

// MarkCommitted notes that the group's committed offset is at least p.
func (o *Tracker) MarkCommitted(p Position) {
	o.StreamTime.Trim(p.Offset)
	o.mu.Lock()
	defer o.mu.Unlock()
	o.raise(p)
	if p.Offset > o.mu.committed.Offset {
		o.mu.committed = p
	}
}

// Dirty reports whether more was advanced to than was committed.
func (o *Tracker) Dirty() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.mu.committable.Offset > o.mu.committed.Offset
}

// MarkDirty makes the offset one that is to be committed, even if it was.
func (o *Tracker) MarkDirty() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.mu.committed.Offset = NoPosition
}
