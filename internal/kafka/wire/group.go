package wire

import (
	"context"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// Member is a group membership as the coordinator checks it. Generation is
// the member epoch under KIP-848.
type Member struct {
	Group      string
	ID         string
	InstanceID *string
	Generation int32
}

// Commit is a group's committed offset for one partition. Offset is the next offset to read, or -1
// if the group has none. Epoch is the leader epoch of the preceding record, or -1 if unknown.
type Commit struct {
	Offset   int64
	Epoch    int32
	Metadata string
}

func LeaveGroup(ctx context.Context, cl kmsg.Requestor, m Member) error {
	member := kmsg.NewLeaveGroupRequestMember()
	member.MemberID = m.ID
	member.InstanceID = m.InstanceID

	// The request names the member in MemberID up to version 2, and in Members from then on.
	r := kmsg.NewPtrLeaveGroupRequest()
	r.Group = m.Group
	r.MemberID = m.ID
	r.Members = append(r.Members, member)

	resp, err := r.RequestWith(ctx, cl)
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(resp.ErrorCode)
}

// CommittedOffsets fetches a group's committed offsets in one topic. Concurrent calls are batched
// into one OffsetFetch.
//
// A result can be outdated. A broker that was paused or cut off answers from memory until it learns that it is no longer the coordinator.
type CommittedOffsets struct {
	stable, latest func(ctx context.Context, partition int32) (Commit, error)
}

func NewCommittedOffsets(cl *kgo.Client, group string, topic Topic) CommittedOffsets {
	newFetcher := func(stable bool) *batcher[int32, Commit] {
		return newBatcher(func(results map[int32]result[Commit]) {
			fetchCommittedOffsets(cl.Context(), cl, group, topic, stable, results)
		})
	}
	return CommittedOffsets{stable: newFetcher(true).get, latest: newFetcher(false).get}
}

// Get returns a partition's offset. While a transaction that may change it is pending, the
// error is UNSTABLE_OFFSET_COMMIT (RequireStable, KIP-447).
func (c CommittedOffsets) Get(ctx context.Context, partition int32) (Commit, error) {
	return c.stable(ctx, partition)
}

// Latest returns a partition's committed offset, ignoring pending transactions.
func (c CommittedOffsets) Latest(ctx context.Context, partition int32) (Commit, error) {
	return c.latest(ctx, partition)
}

// Stable is like Get, but waits until no transaction that may change the offset is pending.
func (c CommittedOffsets) Stable(ctx context.Context, partition int32) (commit Commit, err error) {
	err = retryOn(ctx, kerr.UnstableOffsetCommit, func() error {
		commit, err = c.Get(ctx, partition)
		return err
	})
	return commit, err
}

// StableOffset is [CommittedOffsets.Stable] for a single lookup.
func StableOffset(ctx context.Context, cl *kgo.Client, group string, topic Topic, partition int32) (Commit, error) {
	return NewCommittedOffsets(cl, group, topic).Stable(ctx, partition)
}

// fetchCommittedOffsets sends one OffsetFetch for the partitions that are the keys of results, and
// stores a result for each.
func fetchCommittedOffsets(ctx context.Context, cl *kgo.Client, group string, topic Topic, stable bool, results map[int32]result[Commit]) {
	// This error stays unless the response has the partition.
	for id := range results {
		results[id] = result[Commit]{err: missingPartitionError("OffsetFetch", id, topic.Name)}
	}
	fail := func(err error) {
		for id := range results {
			results[id] = result[Commit]{err: err}
		}
	}

	// Refresh the metadata first. For OffsetFetch, kgo replaces a silent coordinator only once that
	// broker is gone from its metadata, and a caller's own client has no BrokerWatch. The error can be ignored,
	// because OffsetFetch reports topic errors too.
	_, _, _ = Describe(ctx, cl, topic.Name, 0)

	r := offsetFetchRequest(group, []Topic{topic}, slices.Sorted(maps.Keys(results)), stable)
	resp, err := r.RequestWith(ctx, cl)
	if err == nil {
		err = kerr.ErrorForCode(resp.ErrorCode)
	}
	if err != nil {
		fail(err)
		return
	}

	for _, g := range resp.Groups { // kgo also converts responses of older versions to this form
		if err := kerr.ErrorForCode(g.ErrorCode); err != nil {
			fail(err)
			return
		}
		for _, t := range g.Topics {
			for _, p := range t.Partitions {
				results[p.Partition] = result[Commit]{
					answer: newCommit(p.Offset, p.LeaderEpoch, p.Metadata),
					err:    kerr.ErrorForCode(p.ErrorCode),
				}
			}
		}
	}
}

// LatestOffsetsAt returns a partition's committed offset in each topic as one broker knows it, ignoring pending transactions.
// It sends one request.
func LatestOffsetsAt(ctx context.Context, broker kmsg.Requestor, group string, topics []Topic, partition int32) ([]Commit, error) {
	// Up to version 7, the request and its response have other fields. kgo converts them only if it chooses the broker itself.
	r := offsetFetchRequest(group, topics, []int32{partition}, false)
	r.Group = group
	for _, topic := range topics {
		r.Topics = append(r.Topics, kmsg.OffsetFetchRequestTopic{Topic: topic.Name, Partitions: []int32{partition}})
	}

	resp, err := r.RequestWith(ctx, broker)
	if err != nil {
		return nil, err
	}
	answer := groupOf(resp)
	if err := kerr.ErrorForCode(answer.ErrorCode); err != nil {
		return nil, err
	}

	commits := make([]Commit, len(topics))
	for i, topic := range topics {
		at := slices.IndexFunc(answer.Topics, func(t kmsg.OffsetFetchResponseGroupTopic) bool {
			isTopic := t.Topic == topic.Name || (t.Topic == "" && t.TopicID == topic.ID)
			return isTopic && len(t.Partitions) == 1
		})
		if at < 0 {
			return nil, missingPartitionError("OffsetFetch", partition, topic.Name)
		}

		p := answer.Topics[at].Partitions[0]
		if err := kerr.ErrorForCode(p.ErrorCode); err != nil {
			return nil, err
		}
		commits[i] = newCommit(p.Offset, p.LeaderEpoch, p.Metadata)
	}
	return commits, nil
}

// groupOf returns the response for one group in the form of version 8 and later.
func groupOf(resp *kmsg.OffsetFetchResponse) kmsg.OffsetFetchResponseGroup {
	if len(resp.Groups) > 0 {
		return resp.Groups[0]
	}

	group := kmsg.OffsetFetchResponseGroup{ErrorCode: resp.ErrorCode}
	for _, t := range resp.Topics {
		topic := kmsg.OffsetFetchResponseGroupTopic{Topic: t.Topic}
		for _, p := range t.Partitions {
			topic.Partitions = append(topic.Partitions, kmsg.OffsetFetchResponseGroupTopicPartition(p))
		}
		group.Topics = append(group.Topics, topic)
	}
	return group
}

func offsetFetchRequest(group string, topics []Topic, partitions []int32, stable bool) *kmsg.OffsetFetchRequest {
	g := kmsg.NewOffsetFetchRequestGroup()
	g.Group = group
	for _, topic := range topics {
		t := kmsg.NewOffsetFetchRequestGroupTopic()
		t.Topic = topic.Name
		t.TopicID = topic.ID
		t.Partitions = partitions
		g.Topics = append(g.Topics, t)
	}

	r := kmsg.NewPtrOffsetFetchRequest()
	r.RequireStable = stable
	r.Groups = append(r.Groups, g)
	return r
}

func newCommit(offset int64, epoch int32, metadata *string) Commit {
	c := Commit{Offset: max(offset, -1), Epoch: epoch}
	if metadata != nil {
		c.Metadata = *metadata
	}
	return c
}
