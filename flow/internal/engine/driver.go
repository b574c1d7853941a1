package engine

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"reflect"
	"sync/atomic"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/internal/entries"
	"github.com/kafkafence/persistence/internal/replica"
	"github.com/kafkafence/persistence/internal/stall"
	"github.com/kafkafence/persistence/internal/wait"
)

// driver runs a flow for one ownership of a partition. After recovery, its loop dispatches polled
// events to the workers, runs ticks, and commits the workers' changes together with the offset of
// the first event whose effect is not included. On revocation the workers abandon their queued
// events, and the driver commits all changes and returns.
//
// One transaction is in flight at a time. The workers keep folding, and their changes form the next
// transaction, so transactions grow with the load. A failed transaction ends the ownership and
// discards all state in memory, so no later ownership builds on an uncommitted effect. The exception
// is a record that the brokers will never accept: its key is rolled back and the rest is committed
// (see transaction.commit).
type driver struct {
	f          *Flow
	p          partition
	placement  *persistence.Placement // set when the partition starts to serve queries
	lease      *replica.Lease         // the partition's local copy; nil without a local store
	sequencer  *sequencer
	workers    workerSet
	dispatcher dispatcher
	supervisor supervisor
	cleaner    entries.Cleaner
	watermarks watermarkState
	end        endState
	order      driverOrder
	links      *linkSender // nil without links and rekeyed topics
	alignment  *alignment
	waits      waitSet

	draining atomic.Bool   // tells the workers to stop folding
	progress chan struct{} // signals that a worker has made progress
	polled   chan pollResult

	advanced    int64        // last position that was committed or passed to Partition.Advance
	flushUntil  int64        // changes created up to this position are due by the Persist interval; -1 if none
	persistWait *stall.Wait  // the current Persist interval; nil in a TestDriver
	postponed   []deadLetter // standalone dead letters whose events the offset cannot pass yet

	storedGrace     storedGrace
	onTransientTick func(error) // see ErrorPolicy.attempt
}

func (f *Flow) newDriver(p partition) *driver {
	d := &driver{f: f, p: p, sequencer: newSequencer(p.Inputs()), progress: make(chan struct{}, 1), polled: make(chan pollResult), advanced: -1, flushUntil: -1}
	for i := range f.spec.Workers {
		w := f.newWorker(d.sequencer, p.ID(), p.Revoked(), &d.draining, d.progress, d.supervisor.fail)
		w.index, w.queries.committedOffset, w.onLate, w.waits = i, p.Resume(), d.reportLate, &d.waits
		w.end, w.onOvertakenTimer, w.inbox.events.pool = &d.end.time, d.reportOvertakenTimer, &taskBatches
		d.workers = append(d.workers, w)
	}
	d.dispatcher = dispatcher{spec: &f.spec, machine: &f.clock, sequencer: d.sequencer, workers: d.workers, load: loadShare{member: &f.load}, last: position{offset: -1}}
	d.dispatcher.onUnorderedLink = d.reportUnorderedLink
	if f.spec.Clock.followsEvents() {
		d.order = newDriverOrder(d.workers)
	}
	d.supervisor = supervisor{workers: d.workers, failed: make(chan error, 1)}
	return d
}

func (f *Flow) newWorker(sequencer *sequencer, partition int32, revoked <-chan struct{}, draining *atomic.Bool, progress chan<- struct{}, fail func(error)) *worker {
	stateType := f.spec.Codec.Type()
	return &worker{
		workerConfig: workerConfig{
			spec: &f.spec, codec: newStateCodec(f.spec.Codec), clock: &f.clock, keepCommitted: &f.keepCommitted,
			scope: scopeConfig{spec: &f.spec, clock: f.spec.Clock, lateTopic: f.spec.LateTopic, links: f.spec.linkOutputs(), multiInput: sequencer.multiInput(), declared: f.spec.Collections, foldsAtOnce: f.spec.foldsAtOnce()},
			topic: sequencer.inputs[0].Topic, partition: partition, sequencer: sequencer,
			revoked: revoked, draining: draining, progress: progress, fail: fail, waits: new(waitSet), end: new(endOfTime),
			stateIsBytes:    stateType.Kind() == reflect.Slice && stateType.Elem().Kind() == reflect.Uint8,
			rollbackEnabled: f.spec.Poison.needsRollback() || f.spec.TimerPoison.needsRollback() || f.transient.seen.Load(),
		},
		wake:       make(chan struct{}, 1),
		inbox:      inbox{firstAbandoned: noPosition},
		exec:       newExecutor(f.slots),
		store:      newStateStore(sequencer),
		buffer:     newWriteBuffer(f.spec.Workers),
		rejections: newRejections(),
	}
}

// loopState tracks the asynchronous operations of the driver's loop.
type loopState struct {
	commit     chan *transaction // delivers the finished transaction; nil if none is in flight
	pause      chan bool         // delivers true once the workers are paused; nil if no tick is due
	paused     bool              // the workers are paused for a tick
	tickWaits  bool              // a tick is due, but the workers must catch up with each other first
	tick       chan error        // delivers the tick's result; nil if none is running
	releaseErr error             // why the partition is being released; nil until then
	drained    bool              // the last changes before the release have been collected
}

// run is the driver's loop. It returns the error that ends the ownership.
func (d *driver) run(ctx context.Context, p partition) error {
	persistDue, stop := newTicker(d.f.spec.Persist.interval)
	defer stop()
	d.persistWait = persistWait(d.f.spec.Persist.interval)
	tickDue, stop := newTicker(d.f.spec.TickEvery)
	defer stop()
	var shrinkDue <-chan time.Time
	if d.lease != nil {
		shrinkDue, stop = newTicker(cacheShrinkInterval)
		defer stop()
	}
	var watermarkDue <-chan time.Time
	if d.dispatcher.clock != nil {
		watermarkDue, stop = newTicker(watermarkInterval)
		defer stop()
	}
	var endDue <-chan time.Time
	if d.end.run != nil {
		endDue, stop = newTicker(endInterval)
		defer stop()
	}
	idle := make(chan idleInputs, 1)
	defer d.dispatcher.load.set(0)
	var state loopState
	revoked := d.p.Revoked()
	for {
		d.alignment.report()
		d.waits.loop.Store(waitCollect)
		if err := d.startNext(ctx, &state); err != nil {
			return err
		}
		d.waits.loop.Store(nil)
		d.dispatcher.applyBackpressure()
		in, paused := d.polled, cmp.Or(d.dispatcher.pauseReason(), d.offsetLimit())
		if d.waits.polling.Store(paused); paused != nil || state.releaseErr != nil {
			in = nil
		}
		select {
		case got := <-in:
			if got.err != nil && !isReleased(got.err) {
				return got.err
			}
			if got.err != nil {
				state.releaseErr = d.startDraining(got.err)
				continue
			}
			d.waits.loop.Store(d.f.spec.dispatchWait())
			d.alignment.count(got.events)
			if d.dispatcher.dispatch(got.events); d.dispatcher.err != nil {
				return d.dispatcher.err
			}
		case <-revoked:
			revoked = nil
			if state.releaseErr == nil {
				_, err := p.Poll(ctx) // returns the reason without blocking
				state.releaseErr = d.startDraining(err)
			}
		case <-d.progress:
		case <-d.links.due():
		case t := <-state.commit:
			state.commit = nil
			d.finishTransaction(t)
			if t.err != nil {
				return t.err
			}
		case <-persistDue:
			d.flushAllChanges()
			d.persistWait = persistWait(d.f.spec.Persist.interval)
		case <-shrinkDue:
			d.waits.loop.Store(waitCollect) // a worker holds its lock while it calls the codec
			d.shrinkCaches()
		case <-watermarkDue:
			d.maintainWatermark(ctx, idle)
		case inputs := <-idle:
			d.advanceIdle(inputs)
		case <-endDue:
			if d.advanceBounded(&state) {
				endDue = nil
			}
		case <-tickDue:
			if state.pause == nil && state.releaseErr == nil && !d.end.stopsTicks {
				d.pauseForTick(ctx, &state)
			}
		case state.paused = <-state.pause:
		case err := <-state.tick:
			if err != nil {
				return err
			}
			state.tick, state.pause, state.paused = nil, nil, false
			d.resumeWorkers()
			d.shrinkCaches()
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// startNext starts a tick or a transaction, unless one is running. Once a released partition is
// fully committed, it returns the reason for the release.
func (d *driver) startNext(ctx context.Context, state *loopState) error {
	var t *transaction
	switch {
	case state.commit != nil || state.tick != nil:
		return nil
	case state.drained:
		return state.releaseErr
	case state.paused && state.releaseErr != nil:
		d.workers.resume()
		state.paused = false
		return d.startNext(ctx, state)
	case state.paused && !d.readyForTick():
		d.workers.resume()
		state.pause, state.paused, state.tickWaits = nil, false, true
		return d.startNext(ctx, state)
	case state.paused:
		ticked, last := make(chan error, 1), d.dispatcher.last
		state.tick = ticked
		d.spawn("Tick", func() { ticked <- d.tick(ctx, last) })
		return nil
	case state.releaseErr != nil && d.catchesUpForRelease():
		t = d.nextTransaction()
	case state.releaseErr != nil:
		idle := d.workers.idle()
		t = d.collectInOrder(selection{math.MaxInt64, d.workers.keysPerWorker()})
		if state.drained = idle && !t.more; state.drained {
			d.addLastAnnouncements(t)
		}
	default:
		if state.tickWaits && d.end.stopsTicks {
			state.tickWaits = false
			d.resumeWorkers()
		} else if state.tickWaits && d.readyForTick() {
			d.pauseForTick(ctx, state)
		}
		t = d.nextTransaction()
	}
	if t.err != nil {
		return t.err
	}
	if t.empty() {
		if err := d.advance(t); err != nil || !state.drained {
			return err
		}
		return state.releaseErr
	}
	committed := make(chan *transaction, 1)
	state.commit = committed
	d.spawn("DeadLettered", func() { t.commit(ctx); committed <- t })
	return nil
}

// pauseForTick begins to pause the workers.
func (d *driver) pauseForTick(ctx context.Context, state *loopState) {
	paused := make(chan bool, 1)
	state.pause, state.tickWaits = paused, false
	d.supervisor.running.Go(func() { paused <- d.workers.pause(ctx) })
}

// startDraining stops the workers for a release, and returns reason. Under an event-time clock, catchesUpForRelease
// decides when they abandon their events.
func (d *driver) startDraining(reason error) error {
	if d.order.gate != nil {
		d.order.openGate = d.order.gate.Close()
	} else {
		d.drain()
	}
	return reason
}

// drain makes the workers abandon their queued events.
func (d *driver) drain() {
	d.draining.Store(true)
	for _, w := range d.workers {
		wait.Notify(w.wake)
	}
}

// spawn runs do on a new goroutine. If user code calls runtime.Goexit there, the ownership fails
// with an error that names the callback.
func (d *driver) spawn(callback string, do func()) {
	d.supervisor.running.Go(func() {
		wait.OnGoexit(do, func() {
			d.supervisor.fail(fmt.Errorf("flow: partition %d of %s: %s: %w", d.p.ID(), d.p.Topic(), callback, wait.ErrExited))
		})
	})
}

// newTicker returns a channel that ticks every d, or a nil channel if d is 0.
func newTicker(d time.Duration) (ticks <-chan time.Time, stop func()) {
	if d == 0 {
		return nil, func() {}
	}
	t := time.NewTicker(d)
	return t.C, t.Stop
}

// addStats adds the partition's metrics to s.
func (d *driver) addStats(s *Stats) {
	d.workers.addStats(s)
	if d.f.spec.Clock == WatermarkClock {
		s.Watermark = LowerWatermark(s.Watermark, time.UnixMilli(d.f.spec.watermarkAt(d.workers[0].streamTime())))
	}
	if d.lease != nil {
		summary := d.lease.Summary()
		s.Keys += int(summary.Keys())
	}
}

// reportWaits lets the module's stall detection read the partition's waits.
func (d *driver) reportWaits() {
	finishedBefore := int64(0)
	d.p.ReportWaits(func() stall.Flow {
		draining := false
		finished, workers := int64(0), make([]*stall.Wait, len(d.workers))
		for i, w := range d.workers {
			finished, workers[i] = finished+w.inbox.done.Load(), w.waiting.Load()
			draining = w.isDrainingTimers() || draining
		}
		waits := d.waits.list(d.p.HandlerAllowance(), d.f.slots, workers...)
		// A long Persist interval must not hide that folding has stopped for another reason.
		calling, _ := d.supervisor.oldestCall()
		if persist := d.waits.persist.Load(); persist != nil && (finished != finishedBefore || len(waits) == 0 && calling.IsZero()) {
			waits = append(waits, *persist)
		}
		finishedBefore = finished
		return stall.Flow{Waits: waits, Draining: draining, PersistInterval: d.f.spec.Persist.interval}
	})
}
