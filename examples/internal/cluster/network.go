package cluster

import (
	"context"
	"errors"
	"net"
	"sync"
	"time"
)

var errDisconnected = errors.New("simulated network failure")

// Network tracks one member's connections so that an example can simulate a network failure. It is
// safe for concurrent use.
type Network struct {
	mu           sync.Mutex
	disconnected bool
	conns        map[net.Conn]struct{}
}

// NewNetwork returns a connected Network.
func NewNetwork() *Network { return &Network{conns: make(map[net.Conn]struct{})} }

// Dial is a kgo.Dialer function that fails after Disconnect.
func (n *Network) Dial(ctx context.Context, network, host string) (net.Conn, error) {
	if n.Disconnected() {
		return nil, errDisconnected
	}
	c, err := new(net.Dialer).DialContext(ctx, network, host)
	if err != nil {
		return nil, err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.disconnected {
		c.Close()
		return nil, errDisconnected
	}
	n.conns[c] = struct{}{}
	return c, nil
}

// Disconnected reports whether Disconnect was called.
func (n *Network) Disconnected() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.disconnected
}

// Disconnect closes all connections and makes later dials fail.
func (n *Network) Disconnect() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.disconnected = true
	for c := range n.conns {
		c.Close()
	}
}

// Reconnect allows dials again.
func (n *Network) Reconnect() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.disconnected = false
}

// SlowDialer returns a kgo.Dialer function whose connections each receive at most bytesPerSecond.
func SlowDialer(bytesPerSecond int) func(ctx context.Context, network, host string) (net.Conn, error) {
	return func(ctx context.Context, network, host string) (net.Conn, error) {
		c, err := new(net.Dialer).DialContext(ctx, network, host)
		if err != nil {
			return nil, err
		}
		return slowConn{c, bytesPerSecond}, nil
	}
}

type slowConn struct {
	net.Conn
	bytesPerSecond int
}

func (c slowConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b[:min(len(b), c.bytesPerSecond/20)]) // short pauses keep Close quick
	time.Sleep(time.Duration(n) * time.Second / time.Duration(c.bytesPerSecond))
	return n, err
}
