package group

import (
	"cmp"
	"slices"
	"sync"
	"time"
)

// Handle identifies one ownership of a partition. Its zero value means no ownership.
type Handle interface {
	comparable
	ID() int32
}

func none[H Handle]() (zero H) { return zero }

// Assignments is what the group has assigned to this member, and what has become of it. What the
// group's callbacks, fences and refusals mean for a partition is decided here, without Kafka,
// clock or goroutine:
//
//	assigned    a handle, for a takeover to begin
//	fenced      another handle when it is its turn (retake.go); none the third time in a row
//	refused     none until the reason has passed
//	taken away  the handle stays until it is over, and no other follows
//
// Before a partition gets its next handle, something is waited for, and the partition may be taken away
// meanwhile. So the next one is made only if the one before is still the latest, and the partition is to
// stay here: see keeps.
type Assignments[H Handle] struct {
	mu struct {
		sync.Mutex
		ended      bool  // there are no new handles
		generation int32 // the last one whose assignment is known
		partitions map[int32]*Assignment[H]
	}
}

type Assignment[H Handle] struct {
	assigned bool  // the group has assigned it, and has not begun to take it away
	Handle   H     // of its latest ownership; nil: that is over, and none is to follow it
	Refused  error // why it is left alone, if it is; the handle is over then
	fences   fenceCount
}

// fenceCount is how often a partition was fenced in a row, under one generation and each
// time within a session.
type fenceCount struct {
	Generation int32
	Times      int
	Last       time.Time
}

// MaxFences is how often a partition may be fenced and taken over again while
// the generation stands still.
const MaxFences = 3

func NewAssignments[H Handle]() *Assignments[H] {
	a := new(Assignments[H])
	a.mu.partitions = make(map[int32]*Assignment[H])
	return a
}

// Assign notes what is new in a generation, and returns the handles, made with open. There are
// none once the member is ending.
func (a *Assignments[H]) Assign(generation int32, ids []int32, open func(id int32) H) (handles []H) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.generation = generation
	if a.mu.ended {
		return nil
	}
	for _, id := range ids {
		entry := a.mu.partitions[id]
		if entry == nil {
			entry = new(Assignment[H])
			a.mu.partitions[id] = entry
		}
		entry.assigned, entry.Refused, entry.Handle = true, nil, open(id)
		handles = append(handles, entry.Handle)
	}
	return handles
}

// Knows reports whether what a generation has left here is known.
func (a *Assignments[H]) Knows(generation int32) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.mu.generation == generation
}

// Revoke returns the handles of partitions that are to be given up.
func (a *Assignments[H]) Revoke(ids []int32) (handles []H) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, id := range ids {
		entry := a.mu.partitions[id]
		if entry == nil {
			continue
		}
		if entry.Refused != nil {
			entry.Handle, entry.Refused = none[H](), nil // which is over already
		}
		entry.assigned = false
		if entry.Handle != none[H]() {
			handles = append(handles, entry.Handle)
		}
	}
	return handles
}

// End has no further handles made, and returns those that are left to be given up.
func (a *Assignments[H]) End() []H {
	a.mu.Lock()
	a.mu.ended = true
	a.mu.Unlock()
	return a.Handles()
}

func (a *Assignments[H]) HasEnded() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.mu.ended
}

// IsCurrent reports whether a handle is the latest of a partition that is to stay here.
func (a *Assignments[H]) IsCurrent(p H) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.currentLocked(p) != nil
}

// currentLocked is called with the lock.
func (a *Assignments[H]) currentLocked(p H) *Assignment[H] {
	if entry := a.mu.partitions[p.ID()]; entry != nil && entry.assigned && entry.Handle == p && !a.mu.ended {
		return entry
	}
	return nil
}

// Replace replaces a handle that is over; nil: the partition is not to stay here.
func (a *Assignments[H]) Replace(p H, open func(id int32) H) H {
	a.mu.Lock()
	defer a.mu.Unlock()
	entry := a.currentLocked(p)
	if entry == nil {
		return none[H]()
	}
	entry.Handle, entry.Refused = open(p.ID()), nil
	return entry.Handle
}

// Refuse leaves a partition alone whose handle is over, and reports false if it is not to stay
// here anyway.
func (a *Assignments[H]) Refuse(p H, reason error) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	entry := a.currentLocked(p)
	if entry != nil {
		entry.Refused = reason
	}
	return entry != nil
}

// Forget drops a handle that is over, and reports whether it was the latest.
func (a *Assignments[H]) Forget(p H) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	entry := a.mu.partitions[p.ID()]
	if entry == nil || entry.Handle != p {
		return false
	}
	entry.Handle = none[H]()
	return true
}

// CountFence counts a fence. One that comes during a takeover, before the ownership has served, counts with
// the one before it.
func (a *Assignments[H]) CountFence(p H, generation int32, served bool, now time.Time, sessionTimeout time.Duration) fenceCount {
	a.mu.Lock()
	defer a.mu.Unlock()
	entry := a.mu.partitions[p.ID()]
	if entry == nil {
		return fenceCount{}
	}
	if entry.fences.Generation != generation || served && now.Sub(entry.fences.Last) > sessionTimeout {
		entry.fences = fenceCount{Generation: generation}
	}
	if served || entry.fences.Times == 0 {
		entry.fences.Times, entry.fences.Last = entry.fences.Times+1, now
	}
	return entry.fences
}

// Find returns a partition's handle, or why it is refused; neither if there is none.
func (a *Assignments[H]) Find(id int32) (H, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch entry := a.mu.partitions[id]; {
	case entry == nil:
		return none[H](), nil
	case entry.Refused != nil:
		return none[H](), entry.Refused
	default:
		return entry.Handle, nil
	}
}

// Handles are those of all partitions that are here and not refused, in order.
func (a *Assignments[H]) Handles() []H {
	var all []H
	a.Each(func(entry *Assignment[H]) {
		if entry.Refused == nil {
			all = append(all, entry.Handle)
		}
	})
	slices.SortFunc(all, func(a, b H) int { return cmp.Compare(a.ID(), b.ID()) })
	return all
}

// Each visits the partitions that are here, with the lock held, and reports whether there are no new
// handles any more.
func (a *Assignments[H]) Each(visit func(*Assignment[H])) (ended bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, entry := range a.mu.partitions {
		if entry.Handle != none[H]() {
			visit(entry)
		}
	}
	return a.mu.ended
}
