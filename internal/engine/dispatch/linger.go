package dispatch

import (
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

// This file lets the packs of a backlog wait for more, so that an offer has more events for each key.

const (
	maxLinger = time.Second
	// lingerIdleTimeout is the time without a record after which no more are expected. It exceeds that between a sender's transactions.
	lingerIdleTimeout = 200 * time.Millisecond
)

// linger summarizes the polled records that wait for further records, like linger.ms in a producer.
type linger struct {
	first, last time.Time // when they were polled
	events      int
	bytes       int   // their memory once they are offered
	newest      int64 // about the time of the newest event, in Unix milliseconds
}

// add counts the records of a poll, for the decision whether to wait for more. Only events in packs can share a
// call, so other records count only toward the memory.
func (l *linger) add(records []*kgo.Record, now time.Time) {
	if l.first.IsZero() {
		l.first = now
	}
	l.last = now

	for _, r := range records {
		if pack.Is(r) {
			events := pack.Count(r)
			l.events += events
			l.bytes += len(r.Value) + events*call.BatchedEventOverhead
			l.newest = max(l.newest, pack.FirstTime(r))
		} else {
			l.bytes += limits.SizeOf(r) + limits.EventOverhead
		}
	}
}

// remaining returns how much longer the records wait, if the result is positive. age is how long ago they would have arrived without a
// backlog, and memoryLimit is the memory that they may take.
func (l *linger) remaining(now time.Time, age time.Duration, memoryLimit int) time.Duration {
	isBacklog := l.events >= limits.BacklogEvents && age >= limits.BacklogAge
	isFull := l.events >= maxOfferEvents || l.bytes >= memoryLimit
	if !isBacklog || isFull {
		return 0
	}

	longest := min(age/limits.BacklogDelayShare, maxLinger)
	return min(longest-now.Sub(l.first), lingerIdleTimeout-now.Sub(l.last))
}

// liveDetector distinguishes a backlog from live traffic whose timestamps are merely old. The age of the latter stays the same.
type liveDetector struct {
	since  time.Time
	age    time.Duration // at that time
	isLive bool
}

const (
	liveCheckInterval = 2 * time.Second
	// liveToleranceDivisor divides an interval to give the amount by which the age of live traffic may change.
	liveToleranceDivisor = 8
)

// observe takes the age of the newest polled events.
func (d *liveDetector) observe(now time.Time, age time.Duration) {
	elapsed := now.Sub(d.since)
	if elapsed < liveCheckInterval {
		return
	}

	isLive := !d.since.IsZero() && (age-d.age).Abs() <= elapsed/liveToleranceDivisor
	*d = liveDetector{since: now, age: age, isLive: isLive}
}
