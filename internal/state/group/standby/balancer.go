package standby

import (
	"fmt"
	"hash/crc32"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/state/group"
	"github.com/kafkafence/persistence/internal/state/group/spread"
)

// Balancers returns the balancers of the member's client: that of ProtocolName, and then the fallbacks, which
// the group selects while it has members without standbys. For unassigned, see group.Balancer.
func (m *Manager) Balancers(unassigned func(topic string, partitions []int32), fallbacks ...kgo.GroupBalancer) []kgo.GroupBalancer {
	all := []kgo.GroupBalancer{&balancer{m: m, unassigned: unassigned}}
	for _, b := range fallbacks {
		all = append(all, fallbackBalancer{b, m})
	}
	return all
}

type balancer struct {
	m          *Manager
	unassigned func(topic string, partitions []int32)
	pending    atomic.Pointer[kgo.ConsumerBalancer] // the rebalance that this member leads, until it is balanced or synced
}

func (*balancer) ProtocolName() string { return ProtocolName }

func (*balancer) IsCooperative() bool { return true }

// JoinGroupMetadata is called for every JoinGroup request, whichever protocol the group selects. The coordinator
// ignores a follower's request if its metadata is unchanged; the generation and Report.Time prevent that.
func (b *balancer) JoinGroupMetadata(topics []string, owned map[string][]int32, generation int32) []byte {
	meta := kmsg.NewConsumerMemberMetadata()
	_ = meta.ReadFrom(kgo.CooperativeStickyBalancer().JoinGroupMetadata(topics, owned, generation)) // kgo has just encoded it
	b.m.recordBytes.Store(0)
	b.m.mu.Lock()
	defer b.m.mu.Unlock()
	b.m.updateLocked()
	report := b.m.tracker.report()
	report.Key = b.m.cfg.Spread.Key()
	meta.UserData = report.Encode()
	return meta.AppendTo(nil)
}

func (b *balancer) MemberBalancer(members []kmsg.JoinGroupResponseMember) (kgo.GroupMemberBalancer, map[string]struct{}, error) {
	c, err := kgo.NewConsumerBalancer(b, members)
	if err != nil {
		return nil, nil, err
	}
	b.pending.Store(c)
	return c, c.MemberTopics(), nil
}

// Balance implements kgo.ConsumerBalancerBalance. It never fails, because an error would revoke all members'
// partitions.
//
// It divides the partitions with Assign, and attaches each member's Orders, such as the standbys to keep, as
// user data. With many standbys the orders are abridged, because the coordinator stores the whole group in one
// record.
func (b *balancer) Balance(c *kgo.ConsumerBalancer, topics map[string]int32) kgo.IntoSyncAssignment {
	b.pending.Store(nil)
	orders := make(map[string]Orders)
	plan := group.Plan(c, b.m.cfg.Spread.Used(topics), b.unassigned, func(count int32, subscribers []group.Subscriber) map[string][]int32 {
		members := b.parseMembers(count, subscribers)
		owned := make(map[string][]int32)
		shares := Assign(count, members)
		abridged := count <= maxRunEnd && countStandbys(shares) > maxListedCopies
		for i, share := range shares {
			id := subscribers[i].MemberID
			share.Process, share.Abridged = members[i].Process, abridged && members[i].ReadsRuns
			owned[id], orders[id] = share.Owned, share.Orders
		}
		return owned
	})
	assignments := plan.IntoSyncAssignment()
	secondRound, layout := revokesAny(c, plan), layoutChecksum(topics)
	for i := range assignments {
		o := orders[assignments[i].MemberID]
		o.SecondRound, o.Layout, o.Members = secondRound, layout, int32(len(assignments))
		var a kmsg.ConsumerMemberAssignment
		_ = a.ReadFrom(assignments[i].MemberAssignment) // kgo has just encoded it
		a.UserData = o.Encode()
		assignments[i].MemberAssignment = a.AppendTo(nil)
	}
	b.m.recordBytes.Store(recordBytes(c, assignments))
	return syncAssignments(assignments)
}

// parseMembers returns the input of Assign for the subscribers, in their order.
func (b *balancer) parseMembers(count int32, subscribers []group.Subscriber) []Member {
	members := make([]Member, len(subscribers))
	for i, s := range subscribers {
		members[i] = b.parseMember(s)
	}

	// The job's plan omits a leaving member, so that the plan is the same after the member has left. If all members are leaving,
	// the plan includes them all, because static members that restart inherit their orders.
	allLeaving := areAllLeaving(members)
	var staying []spread.Member
	for i, s := range subscribers {
		if !members[i].Leaving || allLeaving {
			staying = append(staying, spread.Member{ID: s.MemberID, InstanceID: s.InstanceID, Key: members[i].Key})
		}
	}

	extra := b.m.cfg.Spread.Extra(count, staying)
	for i, s := range subscribers {
		members[i].GetsExtra = extra[s.MemberID]
	}
	return members
}

// parseMember treats a member whose report is unreadable as one without copies.
func (b *balancer) parseMember(s group.Subscriber) Member {
	report, err := ParseReport(s.Meta.UserData)
	if err != nil {
		b.m.cfg.Logger.Warn("ignoring the local copies of a member", "member", s.MemberID, "error", err)
	}
	m := Member{Report: report, Generation: s.Meta.Generation}
	if s.Meta.Rack != nil {
		m.Rack = *s.Meta.Rack
	}
	for _, topic := range s.Meta.OwnedPartitions {
		m.Owned = append(m.Owned, topic.Partitions...)
	}
	return m
}

// revokesAny reports whether the plan takes a partition from any member, which then rejoins the group.
func revokesAny(c *kgo.ConsumerBalancer, plan *kgo.BalancePlan) (revokes bool) {
	c.EachMember(func(m *kmsg.JoinGroupResponseMember, meta *kmsg.ConsumerMemberMetadata) {
		for _, topic := range meta.OwnedPartitions {
			kept := slices.Sorted(slices.Values(plan.AsMemberIDMap()[m.MemberID][topic.Topic]))
			for _, id := range topic.Partitions {
				_, found := slices.BinarySearch(kept, id)
				revokes = revokes || !found
			}
		}
	})
	return revokes
}

func layoutChecksum(counts map[string]int32) (sum uint32) {
	for topic, count := range counts {
		sum += crc32.ChecksumIEEE(fmt.Appendf(nil, "%s:%d", topic, count))
	}
	return sum
}

type syncAssignments []kmsg.SyncGroupRequestGroupAssignment

func (s syncAssignments) IntoSyncAssignment() []kmsg.SyncGroupRequestGroupAssignment { return s }

// ParseSyncAssignment implements kgo.GroupBalancer. Besides returning the assigned partitions, it applies the
// leader's Orders from the user data, which say which other partitions to follow. If the orders are unreadable,
// the member still accepts its partitions.
func (b *balancer) ParseSyncAssignment(assignment []byte) (map[string][]int32, error) {
	b.m.recordBytes.Store(0)
	assigned, err := kgo.ParseConsumerSyncAssignment(assignment)
	if err != nil {
		return nil, err
	}
	var a kmsg.ConsumerMemberAssignment
	_ = a.ReadFrom(assignment) // it has just been parsed
	orders, err := ParseOrders(a.UserData)
	if err != nil {
		b.m.acceptWithoutOrders(assigned, err.Error())
		return assigned, nil
	}
	layoutChanged := false
	if c := b.pending.Swap(nil); c != nil { // a static leader has restarted, and kgo has skipped Balance (KIP-814)
		counts := make(map[string]int32)
		for name, topic := range c.Info().Topics() {
			counts[name] = int32(len(topic.Partitions))
		}
		layoutChanged = layoutChecksum(counts) != orders.Layout
	}

	m := b.m
	m.mu.Lock()
	defer m.mu.Unlock()
	previous := m.tracker.orders
	hasNewOrders := m.usesOtherProtocol || !slices.Equal(orders.Standby, previous.Standby) || !slices.Equal(orders.IncomingOnceWarm, previous.IncomingOnceWarm)
	if hasNewOrders {
		m.cfg.Logger.Info("standbys assigned", "standby", orders.Standby, "incoming", orders.IncomingOnceWarm)
	}
	m.usesOtherProtocol = false
	m.tracker.accept(time.Now(), partitionNumbers(assigned), orders, layoutChanged)
	m.updateLocked()
	wait.Notify(m.wake)
	return assigned, nil
}

// fallbackBalancer tells the Manager when the group has selected another protocol.
type fallbackBalancer struct {
	kgo.GroupBalancer
	m *Manager
}

func (b fallbackBalancer) ParseSyncAssignment(assignment []byte) (map[string][]int32, error) {
	assigned, err := b.GroupBalancer.ParseSyncAssignment(assignment)
	if err == nil {
		b.m.acceptWithoutOrders(assigned, "a member has no Standbys option, so the group uses "+b.ProtocolName())
	}
	return assigned, err
}

// acceptWithoutOrders records an assignment that says nothing about standbys. The member keeps its present standbys, so that
// they are warm when the group returns to ProtocolName.
func (m *Manager) acceptWithoutOrders(assigned map[string][]int32, reason string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.usesOtherProtocol {
		m.cfg.Logger.Warn("partitions are assigned without regard to standbys", "reason", reason)
	}
	m.usesOtherProtocol = true
	m.tracker.acceptWithoutOrders(time.Now(), partitionNumbers(assigned), m.tracker.orders.Standby)
	m.updateLocked()
}

func partitionNumbers(assigned map[string][]int32) (ids []int32) {
	for _, partitions := range assigned {
		ids = append(ids, partitions...)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}
