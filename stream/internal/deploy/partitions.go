package deploy

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
)

// This file decides how many partitions of its own topics each step uses, and checks that the step's keys fit that count.
//
// The count decides where a key's state is. So a step that reads links keeps the count that the definition has recorded before the
// step first ran, and no member writes or owns a partition that was added later. A step that reads a source has the source's count.

// withoutUnused returns the partition counts of the existing topics, without the partitions that their steps do not use.
func (d *Deployment) withoutUnused(ctx context.Context, found clusterState) (map[string]int32, error) {
	partitions := maps.Clone(found.existing)
	for _, s := range d.description.Steps {
		used, err := d.usedPartitions(ctx, found, s)
		if err != nil {
			return nil, err
		}

		for _, topic := range s.OwnTopics() {
			if used > 0 && partitions[topic] > used {
				partitions[topic] = used
			}
		}
	}
	return partitions, nil
}

// usedPartitions returns the partition count of a step, or 0 if only the step's topics can tell.
func (d *Deployment) usedPartitions(ctx context.Context, found clusterState, s definition.Step) (int32, error) {
	recorded := found.stored.Partitions[s.Name]
	if s.SourceTopic() == "" {
		hasLostDefinition := found.stored.Revision == 0 && d.job.RestoreDefinition
		lacksCount := recorded == 0 && found.stored.Description.Has(s.Name)
		if hasLostDefinition || lacksCount {
			return d.raiseToLastUsed(ctx, found, s, 0)
		}
		return recorded, nil
	}

	used := found.existing[s.SourceTopic()]
	if start, hasStart := found.stored.ReaderStartOf(s, found.ids); hasStart {
		recorded = cmp.Or(recorded, start.Initial, start.Inherited) // a definition without Partitions has only the latter two
	}

	// A larger state topic does not show that fencectl repartition has moved the state, because anyone can add partitions.
	followsSource := s.CanGrow() && !d.description.Bounded
	if recorded > 0 && !followsSource {
		used = min(used, recorded)
	}
	if found.existing[s.StateTopic] <= used {
		return used, nil
	}
	return d.raiseToLastUsed(ctx, found, s, used)
}

// raiseToLastUsed raises a partition count until it includes each partition that the step has used.
func (d *Deployment) raiseToLastUsed(ctx context.Context, found clusterState, s definition.Step, count int32) (int32, error) {
	_, commits, err := admin.PrimaryCommits(ctx, d.client, s.Group, s.InputTopics())
	if err != nil {
		return 0, err
	}
	highestEnds := make(map[int32]int64)
	for p := range commits { // a commit counts even if the step's topics lack its partition
		highestEnds[p] = 0
	}

	for _, topic := range found.existingTopics(s.OwnTopics()) {
		ends, err := admin.EndOffsets(ctx, d.client, topic)
		if err != nil {
			return 0, err
		}
		for p, end := range ends {
			highestEnds[int32(p)] = max(highestEnds[int32(p)], end)
		}
	}

	for p, end := range highestEnds {
		if format.IsUsedPartition(commits[p].Metadata, end) {
			count = max(count, p+1)
		}
	}
	return count, nil
}

// checkPartitions returns the next definition's Partitions. It fails if a step would not find the state of its keys.
func (d *Deployment) checkPartitions(ctx context.Context, found clusterState) (map[string]int32, error) {
	steps := d.description.Steps
	counts := make(map[string]int32)
	errs := make([]error, len(steps))

	// The first start after an upgrade reads each partition of each step's topics, which takes many round trips.
	var checks sync.WaitGroup
	for i, s := range steps {
		count := found.partitions[s.StateTopic]
		counts[s.Name] = count
		if count > 0 { // the definition is stored only once the topic exists
			checks.Go(func() { errs[i] = d.checkPartitionsOf(ctx, found, s, count) })
		}
	}
	checks.Wait()

	for i, err := range errs {
		if err != nil {
			return nil, fmt.Errorf("step %q: %w", steps[i].Name, err)
		}
	}
	return counts, nil
}

func (d *Deployment) checkPartitionsOf(ctx context.Context, found clusterState, s definition.Step, count int32) error {
	source := s.SourceTopic()
	recorded := found.stored.Partitions[s.Name]
	isNew := !found.stored.Description.Has(s.Name) && !d.job.RestoreDefinition // checkLosses has found its topics empty
	switch {
	case source != "" && count > found.partitions[source]: // a broker may not know of the source's new partitions yet
		return admin.Waitf(propagationTimeout, "%w: it has used %d partitions of topic %s, but its source %s has only %d; "+
			"if the source was replaced by a topic with fewer partitions, %s",
			persistence.ErrPartitionMismatch, count, s.StateTopic, source, found.partitions[source], d.description.NewJobRemedy())
	case source != "" || isNew:
		return nil
	case count < recorded:
		return admin.Refusef("%w: its state is in %d partitions, but topic %s has only %d; restore all partitions, or %s",
			persistence.ErrPartitionMismatch, recorded, s.StateTopic, count, d.description.RenameRemedy(s.Name))
	}
	if checked, _ := d.checkedCounts.Load(s.Name); checked == count { // Prepare is repeated, and need not read the topics again
		return nil
	}

	// A recorded count was checked, or is older than all keys. But a member that ignored it may have written to the other partitions.
	for _, topic := range found.existingTopics(s.OwnTopics()) {
		if err := d.checkKeys(ctx, s, topic, count, recorded, found.existing[topic]); err != nil {
			return err
		}
	}
	d.checkedCounts.Store(s.Name, count)
	return nil
}

const (
	// sampledKeys is how many keys must be in the right partitions for a topic to pass. Added partitions move at least half of all keys.
	sampledKeys = 256
	// maxSampledRecords limits the search for those keys in a topic. Each partition gets its share, but at least sampledKeys.
	maxSampledRecords = 10_000
)

// checkKeys fails if a partition from first to before end has a state or an unprocessed event that count places elsewhere. It samples
// the oldest records, which are those from before partitions were added. If the sample has a misplaced key whose state was deleted,
// another count was once in use, so it reads the whole topic.
func (d *Deployment) checkKeys(ctx context.Context, s definition.Step, topic string, count, first, end int32) error {
	if first >= end {
		return nil
	}
	commits, err := admin.Commits(ctx, d.client, s.Group, topic)
	if err != nil {
		return err
	}

	sample := keySample{count: count, isState: topic == s.StateTopic, placed: make(map[string]bool), misplaced: make(map[string]bool)}
	for p := first; p < end && !sample.hasPassed(); p++ {
		sample.recordsLeft = max(maxSampledRecords/int(end-first), sampledKeys)
		if err := cursor.ReadFrom(ctx, d.client, topic, p, commits[p].At, sample.add); err != nil {
			return fmt.Errorf("reading partition %d of topic %s: %w", p, topic, err)
		}

		if len(sample.misplaced) > 0 {
			key := slices.Min(slices.Collect(maps.Keys(sample.misplaced)))
			return admin.Refusef("%w: partition %d of topic %s has the key %.100q, which belongs in partition %d of %d, "+
				"so the job has used partitions that were added to the topic, and keys would continue without their state; %s",
				persistence.ErrPartitionMismatch, p, topic, key, persistence.Murmur2([]byte(key), int(count)), count, d.description.RenameRemedy(s.Name))
		}
	}
	return nil
}

// keySample sorts the keys of a link or state topic by whether they are in the right partition.
type keySample struct {
	count        int32
	isState      bool
	placed       map[string]bool // at most sampledKeys
	misplaced    map[string]bool // without the deleted states
	hadMisplaced bool            // some record had a misplaced key, if only a tombstone
	recordsLeft  int             // in the current partition
}

// hasPassed reports whether the keys so far show that the topic has always had the count.
func (k *keySample) hasPassed() bool { return len(k.placed) >= sampledKeys && !k.hadMisplaced }

// add takes the next record of a partition, and reports whether the sample needs more of them.
func (k *keySample) add(r *kgo.Record) (needsMore bool) {
	k.recordsLeft--
	hasUserKey := r.Key != nil && (!k.isState || format.KindOf(r.Headers) == format.KindSnapshot)
	switch {
	case !hasUserKey: // an announcement, or a record of the library or of a collection
	case persistence.Murmur2(r.Key, int(k.count)) != int(r.Partition):
		k.addMisplaced(r)
	case len(k.placed) < sampledKeys:
		k.placed[string(r.Key)] = true
	}

	if k.hadMisplaced {
		return k.isState // only the end of the partition shows which states were deleted
	}
	return !k.hasPassed() && k.recordsLeft > 0
}

func (k *keySample) addMisplaced(r *kgo.Record) {
	k.hadMisplaced = true
	if k.isState && r.Value == nil {
		delete(k.misplaced, string(r.Key))
		return
	}
	k.misplaced[string(r.Key)] = true
}

// StartOverWithLinks is the remedy for a co-partitioned step that has run. A new step behind a link would lack the earlier events.
const StartOverWithLinks = "remove CoPartitioned and run the job under a new name, which repeats its outputs, " +
	"and give each table that it writes a new topic (its steps would lose the history that the sources no longer have)"

// checkCoPartitioned fails if the sources of a step have different partition counts, or if a new step would soon stop.
func (d *Deployment) checkCoPartitioned(ctx context.Context, found clusterState) error {
	for _, s := range d.description.Steps {
		if s.Partitioner == "" {
			continue
		}
		for _, topic := range s.InputTopics() {
			if err := d.checkCoPartitionedSource(ctx, found, s, topic); err != nil {
				return fmt.Errorf("step %q: %w", s.Name, err)
			}
		}
	}

	d.hasSampledSources = true // Prepare is repeated, and need not read the sources again
	return nil
}

func (d *Deployment) checkCoPartitionedSource(ctx context.Context, found clusterState, s definition.Step, topic string) error {
	hasRun := found.stored.Description.Has(s.Name)
	first := s.SourceTopic()
	count := found.partitions[topic]
	stateCount := found.partitions[s.StateTopic]

	switch {
	case hasRun && stateCount > 0 && count != stateCount: // the step still uses the count with which it first ran
		return errResized(topic, count, stateCount)
	case count != found.partitions[first]:
		return admin.Refusef("%w: the topics %s and %s have %d and %d partitions; use topics with the same count, or remove CoPartitioned",
			placement.ErrNotCopartitioned, first, topic, found.partitions[first], count)
	case !hasRun && !d.hasSampledSources:
		return d.sampleSource(ctx, s, topic, count)
	}
	return nil
}

func errResized(topic string, now, before int32) error {
	return admin.Refusef("%w: topic %s now has %d partitions instead of %d, so its keys have moved; %s",
		persistence.ErrPartitionMismatch, topic, now, before, StartOverWithLinks)
}

// sampledRecords is how many records of each partition are checked before a step first runs.
const sampledRecords = 64

// sampleSource fails if one of a source's newest records contradicts the step's CoPartitioned.
func (d *Deployment) sampleSource(ctx context.Context, s definition.Step, topic string, partitions int32) error {
	for p := range partitions {
		records, err := admin.NewestRecords(ctx, d.client, topic, p, sampledRecords)
		if err != nil {
			return err
		}

		for _, record := range records {
			if problem := d.job.Misplacement(s.Name, record, int(partitions)); problem != "" {
				return admin.Refusef("%w: %s; remove CoPartitioned, or give it the key and the partitioner that all producers use",
					placement.ErrNotCopartitioned, problem)
			}
		}
	}
	return nil
}
