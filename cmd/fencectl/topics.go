package main

import (
	"cmp"
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kadm"
)

// Topic returns a topic's metadata, or an error if the topic does not exist or cannot be described.
func (s *session) Topic(ctx context.Context, name string) (kadm.TopicDetail, error) {
	topics, err := s.adm.ListTopics(ctx, name)
	if err == nil {
		err = topics[name].Err
	}
	if err != nil {
		return kadm.TopicDetail{}, fmt.Errorf("describing topic %s: %w", name, err)
	}
	return topics[name], nil
}

// selectPartitions returns a topic's metadata and the partitions that the subcommand should work on.
func (s *session) selectPartitions(ctx context.Context, name string) (kadm.TopicDetail, []int32, error) {
	t, err := s.Topic(ctx, name)
	if err != nil {
		return t, nil, err
	}
	partitions, err := s.filterPartitions(t)
	return t, partitions, err
}

// filterPartitions returns the partition given by --partition, or all partitions of t.
func (s *session) filterPartitions(t kadm.TopicDetail) ([]int32, error) {
	if s.partition < 0 {
		return t.Partitions.Numbers(), nil
	}
	if _, ok := t.Partitions[s.partition]; !ok {
		return nil, &usageError{fmt.Errorf("--partition %d: topic %s has only partitions 0 to %d", s.partition, t.Topic, len(t.Partitions)-1)}
	}
	return []int32{s.partition}, nil
}

// TopicConfig returns a topic's effective configuration, including broker defaults.
func (s *session) TopicConfig(ctx context.Context, name string) (map[string]string, error) {
	configs, err := s.adm.DescribeTopicConfigs(ctx, name)
	var resource kadm.ResourceConfig
	if err == nil {
		resource, err = configs.On(name, nil)
	}
	if err = cmp.Or(err, resource.Err); err != nil {
		return nil, err
	}
	config := make(map[string]string)
	for _, c := range resource.Configs {
		if c.Value != nil {
			config[c.Key] = *c.Value
		}
	}
	return config, nil
}
