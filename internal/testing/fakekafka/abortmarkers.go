package fakekafka

import (
	"context"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// kfake's cleaner removes all markers of a producer that has no records left, but keeps listing the producer's aborted
// transactions while the log starts below them. Consumers then treat the producer's next records as aborted. Kafka's cleaner
// removes both or neither (CleanedTransactionMetadata), so a test that gets there proves nothing about the library.

// LacksAbortMarker reports whether a partition lists an aborted transaction whose producer's next marker is no abort marker.
// It reports false if it cannot read the partition.
func LacksAbortMarker(ctx context.Context, c *kfake.Cluster, cl *kgo.Client, topic string, partition int32) bool {
	aborted, markers, _ := readMarkers(ctx, c, cl, topic, partition)
	return slices.ContainsFunc(aborted, func(txn abortedTransaction) bool {
		next := slices.IndexFunc(markers, func(m marker) bool { return m.follows(txn) })
		return next < 0 || !markers[next].isAbort
	})
}

// RestoreAbortMarkers appends the abort markers that compaction has removed from a topic. Call it after each compaction,
// before any producer writes again.
func RestoreAbortMarkers(ctx context.Context, c *kfake.Cluster, cl *kgo.Client, topic string) error {
	for _, info := range c.PartitionInfos(topic) {
		aborted, markers, err := readMarkers(ctx, c, cl, topic, info.Partition)
		if err != nil {
			return err
		}

		for _, txn := range aborted {
			own := slices.IndexFunc(markers, func(m marker) bool { return m.isAbort && m.follows(txn) })
			if own >= 0 {
				markers = slices.Delete(markers, own, own+1)
				continue
			}

			topics := []kmsg.WriteTxnMarkersRequestMarkerTopic{{Topic: topic, Partitions: []int32{info.Partition}}}
			request := kmsg.WriteTxnMarkersRequest{Markers: []kmsg.WriteTxnMarkersRequestMarker{{ProducerID: txn.ProducerID, Topics: topics}}}
			if _, err := request.RequestWith(ctx, cl.Broker(int(info.Leader))); err != nil {
				return err
			}
		}
	}
	return nil
}

type abortedTransaction = kmsg.FetchResponseTopicPartitionAbortedTransaction

type marker struct {
	producerID, offset int64
	isAbort            bool
}

func (m marker) follows(txn abortedTransaction) bool {
	return m.producerID == txn.ProducerID && m.offset >= txn.FirstOffset
}

// readMarkers fetches a whole partition, and returns its list of aborted transactions and its markers.
func readMarkers(ctx context.Context, c *kfake.Cluster, cl *kgo.Client, topic string, partition int32) ([]abortedTransaction, []marker, error) {
	const maxBytes = 10 << 20
	info := c.PartitionInfo(topic, partition)
	if info == nil {
		return nil, nil, kerr.UnknownTopicOrPartition
	}

	whole := kmsg.NewFetchRequestTopicPartition()
	whole.Partition = partition
	whole.FetchOffset = info.LogStartOffset
	whole.PartitionMaxBytes = maxBytes
	request := kmsg.NewPtrFetchRequest()
	request.IsolationLevel = readCommitted
	request.MaxBytes = maxBytes
	request.Topics = []kmsg.FetchRequestTopic{{Topic: topic, TopicID: c.TopicInfo(topic).TopicID, Partitions: []kmsg.FetchRequestTopicPartition{whole}}}

	response, err := request.RequestWith(ctx, cl.Broker(int(info.Leader)))
	if err != nil {
		return nil, nil, err
	}
	if len(response.Topics) == 0 {
		return nil, nil, fmt.Errorf("the fetch response lacks topic %s", topic)
	}

	log := response.Topics[0].Partitions[0]
	return log.AbortedTransactions, markersOf(log.RecordBatches), kerr.ErrorForCode(log.ErrorCode)
}

func markersOf(log []byte) (markers []marker) {
	const controlAttribute, abortType = 1 << 5, 0
	for len(log) > 0 {
		size := batchSize(log)
		var batch kmsg.RecordBatch
		if batch.ReadFrom(log[:size]) == nil && batch.Attributes&controlAttribute != 0 {
			var record kmsg.Record
			isAbort := record.ReadFrom(batch.Records) == nil && len(record.Key) == 4 && binary.BigEndian.Uint16(record.Key[2:]) == abortType
			markers = append(markers, marker{producerID: batch.ProducerID, offset: batch.FirstOffset, isAbort: isAbort})
		}
		log = log[size:]
	}
	return markers
}
