package main

import (
	"context"
	"encoding/binary"
	"net"
	"sync"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// heartbeatGate turns a member into a stale owner reproducibly.
//
// A process that pauses beyond its session timeout does not know that it lost its partitions until
// its next heartbeat response. The stale write must happen in that short window. Blocking only the
// heartbeats keeps the window open: the session expires, but the member's other requests still reach
// the brokers.
type heartbeatGate struct {
	mu      sync.Mutex
	allowed chan struct{} // closed while heartbeats are allowed
}

func newHeartbeatGate() *heartbeatGate {
	g := &heartbeatGate{allowed: make(chan struct{})}
	close(g.allowed)
	return g
}

// pause blocks heartbeats until resume is called.
func (g *heartbeatGate) pause() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.allowed = make(chan struct{})
}

// resume unblocks heartbeats. It does nothing if they are not blocked.
func (g *heartbeatGate) resume() {
	g.mu.Lock()
	defer g.mu.Unlock()
	select {
	case <-g.allowed:
	default:
		close(g.allowed)
	}
}

// dial is a kgo.Dialer function whose connections obey the gate.
func (g *heartbeatGate) dial(ctx context.Context, network, host string) (net.Conn, error) {
	c, err := new(net.Dialer).DialContext(ctx, network, host)
	if err != nil {
		return nil, err
	}
	return &gatedConn{Conn: c, gate: g, closed: make(chan struct{})}, nil
}

type gatedConn struct {
	net.Conn
	gate   *heartbeatGate
	once   sync.Once
	closed chan struct{}
}

// Write blocks a Heartbeat request while the gate is paused. kgo writes one request per call,
// starting with a 4-byte size and a 2-byte API key.
func (c *gatedConn) Write(b []byte) (int, error) {
	if len(b) >= 6 && int16(binary.BigEndian.Uint16(b[4:])) == kmsg.Heartbeat.Int16() {
		c.gate.mu.Lock()
		allowed := c.gate.allowed
		c.gate.mu.Unlock()
		select {
		case <-allowed:
		case <-c.closed:
			return 0, net.ErrClosed
		}
	}
	return c.Conn.Write(b)
}

func (c *gatedConn) Close() error {
	c.once.Do(func() { close(c.closed) })
	return c.Conn.Close()
}
