package pollloop

import (
	"fmt"
	"time"

	"github.com/kafkafence/persistence/internal/state/pollloop/perkey"
)

// This file reports a key that holds its partition back, because each of its records waits for a transaction in Module.Write.
// That happens only under Process.

const (
	// sampleInterval is how often a dispatcher looks for a hot key.
	sampleInterval = 10 * time.Second
	// hotSamples is the number of consecutive samples that must find a hot key, so that a short burst is not reported.
	hotSamples = 3
	// hotKeyLogInterval is the minimum time between two warnings about one partition.
	hotKeyLogInterval = 10 * time.Minute

	// A key dominates the queue if it has manyWaiting unfinished records. In a short queue, a tenth of all
	// records is enough, provided that the key has at least fewWaiting.
	manyWaiting = 100
	fewWaiting  = 5
)

// hotKeySample describes a partition at the end of a sampleInterval.
type hotKeySample struct {
	perkey.Stats
	hasUnpolled bool // fetched records are waiting for room in the queue
	hasWritten  bool // during the interval, the oldest call has returned after it had waited for a commit
}

// hotKeyDetector decides from consecutive samples whether a key holds its partition back.
type hotKeyDetector struct {
	previous hotKeySample
	streak   int // the number of consecutive samples with a hot key
	loggedAt time.Time
}

// observe adds a sample, and reports whether the key of the oldest record is hot. It is hot if, in hotSamples
// consecutive samples, the partition was behind, the oldest key dominated the queue, and the oldest call had
// waited for a commit.
func (h *hotKeyDetector) observe(s hotKeySample) bool {
	hasWaitedLong := s.OldestNumber <= h.previous.NewestNumber // the record was already queued at the last sample
	isBehind := hasWaitedLong || s.hasUnpolled
	dominatesQueue := s.TasksOfKey >= min(manyWaiting, max(s.Tasks/10, fewWaiting))
	h.previous = s

	if isBehind && dominatesQueue && s.hasWritten {
		h.streak++
	} else {
		h.streak = 0
	}
	return h.streak >= hotSamples
}

// sampleHotKey updates the result of Tracker.HotKey, and logs it. One goroutine calls it at each sampleInterval.
func (d *dispatcher) sampleHotKey(detector *hotKeyDetector) {
	t := d.Tracker
	sample := hotKeySample{hasUnpolled: t.Outstanding.Unpolled() > 0}

	d.mu.Lock()
	sample.Stats = d.queue.Stats()
	sample.hasWritten = d.oldestHasWritten
	d.oldestHasWritten = false
	d.mu.Unlock()

	isHot := detector.observe(sample)
	if !isHot {
		t.hotKey.Store(nil)
		return
	}

	const advice = "each record of the key waits for its own transaction in Write or Apply; use Submit instead, or switch to ProcessSequentially or ProcessAtomically"
	description := fmt.Sprintf("key %.64q holds the partition back with at least %d waiting records: %s", sample.OldestKey, sample.TasksOfKey, advice)
	t.hotKey.Store(&description)

	if time.Since(detector.loggedAt) >= hotKeyLogInterval {
		detector.loggedAt = time.Now()
		t.ownership.Log.Warn("a hot key holds its partition back: "+advice, "key", fmt.Sprintf("%.64s", sample.OldestKey), "waiting_records", sample.TasksOfKey)
	}
}
