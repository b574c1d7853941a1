package blackbox

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// A member that is stopped while the coordinator keeps it waiting for others does
// not wait for them.
func TestCloseDoesNotWaitForAJoinThatIsNotAnswered(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		n := w.NewNetwork()
		join := n.All(kmsg.JoinGroup, kit.Hold)
		m := w.StartKafka(false, []kgo.Opt{n.Opt()})
		join.Await()
		began := time.Now()
		require.NoError(w, m.Stop())
		require.Less(w, time.Since(began), time.Second)
		join.Release()
	})
}

// While the group waits for a member that died, another one that is stopped leaves at once, and what it
// had is served elsewhere as soon as the group lets anybody have it.
func TestAMemberLeavesWhileTheGroupWaitsForADeadOne(t *testing.T) {
	inVirtualTime(t, 3, func(w *kit.Env, _ *kfake.Cluster) {
		session := kgo.SessionTimeout(30 * time.Second)
		leaving, dead := w.NewNetwork(), w.NewNetwork()
		a := w.StartKafka(false, []kgo.Opt{session, leaving.Opt()})
		a.OwnAll(3)
		b := w.StartKafka(false, []kgo.Opt{session, dead.Opt()})
		b.Own()
		dead.Cut()
		mark := leaving.Mark()
		began := time.Now()
		c := w.StartKafka(false, []kgo.Opt{session})
		w.Eventually("the first member waits, too", func() bool { return leaving.Count(mark, kmsg.JoinGroup) > 0 })
		stopped := time.Now()
		require.NoError(w, a.Stop())
		require.Less(w, time.Since(stopped), time.Second)
		c.OwnAll(3)
		require.Less(w, time.Since(began), 32*time.Second, "the session of the dead one")
	})
}

// What a service does itself when its partitions go is waited for.
func TestAMemberThatLeavesWaitsForTheUsersOwnCallback(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		flushed := make(chan error, 1)
		m := w.StartKafka(false, []kgo.Opt{kgo.OnPartitionsRevoked(func(ctx context.Context, cl *kgo.Client, _ map[string][]int32) {
			time.Sleep(5 * time.Second)
			flushed <- errors.Join(ctx.Err(), cl.Ping(ctx))
		})})
		m.Own()
		require.NoError(w, m.Stop())
		require.NoError(w, <-flushed)
	})
}

// Where many partitions can be expected, what takes them over is connected before the group has assigned any.
func TestAMemberConnectsBeforeItIsAssignedManyPartitions(t *testing.T) {
	const many = 20
	inVirtualTime(t, many, func(w *kit.Env, c *kfake.Cluster) {
		connected, asked := make(chan struct{}), 0
		c.ControlKey(kmsg.DescribeTransactions.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			c.KeepControl()
			if asked += len(r.(*kmsg.DescribeTransactionsRequest).TransactionalIDs); asked == many {
				close(connected)
			}
			return nil, nil, false
		})
		c.ControlKey(kmsg.JoinGroup.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
			c.SleepControl(func() { <-connected })
			return nil, nil, false
		})
		m := w.Start(false)
		m.Own()
		require.NoError(w, m.Stop())
	})
}

// A static member of KIP-848 leaves its place to its next process at once. The broker
// takes that only from one that names its instance, as here.
func TestAStaticMemberLeavesItsPlaceToItsNextProcess(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		c.ControlKey(kmsg.ConsumerGroupHeartbeat.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			c.KeepControl()
			beat := r.(*kmsg.ConsumerGroupHeartbeatRequest)
			if beat.MemberEpoch != -2 || beat.InstanceID != nil {
				return nil, nil, false
			}
			refusal := beat.ResponseKind().(*kmsg.ConsumerGroupHeartbeatResponse)
			refusal.ErrorCode = kerr.InvalidRequest.Code
			return refusal, nil, true
		})
		kafka := []kgo.Opt{kgo.InstanceID("one"), kgo.ServerSideBalancer(), kgo.Balancers(kgo.StickyBalancer())}
		for range 2 {
			m := w.StartKafka(false, kafka)
			m.Own()
			require.NoError(w, m.Stop())
		}
	})
}

// After a crash the group keeps the place of a static member of KIP-848 until its session is over, also for a process
// whose own first answer was lost. A twin that lives keeps it for good.
func TestAStaticMemberWaitsForItsPlace(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		static := []kgo.Opt{kgo.InstanceID("one"), kgo.ServerSideBalancer(), kgo.Balancers(kgo.StickyBalancer())}
		net := w.NewNetwork()
		crashed := w.StartKafka(false, append(static, net.Opt()))
		crashed.Own()
		net.Cut()
		m := w.StartKafka(false, static)
		m.Own()

		began := time.Now()
		twin := w.StartKafka(false, static)
		<-twin.Done()
		require.ErrorIs(w, twin.Wait(), kerr.UnreleasedInstanceID)
		require.Greater(w, time.Since(began), time.Minute)
		require.NoError(w, m.Stop())
		net.Reconnect()
		_ = crashed.Stop()
	})
}

// What goes wrong when the member is told to end is in its log.
func TestAFailureOfTheLastFlushIsTold(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		book, begun := w.LogRecorder(), make(chan struct{})
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			close(begun)
			_, _ = p.Poll(ctx)
			return errors.New("the last flush failed")
		}, nil, persistence.Logger(book.Logger()))
		kit.Await(w, begun)
		_ = m.Stop()
		require.True(w, book.Has("the last flush failed"))
	})
}

func TestAHandlerThatEndsItsGoroutineEndsRun(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		m := w.Handle(func(context.Context, *persistence.Partition) error {
			runtime.Goexit()
			return nil
		}, nil)
		require.EqualError(w, m.Wait(), "persistence: the handler of partition 0 of "+w.Input+" failed: called runtime.Goexit, for example through t.FailNow")
	})
}

// The group goes on without a handler that does not return. When the member ends, it is named, and not those that have returned.
func TestAHandlerThatIgnoredARevokeIsNamedInTheEnd(t *testing.T) {
	inVirtualTime(t, 2, func(w *kit.Env, _ *kfake.Cluster) {
		goOn := make(chan struct{})
		defer close(goOn)
		m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
			err := poll(ctx, p)
			if errors.Is(err, persistence.ErrRevoked) {
				<-goOn // whatever ctx says
			}
			return err
		}, nil, persistence.RevokeTimeout(time.Second))
		w.Eventually("it serves both", func() bool { return len(m.Module.Health().Partitions) == 2 && m.Module.Health().Ready() == nil })
		moved := w.Start(false).Own()
		m.Cancel()
		require.ErrorContains(w, m.Wait(), fmt.Sprintf("the handlers of partitions [%d] of %s did not return", moved.ID(), w.Input))
	})
}

// A refused partition is looked at again and again, which takes as long as the brokers do.
func TestAMemberEndsAtOnceWhileItLooksAtARefusedPartition(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Put("a", "1")
		n := w.NewNetwork()
		m := w.StartKafka(false, []kgo.Opt{n.Opt()}, persistence.OnMismatch(persistence.OffsetMissing, persistence.Refuse))
		w.Eventually("it is refused", func() bool {
			h := m.Module.Health()
			return len(h.Partitions) == 1 && h.Partitions[0].Stage == persistence.StageRefused
		})
		look := n.All(kmsg.OffsetFetch, kit.Hold)
		look.Await()
		began := time.Now()
		require.NoError(w, m.Stop())
		require.Less(w, time.Since(began), time.Second)
		look.Release()
	})
}
