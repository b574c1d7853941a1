// Package copartition divides partitions among the members of a group so that the same numbers of all
// topics are together.
package copartition

import (
	"maps"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// ProtocolName is what members of a group agree on. Each release offers it.
const ProtocolName = "copartition-sticky"

// numbers stands for all topics while kgo's sticky balancer divides.
const numbers = "numbers"

// Balancer is cooperative and sticky. It gives a member the same numbers of all topics that the member
// subscribes to. One that subscribes to fewer than others has its numbers of those alone, and nobody has the
// rest, as while a topic is added release by release. A number that topics do not all have is divided with those
// that have it. Members with disjoint subscriptions are balanced independently.
type Balancer struct {
	kgo.GroupBalancer // what members tell of themselves is what they tell kgo's cooperative one
	stale             func()

	// Unassigned, if set before the first rebalance, is called on the leader for each topic with partitions that
	// nobody gets, because the members with those numbers do not subscribe to it.
	Unassigned func(topic string, partitions []int32)

	mu   sync.Mutex
	plan *kgo.ConsumerBalancer // of the last rebalance that this member led, until it is carried out
}

// New makes a Balancer for one client. stale is called when a static member that leads the group has got an
// assignment from before, which does not fit the topics of now: the group has to rebalance. kgo finds that out for
// its own balancers alone.
func New(stale func()) *Balancer {
	return &Balancer{GroupBalancer: kgo.CooperativeStickyBalancer(), stale: stale}
}

// ProtocolName is called by kgo.
func (*Balancer) ProtocolName() string { return ProtocolName }

// MemberBalancer is called by kgo.
func (b *Balancer) MemberBalancer(members []kmsg.JoinGroupResponseMember) (kgo.GroupMemberBalancer, map[string]struct{}, error) {
	c, err := kgo.NewConsumerBalancer(b, members)
	if err != nil {
		return nil, nil, err
	}
	b.note(c)
	return c, c.MemberTopics(), nil
}

func (b *Balancer) note(c *kgo.ConsumerBalancer) (before *kgo.ConsumerBalancer) {
	b.mu.Lock()
	defer b.mu.Unlock()
	before, b.plan = b.plan, c
	return before
}

// ParseSyncAssignment is called by kgo when a rebalance is over. A leader that was not asked for a plan in it is a
// static member that has come back (KIP-814).
func (b *Balancer) ParseSyncAssignment(assignment []byte) (map[string][]int32, error) {
	got, err := b.GroupBalancer.ParseSyncAssignment(assignment)
	c := b.note(nil)
	if c == nil || err != nil {
		return got, err
	}
	counts := make(map[string]int32)
	for topic, t := range c.Info().Topics() {
		counts[topic] = int32(len(t.Partitions))
	}
	if len(counts) < len(c.MemberTopics()) {
		return got, nil // nobody knows yet
	}
	want := divide(c, counts, nil).AsMemberIDMap()[c.Info().LeaderID]
	for _, ids := range want {
		slices.Sort(ids)
	}
	if !maps.EqualFunc(got, want, slices.Equal) {
		b.stale()
	}
	return got, nil
}

// Balance is called by kgo. It never fails: an error would take everything from all members.
func (b *Balancer) Balance(c *kgo.ConsumerBalancer, topics map[string]int32) kgo.IntoSyncAssignment {
	b.note(nil)
	return divide(c, topics, b.Unassigned)
}

// divide gives out the numbers, and then their partitions in all topics.
func divide(c *kgo.ConsumerBalancer, topics map[string]int32, unassigned func(string, []int32)) *kgo.BalancePlan {
	plan := c.NewPlan()
	for _, f := range families(c, topics) {
		given := give(f)
		for topic, count := range f.topics {
			var left []int32
			for _, m := range f.members {
				for _, n := range given[m.MemberID] {
					switch {
					case n >= count:
					case slices.Contains(m.meta.Topics, topic):
						plan.AddPartition(m.JoinGroupResponseMember, topic, n)
					default:
						left = append(left, n)
					}
				}
			}
			if len(left) > 0 && unassigned != nil {
				slices.Sort(left)
				unassigned(topic, left)
			}
		}
	}
	plan.AdjustCooperative(c) // what somebody else still has comes in the next round
	c.EachMember(func(m *kmsg.JoinGroupResponseMember, meta *kmsg.ConsumerMemberMetadata) {
		keepWhole(plan.AsMemberIDMap()[m.MemberID], meta.Topics, topics)
	})
	return plan
}

// give divides a family's numbers, by member.
func give(f family) map[string][]int32 {
	count := f.count()
	sticky := kgo.StickyBalancer()
	var members []kmsg.JoinGroupResponseMember
	for _, m := range f.members {
		has := make(map[int32]struct{})
		for _, owned := range m.meta.OwnedPartitions {
			for _, n := range owned.Partitions {
				if n < count {
					has[n] = struct{}{}
				}
			}
		}
		member := *m.JoinGroupResponseMember
		member.ProtocolMetadata = sticky.JoinGroupMetadata([]string{numbers}, map[string][]int32{numbers: slices.Sorted(maps.Keys(has))}, m.meta.Generation)
		members = append(members, member)
	}
	given := make(map[string][]int32)
	balancer, _, err := sticky.MemberBalancer(members)
	if err != nil {
		return given // it reads what it has written itself
	}
	into, err := balancer.(kgo.GroupMemberBalancerOrError).BalanceOrError(map[string]int32{numbers: count})
	if err != nil {
		return given
	}
	for member, topics := range into.(*kgo.BalancePlan).AsMemberIDMap() {
		given[member] = topics[numbers]
	}
	return given
}

// keepWhole leaves a number out of which a member cannot have all topics yet.
func keepWhole(planned map[string][]int32, subscribed []string, topics map[string]int32) {
	has := make(map[int32]int)
	for _, ids := range planned {
		for _, n := range ids {
			has[n]++
		}
	}
	for topic, ids := range planned {
		planned[topic] = slices.DeleteFunc(ids, func(n int32) bool {
			all := 0
			for _, t := range subscribed {
				if n < topics[t] {
					all++
				}
			}
			return has[n] < all
		})
		if len(planned[topic]) == 0 {
			delete(planned, topic)
		}
	}
}
