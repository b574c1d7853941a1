package restore

import (
	"context"
	"time"
)

// stallClock tracks a recovery's no-progress deadline. A recovery may run for any length of time,
// but fails if its position does not advance within limit.
type stall struct {
	limit time.Duration
	since time.Time // when the recovery started or last made progress
}

func newStall(limit time.Duration, now time.Time) *stall { return &stall{limit: limit, since: now} }

// restart records progress, which moves the deadline.
func (s *stall) progress(now time.Time) { s.since = now }

// remaining returns the time until the deadline, or zero or less once it has passed.
func (s *stall) left(now time.Time) time.Duration { return s.limit - now.Sub(s.since) }

// elapsed returns the time since the last progress.
func (s *stall) stalled(now time.Time) time.Duration { return now.Sub(s.since) }

// requestContext limits the duration of one request, so that an unreachable broker leaves time for a
// retry before the deadline.
func (s *stall) bound(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, min(10*time.Second, max(s.left(time.Now()), time.Millisecond)))
}
