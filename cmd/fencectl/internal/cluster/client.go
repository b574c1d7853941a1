// Package cluster reads topic metadata and partitions for fencectl. It writes nothing and joins no group.
//
// Every read ends at an offset that is fixed when the read starts, so it terminates while producers keep writing.
package cluster

import (
	"cmp"
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// BatchOverhead is the size in bytes of a Kafka record batch header.
const BatchOverhead = 61

// Client reads from a cluster. It is safe for concurrent use if Note is.
type Client struct {
	Kafka *kgo.Client
	Admin *kadm.Client
	// Note prints a diagnostic line for the user.
	Note func(format string, args ...any)
}

// NewClient wraps cl. The caller remains responsible for closing cl.
func NewClient(cl *kgo.Client, note func(format string, args ...any)) *Client {
	return &Client{Kafka: cl, Admin: kadm.NewClient(cl), Note: note}
}

// Topic returns a topic's metadata, or an error if the topic does not exist or cannot be described.
func (c *Client) Topic(ctx context.Context, name string) (kadm.TopicDetail, error) {
	topics, err := c.Admin.ListTopics(ctx, name)
	if err == nil {
		err = topics[name].Err
	}
	if err != nil {
		return kadm.TopicDetail{}, fmt.Errorf("describing topic %s: %w", name, err)
	}
	return topics[name], nil
}

// TopicConfig returns a topic's effective configuration, including broker defaults.
func (c *Client) TopicConfig(ctx context.Context, name string) (map[string]string, error) {
	configs, err := c.Admin.DescribeTopicConfigs(ctx, name)
	var resource kadm.ResourceConfig
	if err == nil {
		resource, err = configs.On(name, nil)
	}
	if err = cmp.Or(err, resource.Err); err != nil {
		return nil, err
	}
	config := make(map[string]string)
	for _, entry := range resource.Configs {
		if entry.Value != nil {
			config[entry.Key] = *entry.Value
		}
	}
	return config, nil
}
