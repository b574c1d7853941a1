package kit

import (
	"bytes"
	"context"
	"encoding/binary"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// Distant returns the option that puts a client one round trip away from the brokers. The backend must have a Dial.
func (b Backend) Distant(roundTrip time.Duration) kgo.Opt {
	return kgo.Dialer(func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := b.Dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return withRoundTrip(conn, roundTrip), nil
	})
}

// DistantWithInstantClusterCheck is like Distant, but a connection's first request for the cluster's ID takes no time.
func (b Backend) DistantWithInstantClusterCheck(roundTrip time.Duration) kgo.Opt {
	return kgo.Dialer(func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := b.Dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return &instantClusterCheck{Conn: withRoundTrip(conn, roundTrip), undelayed: conn}, nil
	})
}

// instantClusterCheck lets one check bypass the delay. It overtakes nothing, because no other request is in flight then.
type instantClusterCheck struct {
	net.Conn
	undelayed net.Conn
	checked   atomic.Bool
}

func (c *instantClusterCheck) Write(request []byte) (int, error) {
	if isClusterCheck(request) && !c.checked.Swap(true) {
		return c.undelayed.Write(request)
	}
	return c.Conn.Write(request)
}

// isClusterCheck recognizes the request by its correlation ID, which kgo does not reach in a test.
func isClusterCheck(request []byte) bool {
	const correlationIDAt = 8 // after the size, the key and the version
	return len(request) >= correlationIDAt+4 && int32(binary.BigEndian.Uint32(request[correlationIDAt:])) == wire.ClusterCheckCorrelationID
}

// withRoundTrip delays a connection. Requests take all of the time, and responses none.
func withRoundTrip(conn net.Conn, roundTrip time.Duration) net.Conn {
	if roundTrip == 0 {
		return conn
	}
	c := &lateWriter{Conn: conn, delay: roundTrip, queue: make(chan lateWrite, 256), closed: make(chan struct{})}
	go c.deliver()
	return c
}

// SetRoundTrip adds a round trip to later connections. Faults and the log see a request after its delay, so a request
// that is held does not block the client's other connections to that broker.
func (n *Network) SetRoundTrip(roundTrip time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.roundTrip = roundTrip
}

// lateWriter delivers each write after a delay, without blocking the writer.
type lateWriter struct {
	net.Conn
	delay  time.Duration
	queue  chan lateWrite
	closed chan struct{}
	once   sync.Once
}

type lateWrite struct {
	due  time.Time
	data []byte
}

func (c *lateWriter) Write(b []byte) (int, error) {
	select {
	case c.queue <- lateWrite{time.Now().Add(c.delay), bytes.Clone(b)}:
		return len(b), nil
	case <-c.closed:
		return 0, net.ErrClosed
	}
}

func (c *lateWriter) deliver() {
	for {
		select {
		case w := <-c.queue:
			select {
			case <-time.After(time.Until(w.due)):
				_, _ = c.Conn.Write(w.data) // the client's next read reports a broken connection
			case <-c.closed:
				return
			}
		case <-c.closed:
			return
		}
	}
}

func (c *lateWriter) Close() error {
	c.once.Do(func() { close(c.closed) })
	return c.Conn.Close()
}
