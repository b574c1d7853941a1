package commit

import (
	"sync"
	"time"
)

// This file shares a member's rounds among the steps of a job. It does no I/O and reads no clock.

const (
	// fullPaceModules is the number of busy modules that keep their intervals. More share about 200 rounds a second.
	fullPaceModules = 10
	// maxSharedInterval is the longest TransactionInterval, which the checks for stalls allow.
	maxSharedInterval = time.Second
)

// RoundBudget limits the rounds of several modules together. A module is busy while it pays for its rounds, so one that seldom
// commits seldom counts. The zero value is ready, and it is safe for concurrent use.
type RoundBudget struct {
	mu        sync.Mutex
	busyUntil map[*rounds]time.Time
}

// interval returns the time between the rounds of a module that is about to begin one, given its own interval.
func (b *RoundBudget) interval(r *rounds, own time.Duration, now time.Time) time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()

	busy := 1
	for other, until := range b.busyUntil {
		if other != r && until.After(now) {
			busy++
		}
	}
	return sharedInterval(own, busy)
}

// charge notes that a module has begun a round.
func (b *RoundBudget) charge(r *rounds) {
	b.mu.Lock()
	defer b.mu.Unlock()

	if b.busyUntil == nil {
		b.busyUntil = make(map[*rounds]time.Time)
	}
	// A step that follows its sender's rounds has paid shortly before the next one arrives. The margin keeps it busy.
	b.busyUntil[r] = r.paidUntil.Add(r.interval / 4)
}

// sharedInterval returns the interval of one of the busy modules. All grow by the same factor, so a step stays faster than its sender.
func sharedInterval(own time.Duration, busy int) time.Duration {
	// One is subtracted to make up for the later steps, whose own intervals are a tenth shorter.
	stretched := own * time.Duration(busy-1) / (fullPaceModules - 1)
	return min(max(own, stretched), maxSharedInterval)
}
