package wire

import (
	"context"
	"fmt"
	"net"
	"reflect"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// This file opens the connections of the clients in a BrokerWatch. kgo's hooks can neither prevent nor interrupt an attempt.

// dialFunc is the argument of kgo.Dialer.
type dialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

// endpoint is an address in the form in which kgo's hooks report it.
type endpoint struct {
	host string
	port int32
}

func endpointOf(broker kgo.BrokerMetadata) endpoint { return endpoint{broker.Host, broker.Port} }

// SeedAddresses returns the seeds of a client, which only needs to support OptValue. As in kgo, "a:9092, b:9092" is two seeds.
func SeedAddresses(settings *kgo.Client) (addresses []string) {
	for _, list := range settings.OptValue(kgo.SeedBrokers).([]string) {
		for address := range strings.SplitSeq(strings.Trim(list, ", "), ",") {
			addresses = append(addresses, strings.TrimSpace(address))
		}
	}
	return addresses
}

// parseEndpoint takes an address that kgo has accepted.
func parseEndpoint(address string) endpoint {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return endpoint{strings.Trim(address, "[]"), 9092}
	}
	number, _ := strconv.ParseInt(port, 10, 32)
	return endpoint{host, int32(number)}
}

func (e endpoint) String() string { return net.JoinHostPort(e.host, strconv.Itoa(int(e.port))) }

func addressesOf(endpoints []endpoint) (addresses []string) {
	for _, e := range endpoints {
		addresses = append(addresses, e.String())
	}
	return addresses
}

func advertisedIn(metadata *kmsg.MetadataResponse) (brokers []endpoint) {
	for _, b := range metadata.Brokers {
		brokers = append(brokers, endpoint{b.Host, b.Port})
	}
	return brokers
}

// errSeedReplaced wraps net.ErrClosed, so that kgo repeats the request.
var errSeedReplaced = fmt.Errorf("the seed broker does not respond, and another has replaced it: %w", net.ErrClosed)

// dial begins an attempt to connect, which lasts until the end of kgo's handshake. If the address is that of a seed which is
// then replaced for its silence, it interrupts the attempt.
func (c *watchedClient) dial(ctx context.Context, network, address string) (net.Conn, error) {
	c.join()
	if c.adoptSeeds() {
		return nil, errSeedReplaced // while the client was not in use
	}

	to := parseEndpoint(address)
	if err := c.watch.cluster.guard.recentCheckError(to); err != nil {
		return nil, err
	}
	if err := c.watch.logins.admit(to, time.Now()); err != nil {
		return nil, err
	}

	attempt, interrupt := context.WithCancel(context.Background())
	endWait := c.awaitSeed(to, interrupt)

	dialCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(attempt, cancel)
	conn, err := c.dialWithinLimit(dialCtx, network, to)
	if err != nil {
		endWait()
		if attempt.Err() != nil {
			return nil, errSeedReplaced
		}
		return nil, c.watch.certificateAsOutage(to, err)
	}

	// kgo's handshake follows the dial. Until OnBrokerConnect ends the wait, an interruption closes the
	// connection.
	conn = hashable(conn)
	keepOpen := context.AfterFunc(attempt, func() { _ = conn.Close() })
	c.seedWaits.Store(conn, func() {
		keepOpen()
		endWait()
	})
	return conn, nil
}

// hashable returns a connection that hooks can use as a map key. It wraps conn only if it must, because the user's hooks may
// expect the dialer's type.
func hashable(conn net.Conn) net.Conn {
	if reflect.ValueOf(conn).Comparable() {
		return conn
	}
	return &struct{ net.Conn }{conn}
}

// certificateAsOutage turns an invalid certificate into an outage of its broker, once any broker's answer has proved the client's
// settings right. The result is a dial error, so that kgo asks another broker where it can. Other errors are returned unchanged.
func (w *BrokerWatch) certificateAsOutage(to endpoint, err error) error {
	if !errdefs.IsInvalidCertificate(err) || !w.status.hasAnswered.Load() {
		return err
	}
	return errdefs.Mark(errdefs.Transient, &net.OpError{Op: "dial", Net: to.Network(), Addr: to, Err: err})
}

// dialWithinLimit dials an address, and tracks whether its broker has reached a limit on connections. If it
// has, the errors of the dial and of the new connection name that limit.
//
// The dial fails immediately while the member backs off from the address. Waiting would also hold up the
// client's requests on its other connections to the broker.
func (c *watchedClient) dialWithinLimit(ctx context.Context, network string, to endpoint) (net.Conn, error) {
	limits := &c.watch.limits
	if !limits.admit(to) {
		return nil, limitError(to)
	}

	began := time.Now()
	conn, err := c.watch.dial(ctx, network, to.String())
	if err != nil && ctx.Err() == nil {
		limits.noteFailure(to, time.Since(began), err)
	}

	switch {
	case !limits.isReached(to):
		return conn, err
	case err == nil:
		return &atLimitConn{Conn: conn, to: to}, nil
	case ctx.Err() == nil && isTurnedAway(err):
		return nil, limitError(to)
	}
	return nil, err
}

func (c *watchedClient) endWait(key any) {
	if end, isWaiting := c.seedWaits.LoadAndDelete(key); isWaiting {
		end.(func())()
	}
}

// OnBrokerDisconnect ends the waits that depend on a connection.
func (c *watchedClient) OnBrokerDisconnect(broker kgo.BrokerMetadata, conn net.Conn) {
	c.endWait(conn)
	c.endWait(broker.NodeID)
}
