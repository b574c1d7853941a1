package commit

import "time"

// When partitions of a member commit together, and how long they wait for each other, is decided
// here, without Kafka, clock or goroutine.

const (
	// minActivePartitions is how many partitions must have something to commit at the same time.
	minActivePartitions = 6
	// maxParticipantBytes is what a partition commits with others at most: they would wait for it.
	maxParticipantBytes = 256 << 10
	// maxSharedOffsets keeps the offsets of one transaction well below what a coordinator takes at once,
	// which is about 6,800 in a batch of 1 MB.
	maxSharedOffsets = 2000
	// maxSharedBytes bounds what is sent in one transaction.
	maxSharedBytes = 16 << 20
	// slowExclusion is how long a partition goes alone whose leader held up the others.
	slowExclusion = 30 * time.Second
	// SlowLeaderTimeout is how long the others wait for a leader after the first has written all.
	SlowLeaderTimeout = time.Second
	// sharedAttemptTimeout bounds what coordinators and leaders take together. Where all are slow, it would
	// only be worse alone: each partition has its own transaction then.
	sharedAttemptTimeout = 5 * time.Second
	// SharedTimeout bounds a shared transaction. A member of the first release that takes a
	// partition over waits for so long if the owner crashed: it knows nothing of them.
	SharedTimeout = 10 * time.Second
	// sharedCloseTimeout bounds the end of what is still open when the member ends.
	sharedCloseTimeout = time.Second
)

// Sharing mirrors the root package's type of the same name.
type Sharing int

// The values equal those of the root package.
const (
	ShareWhenBusy Sharing = iota
	ShareAlways
	ShareNever
)

// applies decides whether a partition is to commit so many bytes together with others, where as many
// partitions have something to commit.
func (s Sharing) applies(activePartitions float64, bytes int) bool {
	switch s {
	case ShareAlways:
		return true
	case ShareNever:
		return false
	}
	return activePartitions >= minActivePartitions && bytes <= maxParticipantBytes
}

// sharedStats is what the last shared transactions were like.
type sharedStats struct {
	lastParticipants int           // in the last one
	avgDuration      time.Duration // lately
}

func (s *sharedStats) record(count int, took time.Duration) {
	s.lastParticipants = count
	if s.avgDuration == 0 {
		s.avgDuration = took
	}
	s.avgDuration += (took - s.avgDuration) / 8
}

// gatherTimeout is how long a transaction waits at most for as many shares as the last one had. Callers who
// were just answered write again within that time.
func (s *sharedStats) gatherTimeout() time.Duration { return min(s.avgDuration/2, 10*time.Millisecond) }
