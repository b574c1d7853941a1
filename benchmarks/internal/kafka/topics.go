package kafka

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// Topics creates the topics of one case, and deletes them on Close.
type Topics struct {
	Client  *kgo.Client // uses the manual partitioner
	Admin   *kadm.Client
	Name    string // a unique prefix for the names of topics and groups
	created []string
}

// NewTopics creates the client and the name prefix, but no topics.
func NewTopics(brokers []string, suite string, opts ...kgo.Opt) (*Topics, error) {
	cl, err := kgo.NewClient(append([]kgo.Opt{kgo.SeedBrokers(brokers...), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.MetadataMinAge(10 * time.Millisecond)}, opts...)...)
	if err != nil {
		return nil, err
	}
	return &Topics{Client: cl, Admin: kadm.NewClient(cl), Name: "bench-" + suite + "-" + strconv.FormatInt(time.Now().UnixNano(), 36)}, nil
}

// Compacted returns the configuration of a compacted topic.
func Compacted() map[string]*string {
	return map[string]*string{"cleanup.policy": new("compact")}
}

// Create creates a topic, and waits until the leader of every partition serves it.
func (t *Topics) Create(ctx context.Context, topic string, partitions int, configs map[string]*string) error {
	if _, err := t.Admin.CreateTopic(ctx, int32(partitions), -1, configs, topic); err != nil {
		return fmt.Errorf("creating topic %s: %w", topic, err)
	}
	t.created = append(t.created, topic)
	for {
		ends, err := t.Admin.ListEndOffsets(ctx, topic)
		if err == nil {
			err = ends.Error()
		}
		if err == nil && len(ends[topic]) == partitions {
			return nil
		}
		select {
		case <-time.After(10 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("topic %s was created, but is not available yet: %w (%v)", topic, context.Cause(ctx), err)
		}
	}
}

// Delete deletes topics before Close, so that repeated runs do not fill the disk.
func (t *Topics) Delete(topics ...string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	deleted, err := t.Admin.DeleteTopics(ctx, topics...)
	for _, d := range deleted {
		if !errors.Is(d.Err, kerr.UnknownTopicOrPartition) { // deleted already
			err = errors.Join(err, d.Err)
		}
	}
	if err != nil {
		return fmt.Errorf("deleting topics: %w", err)
	}
	return nil
}

// DeleteAll deletes all topics whose names start with Name, including those that a contestant has created.
func (t *Topics) DeleteAll() error {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	topics, err := t.Admin.ListTopics(ctx)
	if err != nil {
		return fmt.Errorf("listing the topics to delete: %w", err)
	}
	return t.Delete(t.own(topics.Names())...)
}

// own keeps the names of the case's topics or groups.
func (t *Topics) own(names []string) []string {
	return slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, t.Name) })
}

// Close deletes the remaining topics and closes the client.
func (t *Topics) Close() error {
	defer t.Client.Close()
	return t.Delete(t.created...)
}
