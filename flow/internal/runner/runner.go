package runner

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kafkafence/persistence/flow/internal/call"
	"github.com/kafkafence/persistence/flow/internal/core"
	"github.com/kafkafence/persistence/flow/internal/limits"
	"github.com/kafkafence/persistence/flow/internal/stats"
	"github.com/kafkafence/persistence/flow/internal/timer"
	"github.com/kafkafence/persistence/internal/wait"
)

const (
	// slowCall is the mean duration from which calls overlap. Shorter ones gain less than passing the lock around costs.
	slowCall = 25 * time.Microsecond
	// maxSlowness limits how long slow calls are remembered: for a thousand fast ones.
	maxSlowness = 1000 * slowCall
	// maxBurstTime is when a burst that has not ended is taken to be in a slow call.
	maxBurstTime = limits.BurstTime + time.Millisecond
	// wallClockInterval is how often a partition that waits for a timer reads the wall clock, which may have stepped.
	wallClockInterval = 2 * time.Second
)

// Runner holds the lock of a core, and runs its steps. It is safe for concurrent use.
type Runner struct {
	Config
	Durations stats.Histogram
	watch     watch
	running   sync.WaitGroup // the workers that are not stuck

	mu        sync.Mutex
	ctx       context.Context
	active    bool          // between Runner.Start and Runner.Stop
	leader    *worker       // the worker that will take the next step; nil if there is none, or all are in slow calls
	starting  bool          // a worker waits for a slot
	owesBurst bool          // see Runner.PromiseBurst
	slowness  time.Duration // by how much the recent calls have exceeded slowCall
	wakeup    *time.Timer   // for the next timer of the wall clock
}

// Config connects a runner to its partition. The functions must not block.
type Config struct {
	Core    *core.Core
	Clock   *call.MachineClock
	Slots   *limits.Slots // shared by the member's partitions
	Waits   *limits.Waits
	Revoked <-chan struct{}

	AfterBurst func()      // is called with the lock held
	OnProgress func()      // steps have ended, or one has become slow
	Fail       func(error) // ends the ownership
}

// New returns a runner that is only a lock until it is started.
func New(config Config) *Runner { return &Runner{Config: config} }

// Lock gives access to the core and its keys.
func (r *Runner) Lock() { r.mu.Lock() }

// TryLock is Lock if that would not block.
func (r *Runner) TryLock() bool { return r.mu.TryLock() }

// Unlock starts a worker if a step can begin now, and releases the lock.
func (r *Runner) Unlock() {
	r.addWorker()
	r.mu.Unlock()
}

// Do calls f with the lock held.
func (r *Runner) Do(f func()) {
	r.Lock()
	defer r.Unlock()
	f()
}

// Start runs steps with ctx until Runner.Stop.
func (r *Runner) Start(ctx context.Context) {
	r.Lock()
	defer r.Unlock()
	r.ctx = ctx
	r.active = true
	r.wakeup = time.AfterFunc(time.Hour, func() { r.Do(func() {}) })
}

// Stop begins no more steps. It frees the slots of the running calls, which may never return.
func (r *Runner) Stop() {
	r.Lock()
	defer r.Unlock()
	r.active = false
	r.wakeup.Stop()
	for _, w := range r.watch.list() {
		w.releaseSlot()
	}
}

// Wait blocks until the calls that are not stuck have returned. The runner must be stopped, and its context canceled.
func (r *Runner) Wait() { r.running.Wait() }

// PromiseBurst makes Runner.IsBurstPromised hold until the steps that can begin now have had one burst. It keeps frequent
// ticks from starving them. The caller holds the lock.
func (r *Runner) PromiseBurst() {
	r.addWorker()
	r.owesBurst = r.starting
}

// IsBurstPromised is described at Runner.PromiseBurst. The caller holds the lock.
func (r *Runner) IsBurstPromised() bool { return r.owesBurst }

// needsLeader reports whether a step can begin, and no worker is about to take it.
func (r *Runner) needsLeader() bool {
	if !r.active || r.leader != nil {
		return false
	}
	wall := r.Clock.Wall(r.Clock.Now())
	ready := r.Core.Ready(wall.UnixMilli())
	status := r.Core.Status()
	r.Waits.Step.Store(status.WaitReason())
	if due := status.NextWallTimer(); !ready && due > wall.UnixMilli() && due != timer.Never {
		r.wakeup.Reset(min(time.UnixMilli(due).Sub(wall), wallClockInterval))
	}
	return ready
}

func (r *Runner) addWorker() {
	if r.starting || !r.needsLeader() {
		return
	}
	r.starting = true
	w := &worker{r: r}
	r.watch.add(w)
	r.running.Add(1)
	go w.run()
}

// worker is a goroutine that runs steps. The runner's lock guards its fields, and it holds that lock except during a call, a
// load, or a wait for a slot.
type worker struct {
	r       *Runner
	step    *core.Step // the running step, or nil
	hasSlot bool
	overran bool // the burst has exceeded maxBurstTime
	stuck   bool
	timer   *time.Timer // calls overrun
	watched
}

// run takes bursts of steps for as long as it gets a slot at once, or no other worker waits for one.
func (w *worker) run() {
	r := w.r
	r.Lock()
	defer r.Unlock()
	defer w.exit()
	wait.OnGoexit(func() {
		w.awaitTurn()
		for w.hasSlot {
			w.burst()
			w.releaseSlot() // a waiting partition gets it
			if w.stuck || !r.needsLeader() {
				return
			}
			w.hasSlot = r.Slots.TryTake()
			if !w.hasSlot && !r.starting {
				w.awaitTurn()
			}
		}
	}, w.onGoexit)
}

// awaitTurn waits for a slot on behalf of the partition.
func (w *worker) awaitTurn() {
	w.r.starting = true
	w.takeSlot(nil)
	w.r.starting = false
	w.r.active = w.r.active && w.hasSlot // the context has ended otherwise
}

func (w *worker) takeSlot(revoked <-chan struct{}) {
	r, taken := w.r, false
	w.unlocked(func() { taken = r.Slots.Take(r.ctx, revoked, r.Waits) })
	w.hasSlot = taken
	if !r.active {
		w.releaseSlot()
	}
}

func (w *worker) releaseSlot() {
	if w.hasSlot {
		w.hasSlot = false
		w.r.Slots.Release()
	}
}

// resign lets another worker take the next step.
func (w *worker) resign() {
	if w.r.leader == w {
		w.r.leader = nil
	}
}

// unlocked runs f without the lock, which it takes again even after runtime.Goexit.
func (w *worker) unlocked(f func()) {
	w.r.Unlock()
	defer w.r.Lock()
	f()
}

// burst runs steps up to the limits of a burst, or until another worker has become the leader.
func (w *worker) burst() {
	r := w.r
	w.overran = false
	if w.timer == nil {
		w.timer = time.AfterFunc(maxBurstTime, w.overrun)
	} else {
		w.timer.Reset(maxBurstTime)
	}
	began := r.Clock.Now()
	var elapsed time.Duration
	for n := 0; n < limits.BurstSteps && elapsed < limits.BurstTime && w.mayLead(); n++ {
		r.leader = w
		s, l := r.Core.Next(r.Clock.Wall(began.Add(elapsed)).UnixMilli())
		if n == 0 || s == nil {
			r.Waits.Step.Store(r.Core.Status().WaitReason())
		}
		var err error
		if s != nil {
			elapsed = w.call(s, began)
			err = r.Core.Finish(s)
		} else if l != nil {
			err = w.load(l)
		} else {
			break
		}
		if err != nil {
			r.Fail(err)
		}
	}
	w.timer.Stop()
	w.resign()
	r.AfterBurst()
	r.reportProgress()
}

func (w *worker) mayLead() bool {
	return w.hasSlot && !w.overran && (w.r.leader == nil || w.r.leader == w)
}

// call runs the call of a step, and returns the time from began to its end.
func (w *worker) call(s *core.Step, began time.Time) (end time.Duration) {
	r := w.r
	w.step = s
	if r.slowness > 0 {
		w.resign()
	}
	var start time.Duration
	w.unlocked(func() { // waiting for the lock must not make a call look slow
		start = time.Since(began)
		w.startedAt.Store(began.Add(start))
		s.Run(r.ctx, w)
		end = time.Since(began)
	})
	w.step = nil
	if w.overran {
		w.description.Store(nil)
	}
	r.slowness = min(max(r.slowness+end-start-slowCall, 0), maxSlowness)
	if s.Attempts > 0 {
		r.Durations.Observe(end - start)
	}
	return end
}

func (w *worker) load(l core.Load) error {
	r := w.r
	if l.Wait() == limits.WaitStoredTimer {
		w.releaseSlot() // it may wait for the log reader
	}
	w.unlocked(func() { l.Read(r.ctx) })
	err := r.Core.Loaded(l)
	r.Waits.Step.Store(nil)
	return err
}

// overrun lets other workers pass a slow call, and shows it to the watchdog.
func (w *worker) overrun() {
	r := w.r
	r.Lock()
	defer r.Unlock()
	w.overran = true
	w.resign()
	if w.step != nil {
		w.description.Store(new(w.step.Describe()))
		r.slowness = max(r.slowness, maxBurstTime-limits.BurstTime)
	}
	r.reportProgress()
}

func (r *Runner) reportProgress() {
	r.owesBurst = false
	r.watch.setProgress(r.Core.Status().Progress())
	r.OnProgress()
}

// Pause implements call.Host. The worker has no slot meanwhile.
func (w *worker) Pause(d time.Duration) (proceed bool) {
	r := w.r
	w.startedAt.Store(time.Time{})
	defer func() { w.startedAt.Store(time.Now()) }()
	if d == 0 {
		return limits.SleepUnlessRevoked(r.ctx, r.Revoked, d)
	}
	r.Lock()
	defer r.Unlock()
	w.releaseSlot()
	w.resign()
	w.unlocked(func() { proceed = limits.SleepUnlessRevoked(r.ctx, r.Revoked, d) })
	if !proceed || w.stuck {
		return proceed
	}
	w.takeSlot(r.Revoked)
	return w.hasSlot
}

// Adopt implements call.Host.
func (w *worker) Adopt(t *call.Task) {
	w.r.Lock()
	defer w.r.Unlock()
	w.r.Core.Adopt(w.step, t)
	if w.overran {
		w.description.Store(new(w.step.Describe()))
	}
}

// onGoexit ends the flow after user code has called runtime.Goexit, in a call or else in the codec.
func (w *worker) onGoexit() {
	err := fmt.Errorf("flow: encoding state: %w", wait.ErrExited)
	if w.step != nil {
		err = w.step.AsError(1, wait.ErrExited)
	}
	w.r.Core.Fail(err)
	w.r.Fail(err)
}

func (w *worker) exit() {
	w.releaseSlot()
	w.resign()
	w.r.watch.remove(w)
	if !w.stuck {
		w.r.running.Done()
	}
}
