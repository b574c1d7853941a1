package wire

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// MetadataRequest returns a request for the given topics, or for all if none is given.
func MetadataRequest(topics ...string) *kmsg.MetadataRequest {
	r := kmsg.NewPtrMetadataRequest()
	for _, topic := range topics {
		r.Topics = append(r.Topics, kmsg.MetadataRequestTopic{Topic: &topic})
	}
	return r
}

// bypassCache is the maxAge with which Describe requests fresh metadata.
const bypassCache = time.Nanosecond

// Describe returns a topic's metadata and the cluster's brokers. It uses kgo's cache if that is no
// older than maxAge; 0 selects the client's own limit.
func Describe(ctx context.Context, cl *kgo.Client, topic string, maxAge time.Duration) (kmsg.MetadataResponseTopic, []kmsg.MetadataResponseBroker, error) {
	r := MetadataRequest(topic)
	resp, err := cl.RequestCachedMetadata(ctx, r, maxAge)
	if err != nil {
		return kmsg.MetadataResponseTopic{}, nil, err
	}
	if len(resp.Topics) != 1 {
		return kmsg.MetadataResponseTopic{}, nil, fmt.Errorf("the Metadata response omits topic %s", topic)
	}
	return resp.Topics[0], resp.Brokers, kerr.ErrorForCode(resp.Topics[0].ErrorCode)
}

// IsAbsent reports whether fresh metadata shows that a partition does not exist. A leader's
// UNKNOWN_TOPIC_OR_PARTITION does not prove that, because it may not have the partition yet. IsAbsent
// returns false if the lookup fails.
func IsAbsent(ctx context.Context, cl *kgo.Client, topic string, partition int32) bool {
	t, _, err := Describe(ctx, cl, topic, bypassCache)
	if err != nil {
		return errdefs.IsUnknownTopic(err)
	}

	isBeingCreated := len(t.Partitions) == 0
	return !isBeingCreated && int(partition) >= len(t.Partitions)
}

// Leaders is the topic metadata that a producer needs. It is immutable.
type Leaders struct {
	Topic
	ByPartition []int32 // the broker ID of each partition's leader; -1 if it has none
	All         []int32 // all partition numbers
	Available   []int32 // partitions with a leader; only those in the preferred rack, if there are any
	Brokers     map[int32]kgo.BrokerMetadata
}

// LeaderCache caches partition leaders for all producers of a member. Concurrent lookups of the same
// topic share one request.
type LeaderCache struct {
	// UsedPartitions, if set before the first lookup, returns how many of a topic's partitions the results have, or 0 for all.
	UsedPartitions func(topic string) int32

	cl     *kgo.Client
	maxAge time.Duration
	rack   string

	mu     sync.Mutex
	cache  map[string]*leaderLookup
	absent map[string]absence
}

// absence is a period in which the brokers kept reporting that a topic does not exist.
type absence struct{ since, last time.Time }

// absenceTTL is how long an absence is remembered after the last lookup of its topic.
const absenceTTL = time.Minute

// leaderLookup is a metadata request that is in flight, or its cached result.
type leaderLookup struct {
	done      chan struct{}
	leaders   *Leaders // leaders and err are set before done is closed
	err       error
	startedAt time.Time
}

// NewLeaderCache returns a cache whose entries expire after maxAge. If rack is not empty,
// Leaders.Available prefers leaders in that rack.
func NewLeaderCache(cl *kgo.Client, maxAge time.Duration, rack string) *LeaderCache {
	return &LeaderCache{
		cl:     cl,
		maxAge: maxAge,
		rack:   rack,
		cache:  make(map[string]*leaderLookup),
		absent: make(map[string]absence),
	}
}

// Leaders returns a topic's leaders from the cache, or blocks to fetch them. Errors are not cached.
func (t *LeaderCache) Leaders(ctx context.Context, topic string) (*Leaders, error) {
	t.mu.Lock()
	lookup := t.cache[topic]
	if lookup == nil || time.Since(lookup.startedAt) > t.maxAge {
		lookup = &leaderLookup{done: make(chan struct{}), startedAt: time.Now()}
		t.cache[topic] = lookup
		go t.fetch(topic, lookup)
	}
	t.mu.Unlock()

	select {
	case <-lookup.done:
		return lookup.leaders, lookup.err
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// Forget evicts l, unless a newer entry has replaced it. Call it after one of its leaders has
// rejected a request.
func (t *LeaderCache) Forget(l *Leaders) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if lookup := t.cache[l.Name]; lookup != nil && lookup.leaders == l {
		delete(t.cache, l.Name)
	}
}

// UnknownFor returns how long the brokers have been reporting that the topic does not exist. A
// successful lookup resets it to 0.
func (t *LeaderCache) UnknownFor(topic string) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := t.absent[topic]
	return a.last.Sub(a.since)
}

// trackAbsence records since when lookups have reported a topic as unknown, for UnknownFor. err is the result
// of the latest lookup. A success clears the record, and an unrelated error leaves it unchanged. The caller
// holds t.mu.
func (t *LeaderCache) trackAbsence(topic string, err error) {
	now := time.Now()
	switch {
	case errdefs.IsUnknownTopic(err):
		maps.DeleteFunc(t.absent, func(_ string, a absence) bool { return now.Sub(a.last) > absenceTTL })
		a, ok := t.absent[topic]
		if !ok {
			a.since = now
		}
		a.last = now
		t.absent[topic] = a
	case err == nil:
		delete(t.absent, topic)
	}
}

// fetch completes a lookup. It uses the context of the client, because several callers may wait for it.
func (t *LeaderCache) fetch(topic string, lookup *leaderLookup) {
	d, brokers, err := Describe(t.cl.Context(), t.cl, topic, bypassCache)
	if err == nil && len(d.Partitions) == 0 {
		err = kerr.LeaderNotAvailable // the topic is being created
	}
	if t.UsedPartitions != nil {
		used := t.UsedPartitions(topic)
		isUnused := func(p kmsg.MetadataResponseTopicPartition) bool { return used > 0 && p.Partition >= used }
		d.Partitions = slices.DeleteFunc(slices.Clone(d.Partitions), isUnused) // kgo's cache may share the slice
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	defer close(lookup.done)

	t.trackAbsence(topic, err)
	lookup.err = err
	if err == nil {
		lookup.leaders = newLeaders(topic, d, brokers, t.rack)
	} else if t.cache[topic] == lookup {
		delete(t.cache, topic) // so that the next caller tries again
	}
}

// newLeaders converts a topic's metadata. Available lists the partitions that have a leader. If any leader is
// in the given rack, it lists only the partitions with a leader there.
func newLeaders(topic string, d kmsg.MetadataResponseTopic, brokers []kmsg.MetadataResponseBroker, rack string) *Leaders {
	l := &Leaders{
		Name: topic, ID: d.TopicID,
		ByPartition: make([]int32, len(d.Partitions)),
		Brokers:     make(map[int32]kgo.BrokerMetadata, len(brokers)),
	}
	for _, b := range brokers {
		l.Brokers[b.NodeID] = kgo.BrokerMetadata{NodeID: b.NodeID, Port: b.Port, Host: b.Host, Rack: b.Rack}
	}

	for i := range l.ByPartition {
		l.ByPartition[i] = -1
	}
	for _, p := range d.Partitions {
		if int(p.Partition) < len(l.ByPartition) {
			l.ByPartition[p.Partition] = p.Leader
		}
	}

	var inRack []int32
	for i, leader := range l.ByPartition {
		l.All = append(l.All, int32(i))
		if leader < 0 {
			continue
		}
		l.Available = append(l.Available, int32(i))

		leaderRack := l.Brokers[leader].Rack
		if rack != "" && leaderRack != nil && *leaderRack == rack {
			inRack = append(inRack, int32(i))
		}
	}
	if len(inRack) > 0 {
		l.Available = inRack
	}
	return l
}
