package redrive

import "errors"

type Tally struct {
	Replayed  map[TopicPartition]int // replayed records by target partition
	Skipped   int                    // dead letters that were filtered out or have no record
	Malformed int                    // invalid records skipped because of Config.SkipMalformed
	Failures  []Failure              // selected dead letters that cannot be replayed, or that a job has refused again

	Duplicates  int // dead letters that were left out because their record was replayed before
	Unconfirmed int // those of a job's replayed records whose outcome is not known; see Plan.Confirm
}

func newTally() Tally { return Tally{Replayed: make(map[TopicPartition]int)} }

func (t *Tally) add(other Tally) {
	for to, n := range other.Replayed {
		t.Replayed[to] += n
	}
	t.Skipped += other.Skipped
	t.Malformed += other.Malformed
	t.Duplicates += other.Duplicates
	t.Failures = append(t.Failures, other.Failures...)
}

func (t *Tally) TotalReplayed() (n int) {
	for _, count := range t.Replayed {
		n += count
	}
	return n
}

// Failure is a dead letter that cannot be replayed. It does not block the others.
type Failure struct {
	Partition      int32 // partition of the dead letter
	Offset         int64 // offset of the dead letter
	Original       TopicPartition
	OriginalOffset int64
	Err            error
}

func (t *Tally) addFailure(l DeadLetter, err error) {
	t.Failures = append(t.Failures, failureOf(l, err))
}

// addLeftOut counts a letter that is a duplicate, or is withheld.
func (t *Tally) addLeftOut(l DeadLetter, reason error) {
	if errors.Is(reason, errDuplicate) {
		t.Duplicates++
		return
	}
	t.addFailure(l, reason)
}

func failureOf(l DeadLetter, err error) Failure {
	return Failure{Partition: l.Partition, Offset: l.Offset, Original: l.Original, OriginalOffset: l.OriginalOffset, Err: err}
}
