package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file looks up what earlier members have written.

// Commits returns a group's offsets for a topic, by partition.
func Commits(ctx context.Context, cl *kgo.Client, group, topic string) (map[int32]kadm.OffsetResponse, error) {
	committed, err := fetchOffsets(ctx, cl, group)
	return committed[topic], err
}

// PrimaryCommits returns a step's primary input and the group's offsets for it, whose metadata describes the partitions. If the library
// has committed none of the offsets, it returns the first input by name.
func PrimaryCommits(ctx context.Context, cl *kgo.Client, group string, inputs []string) (string, map[int32]kadm.OffsetResponse, error) {
	committed, err := fetchOffsets(ctx, cl, group)

	primary := slices.Min(inputs)
	for _, topic := range inputs {
		for _, commit := range committed[topic] {
			metadata, byLibrary := format.ParseMetadata(commit.Metadata)
			if byLibrary || metadata.Primary != "" { // the commit of a secondary input names the primary input
				primary = cmp.Or(metadata.Primary, topic)
			}
		}
	}
	return primary, committed[primary], err
}

// ReadBack visits the committed records of a partition, the newest first, while visit returns true.
func ReadBack(ctx context.Context, cl *kgo.Client, topic string, partition int32, visit func(*kgo.Record) bool) error {
	if err := cursor.ReadBack(ctx, cl, topic, partition, 0, math.MaxInt64, visit); err != nil {
		return fmt.Errorf("reading partition %d of topic %s: %w", partition, topic, err)
	}
	return nil
}

func Bounds(ctx context.Context, cl *kgo.Client, topic string, partition int32) (wire.Bounds, error) {
	log, err := wire.ReadBounds(ctx, wire.NewLister(cl), topic, partition)
	if err != nil {
		return log, fmt.Errorf("listing the offsets of partition %d of topic %s: %w", partition, topic, err)
	}
	return log, nil
}

// MayHaveHadEvents reports false if a topic is known to have had no committed record, apart from the announcements of a link.
func MayHaveHadEvents(ctx context.Context, cl *kgo.Client, topic string, partitions int32) (found bool, _ error) {
	for p := range partitions {
		log, err := Bounds(ctx, cl, topic, p)
		if err != nil || log.Start > 0 || log.Stable < log.End { // records were deleted, or an open transaction hides them
			return true, err
		}

		err = ReadBack(ctx, cl, topic, p, func(r *kgo.Record) bool {
			found = !format.IsWatermarkRecord(r)
			return !found
		})
		if err != nil || found {
			return found, err
		}
	}
	return false, nil
}

// Producers returns the partition of each producer ID that a service's own transactional IDs have now. It leaves out those that have
// expired, and all if the brokers are older than Kafka 3.0.
func Producers(ctx context.Context, cl *kgo.Client, prefix string, partitions int32) (map[int64]int32, error) {
	supported, err := supports(ctx, cl, kmsg.DescribeTransactions)
	if err != nil || !supported {
		return nil, err
	}

	ids := make([]string, partitions)
	for p := range partitions {
		ids[p] = format.TransactionalID(prefix, p)
	}
	described, err := kadm.NewClient(cl).DescribeTransactions(ctx, ids...)

	producers := make(map[int64]int32)
	for p, id := range ids {
		t, found := described[id]
		if !found || errors.Is(t.Err, kerr.TransactionalIDNotFound) {
			continue
		}
		err = cmp.Or(err, t.Err)
		producers[t.ProducerID] = int32(p)
	}
	if err != nil {
		return nil, fmt.Errorf("describing the transactional IDs of %s: %w", prefix, err)
	}
	return producers, nil
}
