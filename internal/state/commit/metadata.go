package commit

import (
	"slices"
	"sync/atomic"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// metadataBuilder builds the metadata that each transaction commits with its offsets. Later owners and other members read it.
// Any goroutine may set snapshotFormat. Only the goroutine that commits uses the rest.
type metadataBuilder struct {
	cfg *Config

	snapshotFormat atomic.Int64 // for the next transaction; see GroupCommit.SetFormat

	// The values in the last commit.
	committedFormat int
	committedStage  format.BoundedStage
}

func (b *metadataBuilder) init(cfg *Config) {
	b.cfg = cfg
	b.snapshotFormat.Store(int64(cfg.Format))
	b.committedFormat = cfg.Format
}

// hasUncommittedChange reports whether a transaction without writes would commit new offsets, a new format,
// new fields of the engine or a new stage of a bounded run.
func (b *metadataBuilder) hasUncommittedChange() bool {
	formatChanged := int(b.snapshotFormat.Load()) != b.committedFormat
	if b.cfg.Offsets.dirty() || formatChanged || b.cfg.FlowFields.HasUncommittedChange() {
		return true
	}
	return b.cfg.Bounded != nil && b.cfg.Bounded().Stage != b.committedStage
}

// onCommitted remembers the metadata that a transaction has committed, for hasUncommittedChange to compare
// with.
func (b *metadataBuilder) onCommitted(a *attemptResult) {
	b.committedFormat = a.format
	b.cfg.FlowFields.MarkCommitted(a.flowFields)
	if a.bounded != nil {
		b.committedStage = a.bounded.Stage
	}
	if a.rebuilt {
		b.snapshotFormat.Store(0) // the rebuild has deleted all records of the former format
	}
}

// build returns the metadata for an attempt's offset commit by the given member. offsetCommits adds each input's times.
func (b *metadataBuilder) build(a *attemptResult, member wire.Member, isFinalCommit bool) format.Metadata {
	metadata := format.Metadata{
		Owner:       b.cfg.Owner,
		Since:       b.cfg.Since,
		Generation:  member.Generation,
		Transaction: a.name,
		Shared:      a.sharedID,
		Address:     b.cfg.Address,

		Input:   b.cfg.InputID,
		Former:  b.cfg.FormerInputs,
		Bounded: a.bounded,

		Snapshots:    b.cfg.SnapshotID,
		End:          a.logEnd.recorded,
		Markers:      a.logEnd.markers,
		NoMarkers:    a.logEnd.noMarkers,
		Format:       a.format,
		JobFormat2:   b.cfg.JobFormat2,
		History:      b.cfg.History,
		Partitions:   b.cfg.Partitions,
		Draining:     b.cfg.Draining,
		DrainEnd:     b.cfg.DrainEnd,
		Tombstones:   a.tombstones,
		Rebuilding:   a.rebuilding,
		RecoversKeys: b.cfg.RecoversKeys != nil && b.cfg.RecoversKeys(),
	}
	metadata.InitialPartitions = b.cfg.InitialPartitions
	if b.cfg.NeededFrom != format.Unknown {
		metadata.Start, metadata.HasStart = b.cfg.NeededFrom, true
	}
	if b.cfg.Keys != nil {
		metadata.Keys = b.cfg.Keys()
	}
	metadata.Secondary, metadata.SecondaryIDs = b.secondaryInputs()
	if b.cfg.SnapshotID != "" { // there is a snapshot topic, and the brokers have topic IDs
		metadata.InputsFrom, metadata.HasInputsFrom = b.cfg.InputsFrom, true
	}
	a.flowFields.CopyTo(&metadata)
	if slices.ContainsFunc(a.progress, func(list format.Progress) bool { return len(list.Runs) > 0 }) {
		metadata.ProgressRoom = b.cfg.ProgressRoom // a member that adds to the lists needs their limit
		metadata.Fields = nil                      // the lists of an earlier release may leave no room
	}
	if metadata.Missing.Count > 0 {
		metadata.Member = format.MemberHash(member.ID)
	}
	if isFinalCommit {
		metadata.Address = "" // another process may get this address, and must not be sent queries
	}
	return metadata
}

// usesTime returns format.Metadata.UsesTime for an attempt's commit.
func (b *metadataBuilder) usesTime(a *attemptResult) bool {
	times := format.Metadata{StreamTime: b.cfg.Offsets[0].StreamTime.At(a.positions[0].Offset)}
	a.flowFields.CopyTo(&times)
	return times.UsesTime()
}

// offsetCommits builds one offset commit per input. The primary input's commit carries the metadata
// that identifies the owner.
func (b *metadataBuilder) offsetCommits(a *attemptResult, metadata format.Metadata) []wire.Commit {
	positions := a.positions
	commits := make([]wire.Commit, len(positions))
	for i, pos := range positions {
		commits[i] = wire.Commit{Offset: pos.Offset, Epoch: pos.Epoch}
		a.flowFields.NoteOffset(i, pos.Offset)
	}

	if b.cfg.RepeatsOffset {
		metadata.Offset, metadata.HasOffset = positions[0].Offset, true
	}
	metadata.StreamTime = b.cfg.Offsets[0].StreamTime.At(positions[0].Offset)
	a.flowFields.CopyInputTo(&metadata, 0, positions[0].Offset)
	metadata.Progress = encodeProgress(a, 0)
	commits[0].Metadata = metadata.String()

	// Each secondary input gets metadata of its own, which refers to the primary input.
	for i, topic := range b.cfg.Secondary {
		input := i + 1
		streamTime := b.cfg.Offsets[input].StreamTime.At(positions[input].Offset)
		secondary := metadata.ForSecondary(b.cfg.Topic, format.TopicID(topic.ID), streamTime)
		a.flowFields.CopyInputTo(&secondary, input, positions[input].Offset)
		if b.cfg.RepeatsOffset {
			secondary.Offset, secondary.HasOffset = positions[input].Offset, true
		}
		secondary.Progress = encodeProgress(a, input)
		commits[input].Metadata = secondary.String()
	}
	return commits
}

// encodeProgress returns one input's progress list for the commit metadata. It returns "" unless an atomic loop drives the module.
func encodeProgress(a *attemptResult, input int) string {
	if a.progress == nil {
		return ""
	}
	return a.progress[input].Encode()
}

func (b *metadataBuilder) secondaryInputs() (names, ids []string) {
	for _, topic := range b.cfg.Secondary {
		names = append(names, topic.Name)
		ids = append(ids, format.TopicID(topic.ID))
	}
	return names, ids
}
