package persistence

import (
	"errors"
	"fmt"

	"github.com/kafkafence/persistence/internal/state/reconcile"
)

// This file defines the inconsistencies that a takeover can find, and the choices for handling them.
// internal/state/reconcile detects and explains them.

// Mismatch is a kind of inconsistency between the group's committed offset, the snapshots and the
// input log. A takeover detects mismatches and applies the [Choice] set with [OnMismatch]. The
// default is [Fail] unless stated below.
//
// Mismatch implements error, so you can test which mismatch ended Run, as in errors.Is(err,
// SnapshotsTruncated). The [*MismatchError] in the same error chain has the offsets.
type Mismatch int

const (
	// OffsetMissing means that snapshots exist, but the group has no committed offset. The offset
	// expired (offsets.retention.minutes) or was deleted, or the group was renamed. The default is
	// Resume.
	OffsetMissing Mismatch = iota
	// OffsetAhead means that a tool or another program committed an offset beyond the events that the
	// snapshots cover. The events in between would be missing from the state.
	OffsetAhead
	// OffsetBehind means that a tool or another program committed an offset within the events that the
	// snapshots cover, or that the snapshots do not record what they cover. The default is Accept,
	// which replays the events.
	//
	// Under Module.ProcessSequentially, the default is Resume if the snapshots cover events from that offset on, so
	// that a reset repeats none of those. To reprocess the input on purpose, choose Rebuild.
	//
	// For example, offset 90 wrote the last snapshot, offset 95 became a dead letter, and you rewind the group to 0.
	// The partition resumes after the records that committed with that snapshot, at offset 91 or later. If offset 95
	// is processed again, "fencectl redrive" withholds its old dead letter.
	OffsetBehind
	// OffsetBelowInput means that retention or DeleteRecords removed events from the input log before
	// they were processed.
	OffsetBelowInput
	// OffsetAboveInput means that the input log ends below the resume offset. The log was truncated, or
	// the topic was recreated.
	OffsetAboveInput
	// InputRecreated means that the committed offset or the snapshots refer to an input topic with a
	// different topic ID. That topic has another name, was deleted or is on another cluster.
	//
	// It also occurs if such snapshots arrive later, for example from a mirror that was started again. Only the last
	// snapshot of a transaction names its input, so compaction can remove the evidence before the next recovery.
	//
	// An input that is removed, recreated and added again is detected only if it is among the four most
	// recently removed inputs, and no external tool has committed the group's offsets. Otherwise its new
	// events can be mistaken for replays.
	InputRecreated
	// SourceAboveInput means that a snapshot's source offset is at or beyond the end of the input log.
	// The input was truncated or recreated, or the snapshots come from another input. New events up to
	// that offset would be skipped as replays.
	SourceAboveInput
	// SnapshotsTruncated means that snapshots on which the last commit depends are gone. Either the
	// snapshot log ends below the offset recorded in the commit, after an unclean leader election or a
	// lost disk, or the snapshot topic was recreated or replaced.
	//
	// On brokers whose transaction markers occupy no offset, unlike Apache Kafka's, the report can be wrong
	// if the last owner wrote snapshots in only one or two transactions. This also takes a compacted last
	// record, an abort around that owner's takeover, or an earlier commit that counts no markers, such as a tool's.
	SnapshotsTruncated
	// SnapshotsEmptied means that DeleteRecords removed all snapshots on which the last commit depends.
	// It also occurs if a tool or another program committed an offset past the start of the input and no
	// snapshots exist. In that case, Accept is correct for a new service that is meant to start at that
	// offset.
	SnapshotsEmptied
	// ForeignSnapshots means that another program wrote snapshots after this library's last commit, and that
	// the input has unprocessed events. If the other program has already applied these events, for example
	// during a temporary rollback to an old service, they would be counted twice. Choose Accept if the
	// snapshots are manual corrections. Tombstones alone do not cause this mismatch.
	ForeignSnapshots
	// RebuildInterrupted means that a previous owner stopped while a Rebuild was deleting the snapshots.
	// The default is Rebuild, which continues it.
	RebuildInterrupted
	// TombstonesExpired means that events above the committed offset have deleted keys, and that the
	// tombstones of those keys are gone. Only a tombstone shows that a deleted key's events were
	// processed, so the replay would repeat their outputs. This happens if a service stops while a slow
	// key holds the offset back, and stays stopped for longer than the snapshot topic's
	// delete.retention.ms. There is no mismatch if the member's local store still has the tombstones.
	//
	// A loop or a flow can miss this mismatch if the committed offset has expired too, and the partition's
	// newest snapshot was itself an expired tombstone or was written by fencectl.
	TombstonesExpired
	// PartitionCountChanged means that partitions were added to the input and to the snapshot topic of a loop or flow, but
	// that "fencectl repartition" has not moved the state. The keys that now belong elsewhere would start with empty state.
	// Neither an offset reset nor a rebuild from the same input resolves it.
	// A loop whose records have no keys continues, so its producers must not choose partitions by anything that the state depends on.
	//
	// Choose Accept only if your producers keep each key in its partition. The service then also keeps running while its input
	// grows, and does not stop with [ErrPartitionMismatch].
	PartitionCountChanged
)

// String returns the name of the constant.
func (m Mismatch) String() string { return reconcile.Mismatch(m).String() }

// Error describes the cause in one line.
func (m Mismatch) Error() string { return reconcile.Mismatch(m).Cause() }

// Choice selects what a takeover does about a [Mismatch]. Not every choice is valid for every
// mismatch; the text of a [MismatchError] lists the alternatives to Fail and their effects.
type Choice int

const (
	// Fail ends Run with a *MismatchError. Offsets and snapshots are unchanged.
	Fail Choice = iota
	// Accept continues with the existing snapshots and offset. Depending on the mismatch, events may be
	// skipped or processed twice.
	Accept
	// Resume continues from the highest committable offset recorded in the remaining snapshots. Events are
	// redelivered, but none is skipped, so your code must ignore events at or below their key's SourceOffset.
	// Only the input with the mismatch is repositioned, unless snapshots were lost.
	Resume
	// Rebuild deletes the partition's snapshots and reprocesses the input from its log start. State from
	// events that retention has removed is lost, and all outputs are produced again. All keys are held
	// in memory during the deletion. The next owner continues an interrupted rebuild.
	//
	// Do not use it after partitions were added to the input: a key's earlier events are then in another
	// partition.
	Rebuild
	// Refuse leaves the partition unserved and unchanged, while the member serves its other partitions.
	// Health reports StageRefused with the *MismatchError, which Module.Partition also returns. The
	// member checks again every 5 s, and takes the partition over once the mismatch is resolved. Note
	// that Kafka does not let tools set a group's offsets while members are running. Choosing Refuse for
	// SourceAboveInput makes every takeover scan all snapshots.
	Refuse
)

func (c Choice) String() string { return reconcile.Choice(c).String() }

// Agreement contains the offsets and topic IDs that a takeover compares for one input partition. An
// offset that is unknown or was not looked up is -1.
type Agreement struct {
	Topic         string // input topic
	SnapshotTopic string // empty with Stateless
	Partition     int32

	Committed   int64  // the group's committed offset
	Metadata    string // metadata of the committed offset
	InputStart  int64  // start offset of the input log
	InputEnd    int64  // end offset of the input log
	Start       int64  // start offset of the snapshot log
	End         int64  // end offset of the snapshot log
	VouchedEnd  int64  // minimum end offset of the snapshot log, as recorded in the commit
	Committable int64  // highest committable input offset recorded in the snapshots
	Source      int64  // highest SourceOffset of the snapshots
	Foreign     int64  // number of snapshots that another program wrote after this library's last one; 0 if not looked up

	// Topic IDs, encoded as in commit metadata. Each is empty if it is unknown or was not looked up.
	InputID     string
	SnapshotsID string
	SourceID    string // the input's topic ID according to the newest snapshots, or to those that contradict InputID
}

// MismatchError reports a [Mismatch] found by a takeover or a recovery. It wraps the Mismatch, and
// also [ErrInput] if the resume offset is outside the input log.
type MismatchError struct {
	Mismatch Mismatch
	Agreement
}

// Error gives the cause in the first line. The following lines give the offsets, the risk, the
// manual repair and the available choices.
func (e *MismatchError) Error() string { return e.finding().Explain() }

// Unwrap returns the Mismatch, and also [ErrInput] for [OffsetBelowInput] and [OffsetAboveInput].
func (e *MismatchError) Unwrap() []error {
	if e.Mismatch == OffsetBelowInput || e.Mismatch == OffsetAboveInput {
		return []error{e.Mismatch, ErrInput}
	}
	return []error{e.Mismatch}
}

func (e *MismatchError) finding() reconcile.Finding {
	return reconcile.Finding{Mismatch: reconcile.Mismatch(e.Mismatch), Agreement: reconcile.Agreement(e.Agreement)}
}

// decide calls reconcile.Decide with the public types of choice.
func decide(facts reconcile.Facts, choice func(Mismatch) Choice) reconcile.Plan {
	return reconcile.Decide(facts, func(m reconcile.Mismatch) reconcile.Choice { return reconcile.Choice(choice(Mismatch(m))) })
}

func newMismatchError(f reconcile.Finding) *MismatchError {
	return &MismatchError{Mismatch(f.Mismatch), Agreement(f.Agreement)}
}

// planError returns the reason why a takeover must stop, or nil. It is a *mismatchRefusal if only this partition is
// affected.
func planError(facts reconcile.Facts, plan reconcile.Plan) error {
	join := func(c reconcile.Choice) error {
		var all []error
		for _, f := range plan.Findings {
			if f.Choice == c {
				all = append(all, newMismatchError(f))
			}
		}
		return errors.Join(all...)
	}
	switch plan.Outcome {
	case reconcile.Failed:
		if plan.FailsForSeveralMismatches() {
			return fmt.Errorf("%w\n%s", join(reconcile.Fail), reconcile.SeveralChoicesAdvice)
		}
		return join(reconcile.Fail)
	case reconcile.Refused:
		return &mismatchRefusal{join(reconcile.Refuse), facts}
	}
	return nil
}

// mismatchRefusal is the error of a takeover that the choice Refuse has stopped.
type mismatchRefusal struct {
	error
	facts reconcile.Facts // the facts that led to the refusal, for recheckMismatch
}

func (r *mismatchRefusal) Unwrap() error { return r.error }

// reportMismatch logs and traces a mismatch and the choice applied to it.
func (p *Partition) reportMismatch(e *MismatchError, c Choice) {
	if c != Fail && c != Refuse { // these two are logged as the error of Run or of the partition
		p.log.Warn("mismatch between committed offset, snapshots and input",
			"mismatch", e.Mismatch.String(), "choice", c,
			"error", e.finding().Summary(), "effect", e.finding().Effect(reconcile.Choice(c)))
	}
	p.m.cfg.trace.Mismatch(MismatchInfo{MismatchError: e, Choice: c})
}

// onSourceAboveInput reports that a recovered source offset lies beyond the end of its input, and fails the recovery
// if the choice for that is Fail. With Rebuild or Refuse, the takeover has already made this check.
func (p *Partition) onSourceAboveInput(found reconcile.Agreement) error {
	e := &MismatchError{SourceAboveInput, Agreement(found)}
	choice := p.m.cfg.choice(SourceAboveInput)
	p.reportMismatch(e, choice)
	if choice == Fail {
		return e
	}
	return nil
}
