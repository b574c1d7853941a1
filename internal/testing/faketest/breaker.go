package faketest

import (
	"context"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
)

// Breaker is a dialer that a test can take down, with an error of its choice. It is safe for concurrent use.
type Breaker struct {
	dial fakekafka.DialFunc

	mu    sync.Mutex
	open  []net.Conn
	cause error // nil unless it is broken
	delay time.Duration
}

// NewBreaker returns a Breaker that connects like a client with the given options.
func NewBreaker(t testing.TB, opts []kgo.Opt) *Breaker {
	t.Helper()
	cl, err := kgo.NewClient(opts...)
	require.NoError(t, err)
	defer cl.Close()
	return &Breaker{dial: cl.OptValue(kgo.Dialer).(fakekafka.DialFunc)}
}

// Break closes all connections. Until Repair, each dial blocks for delay or until its context ends, and then fails with cause.
func (b *Breaker) Break(delay time.Duration, cause error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.cause, b.delay = cause, delay
	for _, conn := range b.open {
		conn.Close()
	}
	b.open = nil
}

// Repair lets later dials succeed.
func (b *Breaker) Repair() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.cause = nil
}

// Dial is the function for kgo.Dialer.
func (b *Breaker) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	// Waiting for a mutex stops virtual time, so the mutex is not held while dialing or waiting.
	conn, err := b.dial(ctx, network, address)

	b.mu.Lock()
	cause, delay := b.cause, b.delay
	if cause == nil && err == nil {
		b.open = append(b.open, conn)
	}
	b.mu.Unlock()
	if cause == nil {
		return conn, err
	}

	if err == nil {
		conn.Close()
	}
	select {
	case <-time.After(delay):
	case <-ctx.Done():
	}
	return nil, cause
}
