package redrive

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
)

// topicCache looks up the configuration and the readers of each topic once.
// It has no lock. During Replay, only duplicateIndex.withoutReplayed looks topics up, under duplicateIndex.mu.
type topicCache struct {
	client   *cluster.Client
	settings map[string]map[string]string // by topic; empty if the topic does not exist, and nil if the ACLs hide its configuration
	readers  map[string][]reader          // by topic, sorted by group
	steps    map[string]reader            // by group; see readStepsOf
}

func newTopicCache(client *cluster.Client) *topicCache {
	return &topicCache{client: client, settings: make(map[string]map[string]string), readers: make(map[string][]reader), steps: make(map[string]reader)}
}

// settingsOf returns a topic's configuration, which is empty if the topic does not exist, and nil if the ACLs hide it.
func (c *topicCache) settingsOf(ctx context.Context, topic string) (map[string]string, error) {
	if settings, known := c.settings[topic]; known {
		return settings, nil
	}
	settings, err := c.client.OptionalTopicConfig(ctx, topic)
	if errors.Is(err, kerr.UnknownTopicOrPartition) {
		settings = make(map[string]string)
	} else if err != nil {
		return nil, err
	}
	c.settings[topic] = settings
	return settings, nil
}

// mayBeCompacted reports whether a topic is compacted, or the ACLs hide its configuration.
func (c *topicCache) mayBeCompacted(ctx context.Context, topic string) (bool, error) {
	settings, err := c.settingsOf(ctx, topic)
	return settings == nil || strings.Contains(settings["cleanup.policy"], "compact"), err
}

// checkPolicyKnown returns an error if the ACLs hide the configuration of a topic that the plan has seen.
func (c *topicCache) checkPolicyKnown(topic string) error {
	if c.settings[topic] != nil {
		return nil
	}
	return fmt.Errorf("cannot tell whether topic %s is compacted, in which case a replay could replace a record: "+
		"grant DescribeConfigs on the topic, or pass --overwrite if no source or target is compacted", topic)
}

// reader is a consumer group that has offsets for a topic.
type reader struct {
	group     string
	isService bool // this library has committed the offsets
	hasState  bool
	isStep    bool // the group is a job's step, which skips the copies that are addressed to other steps

	committed kadm.OffsetResponses // for all of the group's topics
}

// backlogAt returns the offsets that a partition already had when the reader began, or began its rebuild.
func (r reader) backlogAt(at TopicPartition) format.Backlog {
	meta, _ := format.ParseMetadata(r.committed[at.Topic][at.Partition].Metadata)
	return meta.Backlog
}

// readStepsOf looks up the commits of a job's steps for isLostInRebuild.
func (c *topicCache) readStepsOf(ctx context.Context, job definition.Description) error {
	for _, step := range job.Steps {
		committed, err := c.client.Offsets(ctx, step.Group)
		if err != nil && !errdefs.IsDenied(err) {
			return err
		}
		c.steps[step.Group] = reader{group: step.Group, committed: committed}
	}
	return nil
}

// isLostInRebuild reports whether the step that passes the record of l to an addressee was rebuilt between a replay and a later failure.
func (c *topicCache) isLostInRebuild(l DeadLetter, addressee string, replayedAt, failedAt int64) bool {
	backlog := c.backlogOf(l, addressee)
	return backlog.Retries(l.OriginalOffset) && replayedAt < backlog.Began() && backlog.Began() <= failedAt
}

// backlogOf returns the committed backlog of the step that passes the record of l to an addressee.
func (c *topicCache) backlogOf(l DeadLetter, addressee string) format.Backlog {
	group := addressee
	if !slices.Contains(l.stepGroups, addressee) {
		group = string(format.LastHeader(l.Headers, format.StreamStep))
	}
	return c.steps[group].backlogAt(l.Original)
}

// readersOf returns the readers of a topic that the ACLs reveal, sorted by group. It looks each topic up once.
func (c *topicCache) readersOf(ctx context.Context, topic string) ([]reader, error) {
	if readers, known := c.readers[topic]; known {
		return readers, nil
	}

	groups, err := c.client.GroupsOf(ctx, topic)
	if err != nil {
		return nil, err
	}

	var readers []reader
	for _, group := range groups {
		r, err := c.describeReader(ctx, group.Group, group.Fetched, topic)
		if err != nil {
			return nil, err
		}
		readers = append(readers, r)
	}

	c.readers[topic] = readers
	return readers, nil
}

func (c *topicCache) describeReader(ctx context.Context, group string, committed kadm.OffsetResponses, topic string) (reader, error) {
	r := reader{group: group, committed: committed}
	for _, commit := range committed[topic] {
		meta, hasState := format.ParseMetadata(commit.Metadata)
		r.hasState = r.hasState || hasState
		r.isService = r.isService || hasState || meta.Owner != ""
	}

	job, _, isNamedLikeStep := strings.Cut(group, ".")
	if !isNamedLikeStep || !hasGrace(committed, topic) {
		return r, nil
	}

	// A flow with windows can have the name and the commits of a step, but it has no definition.
	_, err := c.client.Definition(ctx, job)
	switch {
	case err == nil, errdefs.IsDenied(err):
		r.isStep = true
	case !errors.Is(err, cluster.ErrNoDefinition):
		return reader{}, err
	}
	return r, nil
}

// hasGrace reports whether a group has commits for a source, and a grace period for each of those partitions, as a job's step has.
func hasGrace(committed kadm.OffsetResponses, source string) bool {
	for partition, commit := range committed[source] {
		m, _ := format.ParseMetadata(commit.Metadata)
		if m.Primary != "" { // only the commit of the step's primary input has the grace period
			m, _ = format.ParseMetadata(committed[m.Primary][partition].Metadata)
		}
		if m.Grace == nil {
			return false
		}
	}
	return len(committed[source]) > 0
}
