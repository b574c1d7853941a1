package stream

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/stream/internal/admin"
)

// This file keeps a job from continuing as if nothing had happened after a topic was lost.

const (
	seeRecovery = `see "Recovering a job" in docs/operate/jobs.md`
	noRebuild   = "Rebuild is not available for a step with links, which keep only recent events; " + seeRecovery
)

// statefulTopics returns the topics that cannot be created again without a loss. A source's state topic only repeats its offsets.
func (d Description) statefulTopics() (topics []string) {
	for _, s := range d.Steps {
		if s.Kind != kindSource {
			topics = append(topics, s.ownTopics()...)
		}
	}
	return topics
}

// checkLosses fails if the cluster lacks something that an earlier run has left. ids has the topics that exist. Each
// finding is tolerated briefly, because another member may just have created the topics, stored its definition and begun.
func (m *Member) checkLosses(ctx context.Context, stored definition, ids map[string]string) error {
	restoring := m.job.config.RestoreDefinition
	written, groups, err := m.undescribed(ctx, stored, ids)
	if err != nil {
		return err
	}
	hasRun := len(written)+len(groups) > 0
	if hasRun && !restoring {
		return admin.Waitf(propagation, "the topics %q and the groups %q have records or offsets that the stored definition does not describe; if only topic %s was lost, "+
			"start the unchanged job once with Config.RestoreDefinition; otherwise use new names, or delete those topics and groups to start over",
			written, groups, definitionTopic(m.job.name))
	}
	for _, s := range m.description.Steps {
		if s.Kind == kindSource {
			continue
		}
		remedy := m.description.renameRemedy(s.Name)
		for _, topic := range s.ownTopics() {
			was, recorded := stored.TopicIDs[topic]
			if id, exists := ids[topic]; !exists && (recorded || hasRun) {
				return admin.Waitf(propagation, "step %q: topic %s was deleted, so state or events are lost; %s, or %s", s.Name, topic, remedy, seeRecovery)
			} else if id != was && id != "" && was != "" && !restoring {
				return admin.Waitf(propagation, "step %q: topic %s was replaced (its ID was %s and is %s); if it is a complete copy, start once with Config.RestoreDefinition; otherwise %s",
					s.Name, topic, was, id, remedy)
			}
		}
	}
	return nil
}

// undescribed returns the topics with records and the groups with offsets among those of the steps that stored lacks.
func (m *Member) undescribed(ctx context.Context, stored definition, ids map[string]string) (topics, groups []string, err error) {
	for _, s := range m.description.Steps {
		if _, known := stored.Description.step(s.Name); known || s.Kind == kindSource && stored.Revision > 0 { // a removed source can return
			continue
		}
		topics = append(topics, existing(ids, s.ownTopics())...)
		if committed, err := admin.Committed(ctx, m.client, s.Group); err != nil {
			return nil, nil, err
		} else if len(committed) > 0 {
			groups = append(groups, s.Group)
		}
	}
	topics, err = admin.Written(ctx, m.client, topics...)
	return topics, groups, err
}

func existing(ids map[string]string, topics []string) []string {
	return slices.DeleteFunc(slices.Clone(topics), func(topic string) bool { _, exists := ids[topic]; return !exists })
}

func (s Step) hasLinks() bool { return len(s.Links)+len(s.inputLinks()) > 0 }

// explainMismatch fits a module's advice to a step with links. It returns other errors unchanged.
func (s Step) explainMismatch(err error) error {
	mismatch, ok := errors.AsType[*persistence.MismatchError](err)
	if !ok || !s.hasLinks() {
		return err
	}
	lines := slices.DeleteFunc(strings.Split(err.Error(), "\n"), func(line string) bool { return strings.Contains(line, ", Rebuild) ") })
	switch {
	case mismatch.Mismatch == persistence.OffsetBelowInput && s.sourceTopic() == "":
		lines = append(lines, "The job purges only processed records from a link, so Accept loses nothing unless the state topic is an old copy or someone else has deleted records")
	case mismatch.Mismatch == persistence.InputRecreated && s.Kind == kindSource:
		lines = append(lines, fmt.Sprintf("This step has no snapshots to copy: stop all members, delete topic %s, and set the offsets of group %s", s.StateTopic, s.Group))
	}
	return rewordedError{err, strings.Join(append(lines, noRebuild), "\n")}
}

// rewordedError is an error with another message.
type rewordedError struct {
	cause   error
	message string
}

func (e rewordedError) Error() string { return e.message }
func (e rewordedError) Unwrap() error { return e.cause }

// checkNoRebuild fails if the options would rebuild a step with links.
func (s Step) checkNoRebuild(opts []persistence.Option) error {
	for mismatch, choice := range persistence.Resolve(opts...).Choices {
		if choice == persistence.Rebuild && s.hasLinks() {
			return fmt.Errorf("OnMismatch(%s, Rebuild): %s", mismatch.String(), noRebuild)
		}
	}
	return nil
}
