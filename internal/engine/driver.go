package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/slots"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/dispatch"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/engine/scheduler/runner"
	"github.com/kafkafence/persistence/internal/kafka/placement"
)

// driver does the I/O for one ownership of a partition. Its loop offers polled events to the scheduler, commits the transactions that
// the scheduler collects, and runs ticks.
//
// One transaction is in flight at a time. Calls continue, and their changes form the next one, so transactions grow with the load.
// A failed transaction ends the ownership and discards all state in memory, so no later ownership builds on an uncommitted effect.
// The exception is a record that the brokers will never accept; see scheduler.Scheduler.Rejected.
type driver struct {
	// takeOver and serve set the fields before the loop starts. A comment says who uses a field if it changes afterwards.

	f         *Flow
	p         partitionapi.Partition
	placement *placement.Locator // which partition a key belongs to; nil until the partition is served
	env       *call.Env          // what all calls of the ownership share
	slots     *slots.Slots       // the partition's share of the member's workers

	runner    *runner.Runner       // runs the calls; "the lock" in this package is the runner's
	scheduler *scheduler.Scheduler // guarded by the lock
	store     *keystate.Store      // the keys in memory and their timers; guarded by the lock

	storage      storage              // where the keys are: all in memory, or in a local store
	storedLedger []byte               // the ledger that storage.open has recovered for the dispatcher, or nil
	dispatcher   *dispatch.Dispatcher // turns polled records into tasks; the loop drives it
	links        *chain.Sender        // announces the time in each commit; nil without links and rekeyed topics
	packer       *chain.Packer        // packs the outputs of the running commit; nil unless the links carry packs
	alignment    *chain.Alignment     // the loop reports the inputs' times to it; nil without a watermark
	bounded      boundedRun           // ends the inputs of a bounded run
	cleaner      entries.Cleaner      // deletes dropped collections; used by the loop, or by the commit or tick that is running
	repairer     rowRepairer          // restores the rows of a table that an earlier owner could not decode
	backfill     backfill             // applies a deploy to the stored rows
	timerHold    timerHold            // makes recovered wall-clock timers wait for the backlog
	txnSize      transactionSize      // the scheduler's limits for one transaction, which each commit adjusts
	pacer        pacer                // delays the transactions that nothing waits for
	eventMemory  *budget.Account      // the memory of the unfinished events; the loop reports it under the lock

	goroutines sync.WaitGroup // serve waits for them before it returns
	failed     chan error     // holds the error that ends the ownership
	wakeup     chan struct{}  // makes the loop plan again

	waits           stall.Waits      // what the partition is waiting for; any goroutine may write it, and the module's watchdog reads it
	persistWait     *stall.Wait      // the current Persist interval; only the loop uses it
	tickStart       wait.AtomicTime  // when the running Spec.Tick began, for the watchdog; zero if none is running
	orderLogged     time.Time        // when the loop last logged that outputs have left their order
	pauseLogged     bool             // the loop has logged the current pause at the limit on deletions
	onTransientTick func(int, error) // reports a tick's transient error before its retry; nil if ticks cannot be undone
}

// takeOver checks the flow against a partition's inputs, recovers the partition's state, and returns a driver
// with its scheduler, runner and dispatcher connected. Nothing is polled or folded yet.
func (f *Flow) takeOver(ctx context.Context, p partitionapi.Partition) (_ *driver, err error) {
	spec := &f.spec
	if err := spec.CheckInputs(p); err != nil {
		return nil, err
	}

	d := &driver{f: f, p: p, eventMemory: p.OpenAccount(), wakeup: make(chan struct{}, 1), failed: make(chan error, 1)}
	d.repairer.d = d
	d.backfill.d = d
	d.bounded.d = d
	d.timerHold.d = d
	d.pacer.d = d
	d.slots = f.slots.Join(p.Assigned())
	defer func() {
		if err != nil { // otherwise the runner leaves when it stops
			d.slots.Leave()
		}
	}()

	d.store = keystate.NewStore(&keystate.Inputs{All: p.Inputs(), HasLedger: spec.HasLedger}, keystate.NewCodec(spec.Codec, spec.Time.StoredDelay()))
	d.env = &call.Env{
		Spec: spec, Partition: p.ID(), Inputs: d.store.Inputs, Codec: &d.store.Codec, Clock: &f.clock,
		Waits: &d.waits, End: new(call.EndOfTime), Failing: p.Failing(), PastUntil: p.PastUntil(), IsEnding: p.IsEnding,
		Keys: p.Keys(), ChecksKeys: !f.customKey && !spec.IsJob,
		// Retrying a call after a transient error needs rollback too. That costs copies, so it begins only once one was seen.
		RollbackEnabled: spec.Poison.NeedsRollback() || spec.TimerPoison.NeedsRollback() || spec.CallsServices || f.transient.Seen.Load(),
	}
	if err := d.env.Complete(p.TieOrder()); err != nil {
		return nil, err
	}
	if d.bounded.run, err = chain.BoundedPartition(p, spec.Bounded, spec.LinkInputs); err != nil {
		return nil, err
	}

	hasCollections, err := d.recoverState(ctx)
	if err == nil {
		err = d.checkStoredFields(ctx)
	}
	if err == nil {
		d.links, err = chain.PrepareLinks(ctx, p, spec)
	}
	if err == nil {
		err = d.repairer.findMissingRows(ctx)
	}
	if err != nil {
		return nil, call.ClassifyRecoveryError(err)
	}

	d.packer = chain.NewPacker(spec.Links, spec.PackedPartitions)

	d.txnSize.limit = p.TransactionSize()
	results := p.OpenAccount()
	d.scheduler = scheduler.New(scheduler.Config{
		Env: d.env, Store: d.store, Cache: d.storage.cache(),
		// Results must fit both the member's memory budget and one transaction.
		Charge:  func(bytes int) int { return min(results.Set(bytes), d.txnSize.limit.Bytes()) },
		MaxKeys: d.txnSize.maxKeys,
		Recycle: dispatch.RecycleTasks, OnFlush: d.wake,
	})
	d.runner = runner.New(runner.Config{
		Scheduler: d.scheduler, Clock: &f.clock, Slots: d.slots, Waits: &d.waits, Revoked: p.Revoked(), Meter: p.Meter(),
		AfterBurst: d.storage.trim, OnProgress: d.wake, Fail: d.fail,
	})
	d.dispatcher, err = dispatch.New(dispatch.Config{
		Spec: spec, Partition: p, Inputs: d.store.Inputs, Machine: &f.clock, Notices: &f.notices,
		End: d.env.End, BoundedRun: d.bounded.run, ReservesKeys: hasCollections, StoredLedger: d.storedLedger, TieRanks: d.env.TieRanks,
		Count: func(r *kgo.Record, events int) { d.alignment.Count(r, events) }, // serve sets the alignment
		Offer: d.offer, Progress: d.timeProgress, StoredGrace: d.storage.grace,
	})
	if err != nil {
		return nil, err
	}
	d.env.KeptFrom = d.dispatcher.KeptFrom()
	d.env.OnLate = d.dispatcher.Reporter.Late
	d.env.OnOvertakenTimer = d.dispatcher.Reporter.OvertakenTimer
	d.bounded.resume()
	d.backfill.resume()
	if err := d.timerHold.begin(); err != nil {
		return nil, call.ClassifyRecoveryError(err)
	}
	return d, nil
}

// recoverState opens the partition's local copy, or else reads its snapshots into memory. It switches the partition to snapshot
// format 2 if that has collections, or the flow needs them.
func (d *driver) recoverState(ctx context.Context) (hasCollections bool, err error) {
	d.storage = &memoryStorage{d: d}
	if d.p.HasStore() {
		d.storage = &localStorage{d: d}
	}
	usedCollections, err := d.storage.open(ctx)
	if err != nil {
		return false, err
	}
	if !usedCollections && !d.f.spec.UsesCollections() {
		return false, nil
	}

	// The records of collections have keys with a reserved prefix, which must not collide with a key of the user's.
	key, err := d.storage.findReservedKey(ctx)
	if err != nil {
		return false, err
	}
	if key != "" {
		reason := fmt.Errorf("flow: enabling collections: key %.80q has a state, but %w; "+
			"delete that key first, in a deploy without collections", key, dispatch.ErrReservedKey)
		return false, errdefs.RefusePartition(reason)
	}

	d.p.EnableCollections()
	return true, d.storage.resumeCleanup()
}

// serve runs a recovered partition, and returns the error that ends the ownership.
func (d *driver) serve(ctx context.Context) (err error) {
	f := d.f
	p := d.p

	// Keys are evidence about the input's partitioner, unless they come from Spec.Key.
	d.placement = p.Placement()
	if f.customKey {
		d.placement.IgnoreRecords()
	} else {
		d.placement.ObserveStates(p.ID(), d.storage.sampleKeys())
	}

	if f.spec.Time.HasWatermark() {
		d.alignment = f.aligned.Join(p, chain.AlignmentOf(&f.spec), d.dispatcher.InputTime)
	}

	ctx, cancel := context.WithCancel(ctx)
	d.retryTransientErrors(ctx)

	// The deferred functions stop the partition, from the last to the first.
	defer f.stats.AddPartition(d.addStats)()
	defer d.goroutines.Wait()
	defer func() { d.awaitCalls(err) }() // a fold may never return, so what the partition shares is given back first
	defer d.alignment.Leave()
	defer d.storage.joinCachePool()()
	defer f.serving.serve(d)()
	d.runner.Start(ctx)
	defer d.runner.Stop()
	defer cancel()

	d.reportWaits()
	p.Watch(d.oldestCall, d.runner.GiveUpOn)
	polled := make(chan partitionapi.PollResult)
	d.spawn(func() { partitionapi.Poll(ctx, p, polled) }, callbackName("Timestamp"))
	d.bounded.serve(ctx)
	d.timerHold.serve(ctx)
	d.spawn(func() { d.fail(d.run(ctx, polled)) }, callbackName("Key"))
	return <-d.failed
}

// retryTransientErrors makes the calls that can be undone retry transient errors until ctx ends or the partition is
// revoked. No call may run yet.
func (d *driver) retryTransientErrors(ctx context.Context) {
	failures := &d.f.transient
	log := d.p.Logger()
	d.env.OnTransient = failures.Reporter(log, d.env.RollbackEnabled)
	d.onTransientTick = failures.Reporter(log, d.f.spec.TimerPoison.NeedsRollback())

	// Preparing an event changes no key, so it needs no rollback. The zero policy retries only transient errors.
	pause := func(backoff time.Duration) bool { return wait.SleepUnlessRevoked(ctx, d.p.Revoked(), backoff) }
	d.dispatcher.Retry = func(attempt func() error) {
		_, _ = failure.Policy{}.Attempt(&d.waits, pause, nil, failures.Reporter(log, true), attempt) // the task keeps the last error
	}
}

// loopState tracks the asynchronous operations of the driver's loop.
type loopState struct {
	inFlight         chan error // delivers the result of the commit or tick that is running; nil if there is none
	tickDue          bool       // a tick waits or is running
	ticking          bool       // inFlight belongs to a tick
	tickBegan        time.Time  // the start of the running or latest tick
	repairsRows      bool       // the ticks restore, remove or resend the rows of a topic, and nothing is polled until they have
	need             timeNeed   // what the partition has last told earlier steps about the times that it waits for
	releaseErr       error      // why the partition is being released; nil until then
	finalCommitBegun bool       // the last transaction before the release has begun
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

		// The dispatcher may still have polled events. Those go first, in portions, so that the other cases get their turns.
		in := polled
		var offerDue <-chan struct{}
		pausesPolling := next.pollLimit != nil || state.releaseErr != nil || state.repairsRows
		if pausesPolling {
			in = nil
		} else if isReady, askAgainIn := d.dispatcher.CanOfferBuffered(); isReady {
			in = nil
			offerDue = alwaysDue
		} else if askAgainIn > 0 {
			next.replanWithin(askAgainIn)
		}
		if next.replanAfter > 0 {
			replanDue.Reset(next.replanAfter)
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
			if needsFlush := d.dispatcher.FinishTimeCheck(check); needsFlush {
				d.runner.Do(d.scheduler.FlushIfIdle)
			}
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
		d.timerHold.commitStaleClock()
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

		awaitsCalls := state.releaseErr != nil && err == nil && next.commit.Empty() && !next.commit.Final
		if awaitsCalls { // they may outlast the release, which then has no final commit
			d.timerHold.commitStaleClock()
		}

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

// declareTimeNeed tells upstream steps which advances of event time the partition is waiting for, so that they
// can save announcements. It updates the commit metadata only if that need has changed. The caller holds the
// lock.
func (d *driver) declareTimeNeed(need *timeNeed, now time.Time) {
	spec := &d.f.spec
	if !d.f.DeclaresTimeNeed() {
		return
	}

	// All partitions run the same function, so a timer in one of them predicts timers in the others.
	if d.store.Timers.WasUsed() && !d.f.hadTimer.Load() {
		d.f.hadTimer.Store(true)
	}

	status := d.scheduler.Status()
	state := waitingState{
		isBusy:    !status.IsIdle() || d.dispatcher.Commits.Queued() > 0,
		nextTimer: spec.Time.WatermarkAt(d.store.Timers.Earliest()),
		hadTimer:  d.f.hadTimer.Load(),
	}
	state.finished, _ = status.Progress()

	if current := need.update(spec.NeedSettings, state, now); current != need.declared {
		need.declared = current
		d.p.Metadata().SetTimeNeed(current)
	}
}

// budgetInterval is how often a partition at its share of the memory budget checks whether the share has grown. Nothing else
// wakes it if its events wait behind a stuck key.
const budgetInterval = 250 * time.Millisecond

// pollLimit returns why polling must pause, or nil. The caller holds the lock.
func (d *driver) pollLimit() *stall.Wait {
	if limit := d.inFlightLimit(); limit != nil {
		return limit
	}
	if d.scheduler.Status().DueKeys() >= 2*limits.MaxKeysPerCommit {
		return stall.WaitChangedKeys
	}
	if d.dispatcher.Commits.LedgerIsFull() {
		return stall.WaitLedger
	}
	if d.dispatcher.AwaitsScan() {
		return stall.WaitOutageScan
	}
	return d.storage.pollLimit()
}

// inFlightLimit returns the limit that the queued and running events have reached, or nil. It also reports the
// memory of those events to the member's budget, which all partitions share. The caller holds the lock.
func (d *driver) inFlightLimit() *stall.Wait {
	events, bytes := d.scheduler.Status().Unfinished()
	memberFull := d.eventMemory.Full(bytes + events*limits.EventOverhead)
	switch {
	case events >= d.f.spec.MaxInFlight:
		return stall.WaitMaxInFlight
	case bytes >= limits.MaxBytesInFlight:
		return stall.WaitEventBytes
	case memberFull:
		return stall.WaitMemberLoad
	}
	return nil
}

// flushIfPollWaits overrides Spec.Persist if polling waits for the offset, which unwritten changes hold back. That is the case if
// dead letters fill the in-flight limit, or source offsets the cache. It does the same for a ledger that has grown too large.
// The caller holds the lock.
func (d *driver) flushIfPollWaits() {
	if d.pollWaitsForCommit() {
		d.scheduler.Flush()
	}
}

// pollWaitsForCommit reports whether polling is paused until a commit, or the ledger needs one. The caller holds the lock.
func (d *driver) pollWaitsForCommit() bool {
	onlyCommitMakesRoom := d.scheduler.Status().IsIdle() && d.inFlightLimit() != nil
	return onlyCommitMakesRoom || d.storage.pollLimit() != nil || d.dispatcher.Commits.LedgerNeedsFlush()
}

// isCommitAwaited reports whether the next transaction must not be delayed. The caller holds the lock.
func (d *driver) isCommitAwaited(state *loopState) bool {
	if d.f.spec.Bounded { // it has only a backlog, and someone waits for its end
		return true
	}
	return d.scheduler.Status().NeedsCommit() || state.tickDue || d.pollLimit() != nil || d.pollWaitsForCommit()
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
		start(func() error { return d.repairer.tick(ctx) }, callbackName("TableTopic.Codec"))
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

// prepareCommit returns the commit for a collected transaction, and adds the watermark records that are due. If
// cleansUp is set, it also adds tombstones for some entries of dropped collections, which may read the local
// store.
func (d *driver) prepareCommit(t *scheduler.Transaction, cleansUp bool) (*commit, error) {
	c := d.newCommit(t)
	if cleansUp && d.cleaner.Len() > 0 {
		d.waits.Loop.Store(stall.WaitStoredGarbage)
		defer d.waits.Loop.Store(nil)

		_, written := t.Size() // deleting at least as many lets the cleanup keep up
		tombstones, err := d.cleaner.Next(minCleanupRecords + written)
		if err != nil {
			return nil, fmt.Errorf("flow: deleting a dropped collection: %w", err)
		}
		t.Entries = append(t.Entries, tombstones...)
	}

	c.addAnnouncements()
	return c, nil
}

const (
	// minCleanupRecords is the number of tombstones for dropped collections that a transaction may add to its
	// other records. It is small enough not to delay them noticeably.
	minCleanupRecords = 4000
	// maxCleanupBacklog is the number of dropped collections at which transactions do nothing but delete them.
	maxCleanupBacklog = 50_000
)

func (d *driver) newCommit(t *scheduler.Transaction) *commit {
	t.Entries = d.repairer.takeEntries() // after the collection, so that these cover its events

	c := &commit{Transaction: t, d: d}
	c.chooseOffsets()
	return c
}

func (d *driver) earliestUncollectedTimer() int64 {
	d.runner.Lock()
	defer d.runner.Unlock()
	return d.scheduler.EarliestUncollectedTimer()
}

// callReturnWarningDelay is how long calls may take to return after their context was canceled, before the log says so.
const callReturnWarningDelay = 5 * time.Second

// awaitCalls blocks until the running calls have returned. They delay the report of cause, which has ended the ownership.
func (d *driver) awaitCalls(cause error) {
	warning := time.AfterFunc(callReturnWarningDelay, func() {
		if _, oldest := d.runner.OldestCall(); oldest != "" {
			d.p.Logger().Warn("the partition has stopped, and is waiting for a call that ignores its context; "+
				"pass the context to everything that can block, or set HandlerTimeout",
				"error", cause, "oldest_call", oldest)
		}
	})
	defer warning.Stop()
	d.runner.Wait()
}

type callbackName string

// spawn runs do on a new goroutine. If user code calls runtime.Goexit there, the ownership fails with an error that names the
// callback, and the module's goroutine survives.
func (d *driver) spawn(do func(), callback callbackName) {
	d.goroutines.Go(func() {
		wait.OnGoexit(do, func() {
			d.fail(fmt.Errorf("flow: partition %d of %s: %s: %w", d.p.ID(), d.p.Topic(), callback, wait.ErrExited))
		})
	})
}

// fail ends the ownership without blocking. Only the first error is kept.
func (d *driver) fail(err error) {
	select {
	case d.failed <- err:
	default: // an earlier error is about to end the ownership
	}
}
