package reconcile

import (
	"cmp"
	"slices"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/snapshotlog"
)

// Facts contains the results of a takeover's lookups.
type Facts struct {
	Stateless     bool           // there is no snapshot topic
	Positions     *PositionRules // nil unless transactions store positions
	SnapshotTopic string
	SnapshotID    string // topic ID, encoded as in commit metadata
	Partition     int32
	Snapshots     wire.Span
	Scanned       *snapshotlog.Summary // the whole snapshot log; nil if it has not been read
	Tail          *snapshotlog.Summary // the snapshot log after the last commit; nil if it has not been read
	Tombstones    *FoundTombstones     // nil if they have not been read
	Recovered     snapshotlog.Origins  // set if they have ended the recovery of the previous ownership
	HasTicks      bool                 // the owner is a loop with ticks
	SkipsFinished bool                 // the owner skips the records that a progress list calls finished

	// ResumesAfterReset makes Resume the choice for OffsetBehind if the snapshots cover events from the group's offset on.
	ResumesAfterReset bool

	// MarkersTakeNoOffset is set if the snapshot log proves that the brokers give transaction markers no offset.
	MarkersTakeNoOffset bool
	// EndsWithoutRecord is set if the last offset of the snapshot log has been read, and holds no committed record.
	EndsWithoutRecord bool

	Growth    Growth // zero for a job's step, and without state
	IsDrained bool   // Growth.IsMoving for a job's step

	InputFacts // the primary input
	Secondary  []InputFacts
}

// Growth has the partition count under which the state was written, and the present count of the snapshot topic.
type Growth struct {
	From, To  int
	IsMoving  bool    // fencectl repartition has locked the added partitions, so that the service can drain the others
	DrainEnds []int64 // from that lock; see format.Metadata
	InputID   string  // the topic ID of the input that had From partitions
	Initial   int     // see format.Metadata.InitialPartitions
	// HasNoKeys is set if From is below To, but the records have had no keys that could have moved. The commits then keep From, so
	// that a later record with a key still stops the service.
	HasNoKeys bool
}

// StoredPartitions returns the present and the initial partition count that a commit has stored for this snapshot topic. Each may be 0.
func (f *Facts) StoredPartitions(commit wire.Commit) (present, initial int) {
	meta, _ := format.ParseMetadata(commit.Metadata)
	if format.TopicIDsDiffer(meta.Snapshots, f.SnapshotID) {
		return 0, 0
	}
	return meta.Partitions, meta.InitialPartitions
}

// WasAdded reports whether a partition was added after the service had begun.
func (g Growth) WasAdded(partition int32) bool { return g.Initial > 0 && int(partition) >= g.Initial }

// Drained returns the number of partitions that a drain processes, or 0 if there is no drain.
func (g Growth) Drained() int {
	if g.IsMoving {
		return g.From
	}
	return 0
}

// CountToStore returns the partition count for the commits of an owner that has passed the checks.
func (g Growth) CountToStore(isAccepted bool) int {
	if g.IsMoving || (g.HasNoKeys && !isAccepted) {
		return g.From
	}
	return g.To
}

type InputFacts struct {
	Input     string
	InputID   string // topic ID, encoded as in commit metadata
	Committed wire.Commit
	InputLog  wire.Span
}

// Inputs returns the facts of all inputs, the primary one first.
func (f *Facts) Inputs() []InputFacts {
	return append([]InputFacts{f.InputFacts}, f.Secondary...)
}

func (f *Facts) SecondaryTopics() (names []string) {
	for _, in := range f.Secondary {
		names = append(names, in.Input)
	}
	return names
}

// LogEnding returns a summary of the snapshot log's last records. It is empty unless they have been read.
func (f *Facts) LogEnding() *snapshotlog.Summary {
	return cmp.Or(f.Scanned, f.Tail, &snapshotlog.EmptySummary)
}

// NeededFrom returns format.Metadata.Start for the commits of an owner that follows the plan. The records before a rebuild's
// tombstones, and those tombstones, may be deleted.
func (f *Facts) NeededFrom(plan Plan, rebuildTombstones int) int64 {
	last, _ := format.ParseMetadata(f.Committed.Metadata)
	switch {
	case f.Stateless || f.Positions.KeepsNoState():
		return format.Unknown
	case plan.Rebuild:
		return f.Snapshots.End + int64(rebuildTombstones)
	case format.TopicIDsDiffer(last.Snapshots, f.SnapshotID):
		return f.Snapshots.Start
	}
	return max(f.Snapshots.Start, min(last.Start, f.Snapshots.End))
}

// Agreement returns the offsets and topic IDs that Decide compares for the primary input.
func (f *Facts) Agreement() Agreement { return f.checks()[0].Agreement }

// NeedsMarkerCheck reports whether the caller must look up MarkersTakeNoOffset, because the last commit suggests that it is true.
func (f *Facts) NeedsMarkerCheck() bool {
	if f.Snapshots.Empty() {
		return false
	}

	if meta, byLibrary := format.ParseMetadata(f.Committed.Metadata); byLibrary {
		return meta.NoMarkers || f.mayLackOnlyMarkers(meta.End, meta.Markers)
	}
	return slices.ContainsFunc(f.Secondary, func(in InputFacts) bool {
		meta, _ := format.ParseMetadata(in.Committed.Metadata)
		return f.mayLackOnlyMarkers(meta.PrimaryEnd, meta.Markers)
	})
}

// mayLackOnlyMarkers reports whether the snapshot log falls short of a recorded end by no more than the markers that the end counts.
func (f *Facts) mayLackOnlyMarkers(end, markers int64) bool {
	missing := end - f.Snapshots.End
	return 0 < missing && missing <= markers
}

// requiredEnd returns the offset that the snapshot log must reach, given a recorded end and the markers that the end counts.
func (f *Facts) requiredEnd(end, markers int64) int64 {
	if f.MarkersTakeNoOffset {
		return end - markers
	}
	return end
}

// mayHaveSnapshotsFrom reports whether the snapshot log can have a committed record at or above an offset.
func (f *Facts) mayHaveSnapshotsFrom(offset int64) bool {
	if f.EndsWithoutRecord {
		return offset < f.Snapshots.End-1
	}
	return offset < f.Snapshots.End
}

// hasNoSnapshots reports whether the partition is known to hold no snapshot.
func (f *Facts) hasNoSnapshots() bool {
	scanFoundNone := f.Scanned != nil && f.Scanned.Records == 0
	return f.Snapshots.Empty() || scanFoundNone
}

// isUnscanned reports whether there are snapshots that have not been read.
func (f *Facts) isUnscanned() bool { return f.Scanned == nil && !f.Snapshots.Empty() }

// parseCommit is like format.ParseMetadata, but byLibrary is also false if a tool has moved the offset and kept the metadata.
// A mirror keeps the metadata too when it translates an offset, so the topic IDs must prove that the offsets can be compared.
func (in *InputFacts) parseCommit() (meta format.Metadata, byLibrary bool) {
	meta, byLibrary = format.ParseMetadata(in.Committed.Metadata)
	isSameTopic := meta.Input != "" && meta.Input == in.InputID
	isMoved := meta.HasOffset && isSameTopic && in.Committed.Offset != meta.Offset
	return meta, byLibrary && !isMoved
}

// inputCheck is one input's part of a reconciliation.
type inputCheck struct {
	Agreement
	commit               wire.Commit
	meta                 format.Metadata
	committedByLibrary   bool   // this library made the commit
	wasConsumed          bool   // the commit of another input shows that the service consumed this one
	isNewInput           bool   // a secondary input that the previous owner did not consume
	recordedID           string // the input's topic ID according to the commits
	streamTime           int64  // the input's stream time according to the snapshots
	resumesFromSnapshots bool   // resume from the snapshots instead of the commit
	lostOffset           int64  // the offset of a later transaction whose commit is lost; otherwise 0
}

// checks prepares the check of each input, the primary one first.
func (f *Facts) checks() []*inputCheck {
	primary := f.newCheck(0, f.InputFacts)
	if primary.committedByLibrary {
		primary.VouchedEnd = f.requiredEnd(primary.meta.End, primary.meta.Markers)
	}
	primary.Foreign = f.foreignSnapshots(primary.VouchedEnd)

	all := []*inputCheck{primary}
	for i, in := range f.Secondary {
		c := f.newSecondaryCheck(i+1, in, primary)
		if c.committedByLibrary {
			primary.wasConsumed = true
		}
		all = append(all, c)
	}
	return all
}

// newCheck collects what an input's commit, its log and the snapshots say about it. index is its place in Inputs.
func (f *Facts) newCheck(index int, in InputFacts) *inputCheck {
	summary := cmp.Or(f.Scanned, &snapshotlog.EmptySummary)
	stored := summary.Input(index, in.Input)
	meta, byLibrary := in.parseCommit()

	// The position replaces a missing offset. The highest offset would skip the rest of a rewind.
	position := summary.LastOffsetOf(index, in.Input)
	if f.Positions.KeepsNoState() && in.Committed.Offset < 0 && summary.Position != "" && position >= 0 {
		stored.Committable = position
	}

	return &inputCheck{
		Topic:              in.Input,
		SnapshotTopic:      f.SnapshotTopic,
		Partition:          f.Partition,
		Committed:          in.Committed.Offset,
		Metadata:           in.Committed.Metadata,
		InputStart:         in.InputLog.Start,
		InputEnd:           in.InputLog.End,
		Start:              f.Snapshots.Start,
		End:                f.Snapshots.End,
		VouchedEnd:         offsets.NoPosition,
		Committable:        stored.Committable,
		Source:             stored.Source,
		InputID:            in.InputID,
		SnapshotsID:        f.SnapshotID,
		SourceID:           stored.ID,
		commit:             in.Committed,
		meta:               meta,
		committedByLibrary: byLibrary,
		recordedID:         meta.Input,
		streamTime:         stored.StreamTime,
	}
}

// newSecondaryCheck collects what a secondary input's commit, its log, the snapshots and the primary input's commit say about it.
func (f *Facts) newSecondaryCheck(index int, in InputFacts, primary *inputCheck) *inputCheck {
	c := f.newCheck(index, in)
	c.Foreign = primary.Foreign
	c.committedByLibrary = c.committedByLibrary && c.meta.Primary != "" // this library's commit of a secondary input names the primary one
	c.recordedID = cmp.Or(primary.meta.IDOf(in.Input), c.recordedID)
	c.wasConsumed = slices.Contains(primary.meta.Secondary, in.Input)

	primaryListsInputs := primary.committedByLibrary || primary.meta.Owner != ""
	if primaryListsInputs {
		c.isNewInput = !c.wasConsumed
		return c
	}

	// The primary input's commit is missing or was made by a tool, so the snapshots must tell whether the input is new.
	// Those of this library name every input. Those of another program may contain the events of any.
	snapshotsListInputs := primary.Committable >= 0 && c.Foreign == 0
	c.isNewInput = !c.committedByLibrary && snapshotsListInputs && c.Committable < 0
	if c.meta.PrimaryEnd > 0 {
		c.VouchedEnd = f.requiredEnd(c.meta.PrimaryEnd, c.meta.Markers) // a secondary input's commit repeats the end of the snapshot log
	}
	return c
}

// foreignSnapshots counts the snapshots that another program wrote after this library's last commit,
// or after its last snapshot if recordedEnd is unknown.
func (f *Facts) foreignSnapshots(recordedEnd int64) int64 {
	summary := f.LogEnding()
	beforeLastCommit := summary.LastForeign < recordedEnd
	noTraceOfLibrary := recordedEnd < 0 && summary.Committable < 0
	if beforeLastCommit || noTraceOfLibrary {
		return 0
	}
	return summary.Foreign
}
