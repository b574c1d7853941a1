package cluster

import (
	"context"
	"errors"
	"net"
	"sync"
)

var errCut = errors.New("simulated network failure")

// Network tracks one member's connections so that an example can simulate a network failure. It is
// safe for concurrent use.
type Wire struct {
	mu    sync.Mutex
	dead  bool
	conns map[net.Conn]struct{}
}

// NewNetwork returns a connected Network.
func NewWire() *Wire { return &Wire{conns: make(map[net.Conn]struct{})} }

// Dial is a kgo.Dialer function that fails after Disconnect.
func (w *Wire) Dial(ctx context.Context, network, host string) (net.Conn, error) {
	if w.IsCut() {
		return nil, errCut
	}
	c, err := new(net.Dialer).DialContext(ctx, network, host)
	if err != nil {
		return nil, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.dead {
		c.Close()
		return nil, errCut
	}
	w.conns[c] = struct{}{}
	return c, nil
}

// Disconnected reports whether Disconnect was called.
func (w *Wire) IsCut() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.dead
}

// Disconnect closes all connections and makes later dials fail.
func (w *Wire) Cut() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.dead = true
	for c := range w.conns {
		c.Close()
	}
}
