package engine

import (
	"context"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/dispatch"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/engine/scheduler/runner"
	"github.com/kafkafence/persistence/internal/values/jsoncompat"
)

// takeOver checks the flow against a partition's inputs, recovers the partition's state, and returns a driver
// with its scheduler, runner and dispatcher connected. Nothing is polled or folded yet.
func (f *Flow) takeOver(ctx context.Context, p partitionapi.Partition) (_ *driver, err error) {
	spec := &f.spec
	if err := spec.CheckInputs(p); err != nil {
		return nil, err
	}
	if f.codecLoss != nil {
		p.Logger().Warn("a part of the state is not stored, and is empty after a recovery", "error", f.codecLoss)
	}
	if f.notPortable != nil {
		p.Logger().Warn(jsoncompat.Warning, "error", f.notPortable)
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
		Waits: &d.waits, End: new(call.EndOfTime), Failing: p.Failing(), PastUntil: p.PastUntil(),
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
		Recycle: dispatch.RecycleTasks, OnFlush: d.wake, KeepsCommitted: f.keepCommitted.Load,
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
		return false, persistence.RefusePartition(reason)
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
		d.placement.IgnoreRecordKeys()
	} else {
		d.placement.Observe(p.ID(), d.storage.sampleKeys())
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
		_, _ = failure.Policy{}.Attempt(&d.waits, pause, failures.Reporter(log, true), attempt) // the task keeps the last error
	}
}
