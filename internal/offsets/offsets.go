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
func (t *Tracker) Start(pos Position) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.mu.committable, t.mu.committed = pos, pos
}

func (t *Tracker) Advance(to Position) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.advanceLocked(to)
}

// advanceLocked is called with the lock.
func (t *Tracker) advanceLocked(to Position) {
	if to.Offset < t.mu.committable.Offset {
		return
	}
	next, passed := t.mu.gaps.skip(to)
	t.mu.gaps = t.mu.gaps.dropFirst(passed)
	if next.Offset > t.mu.committable.Offset {
		t.mu.committable = next
	}
}

// AddGaps notes gaps that were read, in order.
func (t *Tracker) AddGaps(read gaps) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, next := range read {
		t.mu.gaps = t.mu.gaps.add(next)
	}
	t.advanceLocked(t.mu.committable)
}

// CommittableAfter is what committable would be after an advance.
func (t *Tracker) CommittableAfter(to Position) Position {
	t.mu.Lock()
	defer t.mu.Unlock()
	if to.Offset < t.mu.committable.Offset {
		to = t.mu.committable
	}
	next, _ := t.mu.gaps.skip(to)
	return next
}

func (t *Tracker) Committable() Position {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.mu.committable
}

// MarkCommitted notes that the group's committed offset is at least p.
func (t *Tracker) MarkCommitted(p Position) {
	t.StreamTime.Trim(p.Offset)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.advanceLocked(p)
	if p.Offset > t.mu.committed.Offset {
		t.mu.committed = p
	}
}

// Dirty reports whether more was advanced to than was committed.
func (t *Tracker) Dirty() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.mu.committable.Offset > t.mu.committed.Offset
}

// MarkDirty makes the offset one that is to be committed, even if it was.
func (t *Tracker) MarkDirty() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.mu.committed.Offset = NoPosition
}
