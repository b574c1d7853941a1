package group

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

func TestAnOutdatedAssignmentIsRecognized(t *testing.T) {
	type partitions = map[string][]int32
	inputs := kadm.TopicsSet{"a": {0: {}, 1: {}}, "b": {0: {}, 1: {}}}
	first, second := partitions{"a": {0}, "b": {0}}, partitions{"a": {1}, "b": {1}}

	for name, c := range map[string]struct {
		own, others, revoking partitions
		rebalancing, outdated bool
	}{
		"complete":               {own: first, others: second},
		"an idle member":         {others: partitions{"a": {0, 1}, "b": {0, 1}}},
		"an abandoned partition": {own: first, outdated: true},
		"a move in progress":     {own: first, revoking: second},
		"a rebalance":            {rebalancing: true},
		"an added input":         {own: partitions{"a": {0}}, others: partitions{"a": {1}, "b": {0, 1}}, outdated: true},
		"a removed input":        {own: partitions{"a": {0}, "b": {0}, "c": {0}}, others: second, outdated: true},
		"another member's input": {own: first, others: partitions{"a": {1}, "b": {1}, "c": {1}}},
	} {
		t.Run(name, func(t *testing.T) {
			group := kmsg.DescribeGroupsResponseGroup{Group: "g", State: "Stable", ProtocolType: "consumer",
				Members: []kmsg.DescribeGroupsResponseGroupMember{describedMember("own", c.own, nil), describedMember("other", c.others, c.revoking)}}
			if c.rebalancing {
				group.State = "PreparingRebalance"
			}
			require.Equal(t, c.outdated, isOutdated(parseGroup(t, group), "own", inputs))
		})
	}
}

func describedMember(id string, assigned, owned map[string][]int32) kmsg.DescribeGroupsResponseGroupMember {
	var a kmsg.ConsumerMemberAssignment
	for topic, ids := range assigned {
		a.Topics = append(a.Topics, kmsg.ConsumerMemberAssignmentTopic{Topic: topic, Partitions: ids})
	}
	return kmsg.DescribeGroupsResponseGroupMember{MemberID: id, MemberAssignment: a.AppendTo(nil),
		ProtocolMetadata: kgo.CooperativeStickyBalancer().JoinGroupMetadata([]string{"a", "b"}, owned, 1)}
}

// parseGroup sends the group through a cluster, because only kadm can fill in a member's assignment.
func parseGroup(t *testing.T, group kmsg.DescribeGroupsResponseGroup) kadm.DescribedGroup {
	f := faketest.New(t)
	f.Cluster.ControlKey(kmsg.DescribeGroups.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		return &kmsg.DescribeGroupsResponse{Version: r.GetVersion(), Groups: []kmsg.DescribeGroupsResponseGroup{group}}, nil, true
	})
	groups, err := kadm.NewClient(f.Client()).DescribeGroups(t.Context(), group.Group)
	require.NoError(t, err)
	return groups[group.Group]
}
