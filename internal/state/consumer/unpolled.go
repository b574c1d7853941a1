package consumer

import (
	"sync"
	"sync/atomic"
)

// unpolledMemory counts the decoded records that may be waiting in kgo for a poll. The zero value is ready for concurrent use.
//
// kgo holds at most one response per broker. A poll may end while a response is still being decoded, and kgo may drop a
// response without a poll. So each poll removes all responses from the count, and a response is counted again in full as soon
// as another of its batches is decoded.
type unpolledMemory struct {
	mu        sync.Mutex
	responses map[int32]decodedResponse // each broker's latest
	total     atomic.Int64              // the memory of the counted responses; changes only under mu

	// wireSincePoll is the size on the wire of all that was counted since the last poll. A fetch does not reduce it, because
	// kgo sends its next fetch before the poll ends.
	wireSincePoll int64
}

// decodedResponse is the part of a fetch response that has been decoded so far.
type decodedResponse struct {
	wireBytes, memory int64
	isCounted         bool
}

// add counts a batch of a broker's latest response, and returns the new value of wireSincePoll.
func (u *unpolledMemory) add(broker int32, wireBytes, memory int64) int64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.responses == nil {
		u.responses = make(map[int32]decodedResponse)
	}

	earlier := u.responses[broker]
	u.responses[broker] = decodedResponse{wireBytes: earlier.wireBytes + wireBytes, memory: earlier.memory + memory, isCounted: true}
	if !earlier.isCounted {
		wireBytes += earlier.wireBytes
		memory += earlier.memory
	}
	u.total.Add(memory)
	u.wireSincePoll += wireBytes
	return u.wireSincePoll
}

// fetchSent forgets a broker's previous response.
func (u *unpolledMemory) fetchSent(broker int32) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if response := u.responses[broker]; response.isCounted {
		u.total.Add(-response.memory)
	}
	delete(u.responses, broker)
}

// pollEnded removes all responses from the count, and returns the previous value of wireSincePoll.
func (u *unpolledMemory) pollEnded() int64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	for broker, response := range u.responses {
		response.isCounted = false
		u.responses[broker] = response
	}
	u.total.Store(0)

	wireBytes := u.wireSincePoll
	u.wireSincePoll = 0
	return wireBytes
}
