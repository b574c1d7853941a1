package kafka

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/kafkafence/persistence/integration/kafkatest"
)

// Network describes a cluster: its size and its distance from the clients.
type Network struct {
	name      string
	nodes     int
	roundTrip time.Duration // added between the clients and each node
}

// Local names the network of one node without a delay.
const Local = "local"

var networks = []Network{
	{name: Local, nodes: 1},
	{name: "2ms", nodes: 1, roundTrip: 2 * time.Millisecond},
	{name: "10ms", nodes: 1, roundTrip: 10 * time.Millisecond},
	{name: "3-nodes", nodes: 3}, // replication factor 3, of which 2 must be in sync
	// Topics have one replica: on a small machine, replication between six nodes would take most of the CPU time.
	{name: "6-nodes-10ms", nodes: 6, roundTrip: 10 * time.Millisecond},
}

// Networks returns the names of all networks.
func Networks() (names []string) {
	for _, n := range networks {
		names = append(names, n.name)
	}
	return names
}

// ParseNetwork returns the network with the given name.
func ParseNetwork(name string) (Network, error) {
	for _, n := range networks {
		if n.name == name {
			return n, nil
		}
	}
	return Network{}, fmt.Errorf("one of %s is allowed", strings.Join(Networks(), ", "))
}

func (n Network) String() string { return n.name }

// Cluster is the Kafka cluster of a benchmark.
type Cluster struct {
	Brokers []string
	Pids    []int              // of the brokers; nil unless Start ran them as processes of this machine
	Version string             // empty for an existing cluster
	started *kafkatest.Cluster // nil for an existing cluster
	network Network
	proxies proxies
}

// Close stops the cluster, if Start started it.
func (c *Cluster) Close() (err error) {
	if c.started != nil {
		err = c.started.Close()
	}
	c.proxies.close()
	return err
}

// Start starts a cluster, unless the argument or KAFKA_BROKERS names existing brokers.
func Start(ctx context.Context, existing []string, n Network, progress func(string, ...any)) (c *Cluster, err error) {
	if env := os.Getenv("KAFKA_BROKERS"); len(existing) == 0 && env != "" {
		existing = strings.Split(env, ",")
	}
	if len(existing) > 0 {
		return &Cluster{Brokers: existing}, nil
	}
	opts := []kafkatest.Option{kafkatest.BrokerConfig("log.cleaner.backoff.ms", "15000"), kafkatest.Logf(progress), kafkatest.Nodes(n.nodes),
		kafkatest.BrokerConfig("log.segment.delete.delay.ms", "1000"), kafkatest.BrokerConfig("log.initial.task.delay.ms", "1000")} // deleted topics free their space
	if n.nodes == 1 {
		defer logsInMemory(progress)()
	}
	if n.nodes <= 3 {
		// The settings of a long-running broker, instead of those for a quick start.
		opts = append(opts, kafkatest.JVMArgs("-Xms1g", "-Xmx2g", "-XX:TieredStopAtLevel=4", "-XX:-UseSerialGC", "-XX:+UseG1GC"))
	} else {
		// Six optimizing compilers would compete with the benchmark for minutes, so these keep the quick settings.
		for name, value := range map[string]string{
			"default.replication.factor": "1", "min.insync.replicas": "1",
			// kafkatest's short timeouts expire when six nodes share a few processors.
			"broker.heartbeat.interval.ms": "2000", "broker.session.timeout.ms": "18000",
			"controller.quorum.election.timeout.ms": "2000", "controller.quorum.fetch.timeout.ms": "6000", "controller.quorum.request.timeout.ms": "5000",
		} {
			opts = append(opts, kafkatest.BrokerConfig(name, value))
		}
	}
	c = &Cluster{network: n}
	if n.roundTrip > 0 {
		opts = append(opts, kafkatest.Advertise(c.proxies.add))
	}
	if c.started, err = kafkatest.New(ctx, opts...); err != nil {
		c.proxies.close()
		return nil, err
	}
	c.proxies.setRoundTrip(n.roundTrip)
	c.Brokers, c.Pids, c.Version = c.started.Brokers(), c.started.Pids(), c.started.Version()
	progress("Kafka %s from %s, network %s", c.Version, c.started.Backend(), n)
	return c, nil
}

// WarmUp keeps the brokers busy for a time. It suspends the delay, which would leave them mostly idle.
func (c *Cluster) WarmUp(ctx context.Context, d time.Duration) error {
	c.proxies.setRoundTrip(0)
	defer c.proxies.setRoundTrip(c.network.roundTrip)
	return warmUp(ctx, c.Brokers, d)
}
