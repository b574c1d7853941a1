package group

import (
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

type Subscriber struct {
	*kmsg.JoinGroupResponseMember
	Meta *kmsg.ConsumerMemberMetadata
}

// family is a set of members whose subscriptions overlap, directly or through other members: the versions of one
// service. Families share no topic, and each divides all partition numbers among its own members.
type family struct {
	members []Subscriber // in the order of the group's members
	topics  map[string]int32
}

func (f family) maxPartitionCount() int32 { return slices.Max(slices.Collect(maps.Values(f.topics))) }

// families divides the members into families: sets that are connected, directly or through other members, by
// subscriptions to the same topic. Members without a subscription are left out. counts has each topic's
// partition count.
func families(c *kgo.ConsumerBalancer, counts map[string]int32) (all []family) {
	parent := make(map[string]string) // union-find over topics
	root := func(topic string) string {
		for parent[topic] != "" {
			topic = parent[topic]
		}
		return topic
	}
	c.EachMember(func(_ *kmsg.JoinGroupResponseMember, meta *kmsg.ConsumerMemberMetadata) {
		for _, topic := range meta.Topics {
			if a, b := root(meta.Topics[0]), root(topic); a != b {
				parent[b] = a
			}
		}
	})
	index := make(map[string]int)
	c.EachMember(func(m *kmsg.JoinGroupResponseMember, meta *kmsg.ConsumerMemberMetadata) {
		if len(meta.Topics) == 0 {
			return
		}
		name := root(meta.Topics[0])
		if _, ok := index[name]; !ok {
			index[name] = len(all)
			all = append(all, family{topics: make(map[string]int32)})
		}
		f := &all[index[name]]
		f.members = append(f.members, Subscriber{m, meta})
		for _, topic := range meta.Topics {
			f.topics[topic] = counts[topic]
		}
	})
	return all
}
