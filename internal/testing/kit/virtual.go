package kit

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
)

// Virtual starts a three-broker kfake cluster that is closed when the test ends. Its network is in
// memory, so it can run in a synctest bubble.
func Virtual(t testing.TB, opts ...kfake.Opt) (Backend, *kfake.Cluster) {
	t.Helper()
	return VirtualBrokers(t, 3, opts...)
}

// VirtualBrokers is like [Virtual] with any number of brokers.
func VirtualBrokers(t testing.TB, brokers int, opts ...kfake.Opt) (Backend, *kfake.Cluster) {
	t.Helper()
	c, dial, err := fakekafka.NewVirtual(brokers, opts...)
	require.NoError(t, err)
	t.Cleanup(c.Close)
	return Backend{Brokers: c.ListenAddrs(), TransactionVersion: 2}.WithDial(dial), c
}

// WithDial returns a copy whose clients and networks connect with dial. It has no other client options.
func (b Backend) WithDial(dial fakekafka.DialFunc) Backend {
	b.Dial = dial
	b.Opts = []kgo.Opt{kgo.Dialer(dial)}
	return b
}
