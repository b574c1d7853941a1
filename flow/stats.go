package flow

import (
	"time"

	"github.com/kafkafence/persistence/internal/engine/stats"
)

// Stats returns the flow's current metrics. It is safe for concurrent use and does not wait for
// folds.
func (f *Flow[S]) Stats() Stats { return publicStats(f.engine().Stats()) }

// Stats returns the transform's current metrics. It is safe for concurrent use and does not wait for
// Each.
func (t *Transformer) Stats() Stats { return publicStats(t.engine.Stats()) }

// Stats holds the metrics of a flow or transform, summed over its partitions in this process.
type Stats struct {
	// Calls is a histogram of all calls of user code for events and timers so far. An event's retries
	// and their backoff count as one call.
	Calls Durations
	// DeadLetters counts all dead letters committed so far, by cause: "error", "panic", "timer", "no
	// key" and "refused" (rejected by the brokers). Every cause is present, even if its count is 0.
	DeadLetters map[string]uint64
	// InFlight is the number of polled events that are not yet folded or, for a transform, not yet
	// committed.
	InFlight int
	// Keys is the number of keys in memory, and Unsaved is the number of keys whose changes are waiting for a
	// transaction. Both are 0 for a transform. With a [persistence.LocalStore], Keys is the number of states
	// in the store, and is an estimate for partitions with more than 20,000 states.
	Keys, Unsaved int
	// TimersDue is the number of keys with a timer that is due and has not fired. With a local store, it
	// counts only the earliest timers, which are in memory.
	TimersDue int
	// LateEvents counts the calls of [Key.ReportLate] so far. An event is counted again if it is folded again
	// after a crash, or if it was buffered by Spec.InOrder and is rolled back.
	LateEvents uint64
	// Watermark is the lowest watermark of all partitions. For the details of each partition, see
	// persistence.PartitionHealth.EventTime. Three values are special:
	//
	//   - The zero time: there are no partitions, or the clock is not [WatermarkClock].
	//   - The Unix epoch: an input has not had an event yet.
	//   - The last millisecond of the year 9999: all inputs have ended.
	Watermark time.Time
	// Queued is the sum of persistence.PartitionHealth.Queued over all partitions. It applies only to the
	// steps of a job, and is not included in InFlight.
	Queued int
}

func publicStats(s stats.Stats) Stats { return Stats(stats.Export(s, Durations(s.Calls))) }

// Durations is a histogram of call durations.
type Durations struct {
	Total time.Duration
	// Buckets counts each call once, in the first bucket whose Bound it does not exceed. The last bucket
	// counts all longer calls.
	Buckets [13]uint64
}

// Bound returns a bucket's inclusive upper bound: 4 µs for the first, growing by a factor of 4 up
// to about 17 s. The last bucket is unbounded.
func (d Durations) Bound(bucket int) time.Duration { return 4 * time.Microsecond << (2 * bucket) }
