package reconcile

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
)

// This file has the texts that explain a finding to an operator.

// SeveralChoicesAdvice follows the explanations of different mismatches that were found together.
const SeveralChoicesAdvice = "A choice applies only to its own mismatch, so set one for each mismatch above; in the variable, separate them with commas"

// CheckSnapshotTopicAdvice precedes the remedies if the last commit was made with another snapshot topic.
const CheckSnapshotTopicAdvice = "first check SnapshotTopic, because the group last used another snapshot topic, as after a deploy was rolled back"

// Explain gives the cause in the first line. The following lines give the offsets, the risk, the
// manual repair and the available choices.
func (f Finding) Explain() string {
	meta, _ := format.ParseMetadata(f.Metadata)
	_, repartitioning := format.ParseRepartitionLock(f.Metadata)
	switch {
	case !f.Mismatch.known():
		return f.Summary()
	case meta.BacklogIn != "":
		return fmt.Sprintf("%s: %s: fencectl repartition has copied this input's backlog to %s\n"+
			"Stop all members, and follow the steps that it has printed to continue with that topic", f.subject(), f.Mismatch, meta.BacklogIn)
	case repartitioning && f.Mismatch == SnapshotsTruncated:
		return f.subject() + ": SnapshotsTruncated: fencectl repartition is running or was interrupted\n" +
			"Stop all members and run it again to finish moving the state. Until then, Refuse is the only safe choice"
	case meta.IsCopyLock():
		return fmt.Sprintf("%s: %s: fencectl copy-state is running or was interrupted\n"+
			"Stop all members and run it again to finish the copy to %s", f.subject(), f.Mismatch, meta.Copy.Topic)
	case meta.Copy.Topic != "" && meta.Copy.Topic != f.SnapshotTopic:
		return fmt.Sprintf("%s: %s: fencectl copy-state has set the group's offsets for another snapshot topic\n"+
			"Start the service with the snapshot topic %s", f.subject(), f.Mismatch, meta.Copy.Topic)
	case f.IsOnMirror():
		return fmt.Sprintf("%s: %s: the group's offset was committed for topics with other topic IDs\n"+
			"Found: %s.\n"+
			"Both the input and the snapshot topic differ, as on a mirror of another cluster. "+
			"To fail over, follow %s, because offsets that a mirror has translated are not exact",
			f.subject(), f.Mismatch, f.evidence(), errdefs.FailoverGuide)
	}

	situation := f.headline()
	if f.usedOtherSnapshotTopic() {
		situation += "; " + CheckSnapshotTopicAdvice
	}
	situation += fmt.Sprintf("\nFound: %s.\n%s.", f.evidence(), f.risk())
	if f.mayBeOnMirror() {
		situation += "\nIf this cluster is a mirror, follow " + errdefs.FailoverGuide + " instead of the following advice."
	}

	var choices []string
	for _, c := range mismatches[f.Mismatch].choices {
		if f.isOffered(c) {
			choices = append(choices, fmt.Sprintf("OnMismatch(%s, %v) %s", f.Mismatch, c, f.Effect(c)))
		}
	}
	return fmt.Sprintf("%s\nTo repair it, %s.\nOr start once with one of these choices, set in code or with %s=%s=CHOICE:\n  %s",
		situation, f.repair(), Variable, f.Mismatch, strings.Join(choices, "\n  "))
}

// IsOnMirror reports whether the group's commit was made for another input and another snapshot topic. Kafka deletes
// a topic's offsets with the topic, so the commit has been copied from another cluster.
func (a Agreement) IsOnMirror() bool {
	meta, _ := format.ParseMetadata(a.Metadata)
	return format.TopicIDsDiffer(meta.Input, a.InputID) && format.TopicIDsDiffer(meta.Snapshots, a.SnapshotsID)
}

// mayBeOnMirror reports whether a mirror is a possible cause. Only a stored ID of this very input rules that out.
func (f Finding) mayBeOnMirror() bool {
	meta, _ := format.ParseMetadata(f.Metadata)
	isSameInput := f.InputID != "" && cmp.Or(f.SourceID, meta.Input) == f.InputID

	// A service that has accepted a mirror's offsets stores the new ID, and may find only later that the input is too short.
	mayBeCopied := !isSameInput || f.Mismatch.replacesInput()
	return mayBeCopied && f.Mismatch != PartitionCountChanged && !f.hasStraySnapshots()
}

// isOffered reports whether a valid choice can get the service past the mismatch.
func (f Finding) isOffered(c Choice) bool {
	if f.Mismatch == OffsetAhead && c == Accept {
		return !f.isBeyondInput() // the service cannot continue at such an offset
	}
	if c == Resume {
		// It would apply the offset of another topic, or replay nothing because the newest snapshots remain.
		hasNewest := f.hasLostOldest() && f.Start < f.End
		return !format.TopicIDsDiffer(f.SourceID, f.InputID) && !(f.Mismatch == SnapshotsEmptied && hasNewest)
	}
	return c != Fail
}

// hasStraySnapshots reports whether snapshots of another input were added to the topic after the service had begun to use this input.
func (f Finding) hasStraySnapshots() bool {
	meta, _ := format.ParseMetadata(f.Metadata)
	return f.Mismatch == InputRecreated && meta.Input == f.InputID && meta.Snapshots == f.SnapshotsID && format.TopicIDsDiffer(f.SourceID, f.InputID)
}

func (f Finding) risk() string {
	if f.hasStraySnapshots() {
		return "A mirror or another service has written those snapshots to this service's topic. They may have replaced newer states"
	}
	return mismatches[f.Mismatch].risk
}

func (f Finding) isBeyondInput() bool { return f.InputEnd >= 0 && f.Committed > f.InputEnd }

// isOnlyOffsetWrong reports whether a tool has set the offset beyond an input that still reaches as far as the snapshots.
func (f Finding) isOnlyOffsetWrong() bool {
	meta, hasState := format.ParseMetadata(f.Metadata)
	isByLibrary := hasState || meta.Primary != ""
	snapshotsFitInput := f.Committable >= 0 && f.Committable <= f.InputEnd && !IsSourceAbove(f.Source, f.InputEnd)
	return f.isBeyondInput() && !isByLibrary && snapshotsFitInput
}

// headline is the first line of the error: the partition, the mismatch and its cause.
func (f Finding) headline() string {
	return fmt.Sprintf("%s: %s: %s", f.subject(), f.Mismatch, f.Mismatch.Cause())
}

// Summary describes the mismatch in one line without advice, for logs.
func (f Finding) Summary() string {
	text := f.headline()
	if !f.Mismatch.known() {
		return text
	}
	return fmt.Sprintf("%s (%s). %s", text, f.evidence(), f.risk())
}

func (f Finding) subject() string {
	text := fmt.Sprintf("persistence: partition %d of %s", f.Partition, f.Topic)
	if f.SnapshotTopic != "" {
		text += ", snapshots in " + f.SnapshotTopic
	}
	return text
}

// Effect describes what a choice does about this mismatch. It is empty for Fail.
func (f Finding) Effect(c Choice) string {
	switch c {
	case Accept:
		if f.Mismatch == OffsetAhead && f.Foreign > 0 {
			return "continues at the group's offset, which is correct if the other program stopped there"
		}
		if f.hasStraySnapshots() {
			return "keeps those snapshots; the states that they have replaced are lost, and their keys' events may be skipped"
		}
		return mismatches[f.Mismatch].accept
	case Resume:
		noOffsetAnywhere := f.Committable < 0 && f.Mismatch == OffsetMissing
		if f.Foreign > 0 || noOffsetAnywhere {
			return "cannot tell which events were processed, and may process some twice"
		}
		snapshotsAreLost := f.Mismatch == SnapshotsEmptied || f.Mismatch == SnapshotsTruncated
		const replays = "replays from the offset that any remaining snapshots cover, and produces the outputs again"
		if snapshotsAreLost && f.Committable < 0 && f.InputStart > 0 {
			return replays + "; if none remain, it starts at the input's log start, and state from older events is lost"
		}
		if snapshotsAreLost {
			return replays + "; no event is skipped"
		}
		return "continues at the last offset that the snapshot topic has recorded; no event is skipped"
	case Rebuild:
		if f.SnapshotTopic == "" { // a stateless service
			return "reprocesses the input from its log start; all outputs are produced again"
		}
		return "deletes the partition's snapshots and reprocesses the input from its log start, " + errdefs.RebuildCondition +
			" and has not gained partitions since its oldest event; state from older events is lost, and all outputs are produced again"
	case Refuse:
		return "leaves this partition unserved until the mismatch is resolved; the other partitions keep running"
	default:
		return ""
	}
}

// repair describes how an operator can fix the mismatch. The tests in internal/testing/scenario
// follow these instructions, so change them together.
func (f Finding) repair() string {
	if f.hasStraySnapshots() {
		return "stop the program that writes them, and then choose Rebuild, or restore a backup from before them (see docs/operate/runbooks.md)"
	}

	cause := f.Mismatch
	if cause == OffsetAboveInput && f.isOnlyOffsetWrong() {
		cause = OffsetAhead
	}
	if format.TopicIDsDiffer(f.SourceID, f.InputID) && cause != RebuildInterrupted {
		cause = InputRecreated // the offsets in the snapshots belong to another topic and must not be recommended
	}

	switch cause {
	case RebuildInterrupted:
		return "start the service with the default choice, which completes the rebuild"
	case SnapshotsTruncated, SnapshotsEmptied:
		return "stop all members, recreate the snapshot topic from a backup of its committed records, headers included, and delete the group's offsets; " +
			"the service then resumes from the offset that the backup covers; start it without kgo.ConsumeStartOffset, " +
			"which would apply to a partition that is empty in the backup"
	case TombstonesExpired:
		return "raise the snapshot topic's delete.retention.ms above the longest downtime, start once with OnMismatch(TombstonesExpired, Accept), " +
			"and correct the outputs and states of the keys whose events are repeated"
	case PartitionCountChanged:
		if meta, _ := format.ParseMetadata(f.Metadata); len(meta.Secondary) > 0 {
			return "start a new service on a copy of the inputs, because the state of several inputs cannot be moved"
		}
		return "stop all members and run fencectl repartition (see docs/operate/runbooks.md#more-partitions-for-the-input), " +
			"which needs a service with a single input; keep the group's offsets until then (offsets.retention.minutes)"
	case OffsetBelowInput:
		return "write the lost events to the input again, if there is a copy, and start once with OnMismatch(OffsetBelowInput, Accept)"
	case OffsetAboveInput, InputRecreated, SourceAboveInput:
		if f.SnapshotTopic == "" {
			return "stop all members and set the group's offset to the next event to process"
		}
		return "run fencectl copy-state for a loop or flow (see docs/operate/runbooks.md#another-input-for-the-same-state), " +
			"or else do its work by hand: stop all members, " +
			"copy the snapshots to a new snapshot topic without the headers flow.sources and persistence.*, " +
			"and set the group's offsets to the first events that are not in the snapshots; " +
			"the header persistence.kind must stay, because it marks the records of collections; " +
			"also keep persistence.stream-time, so that closed windows stay closed; " +
			"this keeps the state and continues with this input's events"
	}

	// The other mismatches are repaired by setting the group's offset.
	if f.Foreign > 0 {
		return "stop the other program and all members, make sure that the group has the offsets at which that program stopped, " +
			"and start once with OnMismatch(OffsetAhead, Accept)"
	}
	if f.Committable < 0 {
		return "stop all members and set the group's offset to the first event that is not in the snapshots"
	}
	advice := fmt.Sprintf("stop all members and set the group's offset to %d", f.Committable)
	if f.Mismatch == OffsetBehind {
		advice += ", and leave the choice at Accept"
	}
	return advice
}

// evidence describes the offsets and topic IDs that show the mismatch.
func (f Finding) evidence() string {
	commit := "no offset is committed"
	if f.Committed >= 0 {
		commit = fmt.Sprintf("offset %d is committed", f.Committed)
	}
	input := fmt.Sprintf("the input log holds offsets %d to %d", f.InputStart, f.InputEnd)
	snapshots := fmt.Sprintf("the snapshot log holds offsets %d to %d", f.Start, f.End)

	switch f.Mismatch {
	case RebuildInterrupted:
		return snapshots
	case PartitionCountChanged:
		if meta, _ := format.ParseMetadata(f.Metadata); meta.Partitions > 0 {
			return fmt.Sprintf("the state was written when the topics had %d partitions", meta.Partitions)
		}
		return "the state was written when the topics had fewer partitions"
	case TombstonesExpired:
		return fmt.Sprintf("the offset to resume from is %d, %s, and the snapshot log has fewer tombstones for those events than at the last commit",
			f.Committed, input)
	case OffsetMissing, OffsetAhead, OffsetBehind, ForeignSnapshots:
		if f.Foreign > 0 {
			return fmt.Sprintf("%s, and another program wrote the newest %d snapshots", commit, f.Foreign)
		}
		if f.Committable < 0 {
			return commit + ", and no snapshot records which offsets it covers"
		}
		return fmt.Sprintf("%s, and the snapshots cover everything below %d", commit, f.Committable)
	case OffsetBelowInput, OffsetAboveInput:
		text := fmt.Sprintf("the offset to resume from is %d, and %s", f.Committed, input)
		if f.Mismatch == OffsetBelowInput && f.Source >= f.Committed {
			text += fmt.Sprintf("; a snapshot contains the event at offset %d, so events up to there may have been processed, "+
				"and would count twice if you wrote them again", f.Source)
		}
		return text
	case InputRecreated:
		text := fmt.Sprintf("%s, and the input's topic ID is %s", commit, f.InputID)
		if f.SourceID != "" {
			text += ", but the snapshots record " + f.SourceID
		} else if meta, _ := format.ParseMetadata(f.Metadata); format.TopicIDsDiffer(meta.Input, f.InputID) {
			text += ", but the commit records " + meta.Input
		}
		return text
	case SourceAboveInput:
		return fmt.Sprintf("the highest source offset is %d, and %s", f.Source, input)
	}

	// The mismatch is SnapshotsTruncated or SnapshotsEmptied.
	if f.VouchedEnd < 0 {
		return commit + ", and " + snapshots
	}
	meta, _ := format.ParseMetadata(f.Metadata)
	text := fmt.Sprintf("%s, and the last commit requires everything below %d", snapshots, f.VouchedEnd)
	if meta.Start > 0 {
		text += fmt.Sprintf(" from %d on", meta.Start)
	}
	if format.TopicIDsDiffer(meta.Snapshots, f.SnapshotsID) {
		text += fmt.Sprintf(" in topic ID %s, but this topic's ID is %s", meta.Snapshots, f.SnapshotsID)
	}
	return text
}
