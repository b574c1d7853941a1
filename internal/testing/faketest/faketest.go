// Package faketest provides unit test helpers: a kfake cluster, virtual time, a dialer that breaks, a log recorder, and seed
// counts, choices and injected bugs for randomized tests. Unlike kit, it does not import the root package, so any
// package's tests can use it.
package faketest

import (
	"context"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
)

// Seeds returns how many seeds a randomized test should run: n, or a tenth of n with -short.
func Seeds(n uint64) uint64 {
	if testing.Short() {
		return max(1, n/10)
	}
	return n
}

// Pick returns one of the choices at random.
func Pick[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }

// Bubble runs test in virtual time, like synctest.Test. After the test's cleanups it lets the clock run
// on, so that a goroutine in its last backoff or dial is not reported as a leak.
func Bubble(t *testing.T, test func(*testing.T)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Second) })
		test(t)
	})
}

// Fixture bundles a test with its kfake cluster and a context that expires after one minute.
type Fixture struct {
	*testing.T
	*kfake.Cluster
	Ctx context.Context
	// Dial connects to the brokers. It is nil if they listen on loopback.
	Dial fakekafka.DialFunc
}

// New starts a cluster that is closed when the test ends.
func New(t *testing.T, opts ...kfake.Opt) *Fixture {
	t.Helper()
	c, err := fakekafka.New(opts...)
	require.NoError(t, err)
	return newFixture(t, c, nil)
}

// Virtual is like [New], but the cluster's network is in memory, so it can run in a [Bubble].
func Virtual(t *testing.T, brokers int, opts ...kfake.Opt) *Fixture {
	t.Helper()
	c, dial, err := fakekafka.NewVirtual(brokers, opts...)
	require.NoError(t, err)
	return newFixture(t, c, dial)
}

func newFixture(t *testing.T, c *kfake.Cluster, dial fakekafka.DialFunc) *Fixture {
	t.Cleanup(c.Close)
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	return &Fixture{T: t, Cluster: c, Ctx: ctx, Dial: dial}
}

// Client returns a new client that is closed when the test ends.
func (f *Fixture) Client(opts ...kgo.Opt) *kgo.Client {
	f.Helper()
	defaults := []kgo.Opt{kgo.SeedBrokers(f.ListenAddrs()...), kgo.DisableClientMetrics(), kgo.MetadataMinAge(10 * time.Millisecond)}
	if f.Dial != nil {
		defaults = append(defaults, kgo.Dialer(f.Dial))
	}
	cl, err := kgo.NewClient(append(defaults, opts...)...)
	require.NoError(f, err)
	f.Cleanup(cl.Close)
	return cl
}
