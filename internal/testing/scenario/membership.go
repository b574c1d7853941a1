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
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// The coordinator checks who is a member, not who has which partition. So a member can come
// to a generation that is live while somebody else has, or has had, what it takes for its
// own: its client joined anew, or hears of the assignment late, or the group's leader gave the
// partition away in one step. In each of these stories that happens to a member, a stale
// owner from then on, and what the other one wrote must stand.
var membershipStories = append([]Scenario{
	{Name: "AMemberWhoseJoinWasHeldUpCannotWriteOverItsSuccessor", Run: HeldUp(kmsg.JoinGroup, false)},
	{Name: "AMemberWhoseSyncWasHeldUpCannotWriteOverItsSuccessor", Run: HeldUp(kmsg.SyncGroup, false)},
	{Name: "AMemberWhoseHeartbeatWasHeldUpCannotWriteOverItsSuccessor", Run: HeldUp(kmsg.Heartbeat, false)},
	{Name: "AMemberWhoseJoinWasHeldUpCannotWriteOverWhatOneWhoLeftHasWritten", Run: HeldUp(kmsg.JoinGroup, true)},
	{Name: "AMemberWhoseSyncWasHeldUpCannotWriteOverWhatOneWhoLeftHasWritten", Run: HeldUp(kmsg.SyncGroup, true)},
	{Name: "AMemberWhoseHeartbeatWasHeldUpCannotWriteOverWhatOneWhoLeftHasWritten", Run: HeldUp(kmsg.Heartbeat, true)},
	{Name: "AMemberWhoseJoinWasHeldUpCannotWriteOverWhatAMemberOfKIP848HasWritten", Run: HeldUp(kmsg.JoinGroup, true, kip848()...), BothProtocols: true},
	{Name: "AMemberWhoseSyncWasHeldUpCannotWriteOverWhatAMemberOfKIP848HasWritten", Run: HeldUp(kmsg.SyncGroup, true, kip848()...), BothProtocols: true},
	{Name: "AMemberWhoseHeartbeatWasHeldUpCannotWriteOverWhatAMemberOfKIP848HasWritten", Run: HeldUp(kmsg.Heartbeat, true, kip848()...), BothProtocols: true},
	{Name: "APartitionThatWasFencedIsNotTakenOverAnewInARevoke", Run: FencedBeforeARevoke, Partitions: 4},
	{Name: "APartitionThatIsRefusedInARevokeIsNotTakenOverLater", Run: RefusedInARevoke, Partitions: 2},
	{Name: "AStaticMembersLateJoinDoesNotEndItsNextProcess", Run: LateStaticJoin},
	{Name: "AnOffsetThatIsCommittedWhileThePartitionIsLostSaysSo", Run: LostInAnOffsetCommit},
	{Name: "FencesNowAndThenAreNoConflict", Run: FencedNowAndThen},
}, givenAwayStories()...)

// givenAwayStories are told of each way in which a partition is given away in one step.
func givenAwayStories() (all []Scenario) {
	for _, g := range []GivenAway{BecameEager, InOneStep} {
		all = append(all,
			Scenario{Name: "AStaleFlushIsRefusedAfter" + g.Name, Run: g.Flush, Partitions: 2},
			Scenario{Name: "AStaleFlushOfAnotherPrefixIsRefusedAfter" + g.Name, Run: g.FlushOfAnotherPrefix, Partitions: 2},
			Scenario{Name: "ATakeoverThatTheOldOwnerOvertookBeginsAnewAfter" + g.Name, Run: g.Overtaken, Partitions: 2},
			Scenario{Name: "AnOwnerThatMissed" + g.Name + "IsOneNoMore", Run: g.Missed, Partitions: 2},
			Scenario{Name: "AFencedOwnerThatAsksChangesNothingAfter" + g.Name, Run: g.Asks, Partitions: 2},
		)
	}
	return all
}

// HeldUp makes the story of a member that stands still in a request of the group's until
// somebody else has its partition, and perhaps has left again.
func HeldUp(in kmsg.Key, left bool, successor ...kgo.Opt) func(w *Env) {
	return func(w *Env) {
		w.Produce(0, "a", "b", "c")
		n := w.NewNetwork()
		a := w.StartKafka(true, []kgo.Opt{n.Opt()})
		stale := a.Own()
		events := stale.Events(w, 3)
		require.NoError(w, stale.Apply(w.Ctx, counted(events[:1])))
		id, _ := a.Module.Client().GroupMetadata()

		held := n.All(in, kit.Hold)
		b := w.StartKafka(false, successor)
		held.Await()
		w.Evict(id) // as the coordinator does after the session timeout
		owner := b.Own()
		w.overtake(owner)
		if left {
			require.NoError(w, b.Stop())
		}
		held.Release()
		kit.Await(w, stale.Revoked)
		w.refused(stale.Apply(w.Ctx, counted(events)))
		stale.Release()
		w.healed(0, a, b)
	}
}

// GivenAway is a way in which a partition is somebody else's under a generation that its
// owner comes to before it hears of that.
type GivenAway struct {
	Name string
	// The balancers of the group's leader, of the owner, and of who comes then.
	lead, owner, comes func() kgo.Opt
}

var (
	// BecameEager is a cooperative group that an old process joins, which can only be eager.
	BecameEager = GivenAway{Name: "AGroupBecameEager", lead: eitherWay, owner: eitherWay,
		comes: func() kgo.Opt { return kgo.Balancers(kgo.RangeBalancer()) }}
	// InOneStep is a leader that calls itself cooperative, and does not wait until an owner
	// has given up what it gives to another. Nobody can tell from its name.
	InOneStep = GivenAway{Name: "ALeaderMovedItInOneStep", owner: cooperative, comes: cooperative,
		lead: func() kgo.Opt {
			return kgo.Balancers(&rotation{GroupBalancer: kgo.CooperativeStickyBalancer(), atOnce: true})
		}}
)

// Protocols are the ways of a group to hand out its partitions, by name.
func Protocols() map[string][]kgo.Opt {
	all := make(map[string][]kgo.Opt)
	for _, p := range protocols {
		all[p.name] = p.kafka
	}
	return all
}

func eitherWay() kgo.Opt   { return kgo.Balancers(kgo.CooperativeStickyBalancer(), kgo.RangeBalancer()) }
func kip848() []kgo.Opt    { return protocols[2].kafka }
func cooperative() kgo.Opt { return kgo.Balancers(kgo.CooperativeStickyBalancer()) }

// Flush: the owner is told to give up what is somebody else's already, and flushes.
func (g GivenAway) Flush(w *Env) { g.flush(w, w) }

// FlushOfAnotherPrefix is Flush between two deployments that do not fence each other's producers.
func (g GivenAway) FlushOfAnotherPrefix(w *Env) {
	second := Env{w.Copy()}
	second.Prefix += "-second"
	g.flush(w, &second)
}

func (g GivenAway) flush(w, second *Env) {
	events := w.fill()
	w.lead(g.lead())
	a := w.StartKafka(true, []kgo.Opt{g.owner()})
	had := a.OwnAll(int(w.Partitions))
	b := second.StartKafka(false, []kgo.Opt{g.comes()})
	owner := b.Own()
	w.overtake(owner)
	stale := had[owner.ID()]
	kit.Await(w, stale.Revoked)
	w.refused(stale.Apply(w.Ctx, counted(events[stale.ID()])))
	other := had[1-owner.ID()]
	require.NoError(w, other.Apply(w.Ctx, counted(events[other.ID()])), "it is nobody else's")
	stale.Release()
	other.Release()
	w.healed(owner.ID(), a, b)
}

// Overtaken: the owner does not know yet, and writes once more while the new one takes over.
// That is in time or too late, but the partition is the new one's.
func (g GivenAway) Overtaken(w *Env) {
	events := w.fill()
	w.lead(g.lead())
	n, nb := w.NewNetwork(), w.NewNetwork()
	a := w.StartKafka(false, []kgo.Opt{g.owner(), n.Opt()})
	had := a.OwnAll(int(w.Partitions))
	sync := n.Next(kmsg.SyncGroup, kit.Hold)
	claim := nb.Next(kmsg.TxnOffsetCommit, kit.Hold)
	b := w.StartKafka(false, []kgo.Opt{g.comes(), nb.Opt(), kgo.SessionTimeout(5 * time.Second)}) // and so is its patience
	claim.Await()
	for id, o := range had {
		if err := o.Apply(w.Ctx, counted(events[id])); err != nil {
			w.refused(err)
		}
	}
	claim.Release()
	owner := b.Own()
	w.overtake(owner)
	sync.Release()
	w.healed(owner.ID(), a, b)
}

// Missed: the owner has the partition again before it has heard that it was somebody else's.
func (g GivenAway) Missed(w *Env) {
	events := w.fill()
	w.lead(g.lead())
	n := w.NewNetwork()
	a := w.StartKafka(false, []kgo.Opt{g.owner(), n.Opt()})
	had := a.OwnAll(int(w.Partitions))
	sync := n.Next(kmsg.SyncGroup, kit.Hold)
	b := w.StartKafka(false, []kgo.Opt{g.comes()})
	sync.Await()
	owner := b.Own()
	w.overtake(owner)
	require.NoError(w, b.Stop())
	_, missed := a.Module.Client().GroupMetadata()
	sync.Release()
	w.Eventually("the owner to join again", func() bool {
		_, generation := a.Module.Client().GroupMetadata()
		return generation > missed
	})
	stale := had[owner.ID()]
	w.refused(stale.Apply(w.Ctx, counted(events[stale.ID()])))
	w.healed(owner.ID(), a)
}

// Asks: the owner was fenced, and asks whether it may have the partition again before it
// hears whose it is. That must not take the group's commit back to its own.
func (g GivenAway) Asks(w *Env) {
	g.AsksWhile(w, func(other *kit.Owner) {
		before := w.Committed(1 - other.ID())
		for range 30 { // it has time to ask
			require.NoError(w, other.Write(w.Ctx, snapshot("mine", "1", 0)))
		}
		require.Equal(w, before, w.Committed(1-other.ID()))
	})
}

// AsksWhile is the same, with something that happens before it hears whose the partition is.
func (g GivenAway) AsksWhile(w *Env, meanwhile func(other *kit.Owner)) {
	events := w.fill()
	w.lead(g.lead())
	n := w.NewNetwork()
	a := w.StartKafka(false, []kgo.Opt{g.owner(), n.Opt()})
	had := a.OwnAll(int(w.Partitions))
	joined, sync := n.Next(kmsg.JoinGroup, kit.HoldReply), n.Next(kmsg.SyncGroup, kit.Hold)
	b := w.StartKafka(false, []kgo.Opt{g.comes()})
	joined.Await()
	owner := b.Own()
	w.overtake(owner)
	stale := had[owner.ID()]
	w.refused(stale.Apply(w.Ctx, counted(events[stale.ID()])))

	joined.Release()
	sync.Await() // its generation is live from here on
	meanwhile(had[1-owner.ID()])
	require.EqualValues(w, 5, w.Committed(owner.ID()).Offset)
	sync.Release()
	w.healed(owner.ID(), a, b)
}

// FencedBeforeARevoke is the story of a partition that was fenced, and would be taken over
// anew while a revoke that takes it away waits for another one's handler.
func FencedBeforeARevoke(w *Env) {
	w.lead(kgo.Balancers(&rotation{GroupBalancer: kgo.CooperativeStickyBalancer()}))
	n := w.NewNetwork()
	a := w.StartKafka(true, []kgo.Opt{cooperative(), n.Opt()}, persistence.RevokeTimeout(2*time.Second))
	had := a.OwnAll(int(w.Partitions))
	joined := n.Next(kmsg.JoinGroup, kit.HoldReply)
	b := w.StartKafka(false, []kgo.Opt{cooperative()}) // gets 0 and 2
	joined.Await()
	w.refused(had[0].Write(w.Ctx, snapshot("k", "1", 0)))
	had[0].Release()
	joined.Release()
	kit.Await(w, had[2].Ctx.Done()) // its handler takes all the time that there is
	had[1].Release()
	had[3].Release()
	b.OwnAll(2)
	w.healed(-1, a, b)
}

// FencedInARevoke is the same under any protocol, where the coordinator can be told to refuse
// every offset, until the function that refuse returns is called.
func FencedInARevoke(w *Env, kafka []kgo.Opt, refuse func() (accept func())) {
	a := w.StartKafka(true, kafka, persistence.RevokeTimeout(2*time.Second))
	had := a.OwnAll(int(w.Partitions))
	accept := refuse()
	fenced := make(map[int32]<-chan error)
	for id := int32(0); id < w.Partitions; id += 2 {
		fenced[id] = w.Queue(w.Ctx, had[id], persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", "1", 0)}})
	}
	for id, err := range fenced {
		w.refused(kit.Await(w, err))
		had[id].Release()
	}
	b := w.StartKafka(false, kafka)
	w.Eventually("a revoke to begin", func() bool {
		for id, o := range had {
			if fenced[id] == nil && o.Closed() {
				return true
			}
		}
		return false
	})
	accept()
	b.OwnAll(int(w.Partitions) / 2) // when the handlers have taken all the time that there is
	for _, o := range had {
		o.Release()
	}
	w.healed(-1, a, b)
}

// RefusedInARevoke is the story of a partition that the snapshot topic does not have. It is
// taken away while it is being refused, and the topic grows later.
func RefusedInARevoke(w *Env) {
	dealer := &rotation{GroupBalancer: kgo.CooperativeStickyBalancer()}
	leader := w.lead(kgo.Balancers(dealer))
	refusal := newStandstill("partition refused")
	a := w.StartKafka(true, []kgo.Opt{cooperative()}, persistence.RevokeTimeout(2*time.Second), persistence.Logger(slog.New(refusal)))
	had := a.OwnAll(2)
	b := w.StartKafka(false, []kgo.Opt{cooperative()})
	kit.Await(w, had[0].Revoked)
	had[0].Release()
	b.Own()
	w.Grow(w.Input, 2)
	w.Partitions += 2
	kit.Await(w, refusal.reached) // partition 3

	dealer.turn.Add(1)
	leader.ForceRebalance()
	kit.Await(w, had[1].Revoked)
	close(refusal.release)
	kit.Await(w, had[1].Ctx.Done()) // its handler took all the time that there is
	w.Eventually("the new owner to refuse it too", func() bool {
		_, err := b.Module.Partition(3)
		return errors.Is(err, persistence.ErrPartitionMismatch)
	})
	w.Grow(w.State, 2)
	for b.Own().ID() != 3 {
	}
	w.healed(-1, a, b)
}

// standstill is a log in which whoever writes a message stands still.
type standstill struct {
	slog.Handler
	at               string
	reached, release chan struct{}
}

func newStandstill(at string) standstill {
	return standstill{Handler: slog.DiscardHandler, at: at, reached: make(chan struct{}, 100), release: make(chan struct{})}
}

func (s standstill) Enabled(context.Context, slog.Level) bool { return true }
func (s standstill) WithAttrs([]slog.Attr) slog.Handler       { return s }
func (s standstill) Handle(_ context.Context, r slog.Record) error {
	if r.Message == s.at {
		s.reached <- struct{}{}
		<-s.release
	}
	return nil
}

// LateStaticJoin is the story of a static member that is closed while its first JoinGroup is
// on its way, and started again. Whoever joins last under an instance's name has its place.
func LateStaticJoin(w *Env) {
	static := kgo.InstanceID("one")
	n, nb := w.NewNetwork(), w.NewNetwork()
	join := n.Next(kmsg.JoinGroup, kit.Hold)
	a := w.StartKafka(false, []kgo.Opt{static, n.Opt()}, persistence.RevokeTimeout(time.Second))
	join.Await()
	require.NoError(w, a.Stop())
	b := w.StartKafka(false, []kgo.Opt{static, nb.Opt()})
	b.Own()
	join.Release()
	w.Eventually("nothing is left of the closed member", func() bool { return n.Open() == 0 })
	mark := nb.Mark()
	w.Eventually("the new one's heartbeat is answered", func() bool {
		for _, e := range nb.Log(mark) {
			if beat, ok := e.Response.(*kmsg.HeartbeatResponse); ok {
				require.NoError(w, kerr.ErrorForCode(beat.ErrorCode))
				return true
			}
		}
		return false
	})
	w.healed(-1, b)
}

// LostInAnOffsetCommit is the story of a batch that is an offset alone, and whose partition is
// lost before it is answered. Its handler returns what it is told, and the member goes on.
func LostInAnOffsetCommit(w *Env) {
	w.Produce(0, "a")
	n := w.NewNetwork()
	said, held := make(chan error, 100), make(chan *kit.Fault, 1)
	var first sync.Once
	m := w.Handle(func(ctx context.Context, p *persistence.Partition) error {
		events, err := p.Poll(ctx)
		if err == nil {
			first.Do(func() { held <- n.Next(kmsg.TxnOffsetCommit, kit.Hold) })
			err = p.Apply(w.Ctx, persistence.Batch{Through: events[0]})
			said <- err
		}
		if err == nil {
			_, err = p.Poll(ctx)
		}
		return err
	}, []kgo.Opt{n.Opt()}, persistence.CommitInterval(time.Hour))
	commit := kit.Await(w, held)
	commit.Await()
	id, _ := m.Module.Client().GroupMetadata()
	w.Evict(id)
	require.ErrorIs(w, kit.Await(w, said), persistence.ErrLost)
	commit.Release()
	require.NoError(w, kit.Await(w, said), "the next ownership")
	require.NoError(w, m.Stop())
}

// FencedNowAndThen is the story of an owner whose producer is fenced many times, and that
// writes undisturbed in between: a rival would keep it from that.
func FencedNowAndThen(w *Env) {
	o := w.Start(false).Own()
	for i := range 12 {
		_, _, err := w.Client(kgo.TransactionalID(w.Prefix + "-snapshot-0")).ProducerID(w.Ctx)
		require.NoError(w, err)
		for range 11 {
			require.NoError(w, o.Write(w.Ctx, snapshot("k", strconv.Itoa(i), 0)), "fence %d", i+1)
		}
	}
}

// lead makes the group's leader a client that has no partition of the input: the others get
// what they are given without having to hear of it.
func (w *Env) lead(balancers kgo.Opt) *kgo.Client {
	w.Helper()
	cl := w.Client(append(freshMetadata, kgo.ConsumerGroup(w.Group), kgo.ConsumeTopics(w.State), kgo.DisableAutoCommit(),
		kgo.HeartbeatInterval(300*time.Millisecond), balancers)...)
	w.Eventually("the leader to join", func() bool {
		_, generation := cl.GroupMetadata()
		return generation > 0
	})
	return cl
}

// rotation is a balancer that deals a topic's partitions out anew whenever a member comes,
// and begins with the one who came last.
type rotation struct {
	kgo.GroupBalancer              // in whose name it does so
	atOnce            bool         // without waiting until the last owner has given a partition up
	turn              atomic.Int32 // moved to have it begin with the next one
	came              []string
}

// MemberBalancer is called by kgo for each new generation.
func (r *rotation) MemberBalancer(members []kmsg.JoinGroupResponseMember) (kgo.GroupMemberBalancer, map[string]struct{}, error) {
	b, err := kgo.NewConsumerBalancer(r, members)
	if err != nil {
		return nil, nil, err
	}
	return b, b.MemberTopics(), nil
}

// Balance is called by kgo then.
func (r *rotation) Balance(b *kgo.ConsumerBalancer, topics map[string]int32) kgo.IntoSyncAssignment {
	b.EachMember(func(m *kmsg.JoinGroupResponseMember, _ *kmsg.ConsumerMemberMetadata) {
		if !slices.Contains(r.came, m.MemberID) {
			r.came = append(r.came, m.MemberID)
		}
	})
	plan := b.NewPlan()
	for topic, partitions := range topics {
		var takers []*kmsg.JoinGroupResponseMember
		b.EachMember(func(m *kmsg.JoinGroupResponseMember, meta *kmsg.ConsumerMemberMetadata) {
			if slices.Contains(meta.Topics, topic) {
				takers = append(takers, m)
			}
		})
		slices.SortFunc(takers, func(x, y *kmsg.JoinGroupResponseMember) int {
			return slices.Index(r.came, y.MemberID) - slices.Index(r.came, x.MemberID)
		})
		for id := range partitions {
			plan.AddPartition(takers[int(id+r.turn.Load())%len(takers)], topic, id)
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

// counted is a state that counts events, and their offset.
func counted(events []*kgo.Record) persistence.Batch {
	last := events[len(events)-1]
	return persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("count", strconv.FormatInt(last.Offset+1, 10), last.Offset)}, Through: last}
}

// overtake folds two events more than a stale owner knows of.
func (w *Env) overtake(o *kit.Owner) {
	w.Helper()
	w.Produce(o.ID(), "d", "e")
	require.NoError(w, o.Apply(w.Ctx, counted(o.Events(w, 5-int(o.Resume())))))
}

// refused fails the story unless a write was refused since its ownership is over.
func (w *Env) refused(err error) {
	w.Helper()
	require.True(w, errors.Is(err, persistence.ErrFenced) || errors.Is(err, persistence.ErrRevoked) || errors.Is(err, persistence.ErrLost), "%v", err)
	require.NotErrorIs(w, err, persistence.ErrUnknownOutcome)
}

// healed waits until each partition has one owner that can write, and checks that the next
// ones find all that was folded, in the one that was overtaken too.
func (w *Env) healed(overtaken int32, members ...*kit.Member) {
	w.Helper()
	for _, m := range members {
		go m.ReleaseLater()
	}
	var owners [][]int // of each partition, as indices of members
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
		require.NoError(w, m.Stop(), "a member was ended")
	}
	next := w.StartKafka(false, members[0].Kafka)
	for id, o := range next.OwnAll(int(w.Partitions)) {
		if id == overtaken {
			require.EqualValues(w, 5, o.Resume())
		}
		if o.Resume() > 0 {
			require.Equal(w, strconv.FormatInt(o.Resume(), 10), o.State["count"], "partition %d: offset and state", id)
		}
	}
}
