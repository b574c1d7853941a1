package pollloop

import (
	"context"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
)

// This file keeps the calls that depend on the progress list within the span of records that a commit can list.

// listingInterval is how often requireListing checks whether its wait is over.
const listingInterval = 50 * time.Millisecond

// requireListing blocks until the progress list is sure to have room for the call's record, and keeps later calls within that room.
//
// A record that reads and writes only the state of its own key is exact without the list, so calls may run further ahead until the
// partition's first call does anything else. Only the calls that are running at that moment can have to wait.
func (c *Call) requireListing(ctx context.Context) error {
	d := c.dispatcher
	if c.isListed || d.limitSpan(c) {
		return nil
	}

	own := d.Tracker.own
	c.BeginWait()
	defer c.EndWait()
	d.addSpanWaiters(1)
	defer d.addSpanWaiters(-1)

	for !d.limitSpan(c) {
		if reason := own.ReleaseReason(); reason != nil {
			return fmt.Errorf("%w: %w", errdefs.ErrNotOwned, reason)
		}
		if !wait.Sleep(ctx, listingInterval) {
			return context.Cause(ctx)
		}
	}
	return nil
}

// spanMargin is the room in a progress list for the two runs that extend beyond the span, one at each end.
const spanMargin = 2 * 128

// limitSpan lets no more calls start beyond the room of the progress list, and reports whether the given call is within that room.
func (d *dispatcher) limitSpan(c *Call) (isWithin bool) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.queue.MaxSpan = max(int64(d.Tracker.maxProgressBits)-spanMargin, 1)
	return d.queue.IsWithinSpan(&c.task)
}

func (d *dispatcher) addSpanWaiters(n int) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.spanWaiters += n
	d.addExtraWorkerLocked()
}

// addExtraWorkerLocked runs one call without a slot while other calls are blocked in requireListing. The blocked calls wait for the
// earlier records, and may hold all slots that the partition can get.
func (d *dispatcher) addExtraWorkerLocked() {
	if d.spanWaiters == 0 || d.hasExtraWorker {
		return
	}
	call := d.takeCallLocked()
	if call == nil {
		return
	}

	d.hasExtraWorker = true
	d.workers++
	go d.runCall(call, d.removeExtraWorker)
}

func (d *dispatcher) removeExtraWorker() {
	d.mu.Lock()
	d.hasExtraWorker = false
	d.addWorkerLocked()
	d.mu.Unlock()

	d.removeWorker()
}
