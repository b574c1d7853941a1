package timer

import (
	"container/heap"
	"iter"
)

// Index orders a partition's keys by their earliest timer. With a local store, the heap has only the cached keys, and
// so do all methods but Earliest. The zero value is an empty index.
type Index struct {
	heap      timerHeap
	Window    *Window    // the timers of the other keys; nil without a local store
	separated *newTimers // nil unless SeparateNew is in effect
	wasUsed   bool
}

// WasUsed reports whether Update has ever set a timer.
func (x *Index) WasUsed() bool { return x.wasUsed }

// Earliest returns a time before which no timer is due, or Never if there is no timer.
func (x *Index) Earliest() int64 {
	at := int64(Never)
	if x.Len() > 0 {
		at = x.nextDue()
	}
	if x.Window != nil {
		at = min(at, x.Window.nextDue())
	}
	return at
}

func (x *Index) Len() int { return len(x.heap) }

// Peek returns the earliest timer and its key. The index must not be empty.
func (x *Index) Peek() (key string, t Timer) { return x.heap[0].key, x.heap[0].timers[0] }

// All iterates over the keys in no particular order, each with its sorted timers.
func (x *Index) All() iter.Seq2[string, []Timer] {
	return func(yield func(string, []Timer) bool) {
		for _, kt := range x.heap {
			if !yield(kt.key, kt.timers) {
				return
			}
		}
	}
}

// nextDue returns when the earliest timer is due. The index must not be empty.
func (x *Index) nextDue() int64 { return x.heap[0].due }

func (x *Index) HasDue(now int64) bool { return x.Len() > 0 && x.nextDue() <= now }

// CountDue returns the number of keys with a timer that is due at now.
func (x *Index) CountDue(now int64) int {
	n := x.heap.countDue(0, now)
	if x.separated != nil {
		n += x.separated.heap.countDue(0, now)
	}
	return n
}

// Update replaces a key's timers, which must be sorted, and indexes the key if it has any.
func (x *Index) Update(key string, s *Set, timers []Timer) { x.update(key, s, timers, nil) }

// update is Update with a value for keyTimers.recovered.
func (x *Index) update(key string, s *Set, timers []Timer, recovered *[]Timer) {
	if len(timers) == 0 || x.separated != nil { // the latter because the key may have to move to the other heap
		x.Remove(s)
	}
	if len(timers) == 0 {
		s.scheduled = nil
		return
	}

	x.wasUsed = true
	if s.scheduled == nil {
		s.scheduled = &keyTimers{key: key, index: -1}
	}
	scheduled := s.scheduled
	scheduled.timers = timers
	scheduled.due = timers[0].At
	scheduled.cachedSize = 0
	scheduled.recovered = recovered

	if scheduled.index < 0 {
		x.Add(s)
	} else {
		heap.Fix(&x.heap, int(scheduled.index))
	}
}

// Remove takes a key out of the index. The key keeps its timers, but they do not fire until Add or
// Update is called.
func (x *Index) Remove(s *Set) {
	if s.scheduled != nil && s.scheduled.index >= 0 {
		heap.Remove(x.heapOf(s.scheduled), int(s.scheduled.index))
	}
}

// Add indexes a key that has timers and is not in the index.
func (x *Index) Add(s *Set) {
	if s.scheduled != nil && s.scheduled.index < 0 {
		heap.Push(x.heapOf(s.scheduled), s.scheduled)
	}
}

// Reset empties the index, when recovery restarts.
func (x *Index) Reset() { x.heap = nil }

// Compact frees the capacity left over by keys that were deleted during recovery.
func (x *Index) Compact() { x.heap = append(timerHeap(nil), x.heap...) }

// Set is the timers of one key, which only an Index changes. It takes one word, and the zero value has no timers.
type Set struct{ scheduled *keyTimers }

// All returns the timers, earliest first. The caller must not modify them.
func (s Set) All() []Timer {
	if s.scheduled == nil {
		return nil
	}
	return s.scheduled.timers
}

// Size returns len(Format(s.All())).
func (s Set) Size() int { return s.scheduled.size() }

// keyTimers holds all timers of one key, and is that key's single element in the heap.
type keyTimers struct {
	due        int64 // a copy of timers[0].At, which saves a cache miss in each comparison
	key        string
	timers     []Timer // earliest first; never empty
	index      int32   // index in the heap; -1 while it is out of the heap; see Index.Remove
	cachedSize int32   // result of size; 0 until it is computed

	recovered *[]Timer // the timers that the key had at the takeover, or nil for all of timers; see Index.SeparateNew
}

// size returns the length in bytes of the snapshot header that stores the key's timers, or 0 for a
// nil receiver. It is cached because a key may have many timers.
func (kt *keyTimers) size() int {
	if kt == nil {
		return 0
	}
	if kt.cachedSize == 0 {
		kt.cachedSize = int32(sizeOfTimers(kt.timers))
	}
	return int(kt.cachedSize)
}

// timerHeap implements heap.Interface, ordered by each key's earliest timer.
type timerHeap []*keyTimers

func (h timerHeap) Len() int { return len(h) }

func (h timerHeap) Less(i, j int) bool { return h[i].due < h[j].due }

func (h timerHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index, h[j].index = int32(i), int32(j)
}

func (h *timerHeap) Push(x any) {
	a := x.(*keyTimers)
	a.index = int32(len(*h))
	*h = append(*h, a)
}

func (h *timerHeap) Pop() any {
	old := *h
	last := old[len(old)-1]
	old[len(old)-1] = nil
	*h = old[:len(old)-1]
	last.index = -1
	return last
}

// countDue counts the keys with a due timer in the subtree rooted at index from.
func (h timerHeap) countDue(from int, now int64) int {
	if from >= len(h) || h[from].timers[0].At > now {
		return 0
	}
	return 1 + h.countDue(2*from+1, now) + h.countDue(2*from+2, now)
}
