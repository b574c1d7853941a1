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
type pausable struct {
	mu   sync.Mutex
	gate chan struct{} // closed while heartbeats are allowed
}

func newPausable() *pausable {
	p := &pausable{gate: make(chan struct{})}
	close(p.gate)
	return p
}

// pause blocks heartbeats until resume is called.
func (p *pausable) pause() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.gate = make(chan struct{})
}

// resume unblocks heartbeats. It does nothing if they are not blocked.
func (p *pausable) resume() {
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-p.gate:
	default:
		close(p.gate)
	}
}

// dial is a kgo.Dialer function whose connections obey the gate.
func (p *pausable) dial(ctx context.Context, network, host string) (net.Conn, error) {
	c, err := new(net.Dialer).DialContext(ctx, network, host)
	if err != nil {
		return nil, err
	}
	return &pausableConn{Conn: c, p: p, closed: make(chan struct{})}, nil
}

type pausableConn struct {
	net.Conn
	p      *pausable
	once   sync.Once
	closed chan struct{}
}

// Write blocks a Heartbeat request while the gate is paused. kgo writes one request per call,
// starting with a 4-byte size and a 2-byte API key.
func (c *pausableConn) Write(b []byte) (int, error) {
	if len(b) >= 6 && int16(binary.BigEndian.Uint16(b[4:])) == kmsg.Heartbeat.Int16() {
		c.p.mu.Lock()
		gate := c.p.gate
		c.p.mu.Unlock()
		select {
		case <-gate:
		case <-c.closed:
			return 0, net.ErrClosed
		}
	}
	return c.Conn.Write(b)
}

func (c *pausableConn) Close() error {
	c.once.Do(func() { close(c.closed) })
	return c.Conn.Close()
}
