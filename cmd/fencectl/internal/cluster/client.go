// Package cluster reads topic metadata and partitions for fencectl. It writes nothing and joins no group.
//
// Every read ends at an offset that is fixed when the read starts, so it terminates while producers keep writing.
package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// BatchOverhead is the size in bytes of a Kafka record batch header.
const BatchOverhead = 61

// Client reads from a cluster. It is safe for concurrent use if Note is.
type Client struct {
	Kafka *kgo.Client
	Admin *kadm.Client
	// Note prints a diagnostic line for the user.
	Note func(format string, args ...any)

	limits map[string]int32 // see LimitTopic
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
