package connpool

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// Conn is a connection to one broker that its holder has to itself until Release. Request is safe for concurrent use, and kgo
// pipelines such requests.
type Conn struct {
	client   *client
	brokerID int32
	broker   *broker
	index    int
}

// Release returns the connection to its pool. Call it once, after all requests have returned.
func (c *Conn) Release() { c.client.pool.release(c.broker, c.index) }

// FailedWrites returns how often writing a request with the given key to the broker has failed, for all holders of the connection.
// kgo repeats such a request by itself if the socket has reported no bytes as written, which does not prove that none arrive.
func (c *Conn) FailedWrites(key int16) int {
	c.client.mu.Lock()
	defer c.client.mu.Unlock()
	return c.client.failedWrites[requestKind{c.brokerID, key}]
}

// cancelGracePeriod is how long Request still waits for a response after its context has ended.
const cancelGracePeriod = 250 * time.Millisecond

var errCanceled = errors.New("the connection was closed to cancel an in-flight request")

// Request sends a request once, and guarantees that it is not written after Request returns. If ctx ends and no response arrives
// within cancelGracePeriod, it closes the connection.
func (c *Conn) Request(ctx context.Context, req kmsg.Request) (kmsg.Response, error) {
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}

	sendCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	stop := context.AfterFunc(ctx, func() {
		timer := time.NewTimer(cancelGracePeriod)
		defer timer.Stop()
		select {
		case <-sendCtx.Done(): // the response has come in time
		case <-timer.C:
			cancel()
		}
	})
	defer stop()

	kafka := c.client.kafka
	resp, err := kafka.Broker(int(c.brokerID)).Request(sendCtx, req)
	switch {
	case err == nil:
		return resp, nil
	case errors.Is(err, kgo.ErrClientClosed):
		return nil, ErrClosed
	}

	kafka.ForceMetadataRefresh() // the broker may have moved
	if sendCtx.Err() == nil {
		return nil, err
	}

	// kgo opens no connection for a canceled request, but may go on to write it to one that is open.
	c.client.disconnect(c.brokerID)
	return nil, fmt.Errorf("%w: %w", context.Cause(ctx), errCanceled)
}

// client is one of the kgo clients of a pool.
type client struct {
	pool  *Pool
	kafka *kgo.Client
	close sync.Once

	mu           sync.Mutex
	open         map[net.Conn]int32 // the broker of each connection
	failedWrites map[requestKind]int
}

type requestKind struct {
	brokerID int32
	key      int16
}

var (
	_ kgo.HookBrokerConnect    = new(client)
	_ kgo.HookBrokerDisconnect = new(client)
	_ kgo.HookBrokerE2E        = new(client)
)

// extraIdleTimeout is how long a client beyond MinClients keeps an unused connection. A burst, such as the takeovers of a start,
// would otherwise hold many for kgo's much longer default.
const extraIdleTimeout = 2 * time.Second

func newClient(p *Pool, index int) (c *client, err error) {
	c = &client{pool: p, open: make(map[net.Conn]int32), failedWrites: make(map[requestKind]int)}
	opts := append(p.Options(), kgo.WithHooks(c))
	if index >= MinClients {
		opts = append(opts, kgo.ConnIdleTimeout(extraIdleTimeout))
	}

	c.kafka, err = kgo.NewClient(opts...)
	return c, err
}

// OnBrokerConnect notes a connection. kgo calls it before it uses that for any request but those of the handshake.
func (c *client) OnBrokerConnect(broker kgo.BrokerMetadata, _ time.Duration, conn net.Conn, err error) {
	if err != nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.open[conn] = broker.NodeID
}

func (c *client) OnBrokerDisconnect(_ kgo.BrokerMetadata, conn net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.open, conn)
}

// OnBrokerE2E implements kgo.HookBrokerE2E. It updates the pool's estimate of the round trip, and counts the
// failed writes whose request may still reach the broker; see Conn.FailedWrites.
func (c *client) OnBrokerE2E(broker kgo.BrokerMetadata, key int16, e2e kgo.BrokerE2E) {
	if e2e.Err() == nil {
		c.pool.noteRoundTrip(e2e.DurationE2E())
	}

	// The previous holder may have closed the connection, in which case nothing has left this host.
	wasClosedBefore := e2e.BytesWritten == 0 && errors.Is(e2e.WriteErr, net.ErrClosed)
	if e2e.WriteErr != nil && !wasClosedBefore {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.failedWrites[requestKind{broker.NodeID, key}]++
	}
}

// disconnect closes the client's connections to one broker.
func (c *client) disconnect(brokerID int32) {
	var conns []net.Conn
	c.mu.Lock()
	for conn, id := range c.open {
		if id == brokerID {
			conns = append(conns, conn)
		}
	}
	c.mu.Unlock()

	for _, conn := range conns {
		_ = conn.SetDeadline(time.Now()) // ends a write in progress
		_ = conn.Close()
	}
}
