package persistence

import (
	"fmt"
	"strings"

	"github.com/kafkafence/persistence/internal/format"
)

// Mismatch is a disagreement between a group's committed offset, the snapshots
// and the input log, found when a partition is taken over. What is done about
// each is a Choice. It is an error, so that errors.Is(err, SnapshotsTruncated)
// tells which one ended Run; the *MismatchError in the chain has the numbers.
type Mismatch int

const (
	// OffsetMissing: there are snapshots, but the group has no committed
	// offset. It expired (offsets.retention.minutes), was deleted, or the
	// group has a new name.
	OffsetMissing Mismatch = iota
	// OffsetAhead: an operator's tool or another program committed the
	// offset, and it lies above what the snapshots account for. The events in
	// between are in no state.
	OffsetAhead
	// OffsetBehind: an operator's tool or another program committed the
	// offset, and it does not lie above what the snapshots account for, or they
	// do not say. Events are replayed.
	OffsetBehind
	// OffsetBelowInput: retention or DeleteRecords has removed the next event
	// from the input log, and maybe more, before they were processed.
	OffsetBelowInput
	// OffsetAboveInput: the input log ends below the offset: it was truncated,
	// or the topic was recreated.
	OffsetAboveInput
	// InputRecreated: the offset was committed, or the snapshots were written,
	// for an input topic with another topic id: that one was deleted, or is
	// another cluster's.
	InputRecreated
	// SourceAboveInput: a snapshot names a source event at or beyond the end
	// of the input log: the input was truncated or recreated, or the
	// snapshots come from somewhere else. Events below that source would
	// be taken for folded in.
	SourceAboveInput
	// SnapshotsTruncated: snapshots that the group's last commit vouches for are
	// gone: the log ends below them, by an unclean leader election or a lost disk,
	// or the snapshot topic is another one than it names, and was made anew.
	SnapshotsTruncated
	// SnapshotsEmptied: all that the group's last commit vouches for was
	// deleted from the snapshot log (DeleteRecords); or an operator's tool or
	// another program committed the offset, events lie below it, and there is no
	// snapshot at all. Accept is right for the latter if the service has never had
	// any state there: it is new and begins at an offset that was set for it.
	SnapshotsEmptied
	// ForeignSnapshots: another program wrote snapshots after this library's last commit, and
	// the input has unprocessed events. If that program folded them, as after a temporary return to
	// an old service, they would be counted twice. Accept is right for manual corrections. Tombstones
	// alone do not cause it.
	ForeignSnapshots
	// RebuildInterrupted: an earlier owner stopped while a Rebuild was deleting the
	// snapshots. By default the rebuild continues.
	RebuildInterrupted
)

// Choice is what a takeover does about a Mismatch.
type Choice int

const (
	// Fail ends Run with a *MismatchError. Nothing has been changed.
	Fail Choice = iota
	// Accept goes on with what is there.
	Accept
	// Resume goes on from the highest committable offset that the snapshots
	// which are there account for: events are replayed, and none is left out.
	// Only the input with the mismatch moves, unless snapshots were lost.
	// A fold must leave out those at or below its key's SourceOffset.
	Resume
	// Rebuild deletes the partition's snapshots and starts with the first event
	// that the input log still has. The next owner continues an interrupted rebuild. State from events that
	// retention has removed is lost. All keys are in memory meanwhile. Not for an input
	// that has grown: what a key had before is in another partition's events.
	Rebuild
	// Refuse leaves the partition alone, and nothing has been changed; the member's
	// others go on. Health shows it as StageRefused with the *MismatchError, which
	// Module.Partition returns too. Every few seconds the member looks again, and
	// takes the partition over once it would not be refused. While members run, no
	// tool can set the group's offset. With SourceAboveInput, all snapshots are read
	// at each takeover for it.
	Refuse
)

func (c Choice) String() string {
	if c < 0 || int(c) >= len(choiceNames) {
		return fmt.Sprintf("Choice(%d)", int(c))
	}
	return choiceNames[c]
}

var choiceNames = [...]string{"Fail", "Accept", "Resume", "Rebuild", "Refuse"}

type mismatchFacts struct {
	name, meaning, lost string
	choices             []Choice
	accept              string // what Accept does
}

// mismatches says for each what has happened, what is lost by it, what is allowed, and
// which the default is (the first).
var mismatches = [...]mismatchFacts{
	OffsetMissing: {"OffsetMissing", "snapshots exist, but the group has no committed offset",
		"The offset expired or was deleted, or the group is new. Only the snapshot headers can show which events were processed",
		[]Choice{Resume, Fail, Accept, Rebuild, Refuse}, "starts at kgo.ConsumeStartOffset; any skipped events will be missing from the state"},
	OffsetAhead: {"OffsetAhead", "a tool or another program moved the group's offset past the snapshots",
		"The events in between may be missing from the state",
		[]Choice{Fail, Accept, Resume, Rebuild, Refuse}, "continues at the group's offset; the skipped events will be missing from the state"},
	OffsetBehind: {"OffsetBehind", "a tool or another program set the group's offset",
		"No snapshot shows that events are skipped, but snapshots without source offsets are correct only if this offset is exact",
		[]Choice{Accept, Fail, Resume, Rebuild, Refuse}, "replays from the group's offset; outputs of events that are in no snapshot are produced again"},
	OffsetBelowInput: {"OffsetBelowInput", "events were deleted from the input log before they were processed",
		"Retention or DeleteRecords removed those events, and they are missing from the state",
		[]Choice{Fail, Accept, Rebuild, Refuse}, "continues with the first remaining event"},
	OffsetAboveInput: {"OffsetAboveInput", "the input log ends below the resume offset",
		"The log was truncated or the topic was recreated. New events below that offset would be skipped",
		[]Choice{Fail, Rebuild, Refuse}, ""},
	InputRecreated: {"InputRecreated", "the group's offset or the snapshots belong to a different input topic",
		"That topic was deleted or is on another cluster. The stored offsets may refer to different events in this topic",
		[]Choice{Fail, Accept, Rebuild, Refuse}, "uses the stored offsets, which is correct only for a copy with identical offsets; otherwise events are skipped or processed twice"},
	SourceAboveInput: {"SourceAboveInput", "a snapshot's source offset is beyond the end of the input log",
		"The input was truncated, or the snapshots come from another input. New events of that key up to that offset would be skipped as replays",
		[]Choice{Fail, Accept, Rebuild, Refuse}, "keeps the snapshots and skips those events"},
	SnapshotsTruncated: {"SnapshotsTruncated", "acknowledged snapshots are gone",
		"State may be missing. Likely causes: an unclean leader election, a lost disk, or a recreated or different snapshot topic",
		[]Choice{Fail, Accept, Resume, Rebuild, Refuse}, "continues at the group's offset without the lost state"},
	SnapshotsEmptied: {"SnapshotsEmptied", "events were processed, but their snapshots are gone",
		"State is missing, unless there never was any",
		[]Choice{Fail, Accept, Resume, Rebuild, Refuse}, "continues at the group's offset with any remaining snapshots, which is correct for a service that has had no state"},
	ForeignSnapshots: {"ForeignSnapshots", "another program has written snapshots since this service last committed",
		"They may already contain events that are about to be processed",
		[]Choice{Fail, Accept, Rebuild, Refuse}, "processes those events, which is correct only if the other program did not"},
	RebuildInterrupted: {"RebuildInterrupted", "a rebuild stopped after deleting only some of the snapshots",
		"The remaining snapshots are incomplete",
		[]Choice{Rebuild, Fail, Refuse}, ""},
}

func (m Mismatch) known() bool { return m >= 0 && int(m) < len(mismatches) }

// String is the constant's name.
func (m Mismatch) String() string {
	if !m.known() {
		return fmt.Sprintf("Mismatch(%d)", int(m))
	}
	return mismatches[m].name
}

func (m Mismatch) Error() string {
	if !m.known() {
		return m.String()
	}
	return mismatches[m].meaning
}

// Agreement is what has to agree when a partition is taken over. A number that
// is not known, or was not looked up, is -1.
type Agreement struct {
	Topic         string // input topic
	SnapshotTopic string // empty with Stateless
	Partition     int32

	Committed   int64  // the group's offset
	Metadata    string // of that commit
	InputStart  int64
	InputEnd    int64
	Start       int64 // of the snapshot log
	End         int64
	VouchedEnd  int64 // the snapshot log's end that the commit vouches for
	Committable int64 // the highest committable offset that the snapshots give
	Source      int64 // the highest source offset of the snapshots
	Foreign     int64 // the number of snapshots that another program wrote after this library's last one; 0 if not looked up

	// Topic ids as the metadata has them, empty if not known or not looked up.
	InputID     string
	SnapshotsID string
	SourceID    string // of the input topic that the newest snapshots name
}

// MismatchError says what a takeover or a recovery found. Its chain has the
// Mismatch, and ErrInput where the input cannot be read from the offset.
type MismatchError struct {
	Mismatch Mismatch
	Agreement
}

// summary describes the mismatch without giving advice.
func (e *MismatchError) summary() string {
	text := e.headline()
	if !e.Mismatch.known() {
		return text
	}
	return fmt.Sprintf("%s (%s). %s", text, e.numbers(), mismatches[e.Mismatch].lost)
}

func (e *MismatchError) subject() string {
	text := fmt.Sprintf("persistence: partition %d of %s", e.Partition, e.Topic)
	if e.SnapshotTopic != "" {
		text += ", snapshots in " + e.SnapshotTopic
	}
	return text
}

// failoverAdvice is the only advice for a mirrored cluster.
const failoverAdvice = "follow docs/failover.md, because offsets that a mirror has translated are not exact"

func (e *MismatchError) Error() string {
	meta, _ := format.ParseMetadata(e.Metadata)
	_, held := format.HeldFrom(e.Metadata)
	switch {
	case !e.Mismatch.known():
		return e.summary()
	case held && e.Mismatch == SnapshotsTruncated:
		return e.subject() + ": SnapshotsTruncated: fencectl repartition is running or was interrupted\nStop all members and run it again to finish moving the state. Until then, Refuse is the only safe choice"
	case format.TopicIDsDiffer(meta.Input, e.InputID) && format.TopicIDsDiffer(meta.Snapshots, e.SnapshotsID):
		return fmt.Sprintf("%s: %s: the group's offset was committed for topics with other topic IDs\nFound: %s.\nBoth the input and the snapshot topic differ, as on a mirror of another cluster. To fail over, %s",
			e.subject(), e.Mismatch.String(), e.numbers(), failoverAdvice)
	}
	var choices []string
	for _, c := range mismatches[e.Mismatch].choices {
		if does := e.effect(c); does != "" {
			choices = append(choices, fmt.Sprintf("OnMismatch(%s, %v) %s", e.Mismatch.String(), c, does))
		}
	}
	return fmt.Sprintf("%s\nFound: %s.\n%s.\nTo repair it, %s.\nOr start once with one of these choices, set in code or with %s=%s=CHOICE:\n  %s",
		e.headline(), e.numbers(), mismatches[e.Mismatch].lost, e.repair(), mismatchVariable, e.Mismatch.String(), strings.Join(choices, "\n  "))
}

// effect is what a choice does, and empty for Fail.
func (e *MismatchError) effect(c Choice) string {
	wipes, loses := "deletes the partition's snapshots and ", "state from older events is lost, and "
	if e.SnapshotTopic == "" {
		wipes, loses = "", ""
	}
	switch c {
	case Accept:
		if e.Mismatch == OffsetAhead && e.Foreign > 0 {
			return "continues at the group's offset, which is correct if the other program stopped there"
		}
		return mismatches[e.Mismatch].accept
	case Resume:
		if e.Foreign > 0 || e.Committable < 0 && e.Mismatch == OffsetMissing {
			return "cannot tell which events were processed, and may process some twice"
		}
		return "replays from the offset that the snapshots cover; no event is skipped, and outputs of events that are in no snapshot are produced again"
	case Rebuild:
		return wipes + "reprocesses the input from its log start; " + loses + "all outputs are produced again"
	case Refuse:
		return "leaves this partition unserved until the mismatch is resolved; the other partitions keep running"
	default:
		return ""
	}
}

// repair is what a person can do outside of the program. Each was carried out as it
// is written here: see internal/testing/scenario.
func (e *MismatchError) repair() string {
	cause := e.Mismatch
	if format.TopicIDsDiffer(e.SourceID, e.InputID) && cause != RebuildInterrupted {
		cause = InputRecreated // no offset in the snapshots is worth recommending
	}
	switch cause {
	case RebuildInterrupted:
		return "start the service with the default choice, which completes the rebuild"
	case SnapshotsTruncated, SnapshotsEmptied:
		return "stop all members, recreate the snapshot topic from a backup of its committed records, headers included, and delete the group's offsets; " +
			"the service then resumes from the offset that the backup covers"
	case OffsetBelowInput:
		return "write the lost events to the input again, if there is a copy, and start once with OnMismatch(OffsetBelowInput, Accept)"
	case OffsetAboveInput, InputRecreated, SourceAboveInput:
		if e.SnapshotTopic == "" {
			return "stop all members and set the group's offset to the next event to process"
		}
		return "on a mirrored cluster " + failoverAdvice + "; on the original cluster, stop all members, copy the snapshots to a new snapshot topic without the headers flow.sources and persistence.*, and set the group's offsets to the first events that are not in the snapshots; " +
			"this keeps the state and continues with this input's events"
	}
	if e.Foreign > 0 {
		return "stop the other program and all members, make sure that the group has the offsets at which that program stopped, and start once with OnMismatch(OffsetAhead, Accept)"
	}
	if e.Committable < 0 {
		return "stop all members and set the group's offset to the first event that is not in the snapshots"
	}
	set := fmt.Sprintf("stop all members and set the group's offset to %d", e.Committable)
	if e.Mismatch == OffsetBehind {
		set += ", and leave the choice at Accept"
	}
	return set
}

func (e *MismatchError) numbers() string {
	commit := "no offset is committed"
	if e.Committed >= 0 {
		commit = fmt.Sprintf("offset %d is committed", e.Committed)
	}
	input := fmt.Sprintf("the input log holds offsets %d to %d", e.InputStart, e.InputEnd)
	snapshots := fmt.Sprintf("the snapshot log holds offsets %d to %d", e.Start, e.End)
	switch e.Mismatch {
	case RebuildInterrupted:
		return snapshots
	case OffsetMissing, OffsetAhead, OffsetBehind, ForeignSnapshots:
		if e.Foreign > 0 {
			return fmt.Sprintf("%s, and another program wrote the newest %d snapshots", commit, e.Foreign)
		}
		if e.Committable < 0 {
			return commit + ", and no snapshot records which offsets it covers"
		}
		return fmt.Sprintf("%s, and the snapshots cover everything below %d", commit, e.Committable)
	case OffsetBelowInput, OffsetAboveInput:
		return fmt.Sprintf("the offset to resume from is %d, and %s", e.Committed, input)
	case InputRecreated:
		text := fmt.Sprintf("%s, and the input's topic ID is %s", commit, e.InputID)
		if e.SourceID != "" {
			text += ", but the snapshots record " + e.SourceID
		} else if meta, _ := format.ParseMetadata(e.Metadata); format.TopicIDsDiffer(meta.Input, e.InputID) {
			text += ", but the commit records " + meta.Input
		}
		return text
	case SourceAboveInput:
		return fmt.Sprintf("the highest source offset is %d, and %s", e.Source, input)
	}
	if e.VouchedEnd < 0 {
		return commit + ", and " + snapshots
	}
	text := fmt.Sprintf("%s, and the last commit requires everything below %d", snapshots, e.VouchedEnd)
	if meta, _ := format.ParseMetadata(e.Metadata); format.TopicIDsDiffer(meta.Snapshots, e.SnapshotsID) {
		text += fmt.Sprintf(" in topic ID %s, but this topic's ID is %s", meta.Snapshots, e.SnapshotsID)
	}
	return text
}

// Unwrap has the Mismatch, and ErrInput where that is what it amounts to.
func (e *MismatchError) Unwrap() []error {
	if e.Mismatch == OffsetBelowInput || e.Mismatch == OffsetAboveInput {
		return []error{e.Mismatch, ErrInput}
	}
	return []error{e.Mismatch}
}

// headline is the first line of the error: the partition, the mismatch and its cause.
func (e *MismatchError) headline() string {
	return fmt.Sprintf("%s: %s: %s", e.subject(), e.Mismatch.String(), e.Mismatch.Error())
}
