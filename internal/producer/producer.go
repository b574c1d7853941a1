package producer

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/wire"
)

// Producer sends the transactions of one transactional id, one after another. It is
// used by one goroutine; only Close may be called by others.
type Producer struct {
	clients           *Clients
	client            *client
	partition         int32         // or NoPartition
	id                wire.Producer // of the next transaction
	maxRequest        int           // bytes of the batches in one
	txnMayBeOpen      bool          // the transaction may be
	sequences         map[topicPartition]int32
	partitioners      map[string]kgo.TopicPartitioner
	backlog           backlog // choose's own
	seenUnanswered    int64   // of the client's lost requests
	slow              map[topicPartition]bool
	slowLeaderTimeout time.Duration // with a leader that is slower than another; 0: none is given up
	checks            checks
	closeOnce         sync.Once
}

// topicPartition is a partition that was produced to.
type topicPartition struct {
	topic     string
	partition int32
}

// New makes the producer of a transactional id, which waits until whatever the id had
// open is over. It is tried once.
func (s *Clients) New(ctx context.Context, transactionalID string, partition int32, transactionVersion int16) (*Producer, error) {
	c, err := s.acquire(partition, transactionVersion)
	if err != nil {
		return nil, err
	}
	p := &Producer{client: c, clients: s, partition: partition, maxRequest: c.maxWrite() - len(transactionalID), sequences: make(map[topicPartition]int32), partitioners: make(map[string]kgo.TopicPartitioner)}
	timeout := s.TransactionTimeout
	if partition == NoPartition {
		timeout, p.slowLeaderTimeout = min(timeout, s.SharedTimeout), s.SlowLeaderTimeout
	}
	id, err := wire.InitProducerID(ctx, c, transactionalID, timeout)
	if err != nil {
		p.Close()
		if errors.Is(err, kerr.TransactionalIDAuthorizationFailed) {
			err = fmt.Errorf("%w (grant the Write ACL on this TransactionalId)", err)
		}
		return nil, fmt.Errorf("InitProducerID for %s: %w", transactionalID, err)
	}
	p.setID(id)
	p.seenUnanswered = c.unanswered.Load()
	return p, nil
}

// setID takes the id of the next transaction. Sequence numbers begin anew with an epoch.
func (p *Producer) setID(id wire.Producer) {
	if id != p.id {
		p.id = id
		clear(p.sequences)
	}
}

// ID returns the producer's id and its present epoch.
func (p *Producer) ID() wire.Producer { return p.id }

// Close ends the use of the producer; nothing of it is sent any more, if no method is
// under way. It may be called more than once.
func (p *Producer) Close() { p.closeOnce.Do(func() { p.clients.release(p.client) }) }

// abortTimeout is what AbortLast waits for an answer.
const abortTimeout = time.Second

// AbortLast ends a transaction that is open, for one who makes no other, so that its readers do not
// wait until the broker ends it. Nobody hears whether it could: a newer producer may have done so.
func (p *Producer) AbortLast() {
	if !p.txnMayBeOpen {
		return
	}
	c, err := p.clients.acquire(p.partition, p.client.version) // a request that was given up has closed the other
	if err != nil {
		return
	}
	defer p.clients.release(c)
	ctx, cancel := context.WithTimeout(context.Background(), abortTimeout)
	defer cancel()
	_, _ = wire.EndTxn(ctx, c, p.id, false)
	p.txnMayBeOpen = false
}

// CommitOffsets puts the group's offsets of partitions into the transaction.
func (p *Producer) CommitOffsets(ctx context.Context, m wire.Member, offsets []wire.Offsets) error {
	p.txnMayBeOpen = true
	if p.client.version < 2 {
		if err := wire.AddOffsetsToTxn(ctx, p.client, p.id, m.Group); err != nil {
			return err
		}
	}
	return wire.TxnOffsetCommit(ctx, p.client, p.id, m, offsets)
}

// End commits the transaction.
func (p *Producer) End(ctx context.Context) error { return p.end(ctx, true) }

// Abort ends it without effect. After an error it may still be open.
func (p *Producer) Abort(ctx context.Context) error { return p.end(ctx, false) }

func (p *Producer) end(ctx context.Context, commit bool) error {
	id, err := wire.EndTxn(ctx, p.client, p.id, commit)
	if err == nil {
		p.txnMayBeOpen = false
		p.setID(id)
	}
	return err
}

// IsSlow reports whether a record of the last Produce held up the others of a producer of many
// partitions.
func (p *Producer) IsSlow(r *kgo.Record) bool { return p.slow[topicPartition{r.Topic, r.Partition}] }

// Ordered reports whether a request that was given up can take no effect in a later transaction.
func (p *Producer) Ordered() bool { return p.client.version >= 2 }

// HasUnansweredRequest reports, once, that a request got no answer at some try, and could still
// arrive in a later transaction. It may have been one of another producer that shares
// the client.
func (p *Producer) HasUnansweredRequest() bool {
	unanswered := p.client.unanswered.Load()
	changed := unanswered != p.seenUnanswered
	p.seenUnanswered = unanswered
	return changed && p.client.version < 2
}
