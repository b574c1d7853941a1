package consumer

import (
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// clientSizes sets the group consumer's fetch sizes: the wanted sizes, within the limit under a quota. It is safe for concurrent use.
//
// The limit applies to the response, and kgo lowers a partition's size to it. In a fetch session, the broker learns a
// partition's new size only when the partition's offset changes.
type clientSizes struct {
	mu                  sync.Mutex
	client              *kgo.Client // nil before attach
	throttling          *wire.Throttling
	response, partition int32 // the wanted sizes
	limit               int32 // the limit that the client's sizes respect
}

// attach takes the client's options as the wanted sizes. It must precede set.
func (s *clientSizes) attach(cl *kgo.Client) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.client = cl
	s.throttling = wire.ThrottlingOf(cl)
	s.response, _ = cl.OptValue(kgo.FetchMaxBytes).(int32)
	s.partition, _ = cl.OptValue(kgo.FetchMaxPartitionBytes).(int32)
	s.limit = wire.NoFetchLimit
}

func (s *clientSizes) set(response, partition int32) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.response, s.partition = response, partition
	s.client.UpdateFetchMaxBytes(min(response, s.limit), partition)
}

// followQuota applies the current limit, if it has changed.
func (s *clientSizes) followQuota() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.client == nil {
		return
	}

	if limit := s.throttling.LowestFetchLimit(); limit != s.limit {
		s.limit = limit
		s.client.UpdateFetchMaxBytes(min(s.response, limit), s.partition)
	}
}

// OnBrokerThrottle implements kgo.HookBrokerThrottle. kgo repeats a throttled fetch without ending the poll, so only a hook can
// make that fetch smaller. The hooks of the wire.BrokerWatch must precede the Poller's.
func (p *Poller) OnBrokerThrottle(kgo.BrokerMetadata, time.Duration, bool) {
	p.sizer.client.followQuota()
}

// OnBrokerE2E implements kgo.HookBrokerE2E. It lets the fetches grow again.
func (p *Poller) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, _ kgo.BrokerE2E) {
	if kmsg.Key(key) == kmsg.Fetch {
		p.sizer.client.followQuota()
	}
}
