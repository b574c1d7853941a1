// Package limits has the limits on what a partition of a flow or transform buffers and does at once, and measures records for them.
package limits

import (
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// MaxBytesInFlight limits the size of a partition's events that wait for a fold or for the next
// transaction. It is far more than a transaction needs to amortize its round trips. The memory budget may allow less.
const MaxBytesInFlight = 32 << 20

// MaxBufferedBytes is the approximate limit on a partition's uncommitted outputs and events retained
// for replay. It allows one transaction to be in flight while the next is built. The memory budget may allow less.
const MaxBufferedBytes = 2 * MaxBytesInFlight

// MaxKeysPerCommit is the approximate limit on keys per transaction. Larger transactions would delay
// outputs without raising throughput.
const MaxKeysPerCommit = 10_000

// Limits of a burst, after which a goroutine that runs user code reports its progress and offers its slot to other partitions.
const (
	BurstCalls       = 256
	BurstTime        = 2 * time.Millisecond
	BurstOutputBytes = 1 << 20 // applies only to transforms and key batches
)

// A job's step may delay the events of a backlog, so that more of them share a call or a transaction.
const (
	// BacklogAge is the age from which events count as a backlog.
	BacklogAge = 2 * time.Second
	// BacklogEvents is the number of events that must come at once. Sparse events do not wait, however old they are.
	BacklogEvents = 200
	// BacklogDelayShare is how many times older events must be than such a delay is long.
	BacklogDelayShare = 20
)

// EventOverhead is the estimated memory of a polled event, excluding its key and value.
const EventOverhead = 384

// SizeOf returns the memory of a record's key, value and headers.
func SizeOf(r *kgo.Record) int { return wire.RecordMemory(r) }

// Footprint estimates the memory that records use.
func Footprint(records []*kgo.Record) (bytes int) {
	for _, r := range records {
		if r != nil {
			bytes += SizeOf(r) + RecordOverhead
		}
	}
	return bytes
}

// RecordOverhead estimates a record's memory beyond its key, value and headers.
const RecordOverhead = 256
