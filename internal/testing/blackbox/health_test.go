package blackbox

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"runtime"
	"runtime/debug"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// A member without heartbeat responses may have been evicted.
func TestAMemberWithoutHeartbeatsForASessionTimeoutIsNotReady(t *testing.T) {
	healthTest(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		n := w.NewNetwork()
		m := w.StartKafka(false, []kgo.Opt{n.Opt(), kgo.SessionTimeout(10 * time.Second)})
		ready := func() bool { return m.Module.Health().Ready() == nil }
		m.Own()
		w.Eventually("the member is ready", ready)
		n.Cut()
		time.Sleep(5 * time.Second)
		require.NoError(w, m.Module.Health().Ready(), "the session has not expired yet")
		time.Sleep(6 * time.Second)
		require.ErrorContains(w, m.Module.Health().Ready(), "not a member of the group")
		n.Reconnect()
		w.Eventually("the member is ready again", ready)
	})
}

// A member is alive throughout, and ready once all its partitions are served.
func TestHealthFollowsAPartitionFromTakeoverToServing(t *testing.T) {
	healthTest(t, 2, func(w *kit.Env, _ *kfake.Cluster) {
		w.Seed()
		w.Put("a", "1", "b", "1")
		recovering, unblock := make(chan struct{}), make(chan struct{})
		release := sync.OnceFunc(func() { close(unblock) })
		defer release()
		n := w.NewNetwork()
		join := n.Next(kmsg.JoinGroup, kit.Hold)
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			n := 0
			_, err := p.Recover(ctx, func(persistence.Snapshot) error {
				if n++; p.ID() == 0 && n == 2 {
					close(recovering)
					<-unblock
				}
				return nil
			}, func() {})
			for err == nil {
				_, err = p.Poll(ctx)
			}
			return err
		}, []kgo.Opt{n.Opt()})
		join.Await()
		require.ErrorContains(w, m.Module.Health().Ready(), "not a member of the group")
		require.NoError(w, m.Module.Health().Alive())
		join.Release()

		<-recovering
		w.Eventually("partition 1 serves", func() bool {
			h := m.Module.Health()
			return len(h.Partitions) == 2 && h.Partitions[1].Stage == persistence.StageServing
		})
		h := m.Module.Health()
		require.True(w, h.Joined)
		require.Equal(w, persistence.StageRecovery, h.Partitions[0].Stage)
		require.EqualValues(w, 4, h.Partitions[0].Recovery.Target)
		require.EqualError(w, h.Ready(), "partition 0: recovery: at offset 0 of 4, 0 snapshots")
		require.NoError(w, h.Alive())

		release()
		w.Eventually("all partitions are served", func() bool { return m.Module.Health().Ready() == nil })
		text, err := json.Marshal(m.Module.Health().Partitions[0])
		require.NoError(w, err)
		require.Contains(w, string(text), `"Stage":"serving"`)

		require.NoError(w, m.Stop())
		h = m.Module.Health()
		require.NoError(w, h.Err, "a graceful stop is not a failure")
		require.Error(w, h.Ready())
		require.NoError(w, h.Alive())
	})
}

// A member whose first SyncGroup meets another rebalance has a generation and has heard from the coordinator. It does not
// know its partitions and standbys yet.
func TestAMemberIsNotReadyBeforeItsFirstAssignment(t *testing.T) {
	for name, standbys := range map[string]int{"without standbys": 0, "with standbys": 1} {
		t.Run(name, func(t *testing.T) {
			healthTest(t, 1, func(w *kit.Env, cluster *kfake.Cluster) {
				var refused atomic.Bool
				cluster.ControlKey(kmsg.SyncGroup.Int16(), func(req kmsg.Request) (kmsg.Response, error, bool) {
					refused.Store(true)
					resp := req.ResponseKind().(*kmsg.SyncGroupResponse)
					resp.ErrorCode = kerr.RebalanceInProgress.Code
					return resp, nil, true
				})
				n := w.NewNetwork()
				syncGroup := n.NextThat(kmsg.SyncGroup, kit.Hold, func(kmsg.Request) bool { return refused.Load() })
				m := w.StartKafka(false, []kgo.Opt{n.Opt()}, persistence.Standbys(standbys))
				syncGroup.Await()
				require.ErrorContains(w, m.Module.Health().Ready(), "not a member of the group")

				syncGroup.Release()
				m.Own()
				w.Eventually("the member is ready", func() bool { return m.Module.Health().Ready() == nil })
			})
		})
	}
}

// kgo keeps the member ID and the generation of an evicted member until it has rejoined.
func TestAnEvictedMemberIsNotReadyBeforeItsNextAssignment(t *testing.T) {
	healthTest(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		n := w.NewNetwork()
		m := w.StartKafka(false, []kgo.Opt{n.Opt()})
		m.Own()

		join := n.Next(kmsg.JoinGroup, kit.Hold)
		n.MakeZombie(sealed.Open(m.Module).Client()).Release()
		join.Await()
		require.ErrorContains(w, m.Module.Health().Ready(), "not a member of the group")

		join.Release()
		m.Own()
		w.Eventually("the member is ready again", func() bool { return m.Module.Health().Ready() == nil })
	})
}

// If a member without partitions learns of its eviction from JoinGroup, kgo rejoins with a new ID and calls no callback.
func TestAnEvictedSpareIsNotReadyBeforeItsNextAssignment(t *testing.T) {
	healthTest(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Start(false).Own()
		n := w.NewNetwork()
		spare := w.StartKafka(false, []kgo.Opt{n.Opt()})
		ready := func() bool { return spare.Module.Health().Ready() == nil }
		w.Eventually("the spare is ready", ready)

		join := n.Next(kmsg.JoinGroup, kit.Hold)
		sealed.Open(spare.Module).Client().ForceRebalance()
		join.Await()
		id, _ := sealed.Open(spare.Module).Client().GroupMetadata()
		w.Evict(id)

		syncGroup := n.Next(kmsg.SyncGroup, kit.Hold)
		join.Release()
		syncGroup.Await()
		require.ErrorContains(w, spare.Module.Health().Ready(), "not a member of the group")

		syncGroup.Release()
		w.Eventually("the spare is ready again", ready)
	})
}

// A rebalance would otherwise take all members out of a load balancer at once.
func TestAMemberStaysReadyDuringARebalance(t *testing.T) {
	healthTest(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		n := w.NewNetwork()
		m := w.StartKafka(false, []kgo.Opt{n.Opt()})
		m.Own()
		w.Eventually("the member is ready", func() bool { return m.Module.Health().Ready() == nil })

		syncGroup := n.Next(kmsg.SyncGroup, kit.Hold)
		defer syncGroup.Release()
		sealed.Open(m.Module).Client().ForceRebalance()
		syncGroup.Await()
		require.NoError(w, m.Module.Health().Ready())
	})
}

// A member without partitions is a spare, and is ready.
func TestAMemberWithoutPartitionsIsReady(t *testing.T) {
	for name, protocol := range map[string][]kgo.Opt{"classic": nil, "KIP-848": {kgo.ServerSideBalancer()}} {
		t.Run(name, func(t *testing.T) {
			healthTest(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
				a := w.StartKafka(false, protocol)
				a.Own()
				b := w.StartKafka(false, protocol)
				w.Eventually("both members are ready", func() bool {
					return a.Module.Health().Ready() == nil && b.Module.Health().Ready() == nil
				})
				w.Eventually("one member has the partition", func() bool {
					return len(a.Module.Health().Partitions)+len(b.Module.Health().Partitions) == 1
				})
			})
		})
	}
}

// A member is alive while its recovery is blocked. Once the recovery has failed as stalled, it is not
// alive until a retry succeeds.
func TestAStalledRecoveryIsNotAlive(t *testing.T) {
	healthTest(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Seed()
		f := w.Foreign("migration")
		f.Begin("open", "1")
		var failed atomic.Bool
		again := make(chan struct{})
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			nothing := func(persistence.Snapshot) error { return nil }
			_, err := p.Recover(ctx, nothing, func() {})
			failed.Store(true)
			<-again
			if stalled := (*persistence.RecoveryStalledError)(nil); errors.As(err, &stalled) {
				_, err = p.Recover(ctx, nothing, func() {})
			}
			for err == nil {
				_, err = p.Poll(ctx)
			}
			return err
		}, nil, persistence.RecoveryStallTimeout(20*time.Second))
		w.Eventually("the recovery has started", func() bool {
			h := m.Module.Health()
			return len(h.Partitions) == 1 && h.Partitions[0].Recovery != nil && h.Partitions[0].Recovery.Target > 0
		})
		time.Sleep(15 * time.Second)
		require.NoError(w, m.Module.Health().Alive(), "the stall timeout has not expired yet")
		require.Error(w, m.Module.Health().Ready())
		w.Eventually("the recovery has failed", failed.Load)
		var stalled *persistence.RecoveryStalledError
		require.ErrorAs(w, m.Module.Health().Alive(), &stalled)
		require.ErrorAs(w, m.Module.Health().Ready(), &stalled)
		f.End(kgo.TryAbort)
		close(again)
		w.Eventually("the member is ready after the retry", func() bool { return m.Module.Health().Ready() == nil })
		require.NoError(w, m.Module.Health().Alive())
	})
}

// Ready and Alive keep returning the error that ended Run.
func TestAFailedRunIsNotAlive(t *testing.T) {
	healthTest(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		m := w.Handle(func(context.Context, *persistence.Partition) error { return kit.ErrDone }, nil)
		require.ErrorIs(w, m.Wait(), kit.ErrDone)
		require.ErrorIs(w, m.Module.Health().Alive(), kit.ErrDone)
		require.ErrorIs(w, m.Module.Health().Ready(), kit.ErrDone)
	})
	healthTest(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		require.NoError(w, c.DeleteTopic(w.Input))
		began := time.Now()
		m := w.Start(false)
		require.Error(w, m.Wait())
		require.Less(w, time.Since(began), 15*time.Second)
		require.ErrorContains(w, m.Module.Health().Alive(), "does not exist", "the checks before joining count")
	})
}

// A handler that stops polling while records wait is reported once. The member is not alive until the
// handler polls again.
func TestAStuckHandlerIsReported(t *testing.T) {
	tier.Long(t)
	healthTest(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Seed()
		w.Put("a", "1")
		reports := make(chan persistence.HandlerStuckError, 10)
		stuck, unblock := make(chan struct{}), make(chan struct{})
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			_, err := p.Poll(ctx)
			close(stuck)
			<-unblock
			for err == nil {
				_, err = p.Poll(ctx)
			}
			return err
		}, nil, persistence.HandlerTimeout(10*time.Second, persistence.Report),
			persistence.WithTrace(persistence.Trace{HandlerStuck: func(e persistence.HandlerStuckError) { reports <- e }}))
		w.Produce(0, "first")
		<-stuck
		time.Sleep(30 * time.Second) // three times HandlerTimeout
		require.Empty(w, reports, "no records are waiting")
		w.Produce(0, "second", "third")
		e := <-reports
		require.GreaterOrEqual(w, e.Records, 1)
		require.GreaterOrEqual(w, e.Stuck, 10*time.Second)
		var found *persistence.HandlerStuckError
		require.ErrorAs(w, m.Module.Health().Alive(), &found)
		require.ErrorContains(w, found, "is stuck: ")
		time.Sleep(time.Minute) // long enough for several reports
		require.Empty(w, reports, "the handler is reported only once")
		close(unblock)
		w.Eventually("the member is alive again", func() bool { return m.Module.Health().Alive() == nil })
		require.NoError(w, m.Stop())
	})
}

// With EndRun a stuck handler ends Run, so that others get the partitions.
func TestAStuckHandlerEndsRun(t *testing.T) {
	healthTest(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Produce(0, "first")
		stuck, unblock := make(chan struct{}), make(chan struct{})
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			_, _ = p.Poll(ctx)
			close(stuck)
			<-unblock // ignores ctx
			return nil
		}, nil, persistence.HandlerTimeout(10*time.Second, persistence.EndRun))
		<-stuck
		w.Produce(0, "second")
		other := w.Start(false)
		defer close(unblock)
		err := m.Wait()
		var found *persistence.HandlerStuckError
		require.ErrorAs(w, err, &found)
		require.ErrorContains(w, err, "the handlers of partitions [0] of")
		other.Own()
	})
}

// An HTTP endpoint may encode Health directly, or embed it in a struct.
func TestHealthIsReadableAsJSON(t *testing.T) {
	healthTest(t, 2, func(w *kit.Env, _ *kfake.Cluster) {
		network := w.NewNetwork()
		network.All(kmsg.JoinGroup, kit.Hold)
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			if p.ID() == 1 {
				return errdefs.RefusePartition(errNewer)
			}
			return poll(ctx, p)
		}, []kgo.Opt{network.Opt()})
		var got struct {
			Joined     bool
			Missing    string
			Pod        string
			Partitions []struct{ Topic, Stage, Why string }
		}
		decode := func() {
			text, err := json.Marshal(struct {
				persistence.Health
				Pod string
			}{m.Module.Health(), "a"})
			require.NoError(w, err)
			require.NoError(w, json.Unmarshal(text, &got))
		}
		decode()
		require.Equal(w, "not a member of the group", got.Missing)
		require.NotNil(w, got.Partitions)
		network.Heal()
		w.Eventually("one partition serves, and one is refused", func() bool {
			decode()
			return len(got.Partitions) == 2 && got.Partitions[0].Stage == "serving" && got.Partitions[1].Stage == "refused"
		})
		require.True(w, got.Joined)
		require.Equal(w, "a", got.Pod)
		require.Equal(w, w.Input, got.Partitions[0].Topic)
		require.Equal(w, "refused by the handler: the state is of version 2", got.Partitions[1].Why)
		require.Equal(w, "partition 1: refused: refused by the handler: the state is of version 2", got.Missing)
	})
}

// unmarshalableError is an error that encoding/json cannot encode.
type unmarshalableError struct{ Retry func() }

func (unmarshalableError) Error() string { return "the store is closed" }

func TestHealthWithAnyErrorIsReadableAsJSON(t *testing.T) {
	healthTest(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Seed()
		failed, unblock := make(chan struct{}), make(chan struct{})
		release := sync.OnceFunc(func() { close(unblock) })
		defer release()
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			_, err := p.Recover(ctx, func(persistence.Snapshot) error { return unmarshalableError{} }, func() {})
			close(failed)
			<-unblock
			return err
		}, nil)
		var got struct {
			Err        string
			Partitions []struct {
				Err      string
				Recovery struct{ Err string }
			}
		}
		decode := func() {
			text, err := json.Marshal(m.Module.Health())
			require.NoError(w, err)
			require.NoError(w, json.Unmarshal(text, &got))
		}
		<-failed
		decode()
		require.Len(w, got.Partitions, 1)
		require.Equal(w, "the store is closed", got.Partitions[0].Err)
		require.Equal(w, "the store is closed", got.Partitions[0].Recovery.Err)
		require.ErrorAs(w, m.Module.Health().Partitions[0].Err, new(unmarshalableError))
		release()
		<-m.Done()
		decode()
		require.Contains(w, got.Err, "the store is closed")
	})
}

// The operator is warned before the process runs out of memory.
func TestHighMemoryUseIsLoggedOnce(t *testing.T) {
	tier.Long(t)
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(1 << 20))
	runtime.GC()
	healthTest(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		var log strings.Builder
		m := w.Start(false, persistence.Logger(slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))))
		m.Own()
		time.Sleep(time.Minute)
		require.NoError(w, m.Stop())
		require.Equal(w, 1, strings.Count(log.String(), "memory use is above 85%"), log.String())
		require.Contains(w, log.String(), "limit=1048576")
	})
}
