package consumer

import (
	"time"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file paces the polls of live traffic. kgo fetches again as soon as it is polled, and a broker answers at the first
// record. Without a pace, every few records cost a fetch, although their results wait for the same commit.

const (
	// maxPollInterval limits the latency that the pace adds, which is about one and a half intervals: kgo's buffered fetch
	// has only the records that arrived just after the previous poll.
	maxPollInterval = 10 * time.Millisecond
	// pollBurst is the number of polls that can follow each other without a gap. One upstream transaction takes several.
	pollBurst = 8
)

// pollPace decides how long the next poll waits. It does no I/O.
type pollPace struct {
	bucket wait.Bucket
}

// pause counts a poll that has returned records, and returns the time until the next. commitInterval is the time between
// the member's commits if those currently wait for their turn, and otherwise 0.
func (p *pollPace) pause(now time.Time, commitInterval time.Duration, usage bufferUsage) time.Duration {
	hasBacklog := usage.backlogs > 0 || usage.paused > 0 || usage.draining > 0
	if commitInterval == 0 || hasBacklog {
		return 0
	}

	interval := min(commitInterval/2, maxPollInterval)
	return max(p.bucket.Take(now, interval)-pollBurst*interval, 0)
}
