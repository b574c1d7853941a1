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
	f       *Flow[S]
	p       *persistence.Partition
	order   *order
	workers []*worker[S]
	drain   atomic.Bool
	running sync.WaitGroup
	news    chan struct{} // a worker has done something
	failed  chan error
	ticking atomic.Int64 // since when Spec.Tick is at work; 0: it is not
	polled  chan polled

	handed   int64    // events
	clock    int64    // their time
	last     place    // of the last one
	advanced int64    // the last offset that was advanced to, or committed
	due      int64    // the policy's interval has passed for all that began up to this offset; -1: it has not
	loose    []letter // dead letters that wait for the offset
	ahead    bool     // the workers wait for a commit: see pace

	patience time.Duration // after which something stands still; the watchdog's own
}

type polled struct {
	events []*kgo.Record
	err    error
}

// Handle is one ownership of one partition: a persistence.Handler, for those who
// call module.Run themselves.
func (f *Flow[S]) Handle(ctx context.Context, p *persistence.Partition) error {
	spec := &f.spec
	if err := checkInputs(p, spec.Poison, spec.TimerPoison); err != nil {
		return err
	}
	if err := spec.checkFolds(p); err != nil {
		return err
	}
	d := &driver[S]{f: f, p: p, order: newOrder(p.Inputs()), news: make(chan struct{}, 1), failed: make(chan error, 1), polled: make(chan polled),
		last: place{offset: -1}, advanced: -1, due: -1}
	for range spec.Workers {
		w := f.newWorker(d.order, p.ID(), p.Revoked(), &d.drain, d.news, d.fail)
		w.through = p.Resume()
		d.workers = append(d.workers, w)
	}
	if err := d.recover(ctx); err != nil {
		return refusal(err)
	}
	d.restoreStreamTime()
	work, cancel := context.WithCancel(ctx)
	defer f.figures.serve(d.figures)()
	defer d.running.Wait()
	defer f.serving.serve(d)() // is over first: a fold may never return
	defer func() {
		cancel()
		for _, w := range d.workers {
			w.returnSlot()
		}
	}()
	for _, w := range d.workers {
		d.start(work, w)
	}
	p.Watch(d.oldest, func(since time.Time) { d.relieve(work, since) })
	d.running.Go(func() { poll(work, p, d.polled) })
	over := make(chan error, 1) // Spec.Key may end its goroutine, and this one is the module's
	d.goes("Key", func() { over <- d.run(work) })
	select {
	case err := <-over:
		return err
	case err := <-d.failed:
		return err
	}
}

func (d *driver[S]) figures(s *Stats) {
	for _, w := range d.workers {
		w.figures(s)
	}
}

// start has a goroutine work. One that stands still is not waited for.
func (d *driver[S]) start(ctx context.Context, w *worker[S]) {
	d.running.Add(1)
	over := sync.OnceFunc(d.running.Done)
	w.over = over
	go func() {
		defer over()
		w.run(ctx)
	}()
}

// goes has a goroutine do something in which the user's code may be called.
func (d *driver[S]) goes(what string, do func()) {
	d.running.Go(func() {
		unlessExited(do, func() { d.fail(fmt.Errorf("flow: partition %d of %s: %s: %w", d.p.ID(), d.p.Topic(), what, errExited)) })
	})
}

// oldest is what the user's code has been at for the longest time. What was found to stand still is
// told of until it returns, unless there is something new.
func (d *driver[S]) oldest() (time.Time, string) {
	now, still := piece{d.ticking.Load(), "a tick"}, piece{}
	for _, w := range d.workers {
		n, s := w.doing()
		now, still = older(now, n), older(still, s)
	}
	if now.since == 0 || still.since != 0 && time.Since(time.Unix(0, now.since)) < d.patience {
		now = still
	}
	if now.since == 0 {
		return time.Time{}, ""
	}
	return time.Unix(0, now.since), now.what
}

// relieve goes on without a fold that stands still.
func (d *driver[S]) relieve(ctx context.Context, since time.Time) {
	d.patience = time.Since(since)
	for _, w := range d.workers {
		if over := w.over; w.relieve(since.UnixNano(), func() { d.start(ctx, w) }) {
			over()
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
	passed := marks(nil).upTo(d.order, d.order.done)
	var before []byte // the key of the snapshot before
	var seen marks    // by that
	read, err := d.p.Recover(ctx, func(s persistence.Snapshot) error {
		w := d.workers[shard(s.Key, len(d.workers))]
		old := w.keys[string(s.Key)]
		if old != nil {
			w.setTimers("", old, nil)
		}
		further, err := marksOf(s)
		if err != nil {
			return err
		}
		if !bytes.Equal(s.Key, before) {
			d.order.compare(further, seen)
		}
		before, seen = s.Key, further
		if further.within(passed) {
			further = nil
		}
		if s.Value == nil {
			w.forget(string(s.Key))
			e := &entry[S]{source: s.SourceOffset}
			if w.mark(e, further); w.comesAgain(e, d.order.done) {
				w.keys[string(s.Key)] = e
			} else {
				w.mark(e, nil)
			}
			return nil
		}
		e, timers, err := recovered(d.f.spec.Codec, s)
		if err != nil {
			return err
		}
		if old != nil {
			*old = *e
			w.mark(old, further)
			if len(timers) > 0 {
				w.setTimers(string(s.Key), old, timers)
			}
			return nil
		}
		key := string(s.Key)
		w.keys[key] = e
		w.mark(e, further)
		w.setTimers(key, e, timers)
		return nil
	}, func() {
		for _, w := range d.workers {
			clear(w.keys)
			clear(w.further)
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
		w.keys, w.further, w.alarms = shrink(w.keys, deleted), shrink(w.further, deleted), append(alarms(nil), w.alarms...)
		for key, e := range w.keys {
			if err := e.check(d.f.spec.Codec, key); err != nil {
				return err
			}
			if !e.exists() {
				until := e.source
				if d.order.several() {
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
	for _, in := range d.order.inputs {
		d.clock = max(d.clock, d.p.StreamTime(in.Topic).UnixMilli())
	}
	if at := time.UnixMilli(d.clock); time.Until(at) > time.Hour {
		d.p.Logger().Warn("the committed stream time is in the future, so current events look late; check the producers' clocks, and see docs/operations.md for how to reset it", "stream_time", at)
	}
	for _, w := range d.workers {
		w.clock = d.clock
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
func poll(ctx context.Context, p *persistence.Partition, to chan<- polled) {
	for {
		events, err := p.Poll(ctx)
		select {
		case to <- polled{events, err}:
		case <-ctx.Done():
			return
		}
		if err != nil {
			return
		}
	}
}

// interval gives the time whenever it has passed; never, if it is 0.
func interval(d time.Duration) (passed <-chan time.Time, stop func()) {
	if d == 0 {
		return nil, func() {}
	}
	t := time.NewTicker(d)
	return t.C, t.Stop
}

// underWay is what the driver waits for while it serves.
type underWay[S any] struct {
	commit  chan *transaction[S] // nil: no transaction is under way
	pause   chan bool            // nil: no tick is due; gives true when all workers wait for it
	paused  bool                 // they do
	tick    chan error           // nil: none is under way
	over    error                // why the partition is given up
	drained bool                 // everything was collected since
}

func (d *driver[S]) run(ctx context.Context) error {
	persistDue, stop := interval(d.f.spec.Persist.interval)
	defer stop()
	tickDue, stop := interval(d.f.spec.TickEvery)
	defer stop()
	var u underWay[S]
	revoked := d.p.Revoked()
	for {
		if err := d.begin(ctx, &u); err != nil {
			return err
		}
		d.pace()
		in := d.polled
		if d.full() || u.over != nil {
			in = nil
		}
		select {
		case got := <-in:
			if got.err != nil && !isGivenUp(got.err) {
				return got.err
			}
			if got.err != nil {
				u.over = d.giveUp(got.err)
				continue
			}
			d.handOut(got.events)
		case <-revoked:
			revoked = nil
			if u.over == nil {
				_, err := d.p.Poll(ctx) // says why, at once
				u.over = d.giveUp(err)
			}
		case <-d.news:
		case t := <-u.commit:
			u.commit = nil
			d.settled(t)
			if t.err != nil {
				return t.err
			}
		case <-persistDue:
			d.intervalPassed()
		case <-tickDue:
			if u.pause == nil && u.over == nil {
				paused := make(chan bool, 1)
				u.pause = paused
				d.running.Go(func() { paused <- d.pause(ctx) })
			}
		case u.paused = <-u.pause:
		case err := <-u.tick:
			if err != nil {
				return err
			}
			u.tick, u.pause, u.paused = nil, nil, false
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// begin begins what is next, if nothing is under way: a tick, a transaction, or the end of the
// ownership, whose reason it returns.
func (d *driver[S]) begin(ctx context.Context, u *underWay[S]) error {
	var t *transaction[S]
	switch {
	case u.commit != nil || u.tick != nil:
		return nil
	case u.drained:
		return u.over
	case u.paused && u.over != nil:
		d.resume()
		u.paused = false
		return d.begin(ctx, u)
	case u.paused:
		ticked, last := make(chan error, 1), d.last
		u.tick = ticked
		d.goes("Tick", func() { ticked <- d.tick(ctx, last) })
		return nil
	case u.over != nil:
		quiet := d.quiet()
		t = d.collect(wanted{math.MaxInt64, d.most()}, d.last)
		u.drained = quiet && !t.more
	default:
		t = d.takeTurns()
	}
	if t.err != nil {
		return t.err
	}
	if t.empty() {
		if err := d.advance(t); err != nil || !u.drained {
			return err
		}
		return u.over
	}
	committed := make(chan *transaction[S], 1)
	u.commit = committed
	d.goes("DeadLettered", func() { t.commit(ctx); committed <- t })
	return nil
}

func isGivenUp(err error) bool {
	return errors.Is(err, persistence.ErrRevoked) || errors.Is(err, persistence.ErrClosed)
}

// giveUp makes the workers leave out what waits.
func (d *driver[S]) giveUp(why error) error {
	d.drain.Store(true)
	for _, w := range d.workers {
		poke(w.wake)
	}
	return why
}

// keyOf is an event's key. A panic is the event's fault.
func (f *Flow[S]) keyOf(event *kgo.Record) (key []byte, fault error) {
	fault = guard(func() error {
		key = f.spec.Key(event)
		return nil
	})
	return key, fault
}

// handOut gives events to the workers of their keys.
func (d *driver[S]) handOut(events []*kgo.Record) {
	shares := make([][]task, len(d.workers))
	for i := range shares {
		shares[i] = make([]task, 0, len(events)/len(shares)*5/4) // nothing, where few events come at a time
	}
	for _, e := range events {
		key, fault := d.f.keyOf(e)
		i := shard(key, len(d.workers))
		at, of := d.order.add(e)
		at.streamTime, d.clock = d.clock, max(d.clock, e.Timestamp.UnixMilli())
		shares[i] = append(shares[i], task{e, at, of, key, d.clock, sizeOf(e), fault})
		d.last = place{at.offset, at.epoch, d.clock}
	}
	d.handed += int64(len(events))
	for i, w := range d.workers {
		w.put(shares[i], d.clock, d.last.offset)
	}
}

// full reports whether enough is under way: events, or keys that are to be committed.
func (d *driver[S]) full() bool {
	keys := int64(0)
	for _, w := range d.workers {
		keys += w.backlog.Load()
	}
	return keys >= 2*maxParts || d.flooded()
}

// flooded reports whether there are enough events that are neither folded nor, without a key, committed as dead letters.
func (d *driver[S]) flooded() bool {
	events, bytes := d.handed, int64(0)
	for _, w := range d.workers {
		events -= w.done.Load()
		bytes += w.bytes.Load()
	}
	return events >= int64(d.f.spec.MaxInFlight) || bytes >= maxBytesInFlight
}

// pace has the workers wait while too much is kept until it is committed.
func (d *driver[S]) pace() {
	kept := int64(0)
	for _, w := range d.workers {
		kept += w.kept.Load()
	}
	if ahead := kept >= maxKept; ahead != d.ahead {
		d.ahead = ahead
		for _, w := range d.workers {
			w.ahead.Store(ahead)
			poke(w.wake)
		}
	}
}

// maxKept is about how many bytes of outputs, and of events that may have to be folded again, a partition keeps until they
// are committed: enough for one transaction, and for the next one to be made meanwhile.
const maxKept = 2 * maxBytesInFlight

// maxParts is how many keys are committed at once. More would not be quicker, and outputs would
// wait for them.
const maxParts = 10_000

// most is a worker's share of that.
func (d *driver[S]) most() int { return maxParts/len(d.workers) + 1 }

func (d *driver[S]) quiet() bool {
	return !slices.ContainsFunc(d.workers, func(w *worker[S]) bool { return !w.quiet() })
}

// changed reports whether something is not persisted.
func (d *driver[S]) changed() bool { return slices.ContainsFunc(d.workers, (*worker[S]).changed) }
