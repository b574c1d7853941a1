package topics

import (
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/interleave"
	"github.com/kafkafence/persistence/internal/wire"
)

// InputTopic is one of those whose events are folded. What is asked about it goes through here.
type InputTopic struct {
	wire.Topic
	consumer  *kgo.Client
	reader    *kgo.Client
	List      wire.Lister
	Committed wire.CommittedOffsets // of the group, once the topic's id is known
	listers   interleave.Listers    // for the merge
}

// PartitionName is a partition's, for people.
func (in *InputTopic) PartitionName(partition int32) string {
	return fmt.Sprintf("partition %d of %s", partition, in.Name)
}

func (in *InputTopic) Pause(partitions ...int32) {
	in.consumer.PauseFetchPartitions(map[string][]int32{in.Name: partitions})
}

func (in *InputTopic) Resume(partitions ...int32) {
	in.consumer.ResumeFetchPartitions(map[string][]int32{in.Name: partitions})
}

// MergeLog answers the merge's queries about a partition.
func (in *InputTopic) MergeLog(partition int32) *interleave.Log {
	return &interleave.Log{Client: in.reader, Topic: in.Topic, Partition: partition, Lister: func() wire.Lister {
		leader, _, _ := in.consumer.PartitionLeader(in.Name, partition)
		return in.listers.For(in.reader, leader)
	}}
}

// Span looks up where a partition's log begins and ends.
func (in *InputTopic) Span(ctx context.Context, partition int32) (wire.Span, error) {
	return wire.ReadSpan(ctx, in.List, in.Name, partition)
}

// SpanForCommit is log for what a group has committed: see cutBelow.
func (in *InputTopic) SpanForCommit(ctx context.Context, partition int32, committed wire.Commit) (wire.Span, error) {
	log, err := in.Span(ctx, partition)
	if err != nil {
		return log, err
	}
	if leader, epoch, err := in.consumer.PartitionLeader(in.Name, partition); err == nil {
		log = LimitToTruncation(ctx, in.reader, kadm.PartitionDetail{Topic: in.Name, Partition: partition, Leader: leader, LeaderEpoch: epoch}, log, committed)
	}
	return log, nil
}

// LimitToTruncation has a log that was cut below a committed offset, and has grown again, end where it was cut: the events behind
// that are others. Where the leader does not tell, kgo finds out when it begins to fetch.
func LimitToTruncation(ctx context.Context, cl *kgo.Client, of kadm.PartitionDetail, log wire.Span, committed wire.Commit) wire.Span {
	if committed.Epoch < 0 || of.LeaderEpoch <= committed.Epoch {
		return log
	}
	ctx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()
	end, err := wire.EpochEnd(ctx, cl, of.Leader, of.Topic, of.Partition, committed.Epoch)
	if err == nil && end >= 0 && end < committed.Offset {
		log.End = end
	}
	return log
}

// OffsetAt looks up the first event that is as late as a timestamp, or where the next one will be.
func (in *InputTopic) OffsetAt(ctx context.Context, partition int32, timestamp int64) (int64, error) {
	at, _, err := in.List(ctx, in.Name, partition, timestamp, true)
	if err == nil && at < 0 {
		at, _, err = in.List(ctx, in.Name, partition, wire.LogEnd, true)
	}
	return at, err
}
