package barrier

import (
	"time"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file limits how often rounds begin. It does no I/O and reads no clock.

const (
	// roundsPerCommit is the number of rounds for each commit of the step, so that an event seldom misses one.
	roundsPerCommit = 4
	// maxRoundInterval is the longest that an event waits for its round to begin.
	maxRoundInterval = 12 * time.Millisecond
	// roundBurst is the number of rounds that can follow a pause without a gap, so that sparse events never wait.
	roundBurst = 4
	// roundGather is how long a round waits for other partitions in steady traffic. One transaction reaches them in several fetches.
	roundGather = 2 * time.Millisecond
	// steadyGap is the longest time between two rounds of steady traffic.
	steadyGap = 200 * time.Millisecond
)

// pace is a token bucket that gains one round in each interval. The zero value delays nothing.
type pace struct {
	interval time.Duration
	bucket   wait.Bucket
	sharedAt time.Time // when the last round for several partitions began
}

// take returns how long a round must wait, if the result is positive.
func (p *pace) take(now time.Time) time.Duration {
	delay := p.bucket.Take(now, p.interval) - roundBurst*p.interval

	if now.Sub(p.sharedAt) < steadyGap {
		return max(delay, min(roundGather, p.interval))
	}
	return delay
}

// begin notes that a round begins for a number of partitions.
func (p *pace) begin(partitions int, now time.Time) {
	if partitions > 1 {
		p.sharedAt = now
	}
}
