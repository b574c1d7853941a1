package commit

import (
	"time"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file decides when partitions share a transaction and how long they wait for each other. It
// does no I/O.

const (
	// minActivePartitions is the average number of partitions with something to commit at which
	// ShareWhenBusy starts to share.
	minActivePartitions = 6
	// minFrequentPartitions replaces minActivePartitions while the commits are frequent. Two busy partitions reach it, although
	// each is idle now and then. One busy partition beside quiet ones does not.
	minFrequentPartitions = 1.5
	// maxParticipantBytes is the largest batch that ShareWhenBusy shares. A larger one would delay the
	// other partitions.
	maxParticipantBytes = 256 << 10
	// maxSharedOffsets keeps the offsets of one transaction well below the coordinator's limit, which is
	// about 6,800 in a batch of 1 MB.
	maxSharedOffsets = 2000
	// maxSharedBytes limits the total size of the batches in one shared transaction.
	maxSharedBytes = 16 << 20
	// slowExclusion is how long a partition commits separately after its leader delayed a shared
	// transaction.
	slowExclusion = 30 * time.Second
	// minSlowProduce is the time that a transaction's records may always take; see isSlowProduce.
	minSlowProduce = 100 * time.Millisecond
	// SlowLeaderTimeout is how long a shared transaction waits for the remaining leaders after the first
	// leader has responded to all its requests.
	SlowLeaderTimeout = time.Second
	// sharedAttemptTimeout limits all requests of one shared transaction together. It is generous
	// because, if all brokers are slow, falling back to one transaction per partition only adds load.
	// The fallback opens new connections, and the partitions should wait about 5 s for both.
	sharedAttemptTimeout = 4500 * time.Millisecond
	// SharedTimeout is the longest transaction timeout of the shared producer. It limits how long a crashed
	// member blocks the readers of its partitions if no takeover fences the shared ID.
	SharedTimeout = 10 * time.Second
	// sharedCloseTimeout limits the time spent aborting an open shared transaction at shutdown.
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

// applies reports whether a batch of the given size should join a shared transaction, given the
// average number of partitions that have something to commit.
func (s Sharing) applies(activePartitions float64, bytes int) bool {
	switch s {
	case ShareAlways:
		return true
	case ShareNever:
		return false
	}
	return activePartitions >= minActivePartitions && bytes <= maxParticipantBytes
}

// commitRate tells whether a member's partitions together have kept committing more than 200 times a second. Calls of Write
// join no round, so nothing else limits the transactions of a few busy partitions. The zero value is ready for use.
type commitRate struct {
	bucket wait.Bucket
}

const (
	frequentCommitGap = 5 * time.Millisecond
	// frequentCommitBurst is how far the commits must be ahead of that pace. A short burst keeps its separate transactions.
	frequentCommitBurst = time.Second
)

// count adds a partition's commit. The bucket's debt is limited, so that the rate is low again within a second of a pause.
func (r *commitRate) count(now time.Time) {
	if r.bucket.UntilFull(now) < 2*frequentCommitBurst {
		r.bucket.Take(now, frequentCommitGap)
	}
}

func (r *commitRate) isHigh(now time.Time) bool { return r.bucket.UntilFull(now) > frequentCommitBurst }

// isSlowProduce reports whether a transaction's records took much longer than its offset commit. Both are replicated writes,
// so a slow network or cluster delays them alike.
func isSlowProduce(produce, offsetCommit time.Duration) bool {
	return produce > max(8*offsetCommit, minSlowProduce)
}

// sharedStats describes recent shared transactions.
type sharedStats struct {
	lastParticipants int           // number of partitions in the last transaction
	missedLast       int           // number of partitions that were waiting when the last transaction committed
	avgDuration      time.Duration // exponential moving average
}

// record adds a shared transaction with count participants to the statistics. The first duration initializes
// the moving average.
func (s *sharedStats) record(count int, took time.Duration) {
	s.lastParticipants = count
	if s.avgDuration == 0 {
		s.avgDuration = took
	}
	s.avgDuration += (took - s.avgDuration) / 8
}

// gatherTimeout returns how long a transaction waits for as many participants as the last one had.
// Callers whose writes just completed usually write again within that time.
func (s *sharedStats) gatherTimeout() time.Duration { return min(s.avgDuration/2, 10*time.Millisecond) }

// mergeTimeout returns how much of gatherTimeout a transaction spends waiting for two sets of partitions: the
// participants of the last transaction, and the partitions that just missed it. Without this wait, the two sets
// would take turns, and each write would last two transactions.
//
// The timeout is short, because the last participants may have nothing more to write. It is zero if it would be
// below a millisecond, for which timers are too coarse.
func (s *sharedStats) mergeTimeout() time.Duration {
	if s.missedLast == 0 {
		return 0
	}
	return min(s.avgDuration/8, s.gatherTimeout()).Truncate(time.Millisecond)
}
