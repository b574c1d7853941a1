// Package wire sends the Kafka requests that franz-go offers only inside its own producer and group
// consumer, or not at all: transaction requests, stable offset fetches, and lookups of log bounds
// and leaders.
//
// Transaction requests are retried on CONCURRENT_TRANSACTIONS, and stable offset fetches on
// UNSTABLE_OFFSET_COMMIT. Other broker errors are returned as a *kerr.Error without interpretation:
// the caller decides what they mean for an ownership.
package wire

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
)

// Topic is a topic's name and ID. Newer request versions use the ID and older ones the name, so both
// are sent.
type Topic struct {
	Name string
	ID   [16]byte
}

// Member is a group membership as the coordinator checks it. Generation is
// the member epoch under KIP-848.
type Member struct {
	Group      string
	ID         string
	InstanceID *string
	Generation int32
}

// Commit is a group's committed offset for one partition. Offset is the next offset to read, or -1
// if the group has none. Epoch is the leader epoch of the preceding record, or -1 if unknown.
type Commit struct {
	Offset   int64
	Epoch    int32
	Metadata string
}

// Producer identifies a transactional producer.
type Producer struct {
	TransactionalID string
	ID              int64
	Epoch           int16
}

// Backoff of retryOn. The first attempts are made without a pause: writing a small transaction's
// markers takes about one round trip, whereas an idle process cannot sleep for less than a
// millisecond.
const (
	immediateAttempts = 3
	minBackoff        = time.Millisecond
	maxBackoff        = 20 * time.Millisecond
)

// retryOn calls send until it returns anything other than the retriable error, or ctx ends.
func retryOn(ctx context.Context, retriable *kerr.Error, send func() error) error {
	backoff := minBackoff
	for attempt := 1; ; attempt++ {
		err := send()
		if !errors.Is(err, retriable) {
			return err
		}
		if attempt < immediateAttempts && ctx.Err() == nil {
			continue
		}
		t := time.NewTimer(backoff)
		select {
		case <-t.C:
		case <-ctx.Done():
			t.Stop()
			return fmt.Errorf("%w: %w", ctx.Err(), err)
		}
		backoff = min(backoff*3/2, maxBackoff)
	}
}

// InitProducerID obtains a producer ID and epoch, which fences earlier producers with the
// transactional ID. It blocks until their open transaction has ended. timeout is the new producer's
// transaction timeout.
func InitProducerID(ctx context.Context, cl kmsg.Requestor, transactionalID string, timeout time.Duration) (p Producer, err error) {
	err = retryOn(ctx, kerr.ConcurrentTransactions, func() error {
		r := kmsg.NewPtrInitProducerIDRequest()
		r.TransactionalID, r.TransactionTimeoutMillis = &transactionalID, int32(timeout.Milliseconds())
		resp, err := r.RequestWith(ctx, cl)
		if err != nil {
			return err
		}
		p = Producer{TransactionalID: transactionalID, ID: resp.ProducerID, Epoch: resp.ProducerEpoch}
		return kerr.ErrorForCode(resp.ErrorCode)
	})
	return p, err
}

// EndTxn commits or aborts the transaction, and returns the Producer for the next one. From
// transaction.version 2 on, every transaction has a new epoch.
func EndTxn(ctx context.Context, cl kmsg.Requestor, p Producer, commit bool) (next Producer, err error) {
	next = p
	err = retryOn(ctx, kerr.ConcurrentTransactions, func() error {
		r := kmsg.NewPtrEndTxnRequest()
		r.TransactionalID, r.ProducerID, r.ProducerEpoch, r.Commit = p.TransactionalID, p.ID, p.Epoch, commit
		resp, err := r.RequestWith(ctx, cl)
		if err != nil {
			return err
		}
		if resp.Version >= 5 && resp.ProducerID >= 0 {
			next.ID, next.Epoch = resp.ProducerID, resp.ProducerEpoch
		}
		return kerr.ErrorForCode(resp.ErrorCode)
	})
	return next, err
}

// AddPartitionsToTxn registers partitions, by topic, with the transaction, which the
// broker does by itself from transaction.version 2 on.
func AddPartitionsToTxn(ctx context.Context, cl kmsg.Requestor, p Producer, partitions map[string][]int32) error {
	return retryOn(ctx, kerr.ConcurrentTransactions, func() error {
		r := kmsg.NewPtrAddPartitionsToTxnRequest()
		r.TransactionalID, r.ProducerID, r.ProducerEpoch = p.TransactionalID, p.ID, p.Epoch
		for topic, ids := range partitions {
			t := kmsg.NewAddPartitionsToTxnRequestTopic()
			t.Topic, t.Partitions = topic, ids
			r.Topics = append(r.Topics, t)
		}
		resp, err := r.RequestWith(ctx, cl)
		if err != nil {
			return err
		}
		for _, t := range resp.Topics {
			for _, p := range t.Partitions {
				// OPERATION_NOT_ATTEMPTED only means that another partition failed. Prefer that partition's error.
				if e := kerr.ErrorForCode(p.ErrorCode); err == nil || errors.Is(err, kerr.OperationNotAttempted) && e != nil {
					err = e
				}
			}
		}
		return err
	})
}

// AddOffsetsToTxn registers the group's offsets with the transaction, which
// the broker does by itself from transaction.version 2 on.
func AddOffsetsToTxn(ctx context.Context, cl kmsg.Requestor, p Producer, group string) error {
	return retryOn(ctx, kerr.ConcurrentTransactions, func() error {
		r := kmsg.NewPtrAddOffsetsToTxnRequest()
		r.TransactionalID, r.ProducerID, r.ProducerEpoch, r.Group = p.TransactionalID, p.ID, p.Epoch, group
		resp, err := r.RequestWith(ctx, cl)
		if err != nil {
			return err
		}
		return kerr.ErrorForCode(resp.ErrorCode)
	})
}

// Offsets holds the offsets to commit for one topic.
type Offsets struct {
	Topic
	Partitions map[int32]Commit
}

// TxnOffsetCommit adds offsets to the transaction; from transaction.version 2 on it also opens the
// transaction. A coordinator that rejects the member returns the same error for all partitions. If
// the errors differ, the result wraps a *kerr.Error only if that concerns a single offset and a
// retry cannot fix it.
func TxnOffsetCommit(ctx context.Context, cl kmsg.Requestor, p Producer, m Member, offsets []Offsets) error {
	return retryOn(ctx, kerr.ConcurrentTransactions, func() error {
		r := kmsg.NewPtrTxnOffsetCommitRequest()
		r.TransactionalID, r.ProducerID, r.ProducerEpoch = p.TransactionalID, p.ID, p.Epoch
		r.Group, r.MemberID, r.InstanceID, r.Generation = m.Group, m.ID, m.InstanceID, m.Generation
		sent := 0
		for _, topic := range offsets {
			t := kmsg.NewTxnOffsetCommitRequestTopic()
			t.Topic, t.TopicID = topic.Name, topic.ID
			for partition, pos := range topic.Partitions {
				tp := kmsg.NewTxnOffsetCommitRequestTopicPartition()
				tp.Partition, tp.Offset, tp.LeaderEpoch, tp.Metadata = partition, pos.Offset, pos.Epoch, &pos.Metadata
				t.Partitions = append(t.Partitions, tp)
				sent++
			}
			r.Topics = append(r.Topics, t)
		}
		resp, err := r.RequestWith(ctx, cl)
		if err != nil {
			return err
		}
		if err := rejectedOffset(offsets, resp); err != nil {
			return err
		}
		received, code := 0, int16(0)
		for _, t := range resp.Topics {
			for _, a := range t.Partitions {
				if received++; received == 1 {
					code = a.ErrorCode
				}
				if a.ErrorCode != code {
					return fmt.Errorf("the TxnOffsetCommit response has %v for partition %d of %s and %v for another",
						kerr.ErrorForCode(a.ErrorCode), a.Partition, topicName(offsets, t), kerr.ErrorForCode(code))
				}
			}
		}
		if received != sent {
			return fmt.Errorf("the TxnOffsetCommit response has %d partitions instead of %d", received, sent)
		}
		return kerr.ErrorForCode(code)
	})
}

// rejectedOffset returns an error for the first offset that the coordinator rejected permanently, or
// nil.
func rejectedOffset(offsets []Offsets, resp *kmsg.TxnOffsetCommitResponse) error {
	for _, t := range resp.Topics {
		for _, p := range t.Partitions {
			var remedy string
			switch p.ErrorCode {
			case kerr.OffsetMetadataTooLarge.Code:
				remedy = "raise the brokers' offset.metadata.max.bytes, or use fewer inputs or shorter topic names"
			case kerr.TopicAuthorizationFailed.Code:
				remedy = "allow Read on the topic"
			default:
				continue
			}
			return fmt.Errorf("partition %d of %s: %w (%s)", p.Partition, topicName(offsets, t), kerr.ErrorForCode(p.ErrorCode), remedy)
		}
	}
	return nil
}

// topicName returns the name of a topic in the response, which may carry only the ID.
func topicName(offsets []Offsets, t kmsg.TxnOffsetCommitResponseTopic) string {
	for _, o := range offsets {
		if t.Topic == "" && t.TopicID == o.ID {
			return o.Name
		}
	}
	return t.Topic
}

// MaxTransactionTimeout returns the lowest transaction.max.timeout.ms among the brokers, or 0 if
// none reported it. If only some brokers fail, it returns both a value and their errors.
func MaxTransactionTimeout(ctx context.Context, cl *kgo.Client) (lowest time.Duration, err error) {
	adm := kadm.NewClient(cl)
	brokers, err := adm.ListBrokers(ctx)
	if err != nil {
		return 0, err
	}
	configs, err := adm.DescribeBrokerConfigs(ctx, brokers.NodeIDs()...)
	for _, b := range configs {
		err = errors.Join(err, b.Err)
		for _, c := range b.Configs {
			if c.Key != "transaction.max.timeout.ms" || c.Value == nil {
				continue
			}
			if ms, parseErr := strconv.ParseInt(*c.Value, 10, 64); parseErr == nil && (lowest == 0 || time.Duration(ms)*time.Millisecond < lowest) {
				lowest = time.Duration(ms) * time.Millisecond
			}
		}
	}
	return lowest, err
}

// LeaveGroup removes a member from its group.
func LeaveGroup(ctx context.Context, cl kmsg.Requestor, m Member) error {
	r := kmsg.NewPtrLeaveGroupRequest()
	r.Group, r.MemberID = m.Group, m.ID
	member := kmsg.NewLeaveGroupRequestMember()
	member.MemberID = m.ID
	r.Members = append(r.Members, member)
	resp, err := r.RequestWith(ctx, cl)
	if err == nil {
		err = kerr.ErrorForCode(resp.ErrorCode)
	}
	return err
}

// fetchCommittedOffsets sends one OffsetFetch for the partitions that are the keys of results, and
// stores a result for each.
func fetchCommittedOffsets(ctx context.Context, cl *kgo.Client, group string, topic Topic, stable bool, results map[int32]result[Commit]) {
	for id := range results {
		results[id] = result[Commit]{err: missingPartitionError("OffsetFetch", id, topic.Name)}
	}
	fail := func(err error) {
		for id := range results {
			results[id] = result[Commit]{err: err}
		}
	}
	// Refresh the metadata first. For OffsetFetch, unlike other requests, kgo replaces an unreachable
	// coordinator only once that broker is gone from its metadata. The error can be ignored, because
	// OffsetFetch reports topic errors too.
	_, _, _ = Describe(ctx, cl, topic.Name, 0)
	r := kmsg.NewPtrOffsetFetchRequest()
	r.RequireStable = stable
	g := kmsg.NewOffsetFetchRequestGroup()
	g.Group = group
	gt := kmsg.NewOffsetFetchRequestGroupTopic()
	gt.Topic, gt.TopicID, gt.Partitions = topic.Name, topic.ID, slices.Sorted(maps.Keys(results))
	g.Topics = append(g.Topics, gt)
	r.Groups = append(r.Groups, g)
	resp, err := r.RequestWith(ctx, cl)
	if err == nil {
		err = kerr.ErrorForCode(resp.ErrorCode)
	}
	if err != nil {
		fail(err)
		return
	}
	for _, g := range resp.Groups { // kgo also converts responses of older versions to this form
		if err := kerr.ErrorForCode(g.ErrorCode); err != nil {
			fail(err)
			return
		}
		for _, t := range g.Topics {
			for _, p := range t.Partitions {
				results[p.Partition] = result[Commit]{newCommit(p.Offset, p.LeaderEpoch, p.Metadata), kerr.ErrorForCode(p.ErrorCode)}
			}
		}
	}
}

func newCommit(offset int64, epoch int32, metadata *string) Commit {
	c := Commit{Offset: max(offset, -1), Epoch: epoch}
	if metadata != nil {
		c.Metadata = *metadata
	}
	return c
}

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

type topicPartition struct {
	topic     string
	partition int32
}

type listedOffset struct {
	offset int64
	epoch  int32
}

// listOffsets queries the leaders of the partitions that are the keys of results, and stores a
// result for each.
func listOffsets(ctx context.Context, cl *kgo.Client, timestamp int64, committed bool, results map[topicPartition]result[listedOffset]) {
	r := kmsg.NewPtrListOffsetsRequest()
	r.ReplicaID = -1
	if committed {
		r.IsolationLevel = 1
	}
	topics := make(map[string]*kmsg.ListOffsetsRequestTopic)
	for q := range results {
		results[q] = result[listedOffset]{listedOffset{0, -1}, missingPartitionError("ListOffsets", q.partition, q.topic)}
		t := topics[q.topic]
		if t == nil {
			t = &kmsg.ListOffsetsRequestTopic{Topic: q.topic}
			topics[q.topic] = t
		}
		p := kmsg.NewListOffsetsRequestTopicPartition()
		p.Partition, p.Timestamp, p.CurrentLeaderEpoch = q.partition, timestamp, -1
		t.Partitions = append(t.Partitions, p)
	}
	for _, t := range topics {
		r.Topics = append(r.Topics, *t)
	}
	for _, s := range cl.RequestSharded(ctx, r) {
		if s.Err != nil {
			for _, t := range s.Req.(*kmsg.ListOffsetsRequest).Topics {
				for _, p := range t.Partitions {
					results[topicPartition{t.Topic, p.Partition}] = result[listedOffset]{listedOffset{0, -1}, s.Err}
				}
			}
			continue
		}
		for _, t := range s.Resp.(*kmsg.ListOffsetsResponse).Topics {
			for _, p := range t.Partitions {
				results[topicPartition{t.Topic, p.Partition}] = result[listedOffset]{listedOffset{p.Offset, p.LeaderEpoch}, kerr.ErrorForCode(p.ErrorCode)}
			}
		}
	}
}

// EpochEnd returns the end offset of a leader epoch in the leader's log (OffsetForLeaderEpoch,
// KIP-320): the first offset of the next epoch, or the log end. It returns -1 if the leader does not
// know the epoch.
func EpochEnd(ctx context.Context, cl *kgo.Client, leader int32, topic string, partition, epoch int32) (int64, error) {
	r := kmsg.NewPtrOffsetForLeaderEpochRequest()
	r.ReplicaID = -1
	t := kmsg.NewOffsetForLeaderEpochRequestTopic()
	t.Topic = topic
	p := kmsg.NewOffsetForLeaderEpochRequestTopicPartition()
	p.Partition, p.CurrentLeaderEpoch, p.LeaderEpoch = partition, -1, epoch
	t.Partitions = append(t.Partitions, p)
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

// TransactionVersion returns the cluster's finalized transaction.version, or 0 if it has none. It
// cannot be derived from the request versions that brokers advertise.
func TransactionVersion(ctx context.Context, cl *kgo.Client) (int16, error) {
	// Leave the software name empty so that kgo fills in the user's. The broker labels the connection
	// with it from then on.
	r := kmsg.NewPtrApiVersionsRequest()
	resp, err := r.RequestWith(ctx, cl)
	if err != nil {
		return 0, err
	}
	if err := kerr.ErrorForCode(resp.ErrorCode); err != nil {
		return 0, err
	}
	for _, f := range resp.FinalizedFeatures {
		if f.Name == "transaction.version" {
			return f.MaxVersionLevel, nil
		}
	}
	return 0, nil
}

// txnV2Versions are the request versions from which a client uses transaction.version 2, where
// partitions and offsets are registered implicitly and every transaction has a new epoch.
var txnV2Versions = map[kmsg.Key]int16{kmsg.Produce: 12, kmsg.TxnOffsetCommit: 5, kmsg.EndTxn: 5}

// Usable returns the transaction.version that a client can use: the cluster's, but at most 1 if the
// user's kgo.MaxVersions rules out version 2. user may be nil.
func Usable(user *kversion.Versions, transactionVersion int16) int16 {
	if user == nil {
		return transactionVersion
	}
	for key, minVersion := range txnV2Versions {
		if v, ok := user.LookupMaxKeyVersion(key.Int16()); !ok || v < minVersion {
			return min(transactionVersion, 1)
		}
	}
	return transactionVersion
}

// PinVersions returns the maximum request versions for a transactional client, within the user's
// own. Below transaction.version 2 it excludes the versions that skip registering offsets and
// partitions, so the client keeps its protocol even if the cluster is upgraded while it runs.
func PinVersions(user *kversion.Versions, transactionVersion int16) *kversion.Versions {
	transactionVersion = Usable(user, transactionVersion)
	if user == nil {
		user = kversion.Stable()
	}
	pinned := new(kversion.Versions)
	user.EachMaxKeyVersion(func(k, v int16) {
		if minVersion, ok := txnV2Versions[kmsg.Key(k)]; ok && transactionVersion < 2 {
			v = min(v, minVersion-1)
		}
		pinned.SetMaxKeyVersion(k, v)
	})
	return pinned
}
