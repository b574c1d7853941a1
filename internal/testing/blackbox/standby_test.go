package blackbox

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

const (
	standbySession = 6 * time.Second
	// Restoring a partition takes two seconds.
	seededKeys, seededBytes = 100, 2000
	standbyBandwidth        = seededKeys * seededBytes / 2
)

// standbyGroup runs members that count the events of each partition, and records their takeovers.
type standbyGroup struct {
	*kit.Env
	produced int // events in each partition

	mu        sync.Mutex
	serving   map[int32]*standbyMember
	stoppedAt map[int32]time.Time
	takeovers []standbyTakeover
}

type standbyTakeover struct {
	Read     int64 // records read from Kafka
	Downtime time.Duration
}

type standbyMember struct {
	*kit.Member
	network *kit.Network
	log     *kit.LogRecorder
	failure atomic.Pointer[error] // ends the handlers at their next event
}

func standbyTest(t *testing.T, partitions int32, test func(t *testing.T, g *standbyGroup)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Second) }) // kgo may still be dialing for a killed member
		backend, _ := kit.Virtual(t)
		g := &standbyGroup{Env: kit.NewEnv(t, backend, partitions), serving: map[int32]*standbyMember{}, stoppedAt: map[int32]time.Time{}}
		g.Ctx = t.Context()
		test(t, g)
	})
}

func (g *standbyGroup) kafka(network *kit.Network, more ...kgo.Opt) []kgo.Opt {
	return append(more, network.Opt(), kgo.HeartbeatInterval(500*time.Millisecond), kgo.SessionTimeout(standbySession), kgo.FetchMaxWait(500*time.Millisecond),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerBatchMaxBytes(20_000))
}

// start runs a member with one standby, unless opts say otherwise.
func (g *standbyGroup) start(kafka []kgo.Opt, opts ...persistence.Option) *standbyMember {
	return g.startOn(g.NewNetwork(), kafka, opts...)
}

func (g *standbyGroup) startOn(network *kit.Network, kafka []kgo.Opt, opts ...persistence.Option) *standbyMember {
	m := &standbyMember{network: network, log: g.LogRecorder()}
	network.LimitBandwidth(standbyBandwidth)
	var read sync.Map
	opts = append([]persistence.Option{persistence.Standbys(1), persistence.CommitInterval(5 * time.Second), persistence.Logger(m.log.Logger()),
		persistence.WithTrace(persistence.Trace{RecoveryDone: func(i persistence.RecoveryInfo) { read.Store(i.Partition, i.Records) }})}, opts...)
	m.Member = g.Handle(func(ctx context.Context, p *persistence.Partition) error {
		count, keys := 0, 0
		if _, err := p.Recover(ctx, func(s persistence.Snapshot) (err error) {
			if keys++; string(s.Key) == "count" {
				count, err = strconv.Atoi(string(s.Value))
			}
			return err
		}, func() { count, keys = 0, 0 }); err != nil {
			return err
		}
		records, _ := read.Load(p.ID())
		g.began(m, p.ID(), records)
		defer g.ended(m, p.ID())
		var batch persistence.Batch
		for ; keys < seededKeys; keys++ {
			batch.Snapshots = append(batch.Snapshots, persistence.NewSnapshot(nil, fmt.Append(nil, keys), make([]byte, seededBytes)))
		}
		for {
			if err := p.Apply(ctx, batch); err != nil {
				return err
			}
			events, err := p.Poll(ctx)
			if failure := m.failure.Load(); failure != nil {
				return *failure
			} else if err != nil {
				return err
			}
			count += len(events)
			last := events[len(events)-1]
			batch = persistence.Batch{Snapshots: []persistence.Snapshot{persistence.NewSnapshot(last, []byte("count"), fmt.Append(nil, count))}, Through: last}
		}
	}, g.kafka(network, kafka...), opts...)
	return m
}

func (g *standbyGroup) began(m *standbyMember, id int32, read any) {
	g.mu.Lock()
	defer g.mu.Unlock()
	records, _ := read.(int64)
	g.serving[id] = m
	if at, ok := g.stoppedAt[id]; ok {
		g.takeovers = append(g.takeovers, standbyTakeover{records, time.Since(at)})
	}
}

func (g *standbyGroup) ended(m *standbyMember, id int32) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.serving[id] == m {
		delete(g.serving, id)
		g.stoppedAt[id] = time.Now()
	}
}

func (g *standbyGroup) kill(m *standbyMember) {
	m.network.Cut()
	for id := range g.Partitions {
		g.ended(m, id)
	}
}

func (g *standbyGroup) served(m *standbyMember) (ids []int32) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for id := range g.Partitions {
		if g.serving[id] == m {
			ids = append(ids, id)
		}
	}
	return ids
}

// produce writes an event to each partition, and lets a little time pass.
func (g *standbyGroup) produce() {
	for id := range g.Partitions {
		g.Produce(id, "event")
	}
	g.produced++
	time.Sleep(200 * time.Millisecond)
}

// produceUntil keeps the group under load until the condition holds.
func (g *standbyGroup) produceUntil(what string, condition func() bool) {
	g.Helper()
	for deadline := time.Now().Add(kit.Timeout); !condition(); g.produce() {
		require.True(g, time.Now().Before(deadline), what)
	}
}

// balance waits until the members serve equal shares and all their copies are warm. It checks that every event has
// been counted once, and returns the takeovers since the last call.
func (g *standbyGroup) balance(members ...*standbyMember) []standbyTakeover {
	g.Helper()
	g.produceUntil("the group is balanced and warm", func() bool {
		if g.hasUnstartedStandbys(members) {
			return false
		}
		return !slices.ContainsFunc(members, func(m *standbyMember) bool {
			h := m.Module.Health()
			return len(g.served(m)) != int(g.Partitions)/len(members) || h.Ready() != nil ||
				h.Store != nil && slices.ContainsFunc(h.Store.Copies, func(c persistence.CopyHealth) bool { return (c.Standby || c.Owned) && (!c.Warm || c.Keys < seededKeys) })
		})
	})
	g.produce()
	for id := range g.Partitions {
		g.Eventually("all events are committed", func() bool { return g.Committed(id).Offset == int64(g.produced) })
		require.Equal(g, strconv.Itoa(g.produced), g.Values(id)["count"])
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	takeovers := g.takeovers
	g.takeovers = nil
	return takeovers
}

// hasUnstartedStandbys reports whether the group has assigned more standbys than the members are following.
func (g *standbyGroup) hasUnstartedStandbys(members []*standbyMember) bool {
	if len(members) < 2 || g.describe().Protocol != "copartition-warm" {
		return false
	}
	standbys := int32(0)
	for _, m := range members {
		if local := m.Module.Health().Store; local != nil {
			for _, c := range local.Copies {
				if c.Standby {
					standbys++
				}
			}
		}
	}
	return standbys < g.Partitions
}

// requireWarm checks that there were takeovers, and that each was quick and did not restore its partition.
func (g *standbyGroup) requireWarm(takeovers []standbyTakeover, limit time.Duration) {
	g.Helper()
	require.NotEmpty(g, takeovers)
	g.Logf("takeovers: %+v", takeovers)
	for _, takeover := range takeovers {
		require.Less(g, takeover.Read, int64(seededKeys/4))
		require.LessOrEqual(g, takeover.Downtime, limit)
	}
}

func (g *standbyGroup) describe() kadm.DescribedGroup {
	groups, err := kadm.NewClient(g.Admin).DescribeGroups(g.Ctx, g.Group)
	require.NoError(g, err)
	return groups[g.Group]
}

// stop shuts a member down under load, and returns how long that took.
func (g *standbyGroup) stop(m *standbyMember) time.Duration {
	began, took := time.Now(), make(chan time.Duration, 1)
	go func() {
		_ = m.Stop()
		took <- time.Since(began)
	}()
	g.produceUntil("the member has stopped", func() bool { return len(took) > 0 })
	require.NoError(g, m.Wait())
	return <-took
}

// startCold starts a member that can read no snapshots until the fault is released.
func (g *standbyGroup) startCold(kafka []kgo.Opt, opts ...persistence.Option) (*standbyMember, *kit.Fault) {
	network := g.NewNetwork()
	fault := network.EmptyFetches(g.State, -1)
	return g.startOn(network, kafka, opts...), fault
}

func (m *standbyMember) generation() int32 {
	_, generation := sealed.Open(m.Module).Client().GroupMetadata()
	return generation
}

const plannedDowntime = 500 * time.Millisecond

func TestPartitionsMoveToWarmMembers(t *testing.T) {
	tier.Long(t)
	for _, variant := range []string{"plain", "static", "two inputs"} {
		t.Run(variant, func(t *testing.T) {
			standbyTest(t, 6, func(t *testing.T, g *standbyGroup) {
				if variant == "two inputs" {
					g.Secondary = []string{g.Input + "-2"}
					g.CreateTopic(g.Secondary[0], g.Partitions, nil)
				}
				start := func(name string, opts ...persistence.Option) *standbyMember {
					if variant == "static" {
						return g.start([]kgo.Opt{kgo.InstanceID(name)}, opts...)
					}
					return g.start(nil, opts...)
				}
				a := start("a")
				g.balance(a)
				disk := persistence.LocalStore(store.Memory(1 << 20))
				b, c := start("b"), start("c", disk)
				g.requireWarm(g.balance(a, b, c), plannedDowntime)

				before := g.served(c)
				require.Less(t, g.stop(c), 2*time.Second)
				g.requireWarm(g.balance(a, b), plannedDowntime)
				require.Len(t, g.describe().Members, 2)

				c = start("c", disk)
				g.requireWarm(g.balance(a, b, c), plannedDowntime)
				require.Len(t, g.served(c), len(before))
				for _, id := range g.served(c) {
					require.False(t, c.log.Has("loaded the local copy", fmt.Sprint("partition=", id)), "a restarted member receives partitions that are on its disk")
				}

				g.kill(a)
				g.requireWarm(g.balance(b, c), standbySession+time.Second)
				generation := b.generation()
				time.Sleep(30 * time.Second)
				require.Equal(t, generation, b.generation())
			})
		})
	}
}

func TestOwnersServeUntilANewMemberIsWarm(t *testing.T) {
	tier.Long(t)
	standbyTest(t, 2, func(t *testing.T, g *standbyGroup) {
		a := g.start(nil)
		g.balance(a)
		b, fault := g.startCold(nil, persistence.WarmUpTimeout(20*time.Second))
		time.Sleep(10 * time.Second)
		require.ErrorContains(t, b.Module.Health().Ready(), "warming up the copies of partitions [0 1]")
		generation := a.generation()

		time.Sleep(time.Minute)
		require.Empty(t, g.balance(a))
		require.Equal(t, generation, a.generation())
		require.NoError(t, b.Module.Health().Ready())
		require.True(t, b.log.Has("not warm after WarmUpTimeout"))

		fault.Release()
		g.requireWarm(g.balance(a, b), plannedDowntime)
	})
}

func TestASlowMemberReceivesItsPartitionsAfterTheTimeLimit(t *testing.T) {
	tier.Long(t)
	standbyTest(t, 2, func(t *testing.T, g *standbyGroup) {
		a := g.start(nil)
		g.balance(a)
		b := g.start([]kgo.Opt{kgo.FetchMaxBytes(50_000), kgo.FetchMaxPartitionBytes(25_000)}, persistence.WarmUpTimeout(time.Second))
		b.network.LimitBandwidth(standbyBandwidth / 5)
		takeovers := g.balance(a, b)
		require.Len(t, takeovers, 1)
		require.Greater(t, takeovers[0].Downtime, plannedDowntime)
	})
}

func TestAStandbyOfAnEmptiedLogBecomesWarm(t *testing.T) {
	standbyTest(t, 2, func(t *testing.T, g *standbyGroup) {
		idle := func() *kit.Member {
			return g.Start(false, persistence.Standbys(1), persistence.OnMismatch(persistence.SnapshotsEmptied, persistence.Accept))
		}
		for id := range g.Partitions {
			require.NoError(t, g.Admin.ProduceSync(g.Ctx, g.Records(id, "a", "1", "b", "1")...).FirstErr())
			g.DeleteRecords(g.State, id, 2)
		}
		idle().OwnAll(2)
		b := idle()
		b.Own()
		time.Sleep(time.Second)
		require.NoError(t, b.Module.Health().Ready())
	})
}

func TestStaleCopiesAreLogged(t *testing.T) {
	standbyTest(t, 1, func(t *testing.T, g *standbyGroup) {
		g.balance(g.start(nil))
		b := g.start(nil)
		g.produceUntil("b has a copy", func() bool { return b.log.Has("loaded the local copy") })
		fault := b.network.EmptyFetches(g.State, -1)
		g.produceUntil("b warns", func() bool { return b.log.Has("local copies are stale", "partitions=[0]") })
		fault.Release()
		g.produceUntil("b has caught up", func() bool { return b.log.Has("local copies are being updated again") })
		require.False(t, b.log.Has("the table"))
	})
}

func TestAPromotedStandbyHasNothingOfAnAbortedTransaction(t *testing.T) {
	standbyTest(t, 1, func(t *testing.T, g *standbyGroup) {
		network, disk := g.NewNetwork(), persistence.LocalStore(store.Memory(1<<20))
		a := g.StartKafka(false, g.kafka(network), persistence.Standbys(1), disk)
		owner := a.Own()
		writePairs(g.Env, owner, "k", "committed")
		b := g.StartKafka(false, g.kafka(g.NewNetwork()), persistence.Standbys(1))
		g.Eventually("b is warm", func() bool { return b.Module.Health().Ready() == nil })
		endTxn := network.All(kmsg.EndTxn, kit.LoseRequest)
		g.Queue(g.Ctx, owner, persistence.Batch{Snapshots: []persistence.Snapshot{persistence.NewSnapshot(nil, []byte("k"), []byte("aborted"))}})
		endTxn.Await()
		network.Cut()
		_ = a.Stop()
		want := map[string]string{"k": "committed"}
		require.Equal(t, want, b.Own().State)

		a = g.StartKafka(false, g.kafka(g.NewNetwork()), persistence.Standbys(1), disk)
		g.Eventually("a is warm", func() bool { return a.Module.Health().Ready() == nil })
		require.NoError(t, b.Stop())
		require.Equal(t, want, a.Own().State)
	})
}

func TestAnOwnerWithoutItsCopyYieldsToAStandby(t *testing.T) {
	t.Run("discarded", func(t *testing.T) {
		standbyTest(t, 1, func(t *testing.T, g *standbyGroup) {
			disk := newFaultyStore()
			a := g.start(nil, persistence.LocalStore(disk))
			g.balance(a)
			b := g.start(nil)
			g.Eventually("b is warm", func() bool { return b.Module.Health().Ready() == nil })
			disk.failure.Store(&store.ErrDamaged)
			g.produceUntil("the copy is discarded", func() bool { return disk.failure.Load() == nil })
			g.requireWarm(g.balance(b), 2*time.Second)
		})
	})
	t.Run("a static member restarts", func(t *testing.T) {
		standbyTest(t, 1, func(t *testing.T, g *standbyGroup) {
			instance := []kgo.Opt{kgo.InstanceID("a")}
			a := g.start(instance, persistence.HandoverTimeout(0))
			g.balance(a)
			b := g.start(nil)
			g.Eventually("b is warm", func() bool { return b.Module.Health().Ready() == nil })
			g.stop(a)
			g.startCold(instance)
			g.requireWarm(g.balance(b), 2*time.Second)
		})
	})
}

func TestAStaticMemberWithoutHandoverKeepsItsPartitions(t *testing.T) {
	tier.Long(t)
	standbyTest(t, 2, func(t *testing.T, g *standbyGroup) {
		disks := []store.Store{store.Memory(1 << 20), store.Memory(1 << 20)}
		start := func(i int) *standbyMember {
			return g.start([]kgo.Opt{kgo.InstanceID(fmt.Sprint(i))}, persistence.HandoverTimeout(0), persistence.LocalStore(disks[i]))
		}
		members := []*standbyMember{start(0), start(1)}
		g.balance(members...)
		for i := range members {
			before := g.served(members[i])
			g.stop(members[i])
			members[i] = start(i)
			g.requireWarm(g.balance(members...), 2*time.Second) // includes the restart
			require.Equal(t, before, g.served(members[i]))
			require.Len(t, members[i].Module.Health().Store.Copies, 2)
		}

	})
}

func TestHowLongAStopWaits(t *testing.T) {
	tier.Long(t)
	const limit = 10 * time.Second
	closeWith := func(ctx context.Context, cancel context.CancelFunc, m *standbyMember) error {
		defer cancel()
		return m.Module.Close(ctx)
	}
	for name, c := range map[string]struct {
		stop     func(g *standbyGroup, owner, cold *standbyMember) error
		min, max time.Duration
	}{
		"the time limit": {func(g *standbyGroup, owner, _ *standbyMember) error {
			owner.Cancel()
			g.produce()
			require.ErrorContains(g, owner.Module.Health().Ready(), "handing partitions over")
			time.Sleep(limit / 2)
			g.produce()
			require.Equal(g, strconv.Itoa(g.produced), g.Values(0)["count"], "the member keeps serving")
			return owner.Wait()
		}, limit, limit + time.Second},
		"Close's deadline": {func(g *standbyGroup, owner, _ *standbyMember) error {
			ctx, cancel := context.WithTimeout(g.Ctx, 4*time.Second)
			return closeWith(ctx, cancel, owner)
		}, 2 * time.Second, 3 * time.Second},
		"Close is canceled": {func(g *standbyGroup, owner, _ *standbyMember) error {
			ctx, cancel := context.WithCancel(g.Ctx)
			time.AfterFunc(time.Second, cancel)
			_ = closeWith(ctx, cancel, owner) // the flush is cut short too
			return nil
		}, time.Second, 2 * time.Second},
		"all stop": {func(_ *standbyGroup, owner, cold *standbyMember) error {
			cold.Cancel()
			return errors.Join(owner.Stop(), cold.Wait())
		}, 0, time.Second},
		"no other member": {func(_ *standbyGroup, owner, cold *standbyMember) error {
			return errors.Join(cold.Stop(), owner.Stop())
		}, 0, time.Second},
		"a fatal error": {func(g *standbyGroup, owner, _ *standbyMember) error {
			owner.failure.Store(&kit.ErrDone)
			g.produce()
			require.ErrorIs(g, owner.Wait(), kit.ErrDone)
			return nil
		}, 0, time.Second},
		"a fatal error during the handover": {func(g *standbyGroup, owner, _ *standbyMember) error {
			owner.Cancel()
			time.Sleep(time.Second)
			owner.failure.Store(&kit.ErrDone)
			g.produce()
			require.ErrorIs(g, owner.Wait(), kit.ErrDone)
			return nil
		}, time.Second, 2 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			standbyTest(t, 1, func(t *testing.T, g *standbyGroup) {
				owner := g.start([]kgo.Opt{kgo.InstanceID("owner")}, persistence.HandoverTimeout(limit))
				g.balance(owner)
				cold, _ := g.startCold([]kgo.Opt{kgo.InstanceID("cold")})
				time.Sleep(2 * time.Second)
				began := time.Now()
				require.NoError(t, c.stop(g, owner, cold))
				require.GreaterOrEqual(t, time.Since(began), c.min)
				require.LessOrEqual(t, time.Since(began), c.max)
			})
		})
	}
}

func TestPollReturnsRecordsDuringAHandover(t *testing.T) {
	standbyTest(t, 1, func(t *testing.T, g *standbyGroup) {
		p := newPoller(g.Env, nil, persistence.Standbys(1))
		process := func() {
			g.Produce(0, "k")
			r := p.take(1)[0]
			require.NoError(t, p.Write(r.Context, p.stateBefore(r).Update(r, []byte("v"))))
			require.NoError(t, p.done(r))
		}
		process()
		network := g.NewNetwork()
		fault := network.EmptyFetches(g.State, -1)
		next := g.StartKafka(false, g.kafka(network), persistence.Standbys(1))
		time.Sleep(2 * time.Second)
		closed := make(chan error)
		go func() { closed <- p.Close(g.Ctx) }()
		time.Sleep(2 * time.Second)
		process()

		fault.Release()
		released := time.Now()
		require.NoError(t, <-closed)
		require.Less(t, time.Since(released), 3*time.Second)
		require.Equal(t, map[string]string{"k": "v"}, next.Own().State)
		require.EqualValues(t, 2, g.Committed(0).Offset)
		require.NoError(t, p.member.Wait())
	})
}

// A member without Standbys offers the same protocols as release eb5b0df.
func TestAGroupWithAMemberWithoutStandbysFallsBack(t *testing.T) {
	tier.Long(t)
	standbyTest(t, 6, func(t *testing.T, g *standbyGroup) {
		old := g.start(nil, persistence.Standbys(0))
		g.balance(old)
		a, b := g.start(nil), g.start(nil)
		g.balance(old, a, b)
		require.Equal(t, "copartition-sticky", g.describe().Protocol)
		require.True(t, a.log.Has("without regard to standbys"))
		require.Less(t, g.stop(b), time.Second)
		b = g.start(nil)

		g.stop(old)
		g.balance(a, b)
		require.Equal(t, "copartition-warm", g.describe().Protocol)

		old = g.start(nil, persistence.Standbys(0))
		g.balance(old, a, b)
		require.Equal(t, "copartition-sticky", g.describe().Protocol)
		g.stop(old)
		g.balance(a, b)
		g.stop(a)
		g.requireWarm(g.balance(b), plannedDowntime)
	})
}

func TestStandbysAreInAnotherRack(t *testing.T) {
	tier.Long(t)
	standbyTest(t, 4, func(t *testing.T, g *standbyGroup) {
		var members []*standbyMember
		for _, rack := range []string{"a", "a", "b", "b"} {
			members = append(members, g.start([]kgo.Opt{kgo.Rack(rack)}))
		}
		g.balance(members...)
		g.kill(members[0])
		g.kill(members[1])
		g.requireWarm(g.balance(members[2:]...), standbySession+time.Second)
	})
}

func TestUnderKIP848AMemberWarmsUpBeforeItJoins(t *testing.T) {
	tier.Long(t)
	standbyTest(t, 2, func(t *testing.T, g *standbyGroup) {
		serverSide, all := []kgo.Opt{kgo.ServerSideBalancer()}, persistence.Standbys(persistence.AllMembers)
		joined := func(m *standbyMember) bool { return m.Module.Health().Joined }
		a, fault := g.startCold(serverSide, all)
		time.Sleep(time.Second)
		require.True(t, joined(a), "the first member has nobody to wait for")
		fault.Release()
		g.balance(a)

		b, fault := g.startCold(serverSide, all)
		stopped, _ := g.startCold(serverSide, all)
		time.Sleep(20 * time.Second)
		require.ErrorContains(t, b.Module.Health().Ready(), "not a member of the group; warming up")
		require.Less(t, g.stop(stopped), time.Second)
		require.Empty(t, g.balance(a))
		fault.Release()
		g.requireWarm(g.balance(a, b), 6*time.Second) // the broker's heartbeat interval
		g.stop(a)
		g.requireWarm(g.balance(b), 6*time.Second)

		late, _ := g.startCold(serverSide, all, persistence.WarmUpTimeout(5*time.Second))
		time.Sleep(4 * time.Second)
		require.False(t, joined(late))
		time.Sleep(2 * time.Second)
		require.True(t, joined(late))
	})
}

func TestStandbyOptionsAreRejectedByName(t *testing.T) {
	type options = []persistence.Option
	one, serverSide := persistence.Standbys(1), persistence.Kafka(kgo.ServerSideBalancer())
	for want, opts := range map[string]options{
		"Standbys -1: must be at least 0":                                      {persistence.Standbys(-1)},
		"Standbys 1: not allowed together with Stateless":                      {one, persistence.SnapshotTopic(""), persistence.Stateless()},
		`Standbys 1: not allowed together with kgo.Balancers ["range"]`:        {one, persistence.Kafka(kgo.Balancers(kgo.RangeBalancer()))},
		"Standbys 1: not allowed together with kgo.BalanceRacks":               {one, persistence.Kafka(kgo.BalanceRacks())},
		"Standbys 1: not allowed together with kgo.ServerSideBalancer":         {one, serverSide},
		"HandoverTimeout 1s: not allowed together with kgo.ServerSideBalancer": {persistence.Standbys(persistence.AllMembers), serverSide, persistence.HandoverTimeout(time.Second)},
		"HandoverTimeout -1s: must be at least 0s":                             {one, persistence.HandoverTimeout(-time.Second)},
		"HandoverTimeout 1s: has no effect without Standbys":                   {persistence.HandoverTimeout(time.Second)},
		"WarmUpTimeout 0s: must be at least 1s":                                {one, persistence.WarmUpTimeout(0)},
		"WarmUpTimeout 1s: has no effect without Standbys":                     {persistence.WarmUpTimeout(time.Second)},
	} {
		_, err := persistence.New(append(options{persistence.SnapshotTopic("state"), persistence.TransactionalIDPrefix("p"),
			persistence.Kafka(kgo.SeedBrokers("127.0.0.1:1"), kgo.ConsumerGroup("g"), kgo.ConsumeTopics("in"))}, opts...)...)
		require.ErrorContains(t, err, want)
	}
}
