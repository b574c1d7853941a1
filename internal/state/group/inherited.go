package group

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
)

// This file ensures that the restart of a static member leaves no partition unserved.
//
// Under the classic protocol, Kafka gives a restarted static member a new member ID and the assignment of its previous
// process, without a rebalance. That assignment is outdated if the member's inputs have changed, if partitions were added
// while the leader was down, or if the previous process stopped between the two rounds of a cooperative rebalance.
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
	name := m.cfg.User.Group
	groups, err := kadm.NewClient(m.reader).DescribeGroups(ctx, name)
	err = cmp.Or(err, groups[name].Err)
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
	return isOutdated(groups[name], memberID, inputs.TopicsSet()), nil
}

// isOutdated reports whether the member must start a rebalance. inputs has all partitions of the member's inputs.
func isOutdated(group kadm.DescribedGroup, memberID string, inputs kadm.TopicsSet) bool {
	i := slices.IndexFunc(group.Members, func(m kadm.DescribedGroupMember) bool { return m.MemberID == memberID })
	if group.State != "Stable" || i < 0 {
		return false // a new assignment follows anyway
	}

	return hasAbandonedPartition(group, inputs) || !fitsInputs(group.Members[i], inputs)
}

// hasAbandonedPartition reports whether a partition of the inputs is neither assigned nor being revoked.
func hasAbandonedPartition(group kadm.DescribedGroup, inputs kadm.TopicsSet) (found bool) {
	held := group.AssignedPartitions()
	for _, member := range group.Members {
		// A process that has joined with a partition, and must revoke it, starts the second round itself.
		if joined, ok := member.Join.AsConsumer(); ok {
			for _, owned := range joined.OwnedPartitions {
				held.Add(owned.Topic, owned.Partitions...)
			}
		}
	}

	inputs.Each(func(topic string, id int32) { found = found || !held.Lookup(topic, id) })
	return found
}

// fitsInputs reports whether a member is assigned only partitions of its inputs, and the same numbers of each input.
func fitsInputs(member kadm.DescribedGroupMember, inputs kadm.TopicsSet) bool {
	alone := kadm.DescribedGroup{Members: []kadm.DescribedGroupMember{member}}
	assigned := alone.AssignedPartitions()

	fits := true
	assigned.Each(func(topic string, id int32) {
		fits = fits && inputs.Lookup(topic, id)
		for input := range inputs {
			fits = fits && inputs.Lookup(input, id) == assigned.Lookup(input, id)
		}
	})
	return fits
}
