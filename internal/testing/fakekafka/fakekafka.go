// Package fakekafka starts kfake clusters, and corrects the faults of kfake that would make a test see what Kafka
// never does. Every in-process cluster comes from this package.
//
//	conn.go          passes each request and response to the corrections
//	groups.go        expires the members that Kafka would expire, and no others
//	removals.go      lets a rebalance end on time after a member has left or was replaced
//	offsets.go       reports a pending offset only for its own partition
//	fetch.go         keeps aborted records hidden in a full fetch response
//	compaction.go    keeps the log cleaner away from open transactions
//	logstart.go      keeps the log cleaner from raising a log's start
//	abortmarkers.go  finds and restores the abort markers that the log cleaner has removed
//
// The corrections do not apply to TLS connections. Those in groups.go and offsets.go that send requests of their own have
// no effect on a cluster that requires SASL. A test's control functions and faults see those requests too.
package fakekafka

import (
	"context"
	"net"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kfake"
)

// New starts a cluster that listens on loopback. The caller must close it.
// opts must not include kfake.ListenFn, which would remove the corrections.
func New(opts ...kfake.Opt) (*kfake.Cluster, error) {
	return start(net.Listen, new(net.Dialer).DialContext, opts)
}

// Must is like [New], but panics on error.
func Must(opts ...kfake.Opt) *kfake.Cluster {
	cluster, err := New(opts...)
	if err != nil {
		panic(err)
	}
	return cluster
}

// FirstPort is the port of broker 0 of a cluster from [NewVirtual]. The other brokers have the following ports.
const FirstPort = 9092

// NewVirtual is like [New], but puts the cluster on an in-memory network of its own, as virtual time requires.
// Clients reach it only through the returned function.
func NewVirtual(brokers int, opts ...kfake.Opt) (*kfake.Cluster, DialFunc, error) {
	var ports []int
	for id := range brokers {
		ports = append(ports, FirstPort+id)
	}

	network := new(kfake.VirtualNetwork)
	cluster, err := start(network.Listen, network.DialContext, append(slices.Clip(opts), kfake.Ports(ports...)))
	return cluster, network.DialContext, err
}

// DialFunc opens a connection, like the argument of kgo.Dialer.
type DialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

func start(listen func(network, address string) (net.Listener, error), dial DialFunc, opts []kfake.Opt) (*kfake.Cluster, error) {
	groups := newGroups(dial)
	offsets := newPendingOffsets()
	starts := newLogStarts()
	corrected := kfake.ListenFn(func(network, address string) (net.Listener, error) {
		inner, err := listen(network, address)
		if err != nil {
			return nil, err
		}

		groups.addBroker(inner.Addr().String())
		starts.addBrokers(1)
		return &listener{Listener: inner, groups: groups, offsets: offsets, starts: starts, open: make(map[*conn]struct{})}, nil
	})

	cluster, err := kfake.NewCluster(append([]kfake.Opt{corrected}, opts...)...)
	if err == nil {
		starts.open(cluster)
	}
	return cluster, err
}

// listener accepts the connections of one broker.
type listener struct {
	net.Listener
	groups    *groups
	offsets   *pendingOffsets
	starts    *logStarts
	closeOnce sync.Once

	mu   sync.Mutex
	open map[*conn]struct{} // nil after Close
}

func (l *listener) Accept() (net.Conn, error) {
	inner, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.open == nil {
		inner.Close()
		return nil, net.ErrClosed
	}
	c := newConn(inner, l)
	l.open[c] = struct{}{}
	return c, nil
}

func (l *listener) forget(c *conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.open, c)
}

// Close also closes the connections, because kfake would keep serving those of a broker that was removed.
func (l *listener) Close() (err error) {
	// kfake closes a listener twice, and a new broker may have taken the address in between.
	l.closeOnce.Do(func() {
		l.groups.removeBroker(l.Addr().String())
		l.starts.addBrokers(-1)
		err = l.Listener.Close()
	})

	l.mu.Lock()
	open := l.open
	l.open = nil
	l.mu.Unlock()

	for c := range open {
		c.Close()
	}
	return err
}
