package repartition

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/commitfields"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
)

// Plan describes the move for one expansion of the input topic, and the problems that block it. NewPlan runs the checks of
// mismatch.go, check_moves.go and check_keys.go. A Plan is not safe for concurrent use.
type Plan struct {
	// From and To are the partition counts before and after the earliest expansion whose state has not been moved.
	From, To int
	// Problems are the reasons why state cannot be moved, as messages for the operator.
	Problems []string
	// Locked is set if an earlier, unfinished run still locks partitions.
	Locked bool
	// HasBacklog is set if old partitions have unprocessed records of keys that leave them. The service must process
	// these before the move. It is not set if records contradict the partitioner.
	HasBacklog bool
	// DrainUnsafe is set if old partitions have unprocessed records of keys whose state has yet to arrive there.
	// Running the service would process them with empty state.
	DrainUnsafe bool
	// UsesTime is set for a loop or flow with timers, expiry, ticks or event time. It is not set for a job's step, whose time stands still in a drain.
	UsesTime bool
	// DrainsMismatch is set if all Problems are mismatches, which the service can resolve during a drain.
	DrainsMismatch bool
	// IsForecast is set if the state has yet to be moved for an earlier expansion. A forecast cannot be executed.
	IsForecast bool

	cfg         Config
	client      *cluster.Client
	partitioner func(key []byte, n int) int32 // the producers' partitioner, for n partitions

	input           kadm.TopicDetail
	snapshots       kadm.TopicDetail // without the partitions that a job's step does not use; the Mover updates it when it adds partitions
	maxMessageBytes int              // limit of the snapshot topic, or 0 if unknown

	// loadOffsets sets these.
	partitionCounts []int            // the input's partition count before each pending expansion, then its current count
	partitions      []inputPartition // indexed by partition; the later checks add to each element
	format          int              // the highest snapshot format in the commits; scanSnapshots raises it if it finds collections

	// scanSnapshots sets these.
	moves             map[string]snapshotRef // records to move, by record key
	hasPositions      bool                   // the service is a job's step that writes position records
	hasAddedSnapshots bool                   // an added snapshot partition has records that no tombstone has replaced

	// checkStateKeys collects these from all partitions, for checkPlacedKeys.
	placedKeys map[string]placedState // the states that are in their keys' partitions, and that no record has confirmed
	evidence   keyEvidence            // counts all states that are in their keys' partitions

	// checkRecords collects these from all partitions, for checkInput.
	expandedBy          time.Time // earliest timestamp seen in a new partition, or the planning time
	latestTimestamp     time.Time // latest timestamp of the input records read
	oldestUnprocessed   time.Time // earliest timestamp of an unprocessed record, or the planning time
	hasMisplacedRecords bool      // unprocessed records contradict the partitioner
	readsLink           bool      // the input has watermark records

	// lastInOldPartition has the offset of the last unprocessed record of each key that leaves its partition.
	lastInOldPartition map[string]int64
}

// inputPartition has the offsets of one input partition at planning time.
type inputPartition struct {
	committed  wire.Commit // the group's last commit; Offset is -1 if there is none
	locked     bool        // the last commit is a lock
	start, end int64       // log start offset and high watermark
	scanFrom   int64       // first offset that checkRecords reads

	sourcesAhead   map[string]sourceAhead // of each snapshot or named value whose records may be redelivered, by its key in the snapshot topic
	highestSources map[string]int64       // the highest offset in sourcesAhead for each key of the input

	metadata        format.Metadata  // of the last commit
	progress        *format.Progress // the commit's progress list, or nil
	position        *kgo.Record      // the current position record in the snapshot partition, or nil
	writtenByOthers map[string]bool  // keys whose snapshot or tombstone was written for a record with another key
	sharedKeys      map[string]bool  // keys with any snapshot since the last rebuild whose header names another writer
}

// sourceAhead is the source offset of a key's newest snapshot, if the committed offset has not passed it.
type sourceAhead struct {
	offset      int64
	isTombstone bool
}

func (in *inputPartition) resumeOffset() int64 {
	if in.committed.Offset < 0 {
		return in.start
	}
	return in.committed.Offset
}

// snapshotRef locates the latest version of a snapshot, named value, entry or cleanup record that must move.
type snapshotRef struct {
	kind              format.Kind
	key               string // the state's key or the named value's owner, which decides the partition
	partition, target int32
	offset            int64 // offset in the snapshot partition
	sourceOffset      int64 // last input offset folded into the snapshot, or -1
	size              int
	timestamp         time.Time
	requiredLimit     int // result of movedSize if it exceeds max.message.bytes, otherwise 0
}

// NewPlan reads all snapshots, the last input record of each, and the recent and unprocessed input records.
// It changes nothing. It waits for open transactions until ctx is done.
// Failed checks are returned in Plan.Problems, not as an error; the checks run in
// stages and stop after the first stage with a problem.
func NewPlan(ctx context.Context, client *cluster.Client, cfg Config) (*Plan, error) {
	p := &Plan{cfg: cfg, client: client, partitioner: partitioner.ByName[cfg.partitionerName()],
		moves: make(map[string]snapshotRef), placedKeys: make(map[string]placedState)}
	var err error
	if p.input, err = p.client.Topic(ctx, p.cfg.Input); err != nil {
		return nil, err
	}
	if p.snapshots, err = p.client.Topic(ctx, p.cfg.Snapshots); err != nil {
		return nil, err
	}
	if err := p.dropUnusedSnapshotPartitions(ctx); err != nil {
		return nil, err
	}
	settings, err := p.client.OptionalTopicConfig(ctx, p.cfg.Snapshots)
	if err != nil {
		return nil, err
	}
	p.maxMessageBytes, _ = strconv.Atoi(settings["max.message.bytes"])
	p.From, p.To = len(p.snapshots.Partitions), len(p.input.Partitions)
	if p.From > p.To {
		p.addProblem("topic %s has %d partitions but %s only %d, and Kafka cannot remove partitions; use another snapshot topic", p.cfg.Snapshots, p.From, p.cfg.Input, p.To)
		return p, nil
	}
	if err := p.loadOffsets(ctx); err != nil || len(p.Problems) > 0 {
		return p, err
	}
	if err := p.checkConsistency(ctx); err != nil || len(p.Problems) > 0 {
		return p, err
	}
	for id := range p.snapshots.Partitions {
		states, err := p.scanSnapshots(ctx, id)
		if err != nil {
			return nil, err
		}
		if len(p.Problems) > 0 || p.From == p.To {
			continue
		}
		if err := p.checkStateKeys(ctx, id, states); err != nil {
			return nil, err
		}
	}
	p.UsesTime = p.UsesTime && !p.isJobStep()
	if len(p.Problems) == 0 {
		if err := p.checkPlacedKeys(ctx); err != nil {
			return nil, err
		}
	}
	p.checkSizes()
	if len(p.Problems) > 0 || p.Done() {
		return p, nil
	}
	return p, p.checkInput(ctx, 0)
}

// dropUnusedSnapshotPartitions leaves out the partitions that someone else has added to the state topic of a job's step.
func (p *Plan) dropUnusedSnapshotPartitions(ctx context.Context) error {
	if p.cfg.Recorded == 0 {
		return nil
	}

	used, err := p.client.UsedPartitions(ctx, p.cfg.Group, p.cfg.Input, p.cfg.Snapshots, p.cfg.Recorded, int32(len(p.snapshots.Partitions)))
	p.snapshots = cluster.FirstPartitions(p.snapshots, used)
	return err
}

// loadOffsets loads the committed offset and log range of each input partition, and determines the
// partition counts to move from and to.
func (p *Plan) loadOffsets(ctx context.Context) error {
	p.partitions = make([]inputPartition, p.To)
	hasOffsets := false
	counts := []int{len(p.snapshots.Partitions), p.cfg.From}
	for id := range p.partitions {
		input := &p.partitions[id]
		var err error
		if input.committed, err = p.client.StableOffset(ctx, p.cfg.Group, p.input, int32(id)); err != nil {
			return err
		}
		if input.start, input.end, err = p.client.OffsetRange(ctx, p.cfg.Input, int32(id)); err != nil {
			return err
		}
		meta, _ := format.ParseMetadata(input.committed.Metadata)
		if err := meta.CheckFormat(); err != nil {
			return fmt.Errorf("partition %d of %s: %w", id, p.cfg.Input, err)
		}
		p.format = max(p.format, meta.Format)
		err = commitfields.CheckRepartition(input.committed.Metadata)
		if err != nil && !errors.Is(err, commitfields.ErrRebuilding) { // checkConsistency reports the rebuild
			p.addProblem("%v", err)
			return nil
		}

		input.metadata = meta
		p.UsesTime = p.UsesTime || meta.UsesTime()
		if !format.TopicIDsDiffer(meta.Snapshots, format.TopicID(p.snapshots.ID)) {
			counts = append(counts, meta.Partitions)
		}
		if list, ok := format.ParseProgress(meta.Progress); ok && list.Start == input.committed.Offset {
			input.progress = &list
		}

		var n int
		if n, input.locked = format.ParseRepartitionLock(input.committed.Metadata); input.locked {
			p.Locked, counts = true, append(counts, n)
		}
		hasOffsets = hasOffsets || input.committed.Offset >= 0
		input.scanFrom = max(input.start, min(input.resumeOffset(), input.end-SampleSize))
		input.sourcesAhead = make(map[string]sourceAhead)
		input.writtenByOthers = make(map[string]bool)
		input.sharedKeys = make(map[string]bool)
		if input.committed.Offset < 0 && input.start > 0 {
			p.client.Note("partition %d of %s: records below offset %d were deleted before the group processed them", id, p.cfg.Input, input.start)
		}
	}
	if !hasOffsets {
		p.addProblem("group %s has no offsets for topic %s: check --group; if the offsets have expired, set them for the old partitions as advised by fencectl verify, and retry; a service that has never run only needs a snapshot topic with %d partitions", p.cfg.Group, p.cfg.Input, p.To)
	}

	if !slices.ContainsFunc(p.partitions, func(in inputPartition) bool { return in.metadata.Owner != "" }) { // the commits are lost
		stored, err := inspect.NewCheckpoints(p.client.Kafka).Highest(ctx, p.cfg.Snapshots, len(p.snapshots.Partitions))
		if err != nil {
			return err
		}
		counts = append(counts, stored.Partitions)
	}

	slices.Sort(counts)
	p.partitionCounts = append(slices.Compact(slices.DeleteFunc(counts, func(n int) bool { return n == 0 || n >= len(p.partitions) })), len(p.partitions))
	p.From, p.To = p.partitionCounts[0], p.partitionCounts[min(1, len(p.partitionCounts)-1)]
	if p.To < len(p.partitions) {
		p.client.Note("%s was expanded more than once, to %d partitions: the first move is from %d to %d", p.cfg.Input, len(p.partitions), p.From, p.To)
	}
	return nil
}

func (p *Plan) addProblem(format string, args ...any) {
	p.Problems = append(p.Problems, fmt.Sprintf(format, args...))
}

// CanDrain reports whether the move is blocked by a backlog that the service can safely process.
func (p *Plan) CanDrain() bool { return p.HasBacklog && !p.DrainUnsafe && !p.DrainMissesEvents() }

// DrainMissesEvents reports whether a drain would fire timers or close windows without the events in the added partitions.
func (p *Plan) DrainMissesEvents() bool { return p.UsesTime && p.hasAddedRecords() }

func (p *Plan) hasAddedRecords() bool {
	return slices.ContainsFunc(p.partitions[p.From:], func(in inputPartition) bool { return in.end > 0 })
}

// DrainNeedsStoppedProducers reports whether a record that is placed by the new count would stop the draining service.
func (p *Plan) DrainNeedsStoppedProducers() bool { return p.keysCanArrive() || p.UsesTime }

// keysCanArrive reports whether producers can move keys from one old partition to another.
func (p *Plan) keysCanArrive() bool { return p.InputPartitions()%p.From != 0 }

func (p *Plan) isJobStep() bool { return p.cfg.Recorded > 0 || p.hasPositions }

// BlockedMove returns the plan of a pending expansion that has problems, or nil. The result is either p or a forecast.
// A problem that no drain can solve takes precedence over an earlier backlog.
//
// It checks all pending expansions before the first move, so that a refusal changes nothing.
func (p *Plan) BlockedMove(ctx context.Context) (*Plan, error) {
	var firstToDrain *Plan
	drained := 0 // the partitions below this number have no unprocessed records after the drains so far

	for move := p; ; {
		switch {
		case move.CanDrain():
			drained = move.From
			if firstToDrain == nil {
				firstToDrain = move
			}
		case len(move.Problems) > 0:
			return move, nil
		}
		if move.To >= move.InputPartitions() {
			return firstToDrain, nil
		}

		var err error
		move, err = move.forecastNext(ctx, drained)
		if err != nil {
			return nil, err
		}
	}
}

// forecastNext checks the expansion that follows p, as if p had been executed. It does not check the states' keys again.
func (p *Plan) forecastNext(ctx context.Context, drained int) (*Plan, error) {
	next := new(*p)
	next.IsForecast = true
	next.partitionCounts = p.partitionCounts[1:]
	next.From, next.To = next.partitionCounts[0], next.partitionCounts[1]
	next.partitions = slices.Clone(p.partitions)
	next.moves = make(map[string]snapshotRef)
	next.Problems = nil
	next.HasBacklog = false
	next.DrainUnsafe = false
	if drained > 0 {
		next.cfg.SkipProducerChecks = true // the run after the drain checks the producers
	}

	for id := range next.snapshots.Partitions {
		if _, err := next.scanSnapshots(ctx, id); err != nil {
			return nil, err
		}
	}
	next.checkSizes()
	if len(next.Problems) > 0 {
		return next, nil
	}
	return next, next.checkInput(ctx, drained)
}

// Done reports whether the repartition is already complete. It is meaningful only if there are no
// Problems.
func (p *Plan) Done() bool {
	hasOldCount := func(in inputPartition) bool { // the service refuses that, even if no key has to move
		return in.metadata.Partitions > 0 && in.metadata.Partitions < len(p.partitions)
	}
	isExpanded := len(p.snapshots.Partitions) == len(p.partitions)
	return len(p.moves) == 0 && !p.Locked && isExpanded && !slices.ContainsFunc(p.partitions, hasOldCount)
}

// InputPartitions returns the input's current partition count. It exceeds To if another expansion is pending.
func (p *Plan) InputPartitions() int { return len(p.partitions) }

type PartitionSummary struct {
	Partition       int32
	ResumeOffset    int64 // input offset at which the service resumes
	KeysOut, KeysIn int
	EntriesIn       int
	BytesIn         int64
}

// Summary returns the effect of the move on partitions 0 to To-1. The plan must have no Problems.
func (p *Plan) Summary() []PartitionSummary {
	summary := make([]PartitionSummary, p.To)
	for id := range summary {
		summary[id].Partition, summary[id].ResumeOffset = int32(id), p.partitions[id].resumeOffset()
	}
	counted := make(map[string]bool) // a key can have several named values
	for _, record := range p.moves {
		target := &summary[record.target]
		target.BytesIn += int64(record.size)
		switch {
		case record.kind.IsState() && !counted[record.key]:
			counted[record.key] = true
			summary[record.partition].KeysOut++
			target.KeysIn++
		case record.kind == format.KindEntry:
			target.EntriesIn++
		}
	}
	return summary
}

// checkpointCount returns the partition count for the checkpoints of the move, or 0 for a job's step, whose definition has it.
func (p *Plan) checkpointCount() int {
	if p.isJobStep() {
		return 0
	}
	return p.To
}

func (p *Plan) newPartition(key string) int32 { return p.partitioner([]byte(key), p.To) }

func (p *Plan) oldPartition(key string) int32 { return p.partitioner([]byte(key), p.From) }

// countBefore returns the partition count before the expansion that added the partition, or From for
// an old partition. Each lock records this value, so that a later run can rebuild partitionCounts.
func (p *Plan) countBefore(partition int32) int {
	n := p.From
	for _, count := range p.partitionCounts {
		if count <= int(partition) {
			n = count
		}
	}
	return n
}

// metadataBeforeMove returns the fields that a partition inherits while it has only its own keys.
func (p *Plan) metadataBeforeMove(partition int32) format.Metadata {
	return p.inherit(partition, []format.Metadata{p.partitions[partition].metadata})
}

// metadataAfterMove returns the fields that a partition inherits from itself and from all partitions that its keys can come from.
func (p *Plan) metadataAfterMove(partition int32) format.Metadata {
	var sources []format.Metadata
	for source := range p.From {
		// If the count was multiplied, all keys of a partition come from one old partition.
		if p.To%p.From != 0 || source == int(partition)%p.From {
			sources = append(sources, p.partitions[source].metadata)
		}
	}

	own := p.partitions[partition].metadata
	if int(partition) >= p.From && own.StreamTime > 0 { // an interrupted run may have released the added partition
		sources = append(sources, own)
	}
	return p.inherit(partition, sources)
}

func (p *Plan) inherit(partition int32, sources []format.Metadata) format.Metadata {
	commits := commitfields.Commits{Own: p.partitions[partition].metadata, Sources: sources}
	for _, old := range p.partitions[:p.From] {
		commits.Old = append(commits.Old, old.metadata)
	}

	inherited := commitfields.Repartition(commits)
	inherited.Format = max(inherited.Format, p.format)
	return inherited
}
