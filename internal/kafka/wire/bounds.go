package wire

import (
	"context"
	"fmt"
	"iter"
	"maps"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// Span is the offset range [Start, End) of a log. Unknown offsets are -1.
type Span struct{ Start, End int64 }

func (s Span) Empty() bool { return s.Start >= s.End }

// Bounds is a log's Span with its last stable offset and leader epoch. Unknown values are -1.
type Bounds struct {
	Span
	Stable int64 // the last stable offset
	Epoch  int32 // the epoch of the leader that reported End
}

// NoBounds is the Bounds in which every value is unknown.
var NoBounds = Bounds{Start: -1, End: -1, Stable: -1, Epoch: NoEpoch}

// ReadSpan looks up the log start offset and high watermark. If either lookup fails, both are
// unknown.
func ReadSpan(ctx context.Context, list Lister, topic string, partition int32) (Span, error) {
	s := NoBounds.Span
	err := wait.Concurrently(
		func() (err error) {
			s.Start, _, err = list(ctx, topic, partition, LogStart, false)
			return err
		},
		func() (err error) {
			s.End, _, err = list(ctx, topic, partition, LogEnd, false)
			return err
		},
	)
	if err != nil {
		return NoBounds.Span, err
	}
	return s, nil
}

// ReadBounds looks up a log's bounds. If any lookup fails, it returns NoBounds with the error.
func ReadBounds(ctx context.Context, list Lister, topic string, partition int32) (Bounds, error) {
	b := NoBounds
	err := wait.Concurrently(
		func() (err error) {
			b.Start, _, err = list(ctx, topic, partition, LogStart, false)
			return err
		},
		func() (err error) {
			b.End, b.Epoch, err = list(ctx, topic, partition, LogEnd, false)
			return err
		},
		func() (err error) {
			b.Stable, _, err = list(ctx, topic, partition, LogEnd, true)
			return err
		},
	)
	if err != nil {
		return NoBounds, err
	}
	return b, nil
}

// LookupTimeout is the timeout that callers apply to a single metadata or offset lookup.
const LookupTimeout = 5 * time.Second

// NoEpoch stands for an unknown leader epoch.
const NoEpoch int32 = -1

// Values of request fields, as the protocol defines them.
const (
	consumerReplicaID = -1 // the ReplicaID of a client that is not a broker
	readCommitted     = 1  // an IsolationLevel
)

// Special timestamps for a Lister.
const (
	LogStart int64 = -2
	LogEnd   int64 = -1
)

// Lister looks up one offset of a partition with ListOffsets. timestamp is LogStart, LogEnd (the
// high watermark, or the last stable offset if committed is set), or a time in milliseconds, which
// yields the first offset at or after it, or -1. For LogEnd, epoch is the leader epoch, or -1 if the
// broker does not report it.
type Lister func(ctx context.Context, topic string, partition int32, timestamp int64, committed bool) (offset int64, epoch int32, err error)

// NewLister returns a Lister that batches concurrent lookups with the same timestamp and isolation
// level.
func NewLister(cl *kgo.Client) Lister {
	type kind struct {
		timestamp int64
		committed bool
	}

	var mu sync.Mutex
	batchers := make(map[kind]*batcher[topicPartition, listedOffset])
	batcherFor := func(k kind) *batcher[topicPartition, listedOffset] {
		mu.Lock()
		defer mu.Unlock()
		if batchers[k] == nil {
			batchers[k] = newBatcher(func(results map[topicPartition]result[listedOffset]) {
				listOffsets(cl.Context(), cl.RequestSharded, k.timestamp, k.committed, results)
			})
		}
		return batchers[k]
	}

	return func(ctx context.Context, topic string, partition int32, timestamp int64, committed bool) (int64, int32, error) {
		l, err := batcherFor(kind{timestamp, committed}).get(ctx, topicPartition{topic, partition})
		return l.offset, l.epoch, err
	}
}

// BrokerLister returns a Lister that asks the given broker instead of the leader that kgo has cached, so that its
// errors concern that broker.
func BrokerLister(cl *kgo.Client, broker int32) Lister {
	return func(ctx context.Context, topic string, partition int32, timestamp int64, committed bool) (int64, int32, error) {
		at := topicPartition{topic, partition}
		results := map[topicPartition]result[listedOffset]{at: {}}
		listOffsets(ctx, sendTo(cl, broker), timestamp, committed, results)
		listed := results[at]
		return listed.answer.offset, listed.answer.epoch, listed.err
	}
}

// sendTo returns a sendFunc for one broker.
func sendTo(cl *kgo.Client, broker int32) sendFunc {
	to := cl.Broker(int(broker))
	return func(ctx context.Context, r kmsg.Request) []kgo.ResponseShard {
		resp, err := to.Request(ctx, r)
		if kgo.IsRetryableBrokerErr(err) && ctx.Err() == nil {
			// The connection may have been stale. RetriableRequest would also repeat a refused dial until ctx ends.
			resp, err = to.Request(ctx, r)
		}
		return []kgo.ResponseShard{{Req: r, Resp: resp, Err: err}}
	}
}

// ListTime returns an offset below which no committed record has a timestamp at or after the given one. That is the last stable offset
// for LogEnd, or if there is no such record.
//
// Older records can still follow, because Kafka also finds aborted records and transaction markers. A marker has the broker's time.
func ListTime(ctx context.Context, list Lister, topic string, partition int32, timestamp int64) (int64, error) {
	// The end comes first, or a record that arrives between the requests would be passed over.
	stable, _, err := list(ctx, topic, partition, LogEnd, true)
	if err != nil || timestamp == LogEnd {
		return stable, err
	}

	listed, _, err := list(ctx, topic, partition, timestamp, true)
	if listed < 0 {
		return stable, err
	}
	return listed, err
}

// ListOffset looks up a single offset without batching. See [Lister] for the arguments.
func ListOffset(ctx context.Context, cl *kgo.Client, topic string, partition int32, timestamp int64, committed bool) (int64, error) {
	offset, _, err := NewLister(cl)(ctx, topic, partition, timestamp, committed)
	return offset, err
}

// ListEnds visits the high watermarks of topics with the given partition counts. It sends one request to each leader.
func ListEnds(ctx context.Context, cl *kgo.Client, partitions map[string]int32, visit func(topic string, partition int32, end int64)) error {
	results := make(map[topicPartition]result[listedOffset])
	for topic, count := range partitions {
		for id := range count {
			results[topicPartition{topic, id}] = result[listedOffset]{}
		}
	}
	listOffsets(ctx, cl.RequestSharded, LogEnd, false, results)

	for at, listed := range results {
		if listed.err == nil && listed.answer.offset < 0 {
			listed.err = kerr.OffsetNotAvailable
		}
		if listed.err != nil {
			return fmt.Errorf("listing the end of partition %d of %s: %w", at.partition, at.topic, listed.err)
		}
		visit(at.topic, at.partition, listed.answer.offset)
	}
	return nil
}

type topicPartition struct {
	topic     string
	partition int32
}

type listedOffset struct {
	offset int64
	epoch  int32
}

// sendFunc sends a request, and returns the response of each broker that got a part of it.
type sendFunc func(context.Context, kmsg.Request) []kgo.ResponseShard

// listOffsets queries the leaders of the partitions that are the keys of results, and stores a
// result for each.
func listOffsets(ctx context.Context, send sendFunc, timestamp int64, committed bool, results map[topicPartition]result[listedOffset]) {
	fail := func(at topicPartition, err error) {
		results[at] = result[listedOffset]{answer: listedOffset{epoch: NoEpoch}, err: err}
	}
	for at := range results {
		fail(at, missingPartitionError("ListOffsets", at.partition, at.topic)) // stays unless a response has the partition
	}

	request := listOffsetsRequest(maps.Keys(results), timestamp, committed)
	for _, shard := range send(ctx, request) {
		if shard.Err != nil {
			// A broker's failure concerns only the partitions that it was asked for.
			for _, t := range shard.Req.(*kmsg.ListOffsetsRequest).Topics {
				for _, p := range t.Partitions {
					fail(topicPartition{t.Topic, p.Partition}, shard.Err)
				}
			}
			continue
		}

		for _, t := range shard.Resp.(*kmsg.ListOffsetsResponse).Topics {
			for _, p := range t.Partitions {
				results[topicPartition{t.Topic, p.Partition}] = result[listedOffset]{
					answer: listedOffset{offset: p.Offset, epoch: p.LeaderEpoch},
					err:    kerr.ErrorForCode(p.ErrorCode),
				}
			}
		}
	}
}

func listOffsetsRequest(partitions iter.Seq[topicPartition], timestamp int64, committed bool) *kmsg.ListOffsetsRequest {
	byTopic := make(map[string][]kmsg.ListOffsetsRequestTopicPartition)
	for at := range partitions {
		p := kmsg.NewListOffsetsRequestTopicPartition()
		p.Partition = at.partition
		p.Timestamp = timestamp
		p.CurrentLeaderEpoch = NoEpoch
		byTopic[at.topic] = append(byTopic[at.topic], p)
	}

	r := kmsg.NewPtrListOffsetsRequest()
	r.ReplicaID = consumerReplicaID
	if committed {
		r.IsolationLevel = readCommitted
	}
	for topic, requested := range byTopic {
		r.Topics = append(r.Topics, kmsg.ListOffsetsRequestTopic{Topic: topic, Partitions: requested})
	}
	return r
}

// EpochEnd returns the end offset of a leader epoch in the leader's log (OffsetForLeaderEpoch,
// KIP-320): the first offset of the next epoch, or the log end. It returns -1 if the leader does not
// know the epoch.
func EpochEnd(ctx context.Context, cl *kgo.Client, leader int32, topic string, partition, epoch int32) (int64, error) {
	p := kmsg.NewOffsetForLeaderEpochRequestTopicPartition()
	p.Partition = partition
	p.CurrentLeaderEpoch = NoEpoch
	p.LeaderEpoch = epoch

	t := kmsg.NewOffsetForLeaderEpochRequestTopic()
	t.Topic = topic
	t.Partitions = append(t.Partitions, p)

	r := kmsg.NewPtrOffsetForLeaderEpochRequest()
	r.ReplicaID = consumerReplicaID
	r.Topics = append(r.Topics, t)

	kresp, err := cl.Broker(int(leader)).Request(ctx, r)
	if err != nil {
		return -1, err
	}
	for _, t := range kresp.(*kmsg.OffsetForLeaderEpochResponse).Topics {
		for _, p := range t.Partitions {
			return p.EndOffset, kerr.ErrorForCode(p.ErrorCode)
		}
	}
	return -1, fmt.Errorf("the OffsetForLeaderEpoch response omits partition %d of %s", partition, topic)
}
