package reconcile

import (
	"errors"
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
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

// KeepsNoState reports whether the rules are those of a step without state. r may be nil.
func (r *PositionRules) KeepsNoState() bool { return r != nil && r.HasNoState }

// Position returns the commit metadata in the snapshot log's last record, if that was read and is a position.
// Each transaction ends with a position, so it describes the last commit of this library.
func (f *Facts) Position() string { return f.LogEnding().Position }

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
