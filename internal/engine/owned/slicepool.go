package owned

import "sync"

// SlicePool reuses the large slices that each poll or transaction needs. User code must never get a pointer into them. The garbage
// collector empties a pool that is not in use. The zero value is ready for concurrent use.
type SlicePool[T any] struct{ pool sync.Pool }

// minPooledItems is the capacity below which a slice is cheaper to allocate than to pool.
const minPooledItems = 64

// Get returns an empty slice with room for at least n items, all of which are zero.
func (p *SlicePool[T]) Get(n int) []T {
	if n < minPooledItems {
		return make([]T, 0, n)
	}

	// A slice that is much too large is dropped, so that a small poll does not hold the memory of a large one.
	if s, _ := p.pool.Get().(*[]T); s != nil && n <= cap(*s) && cap(*s) <= 4*n {
		return *s
	}
	return make([]T, 0, n+n/8) // so that it also fits a slightly larger poll
}

// Put takes ownership of a slice whose items, up to its capacity, are zero.
func (p *SlicePool[T]) Put(s []T) {
	if cap(s) >= minPooledItems {
		p.pool.Put(new(s[:0]))
	}
}
