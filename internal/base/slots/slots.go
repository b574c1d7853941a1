// Package slots limits the concurrent calls of user code across a member's partitions. A goroutine holds a slot while it calls.
package slots

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/wait"
)

// Pool limits concurrent calls of user code across a member's partitions. It is safe for concurrent use.
//
// Any call may hang, and its slot cannot be taken back without exceeding the limit. So the pool keeps some slots for the
// partitions that have none (see reservedSlots), and gives a free slot to the waiting partition that has the fewest.
type Pool struct {
	size     int
	option   string          // the setting of size, for reports
	assigned func() int      // nil unless the pool is from NewSharedPool
	takenAt  wait.AtomicTime // when the last free slot was taken; only then does a partition without a slot wait

	hasWaiters atomic.Bool // a copy of len(waiters) > 0

	mu                 sync.Mutex
	free               int
	joined             int           // the partitions between Join and Slots.Leave
	partitions         int           // those, and the ones that are assigned and have yet to join
	partitionsWithSlot int           // the partitions that have a slot
	waiters            []*slotWaiter // in the order of their arrival; none of them may take a slot now
}

// slotWaiter is a blocked call of Slots.Take.
type slotWaiter struct {
	slots   *Slots
	granted chan struct{}
}

// reservedSlots returns how many of a pool's slots are only for the given number of partitions without one. A larger reserve
// would outlast more hung partitions, but slow down a member whose load is in one.
func reservedSlots(size, partitionsWithout int) int {
	return min(partitionsWithout, max(size/4, 1))
}

// DefaultSize returns the size of a pool in which one partition can use all processors, in spite of the reserve.
func DefaultSize(processors int) int {
	if processors == 1 {
		return 1 // the program may rely on calls that never overlap
	}
	size := processors
	for size-reservedSlots(size, size) < processors {
		size++
	}
	return size
}

// NewPool returns n free slots for the Workers of a flow.
func NewPool(n int) *Pool { return &Pool{size: n, option: "Workers", free: n} }

// NewSharedPool returns n free slots for calls that wait for their commits. A healthy partition then needs many slots, and one in an
// outage would take them all. So a partition exceeds an equal share only while half of the slots stay free.
//
// assigned returns the number of the member's partitions. It also counts one that is between two ownerships, and so has not
// joined. It is called with the pool's lock held.
func NewSharedPool(n int, option string, assigned func() int) *Pool {
	return &Pool{size: n, option: option, assigned: assigned, free: n}
}

// leftToOthersLocked returns how many free slots a partition that has some must leave to the others.
func (p *Pool) leftToOthersLocked(held int) int {
	half := (p.size + 1) / 2
	keepsHalf := p.assigned != nil && p.free <= half && held*p.assigned() >= p.size
	if keepsHalf {
		return half
	}
	return reservedSlots(p.size, p.partitions-p.partitionsWithSlot)
}

// Join adds a partition until Slots.Leave. assigned is the number of the member's partitions, so that the first one to finish
// its takeover leaves slots to the others.
func (p *Pool) Join(assigned int) *Slots {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.joined++
	p.partitions = max(p.joined, assigned)
	p.serveWaiters()
	return &Slots{pool: p}
}

// serveWaiters gives out the slots that waiting partitions may take. The caller holds mu.
func (p *Pool) serveWaiters() {
	for len(p.waiters) > 0 {
		// The earliest of the waiters with the fewest slots goes first. If it may not take one, no other may.
		next := 0
		for i, w := range p.waiters {
			if w.slots.held < p.waiters[next].slots.held {
				next = i
			}
		}

		w := p.waiters[next]
		if !w.slots.takeLocked() {
			return
		}
		p.setWaitersLocked(slices.Delete(p.waiters, next, next+1))
		close(w.granted)
	}
}

func (p *Pool) setWaitersLocked(waiters []*slotWaiter) {
	p.waiters = waiters
	p.hasWaiters.Store(len(waiters) > 0)
}

// Slots is one partition's access to a Pool. It is safe for concurrent use.
type Slots struct {
	pool *Pool

	// pool.mu guards these fields.
	held    int
	hasLeft bool
}

// Size returns the number of the member's slots, free or not.
func (s *Slots) Size() int { return s.pool.size }

// IsContended reports whether any partition is waiting for a slot. It takes no lock.
func (s *Slots) IsContended() bool { return s.pool.hasWaiters.Load() }

// TryTake takes a slot if the partition may have one now.
func (s *Slots) TryTake() bool {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	return s.takeLocked()
}

func (s *Slots) takeLocked() bool {
	p := s.pool
	available := p.free
	if s.held > 0 { // the reserve is only for the partitions that have no slot
		available -= p.leftToOthersLocked(s.held)
	}
	if available <= 0 || s.hasLeft {
		return false
	}

	if s.held == 0 {
		p.partitionsWithSlot++
	}
	s.held++
	p.free--
	if p.free == 0 {
		p.takenAt.Store(time.Now())
	}
	return true
}

// Take waits for a slot. It returns false if ctx ends or revoked, which may be nil, is closed first.
func (s *Slots) Take(ctx context.Context, revoked <-chan struct{}, waits *stall.Waits) bool {
	if ctx.Err() != nil {
		return false
	}
	w := s.takeOrQueue()
	if w == nil {
		return true
	}

	waits.ForSlot.Add(1)
	defer waits.ForSlot.Add(-1)
	select {
	case <-w.granted:
		return true
	case <-ctx.Done():
	case <-revoked:
	}

	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	p.setWaitersLocked(slices.DeleteFunc(p.waiters, func(other *slotWaiter) bool { return other == w }))
	return wait.IsClosed(w.granted) // the slot may have come meanwhile
}

// takeOrQueue returns nil if it has taken a slot.
func (s *Slots) takeOrQueue() *slotWaiter {
	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()

	if s.takeLocked() {
		return nil
	}
	w := &slotWaiter{slots: s, granted: make(chan struct{})}
	if !s.hasLeft { // otherwise it never gets a slot, and would block the waiters after it
		p.setWaitersLocked(append(p.waiters, w))
	}
	return w
}

// Release frees a slot that was taken. After Leave, it does nothing.
func (s *Slots) Release() {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()

	if !s.hasLeft {
		s.releaseLocked(1)
	}
}

func (s *Slots) releaseLocked(n int) {
	p := s.pool
	s.held -= n
	p.free += n
	if n > 0 && s.held == 0 {
		p.partitionsWithSlot--
	}
	p.serveWaiters()
}

// Leave frees all of the partition's slots, because its calls may never return. It gets no more. Call Leave once.
func (s *Slots) Leave() {
	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()

	s.hasLeft = true
	p.joined--
	p.partitions--
	p.setWaitersLocked(slices.DeleteFunc(p.waiters, func(w *slotWaiter) bool { return w.slots == s }))
	s.releaseLocked(s.held)
}

// Wait describes the partition's wait for a slot, and returns nil if it has none to report. waits is the argument of Take.
//
// The wait is intended as long as the calls that hold the slots keep returning. A partition that has a slot waits for its own
// calls, and the progress of others must not hide that those are stuck.
func (s *Slots) Wait(waits *stall.Waits, allowance time.Duration) *stall.Wait {
	if waits.ForSlot.Load() <= 0 || !s.hasNoSlot() {
		return nil
	}
	what := "one of the " + s.pool.option + ", which other partitions are using"
	return &stall.Wait{Reason: stall.Handler, For: what, Allowed: allowance, Since: s.pool.takenAt.Load()}
}

func (s *Slots) hasNoSlot() bool {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	return s.held == 0
}

// Sleep is wait.SleepUnlessRevoked for a caller that holds a slot, which is released during the sleep.
// held reports whether the caller holds a slot afterwards.
func (s *Slots) Sleep(ctx context.Context, revoked <-chan struct{}, d time.Duration, waits *stall.Waits) (proceed, held bool) {
	if d == 0 {
		return wait.SleepUnlessRevoked(ctx, revoked, d), true
	}
	s.Release()
	held = wait.SleepUnlessRevoked(ctx, revoked, d) && s.Take(ctx, revoked, waits)
	return held, held
}
