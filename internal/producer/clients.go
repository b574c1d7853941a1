// Package producer sends the transactions of many partitions over a few clients.
//
// A kgo client has one transactional id, connections of its own, and a copy of what it
// knows of each topic that it produces to: with one for each partition, memory grows
// with the square of the partitions. A Producer is what is left without that: an id,
// an epoch, and sequence numbers. It sends what kgo would and never repairs anything:
// after an error it must be replaced, by one that begins with InitProducerID.
package producer

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/hanging"
	"github.com/kafkafence/persistence/internal/wire"
)

// Config is what all producers of a module have in common.
type Config struct {
	// Options are a client's, for a cluster's transaction.version.
	Options func(transactionVersion int16) []kgo.Opt
	Topics  *wire.Topics
	// Guard checks partitions for hanging transactions; nil disables the checks.
	Guard *hanging.Guard
	// Snapshots is the snapshot topic as it was found at first. One that was deleted and
	// created again since has lost what the members count on.
	Snapshots func() wire.Topic
	// TransactionTimeout is for how long the coordinator lets a transaction be open.
	TransactionTimeout time.Duration
	// SharedTimeout is the same for a producer of many partitions, if it is shorter.
	SharedTimeout time.Duration
	// SlowLeaderTimeout is how long it waits for a leader after the first one has written all.
	SlowLeaderTimeout time.Duration

	// These are as kgo's options of the same names say, but that a record is larger than
	// ProducerBatchMaxBytes if the caller lets it be: it has a batch for itself.
	RecordPartitioner     kgo.Partitioner
	Compressor            kgo.Compressor // nil: none
	ProducerBatchMaxBytes func(topic string) int32
	ProduceRequestTimeout time.Duration
	UnknownTopicRetries   int64
	Hooks                 []kgo.Hook
}

// Slots is how many clients there are at most; partition numbers are spread over them.
// A broker takes the requests of a connection one after another, so a client does as
// many transactions at once as it has connections: with fewer clients many busy
// partitions would wait for each other, and with more there is nothing to win, since
// the broker is busy then.
const Slots = 32

// NoPartition is for a producer of many partitions, which gets a client of its own.
const NoPartition = -1

// Clients are what the producers of a module share. A client is made when it is first
// needed, and closed with the last producer that uses it.
type Clients struct {
	Config
	mu            sync.Mutex
	slots         [Slots + 1]*client
	learnedLimits map[string]learnedLimit // by topic
	denials       map[string]denial
}

// learnedLimit is what a topic was seen to take of several records at most.
type learnedLimit struct {
	bytes     int
	learnedAt time.Time
}

// learnedLimitTTL is how long a limit is gone by; the topic may take more by then.
const learnedLimitTTL = 10 * time.Minute

// batchLimit bounds a batch of several records for a topic.
func (s *Clients) batchLimit(topic string) int {
	maxBytes := int(s.ProducerBatchMaxBytes(topic))
	s.mu.Lock()
	defer s.mu.Unlock()
	if l, ok := s.learnedLimits[topic]; ok && time.Since(l.learnedAt) < learnedLimitTTL {
		maxBytes = min(maxBytes, l.bytes)
	}
	return maxBytes
}

// learnLimit notes that a topic takes less than was sent.
func (s *Clients) learnLimit(topic string, bytes int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if l, ok := s.learnedLimits[topic]; ok && l.bytes <= bytes && time.Since(l.learnedAt) < learnedLimitTTL {
		return // somebody else has learned more since
	}
	if s.learnedLimits == nil {
		s.learnedLimits = make(map[string]learnedLimit)
	}
	s.learnedLimits[topic] = learnedLimit{bytes, time.Now()}
}

// client is shared by the producers of a slot.
type client struct {
	kafka   *kgo.Client
	version int16 // transaction.version
	users   int   // guarded by Clients.mu
	closing atomic.Bool
	closed  chan struct{} // after cut
	// unanswered counts requests whose answer did not come, at any try. Below
	// transaction.version 2 such a request may still be on its way and take effect in
	// a later transaction of the same producer epoch, even if a retry of it succeeded.
	unanswered atomic.Int64
}

// acquire returns the client of a partition's slot, or of the one for NoPartition.
func (s *Clients) acquire(partition int32, version int16) (*client, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	slot := &s.slots[Slots]
	if partition != NoPartition {
		slot = &s.slots[partition%Slots]
	}
	if c := *slot; c == nil || c.version != version || c.closing.Load() {
		c = &client{version: version, closed: make(chan struct{})}
		var err error
		if c.kafka, err = kgo.NewClient(append(s.Options(version), kgo.WithHooks(c))...); err != nil {
			return nil, err
		}
		*slot = c
	}
	(*slot).users++
	return *slot, nil
}

// keepAliveInterval is less than the time after which kgo closes a connection that nobody uses.
const keepAliveInterval = 10 * time.Second

// Hold makes the clients before there are producers, and connects each to the coordinators of its partitions'
// transactional ids. It keeps them until ctx ends; a client that has producers then stays. The first requests of many
// producers at once would wait for all that.
func (s *Clients) Hold(ctx context.Context, partitions int32, transactionVersion int16, id func(partition int32) string) {
	var wg sync.WaitGroup
	for slot := range min(partitions, Slots) {
		wg.Go(func() {
			c, err := s.acquire(slot, transactionVersion)
			if err != nil {
				return // as New will say
			}
			defer s.release(c)
			req := kmsg.NewPtrDescribeTransactionsRequest() // which changes nothing
			for p := slot; p < partitions; p += Slots {
				req.TransactionalIDs = append(req.TransactionalIDs, id(p))
			}
			for ctx.Err() == nil {
				_, _ = c.kafka.Request(ctx, req) // not by send: it may arrive late
				select {
				case <-time.After(keepAliveInterval):
				case <-ctx.Done():
				}
			}
		})
	}
	wg.Wait()
}

// release closes a client that nobody uses any more.
func (s *Clients) release(c *client) {
	s.mu.Lock()
	c.users--
	last := c.users == 0
	for i := range s.slots {
		if last && s.slots[i] == c {
			s.slots[i] = nil
		}
	}
	s.mu.Unlock()
	if last {
		c.close()
	}
}

// close cuts the connections, and returns when nothing can be sent any more.
func (c *client) close() {
	if c.closing.Swap(true) {
		<-c.closed
		return
	}
	c.kafka.Close()
	close(c.closed)
}

// OnBrokerE2E is called by kgo, before whoever waits for the answer has it.
func (c *client) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, e2e kgo.BrokerE2E) {
	switch kmsg.Key(key) {
	case kmsg.AddPartitionsToTxn, kmsg.AddOffsetsToTxn, kmsg.EndTxn, kmsg.TxnOffsetCommit:
		if e2e.Err() != nil {
			c.unanswered.Add(1)
		}
	}
}

var _ kgo.HookBrokerE2E = new(client)

// cancelGracePeriod is how long a request whose context has ended is still waited for.
const cancelGracePeriod = 250 * time.Millisecond

var errConnectionsClosed = errors.New("shared producer connections were closed to cancel an in-flight request")

// Request is send for what has a coordinator.
func (c *client) Request(ctx context.Context, req kmsg.Request) (kmsg.Response, error) {
	return c.send(ctx, c.kafka, req)
}

// send returns when nothing of the request can be sent any more. kgo returns as soon as
// the context ends, and may write the request after that. So it gets a context that
// does not end; and if no answer comes within a moment, the client is closed. That costs
// the others who use it one attempt.
func (c *client) send(ctx context.Context, to kmsg.Requestor, req kmsg.Request) (kmsg.Response, error) {
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	answered := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		t := time.NewTimer(cancelGracePeriod)
		defer t.Stop()
		select {
		case <-answered:
		case <-t.C:
			c.close()
		}
	})
	resp, err := to.Request(context.WithoutCancel(ctx), req)
	close(answered)
	stop()
	if c.closing.Load() && err != nil {
		c.close() // waits until it is
		// Not kgo's error, which says that it is for good.
		err = errConnectionsClosed
		if ctx.Err() != nil {
			err = fmt.Errorf("%w: %w", context.Cause(ctx), errConnectionsClosed)
		}
	}
	return resp, err
}
