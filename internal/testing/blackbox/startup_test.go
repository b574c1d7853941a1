package blackbox

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// The limits leave room for the connections that kgo opens to randomly chosen brokers, and for lookups that wait for
// another partition's request. They leave out each connection's check of the cluster's ID, because chance decides how many
// connections a start opens one after another.
func TestRoundTripsOfAStartDoNotGrowWithBrokersOrPartitions(t *testing.T) {
	tier.Long(t)

	const firstStartLimit, restartLimit, takeoverLimit = 36, 30, 22
	for _, size := range []struct{ brokers, partitions int }{{1, 2}, {6, 2}, {12, 8}} {
		t.Run(fmt.Sprintf("%d brokers/%d partitions", size.brokers, size.partitions), func(t *testing.T) {
			t.Parallel()
			faketest.Bubble(t, func(t *testing.T) {
				w := newWideCluster(t, size.brokers, 2, int32(size.partitions))
				_, err := kadm.NewClient(w.Admin).DeleteTopic(w.Ctx, w.State)
				require.NoError(t, err)
				check := func(what string, limit int, since time.Time) {
					trips := int(time.Since(since) / wideRoundTrip)
					t.Logf("%s: %d round trips", what, trips)
					require.LessOrEqual(t, trips, limit, what)
				}
				assigned := make(chan time.Time, 100)
				// start returns once every partition has delivered a record.
				start := func(what string, limit int) *kit.Member {
					for id := range w.Partitions {
						w.Produce(id, what)
					}
					began := time.Now()
					distant := w.DistantWithInstantClusterCheck(wideRoundTrip)
					m := w.StartKafka(false, []kgo.Opt{distant, kgo.FetchMaxWait(wideRoundTrip), kgo.WithHooks(syncHook(assigned))},
						persistence.CreateSnapshotTopic(1, nil), persistence.Logger(slog.New(slog.DiscardHandler)))
					owners := m.OwnAll(size.partitions)
					for _, o := range owners {
						o.Events(t, 1)
					}
					check(what, limit, began)
					for _, o := range owners {
						require.NoError(t, o.Write(w.Ctx, value(what)))
					}
					return m
				}
				require.NoError(t, start("first start", firstStartLimit).Stop())
				running := start("restart", restartLimit)

				other := w.Start(false, persistence.Logger(slog.New(slog.DiscardHandler)))
				other.OwnAll(size.partitions / 2)
				time.Sleep(2 * time.Second) // the rebalance ends, and cached lookups expire
				for len(assigned) > 0 {
					<-assigned
				}
				require.NoError(t, other.Stop())
				running.OwnAll(size.partitions / 2)
				check("takeover until recovered", takeoverLimit, kit.Await(t, assigned))
			})
		})
	}
}

// Virtual time stops while a goroutine waits for a lock. A start that slept would therefore hang an application's test, if that
// waits for its first partition in a sync.Once.
func TestAStartTakesNoTimeIfTheNetworkTakesNone(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		began := time.Now()
		takenOver := make(chan time.Time, 1)
		w.Start(false, persistence.WithTrace(persistence.Trace{
			TakenOver: func(persistence.TakeoverInfo) { takenOver <- time.Now() },
		}))

		require.Zero(w, kit.Await(w, takenOver).Sub(began))
	})
}

// syncHook receives the time of each SyncGroup response.
type syncHook chan time.Time

func (h syncHook) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, _ kgo.BrokerE2E) {
	if kmsg.Key(key) == kmsg.SyncGroup {
		h <- time.Now()
	}
}

// Another party may have created the snapshot topic so recently that the metadata does not show it.
func TestAMemberThatMayNotCreateTopicsWaitsForANewSnapshotTopic(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		adm := kadm.NewClient(w.Admin)
		_, err := adm.DeleteTopic(w.Ctx, w.State)
		require.NoError(t, err)
		refused := make(chan struct{})
		c.ControlKey(kmsg.CreateTopics.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			defer close(refused)
			resp := r.ResponseKind().(*kmsg.CreateTopicsResponse)
			resp.Topics = []kmsg.CreateTopicsResponseTopic{{Topic: w.State, ErrorCode: kerr.TopicAuthorizationFailed.Code}}
			return resp, nil, true
		})
		m := w.Start(false, persistence.CreateSnapshotTopic(1, nil))
		kit.Await(t, refused)
		time.Sleep(100 * time.Millisecond)
		w.CreateTopic(w.State, 1, map[string]string{"cleanup.policy": "compact"})
		require.NoError(t, m.Own().Write(w.Ctx, value("1")))
	})
}

// kgo gives up on a request whose dial has failed if it then picks the same broker again. Concurrent lookups
// share its rotation, so that can happen although other brokers are up.
func TestAMemberStartsWhileOneSeedBrokerIsDown(t *testing.T) {
	tier.Long(t)
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		const down = "localhost:1"
		dial := func(ctx context.Context, network, address string) (net.Conn, error) {
			if address == down {
				return nil, &net.OpError{Op: "dial", Net: network, Err: syscall.ECONNREFUSED}
			}
			return w.Dial(ctx, network, address)
		}
		for range 20 {
			m := w.StartKafka(false, []kgo.Opt{kgo.SeedBrokers(down, w.Brokers[0]), kgo.Dialer(dial)}, persistence.Logger(slog.New(slog.DiscardHandler)))
			m.Own()
			require.NoError(w, m.Stop())
		}
	})
}
