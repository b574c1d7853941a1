package group

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/state/group/spread"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

type partitionsByTopic = map[string][]int32

func TestAnOutdatedAssignmentIsRecognized(t *testing.T) {
	first, second := partitionsByTopic{"a": {0}, "b": {0}}, partitionsByTopic{"a": {1}, "b": {1}}

	for name, c := range map[string]struct {
		own, others, revoking partitionsByTopic
		rebalancing, outdated bool
	}{
		"complete":               {own: first, others: second},
		"an idle member":         {others: partitionsByTopic{"a": {0, 1}, "b": {0, 1}}},
		"an abandoned partition": {own: first, outdated: true},
		"a move in progress":     {own: first, revoking: second},
		"a rebalance":            {rebalancing: true},
		"an added input":         {own: partitionsByTopic{"a": {0}}, others: partitionsByTopic{"a": {1}, "b": {0, 1}}, outdated: true},
		"a removed input":        {own: partitionsByTopic{"a": {0}, "b": {0}, "c": {0}}, others: second, outdated: true},
		"another member's input": {own: first, others: partitionsByTopic{"a": {1}, "b": {1}, "c": {1}}},
	} {
		t.Run(name, func(t *testing.T) {
			group := stableGroup(ProtocolName, encodeMember("own", 0, c.own, nil), encodeMember("other", 0, c.others, c.revoking))
			if c.rebalancing {
				group.State = "PreparingRebalance"
			}
			require.Equal(t, c.outdated, findsOutdated(t, group, 2, spread.Step{}))
		})
	}
}

func TestUnusedPartitionsDoNotOutdateAnAssignment(t *testing.T) {
	step := jobBalancer(1, map[string]int32{"g": 1}, "g").Spread
	step.IsFixed = true
	for _, assigned := range []partitionsByTopic{{"a": {0}, "b": {0}}, {"a": {0, 1, 2}, "b": {0, 1}}} {
		require.False(t, findsOutdated(t, stableGroup(ProtocolName, encodeMember("own", 1, assigned, nil)), 3, step))
	}
	require.True(t, findsOutdated(t, stableGroup(ProtocolName, encodeMember("own", 1, nil, nil)), 3, step))
}

func TestAnAssignmentIsOutdatedIfADeployChangesThePlanOfItsJob(t *testing.T) {
	const ownKey, otherKey = 1, 13 // both have nearly the same cost for the step "g", so this step is the first to move

	// deploy returns the step "g" of a job with further steps, and the assignment that a leader makes for the step.
	deploy := func(furtherSteps int) (spread.Step, map[string]partitionsByTopic) {
		sizes := map[string]int32{"g": 1}
		for i := range furtherSteps {
			sizes[fmt.Sprint("step", furtherSteps, i)] = 1
		}

		leader := jobBalancer(ownKey, sizes, "g")
		c, _, err := leader.MemberBalancer([]kmsg.JoinGroupResponseMember{
			{MemberID: "own", ProtocolMetadata: encodeMember("own", ownKey, nil, nil).ProtocolMetadata},
			{MemberID: "other", ProtocolMetadata: encodeMember("other", otherKey, nil, nil).ProtocolMetadata}})
		require.NoError(t, err)
		plan := leader.Balance(c.(*kgo.ConsumerBalancer), map[string]int32{"a": 1, "b": 1})
		return leader.Spread, plan.(*kgo.BalancePlan).AsMemberIDMap()
	}

	_, inherited := deploy(0)
	members := []kmsg.DescribeGroupsResponseGroupMember{encodeMember("own", ownKey, inherited["own"], nil), encodeMember("other", otherKey, inherited["other"], nil)}
	for furtherSteps := range 50 {
		step, planned := deploy(furtherSteps)
		moves := len(planned["own"]) != len(inherited["own"])
		require.Equal(t, moves, findsOutdated(t, stableGroup(ProtocolName, members...), 1, step))
		if moves {
			require.False(t, findsOutdated(t, stableGroup("range", members...), 1, step), "this protocol ignores the plan")
			return
		}
	}
	t.Fatal("no deploy has changed the plan")
}

func TestAStaticMemberRejoinsOnceIfItCannotCheckItsAssignment(t *testing.T) {
	for name, c := range map[string]struct {
		protocolType string
		lookupError  *kerr.Error
		assignments  int32
	}{
		"a successful lookup":          {"consumer", nil, 1},
		"a custom protocol type":       {"custom", nil, 1},
		"a failed lookup":              {"consumer", kerr.UnknownServerError, 2},
		"a group converted to KIP-848": {"consumer", kerr.GroupIDNotFound, 1},
	} {
		t.Run(name, func(t *testing.T) {
			faketest.Bubble(t, func(t *testing.T) {
				f := faketest.Virtual(t, 1, kfake.SeedTopics(2, "a"))
				if c.lookupError != nil {
					describeAs(f, kmsg.DescribeGroupsResponseGroup{Group: "g", ErrorCode: c.lookupError.Code})
				}

				var assignments atomic.Int32
				m := NewMember(Config{User: kafkaopts.User{Group: "g", Topics: []string{"a"}, InstanceID: new("one")}}, f.Client())
				m.Client = f.Client(kgo.ConsumerGroup("g"), kgo.InstanceID("one"), kgo.GroupProtocol(c.protocolType), kgo.Balancers(NewBalancer()),
					kgo.OnPartitionsAssigned(func(ctx context.Context, _ *kgo.Client, _ map[string][]int32) {
						assignments.Add(1)
						m.CheckInheritedAssignment(ctx)
					}))
				m.Join()

				time.Sleep(20 * time.Second)
				require.Equal(t, c.assignments, assignments.Load())
			})
		})
	}
}

func stableGroup(protocol string, members ...kmsg.DescribeGroupsResponseGroupMember) kmsg.DescribeGroupsResponseGroup {
	return kmsg.DescribeGroupsResponseGroup{Group: "g", State: "Stable", ProtocolType: "consumer", Protocol: protocol, Members: members}
}

func encodeMember(id string, key spread.Key, assigned, owned partitionsByTopic) kmsg.DescribeGroupsResponseGroupMember {
	var a kmsg.ConsumerMemberAssignment
	for topic, ids := range assigned {
		a.Topics = append(a.Topics, kmsg.ConsumerMemberAssignmentTopic{Topic: topic, Partitions: ids})
	}
	return kmsg.DescribeGroupsResponseGroupMember{MemberID: id, MemberAssignment: a.AppendTo(nil),
		ProtocolMetadata: jobBalancer(key, nil, "g").JoinGroupMetadata([]string{"a", "b"}, owned, 1)}
}

// describeAs makes the cluster answer every DescribeGroups request with group.
func describeAs(f *faketest.Fixture, group kmsg.DescribeGroupsResponseGroup) {
	f.ControlKey(kmsg.DescribeGroups.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		f.KeepControl()
		return &kmsg.DescribeGroupsResponse{Version: r.GetVersion(), Groups: []kmsg.DescribeGroupsResponseGroup{group}}, nil, true
	})
}

// findsOutdated runs the check of the member "own", whose inputs are "a" and "b".
func findsOutdated(t *testing.T, group kmsg.DescribeGroupsResponseGroup, partitions int32, step spread.Step) bool {
	f := faketest.New(t, kfake.NumBrokers(1), kfake.SeedTopics(partitions, "a", "b"))
	describeAs(f, group)

	m := NewMember(Config{User: kafkaopts.User{Group: "g", Topics: []string{"a", "b"}}, Spread: step}, f.Client())
	m.Client = m.reader
	outdated, err := m.hasOutdatedAssignment(f.Ctx, "own")
	require.NoError(t, err)
	return outdated
}
