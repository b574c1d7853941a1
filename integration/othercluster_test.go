package integration

import (
	"context"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// router is a dialer whose addresses can be made to lead elsewhere, like names in DNS.
type router struct {
	mu     sync.Mutex
	routes map[string]string
	conns  []net.Conn
}

func (r *router) dial(ctx context.Context, network, address string) (net.Conn, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if to, isRouted := r.routes[address]; isRouted {
		address = to
	}

	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err == nil {
		r.conns = append(r.conns, conn)
	}
	return conn, err
}

// set replaces the routes, and closes all connections.
func (r *router) set(routes map[string]string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.routes = routes
	for _, conn := range r.conns {
		_ = conn.Close()
	}
	r.conns = nil
}

func TestServicesStayInTheirClusterWhenItsAddressesMove(t *testing.T) {
	tier.Nightly(t)
	const seed = "seed.invalid:9092"
	home := kafkatest.Start(t, kafkatest.NodeControl())
	other := kafkatest.Start(t, kafkatest.NodeControl())
	homeAddress, otherAddress := home.Brokers()[0], other.Brokers()[0]

	network := &router{routes: map[string]string{seed: homeAddress}}
	opts := []kgo.Opt{kgo.SeedBrokers(seed), kgo.Dialer(network.dial)}
	services := []*outageService{startAtomicLoop(t, home, opts...), startFlow(t, home, opts...), startJob(t, home, opts...)}
	awaitProgress := func() {
		for _, s := range services {
			before := s.sent()
			s.Eventually(s.name+" gets new events", func() bool { return s.sent() != before })
			s.awaitResults(s.sent())
		}
	}
	awaitProgress()

	// The other cluster has the same topics, as a mirror does.
	twin := newOutageEnv(t, other)
	topics, err := kadm.NewClient(services[0].Admin).ListTopics(t.Context())
	require.NoError(t, err)
	for _, topic := range topics {
		twin.CreateTopic(topic.Topic, int32(len(topic.Partitions)), nil)
	}

	network.set(map[string]string{seed: otherAddress})
	awaitProgress()

	network.set(map[string]string{seed: otherAddress, homeAddress: otherAddress})
	loop := services[0]
	loop.Eventually("Health names the other cluster", func() bool {
		err := loop.module.Health().OtherCluster
		return err != nil && strings.Contains(err.Error(), "belongs to another cluster")
	})
	time.Sleep(50 * time.Second) // the sessions expire, so the members try to join again; after a minute they would end

	network.set(map[string]string{seed: homeAddress})
	for _, s := range services {
		s.requireExactResults()
	}

	admin := kadm.NewClient(twin.Admin)
	groups, err := admin.ListGroups(t.Context())
	require.NoError(t, err)
	transactions, err := admin.ListTransactions(t.Context(), nil, nil)
	require.NoError(t, err)
	for _, s := range services {
		for _, name := range slices.Concat(groups.Groups(), transactions.TransactionalIDs()) {
			require.False(t, strings.HasPrefix(name, s.Group) || strings.HasPrefix(name, s.Prefix), "the other cluster knows %s", name)
		}
	}
}
