// Package offsets tracks the offset that may be committed for an input partition.
//
// The committable offset never decreases and never passes an event that the handler has not advanced
// past. It does skip ranges without events, such as transaction markers, so that a consumer that has
// processed everything shows no lag.
package offsets

import (
	"container/heap"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// Position is an input offset to commit: the next to read, and the leader epoch
// of the record before it.
type Position struct {
	Offset int64
	Epoch  int32
}

// NoPosition is the Offset of a Position that is not set.
const NoPosition int64 = -1

// After returns the position that follows an input record.
func After(r *kgo.Record) Position { return Position{r.Offset + 1, r.LeaderEpoch} }

// Tracker keeps the committable and the committed offset of one input partition during one
// ownership. It is safe for concurrent use.
type Tracker struct {
	StreamTime StreamTimes
	Advanced   chan<- struct{} // signaled when the committable offset has moved; may be nil

	mu struct {
		sync.Mutex
		committable Position
		gaps        gaps
		finished    finishedRanges
		committed   Position

		highestCommitted int64 // see HighestCommitted
	}
}

// Start sets the position at which the ownership resumes, and treats it as committed.
func (t *Tracker) Start(pos Position) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.mu.committable = pos
	t.mu.committed = pos
	t.mu.highestCommitted = pos.Offset
}

// Advance marks all events before to as processed. It ignores a position below the committable one.
func (t *Tracker) Advance(to Position) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.advanceLocked(to)
}

// Finish marks the events in [from, to) as processed, whether or not the earlier ones are. If earlier events
// are unprocessed, the range is kept until the committable offset reaches it.
func (t *Tracker) Finish(from int64, to Position) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if from <= t.mu.committable.Offset {
		t.advanceLocked(to)
		return
	}

	t.mu.finished = append(t.mu.finished, gap{from, to}) // heap.Push would allocate
	heap.Fix(&t.mu.finished, len(t.mu.finished)-1)
}

// advanceLocked raises the committable offset to the given position, and on through the gaps and
// finished ranges that follow without an unprocessed event between them.
func (t *Tracker) advanceLocked(to Position) {
	before := t.mu.committable.Offset
	for {
		// An equal position counts too, because a gap that starts there may have been added.
		if to.Offset >= t.mu.committable.Offset {
			next, passed := t.mu.gaps.skip(to)
			t.mu.gaps = t.mu.gaps.dropFirst(passed)
			if next.Offset > t.mu.committable.Offset {
				t.mu.committable = next
			}
		}

		reachedFinished := len(t.mu.finished) > 0 && t.mu.finished[0].from <= t.mu.committable.Offset
		if !reachedFinished {
			break
		}
		to = t.mu.finished[0].to
		heap.Pop(&t.mu.finished)
	}

	if t.mu.committable.Offset > before {
		wait.Notify(t.Advanced)
	}
}

// AddGaps records gaps found by FilterControlRecords. They must be added in offset order.
func (t *Tracker) AddGaps(read gaps) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, next := range read {
		t.mu.gaps = t.mu.gaps.add(next)
	}
	t.advanceLocked(t.mu.committable) // it may be at the start of a new gap
}

// CommittableAfter returns the position that would be committable after Advance(to), and after Finish for each of ranges. It
// changes nothing but the order of ranges.
func (t *Tracker) CommittableAfter(to Position, ranges ...Range) Position {
	t.mu.Lock()
	defer t.mu.Unlock()

	if to.Offset < t.mu.committable.Offset {
		to = t.mu.committable
	}
	next, _ := t.mu.gaps.skip(Ranges(ranges).Extend(to))

	// Events that have finished out of order may connect the ranges.
	reachesFinished := len(t.mu.finished) > 0 && t.mu.finished[0].from <= next.Offset
	if !reachesFinished {
		return next
	}
	all := slices.Clone(ranges)
	for _, r := range t.mu.finished {
		all = append(all, Range{r.from, r.to})
	}
	next, _ = t.mu.gaps.skip(Ranges(all).Extend(next))
	return next
}

func (t *Tracker) Committable() Position {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.mu.committable
}

// Committed returns the group's committed offset, as far as this ownership knows it.
func (t *Tracker) Committed() Position {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.mu.committed
}

// HighestCommitted returns the highest offset that Committed has had. It measures progress, because MarkDirty does not lower it.
// The group's committed offset may be lower.
func (t *Tracker) HighestCommitted() int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.mu.highestCommitted
}

// MarkCommitted records that the group's committed offset is at least p, and advances to p.
func (t *Tracker) MarkCommitted(p Position) {
	t.StreamTime.Trim(p.Offset)

	t.mu.Lock()
	defer t.mu.Unlock()
	t.advanceLocked(p)
	t.mu.highestCommitted = max(t.mu.highestCommitted, p.Offset)
	if p.Offset > t.mu.committed.Offset {
		t.mu.committed = p
	}
}

// Dirty reports whether the committable offset is ahead of the committed one.
func (t *Tracker) Dirty() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.mu.committable.Offset > t.mu.committed.Offset
}

// MarkDirty forgets the committed offset, so that the committable one is committed again.
func (t *Tracker) MarkDirty() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.mu.committed.Offset = NoPosition
}
