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

	"github.com/kafkafence/persistence/internal/state/group/spread"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// jobBalancer returns the balancer of a step. Without a key, it ignores the other steps of the job.
func jobBalancer(key spread.Key, sizes map[string]int32, step string) *Balancer {
	b := NewBalancer()
	if key != 0 {
		b.Spread = spread.Step{Job: &spread.Job{Key: key, Sizes: func() map[string]int32 { return sizes }}, Group: step}
	}
	return b
}

func TestTheKeyFollowsUserDataThatTheStickyBalancerStillReads(t *testing.T) {
	for generation, owned := range map[int32]map[string][]int32{-1: nil, 0: {"a": {}}, 7: {"a": {1, 2}, "b": {1, 2}}} {
		parse := func(key spread.Key) (meta kmsg.ConsumerMemberMetadata, sticky kmsg.StickyMemberMetadata) {
			require.NoError(t, meta.ReadFrom(jobBalancer(key, nil, "").JoinGroupMetadata([]string{"a", "b"}, owned, generation)))
			require.NoError(t, sticky.ReadFrom(meta.UserData))
			return meta, sticky
		}
		plain, plainSticky := parse(0)
		keyed, keyedSticky := parse(0xf1020304050607)
		require.Equal(t, plainSticky, keyedSticky)

		require.Zero(t, parseKey(plain.UserData))
		require.EqualValues(t, 0xf1020304050607, parseKey(keyed.UserData))
		require.EqualValues(t, 0xf1020304050607, parseKey(append(keyed.UserData, "a later field"...)))
		for end := range keyed.UserData {
			require.Zero(t, parseKey(keyed.UserData[:end]))
		}

		keyed.UserData = plain.UserData
		require.Equal(t, plain, keyed)
	}
}

func TestOwnersKeepTheirNumbersUpToTheirShares(t *testing.T) {
	claims := func(id string, generation int32, owned ...int32) Subscriber {
		return Subscriber{&kmsg.JoinGroupResponseMember{MemberID: id}, &kmsg.ConsumerMemberMetadata{
			Generation: generation, OwnedPartitions: []kmsg.ConsumerMemberMetadataOwnedPartition{{Topic: "in", Partitions: owned}}}}
	}

	for name, c := range map[string]struct {
		members []Subscriber
		want    map[string][]int32
	}{
		"no owners":                   {[]Subscriber{claims("a", -1), claims("b", -1)}, map[string][]int32{"a": {0}, "b": {1, 2}}},
		"as planned":                  {[]Subscriber{claims("a", 1, 1), claims("b", 1, 0, 2)}, map[string][]int32{"a": {1}, "b": {0, 2}}},
		"only the surplus moves":      {[]Subscriber{claims("a", 1, 1, 2), claims("b", 1, 0)}, map[string][]int32{"a": {1}, "b": {0, 2}}},
		"the newer claim wins":        {[]Subscriber{claims("a", 1, 0), claims("b", 2, 0, 1)}, map[string][]int32{"a": {2}, "b": {0, 1}}},
		"unknown numbers are ignored": {[]Subscriber{claims("a", 1, -1, 2, 3), claims("b", 1)}, map[string][]int32{"a": {2}, "b": {0, 1}}},
	} {
		require.Equal(t, c.want, assignShares(3, c.members, map[string]bool{"b": true}), name)
	}
}

// jobMember simulates a member of all groups of a job. Each step reads the topic with its name.
type jobMember struct {
	key         spread.Key
	ids         map[string]string // the member ID in each group
	owned       map[string][]int32
	generations map[string]int32
}

// rebalanceStep runs one rebalance of a step's group, and reports whether any member's partitions have changed.
func rebalanceStep(t *testing.T, sizes map[string]int32, step string, members []*jobMember, leader *jobMember) (changed bool) {
	var joined []kmsg.JoinGroupResponseMember
	var generation int32
	for _, m := range members {
		metadata := jobBalancer(m.key, sizes, step).JoinGroupMetadata([]string{step}, map[string][]int32{step: m.owned[step]}, m.generations[step]-1)
		joined = append(joined, kmsg.JoinGroupResponseMember{MemberID: m.ids[step], ProtocolMetadata: metadata})
		generation = max(generation, m.generations[step])
	}

	b, _, err := jobBalancer(leader.key, sizes, step).MemberBalancer(joined)
	require.NoError(t, err)
	plan, err := b.(kgo.GroupMemberBalancerOrError).BalanceOrError(map[string]int32{step: sizes[step]})
	require.NoError(t, err)

	for _, m := range members {
		assigned := slices.Sorted(slices.Values(plan.(*kgo.BalancePlan).AsMemberIDMap()[m.ids[step]][step]))
		changed = changed || !slices.Equal(assigned, m.owned[step])
		m.owned[step] = assigned
		m.generations[step] = generation + 1
	}
	return changed
}

// Members with and without keys join and leave, and any of them leads.
func TestTheGroupsOfARandomJobSettle(t *testing.T) {
	for seed := range faketest.Seeds(100) {
		r := rand.New(rand.NewPCG(seed, 0))
		sizes := make(map[string]int32)
		partitions := 0
		for i := range 1 + r.IntN(8) {
			count := 1 + r.Int32N(7)
			sizes[fmt.Sprint("step", i)] = count
			partitions += int(count)
		}
		steps := slices.Sorted(maps.Keys(sizes))
		join := func(key spread.Key) *jobMember {
			m := &jobMember{key, map[string]string{}, map[string][]int32{}, map[string]int32{}}
			for _, step := range steps {
				m.ids[step] = fmt.Sprint(r.Uint64())
			}
			return m
		}

		members := []*jobMember{join(spread.Key(r.Uint64()))} // this one stays
		for range 8 {
			if i := r.IntN(len(members) + 3); i > 0 && i < len(members) {
				members = slices.Delete(members, i, i+1)
			} else {
				members = append(members, join(faketest.Pick(r, 0, spread.Key(r.Uint64()))))
			}
			keyed := slices.DeleteFunc(slices.Clone(members), func(m *jobMember) bool { return m.key == 0 })

			for _, step := range steps {
				rebalanceStep(t, sizes, step, members, faketest.Pick(r, members...))
				for range 2 { // one to release partitions, and one to assign them
					rebalanceStep(t, sizes, step, members, faketest.Pick(r, keyed...))
				}

				var owned []int32
				for _, m := range members {
					require.False(t, rebalanceStep(t, sizes, step, members, m), "seed %d: another leader has moved partitions", seed)
					require.InDelta(t, float64(sizes[step])/float64(len(members)), len(m.owned[step]), 0.999, "seed %d", seed)
					owned = append(owned, m.owned[step]...)
				}
				slices.Sort(owned)
				require.Equal(t, []int32{0, 1, 2, 3, 4, 5, 6}[:sizes[step]], owned, "seed %d", seed)
			}

			for _, m := range keyed {
				total := len(slices.Concat(slices.Collect(maps.Values(m.owned))...))
				require.InDelta(t, float64(partitions)/float64(len(members)), total, 0.999, "seed %d", seed)
			}
		}
	}
}
