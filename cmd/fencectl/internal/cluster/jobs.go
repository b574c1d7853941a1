package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file reads what a job stores about its steps: its definition and their ledgers. The definition's partition counts serve to
// hide the partitions that someone has added to a job's links, and that the job does not use.

// ErrNoDefinition means that a job has never run in the cluster, or that its topic JOB.definition was deleted.
var ErrNoDefinition = errors.New("the cluster has no definition of the job")

// Definition returns what a job has stored about itself, as definition.Parse does, or ErrNoDefinition.
func (c *Client) Definition(ctx context.Context, job string) (definition.Definition, error) {
	var records []*kgo.Record
	topic, err := c.Topic(ctx, definition.TopicOf(job))
	if err == nil {
		err = c.ReadCommittedFrom(ctx, topic, 0, 0, visitAll(func(r *kgo.Record) { records = append(records, r) }))
	}
	if err != nil && !errdefs.IsUnknownTopic(err) {
		return definition.Definition{}, fmt.Errorf("job %q: %w", job, err)
	}

	stored, err := definition.Parse(job, records)
	if err == nil && stored.Revision == 0 {
		err = fmt.Errorf("job %q: %w", job, ErrNoDefinition)
	}
	return stored, err
}

// StepPartitions returns the partition counts that a job's definition records, by step. It returns none if the definition is
// missing or denied, and ignores the topic from its first damaged record on.
func (c *Client) StepPartitions(ctx context.Context, job string) (map[string]int32, error) {
	stored, err := c.Definition(ctx, job)
	isUnavailable := errdefs.IsDenied(err) || errors.Is(err, ErrNoDefinition) || errors.Is(err, definition.ErrDamaged)
	if err != nil && !isUnavailable {
		return nil, err
	}
	return stored.PartitionCounts(), nil
}

// UsedPartitions returns how many of the existing partitions of one of its own topics a step uses. These are the recorded ones, and
// those that were written since, or for which a member or a repartition has committed an offset of the input.
func (c *Client) UsedPartitions(ctx context.Context, group, input, ownTopic string, recorded, existing int32) (int32, error) {
	committed, err := c.Offsets(ctx, group)
	if err != nil {
		return 0, err
	}

	for id := existing - 1; id >= recorded; id-- {
		_, end, err := c.OffsetRange(ctx, ownTopic, id)
		if err != nil {
			return 0, err
		}
		if format.IsUsedPartition(committed[input][id].Metadata, end) {
			return id + 1, nil
		}
	}
	return recorded, nil
}

// HasKeys reports whether a partition of a step's state topic has a state, or one of its link has an event that the group has not passed.
func (c *Client) HasKeys(ctx context.Context, group string, topic kadm.TopicDetail, partition int32, isState bool) (bool, error) {
	committed, err := c.Offsets(ctx, group)
	if err != nil {
		return false, err
	}

	keys := make(map[string]bool)
	err = c.ReadCommittedFrom(ctx, topic, partition, committed[topic.Topic][partition].At, func(r *kgo.Record) (more bool) {
		hasUserKey := r.Key != nil && (!isState || format.KindOf(r.Headers) == format.KindSnapshot)
		switch {
		case !hasUserKey: // an announcement, or a record of the library or of a collection
		case isState && r.Value == nil:
			delete(keys, string(r.Key))
		default:
			keys[string(r.Key)] = true
		}
		return isState || len(keys) == 0 // a later tombstone may delete a state
	})
	return len(keys) > 0, err
}

// LimitTopic makes Topic list only the first partitions of a topic, unless their count is 0. It is not safe for concurrent use.
func (c *Client) LimitTopic(name string, count int32) {
	if c.limits == nil {
		c.limits = make(map[string]int32)
	}
	c.limits[name] = count
}

// FirstPartitions returns a copy of a topic that has only the partitions below count, or all if count is 0.
func FirstPartitions(t kadm.TopicDetail, count int32) kadm.TopicDetail {
	t.Partitions = maps.Clone(t.Partitions)
	maps.DeleteFunc(t.Partitions, func(id int32, _ kadm.PartitionDetail) bool { return count > 0 && id >= count })
	return t
}

// ErrDamagedLedger means that it is unknown which events a job's step has processed.
var ErrDamagedLedger = errors.New("the ledger cannot be read")

const DamageRemedy = "If a newer release wrote it, upgrade fencectl; otherwise run the job under a new name"

// ParseLedger parses the record format.LedgerKey, or nil if there is none. The error matches ErrDamagedLedger.
func ParseLedger(r *kgo.Record) (ledger.Stored, error) {
	if r == nil {
		return nil, nil
	}
	stored, err := ledger.Parse(r.Value)
	if err != nil {
		return nil, fmt.Errorf("offset %d of partition %d of %s: %w: %w", r.Offset, r.Partition, r.Topic, ErrDamagedLedger, err)
	}
	return stored, nil
}

const (
	sampleFetchBytes = 256 << 10
	// maxLedgerDistance limits the search for a ledger. Each transaction that processes an event has one near its end.
	maxLedgerDistance = 1024
)

// RecentLedger returns the newest ledger in a partition of a state topic, or nil if there is none near its end.
func (c *Client) RecentLedger(ctx context.Context, topic string, partition int32) (ledger.Stored, error) {
	start, _, err := c.OffsetRange(ctx, topic, partition)
	if err != nil {
		return nil, err
	}
	to, err := wire.ListOffset(ctx, c.Kafka, topic, partition, wire.LogEnd, true)
	if err != nil {
		return nil, ReadError(topic, partition, err)
	}

	var newest *kgo.Record
	remember := visitAll(func(r *kgo.Record) {
		if format.IsLedger(r.Key) {
			newest = r
		}
	})
	start = max(start, to-maxLedgerDistance)
	for length := int64(16); newest == nil && to > start; length *= 8 {
		from := max(start, to-length)
		if err := c.ReadSample(ctx, topic, partition, from, to, remember); err != nil {
			return nil, err
		}
		to = from
	}
	return ParseLedger(newest)
}
