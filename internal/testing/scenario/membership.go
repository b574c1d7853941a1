package scenario

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// The coordinator validates a member's ID and generation, but not its assignment. So a member can have a
// current generation while another member owns, or has owned, one of its partitions: after it rejoins, if
// it receives its assignment late, or if the group leader moves the partition without waiting for its
// revocation. In each of these scenarios a member becomes such a stale owner, and must not overwrite the
// other member's writes.
var membershipScenarios = append([]Scenario{
	{Name: "AMemberBlockedInJoinGroupCannotOverwriteItsSuccessor", Run: blockedInGroupRequest(kmsg.JoinGroup, false)},
	{Name: "AMemberBlockedInSyncGroupCannotOverwriteItsSuccessor", Run: blockedInGroupRequest(kmsg.SyncGroup, false)},
	{Name: "AMemberBlockedInHeartbeatCannotOverwriteItsSuccessor", Run: blockedInGroupRequest(kmsg.Heartbeat, false)},
	{Name: "AMemberBlockedInJoinGroupCannotOverwriteADepartedSuccessor", Run: blockedInGroupRequest(kmsg.JoinGroup, true)},
	{Name: "AMemberBlockedInSyncGroupCannotOverwriteADepartedSuccessor", Run: blockedInGroupRequest(kmsg.SyncGroup, true)},
	{Name: "AMemberBlockedInHeartbeatCannotOverwriteADepartedSuccessor", Run: blockedInGroupRequest(kmsg.Heartbeat, true)},
	{Name: "AMemberBlockedInJoinGroupCannotOverwriteAKIP848Successor", Run: blockedInGroupRequest(kmsg.JoinGroup, true, kip848()...), BothProtocols: true},
	{Name: "AMemberBlockedInSyncGroupCannotOverwriteAKIP848Successor", Run: blockedInGroupRequest(kmsg.SyncGroup, true, kip848()...), BothProtocols: true},
	{Name: "AMemberBlockedInHeartbeatCannotOverwriteAKIP848Successor", Run: blockedInGroupRequest(kmsg.Heartbeat, true, kip848()...), BothProtocols: true},
	{Name: "AFencedPartitionIsNotReacquiredDuringARevocation", Run: fencedBeforeRevocation, Partitions: 4},
	{Name: "APartitionRevokedWhileBeingRefusedIsNotTakenOverLater", Run: refusedDuringRevocation, Partitions: 2},
	{Name: "ADelayedStaticJoinDoesNotFenceTheRestartedMember", Run: delayedStaticJoin},
	{Name: "AMemberThatStopsDuringSyncGroupDoesNotStallTheGroup", Run: stoppedDuringSync, Partitions: 2, AnyTransactionVersion: true},
	{Name: "StaticMembersChangeTheirInputs", Run: staticInputChange(), Partitions: 2, AnyTransactionVersion: true},
	{Name: "StaticMembersChangeTheirInputsWithRange", Partitions: 2, AnyTransactionVersion: true,
		Run: staticInputChange(persistence.Kafka(kgo.Balancers(kgo.RangeBalancer())))},
	{Name: "StaticMembersChangeTheirInputsWithStandbys", Partitions: 2, AnyTransactionVersion: true,
		Run: staticInputChange(persistence.Standbys(1), persistence.HandoverTimeout(0))},
	{Name: "StaticMembersChangeTheirInputsWithHandovers", Partitions: 2, AnyTransactionVersion: true,
		Run: staticInputChange(persistence.Standbys(1))},
	{Name: "StaticMembersFindAddedPartitions", Run: staticGrowth(), Partitions: 2, AnyTransactionVersion: true},
	{Name: "StaticMembersFindAddedPartitionsWithRange", Partitions: 2, AnyTransactionVersion: true,
		Run: staticGrowth(persistence.Kafka(kgo.Balancers(kgo.RangeBalancer())))},
	{Name: "StaticMembersFindAddedPartitionsWithRoundRobin", Partitions: 2, AnyTransactionVersion: true,
		Run: staticGrowth(persistence.Kafka(kgo.Balancers(kgo.RoundRobinBalancer())))},
	{Name: "StaticMembersCompleteAMoveThatARestartInterrupts", Run: staticRestartDuringMove, Partitions: 2, AnyTransactionVersion: true},
	{Name: "AnOffsetCommitReturnsErrLostIfThePartitionIsLost", Run: lostDuringOffsetCommit},
	{Name: "OccasionalProducerFencingIsNotAConflict", Run: occasionallyFenced},
}, directMoveScenarios()...)

// directMoveScenarios returns the scenarios for each kind of DirectMove.
func directMoveScenarios() (all []Scenario) {
	for _, g := range []DirectMove{BecameEager, inOneStep} {
		all = append(all,
			Scenario{Name: "AStaleFlushIsRefusedAfter" + g.Name, Run: g.staleFlush, Partitions: 2},
			Scenario{Name: "AStaleFlushWithAnotherPrefixIsRefusedAfter" + g.Name, Run: g.staleFlushWithAnotherPrefix, Partitions: 2},
			Scenario{Name: "ATakeoverSurvivesAWriteByTheOldOwnerAfter" + g.Name, Run: g.writeDuringTakeover, Partitions: 2, Docker: true},
			Scenario{Name: "AnOwnerThatMissedAnAssignmentIsFencedAfter" + g.Name, Run: g.missedAssignment, Partitions: 2},
			Scenario{Name: "AFencedOwnersReacquireCommitsNothingAfter" + g.Name, Run: g.reacquire, Partitions: 2},
		)
	}
	return all
}

// blockedInGroupRequest returns a scenario in which a member's group request is blocked until a successor
// owns the partition and, if left is set, has left the group again.
func blockedInGroupRequest(key kmsg.Key, left bool, successor ...kgo.Opt) func(w *Env) {
	return func(w *Env) {
		w.Produce(0, "a", "b", "c")
		n := w.NewNetwork()
		a := w.StartKafka(true, []kgo.Opt{n.Opt()})
		stale := a.Own()
		events := stale.Events(w, 3)
		require.NoError(w, stale.Apply(w.Ctx, countBatch(events[:1])))
		id, _ := sealed.Open(a.Module).Client().GroupMetadata()

		held := n.All(key, kit.Hold)
		b := w.StartKafka(false, successor)
		held.Await()
		w.Evict(id) // as the coordinator does after the session timeout
		owner := b.Own()
		w.foldNewEvents(owner)
		if left {
			require.NoError(w, b.Stop())
		}
		held.Release()
		kit.Await(w, stale.Revoked)
		w.requireOwnershipEnded(stale.Apply(w.Ctx, countBatch(events)))
		stale.Release()
		w.requireConsistent(0, a, b)
	}
}

// DirectMove is a way in which a partition gets a new owner within one generation, so that the old owner
// has that generation before it learns of the move.
type DirectMove struct {
	Name string
	// The balancers of the group leader, the old owner and the joining member.
	leader, owner, joiner func() kgo.Opt
}

var (
	// BecameEager is a cooperative group that is joined by a member with only an eager balancer.
	BecameEager = DirectMove{Name: "AGroupBecameEager", leader: cooperativeOrEager, owner: cooperativeOrEager,
		joiner: func() kgo.Opt { return kgo.Balancers(kgo.RangeBalancer()) }}
	// inOneStep has a leader whose balancer has the cooperative name, but assigns a partition before its
	// owner has released it. The other members cannot detect that.
	inOneStep = DirectMove{Name: "ALeaderMovedItInOneStep", owner: cooperative, joiner: cooperative,
		leader: func() kgo.Opt {
			return kgo.Balancers(&roundRobin{GroupBalancer: kgo.CooperativeStickyBalancer(), atOnce: true})
		}}
)

// Protocols returns the client options of each rebalance protocol, by name.
func Protocols() map[string][]kgo.Opt {
	all := make(map[string][]kgo.Opt)
	for _, p := range protocols {
		all[p.name] = p.kafka
	}
	return all
}

func cooperativeOrEager() kgo.Opt {
	return kgo.Balancers(kgo.CooperativeStickyBalancer(), kgo.RangeBalancer())
}
func kip848() []kgo.Opt    { return protocols[2].kafka }
func cooperative() kgo.Opt { return kgo.Balancers(kgo.CooperativeStickyBalancer()) }

// staleFlush has the old owner flush during the revocation of a partition that already has a new owner.
func (g DirectMove) staleFlush(w *Env) { g.flush(w, w) }

// staleFlushWithAnotherPrefix is like staleFlush, but the two members do not fence each other's producers.
func (g DirectMove) staleFlushWithAnotherPrefix(w *Env) {
	second := Env{w.Copy()}
	second.Prefix += "-second"
	g.flush(w, &second)
}

func (g DirectMove) flush(w, second *Env) {
	events := w.fill()
	w.startLeader(g.leader())
	a := w.StartKafka(true, []kgo.Opt{g.owner()})
	oldOwners := a.OwnAll(int(w.Partitions))
	b := second.StartKafka(false, []kgo.Opt{g.joiner()})
	owner := b.Own()
	w.foldNewEvents(owner)
	stale := oldOwners[owner.ID()]
	kit.Await(w, stale.Revoked)
	w.requireOwnershipEnded(stale.Apply(w.Ctx, countBatch(events[stale.ID()])))
	other := oldOwners[1-owner.ID()]
	require.NoError(w, other.Apply(w.Ctx, countBatch(events[other.ID()])), "the other partition has not moved")
	stale.Release()
	other.Release()
	w.requireConsistent(owner.ID(), a, b)
}

// writeDuringTakeover has the old owner write while the new owner takes over. That write may commit or be
// fenced, but the new owner must get the partition.
func (g DirectMove) writeDuringTakeover(w *Env) {
	events := w.fill()
	w.startLeader(g.leader())
	n, nb := w.NewNetwork(), w.NewNetwork()
	a := w.StartKafka(false, []kgo.Opt{g.owner(), n.Opt()})
	oldOwners := a.OwnAll(int(w.Partitions))
	sync := n.Next(kmsg.SyncGroup, kit.Hold)
	claim := nb.Next(kmsg.TxnOffsetCommit, kit.Hold)
	b := w.StartKafka(false, []kgo.Opt{g.joiner(), nb.Opt(), kgo.SessionTimeout(5 * time.Second)}) // which also limits how long it retries
	claim.Await()
	for id, o := range oldOwners {
		if err := o.Apply(w.Ctx, countBatch(events[id])); err != nil {
			w.requireOwnershipEnded(err)
		}
	}
	claim.Release()
	owner := b.Own()
	w.foldNewEvents(owner)
	sync.Release()
	w.requireConsistent(owner.ID(), a, b)
}

// missedAssignment has the partition move away and back before the old owner learns of the first move.
func (g DirectMove) missedAssignment(w *Env) {
	events := w.fill()
	w.startLeader(g.leader())
	n := w.NewNetwork()
	a := w.StartKafka(false, []kgo.Opt{g.owner(), n.Opt()})
	oldOwners := a.OwnAll(int(w.Partitions))
	sync := n.Next(kmsg.SyncGroup, kit.Hold)
	b := w.StartKafka(false, []kgo.Opt{g.joiner()})
	sync.Await()
	owner := b.Own()
	w.foldNewEvents(owner)
	require.NoError(w, b.Stop())
	_, missed := sealed.Open(a.Module).Client().GroupMetadata()
	sync.Release()
	w.Eventually("the old owner has rejoined", func() bool {
		_, generation := sealed.Open(a.Module).Client().GroupMetadata()
		return generation > missed
	})
	stale := oldOwners[owner.ID()]
	w.requireOwnershipEnded(stale.Apply(w.Ctx, countBatch(events[stale.ID()])))
	w.requireConsistent(owner.ID(), a)
}

// reacquire has the fenced owner try to reacquire the partition before it receives its assignment. The
// attempt must not replace the new owner's commit.
func (g DirectMove) reacquire(w *Env) {
	g.ReacquireWhile(w, func(other *kit.Owner) {
		before := w.Committed(1 - other.ID())
		for range 30 { // gives the fenced owner time to try
			require.NoError(w, other.Write(w.Ctx, snapshot("mine", "1", 0)))
		}
		require.Equal(w, before, w.Committed(1-other.ID()))
	})
}

// ReacquireWhile is like reacquire, and calls meanwhile before the fenced owner receives its assignment.
func (g DirectMove) ReacquireWhile(w *Env, meanwhile func(other *kit.Owner)) {
	events := w.fill()
	w.startLeader(g.leader())
	n := w.NewNetwork()
	a := w.StartKafka(false, []kgo.Opt{g.owner(), n.Opt()})
	oldOwners := a.OwnAll(int(w.Partitions))
	joined, sync := n.Next(kmsg.JoinGroup, kit.HoldReply), n.Next(kmsg.SyncGroup, kit.Hold)
	b := w.StartKafka(false, []kgo.Opt{g.joiner()})
	joined.Await()
	owner := b.Own()
	w.foldNewEvents(owner)
	stale := oldOwners[owner.ID()]
	w.requireOwnershipEnded(stale.Apply(w.Ctx, countBatch(events[stale.ID()])))

	joined.Release()
	sync.Await() // from here on, the old owner has the current generation
	meanwhile(oldOwners[1-owner.ID()])
	require.EqualValues(w, 5, w.Committed(owner.ID()).Offset)
	sync.Release()
	w.requireConsistent(owner.ID(), a, b)
}

// A member that stops during a rebalance, as in a rolling deploy, can leave the group while its SyncGroup request is waiting for
// the leader's assignment. The next rebalance must end as soon as the other members have joined.
func stoppedDuringSync(w *Env) {
	patient := func(more ...kgo.Opt) []kgo.Opt { // no timeout ends a rebalance while the test waits
		return append(more, kgo.SessionTimeout(2*kit.Timeout), kgo.RebalanceTimeout(2*kit.Timeout))
	}
	leaders, followers := w.NewNetwork(), w.NewNetwork()
	leader := w.StartKafka(false, patient(leaders.Opt()))
	leader.OwnAll(int(w.Partitions))

	assignment := leaders.Next(kmsg.SyncGroup, kit.Hold)
	follower := w.StartKafka(false, patient(followers.Opt()))
	assignment.Await()
	w.Eventually("the follower has sent SyncGroup", func() bool { return followers.Count(0, kmsg.SyncGroup) > 0 })

	follower.Cancel()
	w.Eventually("the follower has sent LeaveGroup", func() bool { return followers.Count(0, kmsg.LeaveGroup) > 0 })
	time.Sleep(100 * time.Millisecond) // lets it reach the coordinator first
	assignment.Release()
	require.NoError(w, follower.Stop())

	w.StartKafka(false, patient()).Own()
}

// A fenced partition is revoked, and the revocation waits for another partition's handler. The member must
// not reacquire the fenced partition meanwhile.
func fencedBeforeRevocation(w *Env) {
	w.startLeader(kgo.Balancers(&roundRobin{GroupBalancer: kgo.CooperativeStickyBalancer()}))
	n := w.NewNetwork()
	a := w.StartKafka(true, []kgo.Opt{cooperative(), n.Opt()}, persistence.RevokeTimeout(2*time.Second))
	oldOwners := a.OwnAll(int(w.Partitions))
	joined := n.Next(kmsg.JoinGroup, kit.HoldReply)
	b := w.StartKafka(false, []kgo.Opt{cooperative()}) // gets 0 and 2
	joined.Await()
	w.requireOwnershipEnded(oldOwners[0].Write(w.Ctx, snapshot("k", "1", 0)))
	oldOwners[0].Release()
	joined.Release()
	kit.Await(w, oldOwners[2].Ctx.Done()) // its handler runs until RevokeTimeout
	oldOwners[1].Release()
	oldOwners[3].Release()
	b.OwnAll(2)
	w.requireConsistent(-1, a, b)
}

// FencedDuringRevocation is like fencedBeforeRevocation, under any protocol. refuse must make the
// coordinator reject every offset commit until accept is called.
func FencedDuringRevocation(w *Env, kafka []kgo.Opt, refuse func() (accept func())) {
	a := w.StartKafka(true, kafka, persistence.RevokeTimeout(2*time.Second))
	oldOwners := a.OwnAll(int(w.Partitions))
	accept := refuse()
	fenced := make(map[int32]<-chan error)
	for id := int32(0); id < w.Partitions; id += 2 {
		fenced[id] = w.Queue(w.Ctx, oldOwners[id], persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", "1", 0)}})
	}
	for id, err := range fenced {
		w.requireOwnershipEnded(kit.Await(w, err))
		oldOwners[id].Release()
	}
	b := w.StartKafka(false, kafka)
	w.Eventually("a revocation has begun", func() bool {
		for id, o := range oldOwners {
			if fenced[id] == nil && o.Closed() {
				return true
			}
		}
		return false
	})
	accept()
	b.OwnAll(int(w.Partitions) / 2) // after RevokeTimeout
	for _, o := range oldOwners {
		o.Release()
	}
	w.requireConsistent(-1, a, b)
}

var keysStay = persistence.OnMismatch(persistence.PartitionCountChanged, persistence.Accept)

// A partition that the snapshot topic lacks is revoked while the member is refusing it. When the topic
// grows, only the new owner may take the partition over.
func refusedDuringRevocation(w *Env) {
	balancer := &roundRobin{GroupBalancer: kgo.CooperativeStickyBalancer()}
	leader := w.startLeader(kgo.Balancers(balancer))
	refusal := newBlockingLog("partition refused")
	a := w.StartKafka(true, []kgo.Opt{cooperative()}, keysStay, persistence.RevokeTimeout(2*time.Second), persistence.Logger(slog.New(refusal)))
	oldOwners := a.OwnAll(2)
	b := w.StartKafka(false, []kgo.Opt{cooperative()}, keysStay)
	kit.Await(w, oldOwners[0].Revoked)
	oldOwners[0].Release()
	b.Own()
	w.Grow(w.Input, 2)
	w.Partitions += 2
	kit.Await(w, refusal.reached) // partition 3

	balancer.turn.Add(1)
	leader.ForceRebalance()
	kit.Await(w, oldOwners[1].Revoked)
	close(refusal.release)
	kit.Await(w, oldOwners[1].Ctx.Done()) // its handler ran until RevokeTimeout
	w.Eventually("the new owner refuses partition 3 too", func() bool {
		_, err := b.Module.Partition(3)
		return errors.Is(err, persistence.ErrPartitionMismatch)
	})
	w.Grow(w.State, 2)
	for b.Own().ID() != 3 {
	}
	w.requireConsistent(-1, a, b)
}

// blockingLog is a log handler that blocks on one message until release is closed.
type blockingLog struct {
	slog.Handler
	at               string
	reached, release chan struct{}
}

func newBlockingLog(at string) blockingLog {
	return blockingLog{Handler: slog.DiscardHandler, at: at, reached: make(chan struct{}, 100), release: make(chan struct{})}
}

func (s blockingLog) Enabled(context.Context, slog.Level) bool { return true }
func (s blockingLog) WithAttrs([]slog.Attr) slog.Handler       { return s }
func (s blockingLog) Handle(_ context.Context, r slog.Record) error {
	if r.Message == s.at {
		s.reached <- struct{}{}
		<-s.release
	}
	return nil
}

// A static member is closed while its first JoinGroup is in flight, and is restarted. The last member to
// join with an instance ID replaces the earlier one, so the delayed request must not fence the new
// process.
func delayedStaticJoin(w *Env) {
	static := kgo.InstanceID("one")
	n, nb := w.NewNetwork(), w.NewNetwork()
	join := n.Next(kmsg.JoinGroup, kit.Hold)
	a := w.StartKafka(false, []kgo.Opt{static, n.Opt()}, persistence.RevokeTimeout(time.Second))
	join.Await()
	require.NoError(w, a.Stop())
	b := w.StartKafka(false, []kgo.Opt{static, nb.Opt()})
	b.Own()
	join.Release()
	w.Eventually("the closed member has no connections", func() bool { return n.Open() == 0 })
	mark := nb.Mark()
	w.Eventually("the restarted member receives a heartbeat response", func() bool {
		for _, e := range nb.Log(mark) {
			if beat, ok := e.Response.(*kmsg.HeartbeatResponse); ok {
				require.NoError(w, kerr.ErrorForCode(beat.ErrorCode))
				return true
			}
		}
		return false
	})
	w.requireConsistent(-1, b)
}

// A partition is lost while a batch with only an offset is being committed. The handler returns Apply's
// error, and the member keeps running.
func lostDuringOffsetCommit(w *Env) {
	w.Produce(0, "a")
	n := w.NewNetwork()
	results, held := make(chan error, 100), make(chan *kit.Fault, 1)
	var first sync.Once
	m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
		events, err := p.Poll(ctx)
		if err == nil {
			first.Do(func() { held <- n.Next(kmsg.TxnOffsetCommit, kit.Hold) })
			err = p.Apply(w.Ctx, persistence.Batch{Through: events[0]})
			results <- err
		}
		if err == nil {
			_, err = p.Poll(ctx)
		}
		return err
	}, []kgo.Opt{n.Opt()}, persistence.CommitInterval(time.Hour))
	commit := kit.Await(w, held)
	commit.Await()
	id, _ := sealed.Open(m.Module).Client().GroupMetadata()
	w.Evict(id)
	require.ErrorIs(w, kit.Await(w, results), persistence.ErrLost)
	commit.Release()
	require.NoError(w, kit.Await(w, results), "the next ownership")
	require.NoError(w, m.Stop())
}

// An owner's producer is fenced many times, with successful writes in between. A competing service would
// prevent those writes, so this is not a conflict.
func occasionallyFenced(w *Env) {
	o := w.Start(false).Own()
	for i := range 12 {
		_, _, err := w.Client(kgo.TransactionalID(w.Prefix + "-snapshot-0")).ProducerID(w.Ctx)
		require.NoError(w, err)
		for range 11 {
			require.NoError(w, o.Write(w.Ctx, snapshot("k", strconv.Itoa(i), 0)), "fence %d", i+1)
		}
	}
}

// startLeader starts a group leader that does not consume the input, so that a test can delay the other
// members without delaying the assignment.
func (w *Env) startLeader(balancers kgo.Opt) *kgo.Client {
	w.Helper()
	cl := w.Client(append(freshMetadata, kgo.ConsumerGroup(w.Group), kgo.ConsumeTopics(w.State), kgo.DisableAutoCommit(),
		kgo.HeartbeatInterval(300*time.Millisecond), balancers)...)
	w.Eventually("the group leader has joined", func() bool {
		_, generation := cl.GroupMetadata()
		return generation > 0
	})
	return cl
}

// roundRobin is a balancer that reassigns all partitions in each generation, starting with the newest
// member.
type roundRobin struct {
	kgo.GroupBalancer              // provides the protocol name
	atOnce            bool         // assign a partition before its old owner has released it
	turn              atomic.Int32 // incrementing it shifts the assignment by one member
	joinOrder         []string
}

// MemberBalancer is called by kgo for each new generation.
func (r *roundRobin) MemberBalancer(members []kmsg.JoinGroupResponseMember) (kgo.GroupMemberBalancer, map[string]struct{}, error) {
	b, err := kgo.NewConsumerBalancer(r, members)
	if err != nil {
		return nil, nil, err
	}
	return b, b.MemberTopics(), nil
}

// Balance computes the assignment.
func (r *roundRobin) Balance(b *kgo.ConsumerBalancer, topics map[string]int32) kgo.IntoSyncAssignment {
	b.EachMember(func(m *kmsg.JoinGroupResponseMember, _ *kmsg.ConsumerMemberMetadata) {
		if !slices.Contains(r.joinOrder, m.MemberID) {
			r.joinOrder = append(r.joinOrder, m.MemberID)
		}
	})
	plan := b.NewPlan()
	for topic, partitions := range topics {
		var subscribers []*kmsg.JoinGroupResponseMember
		b.EachMember(func(m *kmsg.JoinGroupResponseMember, meta *kmsg.ConsumerMemberMetadata) {
			if slices.Contains(meta.Topics, topic) {
				subscribers = append(subscribers, m)
			}
		})
		slices.SortFunc(subscribers, func(x, y *kmsg.JoinGroupResponseMember) int {
			return slices.Index(r.joinOrder, y.MemberID) - slices.Index(r.joinOrder, x.MemberID)
		})
		for id := range partitions {
			plan.AddPartition(subscribers[int(id+r.turn.Load())%len(subscribers)], topic, id)
		}
	}
	if !r.atOnce {
		plan.AdjustCooperative(b)
	}
	return plan
}

// fill produces three events to each partition.
func (w *Env) fill() map[int32][]*kgo.Record {
	w.Helper()
	events := make(map[int32][]*kgo.Record)
	for id := range w.Partitions {
		events[id] = w.Produce(id, "a", "b", "c")
	}
	return events
}

// countBatch returns a batch that stores the number of events so far, and commits their offset.
func countBatch(events []*kgo.Record) persistence.Batch {
	last := events[len(events)-1]
	return persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("count", strconv.FormatInt(last.Offset+1, 10), last.Offset)}, Through: last}
}

// foldNewEvents produces two events that the stale owner has not seen, and commits all five through o.
func (w *Env) foldNewEvents(o *kit.Owner) {
	w.Helper()
	w.Produce(o.ID(), "d", "e")
	require.NoError(w, o.Apply(w.Ctx, countBatch(o.Events(w, 5-int(o.Resume())))))
}

// requireOwnershipEnded checks that a write failed because its ownership has ended, with a known outcome.
func (w *Env) requireOwnershipEnded(err error) {
	w.Helper()
	require.True(w, errors.Is(err, persistence.ErrFenced) || errors.Is(err, persistence.ErrRevoked) || errors.Is(err, persistence.ErrLost), "%v", err)
	require.NotErrorIs(w, err, persistence.ErrUnknownOutcome)
}

// requireConsistent waits until each partition has one owner that can write. It then checks that the next
// owner finds a state that matches the offset, and all five events in the moved partition.
func (w *Env) requireConsistent(moved int32, members ...*kit.Member) {
	w.Helper()
	for _, m := range members {
		go m.ReleaseLater()
	}
	var owners [][]int // indices in members, by partition
	defer func() {
		if w.Failed() {
			w.Logf("owners of each partition: %v", owners)
		}
	}()
	w.Eventually("each partition has one owner that can write", func() bool {
		owners = make([][]int, w.Partitions)
		var handles []*persistence.Partition
		for id := range w.Partitions {
			for i, m := range members {
				if p, err := m.Module.Partition(id); err == nil {
					owners[id], handles = append(owners[id], i), append(handles, p)
				}
			}
		}
		return !slices.ContainsFunc(owners, func(of []int) bool { return len(of) != 1 }) &&
			!slices.ContainsFunc(handles, func(p *persistence.Partition) bool { return p.Write(w.Ctx, snapshot("owned", "1", 0)) != nil })
	})
	for _, m := range members {
		require.NoError(w, m.Stop(), "a member's Run has failed")
	}
	// A scenario may have added partitions, which moves none of its keys.
	next := w.StartKafka(false, members[0].Kafka, keysStay)
	for id, o := range next.OwnAll(int(w.Partitions)) {
		if id == moved {
			require.EqualValues(w, 5, o.Resume())
		}
		if o.Resume() > 0 {
			require.Equal(w, strconv.FormatInt(o.Resume(), 10), o.State["count"], "partition %d: offset and state", id)
		}
	}
}

// A rolling deploy adds an input, and another removes it. Kafka gives each restarted static member the assignment that was
// made for its previous inputs. Only a real broker shows this, because the in-process cluster rebalances instead.
func staticInputChange(opts ...persistence.Option) func(*Env) {
	return func(w *Env) {
		added := w.Copy()
		added.Input += "-added"
		w.CreateTopic(added.Input, w.Partitions, nil)
		added.Produce(0, "a")
		added.Produce(1, "b")

		var members [2]*kit.Member
		serves := func(member int, partition int32) bool {
			_, err := members[member].Module.Partition(partition)
			return err == nil
		}

		for _, w.Secondary = range [][]string{nil, {added.Input}, nil} {
			for i, instance := range []string{"leader", "follower"} {
				if members[i] != nil {
					require.NoError(w, members[i].Stop())
				}
				members[i] = w.StartKafka(false, []kgo.Opt{kgo.InstanceID(instance)}, opts...)
				members[i].Own()
			}
			w.Eventually("each member serves a partition", func() bool {
				return (serves(0, 0) && serves(1, 1)) || (serves(0, 1) && serves(1, 0))
			})
		}
	}
}

// awaitServed waits until each partition below count is served by one of the members.
func (w *Env) awaitServed(count int32, members ...*kit.Member) {
	w.Helper()
	for id := range count {
		w.Eventually("a member serves partition "+strconv.Itoa(int(id)), func() bool {
			return slices.ContainsFunc(members, func(m *kit.Member) bool {
				_, err := m.Module.Partition(id)
				return err == nil
			})
		})
	}
}

// A partition is added while all static members are down, so no member sees the partition count change.
func staticGrowth(opts ...persistence.Option) func(*Env) {
	return func(w *Env) {
		count := w.Partitions
		runMembers := func() {
			a := w.StartKafka(false, []kgo.Opt{kgo.InstanceID("a")}, opts...)
			b := w.StartKafka(false, []kgo.Opt{kgo.InstanceID("b")}, opts...)
			a.Own()
			b.Own()
			w.awaitServed(count, a, b)
			require.NoError(w, a.Stop())
			require.NoError(w, b.Stop())
		}

		runMembers()
		for range 2 { // each member is due one of the new partitions
			runMembers() // the in-process cluster keeps an assignment only if the members' last requests were their first
			w.Grow(w.State, 1)
			w.Grow(w.Input, 1)
			count++
			runMembers()
		}
	}
}

// A static member restarts between the two rounds of a cooperative rebalance. The first round has assigned the moving
// partition to nobody, and only the stopped process knew that it had to start the second round. Only a real broker shows this.
func staticRestartDuringMove(w *Env) {
	// The leader consumes another topic, so it has nothing to revoke.
	other := w.Input + "-other"
	w.CreateTopic(other, 1, nil)
	leader := w.Client(kgo.ConsumerGroup(w.Group), kgo.ConsumeTopics(other), kgo.HeartbeatInterval(300*time.Millisecond))
	w.Eventually("the leader has joined", func() bool {
		_, generation := leader.GroupMetadata()
		return generation > 0
	})

	network := w.NewNetwork()
	first := w.StartKafka(true, []kgo.Opt{kgo.InstanceID("a"), network.Opt()})
	owners := first.OwnAll(2)
	recipient := w.Start(false)
	select {
	case <-owners[0].Revoked:
	case <-owners[1].Revoked:
	case <-w.Ctx.Done():
		w.Fatal("no partition was revoked")
	}

	network.All(kmsg.JoinGroup, kit.LoseRequest)
	owners[0].Release()
	owners[1].Release()
	require.NoError(w, first.Stop())

	w.awaitServed(2, recipient, w.StartKafka(false, []kgo.Opt{kgo.InstanceID("a")}))
}
