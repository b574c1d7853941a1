package pollloop

import (
	"context"
	"fmt"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/state/progress"
)

// Under Process, a record that reads and writes only its own state is processed correctly without the progress list. Calls
// may therefore run further ahead than a list reaches, until one of them does anything else.
//
// A call that is too far ahead at that moment cannot wait for the earlier records, because it may hold a lock that they need.
// It is postponed instead: it fails before it has written anything, and the function is called again when the record fits.

var errPostponed = fmt.Errorf("%w for now: the record is too far ahead of an unfinished record to use this state; "+
	"return this error, and Process calls the function again later", errdefs.ErrNotOwned)

const warnUnlisted = "a record that uses several states or batches is too far ahead of an unfinished record for a commit to list it, " +
	"so a crash can repeat its effects; " + atomicRemedy + "lower MaxOutstandingRecords"

// keepRecordIfAheadLocked copies the record of a call that starts beyond the room of the list. The function may change its
// record, and the call may have to be postponed.
func (d *dispatcher) keepRecordIfAheadLocked(c *Call) {
	if !c.isListed && d.isAnyListFullLocked(d.Tracker.own.Commit.MaxProgressBits()) {
		c.originalRecord = cloneRecord(c.record)
	}
}

// requireListing declares that the call depends on the progress list, so that the partition starts no more calls that do not
// fit. If this call does not fit, requireListing postpones it and returns errPostponed. It does not block.
//
// ctx is the context that the program has passed to the module.
func (c *Call) requireListing(ctx context.Context) error {
	if c.isListed {
		return nil
	}

	d := c.dispatcher
	d.mu.Lock()
	d.listNeed = needsList
	d.limitStartsLocked()
	fits := d.fitsListLocked(c)
	hasCopy := c.originalRecord != nil
	d.mu.Unlock()

	hasEffects := c.hasWritten.Load() || c.polled.IsDone()
	errorReachesFunction := CallOf(ctx) == c
	switch {
	case fits:
	case hasCopy && !hasEffects && errorReachesFunction:
		c.isPostponed.Store(true)
	default:
		c.warnOnce(warnUnlisted)
	}
	return c.failIfPostponed()
}

// fitsListLocked reports whether the lists have room for the record of a running call, and for the earlier records of its key.
func (d *dispatcher) fitsListLocked(c *Call) bool {
	if d.queue.IsOldest(&c.task) {
		return true
	}

	room := d.Tracker.own.Commit.MaxProgressBits() - progress.MaxGrowth/2 // the oldest record may still start
	for input, forecast := range d.forecasts {
		if forecast.Bits() > room && forecast.BitsThrough(c.lastOffsetIn(input)) > room {
			return false
		}
	}
	return true
}

// failIfPostponed returns errPostponed if the call may neither write nor finish its record. c may be nil.
func (c *Call) failIfPostponed() error {
	if c != nil && c.isPostponed.Load() {
		return errPostponed
	}
	return nil
}

// callAgainLocked queues the record of a postponed call that has returned.
func (d *dispatcher) callAgainLocked(c *Call) {
	c.record = c.originalRecord
	c.originalRecord = nil
	c.isPostponed.Store(false)
	d.queue.Requeue(&c.task)
}
