// Package spread balances the consumer groups of a job together.
//
// Each group gives all members the same number of partitions, as far as it can. The rest are its extra partitions, of
// which a member gets at most one. If each group chose their owners alone, the first member would keep those of all groups.
//
// So a member sends the same [Key] to all groups. From the keys, each group's leader computes the same plan for the whole
// job (plan.go), and applies the part for its group. The leaders do not communicate, and the plan does not depend on the
// present assignment, so a rebalance of one group never causes one of another.
//
// Nothing here affects correctness. Leaders may disagree about the members, the groups or their sizes, as during a deploy.
// Each group is then still balanced, and only the totals are less even.
package spread

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
)

// Key identifies a member in all groups of a job. Zero means that the member has none.
type Key uint64

// NewKey returns a member's key. It is random if instanceID is empty. A static member gets the same key at each start, so
// that a restart moves no partitions.
func NewKey(instanceID string) Key {
	if instanceID == "" {
		return max(Key(rand.Uint64()), 1)
	}
	return max(Key(hash([]byte(instanceID))), 1)
}

// hash must not change, because leaders of different releases have to compute the same plan.
func hash(data []byte) uint64 {
	sum := sha256.Sum256(data)
	return binary.BigEndian.Uint64(sum[:])
}

// Job is one member's view of a job. Its fields must not change once the member has joined a group.
type Job struct {
	Key Key
	// Sizes returns the partition count of each of the job's groups, by name. It must be safe for concurrent use, and must not block.
	Sizes func() map[string]int32
}

// Step is the part of a job that one group runs. The zero value stands for a module that is not a step of a job.
// Its methods do not block, and are safe for concurrent use.
type Step struct {
	Job   *Job
	Group string
	// IsFixed says that the group keeps the size that Job.Sizes has, even if its topics have more partitions.
	IsFixed bool
}

// Limit returns the number from which on the partitions of the group's topics are unused.
func (s Step) Limit() int32 {
	if !s.IsFixed {
		return math.MaxInt32
	}
	return s.Job.Sizes()[s.Group]
}

// Used returns the partition counts of the group's topics, without the unused partitions.
func (s Step) Used(topics map[string]int32) map[string]int32 {
	limit := s.Limit()
	used := make(map[string]int32, len(topics))
	for topic, count := range topics {
		used[topic] = min(count, limit)
	}
	return used
}

// Key returns the key that the member sends to the group, or 0 outside a job.
func (s Step) Key() Key {
	if s.Job == nil {
		return 0
	}
	return s.Job.Key
}

// Member is a member of a group as its leader sees it.
type Member struct {
	ID         string
	InstanceID *string
	Key        Key // 0 if the subscription has none
}

// Extra returns the set of the IDs of the members that get one of the group's extra partitions. It has count%len(members)
// elements, or none outside a job. The order of members does not matter.
func (s Step) Extra(count int32, members []Member) map[string]bool {
	if s.Job == nil || len(members) == 0 {
		return nil
	}

	sizes := map[string]int32{}
	maps.Copy(sizes, s.Job.Sizes())
	sizes[s.Group] = count // the leader may see added partitions before the job does

	members = withKeys(members)
	keys := make([]Key, len(members))
	for i, m := range members {
		keys[i] = m.Key
	}

	extra := make(map[string]bool)
	for i, getsExtra := range plan(sizes, keys)[s.Group] {
		if getsExtra {
			extra[members[i].ID] = true
		}
	}
	return extra
}

// withKeys returns a copy of members in which each has a key, in ascending order of those.
//
// A static member without a key gets the one that follows from its instance ID. Other members have nothing in common
// across groups, so they are numbered. All leaders then plan with the same keys, and the members that have sent one get
// their exact share. A number means another member in each group, so the others share the rest evenly only on average.
func withKeys(members []Member) []Member {
	members = slices.Clone(members)
	slices.SortFunc(members, func(x, y Member) int { return cmp.Compare(x.ID, y.ID) })

	var numbered Key
	for i, m := range members {
		switch {
		case m.Key != 0: // it has sent one
		case m.InstanceID != nil && *m.InstanceID != "":
			members[i].Key = NewKey(*m.InstanceID)
		default:
			numbered++
			members[i].Key = numbered
		}
	}

	slices.SortStableFunc(members, func(x, y Member) int { return cmp.Compare(x.Key, y.Key) })
	return members
}
