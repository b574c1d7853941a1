package blackbox

import (
	"context"
	"encoding/binary"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
)

const movingSeed = "seed:9092"

// twinCluster is a second cluster, to which the addresses of a sickCluster can move. It fails the test if it receives a request
// other than those of the handshake and the question for its ID.
type twinCluster struct {
	home *sickCluster

	mu    sync.Mutex
	moved []string
}

func (c *sickCluster) newTwin(opts ...kfake.Opt) *twinCluster {
	backend, fake := kit.Virtual(c, append(opts, kfake.ClusterID("twin"))...)
	fake.Control(func(request kmsg.Request) (kmsg.Response, error, bool) {
		metadata, isMetadata := request.(*kmsg.MetadataRequest)
		asksForID := isMetadata && metadata.Version == 4 && len(metadata.Topics) == 0
		if key := kmsg.Key(request.Key()); key != kmsg.ApiVersions && !asksForID {
			c.Errorf("the other cluster has received a %s request", key.Name())
		}
		return nil, nil, false
	})

	twin := &twinCluster{home: c}
	dialHome := c.Dial
	c.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
		dial := dialHome
		if twin.has(address) {
			dial = backend.Dial
		}
		if address == movingSeed {
			address = c.Brokers[0]
		}
		return dial(ctx, network, address) // the brokers of both clusters have the same addresses
	}
	return twin
}

func (t *twinCluster) has(address string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Contains(t.moved, address)
}

// take makes exactly the given addresses lead to the twin, and closes the members' connections.
func (t *twinCluster) take(addresses ...string) {
	t.mu.Lock()
	t.moved = addresses
	t.mu.Unlock()
	t.home.network.Disconnect()()
}

func requireNamesTwin(t require.TestingT, err error, address string) {
	require.ErrorContains(t, err, fmt.Sprintf(`the broker at %s belongs to another cluster: its cluster ID is "twin", but the ID was "kfake"`, address))
}

// withoutKIP1242 keeps kgo from naming its cluster in the handshake, which older brokers do not support.
func withoutKIP1242() persistence.Option {
	versions := kversion.Tip()
	versions.SetMaxKeyVersion(kmsg.ApiVersions.Int16(), 4)
	return persistence.Kafka(kgo.MaxVersions(versions))
}

var handshakes = map[string]persistence.Option{"with KIP-1242": persistence.Kafka(), "without KIP-1242": withoutKIP1242()}

func TestABrokerOfAnotherClusterCountsAsUnreachable(t *testing.T) {
	for name, handshake := range handshakes {
		t.Run(name, func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				twin := c.newTwin()
				s := c.start(copyingServices["flow"], handshake)
				c.feed(10 * time.Second)

				moved := c.Brokers[c.sick]
				twin.take(moved)
				c.feed(time.Minute)
				health := s.module.Health()
				requireNamesTwin(c, health.OtherCluster, moved)
				requireNamesTwin(c, health.Partitions[1].Outage.Err, moved)
				require.Equal(c, []int32{c.sick}, health.Partitions[1].Outage.Brokers)
				require.NoError(c, health.Alive())
				require.Contains(c, c.log.String(), "broker="+moved+" cluster_id=twin expected_cluster_id=kfake")

				twin.take()
				c.requireCaughtUp(s, 2*time.Minute)
				time.Sleep(time.Minute)
				require.NoError(c, s.module.Health().OtherCluster)
			})
		})
	}
}

func TestAMemberKeepsWorkingWhenItsSeedMovesToAnotherCluster(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		twin := c.newTwin()
		s := c.start(copyingServices["ProcessAtomically"], persistence.Kafka(kgo.SeedBrokers(movingSeed)))
		c.feed(10 * time.Second)

		twin.take(movingSeed)
		c.feed(2 * time.Minute)
		c.requireCaughtUp(s, 10*time.Second)
		require.NoError(c, s.module.Health().Ready())
	})
}

func TestAMemberThatGivesUpNamesTheOtherCluster(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		twin := c.newTwin()
		s := c.start(copyingServices["flow"], persistence.OutageTimeout(time.Minute))
		c.feed(10 * time.Second)

		twin.take(c.Brokers...)
		require.ErrorContains(c, s.requireEnds(5*time.Minute), `belongs to another cluster: its cluster ID is "twin"`)
	})
}

// replaceableServices read the cluster until the test ends, or they fail.
var replaceableServices = map[string]func(*sickCluster, ...kgo.Opt) *runningService{
	"ProcessAtomically": func(c *sickCluster, opts ...kgo.Opt) *runningService {
		return c.start(copyingServices["ProcessAtomically"], persistence.Kafka(opts...))
	},
	"Run": func(c *sickCluster, opts ...kgo.Opt) *runningService {
		return c.start(copyingServices["Run"], persistence.Kafka(opts...))
	},
	"flow without KIP-1242": func(c *sickCluster, opts ...kgo.Opt) *runningService {
		return c.start(copyingServices["flow"], persistence.Kafka(opts...), withoutKIP1242())
	},
	"job": func(c *sickCluster, opts ...kgo.Opt) *runningService {
		s, _ := c.startJob(stream.Config{}, persistence.Kafka(opts...))
		return s
	},
	"view": func(c *sickCluster, opts ...kgo.Opt) *runningService {
		view, err := flow.NewView(flow.ViewConfig[[]byte]{Topic: c.State, Codec: flow.Bytes(), Logger: slog.New(slog.DiscardHandler)})
		require.NoError(c, err)
		return c.run(func(ctx context.Context) error { return view.Run(ctx, append(opts, c.network.Opt())...) })
	},
	"stored view": func(c *sickCluster, opts ...kgo.Opt) *runningService {
		view, err := flow.NewStoredView(flow.ViewConfig[[]byte]{Topic: c.State, Codec: flow.Bytes(), Logger: slog.New(slog.DiscardHandler)}, store.Memory(0))
		require.NoError(c, err)
		return c.run(func(ctx context.Context) error { return view.Run(ctx, append(opts, c.network.Opt())...) })
	},
}

// requireEndsAsReplaced expects that the service's addresses have just begun to lead only to the twin.
func (s *runningService) requireEndsAsReplaced() {
	s.c.Helper()
	began := time.Now()
	err := s.requireEnds(3 * time.Minute) // includes a shutdown that cannot commit
	require.GreaterOrEqual(s.c, time.Since(began), time.Minute)
	for _, part := range []string{`its cluster ID is "twin", but the ID was "kfake"`, "restart the service", "failover guide"} {
		require.ErrorContains(s.c, err, part)
	}
}

func TestAServiceEndsAMinuteAfterAnotherClusterHasReplacedItsOwn(t *testing.T) {
	tier.Long(t)
	for name, start := range replaceableServices {
		t.Run(name, func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				twin := c.newTwin()
				s := start(c, kgo.SeedBrokers(c.Brokers...))
				c.feed(10 * time.Second)

				// A mistake that is undone in time does not count toward the minute.
				twin.take(c.Brokers...)
				c.feed(50 * time.Second)
				twin.take()
				c.feed(20 * time.Second)
				s.requireRunning()

				twin.take(c.Brokers...)
				s.requireEndsAsReplaced()
			})
		})
	}
}

func TestAServiceEndsIfItsClusterIsReplacedDuringItsStart(t *testing.T) {
	tier.Long(t)
	for _, name := range []string{"ProcessAtomically", "job"} {
		t.Run(name, func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				twin := c.newTwin()
				c.answer(kerr.LeaderNotAvailable, c.Input, kmsg.Metadata)
				s := replaceableServices[name](c, kgo.SeedBrokers(c.Brokers...))
				c.Eventually("the start waits", func() bool { return c.log.Has("waiting for the cluster") })

				twin.take(c.Brokers...)
				s.requireEndsAsReplaced()
			})
		})
	}
}

func TestAMemberEndsIfItsSeedHasMovedAndItsBrokersAreGone(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		twin := c.newTwin()
		s := c.start(copyingServices["flow"], persistence.Kafka(kgo.SeedBrokers(movingSeed)))
		c.feed(10 * time.Second)

		twin.take(movingSeed)
		c.setBrokers(kit.Killed, 0, 1, 2)
		s.requireEndsAsReplaced()
	})
}

func TestAStrayBrokerDoesNotEndAMemberDuringAnOutageOfTheOthers(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		twin := c.newTwin()
		s := c.start(copyingServices["flow"])
		c.feed(10 * time.Second)

		twin.take(c.Brokers[0])
		heal := c.setBrokers(kit.Killed, 1, 2)
		c.feed(3 * time.Minute)
		requireNamesTwin(c, s.module.Health().OtherCluster, c.Brokers[0])

		heal()
		twin.take()
		c.requireCaughtUp(s, 2*time.Minute)
	})
}

// Each of those steps has clients of its own, which would otherwise learn the ID themselves.
func TestStepsWithKafkaOptionsOfTheirOwnStayInTheJobsCluster(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		c.newTwin().take(movingSeed)
		s, _ := c.startJob(stream.Config{StepOptions: func(step string) []persistence.Option {
			if step != "count" {
				return nil
			}
			return []persistence.Option{persistence.Kafka(kgo.SeedBrokers(movingSeed))}
		}}, persistence.OutageTimeout(time.Minute))
		requireNamesTwin(c, s.requireEnds(5*time.Minute), movingSeed)
	})
}

// The module that replays dead letters connects only when fencectl has created its topic, which can be long after the start.
func TestAReplayStaysInTheJobsCluster(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		twin := c.newTwin()
		s, _ := c.startJob(stream.Config{}, persistence.Kafka(kgo.SeedBrokers(movingSeed)))
		c.feed(10 * time.Second)

		twin.take(movingSeed)
		c.CreateTopic(format.RedriveTopic("job"), 1, nil)
		c.feed(time.Minute)
		c.requireJobCaughtUp(s)

		twin.take()
		time.Sleep(time.Minute)
		const group = "job." + format.RedriveReader
		described, err := kadm.NewClient(c.Admin).DescribeGroups(c.Ctx, group)
		require.NoError(c, err)
		require.Len(c, described[group].Members, 1)
	})
}

func TestAViewStaysInItsClusterAndNamesTheOther(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		twin := c.newTwin()
		view, err := flow.NewView(flow.ViewConfig[[]byte]{Topic: c.State, Codec: flow.Bytes(), Logger: slog.New(slog.NewTextHandler(&c.log, nil))})
		require.NoError(c, err)
		c.run(func(ctx context.Context) error { return view.Run(ctx, kgo.SeedBrokers(c.Brokers...), c.network.Opt()) })
		require.NoError(c, view.Sync(c.Ctx))

		twin.take(c.Brokers...)
		const finding = "belongs to another cluster"
		c.Eventually("the view names the other cluster", func() bool {
			return strings.Contains(fmt.Sprint(view.Status().Err), finding) && c.log.Has("the table is stale", finding)
		})

		twin.take()
		require.NoError(c, view.Sync(c.Ctx))
	})
}

// signCheck fails the test if a request has a negative correlation ID.
type signCheck struct {
	net.Conn
	t testing.TB
}

func (c signCheck) Write(request []byte) (int, error) {
	key, correlationID := kmsg.Key(binary.BigEndian.Uint16(request[4:])), int32(binary.BigEndian.Uint32(request[8:]))
	if correlationID < 0 {
		c.t.Errorf("a %s request has the correlation ID %d", key.Name(), correlationID)
	}
	return c.Conn.Write(request)
}

// Proxies may reserve the negative IDs for their own requests, and close the connection of a client that uses one.
func TestNoRequestHasANegativeCorrelationID(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		dial := c.Dial
		c.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := dial(ctx, network, address)
			if err != nil {
				return nil, err
			}
			return signCheck{conn, c.TB}, nil
		}

		s := c.start(copyingServices["flow"])
		c.feed(10 * time.Second)
		c.requireCaughtUp(s, time.Minute)
	})
}

func TestBrokersWithoutAClusterIDAreAccepted(t *testing.T) {
	for _, id := range []*string{nil, new(""), new("redpanda.initializing")} {
		inSickCluster(t, func(c *sickCluster) {
			var hasID atomic.Bool
			c.fake.ControlKey(kmsg.Metadata.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
				c.fake.KeepControl()
				response := request.ResponseKind().(*kmsg.MetadataResponse)
				response.ClusterID = id
				return response, nil, request.GetVersion() == 4 && !hasID.Load()
			})
			s := c.start(copyingServices["flow"])

			for _, sendsID := range []bool{false, true, false} {
				hasID.Store(sendsID)
				c.network.Disconnect()()
				c.feed(10 * time.Second)
				c.requireCaughtUp(s, time.Minute)
				require.NoError(c, s.module.Health().OtherCluster)
			}
		})
	}
}

func TestServicesStayExactWhileAddressesMoveBetweenClusters(t *testing.T) {
	tier.Long(t)
	for seed := range faketest.Seeds(6) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				random := rand.New(rand.NewPCG(uint64(seed), 0))
				twin := c.newTwin()
				opts := []persistence.Option{persistence.Kafka(kgo.SeedBrokers(movingSeed))}
				if seed%2 == 0 {
					opts = append(opts, withoutKIP1242())
				}

				var s *runningService
				var requireCaughtUp func()
				if name := []string{"job", "flow", "ProcessAtomically"}[seed%3]; name == "job" {
					s, _ = c.startJob(stream.Config{}, opts...)
					requireCaughtUp = func() { c.requireJobCaughtUp(s) }
				} else {
					s = c.start(copyingServices[name], opts...)
					requireCaughtUp = func() { c.requireCaughtUp(s, 2*time.Minute) }
				}
				c.feed(10 * time.Second)

				// The service must keep running for as long as any address leads to its cluster.
				addresses := append([]string{movingSeed}, c.Brokers...)
				for range 4 {
					random.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
					twin.take(slices.Clone(addresses[:random.IntN(len(addresses))])...)
					c.feed(time.Duration(1+random.IntN(10)) * 10 * time.Second)
				}
				twin.take()
				time.Sleep(time.Minute)
				requireCaughtUp()

				twin.take(addresses...)
				s.requireEndsAsReplaced()
			})
		})
	}
}
