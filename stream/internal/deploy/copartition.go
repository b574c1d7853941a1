package deploy

import (
	"context"
	"fmt"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
	"github.com/kafkafence/persistence/stream/internal/deploy/definition"
)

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
