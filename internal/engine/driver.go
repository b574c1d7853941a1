package engine

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/slots"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/dispatch"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/engine/scheduler/runner"
)

// driver does the I/O for one ownership of a partition. Its loop offers polled events to the scheduler, commits the transactions that
// the scheduler collects, and runs ticks.
//
// One transaction is in flight at a time. Calls continue, and their changes form the next one, so transactions grow with the load.
// A failed transaction ends the ownership and discards all state in memory, so no later ownership builds on an uncommitted effect.
// The exception is a record that the brokers will never accept; see scheduler.Scheduler.Rejected.
type driver struct {
	f         *Flow
	p         partitionapi.Partition
	placement *persistence.Placement // nil until the partition is served
	env       *call.Env
	slots     *slots.Slots

	runner    *runner.Runner // its lock guards the scheduler and the store
	scheduler *scheduler.Scheduler
	store     *keystate.Store

	storage      storage
	storedLedger []byte // the ledger that storage.open has recovered for the dispatcher, or nil
	dispatcher   *dispatch.Dispatcher
	links        *chain.Sender // nil without links and rekeyed topics
	packer       *chain.Packer // nil unless the links carry packs
	alignment    *chain.Alignment
	bounded      boundedRun
	cleaner      entries.Cleaner // used by the loop, or by the commit or tick that is running
	repairer     rowRepairer
	backfill     backfill
	timerHold    timerHold
	txnSize      transactionSize
	pacer        pacer
	eventMemory  *budget.Account // the memory of the unfinished events

	goroutines sync.WaitGroup // the driver's goroutines
	failed     chan error     // holds the error that ends the ownership
	wakeup     chan struct{}  // makes the loop plan again

	waits           stall.Waits
	persistWait     *stall.Wait      // the current Persist interval
	tickStart       wait.AtomicTime  // when the running Spec.Tick began; zero if none is running
	orderLogged     time.Time        // when the log last said that outputs have left their order
	pauseLogged     bool             // the log has reported the current pause at the limit on deletions
	onTransientTick func(int, error) // reports a tick's transient error before its retry; nil if ticks cannot be undone
}

// loopState tracks the asynchronous operations of the driver's loop.
type loopState struct {
	inFlight         chan error // delivers the result of the commit or tick that is running; nil if there is none
	tickDue          bool       // a tick waits or is running
	ticking          bool
	tickBegan        time.Time
	repairsRows      bool // the ticks restore or remove missing rows, and nothing is polled until they have
	need             timeNeed
	releaseErr       error // why the partition is being released; nil until then
	finalCommitBegun bool  // the last transaction before the release has begun
}

// run is the driver's loop. It returns the error that ends the ownership.
func (d *driver) run(ctx context.Context, polled <-chan partitionapi.PollResult) error {
	spec := &d.f.spec
	persistDue, stop := wait.NewTicker(spec.Persist.Interval())
	defer stop()
	d.persistWait = stall.PersistWait(spec.Persist.Interval())
	tickDue, stop := wait.NewTicker(spec.TickEvery)
	defer stop()
	shrinkDue, stop := wait.NewTicker(d.storage.shrinkInterval())
	defer stop()
	endDue, stop := wait.NewTicker(d.bounded.interval())
	defer stop()
	var watermarkDue <-chan time.Time
	if spec.Time.HasWatermark() {
		watermarkDue, stop = wait.NewTicker(dispatch.WatermarkInterval)
		defer stop()
	}

	replanDue := time.NewTimer(time.Hour) // reset whenever a plan has replanAfter
	defer replanDue.Stop()
	timeChecks := make(chan dispatch.TimeCheck, 1)
	revoked := d.p.Revoked()
	alwaysDue := make(chan struct{})
	close(alwaysDue)
	defer d.waits.Loop.Store(nil)

	var state loopState
	d.pacer.growth.previousEnd = d.store.Inputs.FirstPosition()
	d.repairer.plan(&state)
	pageDue := d.backfill.firstPageDue(ctx)
	for {
		d.alignment.Report()
		d.waits.Loop.Store(nil)
		next, err := d.plan(&state)
		if err == nil {
			err = d.execute(ctx, &state, next)
		}
		if err != nil {
			return err
		}

		// This precedes CanOfferBuffered, so that lingering which ends in between still wakes the loop.
		if rest := d.dispatcher.RemainingLinger(); rest > 0 {
			next.replanWithin(rest)
		}
		if next.replanAfter > 0 {
			replanDue.Reset(next.replanAfter)
		}

		// The dispatcher may still have polled events. Those go first, in portions, so that the other cases get their turns.
		in := polled
		var offerDue <-chan struct{}
		pausesPolling := next.pollLimit != nil || state.releaseErr != nil || state.repairsRows
		if pausesPolling {
			in = nil
		} else if d.dispatcher.CanOfferBuffered() {
			in = nil
			offerDue = alwaysDue
		}

		select {
		case got := <-in:
			err = d.receive(&state, got)
		case <-offerDue:
			err = d.dispatcher.OfferBuffered()
		case <-revoked:
			revoked = nil              // the channel stays closed
			_, reason := d.p.Poll(ctx) // returns the reason without blocking
			d.release(&state, reason)
		case err = <-state.inFlight:
			state.inFlight = nil
			if errors.Is(err, errTickAwaitsReplay) {
				d.yieldTick(&state)
				err = nil
			} else if state.ticking && err == nil {
				d.endTick(&state)
				d.repairer.plan(&state)
				pageDue = d.backfill.nextPageDue(state.tickBegan)
			}
		case <-d.wakeup: // these three only wake the loop, whose next pass finds what is due
		case <-replanDue.C:
		case <-d.links.Due():
		case <-persistDue:
			d.runner.Do(d.scheduler.Flush)
			d.persistWait = stall.PersistWait(spec.Persist.Interval())
		case <-shrinkDue:
			d.runner.Do(d.storage.shrink)
		case <-watermarkDue:
			if check, ok := d.dispatcher.MaintainWatermark(); ok {
				// Silence does not prove that an input is idle. The check asks the brokers, which must not block the loop.
				d.goroutines.Go(func() { timeChecks <- d.dispatcher.RunTimeCheck(ctx, check) })
			}
		case check := <-timeChecks:
			d.dispatcher.FinishTimeCheck(check)
		case <-endDue:
			if d.bounded.advance(&state) {
				endDue = nil
			}
		case <-pageDue:
			state.tickDue = true
		case <-tickDue:
			if !state.tickDue {
				state.tickDue = !d.ticksHaveStopped()
			}
		case <-ctx.Done():
			err = context.Cause(ctx)
		}
		if err != nil {
			return err
		}
	}
}

// wake makes the loop plan again. It does not block.
func (d *driver) wake() { wait.Notify(d.wakeup) }

// receive dispatches the events of a poll. If the poll says that the partition is being released, receive
// begins the handover instead, and returns nil so that the loop can commit the remaining changes.
func (d *driver) receive(state *loopState, got partitionapi.PollResult) error {
	if partitionapi.IsReleased(got.Err) {
		d.release(state, got.Err)
		return nil
	}
	if got.Err != nil {
		return got.Err
	}

	if d.f.spec.Wording != nil { // a job's step, whose callbacks have other names
		d.waits.Loop.Store(stall.WaitStepDispatch)
	} else {
		d.waits.Loop.Store(stall.WaitDispatch)
	}
	next := d.timerHold.offsetsAfter(got.Events) // before the dispatch, because a fold may modify its record
	if err := d.dispatcher.Dispatch(got.Events); err != nil {
		return err
	}
	d.timerHold.advanceBacklog(next)
	return nil
}

func (d *driver) offer(events []call.Task, clock int64, last keystate.Position) {
	d.runner.Do(func() { d.scheduler.Offer(events, clock, last) })
}

// release begins the handover of the partition. Only the first reason counts.
func (d *driver) release(state *loopState, reason error) {
	if state.releaseErr == nil {
		state.releaseErr = reason
		d.repairer.handOver(state)
		d.runner.Do(func() { d.scheduler.Release(d.f.clock.Now()) })
	}
}

// action is what the loop does next.
type action struct {
	commit      *scheduler.Transaction // nil while a commit or tick is running
	tick        bool
	mayWait     bool          // nothing waits for the next transaction
	isPaced     bool          // the next transaction waits; see pacer.untilCommit
	pollLimit   *stall.Wait   // why polling must pause, or nil
	replanAfter time.Duration // the longest time until the next plan, or 0 for no limit
	lostOrder   string        // why outputs have left their time order since the last plan, or ""

	isAtDeletionLimit bool
}

// replanWithin makes the next plan follow after a positive delay at the latest.
func (a *action) replanWithin(delay time.Duration) {
	a.replanAfter = min(cmp.Or(a.replanAfter, delay), delay)
}

// plan decides whether the loop starts a tick, commits or waits, and whether polling must pause. It has already
// paused the calls for a tick that it returns, or collected the changes for a commit, so execute must follow.
// Once a released partition is fully committed, plan returns the reason for the release as its error.
func (d *driver) plan(state *loopState) (next action, err error) {
	d.runner.Lock()
	defer d.runner.Unlock()

	now := d.f.clock.Now()
	next.tick = d.planTick(state, now)
	next.replanAfter, next.lostOrder = d.scheduler.Review(now)
	next.isAtDeletionLimit = d.scheduler.Status().IsAtDeletionLimit()
	d.declareTimeNeed(&state.need, now)

	switch {
	case state.inFlight != nil || next.tick: // only one commit or tick runs at a time
	case state.finalCommitBegun:
		d.timerHold.saveFinalClock()
		return next, state.releaseErr
	case d.cleaner.Len() >= maxCleanupBacklog && state.releaseErr == nil:
		next.commit, err = d.scheduler.CollectOffset() // changes wait until the cleanup has caught up
	case d.pacer.letsTransactionGrow(now):
		next.replanWithin(d.pacer.growth.until.Sub(now))
	default:
		next.mayWait = !d.isCommitAwaited(state)
		if next.mayWait {
			if rest := d.pacer.untilCommit(time.Now()); rest > 0 {
				next.replanWithin(rest)
				next.isPaced = true
				break
			}
		}

		d.flushIfPollWaits()
		d.timerHold.saveClock()
		next.commit, err = d.scheduler.Collect(now)

		// The next transaction may wait to grow, unless this one has left changes for it.
		tookAllChanges := err == nil && !next.commit.Empty() && !next.commit.HasMore
		if tookAllChanges {
			d.pacer.growth.collected(next.commit.Through.Offset, d.dispatcher.ExpectedArrival(), now)
		}
	}

	// Nothing wakes the loop when its share of the member's memory grows, so it has to look again.
	next.pollLimit = d.pollLimit()
	replansSoon := next.replanAfter > 0 && next.replanAfter <= budgetInterval
	if next.pollLimit == stall.WaitMemberLoad && !replansSoon {
		next.replanAfter = budgetInterval
	}
	d.publishWaits(next)
	return next, err
}

// execute starts the tick or commit that plan has chosen, if any, on another goroutine. The result arrives on
// state.inFlight. A transaction without records runs on the caller's goroutine instead.
func (d *driver) execute(ctx context.Context, state *loopState, next action) error {
	d.logLostOrder(next.lostOrder)
	d.logDeletionLimit(next.isAtDeletionLimit)
	start := func(do func() error, callback callbackName) {
		result := make(chan error, 1)
		state.inFlight = result
		d.spawn(func() { result <- do() }, callback)
	}
	switch {
	case next.tick && state.repairsRows:
		start(func() error { return d.repairer.repairRows(ctx) }, callbackName("TableTopic.Codec"))
	case next.tick && d.backfill.isRunning(): // a job's step has no Spec.Tick
		start(func() error { return d.backfill.runPage(ctx) }, callbackName("a function of the backfill"))
	case next.tick:
		backOff := func(delay time.Duration) bool { return wait.SleepUnlessRevoked(ctx, d.p.Revoked(), delay) }
		start(func() error { return d.tick(ctx, backOff) }, callbackName("Tick"))
	}
	if next.commit == nil {
		return nil
	}

	state.finalCommitBegun = next.commit.Final
	c, err := d.prepareCommit(next.commit, state.releaseErr == nil) // a release leaves the cleanup to the next owner
	if err != nil {
		return err
	}

	d.pacer.applyCommitRound(c, next.mayWait)
	switch {
	case !c.Empty():
		start(func() error { return c.run(ctx) }, callbackName("DeadLettered"))
		return nil
	case state.finalCommitBegun:
		d.wake() // no result will arrive on state.inFlight, and the next plan ends the loop
	}
	return c.run(ctx) // an empty transaction does not block
}
