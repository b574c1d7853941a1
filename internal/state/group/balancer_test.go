package group

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// group simulates the members of a consumer group: their partitions, and how they apply a plan.
type group struct {
	t          *testing.T
	balancer   *Balancer
	topics     map[string]int32
	members    map[string]*member
	generation int32
	next       int
}

type member struct {
	topics []string
	owned  map[string][]int32
	seen   int32
}

func (g *group) join(topics ...string) string {
	g.next++
	id := fmt.Sprintf("m%03d", g.next)
	g.members[id] = &member{topics: topics, owned: make(map[string][]int32), seen: -1}
	return id
}

// rebalanceUntilStable rebalances until no member has a partition to revoke, and returns the number of rounds.
// It fails if a partition ever has two owners.
func (g *group) rebalanceUntilStable() (rounds int) {
	for again := true; again; {
		again = false
		rounds++
		require.Less(g.t, rounds, 6, "the assignment does not converge")
		var in []kmsg.JoinGroupResponseMember
		for _, id := range slices.Sorted(maps.Keys(g.members)) {
			m := g.members[id]
			in = append(in, kmsg.JoinGroupResponseMember{MemberID: id, ProtocolMetadata: g.balancer.JoinGroupMetadata(slices.Clone(m.topics), m.owned, m.seen)})
		}
		b, _, err := g.balancer.MemberBalancer(in)
		require.NoError(g.t, err)
		into, err := b.(kgo.GroupMemberBalancerOrError).BalanceOrError(g.topics)
		require.NoError(g.t, err)
		g.generation++
		owners := make(map[string]string) // before any revocation
		for id, m := range g.members {
			for topic, ids := range m.owned {
				for _, n := range ids {
					owners[fmt.Sprint(topic, n)] = id
				}
			}
		}
		plan := into.(*kgo.BalancePlan).AsMemberIDMap()
		for id, m := range g.members {
			got := plan[id]
			for topic, ids := range got {
				slices.Sort(ids)
				for _, n := range ids {
					if owner, owned := owners[fmt.Sprint(topic, n)]; owned {
						require.Equal(g.t, id, owner, "partition %d of %s has two owners", n, topic)
					}
					owners[fmt.Sprint(topic, n)] = id
				}
			}
			for topic, ids := range m.owned {
				for _, n := range ids {
					again = again || !slices.Contains(got[topic], n) // the member revokes the partition and rejoins
				}
			}
			m.owned, m.seen = maps.Clone(got), g.generation
		}
	}
	return rounds
}

// requireCopartitioned checks that each member has the same partitions of all its topics, and returns their counts.
func (g *group) requireCopartitioned() (of map[string]int) {
	of = make(map[string]int)
	owners := make(map[string]string)
	for id, m := range g.members {
		first := m.owned[m.topics[0]]
		of[id] = len(first)
		for _, topic := range m.topics {
			require.Equal(g.t, first, m.owned[topic], "%s has different partitions of %s", id, topic)
		}
		for topic, ids := range m.owned {
			for _, n := range ids {
				place := fmt.Sprint(topic, n)
				require.Empty(g.t, owners[place])
				owners[place] = id
			}
		}
	}
	return of
}

func newGroup(t *testing.T, partitions int32, topics ...string) *group {
	g := &group{t: t, balancer: NewBalancer(), topics: make(map[string]int32), members: make(map[string]*member)}
	for _, topic := range topics {
		g.topics[topic] = partitions
	}
	return g
}

func TestMembersGetTheSamePartitionsOfAllTopics(t *testing.T) {
	for seed := range faketest.Seeds(200) {
		r := rand.New(rand.NewPCG(seed, 1))
		topics := []string{"a", "b", "c"}[:1+r.IntN(3)]
		partitions := 1 + r.Int32N(24)
		g := newGroup(t, partitions, topics...)
		g.join(topics...)
		for range 20 {
			if ids := slices.Sorted(maps.Keys(g.members)); len(ids) > 1 && r.IntN(2) == 0 {
				delete(g.members, ids[r.IntN(len(ids))])
			} else {
				g.join(topics...)
			}
			before := g.numbers(topics[0])
			g.rebalanceUntilStable()
			least, most, sum := partitions, int32(0), int32(0)
			for _, n := range g.requireCopartitioned() {
				least, most, sum = min(least, int32(n)), max(most, int32(n)), sum+int32(n)
			}
			require.Equal(t, partitions, sum, "all partitions are assigned")
			require.LessOrEqual(t, most-least, int32(1), "the assignment is balanced")
			moved, after := int32(0), g.numbers(topics[0])
			for n, owner := range before {
				if _, still := g.members[owner]; still && after[n] != owner {
					moved++
				}
			}
			require.LessOrEqual(t, moved, partitions/int32(len(g.members))+1, "only a new member's share moves")
		}
	}
}

func (g *group) numbers(topic string) map[int32]string {
	of := make(map[int32]string)
	for id, m := range g.members {
		for _, n := range m.owned[topic] {
			of[n] = id
		}
	}
	return of
}

func TestTopicIsAddedInARollingDeploy(t *testing.T) {
	g := newGroup(t, 12, "orders", "profiles")
	old := []string{g.join("orders"), g.join("orders"), g.join("orders")}
	g.rebalanceUntilStable()
	for _, id := range old {
		delete(g.members, id)
		g.rebalanceUntilStable()
		g.join("orders", "profiles")
		g.rebalanceUntilStable()
		g.requireCopartitioned()
		require.Len(t, g.numbers("orders"), 12, "all orders are consumed meanwhile")
	}
	require.Len(t, g.numbers("profiles"), 12)
	for _, n := range g.requireCopartitioned() {
		require.Equal(t, 4, n)
	}
}

func TestSplitAssignmentBecomesCopartitioned(t *testing.T) {
	g := newGroup(t, 8, "orders", "profiles")
	a, b := g.members[g.join("orders", "profiles")], g.members[g.join("orders", "profiles")]
	a.owned, b.owned = map[string][]int32{"orders": {0, 1, 2, 3, 4, 5, 6, 7}}, map[string][]int32{"profiles": {0, 1, 2, 3, 4, 5, 6, 7}}
	a.seen, b.seen = 0, 0
	g.rebalanceUntilStable()
	for _, n := range g.requireCopartitioned() {
		require.Equal(t, 4, n)
	}
}

func TestDifferentPartitionCountsMoveNoPartition(t *testing.T) {
	g := newGroup(t, 4, "orders", "profiles")
	g.join("orders", "profiles")
	g.join("orders", "profiles")
	g.rebalanceUntilStable()
	before := g.numbers("profiles")
	g.topics["orders"] = 6
	g.rebalanceUntilStable()
	require.Equal(t, before, g.numbers("profiles"))
	require.Len(t, g.numbers("orders"), 6)
}

// Services with disjoint inputs share a group, and each has members with and without its secondary input.
func TestEachServiceOfAGroupGetsAllItsPartitions(t *testing.T) {
	for seed := range faketest.Seeds(100) {
		r := rand.New(rand.NewPCG(seed, 2))
		g := newGroup(t, 0)
		for _, service := range []string{"a", "b", "c"} {
			g.topics[service] = 1 + r.Int32N(12)
			g.topics[service+"-table"] = g.topics[service]
		}
		reported := make(map[string]int)
		g.balancer.Unassigned = func(topic string, partitions []int32) { reported[topic] = len(partitions) }
		for range 15 {
			if ids := slices.Sorted(maps.Keys(g.members)); len(ids) > 1 && r.IntN(3) == 0 {
				delete(g.members, ids[r.IntN(len(ids))])
			} else {
				service := string(rune('a' + r.IntN(3)))
				g.join([]string{service, service + "-table"}[:1+r.IntN(2)]...)
			}
			g.rebalanceUntilStable()
			clear(reported)
			require.Equal(t, 1, g.rebalanceUntilStable(), "seed %d: the assignment is stable", seed)
			g.requireCopartitioned()
			for _, m := range g.members {
				require.Zero(t, reported[m.topics[0]], "seed %d", seed)
				for _, topic := range m.topics {
					require.Len(t, g.numbers(topic), int(g.topics[topic])-reported[topic], "seed %d", seed)
				}
			}
		}
	}
}
