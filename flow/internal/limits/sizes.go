package limits

import (
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// MaxBytesInFlight limits the size of a partition's events that wait for a fold or for the next
// transaction. It is far more than a transaction needs to amortize its round trips.
const MaxBytesInFlight = 32 << 20

// MaxBufferedBytes is the approximate limit on a partition's uncommitted outputs and events retained
// for replay. It allows one transaction to be in flight while the next is built.
const MaxBufferedBytes = 2 * MaxBytesInFlight

// MaxKeysPerCommit is the approximate limit on keys per transaction. Larger transactions would delay
// outputs without raising throughput.
const MaxKeysPerCommit = 10_000

// Limits of a burst, after which a goroutine that runs user code reports its progress and offers its slot to other partitions.
const (
	BurstSteps       = 256
	BurstTime        = 2 * time.Millisecond
	BurstOutputBytes = 1 << 20 // applies only to transforms
)

const (
	// maxMemberBytes is the total load of a member's partitions from which each is limited to
	// minPartitionBytes. The total is therefore at most this, plus minPartitionBytes and one poll for each
	// partition.
	maxMemberBytes = 512 << 20
	// minPartitionBytes is the load that a partition may always have, so that slow partitions cannot stop
	// the others.
	minPartitionBytes = 1 << 20
	// EventOverhead is the estimated memory of a polled event, excluding its key and value.
	EventOverhead = 384
)

// LoadShare is one partition's part of the memory that a member's unfinished events take. Only the
// partition's loop uses it. A partition that is over its limit has work of its own, whose progress wakes
// that loop, so partitions need not wake each other.
type LoadShare struct {
	Member *atomic.Int64 // the total of the member's partitions
	bytes  int64
}

// Set records the partition's load, and reports whether it must stop polling.
func (s *LoadShare) Set(bytes int64) (full bool) {
	total := s.Member.Add(bytes - s.bytes)
	s.bytes = bytes
	return total >= maxMemberBytes && bytes >= minPartitionBytes
}

// SizeOf returns the total length of a record's key, value and headers.
func SizeOf(r *kgo.Record) int {
	size := len(r.Key) + len(r.Value)
	for _, h := range r.Headers {
		size += len(h.Key) + len(h.Value)
	}
	return size
}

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
