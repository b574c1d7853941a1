package blackbox

import (
	"context"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/stream"
)

var silentStates = map[string]kit.BrokerState{"frozen": kit.Frozen, "unplugged": kit.Unplugged}

// dialer returns the function with which the cluster's network connects.
func (c *sickCluster) dialer() fakekafka.DialFunc {
	settings, err := kafkaopts.Inspect([]kgo.Opt{c.network.Opt()})
	require.NoError(c, err)
	return settings.OptValue(kgo.Dialer).(fakekafka.DialFunc)
}

// addAliases makes further addresses lead to broker 0. The network gives each a state of its own.
func (c *sickCluster) addAliases(aliases ...string) {
	dial := c.Dial
	c.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
		if slices.Contains(aliases, address) {
			address = c.Brokers[0]
		}
		return dial(ctx, network, address)
	}
}

// memberClients returns a function that opens clients as one member does.
func (c *sickCluster) memberClients(opts ...kgo.Opt) (open func() *kgo.Client) {
	user, err := kafkaopts.Read(append([]kgo.Opt{c.network.Opt(), kgo.ConsumerGroup(c.Group), kgo.ConsumeTopics(c.Input)}, opts...))
	require.NoError(c, err)
	return func() *kgo.Client {
		cl, err := kgo.NewClient(user.ReaderOptions()...)
		require.NoError(c, err)
		c.Cleanup(cl.Close)
		return cl
	}
}

// timeLookups returns how long enough lookups take for kgo to ask each broker and each seed.
func (c *sickCluster) timeLookups(cl *kgo.Client) time.Duration {
	c.Helper()
	began := time.Now()
	_, err := wire.MetadataRequest(c.Input).RequestWith(c.Ctx, cl)
	require.NoError(c, err)

	for range 12 { // each Metadata response would postpone the seeds' turn
		lookup := kmsg.NewPtrFindCoordinatorRequest()
		lookup.CoordinatorKeys = []string{c.Group}
		_, err := lookup.RequestWith(c.Ctx, cl)
		require.NoError(c, err)
	}
	return time.Since(began)
}

func TestAStartDoesNotWaitForSilentSeeds(t *testing.T) {
	starts := map[string]func(*sickCluster, persistence.Option){
		"module": func(c *sickCluster, seeds persistence.Option) { c.start(copyingServices["flow"], seeds) },
		"job":    func(c *sickCluster, seeds persistence.Option) { c.startJob(stream.Config{}, seeds) },
	}
	for stateName, state := range silentStates {
		for name, start := range starts {
			t.Run(stateName+"/"+name, func(t *testing.T) {
				inSickCluster(t, func(c *sickCluster) {
					seeds := []string{"a:9092", "b:9092", "c:9092", "d:9092", "e:9092"}
					c.addAliases(seeds...)
					for _, silent := range seeds[1:] {
						c.network.SetBroker(silent, state)
					}
					c.Produce(1, "1")

					start(c, persistence.Kafka(kgo.SeedBrokers(seeds...), kgo.FetchMinBytes(1)))
					time.Sleep(8 * time.Second)
					require.Len(c, c.Read(outputOf(1), 0), 1)
				})
			})
		}
	}
}

func TestASeedCanBeAListWithCommas(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		c.addAliases("a:9092", "b:9092", "c:9092")
		c.network.SetBroker("a:9092", kit.Unplugged)
		c.network.SetBroker("b:9092", kit.Unplugged)
		c.Produce(1, "1")

		c.start(copyingServices["flow"], persistence.Kafka(kgo.SeedBrokers("a:9092", "b:9092, c:9092,"), kgo.FetchMinBytes(1)))
		began := time.Now()
		c.Eventually("the output is committed", func() bool { return len(c.Read(outputOf(1), 0)) > 0 })
		require.LessOrEqual(c, time.Since(began), 8*time.Second)
		require.Len(c, c.Read(outputOf(1), 0), 1)
	})
}

func TestAMemberWaitsOnceForASeedThatFallsSilent(t *testing.T) {
	for name, state := range silentStates {
		t.Run(name, func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				c.addAliases("seed:9092")
				open := c.memberClients(kgo.SeedBrokers("seed"))
				first, second, unused := open(), open(), open()
				c.timeLookups(first)
				c.timeLookups(second)

				c.network.SetBroker("seed:9092", state)
				require.Less(c, c.timeLookups(first), 2*time.Second)
				require.Zero(c, c.timeLookups(second))
				require.Zero(c, c.timeLookups(open()))
				require.Less(c, c.timeLookups(unused), time.Second/2)
			})
		})
	}
}

// Concurrent requests of an unused client each choose a seed, but only the first dial finds that the seeds have been replaced.
func TestNoDialWaitsLongForAReplacedSeed(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		c.addAliases("seed:9092")
		open := c.memberClients(kgo.SeedBrokers("seed"))
		used, unused := open(), open()
		c.timeLookups(used)
		c.network.SetBroker("seed:9092", kit.Unplugged)
		c.timeLookups(used)

		ctx, cancel := context.WithTimeout(c.Ctx, 2*time.Second)
		defer cancel()
		dial := unused.OptValue(kgo.Dialer).(fakekafka.DialFunc)
		for range 2 {
			_, err := dial(ctx, "tcp", "seed:9092")
			require.ErrorContains(c, err, "another has replaced it")
		}
	})
}

func TestANameThatLeadsToASilentBrokerIsAvoided(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		c.addAliases("silent:9092")
		c.network.SetBroker("silent:9092", kit.Frozen)
		dial := c.dialer()
		var dials atomic.Int32
		balanced := kgo.Dialer(func(ctx context.Context, network, address string) (net.Conn, error) {
			if address == "balancer:9092" {
				address = []string{c.Brokers[0], "silent:9092"}[dials.Add(1)%2]
			}
			return dial(ctx, network, address)
		})

		open := c.memberClients(kgo.SeedBrokers("balancer:9092"), balanced)
		require.Less(c, c.timeLookups(open()), 2*time.Second)
		for range 4 {
			require.Zero(c, c.timeLookups(open()))
		}
	})
}

func TestTheUsersSeedsComeBackWhenNoKnownBrokerAnswers(t *testing.T) {
	for name, state := range map[string]kit.BrokerState{"killed": kit.Killed, "unplugged": kit.Unplugged} {
		t.Run(name, func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				c.addAliases("seed:9092")
				open := c.memberClients(kgo.SeedBrokers("seed:9092"))
				cl := open()
				c.timeLookups(cl)
				c.network.SetBroker("seed:9092", kit.Frozen)
				c.timeLookups(cl)
				time.Sleep(10 * time.Second)

				c.network.SetBroker("seed:9092", kit.Serving)
				c.setBrokers(state, 0, 1, 2)
				began := time.Now()
				_, err := wire.MetadataRequest(c.Input).RequestWith(c.Ctx, open())
				require.NoError(c, err)
				require.Less(c, time.Since(began), 2*time.Second)
			})
		})
	}
}

func TestADistantSeedIsNotReplaced(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		c.network.SetRoundTrip(2 * time.Second)
		cl := c.memberClients(kgo.SeedBrokers(c.Brokers...))()
		c.timeLookups(cl)
		require.Len(c, cl.SeedBrokers(), len(c.Brokers))
	})
}
