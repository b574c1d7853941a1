package pollloop

import (
	"context"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
)

// A commit has limited room for the progress list, so the list can cover only a limited span of records after
// the committed offset. This file keeps the calls that depend on the list within that span.

// listingInterval is how often requireListing checks whether its wait is over.
const listingInterval = 50 * time.Millisecond

// requireListing blocks until the call's record is sure to fit into the progress list. From its first use on,
// the partition starts no call whose record would not fit.
//
// A record that reads and writes only its own state is processed correctly without the list. Calls may
// therefore run further ahead until one of them does anything else. Only the calls that are already running at
// that moment may have to wait here.
func (c *Call) requireListing(ctx context.Context) error {
	d := c.dispatcher
	if c.isListed || d.limitSpan(c) {
		return nil
	}

	// The span moves forward as earlier records finish. Registering as a waiter ensures that they get a worker.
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

// limitSpan stops the queue from starting records that would not fit into the progress list, and reports
// whether the record of c fits.
func (d *dispatcher) limitSpan(c *Call) (isWithin bool) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.queue.MaxSpan = max(int64(d.Tracker.own.Commit.MaxProgressBits())-spanMargin, 1) // 0 would mean no limit
	return d.queue.IsWithinSpan(&c.task)
}

// addSpanWaiters adds n to the number of calls that are blocked in requireListing, and starts the extra worker
// if they need it.
func (d *dispatcher) addSpanWaiters(n int) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.spanWaiters += n
	d.addExtraWorkerLocked()
}

// addExtraWorkerLocked prevents a deadlock by running one call without a slot while other calls are blocked in
// requireListing. The blocked calls are waiting for earlier records to finish, but may hold all the slots that
// those records could get.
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

// removeExtraWorker runs when the call from addExtraWorkerLocked has ended. It starts the next extra worker if
// calls are still blocked.
func (d *dispatcher) removeExtraWorker() {
	d.mu.Lock()
	d.hasExtraWorker = false
	d.addWorkerLocked()
	d.mu.Unlock()

	d.removeWorker()
}
