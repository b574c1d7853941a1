package wire

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// Producer identifies a transactional producer.
type Producer struct {
	TransactionalID string
	ID              int64
	Epoch           int16
}

// maxInitWait is how long InitProducerID waits for the previous transaction to end, so that its caller can report a longer wait.
const maxInitWait = 5 * time.Second

// errStillEnding names no cause, because the coordinator gives none. It may only be slow.
var errStillEnding = errors.New("the coordinator is still ending the previous transaction " +
	"(if that lasts, check that the transaction's partitions have leaders and enough in-sync replicas)")

// InitProducerID obtains a producer ID and epoch, which fences earlier producers with the
// transactional ID. It blocks until their open transaction has ended, and fails with CONCURRENT_TRANSACTIONS
// if that takes several seconds. timeout is the new producer's transaction timeout.
func InitProducerID(ctx context.Context, cl kmsg.Requestor, transactionalID string, timeout time.Duration) (p Producer, err error) {
	// The limit applies only to the pauses, because a slow coordinator must still be able to respond.
	retrying, cancel := context.WithTimeoutCause(ctx, maxInitWait, errStillEnding)
	defer cancel()

	err = retryOn(retrying, kerr.ConcurrentTransactions, func() error {
		r := kmsg.NewPtrInitProducerIDRequest()
		r.TransactionalID = &transactionalID
		r.TransactionTimeoutMillis = int32(timeout.Milliseconds())

		resp, err := r.RequestWith(ctx, cl)
		if err != nil {
			return err
		}
		p = Producer{TransactionalID: transactionalID, ID: resp.ProducerID, Epoch: resp.ProducerEpoch}
		return kerr.ErrorForCode(resp.ErrorCode)
	})
	if errors.Is(err, kerr.ConcurrentTransactions) && context.Cause(retrying) == errStillEnding {
		return p, fmt.Errorf("%w: %w", errStillEnding, errdefs.CodeOnly(kerr.ConcurrentTransactions))
	}
	return p, err
}

// EndTxn commits or aborts the transaction, and returns the Producer for the next one. From
// transaction.version 2 on, every transaction has a new epoch.
func EndTxn(ctx context.Context, cl kmsg.Requestor, p Producer, commit bool) (next Producer, err error) {
	next = p
	err = retryOn(ctx, kerr.ConcurrentTransactions, func() error {
		r := kmsg.NewPtrEndTxnRequest()
		r.TransactionalID = p.TransactionalID
		r.ProducerID = p.ID
		r.ProducerEpoch = p.Epoch
		r.Commit = commit

		resp, err := r.RequestWith(ctx, cl)
		if err != nil {
			return err
		}
		namesNextEpoch := resp.Version >= 5 && resp.ProducerID >= 0
		if namesNextEpoch {
			next.ID, next.Epoch = resp.ProducerID, resp.ProducerEpoch
		}
		return kerr.ErrorForCode(resp.ErrorCode)
	})
	return next, err
}

// AddPartitionsToTxn registers partitions, by topic, with the transaction. That is optional from
// transaction.version 2 on, where a leader registers the partitions that the client has not.
func AddPartitionsToTxn(ctx context.Context, cl kmsg.Requestor, p Producer, partitions map[string][]int32) error {
	return retryOn(ctx, kerr.ConcurrentTransactions, func() error {
		r := kmsg.NewPtrAddPartitionsToTxnRequest()
		r.TransactionalID = p.TransactionalID
		r.ProducerID = p.ID
		r.ProducerEpoch = p.Epoch
		for topic, ids := range partitions {
			t := kmsg.NewAddPartitionsToTxnRequestTopic()
			t.Topic = topic
			t.Partitions = ids
			r.Topics = append(r.Topics, t)
		}

		resp, err := r.RequestWith(ctx, cl)
		if err != nil {
			return err
		}
		return addPartitionsError(resp)
	})
}

// addPartitionsError returns the first error of a partition. OPERATION_NOT_ATTEMPTED only means that another partition
// failed, so any other error is preferred.
func addPartitionsError(resp *kmsg.AddPartitionsToTxnResponse) error {
	var notAttempted error
	for _, t := range resp.Topics {
		for _, p := range t.Partitions {
			err := kerr.ErrorForCode(p.ErrorCode)
			if errors.Is(err, kerr.OperationNotAttempted) {
				notAttempted = err
			} else if err != nil {
				return err
			}
		}
	}
	return notAttempted
}

// AddOffsetsToTxn registers the group's offsets with the transaction, which
// the broker does by itself from transaction.version 2 on.
func AddOffsetsToTxn(ctx context.Context, cl kmsg.Requestor, p Producer, group string) error {
	return retryOn(ctx, kerr.ConcurrentTransactions, func() error {
		r := kmsg.NewPtrAddOffsetsToTxnRequest()
		r.TransactionalID = p.TransactionalID
		r.ProducerID = p.ID
		r.ProducerEpoch = p.Epoch
		r.Group = group

		resp, err := r.RequestWith(ctx, cl)
		if err != nil {
			return err
		}
		return kerr.ErrorForCode(resp.ErrorCode)
	})
}

// Offsets has the offsets to commit for one topic.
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
		resp, err := txnOffsetCommitRequest(p, m, offsets).RequestWith(ctx, cl)
		if err != nil {
			return err
		}
		if err := rejectedOffset(offsets, resp); err != nil {
			return err
		}
		return commonError(offsets, resp)
	})
}

func txnOffsetCommitRequest(p Producer, m Member, offsets []Offsets) *kmsg.TxnOffsetCommitRequest {
	r := kmsg.NewPtrTxnOffsetCommitRequest()
	r.TransactionalID = p.TransactionalID
	r.ProducerID = p.ID
	r.ProducerEpoch = p.Epoch

	// The coordinator checks these against the group, which is the generation fence (KIP-447).
	r.Group = m.Group
	r.MemberID = m.ID
	r.InstanceID = m.InstanceID
	r.Generation = m.Generation

	for _, topic := range offsets {
		t := kmsg.NewTxnOffsetCommitRequestTopic()
		t.Topic = topic.Name
		t.TopicID = topic.ID
		for partition, commit := range topic.Partitions {
			tp := kmsg.NewTxnOffsetCommitRequestTopicPartition()
			tp.Partition = partition
			tp.Offset = commit.Offset
			tp.LeaderEpoch = commit.Epoch
			tp.Metadata = &commit.Metadata
			t.Partitions = append(t.Partitions, tp)
		}
		r.Topics = append(r.Topics, t)
	}
	return r
}

// commonError returns the result that the response has for all offsets. If the results differ or one is missing, the
// error wraps no *kerr.Error, so that callers do not take it for a rejection of the member.
func commonError(offsets []Offsets, resp *kmsg.TxnOffsetCommitResponse) error {
	var code int16
	received := 0
	for _, t := range resp.Topics {
		for _, p := range t.Partitions {
			if received == 0 {
				code = p.ErrorCode
			}
			if p.ErrorCode != code {
				return fmt.Errorf("the TxnOffsetCommit response has %v for partition %d of %s and %v for another",
					kerr.ErrorForCode(p.ErrorCode), p.Partition, topicName(offsets, t), kerr.ErrorForCode(code))
			}
			received++
		}
	}

	sent := 0
	for _, topic := range offsets {
		sent += len(topic.Partitions)
	}
	if received != sent {
		return fmt.Errorf("the TxnOffsetCommit response has %d partitions instead of %d", received, sent)
	}
	return kerr.ErrorForCode(code)
}

// rejectedOffset returns an error for the first offset that the coordinator rejected permanently, or
// nil.
func rejectedOffset(offsets []Offsets, resp *kmsg.TxnOffsetCommitResponse) error {
	for _, t := range resp.Topics {
		for _, p := range t.Partitions {
			var remedy string
			switch p.ErrorCode {
			case kerr.OffsetMetadataTooLarge.Code:
				remedy = "raise the brokers' offset.metadata.max.bytes, or use fewer inputs or shorter topic names; " +
					"if a service that uses ProcessAtomically ran before you lowered the limit or added an input or an address, " +
					"undo that change, let the members catch up, stop them, and make the change again"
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
			ms, parseErr := strconv.ParseInt(*c.Value, 10, 64)
			if parseErr != nil {
				continue
			}

			timeout := time.Duration(ms) * time.Millisecond
			if lowest == 0 || timeout < lowest {
				lowest = timeout
			}
		}
	}
	return lowest, err
}

// Fencer fences other producers by sending InitProducerID for their transactional IDs. Calls for the
// same ID that arrive while a request is in flight share the next request.
type Fencer struct {
	ctx       context.Context // ends the requests
	requestor func(transactionalID string) (kmsg.Requestor, error)

	mu       sync.Mutex
	batchers map[string]*batcher[struct{}, struct{}]
}

func NewFencer(cl *kgo.Client) *Fencer {
	return NewFencerWith(cl.Context(), func(string) (kmsg.Requestor, error) { return cl, nil })
}

// NewFencerWith returns a Fencer that sends each ID's requests with the result of requestor, until ctx ends.
func NewFencerWith(ctx context.Context, requestor func(transactionalID string) (kmsg.Requestor, error)) *Fencer {
	return &Fencer{ctx: ctx, requestor: requestor, batchers: make(map[string]*batcher[struct{}, struct{}])}
}

// batcherFor returns the batcher of a transactional ID. Each ID has its own, so that a stuck
// transaction does not delay the others.
func (f *Fencer) batcherFor(id string) *batcher[struct{}, struct{}] {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.batchers[id] == nil {
		f.batchers[id] = newBatcher(func(results map[struct{}]result[struct{}]) {
			to, err := f.requestor(id)
			if err == nil {
				_, err = InitProducerID(f.ctx, to, id, time.Second) // the timeout does not matter: no transaction follows
			}
			results[struct{}{}] = result[struct{}]{err: err}
		})
	}
	return f.batchers[id]
}

// Fence blocks until the transactional ID has no open transaction and its previous producer is
// fenced, or ctx ends. Like InitProducerID, it fails if that transaction takes several seconds to end.
func (f *Fencer) Fence(ctx context.Context, transactionalID string) error {
	_, err := f.batcherFor(transactionalID).get(ctx, struct{}{})
	return err
}
