package persistence

import (
	"errors"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/errdefs"
)

// Errors that callers act on. They arrive wrapped, in a *WriteError where a
// write failed, together with the broker's own error where there was one: test
// with errors.Is.
var (
	// ErrFenced means that the group coordinator went on refusing this
	// ownership's generation, or that another owner has committed since:
	// the partition is somebody else's, or will be. The handle is dead, and
	// its state must be thrown away; if the member is still assigned the
	// partition, the module takes it over anew and starts a new handler. A
	// fence that the ownership survives is no error at all (see
	// Trace.FenceSurvived).
	ErrFenced = errdefs.ErrFenced

	// ErrRevoked means that the partition is being given up. From Poll it is
	// the signal to flush and return: writes still work. From a write it
	// means that the ownership is over.
	ErrRevoked = errdefs.ErrRevoked

	// ErrLost means that the group threw this member out, or that the
	// session ended in an error: the partition is somebody else's already.
	// Nothing more can be written and nothing was flushed. It is also the error during
	// a broker outage, after which the module takes its partitions over again.
	ErrLost = errdefs.ErrLost

	// ErrClosed means that the module was closed or its Run ended.
	ErrClosed = errdefs.ErrClosed

	// ErrNotJoined means that the member had no live generation, so that the
	// coordinator would not have checked the commit. Nothing was sent.
	ErrNotJoined = errdefs.ErrNotJoined

	// ErrNotOwned means that this member does not own the partition, or has
	// not finished taking it over.
	ErrNotOwned = errors.New("partition not owned by this member")

	// ErrUnknownOutcome marks a write that may or may not have committed: the
	// caller stopped waiting, or the ownership ended before a lost reply
	// could be settled. A write's error without it means that the write
	// certainly did not happen and never will.
	ErrUnknownOutcome = errdefs.ErrUnknownOutcome

	// ErrRecordTooLarge means that a record exceeds what the topic or the
	// client accepts. Only its own caller fails, with a *RefusedError that says
	// which record it is.
	ErrRecordTooLarge = errdefs.ErrRecordTooLarge

	// ErrProducerConflict means that another producer with the same
	// transactional id keeps taking over although the membership does not
	// change: most likely a second service with the same
	// TransactionalIDPrefix. Run ends with it.
	ErrProducerConflict = errdefs.ErrProducerConflict

	// ErrPartitionMismatch means that the input and the snapshot topic do not
	// have the same number of partitions, so that a key's state would not
	// be in the partition of its events. Where the input has grown, fencectl repartition
	// moves the states.
	ErrPartitionMismatch = errdefs.ErrPartitionMismatch

	// ErrStateless means that a module with Stateless was asked for something
	// that needs snapshots.
	ErrStateless = errors.New("the module is Stateless: it has no snapshots")

	// ErrInput means that the input position is not in the log any more, or
	// never was: retention passed it, or the topic was recreated. The library
	// never moves to another position by itself; see OnMismatch.
	ErrInput = errdefs.ErrInput

	// ErrInputUnreadable means that the input position is in the log, and that
	// only an operator can make it readable: the broker does not allow it, or
	// a batch is damaged or too large for this client. The text says what to
	// do, and the chain has the cause. What may pass was given 30 s.
	ErrInputUnreadable = errdefs.ErrInputUnreadable
)

// WriteError is the error of Write, Delete and Apply. Its chain holds the
// reason. If errors.Is(err, ErrUnknownOutcome), the write may have committed;
// otherwise it certainly did not and never will.
type WriteError struct {
	Topic      string // input topic
	Partition  int32
	Generation int32 // the last one used or known, 0 if none
	Err        error
}

func (e *WriteError) Error() string {
	outcome := "write failed"
	if errors.Is(e.Err, ErrUnknownOutcome) {
		outcome = "write unconfirmed"
	}
	return fmt.Sprintf("persistence: partition %d of %s (generation %d): %s: %v", e.Partition, e.Topic, e.Generation, outcome, e.Err)
}

func (e *WriteError) Unwrap() error { return e.Err }

// UnflushedError lists what was not flushed when a member ended, since RevokeTimeout
// had passed or Close's context had ended. Run and Close return it. The next owner
// processes it again.
type UnflushedError struct {
	Partitions []Unflushed
	Err        error // why there was no more time
}

// Unflushed is one partition of an UnflushedError.
type Unflushed struct {
	Topic          string // input
	Partition      int32
	Writes         int   // writes that were queued or in flight
	HandlerRunning bool  // the handler had not returned
	Committable    int64 // advanced to, but not committed; -1 if nothing was left
}

func (e *UnflushedError) Error() string {
	var b strings.Builder
	fmt.Fprintf(&b, "persistence: closed before everything was flushed (%v):", e.Err)
	for i, p := range e.Partitions {
		if i > 0 {
			b.WriteByte(',')
		}
		fmt.Fprintf(&b, " partition %d: %d writes", p.Partition, p.Writes)
		if p.HandlerRunning {
			b.WriteString(", handler still running")
		}
		if p.Committable >= 0 {
			fmt.Fprintf(&b, ", offset %d of %s not committed", p.Committable, p.Topic)
		}
	}
	return b.String()
}

func (e *UnflushedError) Unwrap() error { return e.Err }

// RefusedError lists the records of a batch that can never be written as they are: too large, a
// timestamp that the topic does not take, no key for a compacted topic, a topic name that Kafka does
// not allow. It is in the chain of the *WriteError of the batch, of which nothing was written; without
// these records the rest can be. What is no record's own fault, such as a topic that does not
// exist or a missing right, fails a write without it.
//
// errors.Is finds the reasons: ErrRecordTooLarge, and those of brokers as in package kerr.
type RefusedError struct {
	// Records are those that were found in one attempt, in the batch's order. Once they are
	// left out, there may be further ones.
	Records []RefusedRecord
}

// RefusedRecord is one record of a RefusedError.
type RefusedRecord struct {
	Snapshot int    // index in Batch.Snapshots; -1: it is an output
	Output   int    // index in Batch.Outputs; -1: it is a snapshot
	Topic    string // it was for; empty if it has none
	Key      []byte // the caller's own; not to be changed
	Size     int    // bytes, as counted against Limit; 0: not known
	Limit    int    // 0: not known
	Err      error  // the reason
}

func (r *RefusedRecord) String() string {
	var b strings.Builder
	if r.Snapshot >= 0 {
		fmt.Fprintf(&b, "snapshot %d", r.Snapshot)
	} else {
		fmt.Fprintf(&b, "output %d", r.Output)
	}
	if len(r.Key) > 0 {
		fmt.Fprintf(&b, ", key %.64q", r.Key)
	}
	if r.Limit == 0 && r.Topic != "" { // else the reason says it
		fmt.Fprintf(&b, ", for topic %s", r.Topic)
		if r.Size > 0 {
			fmt.Fprintf(&b, ", %d bytes", r.Size)
		}
	}
	fmt.Fprintf(&b, ": %v", r.Err)
	switch {
	case errors.Is(r.Err, ErrRecordTooLarge):
		b.WriteString("; make it smaller, or raise the limit")
	case errors.Is(r.Err, kerr.InvalidTimestamp):
		b.WriteString("; change the record's Timestamp, or raise the topic's message.timestamp.before.max.ms or message.timestamp.after.max.ms")
	}
	return b.String()
}

// maxNamed is how many records an error's text names.
const maxNamed = 3

func (e *RefusedError) Error() string {
	var b strings.Builder
	for i := range e.Records {
		if i == maxNamed {
			fmt.Fprintf(&b, "; and %d more", len(e.Records)-maxNamed)
			break
		}
		if i > 0 {
			b.WriteString("; ")
		}
		b.WriteString(e.Records[i].String())
	}
	return b.String()
}

// Unwrap returns the reasons.
func (e *RefusedError) Unwrap() []error {
	reasons := make([]error, len(e.Records))
	for i := range e.Records {
		reasons[i] = e.Records[i].Err
	}
	return reasons
}
