package postgres

import "time"

// deadlockMemory is how long it takes the ceiling of a batchSize to double.
const deadlockMemory = 3 * time.Second

// batchSize adapts the size of a sink's batches. Most failures are cheap, so the size halves and doubles with each batch.
// A deadlock costs the server's deadlock_timeout, so it also sets a low ceiling that only time raises.
type batchSize struct {
	size, most int
	ceiling    int // 0 if there has been no deadlock
	deadlockAt time.Time
}

func (b *batchSize) succeeded(now time.Time) {
	b.size = min(2*b.size, b.most)
	if doublings := now.Sub(b.deadlockAt) / deadlockMemory; b.ceiling > 0 && doublings < 16 {
		b.size = min(b.size, b.ceiling<<doublings)
	}
}

// failed takes the number of events in the batch.
func (b *batchSize) failed(now time.Time, events int, err error) {
	b.size = max(events/2, 1)
	if sqlState(err) == deadlockDetected {
		b.size = max(events/16, 1)
		b.ceiling, b.deadlockAt = b.size, now
	}
}
