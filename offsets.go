package persistence

import (
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/streamtime"
)

// position is an input offset to commit: the next to read, and the leader epoch
// of the record before it.
type position struct {
	offset int64
	epoch  int32
}

const noPosition int64 = -1

// after is the position behind an input record.
func after(r *kgo.Record) position { return position{r.Offset + 1, r.LeaderEpoch} }

// tracker is the committable offset of one ownership: before the next event, as far as
// the input has been read, that the handler has not advanced past. It never goes back.
type tracker struct {
	streamTime streamtime.Index

	mu struct {
		sync.Mutex
		committable position
		gaps        gaps
		committed   position
	}
}

// start sets where the ownership resumed from; nothing is owed yet.
func (o *tracker) start(at position) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.mu.committable, o.mu.committed = at, at
}

func (o *tracker) advance(to position) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.raise(to)
}

// raise is called with the lock.
func (o *tracker) raise(to position) {
	if to.offset < o.mu.committable.offset {
		return
	}
	next, passed := o.mu.gaps.skip(to)
	o.mu.gaps = o.mu.gaps.forget(passed)
	if next.offset > o.mu.committable.offset {
		o.mu.committable = next
	}
}

// pass notes gaps that were read, in order.
func (o *tracker) pass(read gaps) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, next := range read {
		o.mu.gaps = o.mu.gaps.add(next)
	}
	o.raise(o.mu.committable)
}

// with is what committable would be after an advance.
func (o *tracker) with(to position) position {
	o.mu.Lock()
	defer o.mu.Unlock()
	if to.offset < o.mu.committable.offset {
		to = o.mu.committable
	}
	next, _ := o.mu.gaps.skip(to)
	return next
}

func (o *tracker) committable() position {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.mu.committable
}

// settled notes that the group's committed offset is at least p.
func (o *tracker) settled(p position) {
	o.streamTime.Trim(p.offset)
	o.mu.Lock()
	defer o.mu.Unlock()
	o.raise(p)
	if p.offset > o.mu.committed.offset {
		o.mu.committed = p
	}
}

// dirty reports whether more was advanced to than was committed.
func (o *tracker) dirty() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.mu.committable.offset > o.mu.committed.offset
}

// forget makes the offset one that is to be committed, even if it was.
func (o *tracker) forget() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.mu.committed.offset = noPosition
}

// trackers is the committable offsets of all inputs of an ownership, the first one's first.
type trackers []*tracker

// with is what is committable once a batch is committed.
func (p trackers) with(batch []*write) []position {
	all := make([]position, len(p))
	for i, o := range p {
		at := o.committable()
		for _, w := range batch {
			if w.through != nil && w.through[i].offset > at.offset {
				at = w.through[i]
			}
		}
		all[i] = o.with(at)
	}
	return all
}

func (p trackers) settled(at []position) {
	for i, o := range p {
		o.settled(at[i])
	}
}

func (p trackers) dirty() bool { return slices.ContainsFunc(p, (*tracker).dirty) }

func (p trackers) forget() {
	for _, o := range p {
		o.forget()
	}
}
