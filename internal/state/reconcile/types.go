package reconcile

// The types in this file mirror those of the root package, which documents them and converts the values.

// Mismatch is a kind of inconsistency; see persistence.Mismatch.
type Mismatch int

const (
	OffsetMissing Mismatch = iota
	OffsetAhead
	OffsetBehind
	OffsetBelowInput
	OffsetAboveInput
	InputRecreated
	SourceAboveInput
	SnapshotsTruncated
	SnapshotsEmptied
	ForeignSnapshots
	RebuildInterrupted
	TombstonesExpired
	PartitionCountChanged
	SplitKey
)

// Choice is what a takeover does about a Mismatch; see persistence.Choice.
type Choice int

const (
	Fail Choice = iota
	Accept
	Resume
	Rebuild
	Refuse
)

// Agreement contains the offsets and topic IDs that are compared for one input; see persistence.Agreement.
type Agreement struct {
	Topic         string
	SnapshotTopic string
	Partition     int32

	Committed   int64  // the group's offset
	Metadata    string // of that commit
	InputStart  int64
	InputEnd    int64
	Start       int64 // of the snapshot log
	End         int64 // of the snapshot log
	VouchedEnd  int64 // the end of the snapshot log that the last commit recorded
	Committable int64 // the snapshots contain the effects of all events below this offset
	Source      int64 // the highest source offset of any snapshot
	Foreign     int64 // the number of snapshots that another program wrote after this library

	InputID     string
	SnapshotsID string
	SourceID    string // the input's topic ID according to the snapshots
}
