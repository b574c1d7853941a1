package persistence

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/state/consumer/keyorder"
	"github.com/kafkafence/persistence/internal/state/pollloop"
	"github.com/kafkafence/persistence/internal/state/reconcile"
)

// This file defines the errors: the sentinels, the types for writes and the shutdown, and the mismatches that a takeover can
// find, which internal/state/reconcile detects. RecoveryStalledError is in deadline.go, and HandlerStuckError in health.go.

// Sentinel errors. Test for them with [errors.Is]: they are usually wrapped, together with the
// broker's error if there was one. A failed write wraps them in a [*WriteError].
var (
	// ErrFenced means that this member is a stale owner: the group coordinator kept rejecting its
	// generation, or another owner has committed since its takeover. The handle is closed, and the
	// handler must discard its state and return. If the partition is still assigned to this member, the
	// module takes it over again and starts a new handler. A rejection that succeeds on retry is not an
	// error; see Trace.FenceSurvived.
	ErrFenced = errdefs.ErrFenced

	// ErrRevoked means that the group has revoked the partition. If Poll returns it, writes still work, and the
	// handler should flush and return. If a write returns it, the ownership has ended.
	ErrRevoked = errdefs.ErrRevoked

	// ErrLost means that the member was removed from the group or its session failed, so the partition may
	// already have another owner. Nothing was flushed, and all further writes fail.
	//
	// ErrLost is also returned if a write or a recovery times out during an outage. The module then takes the
	// partition over again; see OutageTimeout. The call that timed out wraps the cause in its error. Later
	// calls include only the text of the cause, so kerr.IsRetriable is false for their errors.
	ErrLost = errdefs.ErrLost

	// ErrClosed means that the module is shutting down or has shut down. As with ErrRevoked, a handler
	// that receives it from Poll can still flush.
	ErrClosed = errdefs.ErrClosed

	// ErrNotJoined means that the member had no current generation, so the coordinator could not have
	// fenced the write. Nothing was sent.
	ErrNotJoined = errdefs.ErrNotJoined

	// ErrNotOwned means that this member does not own the partition, or has not finished taking it over.
	//
	// If Module.Recover, Write or Apply returns ErrNotOwned, the ownership that the context
	// belongs to has ended. This is not a failure: drop the record and continue, because the record is
	// redelivered to the next owner. The error also matches the reason, such as ErrRevoked or ErrFenced. All
	// later calls for the same ownership fail too.
	//
	// If an outage has ended the ownership, the errors from the methods of Partition also match ErrNotOwned.
	ErrNotOwned = errdefs.ErrNotOwned

	// ErrUnknownOutcome marks a write that may or may not have committed: the caller stopped waiting, or
	// a response was lost and the outcome could not be determined. A write that fails without
	// ErrUnknownOutcome did not commit and never will.
	ErrUnknownOutcome = errdefs.ErrUnknownOutcome

	// ErrKeyOrder means that records have used one state concurrently or out of order, in a program that uses
	// Module.Recover. Nothing was written or marked as done. The error names the state.
	//
	// It occurs only under Module.Run. The typical cause is a worker pool that ignores keys: stop the program, and
	// route all records of a key to the same worker. The module detects two cases:
	//
	//   - A snapshot is based on a result of Recover, but another record has written the key since. The write
	//     fails.
	//   - A later record of the key was written before the program looked at an earlier record. A write, Done,
	//     Advance or Batch.Through for the earlier record fails. The state lacks the earlier record, so this
	//     error also stops the module.
	//
	// You may write several times after one Recover. The module does not check writes to keys that the record
	// has not recovered, or records that were already done when Recover was called. A handler can therefore keep
	// using the context of a finished record, for example to delete an expired key. A concurrent update of the key can
	// overwrite such a write. For the atomic loops, see docs/loop/states.md#forgetting-idle-keys.
	//
	// A handler may process further records while its last Write or Apply is in flight, under these rules:
	//
	//   - Remember the values of the write in flight, because Recover does not return them yet. The module does
	//     not check this rule.
	//   - Wait for the write in flight before you start the next write.
	//   - Set Batch.Through to the last record that you have processed. You may omit Through if you process
	//     records on the polling goroutine and write once per poll.
	ErrKeyOrder = keyorder.ErrRule

	// ErrRecordTooLarge means that a record exceeds the size limit of the topic or the client. Only the
	// write that contains the record fails, with a *RefusedError that identifies it. If only the brokers
	// reject a record of an atomic loop or a dead letter, the module fails too.
	ErrRecordTooLarge = errdefs.ErrRecordTooLarge

	// ErrProducerConflict means that the partition's producer is fenced repeatedly although the group is not
	// rebalancing. This error ends Run. Most likely, another service uses the same TransactionalIDPrefix. If
	// not, the brokers may be ignoring the group generation, which you can check with fencectl doctor --probe.
	ErrProducerConflict = errdefs.ErrProducerConflict

	// ErrPartitionMismatch means that the inputs and the snapshot topic have different partition counts,
	// so a key's state would not be in the same partition as its events. If partitions were added to the
	// input, move the state with fencectl repartition. A running loop or flow stops with this error if the
	// input grows to a count that is no multiple of the old count. With several inputs, timers, expiry, ticks or event time,
	// it stops for any growth. See also [PartitionCountChanged].
	ErrPartitionMismatch = errdefs.ErrPartitionMismatch

	// ErrStateless means that a Stateless module was asked to write or recover snapshots.
	ErrStateless = errdefs.ErrStateless

	// ErrSnapshotFormat means that this program cannot interpret a partition's state. Either a newer release
	// wrote the state, or the state includes a flow's collections and the handler is not a flow. The partition
	// is refused (see StageRefused), and keeps its state and offset. A flow.View returns this error only for
	// state that a newer release wrote.
	ErrSnapshotFormat = errdefs.ErrSnapshotFormat

	// ErrInput means that the offset to read is not in the input log, because retention deleted it or
	// the topic was truncated or recreated. The library never resets an offset automatically; see
	// OnMismatch.
	ErrInput = errdefs.ErrInput

	// ErrInputUnreadable means that the offset is in the input log, but cannot be read until an operator
	// intervenes: access is denied, or a batch is corrupt or too large for this client. The error wraps
	// the cause and states the remedy. Causes that may be transient are first retried for 30 s.
	ErrInputUnreadable = errdefs.ErrInputUnreadable
)

// WriteError is the error type of the Write and Apply methods of [Partition] and [Module]. It
// wraps the cause. If errors.Is(err, ErrUnknownOutcome), the write may have committed; otherwise it
// did not and never will.
type WriteError struct {
	Topic      string // primary input topic
	Partition  int32
	Generation int32 // last group generation used or known; 0 if none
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

// SubmitError reports the failure of a write whose caller does not wait for the commit: that of an atomic loop's call, or of
// [Module.DeadLetter]. Topic, Partition and Offset identify the input record. If a whole transaction has failed, they
// identify its first record. Offset is -1 for a tick.
//
// Err is a [*WriteError]. If it wraps a [*RefusedError], the indexes in the RefusedError refer to the batch of
// the identified record.
type SubmitError struct {
	Topic     string
	Partition int32
	Offset    int64
	Err       error
}

func (e *SubmitError) Error() string {
	if e.Offset < 0 {
		return fmt.Sprintf("the batch of a tick in partition %d of %s: %v", e.Partition, e.Topic, e.Err)
	}
	return fmt.Sprintf("the batch submitted for offset %d of %s: %v", e.Offset, e.Topic, e.Err)
}

func (e *SubmitError) Unwrap() error { return e.Err }

// withRestartAdvice adds the ways to get past a submitted batch to its *WriteError, if a record was refused.
// isLimitUnreadable reports whether the module has failed to read a topic's max.message.bytes.
func withRestartAdvice(err error, kind pollloop.Kind, isLimitUnreadable func(topic string) bool) error {
	write, isWrite := err.(*WriteError)
	refused, isRefused := errors.AsType[*RefusedError](err)
	if !isWrite || !isRefused {
		return err
	}
	if errors.Is(err, errdefs.ErrClock) { // the next record would be refused too
		return err
	}

	advice := "return nil for it or pass it to Module.DeadLetter"
	if !kind.IsAtomic() { // a handler submits only dead letters
		advice = "finish it with Partition.Done instead of DeadLetter"
	}
	if errors.Is(err, kerr.MessageTooLarge) {
		advice += ", or set kgo.ProducerBatchMaxBytesFn below the limit, so that the module rejects the batch immediately"
	}

	hasUnknownLimit := func(r RefusedRecord) bool {
		return errors.Is(r.Err, kerr.MessageTooLarge) && isLimitUnreadable(r.Topic)
	}
	if i := slices.IndexFunc(refused.Records, hasUnknownLimit); i >= 0 {
		advice += "; the module could not read the limit of " + refused.Records[i].Topic + ", so check that the ACLs allow DescribeConfigs on the topic"
	}

	advised := *write
	advised.Err = fmt.Errorf("%w; a restart fails in the same way until the record or the limit changes; to skip the record, %s", write.Err, advice)
	return &advised
}

// UnflushedError lists the work that was not committed at shutdown because [RevokeTimeout] expired, a write
// timed out or has an unknown outcome, or the context passed to Close was canceled. [Module.Run] and [Module.Close] return it.
// The next owner reprocesses the affected events.
//
// Partitions that were lost, for example because all brokers refuse connections, are not listed.
type UnflushedError struct {
	Partitions []Unflushed
	Err        error // why the flush was cut short
}

// Unflushed describes the uncommitted work of one partition in an [UnflushedError].
type Unflushed struct {
	Topic          string // input topic
	Partition      int32
	Writes         int   // writes that were queued or in flight
	HandlerRunning bool  // the handler had not returned
	Committable    int64 // offset that was advanced to but not committed; -1 if none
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

// RefusedError lists the records of a batch that can never be written as they are, for example
// because a record is too large, has a timestamp outside the topic's limits, lacks a key for a
// compacted topic, or has an invalid topic name. It is wrapped in the batch's [*WriteError]. Nothing
// in the batch was written, and the caller may retry without these records.
//
// Failures that are not caused by a record, such as a missing topic or ACL, do not produce a
// RefusedError.
//
// [errors.Is] matches the cause of each record, such as [ErrRecordTooLarge] or a broker error from
// package kerr.
type RefusedError struct {
	// Records are the invalid records found in one attempt, in batch order. A retry without them may
	// find more.
	Records []RefusedRecord
}

// RefusedRecord identifies one record of a [RefusedError].
type RefusedRecord struct {
	Snapshot int    // index in Batch.Snapshots; -1 for an output
	Output   int    // index in Batch.Outputs; -1 for a snapshot
	Topic    string // destination topic; empty if the record has none
	Key      []byte // the record's key; do not modify
	Size     int    // size in bytes, as counted against Limit; 0 if unknown
	Limit    int    // size limit in bytes; 0 if unknown
	Err      error  // why the record was refused
}

// String describes the record, the cause and, if one is known, the remedy.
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
	if r.Limit == 0 && r.Topic != "" { // a size error already names the topic and the size
		fmt.Fprintf(&b, ", for topic %s", r.Topic)
		if r.Size > 0 {
			fmt.Fprintf(&b, ", %d bytes", r.Size)
		}
	}
	fmt.Fprintf(&b, ": %v", r.Err)
	switch {
	case r.Limit == 0 && errors.Is(r.Err, kerr.MessageTooLarge):
		b.WriteString("; make it smaller, or raise the limit, which is the topic's max.message.bytes")
	case errors.Is(r.Err, kerr.RecordListTooLarge):
		b.WriteString("; make it smaller, or raise the limit, which is the topic's segment.bytes")
	case errors.Is(r.Err, ErrRecordTooLarge):
		b.WriteString("; make it smaller, or raise the limit")
	case errors.Is(r.Err, errdefs.ErrClock): // it has its own remedy
	case errors.Is(r.Err, kerr.InvalidTimestamp):
		b.WriteString("; change the record's Timestamp, or raise the topic's message.timestamp.before.max.ms or message.timestamp.after.max.ms")
	}
	return b.String()
}

// maxRecordsInMessage limits how many records RefusedError.Error describes.
const maxRecordsInMessage = 3

func (e *RefusedError) Error() string {
	var b strings.Builder
	for i := range e.Records {
		if i == maxRecordsInMessage {
			fmt.Fprintf(&b, "; and %d more", len(e.Records)-maxRecordsInMessage)
			break
		}
		if i > 0 {
			b.WriteString("; ")
		}
		b.WriteString(e.Records[i].String())
	}
	return b.String()
}

// Unwrap returns the cause of each refused record.
func (e *RefusedError) Unwrap() []error {
	reasons := make([]error, len(e.Records))
	for i := range e.Records {
		reasons[i] = e.Records[i].Err
	}
	return reasons
}

// ErrTransient marks a temporary failure that is not caused by the event, such as an outage of a schema
// registry. Wrap it in the error that your codec or function returns:
//
//	return fmt.Errorf("%w: %w", persistence.ErrTransient, err)
//
// Flows, transforms, jobs and the PostgreSQL sink then log the error, and retry with backoff until the call
// succeeds or the partition is released. They neither write a dead letter nor stop. A test driver returns the
// error instead of retrying.
var ErrTransient = errors.New("transient failure")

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
	// Under Module.ProcessSequentially and Module.ProcessAtomically, the default is Resume if the snapshots cover events
	// from that offset on, so that a reset repeats none of those. To reprocess the input on purpose, choose Rebuild.
	//
	// For example, offset 90 wrote the last snapshot, offset 95 became a dead letter, and you rewind the group to 0.
	// The partition resumes after the records that committed with that dead letter, at offset 96 or later.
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
	// SnapshotsEmptied means that DeleteRecords or retention removed snapshots on which the last commit depends.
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
	// SplitKey means that a record's key has no state in the record's partition, but has one where the partitioner of the
	// stored states puts the key. The usual cause is a second producer with another partitioner. Unlike the other mismatches,
	// it concerns one record, which can become a dead letter: [Module.Recover], a read of a [State], or the event of a flow
	// or job fails with [ErrPartitioner]. Accept gives such keys a second state.
	//
	// A key in its expected partition is not checked. For any other, the member reads the expected partition of the snapshot
	// topic, and keeps about 20 bytes for each of its keys, outside [MemoryBudget]. So a key still gets two states if its misplaced
	// record comes first, or if both records are processed at about the same time. Health.SplitKeys reports those.
	SplitKey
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
