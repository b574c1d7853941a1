package consumer

import (
	"context"
	"sync"
	"time"

	"github.com/kafkafence/persistence/internal/wait"
)

const (
	// maxBufferedBytes is the buffer size at which fetching a partition is paused. It is twice
	// maxFetchMemory, so that a handler that keeps up does not reach it.
	maxBufferedBytes = 2 * maxFetchMemory
	// maxMemberBytes is the total size of a member's buffers from which each input is limited to an equal
	// share of it. The buffers therefore hold at most twice as much, plus one fetch for each input.
	maxMemberBytes = 256 << 20
	// maxPollDelay limits awaitDemand, which also delays the errors that a poll reports.
	maxPollDelay = 250 * time.Millisecond
)

// bufferUsage describes the buffers of any number of inputs.
type bufferUsage struct {
	inputs, empty, paused int
	bytes                 int
}

// limit returns the buffer size at which an input is paused, given the usage of the whole member.
func (u bufferUsage) limit() int {
	if u.bytes < maxMemberBytes {
		return maxBufferedBytes
	}
	return min(maxBufferedBytes, maxMemberBytes/u.inputs)
}

// saturated reports whether a poll can only do harm: no handler waits for records, and kgo would discard
// those that it has prefetched for a paused partition.
func (u bufferUsage) saturated() bool { return u.paused > 0 && u.empty == 0 }

// memberBuffers sums the usage of a member's active inputs. The zero value is ready for concurrent use.
type memberBuffers struct {
	mu     sync.Mutex
	total  bufferUsage
	demand chan struct{} // signaled when the buffers are not saturated; may be nil
}

// replace changes one input's contribution, and returns the new total.
func (b *memberBuffers) replace(old, current bufferUsage) bufferUsage {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.total.inputs += current.inputs - old.inputs
	b.total.empty += current.empty - old.empty
	b.total.paused += current.paused - old.paused
	b.total.bytes += current.bytes - old.bytes
	if b.demand != nil && !b.total.saturated() {
		wait.Notify(b.demand)
		b.demand = nil
	}
	return b.total
}

func (b *memberBuffers) usage() bufferUsage {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.total
}

// awaitDemand blocks while the buffers are saturated, until ctx ends or maxPollDelay has passed.
func (b *memberBuffers) awaitDemand(ctx context.Context) {
	b.mu.Lock()
	if !b.total.saturated() {
		b.mu.Unlock()
		return
	}
	demand := make(chan struct{}, 1)
	b.demand = demand
	b.mu.Unlock()
	select {
	case <-demand:
	case <-ctx.Done():
	case <-time.After(maxPollDelay):
	}
}
