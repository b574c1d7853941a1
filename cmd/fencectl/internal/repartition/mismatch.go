package repartition

import (
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/reconcile"
)

// This file handles mismatches between offsets and snapshots. Only the service can resolve a mismatch, but it cannot start while the
// snapshot topic lacks partitions. A drain therefore locks only the added partitions, and leaves the commits of the old partitions
// unchanged, because a new commit could hide the mismatch.

// checkConsistency adds a problem for each mismatch, and decides whether a drain can resolve them.
func (p *Plan) checkConsistency(ctx context.Context) error {
	replayFrom := make([]int64, p.From)
	isBlocked := p.addedPartitionsBlockService()
	for id, input := range p.partitions[:p.From] {
		replayFrom[id] = input.resumeOffset()
		if input.locked {
			continue
		}

		found, err := p.cfg.Inspect(ctx, int32(id))
		if err != nil {
			return err
		}
		if found.HasLostCommit {
			p.addProblem("the commit of partition %d of %s is behind the service's last transaction; start the service once, which repairs that", id, p.cfg.Input)
		}
		for _, f := range found.Findings {
			if f.Mismatch == reconcile.PartitionCountChanged { // the move resolves it
				isBlocked = p.From < len(p.partitions)
				continue
			}
			p.addProblem("partition %d of %s is inconsistent with its snapshots (%s: %v); fix that first, as advised by fencectl verify", id, p.cfg.Input, f.Mismatch, f.Mismatch.Cause())
			replayFrom[id] = min(replayFrom[id], found.Committable)
		}
	}

	mismatches := len(p.Problems)
	if mismatches == 0 || !isBlocked {
		return nil
	}

	p.checkGroupForDrain()
	if err := p.checkOtherWriters(ctx); err != nil {
		return err
	}
	if err := p.checkReplays(ctx, replayFrom); err != nil {
		return err
	}
	p.DrainsMismatch = len(p.Problems) == mismatches
	return nil
}

// addedPartitionsBlockService reports whether there are added partitions, and the service can take over none of them.
func (p *Plan) addedPartitionsBlockService() bool {
	for id := p.From; id < len(p.snapshots.Partitions); id++ {
		if !p.partitions[id].locked {
			return false
		}
	}
	return p.From < len(p.partitions)
}

// checkGroupForDrain adds a problem if locks would skip records, or if the group may belong to another service. Locks in that group
// would not keep the right service from starting with state missing.
func (p *Plan) checkGroupForDrain() {
	for id, input := range p.partitions {
		isStateless := input.metadata.Owner != "" && input.metadata.End == format.Unknown
		switch {
		case input.locked:
		case isStateless:
			p.addProblem("group %s belongs to a Stateless service, which has no state to move: pass the --group of the service that writes %s",
				p.cfg.Group, p.cfg.Snapshots)
			return
		case format.TopicIDsDiffer(input.metadata.Snapshots, format.TopicID(p.snapshots.ID)):
			p.addProblem("group %s has committed partition %d for another snapshot topic than %s: check --group and --snapshots; "+
				"if the topic was recreated, set the offset to the COMMITTABLE value of fencectl verify, or else to the start", p.cfg.Group, id, p.cfg.Snapshots)
		case id >= p.From && input.committed.Offset > input.start:
			p.addProblem("group %s has offset %d for the added partition %d of %s, which the service cannot have processed: check --group, and delete that offset",
				p.cfg.Group, input.committed.Offset, id, p.cfg.Input)
		}
	}
}

// checkOtherWriters adds a problem if the commits of another group name the snapshot topic, and those of the given group do not.
// A wrong --group also causes a mismatch.
func (p *Plan) checkOtherWriters(ctx context.Context) error {
	topicID := format.TopicID(p.snapshots.ID)
	namesTopic := func(input inputPartition) bool { return input.metadata.Snapshots == topicID }
	if topicID == "" || slices.ContainsFunc(p.partitions, namesTopic) {
		return nil
	}

	groups, err := p.client.GroupsOf(ctx, p.cfg.Input)
	if err != nil {
		return err
	}
	for _, group := range groups {
		for _, commit := range group.Fetched[p.cfg.Input] {
			if meta, _ := format.ParseMetadata(commit.Metadata); meta.Snapshots == topicID {
				p.addProblem("group %[1]s has committed snapshots to %[2]s, and group %[3]s shows no such commit: pass --group %[1]s, "+
					"or delete group %[1]s if the service has moved to %[3]s", group.Group, p.cfg.Snapshots, p.cfg.Group)
				return nil
			}
		}
	}
	return nil
}

// checkReplays adds a problem if the draining service would process a key whose state has yet to arrive in the partition.
func (p *Plan) checkReplays(ctx context.Context, replayFrom []int64) error {
	keysOnlyLeave := true // no key moves to an old partition if each count is a multiple of the first
	for _, count := range p.partitionCounts {
		keysOnlyLeave = keysOnlyLeave && count%p.From == 0
	}
	if keysOnlyLeave {
		return nil
	}

	for id, from := range replayFrom {
		err := p.client.ReadStable(ctx, p.input, int32(id), from, func(r *kgo.Record) bool {
			if len(r.Key) == 0 || format.IsWatermarkRecord(r) || p.oldPartition(string(r.Key)) == int32(id) {
				return true
			}
			advice := FallbackAdvice(p.cfg.Input)
			if fitsNewCount := p.partitioner(r.Key, p.InputPartitions()) == int32(id); fitsNewCount {
				advice = ReprocessAdvice(p.cfg.Input)
			}
			p.addProblem("the service cannot run to resolve the mismatch: partition %d of %s has a record of key %s, whose state is in another partition according to --partitioner %s. %s",
				id, p.cfg.Input, p.cfg.FormatKey(r.Key), p.cfg.partitionerName(), advice)
			return false
		})
		if err != nil {
			return err
		}
	}
	return nil
}
