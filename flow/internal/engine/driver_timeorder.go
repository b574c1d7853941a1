package engine

import (
	"cmp"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/timeorder"
	"github.com/kafkafence/persistence/internal/stall"
	"github.com/kafkafence/persistence/internal/wait"
)

// This file has the driver's part of writing outputs in time order; see package timeorder. Under WallClock, its methods
// change nothing.

const (
	// maxReleaseDelay is how long workers may catch up after a revocation. What is then ahead is left to the next owner.
	maxReleaseDelay = 2 * time.Second
	// maxCutPause is the longest time for which a cut that would stop workers is put off.
	maxCutPause = time.Second
	// orderCheckInterval is how often the driver looks at workers that hold outputs back and report no progress.
	orderCheckInterval = 100 * time.Millisecond
	// orderLogInterval is the minimum time between two of a partition's log lines about lost order.
	orderLogInterval = time.Minute
)

// driverOrder belongs to the driver's loop, or to a running tick.
type driverOrder struct {
	gate     *timeorder.Gate // nil under WallClock; fixed at construction
	workers  []timeorder.Worker
	status   []orderStatus
	patience []timeorder.Patience

	collected timeorder.Stamp // the last output that was collected
	stop      timeorder.Stamp // where the workers stop
	ceiling   timeorder.Stamp // where the workers stop for a tick or a release; timeorder.Last otherwise
	cutBegan  time.Time       // when workers began to wait for the next cut; zero if they do not
	pausedTo  time.Time       // no workers are stopped for a cut before this time
	releaseBy time.Time       // zero until the partition is being released
	openGate  func()          // ends the stop between a revocation and catchesUpForRelease
	logged    time.Time
	recheck   *time.Timer
}

func newDriverOrder(workers workerSet) driverOrder {
	n := len(workers)
	return driverOrder{
		gate: workers.keepOrder(), workers: make([]timeorder.Worker, n), status: make([]orderStatus, n), patience: make([]timeorder.Patience, n),
		collected: timeorder.First, stop: timeorder.Last, ceiling: timeorder.Last,
	}
}

// planCut reads the workers, exempts those that are too slow, and returns the next cut.
func (d *driver) planCut() timeorder.Cut {
	o, keys := &d.order, 0
	for i, w := range d.workers {
		o.workers[i], o.status[i] = w.readOrder()
		keys += o.workers[i].Keys
	}
	cut, now, changed := timeorder.Plan(o.workers), d.f.clock.now(), false
	for i := range o.workers {
		w := &o.workers[i]
		callHolds := w.Busy && keys > 1 || w.Running && o.ceiling != timeorder.Last
		if exempt := o.patience[i].Review(w, cut.Furthest, o.collected, callHolds, now); exempt != w.Exempt {
			w.Exempt, changed = exempt, true
			d.workers[i].setExempt(exempt)
		}
	}
	if changed {
		cut = timeorder.Plan(o.workers)
	}
	if keys > 0 && o.leavesKeysBehind() {
		d.logLostOrder("a slow or stuck call has held back the outputs of other keys for too long")
	}
	if keys > 0 || o.ceiling != timeorder.Last {
		d.recheckOrder()
	}
	return cut
}

// leavesKeysBehind reports whether a worker is exempt or has a detached call.
func (o *driverOrder) leavesKeysBehind() bool {
	return slices.ContainsFunc(o.workers, func(w timeorder.Worker) bool { return w.Exempt }) ||
		slices.ContainsFunc(o.status, func(s orderStatus) bool { return s.stuck })
}

// recheckOrder wakes the driver's loop after orderCheckInterval.
func (d *driver) recheckOrder() {
	switch o := &d.order; {
	case d.f.clock.simulated != nil:
	case o.recheck == nil:
		o.recheck = time.AfterFunc(orderCheckInterval, func() { wait.Notify(d.progress) })
	default:
		o.recheck.Reset(orderCheckInterval)
	}
}

func (d *driver) logLostOrder(cause string) {
	if o, now := &d.order, d.f.clock.now(); o.logged.IsZero() || now.Sub(o.logged) >= orderLogInterval {
		o.logged = now
		var oldest activity
		for _, w := range d.workers {
			oldest = older(oldest, w.oldestCall())
		}
		d.p.Logger().Warn(d.f.spec.Step.Say("outputs are written out of time order, so a following step may find some of them late; list their topic in Spec.Links, or raise that step's grace period",
			"outputs are written out of time order, which affects only the readers of the topics of To"),
			"cause", cause, "oldest_call", oldest.description)
	}
}

// collectInOrder is collect for the changes that want selects, and for the outputs up to the next cut. It returns nil if
// the workers must catch up first.
func (d *driver) collectInOrder(want selection) *transaction {
	o := &d.order
	if o.gate == nil {
		return d.collect(want, d.dispatcher.last)
	}
	cut := d.planCut()
	for cut.Ready && slices.ContainsFunc(o.workers, func(w timeorder.Worker) bool { return cut.Includes(&w) && !w.Exempt }) && cut.Floor.Before(o.stop) {
		o.setStop(cut.Floor, false) // so that no key with outputs becomes busy
		cut = d.planCut()
	}
	draining, inOrder := d.draining.Load(), true
	if !cut.Ready && !draining {
		cause := o.obstacle(cut)
		if cause == "" {
			d.awaitCut(cut)
			return nil
		}
		d.logLostOrder(cause)
		inOrder = false
	}
	writesTwice := false
	for i := range o.workers {
		writesTwice = writesTwice || cut.Ready && o.status[i].writesTwice && cut.Includes(&o.workers[i]) && !o.workers[i].Exempt
	}
	for i := range o.workers {
		w, until := &o.workers[i], timeorder.First
		switch {
		case w.Exempt:
			continue
		case !inOrder:
			until = timeorder.Last
		case cut.Ready && !writesTwice && cut.Includes(w):
			until, o.collected = cut.Floor, timeorder.Max(o.collected, w.To)
		}
		d.workers[i].setCut(until)
	}
	t := d.collect(want, d.dispatcher.last)
	if t.more = t.more || writesTwice; !writesTwice {
		o.setStop(o.ceiling, false)
	}
	if now := d.f.clock.now(); !o.cutBegan.IsZero() {
		o.cutBegan, o.pausedTo = time.Time{}, now.Add(min(2*now.Sub(o.cutBegan), maxCutPause))
	}
	var held *stall.Wait
	if cut.Floor.Before(cut.Furthest) {
		held = waitSlowerWorkers
	}
	d.waits.order.Store(held)
	return t
}

func (o *driverOrder) setStop(stop timeorder.Stamp, urgent bool) {
	o.stop = stop
	o.gate.SetStop(stop, urgent)
}

// obstacle returns why the workers cannot catch up for a cut, or "".
func (o *driverOrder) obstacle(cut timeorder.Cut) string {
	bytes := int64(0)
	for i, s := range o.status {
		if w := &o.workers[i]; s.cannotRun && !w.Exempt && !w.Running && w.Next.Before(cut.Until) && o.releaseBy.IsZero() {
			return "the brokers have rejected a record of a key, whose steps now commit one by one"
		}
		bytes += s.bytes
	}
	if bytes >= maxCatchUpBytes {
		return "the outputs that must commit together exceed the limit on their size"
	}
	return ""
}

// awaitCut stops the workers where the cut will be. Those that arrive first are idle until the last one does. So if that
// took long the last time, they all run for twice as long first, unless one of them needs a commit.
func (d *driver) awaitCut(cut timeorder.Cut) {
	o, now := &d.order, d.f.clock.now()
	d.waits.order.Store(waitSlowerWorkers)
	if o.cutBegan.IsZero() {
		if now.Before(o.pausedTo) && o.stop == timeorder.Last && !slices.ContainsFunc(o.status, func(s orderStatus) bool { return s.needsCommit }) {
			return
		}
		o.cutBegan = now
	}
	o.setStop(cut.Until, true)
}

// levelWorkers stops the workers at their last output, and reports whether all have arrived there, so that everything
// can be collected. They stay stopped until resumeWorkers.
func (d *driver) levelWorkers() bool {
	o := &d.order
	defer o.gate.Close()()
	cut := d.planCut()
	level := !cut.Floor.Before(cut.Furthest) && !slices.ContainsFunc(o.workers, func(w timeorder.Worker) bool { return w.Running && !w.Exempt })
	if o.ceiling = cut.Furthest; level {
		o.ceiling = timeorder.First
	}
	o.setStop(o.ceiling, false)
	d.recheckOrder()
	return level
}

// resumeWorkers ends the effect of levelWorkers, unless the partition is being released.
func (d *driver) resumeWorkers() {
	if o := &d.order; o.gate != nil && o.releaseBy.IsZero() {
		o.ceiling = timeorder.Last
		o.setStop(o.ceiling, false)
		d.waits.order.Store(nil)
	}
}

// readyForTick reports whether a tick may commit all changes. While keys are left behind, it need not wait for that, and
// must not stop the others.
func (d *driver) readyForTick() bool {
	if d.order.gate == nil {
		return true
	}
	level := d.levelWorkers()
	if d.order.leavesKeysBehind() {
		d.resumeWorkers()
		return true
	}
	return level
}

// beginTick returns the time of a tick under an event-time clock: that of the next step, which is behind the clock in a
// backlog. The workers must be paused.
func (d *driver) beginTick() (now int64) {
	now = d.workers[0].streamTime()
	if d.order.gate == nil {
		return now
	}
	at := timeorder.Min(d.planCut().Floor, timeorder.Stamp{Time: now, Position: timeorder.Last.Position})
	for _, w := range d.workers {
		w.beginTick(at)
	}
	if at.Time < 0 { // the stored timers have not been read yet
		return now
	}
	return at.Time
}

// catchesUpForRelease reports whether the workers must take more steps, so that all their outputs can commit before the
// partition is released. Otherwise it drains them.
func (d *driver) catchesUpForRelease() bool {
	o := &d.order
	if d.draining.Load() {
		return false
	}
	if o.releaseBy.IsZero() {
		defer o.openGate()
		o.releaseBy = d.f.clock.now().Add(maxReleaseDelay)
		d.flushAllChanges()
	}
	if !d.levelWorkers() && d.f.clock.now().Before(o.releaseBy) {
		return true
	}
	d.drain()
	return false
}

// rollBackOutputs removes all writes with outputs from a transaction in which a key was rolled back, and rolls back those
// and all later outputs. The gate must be closed.
func (t *transaction) rollBackOutputs() {
	var kept, undone []pendingWrite
	for _, write := range t.writes {
		if len(write.change.emissions) > 0 {
			undone = append(undone, write)
		} else {
			kept = append(kept, write)
		}
	}
	t.writes = kept
	for _, w := range t.d.workers {
		t.firstUncollected.lower(w.rollBackOutputs(undone))
	}
}

// sortOutputs puts the outputs of writes, which are listed write by write, in the order of their steps. It returns the
// previous index of each, or nil if none has moved.
func sortOutputs(outputs []*kgo.Record, writes []pendingWrite) (previous []int) {
	type run struct {
		at       timeorder.Stamp
		from, to int
	}
	var runs []run
	first := 0
	for _, write := range writes {
		from := first
		for _, e := range write.change.emissions {
			runs, from = append(runs, run{e.at, from, first + e.end}), first+e.end
		}
		first += len(write.change.outputs)
	}
	compare := func(a, b run) int {
		if a.at != b.at {
			return a.at.Compare(b.at)
		}
		return cmp.Compare(a.from, b.from)
	}
	if slices.IsSortedFunc(runs, compare) {
		return nil
	}
	slices.SortFunc(runs, compare)
	unsorted := slices.Clone(outputs)
	previous = make([]int, 0, len(outputs))
	for _, r := range runs {
		for i := r.from; i < r.to; i++ {
			outputs[len(previous)] = unsorted[i]
			previous = append(previous, i)
		}
	}
	return previous
}
