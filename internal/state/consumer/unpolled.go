package consumer

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// unpolledMemory counts the decoded records that may be waiting in kgo for a poll. The zero value is ready for concurrent use.
//
// kgo holds at most one response per broker, and does not say when it has finished decoding one, or has dropped it. So each
// poll removes all responses from the count, and a response that then continues to grow is counted again in full. No
// response can therefore outgrow a limit on the total, however many polls end while it is being decoded.
type unpolledMemory struct {
	mu        sync.Mutex
	responses map[int32]decodedResponse // each broker's latest
	wireBytes int64                     // of the counted responses
	total     atomic.Int64              // their memory; changes only under mu
}

// decodedResponse is the part of a fetch response that has been decoded so far.
type decodedResponse struct {
	wireBytes, memory int64
	isCounted         bool
}

// add counts a batch of a broker's latest response. It returns the size of all counted responses on the wire.
func (u *unpolledMemory) add(broker int32, wireBytes, memory int64) (totalWireBytes int64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.responses == nil {
		u.responses = make(map[int32]decodedResponse)
	}

	response := u.responses[broker]
	if !response.isCounted {
		u.changeTotalsLocked(response.wireBytes, response.memory)
		response.isCounted = true
	}

	response.wireBytes += wireBytes
	response.memory += memory
	u.responses[broker] = response
	u.changeTotalsLocked(wireBytes, memory)
	return u.wireBytes
}

// fetchSent forgets a broker's previous response.
func (u *unpolledMemory) fetchSent(broker int32) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if response := u.responses[broker]; response.isCounted {
		u.changeTotalsLocked(-response.wireBytes, -response.memory)
	}
	delete(u.responses, broker)
}

// pollEnded removes all responses from the count.
func (u *unpolledMemory) pollEnded() {
	u.mu.Lock()
	defer u.mu.Unlock()
	for broker, response := range u.responses {
		response.isCounted = false
		u.responses[broker] = response
	}
	u.wireBytes = 0
	u.total.Store(0)
}

func (u *unpolledMemory) changeTotalsLocked(wireBytes, memory int64) {
	u.wireBytes += wireBytes
	u.total.Add(memory)
}

// OnBrokerWrite implements kgo.HookBrokerWrite. kgo fetches from a broker only when it no longer holds the previous response.
// If all of its records were aborted, it drops that response without a poll.
func (p *Poller) OnBrokerWrite(broker kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	if kmsg.Key(key) == kmsg.Fetch {
		p.sizer.unpolled.fetchSent(broker.NodeID)
	}
}
