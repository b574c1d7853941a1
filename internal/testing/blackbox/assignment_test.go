package blackbox

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func partitionsServedBy(members ...*kit.Member) (served []int32) {
	for _, m := range members {
		for _, p := range m.Module.Health().Partitions {
			if p.Stage == persistence.StageServing {
				served = append(served, p.Partition)
			}
		}
	}
	return served
}

func TestModulesWithDisjointInputsShareAGroup(t *testing.T) {
	withJoin(t, 3, func(t *testing.T, e joinEnv) {
		other := kit.NewEnv(t, e.Backend, 5)
		other.Group = e.Group
		a, b := e.start(), other.Start(false)
		time.Sleep(20 * time.Second)
		require.Len(t, partitionsServedBy(a), 3)
		require.Len(t, partitionsServedBy(b), 5)
	})
}

// startMixed starts one member with the primary input and two members with both inputs.
func (e joinEnv) startMixed(balancer kgo.Opt) (members []*kit.Member) {
	old := e.Copy()
	old.Secondary = nil
	for i, w := range []*kit.Env{old, e.Env, e.Env} {
		members = append(members, w.StartKafka(false, []kgo.Opt{balancer, kgo.InstanceID(string(rune('a' + i)))}))
		time.Sleep(20 * time.Second)
	}
	return members
}

func TestRangeServesThePrimaryInputWhileAnInputIsAdded(t *testing.T) {
	tier.Long(t)
	withJoin(t, 6, func(t *testing.T, e joinEnv) {
		members := e.startMixed(kgo.Balancers(kgo.RangeBalancer()))
		require.ElementsMatch(t, []int32{0, 1, 2, 3, 4, 5}, partitionsServedBy(members...))
		for _, m := range members {
			require.NoError(t, m.Module.Health().Ready())
		}
	})
}

func TestAMemberIsNotReadyWhileTheBrokerSplitsItsInputs(t *testing.T) {
	tier.Long(t)
	withJoin(t, 6, func(t *testing.T, e joinEnv) {
		members := e.startMixed(kgo.ServerSideBalancer())
		all := partitionsServedBy(members...)
		require.Less(t, len(all), 6, "the assignor splits a partition number")
		for _, m := range members {
			h := m.Module.Health()
			require.NoError(t, h.Alive())
			for _, p := range h.Partitions {
				if p.Stage != persistence.StageServing {
					all = append(all, p.Partition)
					require.ErrorContains(t, h.Ready(), joinTable)
				}
			}
		}
		require.ElementsMatch(t, []int32{0, 1, 2, 3, 4, 5}, all, "each partition is served or reported, by one member")
		require.NoError(t, members[0].Stop())
		members[0] = e.StartKafka(false, []kgo.Opt{kgo.ServerSideBalancer(), kgo.InstanceID("a")})
		time.Sleep(time.Minute)
		require.Len(t, partitionsServedBy(members...), 6, "after the deploy")
	})
}
