package timer

import (
	"container/heap"
	"slices"
)

// This file tells the timers that a takeover has recovered from the new ones, which calls have set since. The scheduler can then hold
// the former back, and still find the latter. A key's timers fire in order, so only the first timer decides where the key is indexed.
// In doubt, as after a rollback, a timer counts as recovered: it may then fire late, but never early.

// newTimers exists from Index.SeparateNew until Index.MergeNew.
type newTimers struct {
	heap timerHeap // the keys whose first timer is new; they are not in Index.heap
	// latestEvicted is the latest due time of the recovered timers whose keys have left the cache. A later timer in a snapshot of this
	// ownership must be new.
	latestEvicted int64
}

// noTimers is keyTimers.recovered for a key that has only new timers.
var noTimers []Timer

// SeparateNew treats all present timers as recovered. Until MergeNew, only PeekNew and CountDue see a key whose first timer is new.
func (x *Index) SeparateNew() { x.separated = new(newTimers) }

// MergeNew ends SeparateNew, which must not be called again.
func (x *Index) MergeNew() {
	for _, kt := range x.separated.heap {
		heap.Push(&x.heap, kt)
	}
	x.separated = nil
}

// PeekNew returns the earliest new timer that is the first of its key. due is Never if there is none.
func (x *Index) PeekNew() (key string, due int64) {
	if x.separated == nil || len(x.separated.heap) == 0 {
		return "", Never
	}
	first := x.separated.heap[0]
	return first.key, first.due
}

// RecoveredDue returns when a key's first timer is due, or Never unless that timer is a recovered one.
func (s Set) RecoveredDue() int64 {
	if s.scheduled == nil || s.scheduled.isFirstNew() {
		return Never
	}
	return s.scheduled.due
}

// RecoveredFrom returns the earliest due time, from the given one on, of a key's recovered timers, or Never. It also counts those that
// have since been removed.
func (s Set) RecoveredFrom(from int64) int64 {
	for _, t := range s.scheduled.recoveredTimers() {
		if t.At >= from {
			return t.At
		}
	}
	return Never
}

// UpdateByCall is Update for the result of a call, whose additions are new timers. overflows says that the key has, or just had, an
// Overflow.
func (x *Index) UpdateByCall(key string, s *Set, timers []Timer, overflows bool) {
	if x.separated == nil {
		x.update(key, s, timers, nil)
		return
	}

	recovered := s.scheduled.recoveredTimers()
	switch {
	case len(recovered) == 0:
		x.update(key, s, timers, &noTimers)
	case overflows: // a timer that appears in the list may be a recovered one from the overflow
		x.update(key, s, timers, nil)
	default:
		x.update(key, s, timers, new(recovered))
	}
}

// UpdateByReload is Update for a key that returns to the cache, with a snapshot that this ownership has written.
func (x *Index) UpdateByReload(key string, s *Set, timers []Timer, overflows bool) {
	if x.separated == nil || overflows {
		x.update(key, s, timers, nil)
		return
	}

	recovered := timers
	for len(recovered) > 0 && recovered[len(recovered)-1].At > x.separated.latestEvicted {
		recovered = recovered[:len(recovered)-1]
	}
	x.update(key, s, timers, new(recovered))
}

// Evict takes a key that leaves the cache out of the index.
func (x *Index) Evict(s *Set) {
	x.Remove(s)
	if x.separated == nil {
		return
	}

	recovered := s.scheduled.recoveredTimers()
	for _, t := range s.All() {
		if t.At > x.separated.latestEvicted && slices.Contains(recovered, t) {
			x.separated.latestEvicted = t.At
		}
	}
}

// heapOf returns the heap in which a key belongs.
func (x *Index) heapOf(kt *keyTimers) *timerHeap {
	if x.separated != nil && kt.isFirstNew() {
		return &x.separated.heap
	}
	return &x.heap
}

// recoveredTimers returns the key's recovered timers, some of which may be gone. The receiver may be nil.
func (kt *keyTimers) recoveredTimers() []Timer {
	switch {
	case kt == nil:
		return nil
	case kt.recovered == nil:
		return kt.timers
	}
	return *kt.recovered
}

func (kt *keyTimers) isFirstNew() bool {
	return !slices.Contains(kt.recoveredTimers(), kt.timers[0])
}
