package producer

import (
	"context"
	"errors"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// withTwoModules passes test a producer of each, for the same slot. Their clients never connect.
func withTwoModules(t *testing.T, test func(t *testing.T, p, other *Producer)) {
	synctest.Test(t, func(t *testing.T) {
		offline := kgo.Dialer(func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("offline") })
		cfg := Config{Common: new(Pool), Options: func(int16) []kgo.Opt { return []kgo.Opt{offline, kgo.DisableClientMetrics()} }}
		var both [2]Producer
		for i := range both {
			p := &both[i]
			p.clients = &Clients{Config: cfg}
			c, err := p.clients.acquire(0, 1)
			require.NoError(t, err)
			p.client, p.lease.usual = c, c
		}
		test(t, &both[0], &both[1])
		for i := range both {
			both[i].Close()
			require.Zero(t, both[i].clients.slots)
		}
		require.Zero(t, cfg.Common.slots)
	})
}

// transact returns the client of the last of n transactions.
func transact(t *testing.T, p *Producer, n int, pause, duration time.Duration) (last *client) {
	for range n {
		time.Sleep(pause)
		p.begin()
		last = p.client
		time.Sleep(duration)
		require.False(t, last.closing.Load())
		p.finish()
	}
	return last
}

func TestOnlyABusyProducerLeavesTheCommonClient(t *testing.T) {
	withTwoModules(t, func(t *testing.T, p, other *Producer) {
		require.Same(t, other.client, transact(t, p, 100, time.Second, 50*time.Millisecond))
		own := transact(t, p, 20, 0, 50*time.Millisecond)
		require.NotSame(t, other.client, own)
		own.unanswered.Add(1)
		require.True(t, p.HasUnansweredRequest())
		require.Same(t, own, transact(t, p, 1, time.Second, 2*calmTime), "a transaction keeps its client")
		require.Same(t, other.client, transact(t, p, 1, 2*calmTime, 0))
		require.True(t, own.closing.Load())
		p.isolate()
		require.NotSame(t, other.client, transact(t, p, 1, 0, 0))
	})
}

func TestAProducerOutlivesAnotherModulesCancellationAndClose(t *testing.T) {
	withTwoModules(t, func(t *testing.T, p, other *Producer) {
		other.client.close()
		require.Same(t, transact(t, p, 1, 0, 0), transact(t, other, 1, 0, 0))
		other.Close()
		require.False(t, p.client.closing.Load())
	})
}
