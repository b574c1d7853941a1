// Package producer implements transactional producers that share a few kgo clients.
//
// A kgo client has one transactional ID, its own connections and its own metadata for each topic
// that it produces to. With one client per partition, memory would grow with the square of the
// partition count. A Producer holds little more than a producer ID, an epoch and sequence numbers,
// and sends the same requests as kgo over a shared client.
//
// Invariants:
//
//   - A Producer does not recover from errors. The caller replaces it, and the new producer's
//     InitProducerID ends the open transaction.
//   - The batches for a partition are written in sequence order.
//   - No transactional request is written after the method that issued it has returned.
package producer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/diagnose"
	"github.com/kafkafence/persistence/internal/wire"
)

// Config holds the settings common to all producers of a module.
type Config struct {
	// Options returns the client options for the given transaction.version.
	Options func(transactionVersion int16) []kgo.Opt
	// Common has the clients that quiet producers share with other modules, which must have the same Options. It may be nil.
	Common *Pool
	Topics *wire.LeaderCache
	// Guard checks partitions for hanging transactions; nil disables the checks.
	Guard *diagnose.Guard
	// Snapshots returns the snapshot topic's name and ID as found at startup. A different ID later means
	// that the topic was recreated and its snapshots are lost.
	Snapshots func() wire.Topic
	// TransactionTimeout is how long the coordinator lets a transaction stay open.
	TransactionTimeout time.Duration
	// SharedTimeout caps TransactionTimeout for the producer of shared transactions.
	SharedTimeout time.Duration
	// SlowLeaderTimeout is how long the producer of shared transactions waits for the remaining leaders
	// after the first leader has responded to all its requests.
	SlowLeaderTimeout time.Duration

	// These fields correspond to kgo's options. Unlike in kgo, a record larger than
	// ProducerBatchMaxBytes is not rejected here; it is sent in its own batch.
	RecordPartitioner     kgo.Partitioner
	Compressor            kgo.Compressor // nil disables compression
	ProducerBatchMaxBytes func(topic string) int32
	ProduceRequestTimeout time.Duration
	UnknownTopicRetries   int64
	Hooks                 []kgo.Hook
}

// Slots is the number of clients over which partitions are spread, by partition number. A broker
// handles a connection's requests one at a time, so with fewer clients busy partitions would wait
// for each other. More clients gain nothing, because the broker is then the bottleneck.
const Slots = 32

// NoPartition is the partition number of the producer of shared transactions, which gets a separate
// client.
const NoPartition = -1

// Clients is the pool of kgo clients that a module's producers share. A client is created on first
// use and closed with its last producer. Clients is safe for concurrent use.
type Clients struct {
	Config
	Pool
	mu            sync.Mutex
	learnedLimits map[string]learnedLimit // by topic
	denials       map[string]denial
	logStarts     map[topicPartition]int64 // see LogStart
}

// Pool holds a client for each slot. The zero value is ready for concurrent use.
type Pool struct {
	slotsMu sync.Mutex
	slots   [Slots + 1]*client
	// unanswered is used only in a common pool. All clients between which a slot's producers move share one count.
	unanswered [Slots + 1]atomic.Int64
}

// learnedLimit is a topic's batch size limit, estimated from a batch that was rejected as too large.
type learnedLimit struct {
	bytes     int
	learnedAt time.Time
}

// learnedLimitTTL is how long a learnedLimit applies. It expires because max.message.bytes may be
// raised.
const learnedLimitTTL = 10 * time.Minute

// batchLimit returns the maximum size of a batch of several records for a topic.
func (s *Clients) batchLimit(topic string) int {
	maxBytes := int(s.ProducerBatchMaxBytes(topic))
	s.mu.Lock()
	defer s.mu.Unlock()
	if l, ok := s.learnedLimits[topic]; ok && time.Since(l.learnedAt) < learnedLimitTTL {
		maxBytes = min(maxBytes, l.bytes)
	}
	return maxBytes
}

// learnLimit lowers a topic's batch size limit after a batch was rejected as too large.
func (s *Clients) learnLimit(topic string, bytes int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if l, ok := s.learnedLimits[topic]; ok && l.bytes <= bytes && time.Since(l.learnedAt) < learnedLimitTTL {
		return // a limit at least as strict already applies
	}
	if s.learnedLimits == nil {
		s.learnedLimits = make(map[string]learnedLimit)
	}
	s.learnedLimits[topic] = learnedLimit{bytes, time.Now()}
}

// client is shared by the producers of a slot.
type client struct {
	kafka   *kgo.Client
	pool    *Pool
	version int16     // transaction.version
	users   int       // guarded by Pool.slotsMu
	connect sync.Once // see Factory.connect
	closing atomic.Bool
	closed  chan struct{} // closed once kafka.Close has returned
	// unanswered counts the tries of transactional requests that got no response. Below
	// transaction.version 2 such a request may still be in flight and take effect in a later transaction
	// of the same producer epoch, even if its retry succeeded.
	unanswered *atomic.Int64
	// roundTrip is the shortest time that any request has taken, or math.MaxInt64. It estimates the network's share.
	roundTrip atomic.Int64
}

// acquire returns the client of a partition's slot. It creates one if the slot is empty or its
// client is closed or has another transaction.version. The caller must release it.
func (s *Clients) acquire(partition int32, version int16) (*client, error) {
	return s.acquireFrom(cmp.Or(s.Common, &s.Pool), partition, version)
}

func (s *Clients) acquireFrom(pool *Pool, partition int32, version int16) (*client, error) {
	pool.slotsMu.Lock()
	defer pool.slotsMu.Unlock()
	index := partition % Slots
	if partition == NoPartition {
		index = Slots
	}
	slot := &pool.slots[index]
	if c := *slot; c == nil || c.version != version || c.closing.Load() {
		c = &client{pool: pool, version: version, closed: make(chan struct{}), unanswered: new(atomic.Int64)}
		if s.Common != nil {
			c.unanswered = &s.Common.unanswered[index]
		}
		c.roundTrip.Store(math.MaxInt64)
		var err error
		if c.kafka, err = kgo.NewClient(append(s.Options(version), kgo.WithHooks(c))...); err != nil {
			return nil, err
		}
		*slot = c
	}
	(*slot).users++
	return *slot, nil
}

// retain adds a user to a client that the caller has acquired, and returns it.
func (c *client) retain() *client {
	c.pool.slotsMu.Lock()
	defer c.pool.slotsMu.Unlock()
	c.users++
	return c
}

// release undoes acquire or retain, and closes the client if it has no other user. c may be nil.
func (c *client) release() {
	if c == nil {
		return
	}
	s := c.pool
	s.slotsMu.Lock()
	c.users--
	last := c.users == 0
	for i := range s.slots {
		if last && s.slots[i] == c {
			s.slots[i] = nil
		}
	}
	s.slotsMu.Unlock()
	if last {
		c.close()
	}
}

// close closes the connections and blocks until nothing more can be written. It may be called
// concurrently.
func (c *client) close() {
	if c.closing.Swap(true) {
		<-c.closed
		return
	}
	c.kafka.Close()
	close(c.closed)
}

// OnBrokerE2E measures the round trip and counts unanswered transactional requests. kgo calls it before the
// request returns.
func (c *client) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, e2e kgo.BrokerE2E) {
	for took := int64(e2e.DurationE2E()); e2e.Err() == nil; {
		if shortest := c.roundTrip.Load(); took >= shortest || c.roundTrip.CompareAndSwap(shortest, took) {
			break
		}
	}
	switch kmsg.Key(key) {
	case kmsg.AddPartitionsToTxn, kmsg.AddOffsetsToTxn, kmsg.EndTxn, kmsg.TxnOffsetCommit:
		if e2e.Err() != nil {
			c.unanswered.Add(1)
		}
	}
}

var _ kgo.HookBrokerE2E = new(client)

// cancelGracePeriod is how long send still waits for a response after its context has ended.
const cancelGracePeriod = 250 * time.Millisecond

var errConnectionsClosed = errors.New("shared producer connections were closed to cancel an in-flight request")

// Request calls send for a request that kgo routes to its coordinator.
func (c *client) Request(ctx context.Context, req kmsg.Request) (kmsg.Response, error) {
	return c.send(ctx, c.kafka, req)
}

// send issues a request and guarantees that it is not written after send returns. kgo returns as
// soon as a context ends but may write the request later, so it is given a context without
// cancellation. If ctx ends and no response arrives within cancelGracePeriod, the client is closed
// instead. That costs the other producers on the client one attempt.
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
		c.close() // wait until the client is fully closed
		// Replace kgo.ErrClientClosed, which callers treat as non-retriable.
		err = errConnectionsClosed
		if ctx.Err() != nil {
			err = fmt.Errorf("%w: %w", context.Cause(ctx), errConnectionsClosed)
		}
	}
	return resp, err
}
