package dispatch

import (
	"math"
	"slices"
	"sync"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/link/ledger"
)

// This file tells other goroutines how far a flow with a ledger has come, because its offsets do not show that.

// backlog implements ownerctx.Backlog. It is safe for concurrent use.
type backlog struct {
	ledger *ledger.Ledger
	topics []string

	mu                 sync.Mutex
	inputs             []readHistory
	queued             int
	offered, committed int64 // the last positions
	hasAdvanced        bool  // since the last takeProgress, events have committed, or only queued events were left
}

func newBacklog(l *ledger.Ledger, topics []string) *backlog {
	return &backlog{ledger: l, topics: topics, inputs: make([]readHistory, len(topics))}
}

// noteRead takes the next record of an input.
func (b *backlog) noteRead(input int, offset int64, events int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.inputs[input].add(offset, events)
}

// noteOffer takes the last position of an offer, and the number of events that stay in the queue.
func (b *backlog) noteOffer(position int64, queued int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.offered = position
	b.queued = queued
}

// noteCommit takes the position up to which all events have committed.
func (b *backlog) noteCommit(position int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if position > b.committed {
		b.committed = position
		b.hasAdvanced = true
	}
}

// noteIdle says that there is nothing to offer. The driver repeats that at each WatermarkInterval, so queued events do
// not excuse a driver that is blocked.
func (b *backlog) noteIdle() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.queued > 0 && b.committed >= b.offered {
		b.hasAdvanced = true
	}
}

// takeProgress tells the stall detector whether events given to the scheduler have committed since the last call. If
// none has, and none is waiting for its commit, it tells the detector to judge by the offsets.
func (b *backlog) takeProgress() stall.Progress {
	b.mu.Lock()
	defer b.mu.Unlock()

	switch {
	case b.hasAdvanced:
		b.hasAdvanced = false
		return stall.Advanced
	case b.committed < b.offered:
		return stall.Unchanged
	}
	return stall.ByOffsets
}

func (b *backlog) Queued() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.queued
}

// Lag estimates the events that are left in a range of an input: the uncommitted ones in the scheduler, and those of the unread records.
func (b *backlog) Lag(topic string, from, to int64) int64 {
	input := slices.Index(b.topics, topic)
	uncommitted := b.ledger.OfferedFrom(input)

	b.mu.Lock()
	defer b.mu.Unlock()
	return int64(uncommitted) + b.inputs[input].estimateUnread(from, to)
}

type readHistory struct {
	nextOffset  int64   // the offset after the last record; 0 before the first
	offsets     float64 // a weighted count of the recent offsets
	extraEvents float64 // the same for their events, beyond one for each
}

// recentOffsets is about how many offsets an estimate is based on.
const recentOffsets = 256

// add counts a record with the given number of events. It maintains the recent ratio of events to offsets, from
// which estimateUnread estimates the lag of an input with packs.
func (r *readHistory) add(offset int64, events int) {
	if r.nextOffset == 0 { // the offsets before the first record were not read
		r.nextOffset = offset
	}
	if r.offsets >= recentOffsets { // halving keeps the ratio, and lets newer records weigh more
		r.offsets /= 2
		r.extraEvents /= 2
	}

	r.offsets += float64(offset + 1 - r.nextOffset)
	r.extraEvents += float64(max(events-1, 0))
	r.nextOffset = offset + 1
}

// estimateUnread returns the number of offsets that the unread part of a range would have without packs.
func (r *readHistory) estimateUnread(from, to int64) int64 {
	unread := max(to-max(from, r.nextOffset)-1, 0) // a link ends with a transaction marker, which no poll returns
	return unread + int64(math.Round(float64(unread)*r.extraEvents/max(r.offsets, 1)))
}

// Queued returns the number of events that wait in the queue.
func (c *Commits) Queued() int {
	if c.linkBuffer == nil {
		return 0
	}
	return c.linkBuffer.backlog.Queued()
}

// TakeProgress returns what has happened since its previous call.
func (c *Commits) TakeProgress() stall.Progress {
	if c.linkBuffer == nil {
		return stall.ByOffsets
	}
	return c.linkBuffer.backlog.takeProgress()
}
