// Package cluster reads topic metadata and partitions for fencectl. It writes nothing and joins no group.
//
// Every read ends at an offset that is fixed when the read starts, so it terminates while producers keep writing.
package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// BatchOverhead is the size in bytes of a Kafka record batch header.
const BatchOverhead = 61

// Client reads from a cluster. It is safe for concurrent use if Note is.
type Client struct {
	Kafka *kgo.Client  // the caller of NewClient closes it
	Admin *kadm.Client // wraps Kafka
	// Note prints a diagnostic line for the user.
	Note func(format string, args ...any)

	// limits has the number of partitions that Topic lists, by topic. Without an entry, or with 0, Topic lists all partitions.
	// LimitTopic writes it without a lock, before any concurrent use.
	limits map[string]int32
}

// NewClient wraps cl. The caller remains responsible for closing cl.
func NewClient(cl *kgo.Client, note func(format string, args ...any)) *Client {
	return &Client{Kafka: cl, Admin: kadm.NewClient(cl), Note: note}
}

func (c *Client) Topic(ctx context.Context, name string) (kadm.TopicDetail, error) {
	topics, err := c.Admin.ListTopics(ctx, name)
	if err == nil {
		err = topics[name].Err
	}
	if err != nil {
		return kadm.TopicDetail{}, fmt.Errorf("describing topic %s: %w", name, err)
	}
	return FirstPartitions(topics[name], c.limits[name]), nil
}

// AwaitLeaders waits until the first count partitions of a new or expanded topic have leaders, and describes those partitions.
func (c *Client) AwaitLeaders(ctx context.Context, name string, count int) (kadm.TopicDetail, error) {
	for {
		topic, err := c.Topic(ctx, name)
		topic = FirstPartitions(topic, int32(count)) // a job's state topic can have more
		withLeader := 0
		for _, p := range topic.Partitions {
			if p.Leader >= 0 && p.Err == nil {
				withLeader++
			}
		}
		if err == nil && withLeader == count {
			_, _, err = wire.Describe(ctx, c.Kafka, name, 1) // refresh the client's metadata
			return topic, err
		}
		if !wait.Sleep(ctx, 20*time.Millisecond) {
			return kadm.TopicDetail{}, fmt.Errorf("waiting for the new partitions of %s: %w", name, errors.Join(context.Cause(ctx), err))
		}
	}
}

// OptionalTopicConfig returns a topic's configuration for checks that can be skipped. Without the DescribeConfigs ACL it
// prints a note and returns no settings. Any other failure is an error.
func (c *Client) OptionalTopicConfig(ctx context.Context, name string) (map[string]string, error) {
	settings, err := c.TopicConfig(ctx, name)
	switch {
	case errdefs.IsDenied(err), wire.IsUnsupported(err):
		c.Note("the limits of topic %s are not checked: %v", name, err)
	case err != nil:
		return nil, fmt.Errorf("reading the configuration of topic %s: %w", name, err)
	}
	return settings, nil
}

// TopicConfig returns a topic's effective configuration, including broker defaults.
func (c *Client) TopicConfig(ctx context.Context, name string) (map[string]string, error) {
	return wire.SettingsOf(ctx, c.Kafka, name)
}

// StableOffset returns a partition's last commit, once no transaction has a pending offset for it. Its Offset is -1 if there is none.
func (c *Client) StableOffset(ctx context.Context, group string, t kadm.TopicDetail, partition int32) (wire.Commit, error) {
	commit, err := wire.StableOffset(ctx, c.Kafka, group, wire.Topic{Name: t.Topic, ID: t.ID}, partition)
	if errors.Is(err, kerr.GroupIDNotFound) {
		return wire.Commit{Offset: -1, Epoch: wire.NoEpoch}, nil
	}
	if err != nil {
		return commit, fmt.Errorf("fetching the offset of group %s for partition %d of %s: %w", group, partition, t.Topic, err)
	}
	return commit, nil
}

// Offsets returns a group's committed offsets. A group that does not exist has none.
func (c *Client) Offsets(ctx context.Context, group string) (kadm.OffsetResponses, error) {
	committed, err := wire.FetchOffsets(ctx, c.Kafka, group)
	if err = cmp.Or(err, committed.Error()); errors.Is(err, kerr.GroupIDNotFound) {
		return nil, nil
	} else if err != nil {
		return nil, fmt.Errorf("fetching offsets of group %s: %w", group, err)
	}
	return committed, nil
}

// GroupsOf returns all offsets of each group that has an offset for the topic, sorted by group. It omits the groups that the ACLs hide.
func (c *Client) GroupsOf(ctx context.Context, topic string) ([]kadm.FetchOffsetsResponse, error) {
	listed, err := c.Admin.ListGroups(ctx)
	if err != nil && !errdefs.IsDenied(err) {
		return nil, fmt.Errorf("listing the groups that may read topic %s: %w", topic, err)
	}
	groups := listed.Groups()
	responses := wire.FetchManyOffsets(ctx, c.Kafka, groups...)

	var found []kadm.FetchOffsetsResponse
	for _, group := range groups {
		response := responses[group]
		if errdefs.IsDenied(response.Err) || errors.Is(response.Err, kerr.GroupIDNotFound) {
			continue
		}
		if response.Err != nil {
			return nil, fmt.Errorf("checking whether group %s reads topic %s: %w", group, topic, response.Err)
		}
		if len(response.Fetched[topic]) > 0 {
			found = append(found, response)
		}
	}
	return found, nil
}

// Producers returns a factory of transactional producers like those of a service, and the cluster's transaction.version.
// opts are their connection options. Their connections close with c.
func (c *Client) Producers(ctx context.Context, opts []kgo.Opt, timeout time.Duration, snapshots func() wire.Topic) (*producer.Clients, int16, error) {
	version, err := wire.TransactionVersion(ctx, c.Kafka)
	if err != nil {
		return nil, 0, fmt.Errorf("reading transaction.version: %w", err)
	}
	snappy, err := kgo.DefaultCompressor(kgo.SnappyCompression())
	if err != nil {
		return nil, 0, err
	}

	connections := producer.NewConnections(func(version int16) []kgo.Opt {
		return append(slices.Clone(opts), kgo.MaxVersions(wire.PinVersions(nil, version)))
	}, c.Kafka)
	context.AfterFunc(c.Kafka.Context(), connections.Close)

	return &producer.Clients{
		Connections:           connections,
		Topics:                wire.NewLeaderCache(c.Kafka, time.Second, ""),
		Snapshots:             snapshots,
		TransactionTimeout:    timeout,
		RecordPartitioner:     kgo.ManualPartitioner(),
		Compressor:            snappy,
		ProducerBatchMaxBytes: func(string) int32 { return 1000012 },
		ProduceRequestTimeout: 10 * time.Second,
		UnknownTopicRetries:   4,
	}, version, nil
}
