package commit

import (
	"errors"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// stage is the step of a transaction at which an error occurred.
type stage int

const (
	stageBegin stage = iota
	stageOffsets
	stageProduce
	stageEnd
)

func (s stage) String() string {
	return [...]string{"starting the transaction", "committing the offset", "producing", "ending the transaction"}[s]
}

// outcome is what the result of a transaction attempt means for its batch.
type outcome int

const (
	// committed means that the transaction, or the step of it that was run, succeeded.
	committed outcome = iota
	// generationRejected means that this member's ownership is in doubt. From classify, it says that the
	// group coordinator rejected the generation, and the request is repeated in the next one. As the
	// outcome of a whole attempt it is final: no newer generation arrived or another owner has
	// committed, so the ownership is fenced.
	generationRejected
	// producerGone means that the producer was fenced or its transaction is no longer valid. Nothing was
	// committed. The producer is replaced and the batch is retried.
	producerGone
	// recordsRejected means that some writes can never succeed (see rejectedWrites). Nothing was
	// committed. The other writes are retried without them.
	recordsRejected
	// nonRetriable means that a retry would fail whatever the batch holds, for example because of a
	// missing ACL. Nothing was committed.
	nonRetriable
	// notCommitted is any other failure after which the transaction has certainly not committed. The
	// producer is replaced and the batch is retried.
	notCommitted
	// outcomeUnknown means that EndTxn failed, so the transaction may have committed.
	outcomeUnknown
)

// classify maps an error to an outcome. The stage matters in two cases. Any error from EndTxn leaves
// the outcome unknown, and it must be resolved before a retry. A membership error from the offset
// commit may only mean that a rebalance is in progress.
func classify(s stage, err error) outcome {
	switch {
	case err == nil:
		return committed
	case errors.Is(err, errOtherParticipant): // at any stage, this means that EndTxn was not sent
		return notCommitted
	case s == stageEnd:
		return outcomeUnknown
	case s == stageOffsets && errdefs.IsMembershipError(err):
		return generationRejected
	case errdefs.IsProducerGone(err):
		return producerGone
	case errdefs.IsNonRetriable(err):
		return nonRetriable
	default:
		return notCommitted
	}
}

// Thresholds of conflictDetector.
const (
	// maxProducerFences is the number of consecutive fences that indicates a conflict.
	maxProducerFences = 5
	// producerFenceWindow is the time without a fence after which the count restarts.
	producerFenceWindow = time.Minute
	// cleanCommitsToReset is the number of first-attempt commits after which the count restarts. A few
	// succeed even during a conflict, while the other side replaces its producer.
	cleanCommitsToReset = 10
	// minUnconfirmedConflict is how long fences must last if nothing commits between them. A stale owner and
	// its successor also fence each other, until the backoff lets one of them reach the group coordinator.
	minUnconfirmedConflict = 2 * time.Second
)

// conflictDetector detects a second service, in another group or on another topic, that uses the
// same transactional ID. The symptom is a producer that is fenced repeatedly while the generation is
// unchanged and no other owner commits. A transaction timeout also fences the producer, but not many
// times in a row.
type conflictDetector struct {
	generation   int32
	fences       int
	firstFence   time.Time
	lastFence    time.Time
	confirmed    bool // a transaction has committed since firstFence, so the generation was valid
	cleanCommits int  // commits that succeeded at the first attempt since lastFence
}

// recordFence counts that the producer was fenced, and reports whether the recent fences indicate another
// service with the same transactional ID.
func (d *conflictDetector) recordFence(generation int32, now time.Time) bool {
	// A rebalance explains a fence, and fences that are far apart are unrelated.
	startsNewSeries := generation != d.generation || now.Sub(d.lastFence) > producerFenceWindow
	if startsNewSeries {
		*d = conflictDetector{generation: generation}
	}
	if d.fences == 0 {
		d.firstFence = now
		d.confirmed = false
	}

	d.fences++
	d.lastFence = now
	d.cleanCommits = 0

	// A stale owner and its successor also fence each other for a moment. Rule that out: either a commit has
	// proved the generation valid, or the fences have lasted too long for a takeover.
	outlastsTakeover := now.Sub(d.firstFence) >= minUnconfirmedConflict
	return d.fences >= maxProducerFences && (d.confirmed || outlastsTakeover)
}

// recordCommit counts a transaction that committed after the given number of attempts. Any commit proves that
// the generation is valid, but only a series of commits without retries clears the count of fences.
func (d *conflictDetector) recordCommit(attempts int) {
	d.confirmed = true
	if attempts > 1 {
		return
	}

	d.cleanCommits++
	if d.cleanCommits >= cleanCommitsToReset {
		d.fences = 0
	}
}
