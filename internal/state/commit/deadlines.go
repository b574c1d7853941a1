package commit

import (
	"time"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// deadlines decides how long batches are retried, and how long writes wait behind them. Only the goroutine that commits
// uses it.
type deadlines struct {
	cfg *Config

	lastProgress time.Time // when a transaction last committed or had records rejected
}

// forBatch returns when to stop retrying a batch. Timeout counts from when its newest write was
// queued, or from lastProgress if that is later. The batch always gets at least minBatchTime.
func (d *deadlines) forBatch(batch []*Write, now time.Time) time.Time {
	since := now
	if n := len(batch); n > 0 {
		since = wait.Later(batch[n-1].queuedAt, d.lastProgress)
	}
	return wait.Later(since.Add(d.cfg.Timeout), now.Add(d.minBatchTime()))
}

// minBatchTime returns the time that a batch gets however long it was queued. If Timeout allows, it
// is enough to wait for the next generation after a rejected one.
func (d *deadlines) minBatchTime() time.Duration {
	return min(d.cfg.Timeout*4/5, max(d.cfg.Timeout/10, d.cfg.FenceWait+time.Second))
}

// takeOverdue removes and returns the queued writes that should fail without an attempt, after the batch ahead
// of them has timed out. A write is overdue if another failed batch would make it wait for more than twice
// Timeout without any progress.
func (d *deadlines) takeOverdue() []*Write {
	cutoff := time.Now().Add(d.minBatchTime() - 2*d.cfg.Timeout)
	hasRecentProgress := !d.lastProgress.Before(cutoff)
	if hasRecentProgress {
		return nil
	}
	return d.cfg.Queue.takeBefore(cutoff)
}
