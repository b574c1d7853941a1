package wire

import (
	"context"
	"errors"
	"maps"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// Describe returns a topic's metadata and the cluster's brokers. It uses kgo's cache if that is no
// older than maxAge; 0 selects the client's own limit.
func Describe(ctx context.Context, cl *kgo.Client, topic string, maxAge time.Duration) (kmsg.MetadataResponseTopic, []kmsg.MetadataResponseBroker, error) {
	r := kmsg.NewPtrMetadataRequest()
	t := kmsg.NewMetadataRequestTopic()
	t.Topic = kmsg.StringPtr(topic)
	r.Topics = append(r.Topics, t)
	resp, err := cl.RequestCachedMetadata(ctx, r, maxAge)
	if err != nil {
		return kmsg.MetadataResponseTopic{}, nil, err
	}
	if len(resp.Topics) != 1 {
		return kmsg.MetadataResponseTopic{}, nil, kerr.UnknownTopicOrPartition
	}
	return resp.Topics[0], resp.Brokers, kerr.ErrorForCode(resp.Topics[0].ErrorCode)
}

// Leaders is the topic metadata that a producer needs. It is immutable.
type Leaders struct {
	Topic
	ByPartition []int32 // the broker ID of each partition's leader; -1 if it has none
	All         []int32 // all partition numbers
	Available   []int32 // partitions with a leader; only those in the preferred rack, if there are any
	Brokers     map[int32]kgo.BrokerMetadata
}

// Topics caches partition leaders for all producers of a member. Concurrent lookups of the same
// topic share one request.
type Topics struct {
	cl     *kgo.Client
	maxAge time.Duration
	rack   string
	mu     sync.Mutex
	known  map[string]*question
	absent map[string]absence
}

// absence is a period in which the brokers kept reporting that a topic does not exist.
type absence struct{ since, last time.Time }

// absenceTTL is how long an absence is remembered after the last lookup of its topic.
const absenceAge = time.Minute

// leaderLookup is a metadata request that is in flight, or its cached result.
type question struct {
	done    chan struct{}
	leaders *Leaders // leaders and err are set before done is closed
	err     error
	asked   time.Time
}

// NewTopics returns a cache whose entries expire after maxAge. If rack is not empty,
// Leaders.Available prefers leaders in that rack.
func NewTopics(cl *kgo.Client, maxAge time.Duration, rack string) *Topics {
	return &Topics{cl: cl, maxAge: maxAge, rack: rack, known: make(map[string]*question), absent: make(map[string]absence)}
}

// Leaders returns a topic's leaders from the cache, or blocks to fetch them. Errors are not cached.
func (t *Topics) Leaders(ctx context.Context, topic string) (*Leaders, error) {
	t.mu.Lock()
	q := t.known[topic]
	if q == nil || time.Since(q.asked) > t.maxAge {
		q = &question{done: make(chan struct{}), asked: time.Now()}
		t.known[topic] = q
		go t.ask(topic, q)
	}
	t.mu.Unlock()
	select {
	case <-q.done:
		return q.leaders, q.err
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// Forget evicts l, unless a newer entry has replaced it. Call it after one of its leaders has
// rejected a request.
func (t *Topics) Forget(l *Leaders) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if q := t.known[l.Name]; q != nil && q.leaders == l {
		delete(t.known, l.Name)
	}
}

// UnknownFor returns how long the brokers have been reporting that the topic does not exist. A
// successful lookup resets it to 0.
func (t *Topics) UnknownFor(topic string) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := t.absent[topic]
	return a.last.Sub(a.since)
}

// trackAbsence updates the topic's absence with the result of a lookup. The caller holds t.mu.
func (t *Topics) note(topic string, err error) {
	switch now := time.Now(); {
	case errors.Is(err, kerr.UnknownTopicOrPartition):
		maps.DeleteFunc(t.absent, func(_ string, a absence) bool { return now.Sub(a.last) > absenceAge })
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

func (t *Topics) ask(topic string, q *question) {
	d, brokers, err := Describe(t.cl.Context(), t.cl, topic, 1)
	if err == nil && len(d.Partitions) == 0 {
		err = kerr.LeaderNotAvailable // the topic is being created
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	defer close(q.done)
	t.note(topic, err)
	if q.err = err; err == nil {
		q.leaders = newLeaders(topic, d, brokers, t.rack)
	} else if t.known[topic] == q {
		delete(t.known, topic)
	}
}

func newLeaders(topic string, d kmsg.MetadataResponseTopic, brokers []kmsg.MetadataResponseBroker, rack string) *Leaders {
	l := &Leaders{Topic: Topic{Name: topic, ID: d.TopicID}, ByPartition: make([]int32, len(d.Partitions)), Brokers: make(map[int32]kgo.BrokerMetadata, len(brokers))}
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
	var near []int32
	for i, leader := range l.ByPartition {
		l.All = append(l.All, int32(i))
		if leader < 0 {
			continue
		}
		l.Available = append(l.Available, int32(i))
		if at := l.Brokers[leader].Rack; rack != "" && at != nil && *at == rack {
			near = append(near, int32(i))
		}
	}
	if len(near) > 0 {
		l.Available = near
	}
	return l
}
