package deploy

import (
	"context"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
)

// This file keeps a job from continuing as if nothing had happened after a topic was lost.

const SeeRecovery = `see "Recovering a job" in docs/jobs/running.md`

// lossCheck compares a job with what its earlier runs have left in the cluster. It changes nothing.
type lossCheck struct {
	client             *kgo.Client
	description        definition.Description
	restoresDefinition bool // Config.RestoreDefinition is set
}

func newLossCheck(d *Deployment) lossCheck {
	return lossCheck{client: d.client, description: d.description, restoresDefinition: d.job.RestoreDefinition}
}

// checkLosses fails if the cluster lacks something that an earlier run has left. Each finding is tolerated briefly,
// because another member may just have created the topics, stored its definition and begun.
func (c lossCheck) checkLosses(ctx context.Context, found clusterState) error {
	written, groups, err := c.findUndescribed(ctx, found)
	if err != nil {
		return err
	}
	hasRun := len(written)+len(groups) > 0
	if hasRun && !c.restoresDefinition {
		return admin.Waitf(propagationTimeout, "the topics %q and the groups %q have records or offsets that the stored definition does not "+
			"describe; "+errdefs.MirrorAdvice+"; if only topic %s was lost, start the unchanged job once with Config.RestoreDefinition; "+
			"otherwise use new names, or delete those topics and groups to start over, "+errdefs.RebuildCondition,
			written, groups, definition.TopicOf(c.description.Job))
	}

	for _, s := range c.description.Steps {
		if s.Kind == definition.KindSource { // its state topic only repeats its offsets
			continue
		}

		remedy := c.description.RenameRemedy(s.Name)
		for _, topic := range s.OwnTopics() {
			was, recorded := found.stored.TopicIDs[topic]
			id, exists := found.ids[topic]
			isDeleted := !exists && (recorded || hasRun)
			isReplaced := id != was && id != "" && was != "" // an ID is empty if the brokers have none

			switch {
			case isDeleted:
				return admin.Waitf(propagationTimeout, "step %q: topic %s was deleted, so state or events are lost; %s; %s, or %s",
					s.Name, topic, errdefs.MirrorAdvice, remedy, SeeRecovery)
			case isReplaced && !c.restoresDefinition:
				return admin.Waitf(propagationTimeout, "step %q: topic %s was replaced (its ID was %s and is %s); %s; "+
					"if the topic is a complete copy, start once with Config.RestoreDefinition; otherwise %s",
					s.Name, topic, was, id, errdefs.MirrorAdvice, remedy)
			}
		}
	}
	return nil
}

// findUndescribed returns the topics with records and the groups with offsets among those of the steps that the stored definition lacks.
func (c lossCheck) findUndescribed(ctx context.Context, found clusterState) (topics, groups []string, err error) {
	for _, s := range c.description.Steps {
		mayBeReturning := s.Kind == definition.KindSource && !s.EmitsRows && found.stored.Revision > 0 // a removed source resumes at its offsets
		if found.stored.Description.Has(s.Name) || mayBeReturning {
			continue
		}

		topics = append(topics, found.existingTopics(s.OwnTopics())...)
		committed, err := admin.CommittedPartitions(ctx, c.client, s.Group)
		if err != nil {
			return nil, nil, err
		}
		if len(committed) > 0 {
			groups = append(groups, s.Group)
		}
	}

	topics, err = admin.EverWritten(ctx, c.client, topics...)
	return topics, groups, err
}

// inferFormat returns the format of a job that has no definition, or 0 if it has never run. Each transaction of format 2 ends
// with a position that says so.
func (c lossCheck) inferFormat(ctx context.Context, found clusterState) (definition.Format, error) {
	written, groups, err := c.findUndescribed(ctx, found)
	if err != nil || len(written)+len(groups) == 0 {
		return 0, err
	}

	for _, s := range c.description.Steps {
		for p := range found.partitions[s.StateTopic] {
			_, position, err := admin.LastPosition(ctx, c.client, s.StateTopic, p)
			if err != nil {
				return 0, err
			}
			if commit, _ := format.ParseMetadata(position); commit.JobFormat2 {
				return definition.Format2, nil
			}
		}
	}
	return definition.Format1, nil
}

// checkMissedRows fails if a new AsOf or Latest would miss rows that an earlier run may have consumed.
func (c lossCheck) checkMissedRows(ctx context.Context, found clusterState, readers map[string]definition.ReaderStart) error {
	stored := found.stored
	for _, s := range c.description.Steps {
		if stored.Revision == 0 || stored.Description.Has(s.Name) { // only a step that is added to an existing job can have missed rows
			continue
		}

		for _, sender := range c.description.StepsFeedingTable(s) {
			// A source's step that was removed and returns, or whose group has offsets, does not read its topic from the start either.
			_, returning := stored.ReaderStartOf(sender, found.ids)
			hasRun := stored.Description.Has(sender.Name) || returning || readers[sender.Name].Inherited != 0
			if sender.SourceTopic() == "" || !hasRun {
				continue
			}

			written, err := admin.EverWritten(ctx, c.client, sender.InputTopics()...)
			if err != nil {
				return err
			}
			if len(written) > 0 {
				return admin.Waitf(propagationTimeout, "%s is new, so its table would lack the rows that step %q has already read from topic %s; keep "+
					"the step's name if it had one, or take the table from a new Fold that reads the topic itself, "+
					"through ByRecordKey, or %s",
					s.Title(), sender.Name, written[0], c.description.NewJobRemedy())
			}
		}
	}
	return nil
}
