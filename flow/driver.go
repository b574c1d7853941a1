package flow

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/wait"
)

// The driver is one ownership of a partition.
//
//	recover       snapshots go to the workers of their keys
//	until revoked
//	  poll        events go to the workers of their keys, no more than
//	              MaxInFlight
//	  tick        while all workers wait
//	  commit      when something's turn has come: ask all workers for their
//	              share, and commit the shares together, with the offset
//	              before the first event that is in none
//	revoked       workers leave out what waits; commit everything; return
//
// One transaction is under way at a time, and meanwhile workers fold on: what has
// changed by its end makes up the next one, so that transactions grow with the
// load. A failed one ends the ownership and with it everything that is in memory,
// so no effect that did not commit is ever built upon by another ownership. What brokers
// will never take is taken back, and the rest is committed (commit.go).
type driver[S any] struct {
	f          *Flow[S]
	p          *persistence.Partition
	sequencer  *sequencer
	workers    workerSet[S]
	dispatcher dispatcher[S]
	supervisor supervisor[S]

	draining atomic.Bool   // tells the workers to stop folding
	progress chan struct{} // signals that a worker has made progress
	polled   chan pollResult

	advanced   int64        // last position that was committed or passed to Partition.Advance
	flushUntil int64        // changes created up to this position are due by the Persist interval; -1 if none
	postponed  []deadLetter // standalone dead letters whose events the offset cannot pass yet
}

func (f *Flow[S]) newDriver(p *persistence.Partition) *driver[S] {
	d := &driver[S]{f: f, p: p, sequencer: newSequencer(p.Inputs()), progress: make(chan struct{}, 1), polled: make(chan pollResult), advanced: -1, flushUntil: -1}
	for range f.spec.Workers {
		w := f.newWorker(d.sequencer, p.ID(), p.Revoked(), &d.draining, d.progress, d.supervisor.fail)
		w.queries.committedOffset = p.Resume()
		d.workers = append(d.workers, w)
	}
	d.dispatcher = dispatcher[S]{spec: &f.spec, sequencer: d.sequencer, workers: d.workers, last: position{offset: -1}}
	d.supervisor = supervisor[S]{workers: d.workers, failed: make(chan error, 1)}
	return d
}

type pollResult struct {
	events []*kgo.Record
	err    error
}

// Handle is one ownership of one partition: a persistence.Handler, for those who
// call module.Run themselves.
func (f *Flow[S]) Handle(ctx context.Context, p *persistence.Partition) error {
	spec := &f.spec
	if err := checkDeadLettersNotConsumed(p, spec.Poison, spec.TimerPoison); err != nil {
		return err
	}
	if err := spec.checkFolds(p); err != nil {
		return err
	}
	d := f.newDriver(p)
	restorer := restorer[S]{spec: spec, sequencer: d.sequencer, workers: d.workers}
	if err := restorer.run(ctx, p); err != nil {
		return refusal(err)
	}
	d.dispatcher.setStreamTime(restorer.streamTime(p))
	work, cancel := context.WithCancel(ctx)
	defer f.figures.addPartition(d.workers.addStats)()
	defer d.supervisor.running.Wait()
	defer f.serving.serve(d)() // is over first: a fold may never return
	defer func() {
		cancel()
		for _, w := range d.workers {
			w.returnSlot()
		}
	}()
	for _, w := range d.workers {
		d.supervisor.startWorker(work, w)
	}
	p.Watch(d.supervisor.oldestCall, func(since time.Time) { d.supervisor.detachStuckCall(work, since) })
	d.supervisor.running.Go(func() { poll(work, p, d.polled) })
	result := make(chan error, 1) // Spec.Key may end its goroutine, and this one is the module's
	d.spawn("Key", func() { result <- d.run(work) })
	select {
	case err := <-result:
		return err
	case err := <-d.supervisor.failed:
		return err
	}
}

// spawn has a goroutine do something in which the user's code may be called.
func (d *driver[S]) spawn(description string, do func()) {
	d.supervisor.running.Go(func() {
		wait.UnlessExited(do, func() {
			d.supervisor.fail(fmt.Errorf("flow: partition %d of %s: %s: %w", d.p.ID(), d.p.Topic(), description, wait.ErrExited))
		})
	})
}

// poll polls ahead of the driver, by one batch.
func poll(ctx context.Context, p *persistence.Partition, to chan<- pollResult) {
	for {
		events, err := p.Poll(ctx)
		select {
		case to <- pollResult{events, err}:
		case <-ctx.Done():
			return
		}
		if err != nil {
			return
		}
	}
}

// newTicker gives the time whenever it has passed; never, if it is 0.
func newTicker(d time.Duration) (passed <-chan time.Time, stop func()) {
	if d == 0 {
		return nil, func() {}
	}
	t := time.NewTicker(d)
	return t.C, t.Stop
}

// loopState is what the driver waits for while it serves.
type loopState[S any] struct {
	commit     chan *transaction[S] // nil: no transaction is under way
	pause      chan bool            // nil: no tick is due; gives true when all workers wait for it
	paused     bool                 // they do
	tick       chan error           // nil: none is under way
	releaseErr error                // why the partition is given up
	drained    bool                 // everything was collected since
}

func (d *driver[S]) run(ctx context.Context) error {
	persistDue, stop := newTicker(d.f.spec.Persist.interval)
	defer stop()
	tickDue, stop := newTicker(d.f.spec.TickEvery)
	defer stop()
	var state loopState[S]
	revoked := d.p.Revoked()
	for {
		if err := d.startNext(ctx, &state); err != nil {
			return err
		}
		d.dispatcher.applyBackpressure()
		in := d.polled
		if d.dispatcher.full() || state.releaseErr != nil {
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
			d.dispatcher.dispatch(got.events)
		case <-revoked:
			revoked = nil
			if state.releaseErr == nil {
				_, err := d.p.Poll(ctx) // says why, at once
				state.releaseErr = d.startDraining(err)
			}
		case <-d.progress:
		case t := <-state.commit:
			state.commit = nil
			d.finishTransaction(t)
			if t.err != nil {
				return t.err
			}
		case <-persistDue:
			d.flushAllChanges()
		case <-tickDue:
			if state.pause == nil && state.releaseErr == nil {
				paused := make(chan bool, 1)
				state.pause = paused
				d.supervisor.running.Go(func() { paused <- d.workers.pause(ctx) })
			}
		case state.paused = <-state.pause:
		case err := <-state.tick:
			if err != nil {
				return err
			}
			state.tick, state.pause, state.paused = nil, nil, false
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// startNext begins what is next, if nothing is under way: a tick, a transaction, or the end of the
// ownership, whose reason it returns.
func (d *driver[S]) startNext(ctx context.Context, state *loopState[S]) error {
	var t *transaction[S]
	switch {
	case state.commit != nil || state.tick != nil:
		return nil
	case state.drained:
		return state.releaseErr
	case state.paused && state.releaseErr != nil:
		d.workers.resume()
		state.paused = false
		return d.startNext(ctx, state)
	case state.paused:
		ticked, last := make(chan error, 1), d.dispatcher.last
		state.tick = ticked
		d.spawn("Tick", func() { ticked <- d.tick(ctx, last) })
		return nil
	case state.releaseErr != nil:
		idle := d.workers.idle()
		t = d.collect(selection{math.MaxInt64, d.workers.keysPerWorker()}, d.dispatcher.last)
		state.drained = idle && !t.more
	default:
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
	committed := make(chan *transaction[S], 1)
	state.commit = committed
	d.spawn("DeadLettered", func() { t.commit(ctx); committed <- t })
	return nil
}

func isReleased(err error) bool {
	return errors.Is(err, persistence.ErrRevoked) || errors.Is(err, persistence.ErrClosed)
}

// startDraining makes the workers leave out what waits.
func (d *driver[S]) startDraining(reason error) error {
	d.draining.Store(true)
	for _, w := range d.workers {
		wait.Notify(w.wake)
	}
	return reason
}

// maxKeysPerCommit is how many keys are committed at once. More would not be quicker, and outputs would
// wait for them.
const maxKeysPerCommit = 10_000
