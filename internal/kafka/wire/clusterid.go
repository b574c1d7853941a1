package wire

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file keeps clients in one cluster, although a broker's address or a seed's name can start to lead to another.
//
// Each new connection asks its broker for the cluster's ID, after the login and before kgo sends any other request. The first
// ID counts, and a connection that answers with another is closed. Only the connection itself can tell, because the same
// address may lead elsewhere the next time.

const (
	// clusterIDVersion is the version of the Metadata request. kgo does not reveal what it has negotiated, and every
	// broker from Kafka 0.11 on supports this one.
	clusterIDVersion = 4
	// clusterIDMaxBytes limits the response, which lists the brokers.
	clusterIDMaxBytes = 16 << 20
	// ClusterCheckCorrelationID is the correlation ID of that request. It is not negative, because proxies such as Kroxylicious reserve
	// negative IDs for their own requests. kgo counts from 0 on each connection, so no neighboring request has the same ID.
	ClusterCheckCorrelationID = 1 << 30
	// refusalPeriod is how long a BrokerWatch does not dial an address at which a check has failed.
	refusalPeriod = 2 * time.Second
)

// ClusterGuard remembers the cluster's ID for the clients of one member or command. The zero value is ready for concurrent use.
type ClusterGuard struct {
	reminder wait.Reminder

	mu       sync.Mutex
	log      *slog.Logger
	id       string               // empty until a broker has sent an ID
	failures map[endpoint]failure // the last check of each address, if that has failed

	reachedAt time.Time  // when a connection last passed the check
	brokers   []endpoint // the advertised addresses, from the last answer that had the cluster's ID
}

type failure struct {
	err error
	at  time.Time
}

// otherClusterError says that the broker at an address belongs to another cluster than the first broker did.
type otherClusterError struct {
	address  string
	found    string
	expected string
}

func (e *otherClusterError) Error() string { return e.finding() + "; " + otherClusterAdvice }

func (e *otherClusterError) finding() string {
	return fmt.Sprintf("the broker at %s belongs to another cluster: its cluster ID is %q, but the ID was %q at the start", e.address, e.found, e.expected)
}

const otherClusterAdvice = "make the address lead to the original cluster again, or follow the failover guide to move to the other cluster"

// OtherCluster returns the newest finding that an address leads to another cluster, or nil if there has been none in the last
// minute. It does not block.
func (g *ClusterGuard) OtherCluster() error {
	g.mu.Lock()
	defer g.mu.Unlock()

	newest := failure{at: time.Now().Add(-failureMaxAge)}
	for _, f := range g.failures {
		if isOtherCluster(f.err) && f.at.After(newest.at) {
			newest = f
		}
	}
	return newest.err
}

// Explain puts OtherCluster's finding in front of a request's error, unless err has one or is nil. Most of kgo's errors only
// show the consequence, such as a closed connection.
func (g *ClusterGuard) Explain(err error) error {
	finding := g.OtherCluster()
	if err == nil || finding == nil || isOtherCluster(err) {
		return err
	}
	return fmt.Errorf("%w (%w)", finding, err)
}

func isOtherCluster(err error) bool {
	_, isOther := errors.AsType[*otherClusterError](err)
	return isOther
}

// Option returns the option that guards clients outside of a BrokerWatch. Any number of clients can use it.
func (g *ClusterGuard) Option(clientID string, timeout time.Duration) kgo.Opt {
	return kgo.WithHooks(clusterCheck{g, clientID, timeout})
}

// logTo sets the logger for the warning about another cluster, unless the guard has one.
func (g *ClusterGuard) logTo(log *slog.Logger) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.log == nil {
		g.log = log
	}
}

// recentCheckError returns the error of an address's last check, if that has just failed. After the check has closed a connection, kgo
// dials again, and only an error from that dial reaches its caller.
func (g *ClusterGuard) recentCheckError(to endpoint) error {
	g.mu.Lock()
	defer g.mu.Unlock()

	last := g.failures[to]
	if time.Since(last.at) >= refusalPeriod {
		return nil
	}
	// After this type of error, kgo sends a lookup to another broker.
	return &net.OpError{Op: "dial", Net: to.Network(), Addr: to, Err: last.err}
}

// compare returns an error if a broker's answer has another ID than the cluster's. An answer without an ID passes.
func (g *ClusterGuard) compare(from endpoint, answer *kmsg.MetadataResponse) error {
	g.mu.Lock()
	defer g.mu.Unlock()

	// Redpanda sends this placeholder until a new cluster has chosen its ID.
	id := answer.ClusterID
	if id == nil || *id == "" || *id == "redpanda.initializing" {
		return nil
	}

	g.id = cmp.Or(g.id, *id)
	if *id != g.id {
		return &otherClusterError{address: from.String(), found: *id, expected: g.id}
	}
	g.brokers = advertisedIn(answer)
	return nil
}

// record stores the result of an address's check, and logs another cluster, ever more rarely.
func (g *ClusterGuard) record(to endpoint, err error) {
	g.mu.Lock()
	if g.failures == nil {
		g.failures = make(map[endpoint]failure)
	}
	if err == nil {
		delete(g.failures, to)
		g.reachedAt = time.Now()
	} else {
		g.failures[to] = failure{err, time.Now()}
	}
	log := g.log
	g.mu.Unlock()

	other, isOther := errors.AsType[*otherClusterError](err)
	if isOther && log != nil && g.reminder.Due(time.Now()) {
		log.Warn("a broker belongs to another cluster, so it counts as unreachable; "+otherClusterAdvice,
			"broker", other.address, "cluster_id", other.found, "expected_cluster_id", other.expected)
	}
}

// clusterCheck is the kgo hook that checks new connections.
type clusterCheck struct {
	guard    *ClusterGuard
	clientID string
	timeout  time.Duration
}

// OnBrokerConnect checks a new connection. kgo calls it after the handshake, and does not use the connection until it returns.
func (c clusterCheck) OnBrokerConnect(broker kgo.BrokerMetadata, _ time.Duration, conn net.Conn, err error) {
	if err == nil {
		_ = c.run(endpointOf(broker), conn) // the guard keeps the error
	}
}

// run leaves conn usable only if its broker is in the cluster. It returns an error if the broker is in another cluster, or is
// silent. A broken connection is left for kgo to report, which dials again.
func (c clusterCheck) run(to endpoint, conn net.Conn) error {
	deadline := time.Now().Add(c.timeout)
	answer, err := c.askForID(conn, deadline)
	isSilent := isTimeout(err) && !time.Now().Before(deadline) // a closing client expires the deadline early

	switch {
	case err == nil:
		err = c.guard.compare(to, answer)
	case errors.Is(err, io.EOF):
		// The broker has closed the connection, as it does if it expects a login. kgo says so if it reads the EOF itself.
		return nil
	case !isSilent:
		_ = conn.Close()
		return nil
	}

	c.guard.record(to, err)
	if err != nil {
		_ = conn.Close()
	}
	return err
}

// askForID returns the answer of a connection's broker, with its cluster's ID and brokers. Nothing else may use conn meanwhile.
func (c clusterCheck) askForID(conn net.Conn, deadline time.Time) (*kmsg.MetadataResponse, error) {
	_ = conn.SetDeadline(deadline)
	defer func() { _ = conn.SetDeadline(time.Time{}) }()

	request := brokersRequest()
	request.Version = clusterIDVersion
	formatter := kmsg.NewRequestFormatter(kmsg.FormatterClientID(c.clientID))
	if _, err := conn.Write(formatter.AppendRequest(nil, request, ClusterCheckCorrelationID)); err != nil {
		return nil, err
	}

	response := request.ResponseKind().(*kmsg.MetadataResponse)
	return response, readResponse(conn, response)
}

// readResponse reads exactly one response, whose header must have no tagged fields.
func readResponse(from io.Reader, response kmsg.Response) error {
	const correlationIDBytes = 4

	var size int32
	if err := binary.Read(from, binary.BigEndian, &size); err != nil {
		return err
	}
	if size < correlationIDBytes || size > clusterIDMaxBytes {
		return fmt.Errorf("invalid response size %d", size)
	}

	frame := make([]byte, size)
	if _, err := io.ReadFull(from, frame); err != nil {
		return err
	}
	return response.ReadFrom(frame[correlationIDBytes:])
}
