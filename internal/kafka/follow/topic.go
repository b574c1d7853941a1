package follow

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/newtopic"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

type leader struct{ id, epoch int32 }

type topicMetadata struct {
	Identity
	leaders   []leader  // by partition
	requested time.Time // when the metadata request was sent
}

// merge returns next without the parts that are older than l, as a lagging broker reports them. Older metadata is accepted
// for a stuck partition: epochs do go back when brokers are restored, or a topic without an ID is recreated.
func (l topicMetadata) merge(next topicMetadata, stuck func(partition int) bool) topicMetadata {
	if next.Identity != l.Identity {
		return next
	}

	next.leaders = slices.Clone(next.leaders)
	for id, known := range l.leaders {
		reported := id < len(next.leaders)
		switch {
		case stuck(id) && (reported || !l.hasTopicID()):
		// Accept next. A topic that has kept its ID cannot have lost a partition, though.
		case id == len(next.leaders): // next lacks the partition
			next.leaders = append(next.leaders, known)
		case reported && next.leaders[id].epoch < known.epoch:
			next.leaders[id] = known
		}
	}
	return next
}

// connect reads the first metadata and checks the topic's settings.
func (f *follower) connect(ctx context.Context) (topicMetadata, error) {
	began := time.Now()
	var warned time.Time
	for range wait.Attempts(ctx, firstPause, time.Second) {
		l, err := f.describe(ctx)
		if err == nil {
			var s *settings
			s, err = f.readSettings(ctx, 0)
			if err == nil {
				return l, f.checkSettings(s)
			}
		}

		waited := time.Since(began)
		mayFail := f.Select == nil // with Select, all errors are retried
		needsOperator := errdefs.IsRejection(err) || errdefs.IsMissingTopic(err, waited)
		switch {
		case ctx.Err() != nil:
			return l, err
		case mayFail && needsOperator:
			return l, err
		case mayFail && waited >= f.StallTimeout:
			return l, fmt.Errorf("no metadata within %v (StallTimeout); check the broker addresses: %w", f.StallTimeout, err)
		case shouldWarn(&warned):
			f.Logger.WarnContext(repeats.Limited, "cannot read the topic's metadata; retrying", "error", err, "timeout", f.StallTimeout)
		}
	}
	return topicMetadata{}, context.Cause(ctx)
}

func (f *follower) describe(ctx context.Context) (topicMetadata, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	l := topicMetadata{Cluster: f.metadata.Cluster, requested: time.Now()}
	r := wire.MetadataRequest(f.Topic)
	resp, err := f.Client.RequestCachedMetadata(ctx, r, time.Nanosecond) // also refreshes the cache that routes ListOffsets
	if err != nil {
		return l, err
	}
	if len(resp.Topics) != 1 {
		return l, errors.New("the metadata response omits the topic")
	}
	t := resp.Topics[0]
	if err := kerr.ErrorForCode(t.ErrorCode); err != nil {
		return l, err
	}
	if len(t.Partitions) == 0 {
		return l, kerr.LeaderNotAvailable
	}

	l.TopicID = t.TopicID
	if resp.ClusterID != nil {
		l.Cluster = *resp.ClusterID
	}
	l.leaders = make([]leader, len(t.Partitions))
	for _, p := range t.Partitions {
		if p.Partition < 0 || int(p.Partition) >= len(l.leaders) {
			return l, errors.New("the metadata response omits partitions")
		}
		l.leaders[p.Partition] = leader{p.Leader, p.LeaderEpoch}
	}
	return l, nil
}

// settings is the part of a topic's configuration on which a copy depends.
type settings struct {
	policy    string        // cleanup.policy, or ""
	retention time.Duration // delete.retention.ms, or Unknown
	requested time.Time
}

func (f *follower) checkSettings(s *settings) error {
	if s.policy != "" && !strings.Contains(s.policy, "compact") {
		return fmt.Errorf("the topic has cleanup.policy=%s, so retention would delete idle keys; set it to compact", s.policy)
	}
	if s.retention == Unknown {
		f.Logger.Warn("cannot read the topic's settings, so cleanup.policy is not checked and every offset gap causes a reload; " +
			"allow DescribeConfigs on the topic")
	}
	return nil
}

// readSettings returns settings that are younger than maxAge. A missing ACL leaves them unknown.
func (f *follower) readSettings(ctx context.Context, maxAge time.Duration) (*settings, error) {
	if s := f.settings.Load(); s != nil && time.Since(s.requested) < maxAge {
		return s, nil
	}

	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	s := &settings{retention: Unknown, requested: time.Now()}
	described, err := wire.DescribeSettings(ctx, f.Client, []string{f.Topic})
	if err != nil {
		return nil, fmt.Errorf("DescribeConfigs: %w", err)
	}

	for _, topic := range described {
		if topic.Err != nil && !errdefs.IsRejection(topic.Err) {
			return nil, fmt.Errorf("DescribeConfigs: %w", topic.Err)
		}
		s.policy = topic.Values["cleanup.policy"]
		if retention, ok := newtopic.ParseTombstoneRetention(topic.Values["delete.retention.ms"]); ok {
			s.retention = retention
		}
	}

	f.settings.Store(s)
	return s, nil
}

// epochEnd returns where exactly this epoch ends in the leader's log. Any failure gives Unknown, which costs a reload.
func (f *follower) epochEnd(ctx context.Context, l leader, partition, epoch int32) int64 {
	r := kmsg.NewPtrOffsetForLeaderEpochRequest()
	r.ReplicaID = -1 // a consumer
	r.Topics = []kmsg.OffsetForLeaderEpochRequestTopic{{Topic: f.Topic, Partitions: []kmsg.OffsetForLeaderEpochRequestTopicPartition{
		{Partition: partition, CurrentLeaderEpoch: l.epoch, LeaderEpoch: epoch},
	}}}

	resp, err := r.RequestWith(ctx, f.Client.Broker(int(l.id)))
	if err != nil || len(resp.Topics) != 1 || len(resp.Topics[0].Partitions) != 1 {
		return Unknown
	}

	// A leader whose log does not have the epoch answers for an earlier one.
	p := resp.Topics[0].Partitions[0]
	if p.ErrorCode != 0 || p.LeaderEpoch != epoch {
		return Unknown
	}
	return p.EndOffset
}
