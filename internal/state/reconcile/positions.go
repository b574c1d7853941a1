package reconcile

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// PositionRules describes a service that ends each transaction with a position record, as the steps of a job do.
type PositionRules struct {
	HasNoState  bool // the snapshot topic holds nothing but the position
	ReadsLinks  bool // processed input is purged, so the state cannot be rebuilt
	WritesLinks bool // other services would count a replayed event twice

	NewJobRemedy string // advises to start over, and says what that costs

	// IsExpiringLink reports whether an input is a link from which retention may delete unprocessed records. It may be nil.
	IsExpiringLink func(topic string) bool
}

// Position returns the commit metadata in the snapshot log's last record, if the log was scanned and that is a position.
// Each transaction ends with a position, so it describes the last commit of this library.
func (f *Facts) Position() string {
	if f.Scanned == nil {
		return ""
	}
	return f.Scanned.Position
}

// HasLostCommit reports whether a step without state has committed a transaction after the group's last commit. Kafka can commit
// the records and lose the offsets, for example if it skips a marker. The step could not recognize the events of a replay.
// Decide asks for the Tail or a scan if events and records follow the commit. Without either, the result is false.
func (f *Facts) HasLostCommit() bool {
	summary := cmp.Or(f.Scanned, f.Tail)
	if !f.hasOnlyPositions() || summary == nil {
		return false
	}

	// A tool can move an offset back and keep its metadata. The log end in that metadata then still covers the position.
	commit, byLibrary := format.ParseMetadata(f.Committed.Metadata)
	followsCommit := summary.LastOffset >= f.requiredEnd(commit.End, commit.Markers)
	if !byLibrary || !followsCommit {
		return false
	}

	for i, in := range f.Inputs() {
		isSameTopic := !format.TopicIDsDiffer(summary.Input(i, in.Input).ID, in.InputID)
		if isSameTopic && summary.PositionOffset(i, in.Input) > in.Committed.Offset {
			return true
		}
	}
	return false
}

func (f *Facts) hasOnlyPositions() bool { return f.Positions != nil && f.Positions.HasNoState }

// WithoutCommits returns the facts as they would be if the group's offsets had expired, so that the position record replaces them.
// The choice for OffsetMissing does not apply, because the operator has made it for another situation.
func (f Facts) WithoutCommits() Facts {
	none := wire.Commit{Offset: offsets.NoPosition, Epoch: wire.NoEpoch}
	f.ignoresCommits = true
	f.Committed = none
	f.Secondary = slices.Clone(f.Secondary)
	for i := range f.Secondary {
		f.Secondary[i].Committed = none
	}
	return f
}

// HadJobFormat2 reports whether the last commit or the position has format.Metadata.JobFormat2.
func (f *Facts) HadJobFormat2() bool {
	commit, _ := format.ParseMetadata(f.Committed.Metadata)
	position, _ := format.ParseMetadata(f.Position())
	return commit.JobFormat2 || position.JobFormat2
}

// choiceWithoutState replaces Fail for the mismatches that endanger only state. It also replaces a Resume that would send events
// to links again, although the group's offset is intact.
func (f *Facts) choiceWithoutState(m Mismatch, choice func(Mismatch) Choice) Choice {
	chosen := choice(m)
	rewindsLinks := chosen == Resume && m.losesSnapshots() && f.Positions.WritesLinks
	if chosen != Fail && !rewindsLinks {
		return chosen
	}

	switch m {
	case SnapshotsTruncated, SnapshotsEmptied:
		return Accept
	case OffsetAhead:
		if f.Position() == "" {
			return Accept
		}
	case InputRecreated:
		// Kafka deletes a topic's offsets with it, so a missing offset means that the new topic is unread.
		if f.Committed.Offset < 0 && !f.Positions.WritesLinks {
			return Rebuild
		}
	}
	return Fail
}

// LosesSnapshots reports whether the plan has found that the snapshot log lacks what the last commit has recorded.
func (p Plan) LosesSnapshots() bool {
	return slices.ContainsFunc(p.Findings, func(f Finding) bool { return f.Mismatch.losesSnapshots() })
}

func (m Mismatch) losesSnapshots() bool { return m == SnapshotsTruncated || m == SnapshotsEmptied }

// CheckNoReplay returns an error if a service with PositionRules that followed the plan would process events a second time.
func CheckNoReplay(f Facts, plan Plan) error {
	rules := f.Positions
	if plan.Rebuild {
		if rules.ReadsLinks || rules.WritesLinks {
			return errors.New("a step with links cannot be rebuilt, because links keep only recent events; start without the choice Rebuild")
		}
		return nil
	}
	commit, byLibrary := f.parseCommit()
	if byLibrary {
		return nil
	}

	// The group's offset is missing, or a tool has set it.
	missing := f.Committed.Offset < 0
	if !rules.HasNoState {
		// A step with state recognizes replays by its snapshots, as long as it has them.
		purged := f.Snapshots.Start > 0 && f.hasNoSnapshots()
		if missing && rules.WritesLinks && purged {
			return fmt.Errorf("the group has no offset, and the records of %s were deleted; %s", f.SnapshotTopic, rules.NewJobRemedy)
		}
		return nil
	}

	processedEnd := max(f.Agreement().Committable, commit.Offset) // the state topic may come from an older backup
	switch {
	case f.hasNoSnapshots():
		return nil // nothing shows that any event was processed
	case missing && f.Position() == "":
		return errors.New("the group has lost its offset, and the last owner stored no position; " +
			"stop all members, and set the offset to the first event that was not processed")
	case rules.WritesLinks && plan.Resume[0].Offset < processedEnd:
		return fmt.Errorf("the group's offset was set to %d, "+
			"but the events before %d have reached downstream steps and would count twice; stop all members, "+
			"and delete the group's offsets", plan.Resume[0].Offset, processedEnd)
	}
	return nil
}
