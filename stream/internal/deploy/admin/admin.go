// Package admin sends the requests with which a job manages its topics and inspects its groups. It knows nothing of
// steps. Its functions block until the brokers respond or their context ends, and only [Retry] repeats them.
package admin

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/newtopic"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// describeExisting returns fresh metadata for those of the topics that exist.
func describeExisting(ctx context.Context, cl *kgo.Client, topics ...string) (map[string]kmsg.MetadataResponseTopic, error) {
	// kadm would use a cache, and not name a topic that is denied.
	response, err := wire.MetadataRequest(topics...).RequestWith(ctx, cl)
	if err != nil {
		return nil, fmt.Errorf("looking up topics: %w", err)
	}

	found := make(map[string]kmsg.MetadataResponseTopic)
	var denied []string
	for _, t := range response.Topics {
		if err := kerr.ErrorForCode(t.ErrorCode); err == nil {
			found[*t.Topic] = t
		} else if errors.Is(err, kerr.TopicAuthorizationFailed) {
			denied = append(denied, *t.Topic)
		} else if !errdefs.IsUnknownTopic(err) {
			return nil, fmt.Errorf("looking up topic %s: %w", *t.Topic, err)
		}
	}

	if len(denied) > 0 {
		return nil, fmt.Errorf("looking up topic %s: %w", strings.Join(denied, ", "), kerr.TopicAuthorizationFailed)
	}
	return found, nil
}

// Topics returns the partition counts and the IDs of those topics that exist. An ID is empty if the brokers have none.
func Topics(ctx context.Context, cl *kgo.Client, topics ...string) (partitions map[string]int32, ids map[string]string, _ error) {
	found, err := describeExisting(ctx, cl, topics...)
	partitions, ids = make(map[string]int32), make(map[string]string)
	for name, t := range found {
		partitions[name], ids[name] = int32(len(t.Partitions)), ""
		if t.TopicID != [16]byte{} {
			ids[name] = base64.RawURLEncoding.EncodeToString(t.TopicID[:])
		}
	}
	return partitions, ids, err
}

// Create creates a topic unless it exists, and logs the recommended settings that the brokers reject.
func Create(ctx context.Context, cl *kgo.Client, log *slog.Logger, spec newtopic.Spec) error {
	result, err := newtopic.Create(ctx, kadm.NewClient(cl), spec)
	if err != nil {
		err = fmt.Errorf("creating topic %s with %d partitions and the configuration %v: %w", spec.Name, spec.Partitions, spec.Configs, err)
		if newtopic.IsRejection(err) {
			return errdefs.Mark(errdefs.Permanent, err)
		}
		return err
	}

	var rejected []string
	for _, setting := range slices.Backward(result.Rejected) {
		rejected = append(rejected, setting.Name)
	}
	if len(rejected) > 0 {
		log.Warn("the brokers rejected recommended settings, so the topic was created without them; run fencectl doctor to see the risks",
			"topic", spec.Name, "rejected", strings.Join(rejected, ","))
	}
	return nil
}

// Write writes a record outside a transaction.
func Write(ctx context.Context, cl *kgo.Client, record *kgo.Record) error {
	err := cl.ProduceSync(ctx, record).FirstErr()
	return errdefs.ExplainTimestamp(err, record.Timestamp, time.Now())
}

// Settings returns the settings by topic, and the topics whose settings the ACLs hide.
func Settings(ctx context.Context, cl *kgo.Client, topics []string) (settings map[string]map[string]string, denied []string, _ error) {
	all, err := wire.DescribeSettings(ctx, cl, topics)

	settings = make(map[string]map[string]string)
	for _, t := range all {
		if errdefs.IsDenied(t.Err) {
			denied = append(denied, t.Topic)
			continue
		}
		settings[t.Topic] = t.Values
		err = cmp.Or(err, t.Err)
	}

	if err != nil {
		return nil, nil, fmt.Errorf("reading the configuration of the topics %q: %w", topics, err)
	}
	return settings, denied, nil
}

func Grow(ctx context.Context, cl *kgo.Client, topic string, partitions int32) error {
	grown, err := kadm.NewClient(cl).UpdatePartitions(ctx, int(partitions), topic)
	if err = cmp.Or(err, grown.Error()); err != nil && !errors.Is(err, kerr.InvalidPartitions) { // another member was faster
		return fmt.Errorf("adding partitions to topic %s: %w", topic, err)
	}
	return nil
}

// EverWritten returns those of the given existing topics that have ever had a record.
func EverWritten(ctx context.Context, cl *kgo.Client, topics ...string) ([]string, error) {
	// Without any topics, kadm would list all of them.
	if len(topics) == 0 {
		return nil, nil
	}
	ends, err := kadm.NewClient(cl).ListEndOffsets(ctx, topics...)
	if err = cmp.Or(err, ends.Error()); err != nil {
		return nil, fmt.Errorf("listing the offsets of the topics %q: %w", topics, err)
	}
	written := ends.Offsets()
	written.KeepFunc(func(o kadm.Offset) bool { return o.At > 0 })
	return slices.Sorted(maps.Keys(written)), nil
}

// EndOffsets returns the high watermark of each partition of a topic.
func EndOffsets(ctx context.Context, cl *kgo.Client, topic string) ([]int64, error) {
	listed, err := kadm.NewClient(cl).ListEndOffsets(ctx, topic)
	if err = cmp.Or(err, listed.Error()); err != nil {
		return nil, fmt.Errorf("listing the offsets of topic %s: %w", topic, err)
	}

	ends := make([]int64, len(listed[topic]))
	for partition := range ends {
		ends[partition] = listed[topic][int32(partition)].Offset
	}
	return ends, nil
}

// CommittedPartitions returns the partition of each offset that a group has committed.
func CommittedPartitions(ctx context.Context, cl *kgo.Client, group string) (partitions []int32, _ error) {
	committed, err := fetchOffsets(ctx, cl, group)
	if err != nil {
		return nil, err
	}
	committed.Each(func(o kadm.OffsetResponse) {
		if o.At >= 0 {
			partitions = append(partitions, o.Partition)
		}
	})
	return partitions, nil
}

// fetchOffsets returns a group's offsets. A group that does not exist yet has none.
func fetchOffsets(ctx context.Context, cl *kgo.Client, group string) (kadm.OffsetResponses, error) {
	committed, err := wire.FetchOffsets(ctx, cl, group)
	if err = cmp.Or(err, committed.Error()); err != nil && !errors.Is(err, kerr.GroupIDNotFound) {
		return nil, fmt.Errorf("fetching the offsets of group %s: %w", group, err)
	}
	return committed, nil
}

// LastPosition reports whether a partition of a state topic has a committed record, and returns format.PositionOf the last.
func LastPosition(ctx context.Context, cl *kgo.Client, topic string, partition int32) (written bool, position string, _ error) {
	err := ReadBack(ctx, cl, topic, partition, func(r *kgo.Record) bool {
		written = true
		position = format.PositionOf(r)
		return false
	})
	return written, position, err
}

// NewestRecords returns up to n of the last committed records of a partition, the newest first.
func NewestRecords(ctx context.Context, cl *kgo.Client, topic string, partition int32, n int) (records []*kgo.Record, _ error) {
	err := ReadBack(ctx, cl, topic, partition, func(r *kgo.Record) bool {
		records = append(records, r)
		return len(records) < n
	})
	return records, err
}

func HasMembers(ctx context.Context, cl *kgo.Client, group string) (bool, error) {
	members, err := describeMembers(ctx, cl, group)
	return len(members) > 0, err
}

type groupMember struct {
	id string
	// hasStaleEpoch is set under KIP-848 until the member has followed the group's last change. One that has crashed never does.
	// The classic protocol removes such a member before a rebalance ends, unless it is static.
	hasStaleEpoch bool
}

// describeMembers returns the members of a group, under either protocol.
func describeMembers(ctx context.Context, cl *kgo.Client, group string) (members []groupMember, _ error) {
	adm := kadm.NewClient(cl)
	classic, err := adm.DescribeGroups(ctx, group)
	if err = cmp.Or(err, classic[group].Err); err != nil && !errors.Is(err, kerr.GroupIDNotFound) {
		return nil, fmt.Errorf("describing group %s: %w", group, err)
	}
	for _, m := range classic[group].Members {
		members = append(members, groupMember{id: m.MemberID})
	}
	if len(members) > 0 {
		return members, nil
	}

	// The group may use KIP-848, if the brokers have that.
	supported, err := supports(ctx, cl, kmsg.ConsumerGroupDescribe)
	if err != nil || !supported {
		return nil, err
	}
	modern, err := adm.DescribeConsumerGroups(ctx, group)
	if err = cmp.Or(err, modern[group].Err); err != nil && !errors.Is(err, kerr.GroupIDNotFound) && !errors.Is(err, kerr.UnsupportedVersion) {
		return nil, fmt.Errorf("describing group %s: %w", group, err)
	}
	for _, m := range modern[group].Members {
		members = append(members, groupMember{id: m.MemberID, hasStaleEpoch: m.MemberEpoch < modern[group].Epoch})
	}
	return members, nil
}

// supports reports whether the brokers know a request, and kgo.MaxVersions allows it.
func supports(ctx context.Context, cl *kgo.Client, request kmsg.Key) (bool, error) {
	allowed, _ := cl.OptValue(kgo.MaxVersions).(*kversion.Versions)
	if allowed != nil && !allowed.HasKey(request.Int16()) {
		return false, nil
	}

	versions, err := kmsg.NewPtrApiVersionsRequest().RequestWith(ctx, cl)
	if err != nil {
		return false, fmt.Errorf("looking up the brokers' requests: %w", err)
	}
	return slices.ContainsFunc(versions.ApiKeys, func(k kmsg.ApiVersionsResponseApiKey) bool { return k.ApiKey == request.Int16() }), nil
}

// Read returns the committed records of a topic's partition 0. If the topic is missing, there are none.
func Read(ctx context.Context, cl *kgo.Client, topic string) (all []*kgo.Record, err error) {
	err = scan(ctx, cl, topic, 0, false, func(r *kgo.Record) bool {
		all = append(all, r)
		return true
	})
	return all, err
}

const scanFetchBytes = 1 << 20

// awaitRecords treats an empty or throttled response below the log's end like an open transaction.
var awaitRecords = cursor.Retry{Pause: time.Second, If: func(err error) bool {
	return errors.Is(err, cursor.ErrNoProgress) || errors.Is(err, cursor.ErrEmptyResponse) || errors.Is(err, cursor.ErrThrottled)
}}

// scan visits the committed records of partition 0 from an offset or the log's start on, while visit returns true. It stops at
// the log's end unless follow is set.
func scan(ctx context.Context, cl *kgo.Client, topic string, offset int64, follow bool, visit func(*kgo.Record) bool) error {
	c, err := openFirstPartition(ctx, cl, topic)
	if c == nil {
		return err
	}

	visitToEnd := func(b cursor.Batch) bool {
		offset = b.Next
		return cursor.EachRecord(visit)(b) && (follow || b.Next < b.HighWatermark)
	}
	for {
		err := c.Read(ctx, offset, math.MaxInt64, awaitRecords, visitToEnd)

		// The records at the offset may have been deleted, even during the scan.
		if errors.Is(err, kerr.OffsetOutOfRange) {
			start, listErr := wire.ListOffset(ctx, cl, topic, 0, wire.LogStart, false)
			if listErr == nil && start > offset {
				offset = start
				continue
			}
			err = cmp.Or(listErr, err)
		}
		if err != nil {
			return fmt.Errorf("reading topic %s: %w", topic, cmp.Or(ctx.Err(), err))
		}
		return nil
	}
}

// openFirstPartition returns a cursor on partition 0 of a topic, or nil if the topic is missing.
func openFirstPartition(ctx context.Context, cl *kgo.Client, topic string) (*cursor.Cursor, error) {
	found, err := describeExisting(ctx, cl, topic)
	if err != nil {
		return nil, err
	}

	for _, p := range found[topic].Partitions {
		if p.Partition == 0 {
			c := cursor.New(cl, wire.Topic{Name: topic, ID: found[topic].TopicID}, 0, scanFetchBytes)
			c.Pin(p.Leader, wire.NoEpoch) // the cursor's own lookup would use kgo's cache, which may predate the topic
			return c, nil
		}
	}
	return nil, nil
}
