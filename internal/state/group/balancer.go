package group

import (
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/state/group/spread"
)

// ProtocolName is the Balancer's group protocol. It must not change, because members of different
// releases share a group.
const ProtocolName = "copartition-sticky"

// virtualTopic stands in for all topics when kgo's sticky balancer distributes the partition
// numbers.
const virtualTopic = "numbers"

// Balancer is a cooperative, sticky balancer that assigns a member the same partition numbers of all
// topics it subscribes to.
//
// If a member subscribes to fewer topics than others, as during a rolling deploy that adds an input,
// the remaining topics' partitions with its numbers stay unassigned. If partition counts differ, a
// number covers only the topics that have it. Members with disjoint subscriptions are balanced
// independently.
type Balancer struct {
	kgo.GroupBalancer // kgo's cooperative-sticky balancer, which encodes the member metadata

	// Unassigned, if set before the first rebalance, is called on the leader for each topic with
	// partitions that stay unassigned because the members with those numbers do not subscribe to it.
	Unassigned func(topic string, partitions []int32)

	// Spread, if set before the first rebalance, balances the group together with the others of a job.
	Spread spread.Step
}

func NewBalancer() *Balancer {
	return &Balancer{GroupBalancer: kgo.CooperativeStickyBalancer()}
}

func (*Balancer) ProtocolName() string { return ProtocolName }

// MemberBalancer implements kgo.GroupBalancer. kgo calls it only on the leader.
func (b *Balancer) MemberBalancer(members []kmsg.JoinGroupResponseMember) (kgo.GroupMemberBalancer, map[string]struct{}, error) {
	c, err := kgo.NewConsumerBalancer(b, members)
	if err != nil {
		return nil, nil, err
	}
	return c, c.MemberTopics(), nil
}

// Balance implements kgo.ConsumerBalancerBalance. It never fails, because an error would revoke all
// members' partitions.
func (b *Balancer) Balance(c *kgo.ConsumerBalancer, topics map[string]int32) kgo.IntoSyncAssignment {
	return Plan(c, b.Spread.Used(topics), b.Unassigned, b.assign)
}

// AssignFunc distributes the partition numbers below count, and returns them by member ID.
type AssignFunc func(count int32, members []Subscriber) map[string][]int32

// Plan calls assign for each set of members with overlapping subscriptions, and expands the numbers to the
// partitions of each topic. For unassigned, which may be nil, see Balancer.Unassigned.
func Plan(c *kgo.ConsumerBalancer, topics map[string]int32, unassigned func(string, []int32), assign AssignFunc) *kgo.BalancePlan {
	plan := c.NewPlan()
	for _, f := range families(c, topics) {
		assigned := assign(f.maxPartitionCount(), f.members)
		for topic, count := range f.topics {
			var unsubscribed []int32
			for _, m := range f.members {
				for _, n := range assigned[m.MemberID] {
					switch {
					case n >= count: // this topic has fewer partitions than another of its family
					case slices.Contains(m.Meta.Topics, topic):
						plan.AddPartition(m.JoinGroupResponseMember, topic, n)
					default:
						unsubscribed = append(unsubscribed, n)
					}
				}
			}
			if len(unsubscribed) > 0 && unassigned != nil {
				slices.Sort(unsubscribed)
				unassigned(topic, unsubscribed)
			}
		}
	}
	plan.AdjustCooperative(c) // a partition that another member still owns moves in the next rebalance
	c.EachMember(func(m *kmsg.JoinGroupResponseMember, meta *kmsg.ConsumerMemberMetadata) {
		dropIncomplete(plan.AsMemberIDMap()[m.MemberID], meta.Topics, topics)
	})
	return plan
}

// assignSticky is the AssignFunc that uses kgo's sticky balancer.
//
// It presents the partition numbers as the partitions of a single made-up topic, so that each number gets one
// owner for all real topics.
func assignSticky(count int32, subscribers []Subscriber) map[string][]int32 {
	sticky := kgo.StickyBalancer()
	var members []kmsg.JoinGroupResponseMember
	for _, m := range subscribers {
		ownedNumbers := make(map[int32]struct{})
		for _, owned := range m.Meta.OwnedPartitions {
			for _, n := range owned.Partitions {
				if n < count {
					ownedNumbers[n] = struct{}{}
				}
			}
		}
		member := *m.JoinGroupResponseMember
		member.ProtocolMetadata = sticky.JoinGroupMetadata([]string{virtualTopic}, map[string][]int32{virtualTopic: slices.Sorted(maps.Keys(ownedNumbers))}, m.Meta.Generation)
		members = append(members, member)
	}
	assigned := make(map[string][]int32)
	balancer, _, err := sticky.MemberBalancer(members)
	if err != nil {
		return assigned // not expected: the balancer parses metadata that it has just encoded
	}
	plan, err := balancer.(kgo.GroupMemberBalancerOrError).BalanceOrError(map[string]int32{virtualTopic: count})
	if err != nil {
		return assigned
	}
	for member, topics := range plan.(*kgo.BalancePlan).AsMemberIDMap() {
		assigned[member] = topics[virtualTopic]
	}
	return assigned
}

// dropIncomplete removes from a member's plan the partition numbers that it cannot get for all of its topics
// yet, because a member processes a partition number only once it has that partition of every input. topics has
// the partition counts.
func dropIncomplete(planned map[string][]int32, subscribed []string, topics map[string]int32) {
	plannedTopics := make(map[int32]int)
	for _, ids := range planned {
		for _, n := range ids {
			plannedTopics[n]++
		}
	}
	for topic, ids := range planned {
		planned[topic] = slices.DeleteFunc(ids, func(n int32) bool {
			requiredTopics := 0
			for _, t := range subscribed {
				if n < topics[t] {
					requiredTopics++
				}
			}
			return plannedTopics[n] < requiredTopics
		})
		if len(planned[topic]) == 0 {
			delete(planned, topic)
		}
	}
}
