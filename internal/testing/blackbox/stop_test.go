package blackbox

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// gracePeriod is Kubernetes' default time between SIGTERM and SIGKILL.
const gracePeriod = 30 * time.Second

var outagesAtAStop = map[string]func(*sickCluster){
	"all brokers frozen":    func(c *sickCluster) { c.setBrokers(kit.Frozen, 0, 1, 2) },
	"all brokers unplugged": func(c *sickCluster) { c.setBrokers(kit.Unplugged, 0, 1, 2) },
	"all brokers killed":    func(c *sickCluster) { c.setBrokers(kit.Killed, 0, 1, 2) },
	"a leader frozen":       func(c *sickCluster) { c.setBrokers(kit.Frozen, c.sick) },
	"the coordinator unplugged": func(c *sickCluster) {
		c.setBrokers(kit.Unplugged, c.fake.CoordinatorFor(c.Group))
	},
	"too few replicas": func(c *sickCluster) { c.answer(kerr.NotEnoughReplicas, outputOf(1), kmsg.Produce) },
	"the transaction coordinator loads": func(c *sickCluster) {
		c.answer(kerr.CoordinatorLoadInProgress, "", kmsg.InitProducerID, kmsg.EndTxn)
	},
}

// kgo repeats a heartbeat for the whole session timeout, even if all brokers refuse connections.
func TestAMemberThatAllBrokersRefuseSaysSoAndStopsAtOnce(t *testing.T) {
	tier.Long(t)
	protocols := map[string][]kgo.Opt{"classic": nil, "KIP-848": {kgo.ServerSideBalancer()}}
	for protocol, opts := range protocols {
		for name, service := range copyingServices {
			t.Run(protocol+"/"+name, func(t *testing.T) {
				t.Parallel()
				inSickCluster(t, func(c *sickCluster) {
					testCtx := c.Ctx
					running, stop := context.WithCancel(testCtx)
					defer stop()
					c.Ctx = running
					s := c.start(service, persistence.Kafka(opts...))
					c.Ctx = testCtx
					c.feed(20 * time.Second)

					c.network.SetRoundTrip(2 * time.Millisecond) // the outage meets writes in flight
					c.Produce(0, "1")
					c.setBrokers(kit.Killed, 0, 1, 2)
					time.Sleep(8 * time.Second)
					require.NotNil(c, s.module.Health().Outage)

					stop()
					require.NoError(c, s.requireEnds(3*time.Second))
				})
			})
		}
	}
}

func TestAStopIsQuickAndCleanRightAfterAllBrokersHaveStopped(t *testing.T) {
	tier.Long(t)
	for name, turnAway := range map[string]func() (net.Conn, error){
		"refused":                  nil,
		"closed by a proxy":        func() (net.Conn, error) { return deafConn(true), nil },
		"closed by a proxy in TLS": func() (net.Conn, error) { return nil, io.EOF },
	} {
		for _, isBusy := range []bool{false, true} {
			for _, serverSide := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s, busy=%v, KIP-848=%v", name, isBusy, serverSide), func(t *testing.T) {
					inSickCluster(t, func(c *sickCluster) {
						var isProxyClosing atomic.Bool
						testCtx := c.Ctx
						running, stop := context.WithCancel(testCtx)
						defer stop()
						c.Ctx = running
						dialer := c.dialerWith(func(string) bool { return isProxyClosing.Load() }, turnAway)
						s := c.start(copyingServices["flow"], persistence.Kafka(quietOptions(serverSide, dialer)...))
						c.Ctx = testCtx
						c.feed(10 * time.Second)

						if isBusy {
							commit := c.network.Next(kmsg.TxnOffsetCommit, kit.Hold)
							c.Produce(0, "1")
							commit.Await()
						}
						isProxyClosing.Store(turnAway != nil)
						c.setBrokers(kit.Killed, 0, 1, 2)
						time.Sleep(time.Second)

						stop()
						require.NoError(c, s.requireEnds(10*time.Second))
					})
				})
			}
		}
	}
}

func TestAMemberKeepsItsPartitionsIfAllBrokersRefuseItBriefly(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		s := c.start(copyingServices["flow"])
		c.feed(20 * time.Second)

		heal := c.setBrokers(kit.Killed, 0, 1, 2)
		time.Sleep(2 * time.Second)
		heal()
		c.feed(20 * time.Second)

		c.requireCaughtUp(s, 10*time.Second)
		require.False(c, c.log.Has("partition released"))
	})
}

func TestAStopInAnOutageFitsTheDefaultGracePeriod(t *testing.T) {
	tier.Long(t)
	services := map[string]func(*sickCluster) *runningService{
		"ProcessAtomically": func(c *sickCluster) *runningService { return c.start(copyingServices["ProcessAtomically"]) },
		"handlers":          func(c *sickCluster) *runningService { return c.start(copyingServices["Run"]) },
		"a flow":            func(c *sickCluster) *runningService { return c.start(copyingServices["flow"]) },
		"a flow with standbys": func(c *sickCluster) *runningService {
			c.start(copyingServices["flow"], persistence.Standbys(1))
			return c.start(copyingServices["flow"], persistence.Standbys(1))
		},
		"a job": func(c *sickCluster) *runningService {
			s, _ := c.startJob(stream.Config{})
			return s
		},
	}

	// The outage begins under traffic, or during the start. The stop meets requests in flight, or retaken partitions.
	timings := []struct{ healthy, sick time.Duration }{
		{20 * time.Second, 4 * time.Second},
		{20 * time.Second, 70 * time.Second},
		{15 * time.Millisecond, 4 * time.Second},
		{40 * time.Millisecond, 12 * time.Second},
	}
	if testing.Short() {
		timings = timings[:1]
	}

	for serviceName, start := range services {
		for outageName, strike := range outagesAtAStop {
			for _, timing := range timings {
				t.Run(fmt.Sprintf("%s, %s after %v for %v", serviceName, outageName, timing.healthy, timing.sick), func(t *testing.T) {
					t.Parallel()
					inSickCluster(t, func(c *sickCluster) {
						testCtx := c.Ctx
						running, stop := context.WithCancel(testCtx)
						defer stop()
						c.network.SetRoundTrip(2 * time.Millisecond)
						c.Ctx = running
						s := start(c)
						c.Ctx = testCtx

						c.feed(timing.healthy)
						time.Sleep(timing.healthy % time.Second)
						c.Produce(0, "1")
						c.Produce(1, "1")
						strike(c)
						time.Sleep(timing.sick)

						stop()
						err := s.requireEnds(gracePeriod - time.Second)
						if _, isUnflushed := errors.AsType[*persistence.UnflushedError](err); timing.healthy >= time.Second && !isUnflushed {
							require.NoError(c, err)
						}
					})
				})
			}
		}
	}
}

func TestASlowFlushKeepsItsTimeAfterAHandoverThatHasTimedOut(t *testing.T) {
	inSickCluster(t, func(c *sickCluster) {
		flushSlowly := func(ctx context.Context, m *persistence.Module) error {
			return m.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
				_, err := p.Poll(ctx)
				if !errors.Is(err, persistence.ErrClosed) {
					return err
				}
				time.Sleep(20 * time.Second)
				return p.Write(ctx, persistence.NewSnapshot(nil, []byte("flushed"), []byte("yes")))
			})
		}

		// The peer stops answering, so it takes no partition over.
		peerNetwork := c.NewNetwork()
		c.start(copyingServices["flow"], persistence.Standbys(1), persistence.Kafka(peerNetwork.Opt()))
		testCtx := c.Ctx
		running, stop := context.WithCancel(testCtx)
		defer stop()
		c.Ctx = running
		s := c.start(flushSlowly, persistence.Standbys(1))
		c.Ctx = testCtx
		time.Sleep(time.Minute)
		defer peerNetwork.Disconnect()()

		began := time.Now()
		stop()
		require.NoError(c, s.requireEnds(time.Minute))
		require.Greater(c, time.Since(began), gracePeriod)
		require.Len(c, append(c.Read(c.State, 0), c.Read(c.State, 1)...), 1)
	})
}
