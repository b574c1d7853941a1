package wire

import (
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// Scan calls visit with each record of a partition, including uncommitted records and transaction
// markers, from an offset until the current high watermark or until visit returns false. It does
// not retry. A fetch that makes no progress is an error.
func Scan(ctx context.Context, cl *kgo.Client, topic string, partition int32, from int64, visit func(*kgo.Record) bool) error {
	end, err := ListOffset(ctx, cl, topic, partition, LogEnd, false)
	if err != nil {
		return err
	}
	described, _, err := Describe(ctx, cl, topic, 1)
	if err != nil {
		return err
	}
	leaders := newLeaders(topic, described, nil, "")
	if int(partition) >= len(leaders.ByPartition) || leaders.ByPartition[partition] < 0 {
		return kerr.LeaderNotAvailable
	}
	decompressor, _ := cl.OptValue(kgo.WithDecompressor).(kgo.Decompressor)
	for from < end {
		p := kmsg.NewFetchRequestTopicPartition()
		p.Partition, p.FetchOffset, p.PartitionMaxBytes = partition, from, 4<<20
		r := kmsg.NewPtrFetchRequest()
		r.Topics = []kmsg.FetchRequestTopic{{Topic: topic, TopicID: leaders.ID, Partitions: []kmsg.FetchRequestTopicPartition{p}}}
		resp, err := r.RequestWith(ctx, cl.Broker(int(leaders.ByPartition[partition])))
		if err != nil {
			return err
		}
		if len(resp.Topics) != 1 || len(resp.Topics[0].Partitions) != 1 {
			return missingPartitionError("Fetch", partition, topic)
		}
		opts := kgo.ProcessFetchPartitionOpts{KeepControlRecords: true, Offset: from, Topic: topic, Partition: partition}
		fetched, next := kgo.ProcessFetchPartition(opts, &resp.Topics[0].Partitions[0], decompressor, nil)
		if fetched.Err != nil {
			return fetched.Err
		}
		for _, record := range fetched.Records {
			if !visit(record) {
				return nil
			}
		}
		if next <= from {
			return fmt.Errorf("fetching partition %d of %s: no records at offset %d, below the high watermark %d", partition, topic, from, end)
		}
		from = next
	}
	return nil
}

// FindMarker looks for the marker that ended the transaction of a produced record. Unlike a
// read_committed fetch, it is not blocked by other producers' open transactions.
func FindMarker(ctx context.Context, cl *kgo.Client, produced *kgo.Record) (found, committed bool, err error) {
	producer := int64(-1)
	err = Scan(ctx, cl, produced.Topic, produced.Partition, produced.Offset, func(r *kgo.Record) bool {
		if r.Offset == produced.Offset {
			producer = r.ProducerID
		}
		var key kmsg.ControlRecordKey
		if r.ProducerID == producer && r.Attrs.IsControl() && key.ReadFrom(r.Key) == nil {
			found, committed = true, key.Type == kmsg.ControlRecordKeyTypeCommit
		}
		return !found && producer >= 0
	})
	return found, committed, err
}
