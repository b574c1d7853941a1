package blackbox

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/status"
	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/stream"
)

// longOutage exceeds the defaults of TransactionTimeout and RecoveryStallTimeout together.
const longOutage = 270 * time.Second

// partialOutages begin a fault, and return the function that ends it. The group coordinator keeps responding to heartbeats.
var partialOutages = map[string]func(*sickCluster) (heal func()){
	"a leader is down":   func(c *sickCluster) func() { return c.setBrokers(kit.Killed, c.sick) },
	"a leader is silent": func(c *sickCluster) func() { return c.setBrokers(kit.Frozen, c.sick) },
	"too few replicas":   func(c *sickCluster) func() { return c.answer(kerr.NotEnoughReplicas, outputOf(1), kmsg.Produce) },
	"the transaction coordinator is loading": func(c *sickCluster) func() {
		return c.answer(kerr.CoordinatorLoadInProgress, "", kmsg.InitProducerID, kmsg.AddPartitionsToTxn, kmsg.EndTxn)
	},
}

func TestAServiceOutlivesAPartialOutage(t *testing.T) {
	tier.Long(t)
	for fault, begin := range partialOutages {
		for name, service := range copyingServices {
			if testing.Short() && name != "Run" {
				continue
			}
			t.Run(fault+"/"+name, func(t *testing.T) {
				t.Parallel()
				inSickCluster(t, func(c *sickCluster) {
					s := c.start(service)
					c.feed(10 * time.Second)

					heal := begin(c)
					c.feed(longOutage)
					require.NoError(c, s.module.Health().Alive())
					heal()

					c.requireCaughtUp(s, 30*time.Second)
					require.Nil(c, s.module.Health().Partitions[1].Outage)
					require.NoError(c, s.module.Health().Ready())
				})
			})
		}
	}
}

func TestAJobOutlivesAPartialOutage(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		s, member := c.startJob(stream.Config{})
		c.feed(10 * time.Second)

		heal := c.setBrokers(kit.Killed, c.sick)
		c.feed(longOutage)
		require.NoError(c, member.Health().Alive())
		require.ErrorContains(c, member.Health().Ready(), "waiting for the cluster")
		heal()
		c.requireJobCaughtUp(s)
	})
}

// eagerRebalances makes a rebalance revoke all partitions, so that they are taken over again.
var eagerRebalances = persistence.Kafka(kgo.Balancers(kgo.RangeBalancer()))

// The partitions look their offsets up in one request, which kgo would repeat for 30 s because of the one leader.
func TestALeaderThatIsDownDelaysOnlyTheTakeoverOfItsPartition(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		s := c.start(copyingServices["Run"], eagerRebalances)
		c.feed(10 * time.Second)
		require.NoError(c, c.fake.MoveTopicPartition(c.State, 1, c.sick))
		defer c.setBrokers(kit.Killed, c.sick)()

		// No event is sent before the revocation, which would wait for its write to the broker that is down.
		sealed.Open(s.module).Client().ForceRebalance()
		isReleased := func() bool { return c.log.Has("partition released", "partition=1") }
		require.Eventually(c, isReleased, time.Second, time.Millisecond)
		c.feed(10 * time.Second)

		h := s.module.Health()
		require.Equal(c, persistence.StageServing, h.Partitions[0].Stage)
		require.NotNil(c, h.Partitions[1].Outage)
	})
}

// Each takeover in a long outage succeeds in its first steps, and the next request can take long to fail.
func TestAnOutageStaysReportedAcrossTakeovers(t *testing.T) {
	tier.Long(t)
	write := func(c *sickCluster, _ *runningService) { c.Produce(1, "last") }
	rebalance := func(c *sickCluster, s *runningService) {
		require.NoError(c, c.fake.MoveTopicPartition(c.State, 1, c.sick))
		sealed.Open(s.module).Client().ForceRebalance()
	}
	cases := map[string]struct {
		state kit.BrokerState
		begin func(*sickCluster, *runningService) // makes the takeovers of partition 1 need the sick broker
	}{
		"the output's leader is down":     {kit.Killed, write},
		"the snapshots' leader is down":   {kit.Killed, rebalance},
		"the snapshots' leader is silent": {kit.Frozen, rebalance},
	}

	for name, fault := range cases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inSickCluster(t, func(c *sickCluster) {
				s := c.start(copyingServices["Run"], eagerRebalances)
				c.feed(10 * time.Second)
				defer c.setBrokers(fault.state, c.sick)()
				fault.begin(c, s)
				time.Sleep(2 * time.Minute)

				for elapsed := 2 * time.Minute; elapsed < 7*time.Minute; elapsed += 5 * time.Second {
					health := s.module.Health()
					require.NotNil(c, health.Partitions[1].Outage, "after %v: %v", elapsed, health.Ready())
					time.Sleep(5 * time.Second)
				}
			})
		})
	}
}

func TestAnOutageIsReportedWhileOtherPartitionsGoOn(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		s := c.start(copyingServices["Run"])
		c.feed(10 * time.Second)
		defer c.setBrokers(kit.Killed, c.sick)()
		c.feed(80 * time.Second)
		for range 10 {
			c.feed(10 * time.Second)
			require.Equal(c, c.sent[0], c.committed(0))
		}

		h := s.module.Health()
		require.NoError(c, h.Alive())
		require.Equal(c, persistence.StageServing, h.Partitions[0].Stage)
		require.Nil(c, h.Partitions[0].Outage)
		sick := h.Partitions[1]
		require.Equal(c, persistence.StageTakeover, sick.Stage)
		require.Equal(c, []int32{c.sick}, sick.Outage.Brokers)
		require.InDelta(c, 180, sick.Outage.Lasted.Seconds(), 10)

		broker := "broker " + strconv.Itoa(int(c.sick))
		require.ErrorContains(c, h.Ready(), "partition 0 of out-1 on "+broker)
		encoded, err := json.Marshal(h)
		require.NoError(c, err)
		require.Contains(c, string(encoded), "connection refused")
		require.True(c, c.log.Has("waiting for the cluster", "lasted=2m", broker))

		page := httptest.NewRecorder()
		status.Module(s.module).ServeHTTP(page, httptest.NewRequest("GET", "/", nil))
		require.Regexp(c, `Has waited \d min for the cluster: `+broker+" is unreachable; partition 0 of out-1 cannot be written to", page.Body.String())
		require.NotContains(c, page.Body.String(), c.Brokers[c.sick])
	})
}

func TestAWriteThatTimesOutEndsItsOwnershipAndNamesTheCause(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		failed := make(chan error, 1)
		s := c.start(func(ctx context.Context, m *persistence.Module) error {
			hasFailed := false // only partition 1 has an event
			return runHandlers(m, ctx, func(event *kgo.Record) error {
				if hasFailed {
					return copyOnce(m, event)
				}
				hasFailed = true

				heal := c.answer(kerr.NotEnoughReplicas, outputOf(1), kmsg.Produce)
				err := copyOnce(m, event)
				heal()
				failed <- err
				return err
			})
		})
		c.Produce(1, "0")
		c.sent[1]++

		err := <-failed
		require.ErrorIs(c, err, persistence.ErrNotOwned)
		require.ErrorIs(c, err, persistence.ErrLost)
		require.ErrorIs(c, err, kerr.NotEnoughReplicas)
		require.NotErrorIs(c, err, persistence.ErrUnknownOutcome)
		require.Regexp(c, `\(generation [1-9]\d*\).*TransactionTimeout\), after \d+ attempts: producing: partition 0 of out-1 on broker \d: NOT_ENOUGH`, err)
		c.requireCaughtUp(s, 15*time.Second)
	})
}

func TestAStartWaitsForAnOutage(t *testing.T) {
	tier.Long(t)
	faults := map[string]func(*sickCluster) func(){
		"the topics have no leader": func(c *sickCluster) func() { return c.answer(kerr.LeaderNotAvailable, c.State, kmsg.Metadata) },
		"the snapshots' leader is down": func(c *sickCluster) func() {
			require.NoError(c, c.fake.MoveTopicPartition(c.State, 1, c.sick))
			return c.setBrokers(kit.Killed, c.sick)
		},
		"the snapshots cannot be read": func(c *sickCluster) func() {
			c.Seed()
			return c.answer(kerr.KafkaStorageError, c.State, kmsg.Fetch)
		},
		"the group coordinator is down":          func(c *sickCluster) func() { return c.setBrokers(kit.Killed, c.fake.CoordinatorFor(c.Group)) },
		"the transaction coordinator is loading": partialOutages["the transaction coordinator is loading"],
	}
	stores := map[string]func() []persistence.Option{
		"memory": func() []persistence.Option { return nil },
		"local store": func() []persistence.Option {
			return []persistence.Option{persistence.LocalStore(store.Memory(1 << 20))}
		},
	}

	for fault, begin := range faults {
		for name, options := range stores {
			if name == "local store" && fault != "the snapshots cannot be read" {
				continue
			}
			t.Run(fault+"/"+name, func(t *testing.T) {
				t.Parallel()
				inSickCluster(t, func(c *sickCluster) {
					heal := begin(c)
					s := c.start(copyingServices["flow"], options()...)
					c.feed(longOutage)

					h := s.module.Health()
					require.NoError(c, h.Alive())
					require.Regexp(c, `waiting for the cluster for 4m`, h.Ready())
					heal()
					c.requireCaughtUp(s, 30*time.Second)
				})
			})
		}
	}
}

func TestAStartWithoutAnyAnswerWaitsOnlyWithOutageTimeout(t *testing.T) {
	tier.Long(t)
	starts := map[string]func(*sickCluster, ...persistence.Option) *runningService{
		"module": func(c *sickCluster, opts ...persistence.Option) *runningService {
			return c.start(copyingServices["flow"], opts...)
		},
		"job": func(c *sickCluster, opts ...persistence.Option) *runningService {
			s, _ := c.startJob(stream.Config{}, opts...)
			return s
		},
	}
	for name, start := range starts {
		t.Run(name, func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				heal := c.setBrokers(kit.Killed, 0, 1, 2)
				require.ErrorContains(c, start(c).requireEnds(5*time.Second), "set OutageTimeout to wait")

				began := time.Now()
				require.ErrorContains(c, start(c, persistence.OutageTimeout(time.Minute)).requireEnds(70*time.Second), "(OutageTimeout)")
				require.GreaterOrEqual(c, time.Since(began), time.Minute)

				s := start(c, persistence.OutageTimeout(time.Hour))
				c.feed(longOutage)
				heal()
				time.Sleep(30 * time.Second)
				s.requireRunning()
				require.NotEmpty(c, c.Read(outputOf(1), 0))
			})
		})
	}
}

// A seed that answers does not prove that the brokers' advertised addresses are right.
func TestAStartFailsAtOnceIfOnlyTheSeedAnswers(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		const seed = "seed:9092"
		dialer := kgo.Dialer(func(ctx context.Context, network, host string) (net.Conn, error) {
			if host != seed {
				time.Sleep(time.Millisecond)
				return nil, &net.OpError{Op: "dial", Err: &net.DNSError{Name: host, IsNotFound: true}}
			}
			return c.Dial(ctx, network, c.Brokers[0])
		})
		options := persistence.Kafka(kgo.SeedBrokers(seed), dialer)

		job, _ := c.startJob(stream.Config{}, options)
		require.ErrorContains(c, job.requireEnds(time.Minute), "advertised addresses")
	})
}

func TestOutageTimeoutEndsRun(t *testing.T) {
	tier.Long(t)
	faults := map[string]func(*sickCluster) func(){
		"too few replicas":     partialOutages["too few replicas"],
		"a leader is down":     partialOutages["a leader is down"],
		"all brokers are down": func(c *sickCluster) func() { return c.setBrokers(kit.Killed, 0, 1, 2) },
		"an input's leader is down": func(c *sickCluster) func() {
			require.NoError(c, c.fake.MoveTopicPartition(c.Input, 1, c.sick))
			return c.setBrokers(kit.Killed, c.sick)
		},
	}
	for fault, begin := range faults {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			inSickCluster(t, func(c *sickCluster) {
				s := c.start(copyingServices["flow"], persistence.OutageTimeout(150*time.Second))
				c.feed(10 * time.Second)

				defer begin(c)()
				c.feed(140 * time.Second)
				s.requireRunning()
				err := s.requireEnds(90 * time.Second) // the shutdown takes up to twice RevokeTimeout
				require.ErrorContains(c, err, "(OutageTimeout)")
				require.NotErrorIs(c, err, persistence.ErrLost, "a loop would ignore it")
			})
		})
	}
}

// Each takeover of a step commits a position, which succeeds although the output is still unavailable.
func TestOutageTimeoutEndsAJob(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		s, _ := c.startJob(stream.Config{}, persistence.OutageTimeout(150*time.Second))
		c.feed(10 * time.Second)

		defer partialOutages["too few replicas"](c)()
		c.feed(140 * time.Second)
		s.requireRunning()

		require.ErrorContains(c, s.requireEnds(time.Minute), "(OutageTimeout)")
	})
}

// A takeover does not fence its own member's shared producer, so it sees only that the offset commit stays pending.
func TestATakeoverWaitsForTheCoordinatorOfItsSharedProducer(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		s := c.start(copyingServices["flow"], persistence.SharedTransactions(persistence.ShareAlways))
		c.feed(30 * time.Second)

		keys := []kmsg.Key{kmsg.InitProducerID, kmsg.EndTxn, kmsg.DescribeTransactions}
		coordinator := c.fake.Fault(kfake.Fault{Keys: keys, Err: kerr.CoordinatorNotAvailable, Count: -1, When: namesSharedProducer})
		// A coordinator that is down does not time its transaction out, but kfake does.
		requiresStable := func(r kmsg.Request) bool { return r.(*kmsg.OffsetFetchRequest).RequireStable }
		pending := c.fake.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.OffsetFetch}, Topic: c.Input, Err: kerr.UnstableOffsetCommit, Count: -1, When: requiresStable})
		c.feed(longOutage)
		require.ErrorContains(c, s.module.Health().Ready(), "COORDINATOR_NOT_AVAILABLE")

		coordinator.Remove()
		pending.Remove()
		c.requireCaughtUp(s, 30*time.Second)
	})
}

func namesSharedProducer(request kmsg.Request) bool {
	var id string
	switch r := request.(type) {
	case *kmsg.InitProducerIDRequest:
		id = *cmp.Or(r.TransactionalID, new(string))
	case *kmsg.EndTxnRequest:
		id = r.TransactionalID
	case *kmsg.DescribeTransactionsRequest:
		id = r.TransactionalIDs[0]
	}
	return strings.Contains(id, "shared")
}

func TestSeparateOutagesDoNotAddUp(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		s := c.start(copyingServices["flow"], persistence.OutageTimeout(100*time.Second))
		c.feed(10 * time.Second)
		for range 3 {
			heal := partialOutages["too few replicas"](c)
			c.feed(80 * time.Second)
			heal()
			c.requireCaughtUp(s, 15*time.Second)
		}
	})
}

func TestABoundedRunEndsAfterAnOutageOfTenMinutes(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		c.feed(10 * time.Second)
		defer c.setBrokers(kit.Killed, c.sick)()

		began := time.Now()
		s := c.start(func(ctx context.Context, m *persistence.Module) error {
			spec := copyingSpec()
			spec.Bounded = true
			f, err := flow.New(spec)
			if err != nil {
				return err
			}
			return f.Run(ctx, m)
		})
		require.ErrorContains(c, s.requireEnds(11*time.Minute), "(OutageTimeout)")
		require.GreaterOrEqual(c, time.Since(began), 10*time.Minute)
	})
}

func TestALastingErrorAfterAnOutageEndsRun(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		s := c.start(copyingServices["flow"])
		c.feed(10 * time.Second)
		heal := partialOutages["the transaction coordinator is loading"](c)
		c.feed(2 * time.Minute)
		heal()

		defer c.answer(kerr.TransactionalIDAuthorizationFailed, "", kmsg.InitProducerID)()
		require.ErrorIs(c, s.requireEnds(30*time.Second), kerr.TransactionalIDAuthorizationFailed)
	})
}

// A job's takeover reads the definition, and must retry that like the module's own requests.
func TestAJobsTakeoverSurvivesServerErrors(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		s, member := c.startJob(stream.Config{})
		c.feed(10 * time.Second)

		heal := c.answer(kerr.UnknownServerError, "job.definition", kmsg.Fetch)
		for _, step := range sealed.Open(member).Steps() {
			id, _ := sealed.Open(step.Module).Client().GroupMetadata()
			c.Group = step.Group
			c.Evict(id)
		}
		c.feed(longOutage)
		require.ErrorIs(c, member.Health().Ready(), kerr.UnknownServerError)
		heal()
		c.requireJobCaughtUp(s)
	})
}

// A write that times out during a graceful stop is reported by Close, because its call has long returned.
func TestAnOutageDuringTheFinalFlushIsReported(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		s := c.start(copyingServices["ProcessSequentially"])
		c.feed(10 * time.Second)
		defer partialOutages["too few replicas"](c)()
		c.feed(50 * time.Second)

		var unflushed *persistence.UnflushedError
		require.ErrorAs(c, s.module.Close(c.Ctx), &unflushed)
		require.EqualValues(c, 1, unflushed.Partitions[0].Partition)
	})
}

func TestAStallTimeoutBelowTheTransactionTimeoutIsLogged(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		c.start(copyingServices["flow"])
		require.False(c, c.log.Has("RecoveryStallTimeout"))
		c.start(copyingServices["flow"], persistence.TransactionTimeout(10*time.Minute))
		require.True(c, c.log.Has("RecoveryStallTimeout is below TransactionTimeout"))
	})
}

// limitProduceRate makes all transactional Produce requests together pass at the given rate.
func (c *sickCluster) limitProduceRate(bytesPerSecond int) {
	var busyUntil time.Time
	c.fake.ControlKey(kmsg.Produce.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		c.fake.KeepControl()
		if r.(*kmsg.ProduceRequest).TransactionID != nil {
			delay := max(time.Until(busyUntil), 0)
			busyUntil = time.Now().Add(delay + time.Duration(len(r.AppendTo(nil)))*time.Second/time.Duration(bytesPerSecond))
			c.fake.SleepControl(func() { time.Sleep(delay) })
		}
		return nil, nil, false
	})
}

func TestABacklogGetsThroughAQuota(t *testing.T) {
	tier.Long(t)
	const (
		events     = 1000 // in each partition
		eventBytes = 10_000
		rate       = 100 << 10
	)
	services := map[string]copyingService{
		"ProcessSequentially": copyingServices["ProcessSequentially"],
		"flow":                copyingServices["flow"],
		"large states": func(ctx context.Context, m *persistence.Module) error {
			f, err := flow.New(flow.Spec[[]byte]{Codec: flow.JSON[[]byte](1), Fold: func(_ context.Context, k *flow.Key[[]byte], e *kgo.Record) error {
				k.State = e.Value[:eventBytes*3/4] // JSON makes it a third larger
				k.Emit(&kgo.Record{Topic: outputOf(e.Partition)})
				return nil
			}})
			if err != nil {
				return err
			}
			return f.Run(ctx, m)
		},
	}
	for name, service := range services {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inSickCluster(t, func(c *sickCluster) {
				var backlog []*kgo.Record
				for i := range 2 * events {
					value := make([]byte, eventBytes)
					_, _ = rand.Read(value) // never fails
					backlog = append(backlog, &kgo.Record{Topic: c.Input, Partition: int32(i % 2), Key: []byte(strconv.Itoa(i)), Value: value})
				}
				require.NoError(c, c.Admin.ProduceSync(c.Ctx, backlog...).FirstErr())
				c.sent = [2]int{events, events}
				c.limitProduceRate(rate)

				leastTime := 2 * events * eventBytes / rate * time.Second
				c.requireCaughtUp(c.start(service), leastTime*13/10)
				written := c.End(c.State, 0) + c.End(c.State, 1)
				require.Less(c, written, int64(2*events*12/10))
			})
		})
	}
}

// The first start creates the topics in several attempts, and the outage comes between two of them.
func TestAJobsFirstStartOutlivesAnOutage(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		heal := c.answer(kerr.OffsetNotAvailable, "", kmsg.ListOffsets)
		s, _ := c.startJob(stream.Config{})
		c.feed(longOutage)
		heal()
		c.requireJobCaughtUp(s)
	})
}

func TestAJobsStartNamesAnUnreachableBroker(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		require.NoError(c, c.fake.MoveTopicPartition(c.Input, 1, c.sick))
		defer c.setBrokers(kit.Killed, c.sick)()
		_, member := c.startJob(stream.Config{})
		time.Sleep(2 * time.Minute)
		require.ErrorContains(c, member.Health().Ready(), fmt.Sprintf("unreachable brokers: [%d]", c.sick))
	})
}

func TestOneBrokersInvalidCertificateIsAnOutageOfThatBroker(t *testing.T) {
	tier.Long(t)
	for name, healthyFor := range map[string]time.Duration{"while running": 10 * time.Second, "from the start": 0} {
		t.Run(name, func(t *testing.T) {
			inSickCluster(t, func(c *sickCluster) {
				var hasExpired atomic.Bool
				hasExpired.Store(healthyFor == 0)
				isAffected := func(address string) bool { return hasExpired.Load() && address == c.Brokers[c.sick] }
				s := c.start(copyingServices["flow"], persistence.Kafka(c.dialerWith(isAffected, func() (net.Conn, error) {
					return nil, &tls.CertificateVerificationError{Err: errors.New("the certificate has expired")}
				})))
				c.feed(healthyFor)

				hasExpired.Store(true)
				c.setBrokers(kit.Serving, c.sick) // closes the broker's connections
				c.feed(longOutage)
				s.requireRunning()
				require.Equal(c, c.sent[0], c.committed(0), "partition 0 does not need the broker")
				require.ErrorContains(c, s.module.Health().Ready(), "the certificate has expired")
				require.ErrorContains(c, s.module.Health().Ready(), c.Brokers[c.sick])

				hasExpired.Store(false)
				c.requireCaughtUp(s, 30*time.Second)
			})
		})
	}
}

func TestACertificateThatBecomesInvalidIsNamed(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		network := faketest.NewBreaker(c, c.Opts)
		s := c.start(copyingServices["flow"], persistence.Kafka(kgo.Dialer(network.Dial)))
		time.Sleep(10 * time.Second)

		network.Break(time.Millisecond, &tls.CertificateVerificationError{Err: errors.New("the certificate has expired")})
		time.Sleep(2 * time.Minute)
		h := s.module.Health()
		require.ErrorContains(c, h.Ready(), "the certificate has expired")
		require.Empty(c, h.Outage.Brokers)

		network.Repair()
		c.feed(10 * time.Second)
		c.requireCaughtUp(s, 30*time.Second)
	})
}

// A broker that has just restarted can lack the input in its metadata, and kgo reports the same if it cannot look up a topic ID.
func TestAServiceOutlivesACoordinatorThatDoesNotKnowItsInput(t *testing.T) {
	tier.Long(t)
	faults := map[string]func(*sickCluster) (heal func()){
		"in the commit": func(c *sickCluster) func() { return c.answer(kerr.UnknownTopicOrPartition, "", kmsg.TxnOffsetCommit) },
		"in the check for a newer owner": func(c *sickCluster) func() {
			// The first fault replaces the producer, after which the member looks who has committed last.
			c.fake.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.TxnOffsetCommit}, Err: kerr.InvalidProducerEpoch, Count: 1})
			return c.answer(kerr.UnknownTopicID, c.Input, kmsg.OffsetFetch)
		},
		"when the member rejoins": func(c *sickCluster) func() {
			c.fake.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Heartbeat, kmsg.ConsumerGroupHeartbeat}, Err: kerr.UnknownMemberID, Count: 1})
			return c.answer(kerr.UnknownTopicID, c.Input, kmsg.OffsetFetch)
		},
	}
	for name, begin := range faults {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inSickCluster(t, func(c *sickCluster) {
				s := c.start(copyingServices["flow"])
				c.feed(10 * time.Second)

				heal := begin(c)
				c.feed(90 * time.Second)
				heal()
				c.requireCaughtUp(s, 30*time.Second)
			})
		})
	}
}

func TestAnInputThatIsDeletedDuringAnOutageEndsRun(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		s := c.start(copyingServices["flow"])
		c.feed(10 * time.Second)
		defer c.answer(kerr.UnknownTopicOrPartition, "", kmsg.TxnOffsetCommit)()
		c.feed(90 * time.Second)
		s.requireRunning()

		_, err := kadm.NewClient(c.Admin).DeleteTopic(c.Ctx, c.Input)
		require.NoError(c, err)
		require.ErrorContains(c, s.requireEnds(10*time.Minute), "UNKNOWN_TOPIC")
	})
}

// The write releases the partition, so no fetch notices the deletion.
func TestAnInputThatIsDeletedDuringAWriteEndsRun(t *testing.T) {
	tier.Long(t)
	for name, service := range copyingServices {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inSickCluster(t, func(c *sickCluster) {
				s := c.start(service)
				c.feed(10 * time.Second)
				heal := c.answer(kerr.UnknownTopicOrPartition, "", kmsg.TxnOffsetCommit)
				c.feed(10 * time.Second)

				_, err := kadm.NewClient(c.Admin).DeleteTopic(c.Ctx, c.Input)
				require.NoError(c, err)
				heal()
				require.ErrorIs(c, s.requireEnds(5*time.Minute), persistence.ErrInput)
			})
		})
	}
}

func TestAReleasedPartitionWaitsForACoordinatorThatDoesNotKnowAnExistingInput(t *testing.T) {
	tier.Long(t)
	inSickCluster(t, func(c *sickCluster) {
		s := c.start(copyingServices["flow"])
		c.feed(10 * time.Second)

		healCommits := c.answer(kerr.UnknownTopicOrPartition, "", kmsg.TxnOffsetCommit)
		healLookups := c.answer(kerr.UnknownTopicID, c.Input, kmsg.OffsetFetch)
		c.feed(longOutage)
		healCommits()
		healLookups()
		c.requireCaughtUp(s, 30*time.Second)
	})
}

// The handler's release is no outage, so only the lookup before the next takeover can report one.
func TestOutageTimeoutAppliesBetweenTwoOwnerships(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		faultBegun := make(chan struct{})
		retake := func(context.Context, *persistence.Partition) error {
			<-faultBegun
			return errdefs.RetakePartition(errors.New("the handler's own store has failed"))
		}
		s := c.start(func(ctx context.Context, m *persistence.Module) error { return m.Run(ctx, retake) }, persistence.OutageTimeout(time.Minute))
		c.feed(10 * time.Second)

		defer c.answer(kerr.UnknownServerError, c.Input, kmsg.OffsetFetch)()
		close(faultBegun)
		require.ErrorContains(c, s.requireEnds(2*time.Minute), "(OutageTimeout)")
	})
}
