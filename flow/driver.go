package flow

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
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
	f         *Flow[S]
	p         *persistence.Partition
	sequencer *sequencer
	workers   []*worker[S]
	draining  atomic.Bool
	running   sync.WaitGroup
	progress  chan struct{} // a worker has done something
	failed    chan error
	tickStart atomic.Int64 // since when Spec.Tick is at work; 0: it is not
	polled    chan pollResult

	dispatched int64        // events
	streamTime int64        // their time
	last       position     // of the last one
	advanced   int64        // the last offset that was advanced to, or committed
	flushUntil int64        // the policy's interval has passed for all that began up to this offset; -1: it has not
	postponed  []deadLetter // dead letters that wait for the offset
	throttled  bool         // the workers wait for a commit: see pace

	stallTimeout time.Duration // after which something stands still; the watchdog's own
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
	d := &driver[S]{f: f, p: p, sequencer: newSequencer(p.Inputs()), progress: make(chan struct{}, 1), failed: make(chan error, 1), polled: make(chan pollResult),
		last: position{offset: -1}, advanced: -1, flushUntil: -1}
	for range spec.Workers {
		w := f.newWorker(d.sequencer, p.ID(), p.Revoked(), &d.draining, d.progress, d.fail)
		w.committedOffset = p.Resume()
		d.workers = append(d.workers, w)
	}
	if err := d.recover(ctx); err != nil {
		return refusal(err)
	}
	d.restoreStreamTime()
	work, cancel := context.WithCancel(ctx)
	defer f.figures.addPartition(d.addStats)()
	defer d.running.Wait()
	defer f.serving.serve(d)() // is over first: a fold may never return
	defer func() {
		cancel()
		for _, w := range d.workers {
			w.returnSlot()
		}
	}()
	for _, w := range d.workers {
		d.startWorker(work, w)
	}
	p.Watch(d.oldestCall, func(since time.Time) { d.detachStuckCall(work, since) })
	d.running.Go(func() { poll(work, p, d.polled) })
	result := make(chan error, 1) // Spec.Key may end its goroutine, and this one is the module's
	d.spawn("Key", func() { result <- d.run(work) })
	select {
	case err := <-result:
		return err
	case err := <-d.failed:
		return err
	}
}

func (d *driver[S]) addStats(s *Stats) {
	for _, w := range d.workers {
		w.addStats(s)
	}
}

// startWorker has a goroutine work. One that stands still is not waited for.
func (d *driver[S]) startWorker(ctx context.Context, w *worker[S]) {
	d.running.Add(1)
	stopWaiting := sync.OnceFunc(d.running.Done)
	w.stopWaiting = stopWaiting
	go func() {
		defer stopWaiting()
		w.run(ctx)
	}()
}

// spawn has a goroutine do something in which the user's code may be called.
func (d *driver[S]) spawn(description string, do func()) {
	d.running.Go(func() {
		unlessExited(do, func() {
			d.fail(fmt.Errorf("flow: partition %d of %s: %s: %w", d.p.ID(), d.p.Topic(), description, errExited))
		})
	})
}

// oldestCall is what the user's code has been at for the longest time. What was found to stand still is
// told of until it returns, unless there is something new.
func (d *driver[S]) oldestCall() (time.Time, string) {
	running, stuck := activity{d.tickStart.Load(), "a tick"}, activity{}
	for _, w := range d.workers {
		n, s := w.activities()
		running, stuck = older(running, n), older(stuck, s)
	}
	if running.since == 0 || stuck.since != 0 && time.Since(time.Unix(0, running.since)) < d.stallTimeout {
		running = stuck
	}
	if running.since == 0 {
		return time.Time{}, ""
	}
	return time.Unix(0, running.since), running.description
}

// detachStuckCall goes on without a fold that stands still.
func (d *driver[S]) detachStuckCall(ctx context.Context, since time.Time) {
	d.stallTimeout = time.Since(since)
	for _, w := range d.workers {
		if stopWaiting := w.stopWaiting; w.detachStuckCall(since.UnixNano(), func() { d.startWorker(ctx, w) }) {
			stopWaiting()
			return
		}
	}
}

func (d *driver[S]) fail(err error) {
	select {
	case d.failed <- err:
	default:
	}
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// shard spreads keys over n, each time in the same way, so that what goes wrong can be told again.
// Kafka's partitioners have another hash: a partition's keys are in all shards.
func shard(key []byte, n int) int { return int(crc32.Checksum(key, castagnoli) % uint32(n)) }

func (d *driver[S]) recover(ctx context.Context) error {
	passed := sourceOffsets(nil).raisedTo(d.sequencer, d.sequencer.done)
	var before []byte      // the key of the snapshot before
	var seen sourceOffsets // by that
	read, err := d.p.Recover(ctx, func(s persistence.Snapshot) error {
		w := d.workers[shard(s.Key, len(d.workers))]
		old := w.keys[string(s.Key)]
		if old != nil {
			w.setTimers("", old, nil)
		}
		secondary, err := parseSourceOffsets(s)
		if err != nil {
			return err
		}
		if !bytes.Equal(s.Key, before) {
			d.sequencer.inferFormerInputs(secondary, seen)
		}
		before, seen = s.Key, secondary
		if secondary.coveredBy(passed) {
			secondary = nil
		}
		if s.Value == nil {
			w.delete(string(s.Key))
			e := &entry[S]{source: s.SourceOffset}
			if w.setSecondary(e, secondary); w.mayBeReplayed(e, d.sequencer.done) {
				w.keys[string(s.Key)] = e
			} else {
				w.setSecondary(e, nil)
			}
			return nil
		}
		e, timers, err := entryFromSnapshot(d.f.spec.Codec, s)
		if err != nil {
			return err
		}
		if old != nil {
			*old = *e
			w.setSecondary(old, secondary)
			if len(timers) > 0 {
				w.setTimers(string(s.Key), old, timers)
			}
			return nil
		}
		key := string(s.Key)
		w.keys[key] = e
		w.setSecondary(e, secondary)
		w.setTimers(key, e, timers)
		return nil
	}, func() {
		for _, w := range d.workers {
			clear(w.keys)
			clear(w.secondary)
			w.alarms = nil
		}
	})
	if err != nil {
		return err
	}
	if topic := read.Topic; topic == d.f.spec.Poison.topic || topic == d.f.spec.TimerPoison.topic {
		return fmt.Errorf("flow: dead-letter topic %q is the service's snapshot topic; use another topic", topic)
	}
	for _, w := range d.workers {
		deleted := read.Tombstones / int64(len(d.workers))
		w.keys, w.secondary, w.alarms = shrink(w.keys, deleted), shrink(w.secondary, deleted), append(timerHeap(nil), w.alarms...)
		for key, e := range w.keys {
			if err := e.checkReadable(d.f.spec.Codec, key); err != nil {
				return err
			}
			if !e.exists() {
				until := e.source
				if d.sequencer.multiInput() {
					until = 0
				}
				w.tombstones = append(w.tombstones, tombstone{key, until})
			}
		}
		slices.SortFunc(w.tombstones, func(a, b tombstone) int { return cmp.Compare(a.until, b.until) })
	}
	return nil
}

// restoreStreamTime sets the clock to the highest committed stream time of all inputs, before the workers start.
func (d *driver[S]) restoreStreamTime() {
	if d.f.spec.Clock != StreamClock {
		return
	}
	for _, in := range d.sequencer.inputs {
		d.streamTime = max(d.streamTime, d.p.StreamTime(in.Topic).UnixMilli())
	}
	if at := time.UnixMilli(d.streamTime); time.Until(at) > time.Hour {
		d.p.Logger().Warn("the committed stream time is in the future, so current events look late; check the producers' clocks, and see docs/operations.md for how to reset it", "stream_time", at)
	}
	for _, w := range d.workers {
		w.streamTime = d.streamTime
	}
}

// shrink copies a map that has lost most of its entries, because a Go map never releases its buckets.
func shrink[K comparable, V any](m map[K]V, deleted int64) map[K]V {
	if deleted <= int64(len(m)) {
		return m
	}
	small := make(map[K]V, len(m))
	maps.Copy(small, m)
	return small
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
		d.applyBackpressure()
		in := d.polled
		if d.full() || state.releaseErr != nil {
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
			d.dispatch(got.events)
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
				d.running.Go(func() { paused <- d.pause(ctx) })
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
		d.resume()
		state.paused = false
		return d.startNext(ctx, state)
	case state.paused:
		ticked, last := make(chan error, 1), d.last
		state.tick = ticked
		d.spawn("Tick", func() { ticked <- d.tick(ctx, last) })
		return nil
	case state.releaseErr != nil:
		idle := d.idle()
		t = d.collect(selection{math.MaxInt64, d.keysPerWorker()}, d.last)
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
		poke(w.wake)
	}
	return reason
}

// keyOf is an event's key. A panic is the event's fault.
func (f *Flow[S]) keyOf(event *kgo.Record) (key []byte, err error) {
	err = guard(func() error {
		key = f.spec.Key(event)
		return nil
	})
	return key, err
}

// dispatch gives events to the workers of their keys.
func (d *driver[S]) dispatch(events []*kgo.Record) {
	batches := make([][]task, len(d.workers))
	for i := range batches {
		batches[i] = make([]task, 0, len(events)/len(batches)*5/4) // nothing, where few events come at a time
	}
	for _, e := range events {
		key, keyErr := d.f.keyOf(e)
		i := shard(key, len(d.workers))
		at, source := d.sequencer.add(e)
		at.streamTime, d.streamTime = d.streamTime, max(d.streamTime, e.Timestamp.UnixMilli())
		batches[i] = append(batches[i], task{e, at, source, key, d.streamTime, sizeOf(e), keyErr})
		d.last = position{at.offset, at.epoch, d.streamTime}
	}
	d.dispatched += int64(len(events))
	for i, w := range d.workers {
		w.enqueue(batches[i], d.streamTime, d.last.offset)
	}
}

// full reports whether enough is under way: events, or keys that are to be committed.
func (d *driver[S]) full() bool {
	keys := int64(0)
	for _, w := range d.workers {
		keys += w.backlog.Load()
	}
	return keys >= 2*maxKeysPerCommit || d.atInFlightLimit()
}

// atInFlightLimit reports whether there are enough events that are neither folded nor, without a key, committed as dead letters.
func (d *driver[S]) atInFlightLimit() bool {
	events, bytes := d.dispatched, int64(0)
	for _, w := range d.workers {
		events -= w.done.Load()
		bytes += w.bytes.Load()
	}
	return events >= int64(d.f.spec.MaxInFlight) || bytes >= maxBytesInFlight
}

// applyBackpressure has the workers wait while too much is kept until it is committed.
func (d *driver[S]) applyBackpressure() {
	buffered := int64(0)
	for _, w := range d.workers {
		buffered += w.bufferedBytes.Load()
	}
	if throttled := buffered >= maxBufferedBytes; throttled != d.throttled {
		d.throttled = throttled
		for _, w := range d.workers {
			w.throttled.Store(throttled)
			poke(w.wake)
		}
	}
}

// maxBufferedBytes is about how many bytes of outputs, and of events that may have to be folded again, a partition keeps until they
// are committed: enough for one transaction, and for the next one to be made meanwhile.
const maxBufferedBytes = 2 * maxBytesInFlight

// maxKeysPerCommit is how many keys are committed at once. More would not be quicker, and outputs would
// wait for them.
const maxKeysPerCommit = 10_000

// keysPerWorker is a worker's share of that.
func (d *driver[S]) keysPerWorker() int { return maxKeysPerCommit/len(d.workers) + 1 }

func (d *driver[S]) idle() bool {
	return !slices.ContainsFunc(d.workers, func(w *worker[S]) bool { return !w.idle() })
}

// hasChanges reports whether something is not persisted.
func (d *driver[S]) hasChanges() bool { return slices.ContainsFunc(d.workers, (*worker[S]).hasChanges) }
