// Package producer implements transactional producers that share a few kgo clients.
//
// A kgo client has one transactional ID, its own connections and its own metadata for each topic
// that it produces to. With one client per partition, memory would grow with the square of the
// partition count. A Producer holds little more than a producer ID, an epoch and sequence numbers,
// and sends the same requests as kgo over a shared client.
//
// A transaction takes these steps:
//
//	CommitOffsets: borrow a client, and send TxnOffsetCommit   producer.go, slot.go
//	Produce                                                    produce.go
//	  choose each record's partition                           route.go, partitioner.go
//	  group the records into batches                           batch.go
//	  check new partitions for hanging transactions            check.go
//	  add the partitions to the transaction, if necessary      register.go
//	  send the batches, with one goroutine per leader          streams.go, encode.go
//	  tell permanent rejections from transient errors          refusal.go
//	End: send EndTxn, and give the client back                 producer.go
//
// Invariants:
//
//   - A Producer does not recover from errors. The caller replaces it, and the new producer's
//     InitProducerID ends the open transaction.
//   - The batches for a partition are written in sequence order.
//   - No transactional request is written after the method that issued it has returned.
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

	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// Config holds the settings common to all producers of a module.
type Config struct {
	// Options returns the client options for the given transaction.version.
	Options func(transactionVersion int16) []kgo.Opt
	// Common has the clients that the module uses in turn with others, which must have the same Options. It may be nil.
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

// Slots is the number of slots over which partitions are spread, by partition number. Each has at least one client.
// More would not raise the throughput, because the broker is then the bottleneck.
const Slots = 32

// NoPartition is the partition number of the producer of shared transactions, which gets a separate
// client.
const NoPartition = -1

// Clients is the pool of kgo clients that a module's producers share. A client is created on first
// use and closed at the latest with its slot's last producer. Clients is safe for concurrent use.
type Clients struct {
	Config
	Pool

	congestedAt wait.AtomicTime // see isCongested

	mu            sync.Mutex
	learnedLimits map[string]learnedLimit  // by topic
	denials       map[string]denial        // by topic
	logStarts     map[topicPartition]int64 // see LogStart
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

// client is a kgo client that a slot lends to its producers.
type client struct {
	*slot
	kafka   *kgo.Client
	loans   loans
	connect sync.Once // see Factory.connect
	closing atomic.Bool
	closed  chan struct{} // closed once kafka.Close has returned
}

// close closes the connections and blocks until nothing more can be written. It may be called
// concurrently.
func (c *client) close() {
	wasClosing := c.closing.Swap(true)
	if wasClosing {
		<-c.closed
		return
	}

	c.kafka.Close()
	close(c.closed)
}

// OnBrokerE2E measures the round trip and counts unanswered transactional requests. kgo calls it before the
// request returns.
func (c *client) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, e2e kgo.BrokerE2E) {
	if e2e.Err() == nil {
		c.noteRoundTrip(e2e.DurationE2E())
		return
	}

	switch kmsg.Key(key) {
	case kmsg.AddPartitionsToTxn, kmsg.AddOffsetsToTxn, kmsg.EndTxn, kmsg.TxnOffsetCommit:
		c.unanswered.Add(1)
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
		case <-answered: // the response has come in time, so the client stays open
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
