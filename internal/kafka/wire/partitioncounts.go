package wire

import (
	"context"
	"errors"
	"sync"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// PartitionCounter counts the partitions of some topics again and again, at a cost that does not grow with their number.
//
// A Metadata response lists all partitions. So once a topic is known to have N of them, and N is large, the counter only asks a broker for an offset of
// partitions 0 and N. The broker answers both from the cache that serves Metadata. If it knows the first and not the second, the count is still N.
// That answer raises the broker's rate of errors, so small topics are counted with Metadata.
//
// The zero value is ready for concurrent use.
type PartitionCounter struct {
	mu     sync.Mutex
	counts map[string]int32 // of the last Metadata response, if that is large and complete; never modified
	broker int32            // a leader in that response
}

// maxListedPartitions is the most partitions for which each count downloads the metadata.
const maxListedPartitions = 32

// AnyBroker lets a PartitionCounter choose the broker.
const AnyBroker int32 = -1

// Count asks a broker for the partition counts of topics, which must be the same in each call. If the broker reports an error for a
// topic, the other topics are still counted. The result must not be modified.
func (c *PartitionCounter) Count(ctx context.Context, cl *kgo.Client, broker int32, topics []string) (map[string]int32, error) {
	c.mu.Lock()
	counts, probed := c.counts, c.broker
	c.mu.Unlock()

	var to kmsg.Requestor = cl
	if broker != AnyBroker {
		to, probed = cl.Broker(int(broker)), broker
	}
	if counts != nil && areUnchanged(ctx, sendTo(cl, probed), counts) {
		return counts, nil
	}

	c.remember(nil, AnyBroker) // if ctx has ended because that broker is silent, the next count asks another
	return c.list(ctx, to, topics)
}

func (c *PartitionCounter) remember(counts map[string]int32, broker int32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.counts, c.broker = counts, broker
}

// areUnchanged reports whether a broker confirms the counts.
func areUnchanged(ctx context.Context, send sendFunc, counts map[string]int32) bool {
	results := make(map[topicPartition]result[listedOffset])
	for topic, count := range counts {
		results[topicPartition{topic, 0}] = result[listedOffset]{}
		results[topicPartition{topic, count}] = result[listedOffset]{}
	}
	listOffsets(ctx, send, LogEnd, false, results)

	for topic, count := range counts {
		first, next := results[topicPartition{topic, 0}].err, results[topicPartition{topic, count}].err
		knowsTopic := first == nil || errors.Is(first, kerr.NotLeaderForPartition)
		if !knowsTopic || next != kerr.UnknownTopicOrPartition { // a wrapped error can stand for an omitted partition
			return false
		}
	}
	return true
}

// list counts with a Metadata request.
func (c *PartitionCounter) list(ctx context.Context, to kmsg.Requestor, topics []string) (_ map[string]int32, topicErr error) {
	response, err := MetadataRequest(topics...).RequestWith(ctx, to)
	if err != nil {
		return nil, err
	}

	counts := make(map[string]int32)
	total, leader := 0, AnyBroker
	for _, topic := range response.Topics {
		if len(topic.Partitions) == 0 {
			topicErr = errors.Join(topicErr, kerr.ErrorForCode(topic.ErrorCode))
			continue
		}
		counts[*topic.Topic] = int32(len(topic.Partitions))
		total += len(topic.Partitions)
		leader = max(leader, topic.Partitions[0].Leader)
	}

	if total > maxListedPartitions && len(counts) == len(topics) && leader != AnyBroker {
		c.remember(counts, leader)
	}
	return counts, topicErr
}
