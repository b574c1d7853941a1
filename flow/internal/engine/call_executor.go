package engine

import (
	"context"
	"maps"
	"slices"
	"time"
)

// executor tracks a worker's calls of user code and the two permits that running them requires: a slot
// and the worker's turn. The calls and the step fields are guarded by worker.mu.
//
// A call that exceeds persistence.HandlerTimeout is detached: it keeps its goroutine and blocks its own
// key, while a new goroutine continues with the worker's other keys.
type executor struct {
	slots       *slots        // limits concurrent calls across all partitions
	turn        chan struct{} // held by the worker during a burst, or by a tick to pause the worker
	stopWaiting func()        // stops the supervisor from waiting for the worker's current goroutine
	durations   durationHistogram

	reusable      *call            // reused by each step to avoid an allocation; replaced when it is detached
	current       *call            // the running call, or nil
	detachedCalls map[*entry]*call // stuck calls that have not returned yet
	stuck         []stuckCall      // like detachedCalls, but used only by the watchdog and without the lock
	stepStart     time.Time        // when the current step began
	lastWasTimer  bool             // the previous step fired a timer, so an event goes next
}

func newExecutor(slots *slots) executor {
	return executor{slots: slots, turn: make(chan struct{}, 1), reusable: new(call), detachedCalls: make(map[*entry]*call)}
}

// acquire takes a slot and the turn. It never waits for one while holding the other, because other
// partitions need the slots and a tick needs the turn.
func (x *executor) acquire(ctx context.Context, waits *waitSet) error {
	for x.slots.take(ctx, nil, waits) {
		select {
		case x.turn <- struct{}{}:
			return nil
		default:
			x.slots.release()
		}
		select {
		case x.turn <- struct{}{}:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if x.slots.tryTake() {
			return nil
		}
		<-x.turn
	}
	return context.Cause(ctx)
}

// release returns the turn, and the slot unless the last call, which may be nil, has returned it.
func (x *executor) release(last *call) {
	<-x.turn
	if last == nil || !last.slotReleased {
		x.slots.release()
	}
}

// releaseRunningSlot returns the slot of the current call if that is inside user code. Otherwise the
// worker's goroutine returns the slot itself.
func (x *executor) releaseRunningSlot() {
	if c := x.current; c != nil && !c.startedAt.Load().IsZero() && !c.slotReleased {
		c.slotReleased = true
		x.slots.release()
	}
}

// begin makes c the current call.
func (x *executor) begin(c *call) {
	c.startedAt.Store(x.stepStart)
	x.current = c
}

// end records that a current or detached call has returned.
func (x *executor) end(c *call) {
	if c.detached {
		delete(x.detachedCalls, c.entry)
		c.returned.Store(true)
	} else {
		x.current = nil
	}
}

// detach detaches and returns the current call if it started at the given time, and otherwise returns
// nil. The caller must release the call's permits.
func (x *executor) detach(startedAt time.Time) *call {
	c := x.current
	if c == nil || !c.startedAt.Load().Equal(startedAt) {
		return nil
	}
	c.detached = true
	x.reusable, x.current = new(call), nil
	x.detachedCalls[c.entry] = c
	x.stuck = append(x.stuck, stuckCall{c, c.describe()})
	return c
}

// isDetached reports whether a key has a detached call.
func (x *executor) isDetached(e *entry) bool { return x.detachedCalls[e] != nil }

// park holds an event until the detached call of its key returns.
func (x *executor) park(e *entry, t *task) {
	c := x.detachedCalls[e]
	c.parked = append(c.parked, *t)
}

// callFor returns the running call of a key, detached or not, or nil.
func (x *executor) callFor(e *entry) *call {
	if x.current != nil && x.current.entry == e {
		return x.current
	}
	return x.detachedCalls[e]
}

func (x *executor) busy(e *entry) bool { return x.callFor(e) != nil }

// hasCalls reports whether any call is running, detached or not.
func (x *executor) hasCalls() bool { return x.current != nil || len(x.detachedCalls) > 0 }

// calls returns the running calls, detached or not.
func (x *executor) calls() []*call {
	all := slices.Collect(maps.Values(x.detachedCalls))
	if x.current != nil {
		all = append(all, x.current)
	}
	return all
}

// inFlight returns the number of running calls and parked events.
func (x *executor) inFlight() (n int) {
	for _, c := range x.detachedCalls {
		n += 1 + len(c.parked)
	}
	if x.current != nil {
		n++
	}
	return n
}

// first returns the position of the first event that is in a call or waits for one, or noPosition.
func (x *executor) first() position {
	first := noPosition
	if x.current != nil {
		first.lower(x.current.first())
	}
	for _, c := range x.detachedCalls {
		first.lower(c.first())
		if len(c.parked) > 0 {
			first.lower(c.parked[0].position)
		}
	}
	return first
}

// stuckCall is a detached call with its description.
type stuckCall struct {
	*call
	description string
}

// oldestStuck describes the oldest detached call. It needs no lock, and only the watchdog may call it.
func (x *executor) oldestStuck() (oldest activity) {
	x.stuck = slices.DeleteFunc(x.stuck, func(c stuckCall) bool { return c.returned.Load() })
	for _, c := range x.stuck {
		oldest = older(oldest, activity{c.startedAt.Load(), c.description})
	}
	return oldest
}
