package commit

import (
	"context"
	"time"

	"github.com/kafkafence/persistence/internal/errdefs"
)

// What a refusal means depends on where in the transaction it came, and is decided here,
// without Kafka, clock or goroutine:
//
//	offset commit   a generation error asks who owns the partition: wait for
//	                the answer (the handle closes, or the generation moves).
//	                Nothing of the batch is in any log yet.
//	produce         a producer fence: the transaction will never be committed.
//	                What a refusal is about, the producer says (see refused.go).
//	end             any error: it may have committed. Settle before anything
//	                else.
//
// The handle is checked after the generation was read, so that a partition that was
// given up in order is refused at once, here.

// stage is where in a transaction an error came up.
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

// outcome is what an error means for the batch.
type outcome int

const (
	// committed: no error.
	committed outcome = iota
	// askOwnership: the generation was refused. Ask again in the same
	// transaction once a newer one is known; fenced if none comes.
	generationRejected
	// producerGone: the producer was fenced, or its transaction ended without
	// it. Nothing landed; replace the producer and try again.
	producerGone
	// refused: some writes can never be made (see refused.go). Nothing landed. The
	// others are tried again without them.
	recordsRejected
	// impossible: the commit will never be accepted, whatever the batch.
	nonRetriable
	// unlanded: anything else before the end. Nothing landed; replace the
	// producer and try again.
	notCommitted
	// unsettled: the transaction may have committed.
	outcomeUnknown
)

// classify decides what an error at a stage means.
func classify(s stage, err error) outcome {
	switch {
	case err == nil:
		return committed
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

// A producer that is fenced again and again while the membership stands still and nobody
// else commits the partition's offset has a rival with the same transactional id, in
// another group or for another topic. Between two of the rival's turns a few commits may go
// undisturbed, since each replaces a producer first. A timeout of its own transaction looks
// the same, but does not come in a row: many such commits, or a while, are the end of one.
const (
	maxProducerFences   = 5
	producerFenceWindow = time.Minute
	cleanCommitsToReset = 10
)

// conflictDetector counts producer fences in a row.
type conflictDetector struct {
	generation   int32
	fences       int
	lastFence    time.Time
	cleanCommits int // undisturbed, since then
}

// recordFence notes a fence and reports whether it must be a rival's.
func (d *conflictDetector) recordFence(generation int32, now time.Time) bool {
	if generation != d.generation || now.Sub(d.lastFence) > producerFenceWindow {
		*d = conflictDetector{generation: generation}
	}
	d.lastFence, d.cleanCommits = now, 0
	d.fences++
	return d.fences >= maxProducerFences
}

// recordCleanCommit notes a transaction that committed at once.
func (d *conflictDetector) recordCleanCommit() {
	if d.cleanCommits++; d.cleanCommits >= cleanCommitsToReset {
		d.fences = 0
	}
}

// OwnershipWait bounds how long a refused generation may stay refused: three
// heartbeats, by which a member that was thrown out, or whose group went on
// without it, has been told. Under KIP-848 the broker sets the interval; its
// default is 5 s.
func OwnershipWait(heartbeat time.Duration, serverSide bool) time.Duration {
	if serverSide {
		heartbeat = max(heartbeat, 5*time.Second)
	}
	return 3 * heartbeat
}

// waitResult is how the wait for an ownership question ended.
type waitResult int

const (
	generationChanged waitResult = iota // a newer generation, with the handle open
	ownershipEnded                      // the handle closed
	waitTimedOut                        // the bound passed, or there is no live generation
)

// awaitNextGeneration waits until the live generation differs from refused, the
// handle closes, or the bound passes. live must be read before open is asked.
func awaitNextGeneration(ctx context.Context, timeout time.Duration, rejected int32, currentGeneration func() int32, checkOwned func() error) waitResult {
	deadline := time.NewTimer(timeout)
	defer deadline.Stop()
	tick := time.NewTicker(2 * time.Millisecond)
	defer tick.Stop()
	for {
		generation := currentGeneration()
		if checkOwned() != nil {
			return ownershipEnded
		}
		if generation > 0 && generation != rejected {
			return generationChanged
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return ownershipEnded
		case <-deadline.C:
			return waitTimedOut
		}
	}
}
