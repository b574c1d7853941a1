package limits

import (
	"context"
	"time"

	"github.com/kafkafence/persistence/internal/wait"
)

// Slots is a semaphore that limits concurrent calls of user code across all partitions.
type Slots struct {
	held    chan struct{}
	takenAt wait.AtomicTime // when a slot was last taken
}

// NewSlots returns n free slots.
func NewSlots(n int) *Slots { return &Slots{held: make(chan struct{}, n)} }

// Size returns the number of slots, free or not.
func (s *Slots) Size() int { return cap(s.held) }

// TryTake takes a slot if one is free.
func (s *Slots) TryTake() bool {
	select {
	case s.held <- struct{}{}:
		s.takenAt.Store(time.Now())
		return true
	default:
		return false
	}
}

// Take waits for a slot. It returns false if ctx ends or revoked, which may be nil, is closed first.
func (s *Slots) Take(ctx context.Context, revoked <-chan struct{}, waits *Waits) bool {
	if ctx.Err() != nil {
		return false
	}
	if s.TryTake() {
		return true
	}
	waits.forSlot.Add(1)
	defer waits.forSlot.Add(-1)
	select {
	case s.held <- struct{}{}:
		s.takenAt.Store(time.Now())
		return true
	case <-ctx.Done():
	case <-revoked:
	}
	return false
}

// Release frees a slot that was taken.
func (s *Slots) Release() { <-s.held }

// Sleep is SleepUnlessRevoked for a caller that holds a slot, which is released during the sleep.
// held reports whether the caller holds a slot afterwards.
func (s *Slots) Sleep(ctx context.Context, revoked <-chan struct{}, d time.Duration, waits *Waits) (proceed, held bool) {
	if d == 0 {
		return SleepUnlessRevoked(ctx, revoked, d), true
	}
	s.Release()
	held = SleepUnlessRevoked(ctx, revoked, d) && s.Take(ctx, revoked, waits)
	return held, held
}

// SleepUnlessRevoked waits for the backoff d. It returns false if ctx ends or the partition is revoked first.
func SleepUnlessRevoked(ctx context.Context, revoked <-chan struct{}, d time.Duration) bool {
	if d == 0 {
		return ctx.Err() == nil && !wait.IsClosed(revoked)
	}
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return true
	case <-ctx.Done():
	case <-revoked:
	}
	return false
}
