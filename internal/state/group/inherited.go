package group

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/state/group/spread"
)

// This file ensures that the restart of a static member leaves no partition unserved.
//
// Under the classic protocol, Kafka gives a restarted static member a new member ID and the assignment of its previous
// process, without a rebalance. That assignment is outdated if the member's inputs or its job's steps have changed, if partitions
// were added while the leader was down, or if the previous process stopped between the two rounds of a cooperative rebalance.
// The check reads the whole group's assignment from the coordinator, so it works with every balancer and every leader.

// CheckInheritedAssignment makes a static member rejoin the group if its assignment is outdated. Call it for each
// assignment, with the client's context. It does not block.
func (m *Member) CheckInheritedAssignment(ctx context.Context) {
	member := m.Current()
	if member.InstanceID == nil || m.ServerSide() {
		return
	}
	if previous := m.checkedID.Swap(member.ID); previous == member.ID {
		return // only the first assignment of a member ID can be inherited
	}

	go func() {
		outdated, err := m.hasOutdatedAssignment(ctx, member.ID)
		mustRejoin := outdated || err != nil // a needless rebalance is better than an unserved partition
		if mustRejoin && !m.Callbacks.leaving.Load() {
			m.Rebalance()
		}
	}()
}

func (m *Member) hasOutdatedAssignment(ctx context.Context, memberID string) (bool, error) {
	group, err := m.describeGroup(ctx)
	if errors.Is(err, kerr.GroupIDNotFound) {
		return false, nil // the group has been converted to KIP-848, so the coordinator assigns the partitions
	}
	if err != nil {
		return false, err
	}

	// The consumer's cached metadata is recent enough, because the leader's consumer reacts to any later growth.
	inputs, err := kadm.NewClient(m.Client).ListTopicsWithInternal(ctx, m.cfg.User.Topics...)
	if err = cmp.Or(err, inputs.Error()); err != nil {
		return false, err
	}
	return isOutdated(group, memberID, inputs.TopicsSet(), m.cfg.Spread), nil
}

// describeGroup does not use kadm, which decodes no assignments if the user has set kgo.GroupProtocol.
func (m *Member) describeGroup(ctx context.Context) (*kmsg.DescribeGroupsResponseGroup, error) {
	request := kmsg.NewPtrDescribeGroupsRequest()
	request.Groups = []string{m.cfg.User.Group}
	response, err := request.RequestWith(ctx, m.reader)
	if err != nil {
		return nil, err
	}
	if len(response.Groups) == 0 {
		return nil, errors.New("the coordinator has not described the group")
	}
	return &response.Groups[0], kerr.ErrorForCode(response.Groups[0].ErrorCode)
}

// describedMember is a member of the group as the coordinator has stored it.
type describedMember struct {
	spread.Member
	assigned   kadm.TopicsSet
	joinedWith kadm.TopicsSet // the partitions that the member owned when it last joined
}

// parseMembers ignores unreadable data. The affected partitions then seem abandoned, which causes a rebalance.
func parseMembers(group *kmsg.DescribeGroupsResponseGroup) []describedMember {
	members := make([]describedMember, len(group.Members))
	for i, stored := range group.Members {
		var joined kmsg.ConsumerMemberMetadata
		var assignment kmsg.ConsumerMemberAssignment
		_ = joined.ReadFrom(stored.ProtocolMetadata)
		_ = assignment.ReadFrom(stored.MemberAssignment)

		members[i].Member = spread.Member{ID: stored.MemberID, InstanceID: stored.InstanceID, Key: parseKey(joined.UserData)}
		for _, t := range joined.OwnedPartitions {
			members[i].joinedWith.Add(t.Topic, t.Partitions...)
		}
		for _, t := range assignment.Topics {
			members[i].assigned.Add(t.Topic, t.Partitions...)
		}
	}
	return members
}

// isOutdated reports whether the member must start a rebalance. inputs has all partitions of the member's inputs.
func isOutdated(group *kmsg.DescribeGroupsResponseGroup, memberID string, inputs kadm.TopicsSet, step spread.Step) bool {
	members := parseMembers(group)
	own := slices.IndexFunc(members, func(m describedMember) bool { return m.ID == memberID })
	if group.State != "Stable" || own < 0 {
		return false // a new assignment follows anyway
	}

	// Some balancers assign a step's unused partitions, and others do not.
	dropFrom(inputs, step.Limit())
	for _, m := range members {
		dropFrom(m.assigned, step.Limit())
	}
	if hasAbandonedPartition(members, inputs) || !fitsInputs(members[own].assigned, inputs) {
		return true
	}

	// Other protocols ignore a job's plan, or deviate from the plan until their standbys are warm.
	mustFollowPlan := step.Job != nil && group.Protocol == ProtocolName
	return mustFollowPlan && exceedsPlan(members, inputs, step)
}

// dropFrom removes the partitions from a number on.
func dropFrom(topics kadm.TopicsSet, limit int32) {
	for _, ids := range topics {
		maps.DeleteFunc(ids, func(id int32, _ struct{}) bool { return id >= limit })
	}
}

// hasAbandonedPartition reports whether a partition of the inputs is neither assigned nor being revoked.
func hasAbandonedPartition(members []describedMember, inputs kadm.TopicsSet) (found bool) {
	covered := make(kadm.TopicsSet)
	for _, m := range members {
		covered.Merge(m.assigned)
		covered.Merge(m.joinedWith) // a process that must revoke a partition starts the second round itself
	}

	inputs.Each(func(topic string, id int32) { found = found || !covered.Lookup(topic, id) })
	return found
}

// fitsInputs reports whether a member is assigned only partitions of its inputs, and the same numbers of each input.
func fitsInputs(assigned, inputs kadm.TopicsSet) bool {
	fits := true
	assigned.Each(func(topic string, id int32) {
		fits = fits && inputs.Lookup(topic, id)
		for input := range inputs {
			fits = fits && inputs.Lookup(input, id) == assigned.Lookup(input, id)
		}
	})
	return fits
}

// exceedsPlan reports whether a member has an extra partition that the job's plan gives to another member.
func exceedsPlan(members []describedMember, inputs kadm.TopicsSet, step spread.Step) bool {
	var planned []spread.Member
	for _, m := range members {
		planned = append(planned, m.Member)
	}

	count := mostPartitions(inputs)
	getsExtra := step.Extra(int32(count), planned)
	return slices.ContainsFunc(members, func(m describedMember) bool {
		hasExtra := mostPartitions(m.assigned) > count/len(members)
		return hasExtra && !getsExtra[m.ID]
	})
}

func mostPartitions(topics kadm.TopicsSet) (count int) {
	for _, ids := range topics {
		count = max(count, len(ids))
	}
	return count
}
