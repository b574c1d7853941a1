package reconcile

import (
	"fmt"
	"slices"
	"strings"
)

// This file lists the mismatches with their valid choices, and applies the choices that a user has made.

type mismatchSpec struct {
	name, cause, risk string
	choices           []Choice
	accept            string // describes the effect of Accept; empty if Accept is not valid
}

// mismatches is indexed by Mismatch. The first choice of each entry is the default.
var mismatches = [...]mismatchSpec{
	OffsetMissing: {
		name:    "OffsetMissing",
		cause:   "snapshots exist, but the group has no committed offset",
		risk:    "The offset expired or was deleted, or the group is new. Only the snapshot headers can show which events were processed",
		choices: []Choice{Resume, Fail, Accept, Rebuild, Refuse},
		accept:  "starts at kgo.ConsumeStartOffset; any skipped events will be missing from the state",
	},
	OffsetAhead: {
		name:    "OffsetAhead",
		cause:   "a tool or another program moved the group's offset past the snapshots",
		risk:    "The events in between may be missing from the state",
		choices: []Choice{Fail, Accept, Resume, Rebuild, Refuse},
		accept:  "continues at the group's offset; the skipped events will be missing from the state",
	},
	OffsetBehind: {
		name:    "OffsetBehind",
		cause:   "a tool or another program set the group's offset",
		risk:    "No snapshot shows that events are skipped, but snapshots without source offsets are correct only if this offset is exact",
		choices: []Choice{Accept, Fail, Resume, Rebuild, Refuse},
		accept:  "replays from the group's offset; outputs of events that are in no snapshot are produced again",
	},
	OffsetBelowInput: {
		name:    "OffsetBelowInput",
		cause:   "events were deleted from the input log before they were processed",
		risk:    "Retention or DeleteRecords removed those events, and they are missing from the state",
		choices: []Choice{Fail, Accept, Rebuild, Refuse},
		accept:  "continues with the first remaining event",
	},
	OffsetAboveInput: {
		name:    "OffsetAboveInput",
		cause:   "the input log ends below the resume offset",
		risk:    "The log was truncated or the topic was recreated, or a tool set the offset too high. New events below that offset would be skipped",
		choices: []Choice{Fail, Rebuild, Refuse},
	},
	InputRecreated: {
		name:    "InputRecreated",
		cause:   "the group's offset or the snapshots belong to a different input topic",
		risk:    "That topic has another name, was deleted or is on another cluster. The stored offsets may refer to different events in this topic",
		choices: []Choice{Fail, Accept, Rebuild, Refuse},
		accept:  "uses the stored offsets, which is correct only for a copy with identical offsets; otherwise events are skipped or processed twice",
	},
	SourceAboveInput: {
		name:    "SourceAboveInput",
		cause:   "a snapshot's source offset is beyond the end of the input log",
		risk:    "The input was truncated, or the snapshots come from another input. New events of that key up to that offset would be skipped as replays",
		choices: []Choice{Fail, Accept, Rebuild, Refuse},
		accept:  "keeps the snapshots and skips those events",
	},
	SnapshotsTruncated: {
		name:    "SnapshotsTruncated",
		cause:   "acknowledged snapshots are gone",
		risk:    "State may be missing. Likely causes: an unclean leader election, a lost disk, or a recreated or different snapshot topic",
		choices: []Choice{Fail, Accept, Resume, Rebuild, Refuse},
		accept:  "continues at the group's offset without the lost state",
	},
	SnapshotsEmptied: {
		name:    "SnapshotsEmptied",
		cause:   "events were processed, but their snapshots are gone",
		risk:    "State is missing, unless there never was any",
		choices: []Choice{Fail, Accept, Resume, Rebuild, Refuse},
		accept:  "continues at the group's offset with any remaining snapshots; the other keys start without a state, which is correct for a service that has had none",
	},
	ForeignSnapshots: {
		name:    "ForeignSnapshots",
		cause:   "another program has written snapshots since this service last committed",
		risk:    "Those snapshots may already contain events that are about to be processed",
		choices: []Choice{Fail, Accept, Rebuild, Refuse},
		accept:  "processes those events, which is correct only if the other program did not",
	},
	RebuildInterrupted: {
		name:    "RebuildInterrupted",
		cause:   "a rebuild stopped after deleting only some of the snapshots",
		risk:    "The remaining snapshots are incomplete",
		choices: []Choice{Rebuild, Fail, Refuse},
	},
	TombstonesExpired: {
		name:    "TombstonesExpired",
		cause:   "tombstones that the replay needs are gone",
		risk:    "The events of deleted keys would be processed twice. Likely cause: the partition had no owner for longer than delete.retention.ms",
		choices: []Choice{Fail, Accept, Rebuild, Refuse},
		accept: "reprocesses the deleted keys' events from the resume offset onwards, starting with an empty state; " +
			"their outputs may be repeated or differ",
	},
	PartitionCountChanged: {
		name:    "PartitionCountChanged",
		cause:   "partitions were added to the topics, but the state was not moved",
		risk:    "The keys that now belong in other partitions would start with empty state",
		choices: []Choice{Fail, Accept},
		accept:  "leaves each state in its partition, which is correct only if the producers keep each key in its partition too",
	},
	SplitKey: { // found by package placement, and never by Decide
		name:    "SplitKey",
		cause:   "a record's key has its state in another partition",
		risk:    "The key would start with empty state",
		choices: []Choice{Fail, Accept},
		accept:  "gives the key a second state",
	},
}

func (m Mismatch) known() bool { return m >= 0 && int(m) < len(mismatches) }

func (m Mismatch) String() string {
	if !m.known() {
		return fmt.Sprintf("Mismatch(%d)", int(m))
	}
	return mismatches[m].name
}

// Cause describes the cause in one line.
func (m Mismatch) Cause() string {
	if !m.known() {
		return m.String()
	}
	return mismatches[m].cause
}

func (c Choice) String() string {
	if c < 0 || int(c) >= len(choiceNames) {
		return fmt.Sprintf("Choice(%d)", int(c))
	}
	return choiceNames[c]
}

var choiceNames = [...]string{"Fail", "Accept", "Resume", "Rebuild", "Refuse"}

// Override replaces the default choice for a mismatch.
type Override struct {
	Mismatch Mismatch
	Choice   Choice
}

// Check returns an error if the choice is not valid for the mismatch.
func (o Override) Check() error {
	if !o.Mismatch.known() {
		return fmt.Errorf("OnMismatch(%v, %v): unknown mismatch", o.Mismatch, o.Choice)
	}
	allowed := mismatches[o.Mismatch].choices
	if !slices.Contains(allowed, o.Choice) {
		return fmt.Errorf("OnMismatch(%v, %v): only %v are allowed", o.Mismatch, o.Choice, allowed)
	}
	return nil
}

// Overrides reports whether one of overrides is for m.
func Overrides(m Mismatch, overrides []Override) bool {
	return slices.ContainsFunc(overrides, func(o Override) bool { return o.Mismatch == m })
}

// Choose returns the choice of the last override for m, or else the default.
func Choose(m Mismatch, overrides []Override) Choice {
	for _, o := range slices.Backward(overrides) {
		if o.Mismatch == m {
			return o.Choice
		}
	}
	return mismatches[m].choices[0]
}

// Variable is the environment variable that overrides OnMismatch.
const Variable = "PERSISTENCE_ON_MISMATCH"

// ParseOverrides parses the value of Variable, such as
// "OffsetAhead=Resume,SnapshotsEmptied=Accept".
func ParseOverrides(text string) (all []Override, err error) {
	for part := range strings.SplitSeq(text, ",") {
		name, choice, _ := strings.Cut(strings.TrimSpace(part), "=")
		m := slices.IndexFunc(mismatches[:], func(m mismatchSpec) bool { return m.name == name })
		c := slices.Index(choiceNames[:], choice)
		if m < 0 || c < 0 {
			return nil, fmt.Errorf("%s=%s: invalid entry %q; use comma-separated MISMATCH=CHOICE pairs, such as OffsetAhead=Resume", Variable, text, part)
		}
		all = append(all, Override{Mismatch(m), Choice(c)})
	}
	return all, nil
}
