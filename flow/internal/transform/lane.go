package transform

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/call"
	"github.com/kafkafence/persistence/flow/internal/failure"
	"github.com/kafkafence/persistence/flow/internal/keystate"
	"github.com/kafkafence/persistence/flow/internal/limits"
	"github.com/kafkafence/persistence/flow/internal/stats"
	"github.com/kafkafence/persistence/internal/usercode"
	"github.com/kafkafence/persistence/internal/wait"
)

// lane is a queue of jobs that one goroutine processes in order. All events of a key use the same
// lane.
type lane struct {
	mu        sync.Mutex
	jobs      []*job
	wake      chan struct{}
	current   *job            // the job being transformed; used only by the lane's goroutine
	offset    atomic.Int64    // that of the latest job
	startedAt wait.AtomicTime // start of the running attempt, or zero
	durations stats.Histogram
	hasSlot   atomic.Bool // the lane holds one of Transformer.slots
}

// job is one event and its result. The driver may read the result once finished is set.
type job struct {
	event       *kgo.Record // may be modified by Each, unless Poison continues after failures; nil once no dead letter can need it
	topic       string      // saved, like position and key, because Each may modify the event
	position    keystate.Position
	key         []byte
	bytes       int
	times       *jobTimes // nil without Transform.Links
	outputs     []*kgo.Record
	outputBytes int            // size of the original outputs, even if they are rejected and replaced
	cause       *failure.Cause // set if the output is a dead letter
	err         error
	finished    atomic.Bool
}

// put queues jobs and takes ownership of the slice.
func (l *lane) put(jobs []*job) {
	l.mu.Lock()
	if len(l.jobs) == 0 {
		l.jobs = jobs
	} else {
		l.jobs = append(l.jobs, jobs...)
	}
	l.mu.Unlock()
	wait.Notify(l.wake)
}

func (l *lane) take() []*job {
	l.mu.Lock()
	defer l.mu.Unlock()
	jobs := l.jobs
	l.jobs = nil
	return jobs
}

// work processes a lane's jobs until ctx ends. It holds a slot for one burst at a time.
func (d *driver) work(ctx context.Context, l *lane) {
	for {
		jobs := l.take()
		if len(jobs) == 0 {
			select {
			case <-l.wake:
				continue
			case <-ctx.Done():
				return
			}
		}
		for len(jobs) > 0 {
			d.waitForCapacity(ctx, l, jobs[0])
			// After a revocation the jobs are only abandoned, which needs no slot.
			l.hasSlot.Store(d.t.slots.Take(ctx, d.p.Revoked(), &d.waits))
			if ctx.Err() != nil {
				d.returnSlot(l)
				return
			}
			jobs = jobs[d.burst(ctx, l, jobs):]
			d.returnSlot(l)
		}
	}
}

// waitForCapacity blocks while the uncommitted outputs are at limits.MaxBufferedBytes. The first unfinished
// job is exempt, because later outputs cannot be committed without it.
func (d *driver) waitForCapacity(ctx context.Context, l *lane, next *job) {
	free := func() bool { return d.outputBytes.Load() < limits.MaxBufferedBytes || d.firstUnfinished.Load() == next }
	if free() {
		return
	}
	defer d.waits.Begin(limits.WaitOutputs)()
	for !free() {
		d.laneWaiting.Store(true)
		if free() { // the driver may have freed capacity before it saw laneWaiting
			return
		}
		select {
		case <-l.wake:
		case <-d.p.Revoked():
			return
		case <-ctx.Done():
			return
		}
	}
}

// wakeLanes publishes the first unfinished job, and wakes the lanes if any waits for capacity.
func (d *driver) wakeLanes() {
	var first *job
	if d.ready < len(d.jobs) {
		first = d.jobs[d.ready]
	}
	d.firstUnfinished.Store(first)
	if d.laneWaiting.Swap(false) {
		for _, l := range d.lanes {
			wait.Notify(l.wake)
		}
	}
}

// burst finishes jobs up to the burst limits, but at least one, and returns their number.
func (d *driver) burst(ctx context.Context, l *lane, jobs []*job) int {
	began, outputBytes := time.Now(), 0
	defer func() { d.outputBytes.Add(int64(outputBytes)) }()
	for i, now := 0, began; i < len(jobs); i++ {
		j := jobs[i]
		l.current = j
		l.offset.Store(j.position.Offset)
		d.transform(ctx, l, j, now)
		if d.t.spec.Poison.Topic == "" {
			j.event = nil
		}
		j.outputBytes = limits.Footprint(j.outputs)
		outputBytes += j.outputBytes
		j.finished.Store(true)
		if d.idle.Load() {
			wait.Notify(d.progress)
		}
		before := now
		now = d.t.machine.After(began)
		l.durations.Observe(now.Sub(before))
		if i+1 == limits.BurstSteps || now.Sub(began) >= limits.BurstTime || outputBytes >= limits.BurstOutputBytes {
			return i + 1
		}
	}
	return len(jobs)
}

// returnSlot releases a lane's slot, if it holds one.
func (d *driver) returnSlot(l *lane) {
	if l.hasSlot.Swap(false) {
		d.t.slots.Release()
	}
}

// onGoexit ends the ownership after Each called runtime.Goexit, because the lane's remaining jobs
// will never finish.
func (d *driver) onGoexit(l *lane) {
	d.laneErr <- d.t.spec.AsError(d.jobFailure(l.current, &failure.Cause{Err: wait.ErrExited, Attempts: 1}))
	d.returnSlot(l)
}

// errAbandoned marks an event that is left to the next owner.
var errAbandoned = errors.New("left to the next owner")

// transform calls Each for a job, applies Poison if it fails, and stores the result in the job.
func (d *driver) transform(ctx context.Context, l *lane, j *job, now time.Time) {
	select {
	case <-d.p.Revoked():
		j.err = errAbandoned
		return
	default:
	}
	if j.times != nil && j.times.err != nil {
		j.err = d.deadLetter(j, &failure.Cause{Err: j.times.err, Attempts: 1})
		return
	}
	poison := d.t.spec.Poison
	l.startedAt.Store(now)
	pause := func(backoff time.Duration) (proceed bool) {
		if !l.hasSlot.Swap(false) {
			return limits.SleepUnlessRevoked(ctx, d.p.Revoked(), backoff)
		}
		proceed, held := d.t.slots.Sleep(ctx, d.p.Revoked(), backoff, &d.waits)
		l.hasSlot.Store(held)
		return proceed
	}
	attempts, err := poison.Attempt(&d.waits, pause, d.onTransient, func() error {
		if l.startedAt.Load().IsZero() { // this is a retry
			l.startedAt.Store(time.Now())
		}
		defer l.startedAt.Store(time.Time{})
		event := j.userEvent()
		if d.onTransient != nil { // the call may be repeated
			event = call.CloneRecord(event)
		}
		eventCtx, timestamp := event.Context, event.Timestamp
		return usercode.Guard(func() (err error) {
			j.outputs, err = d.t.spec.Each(call.WithEventValues(ctx, eventCtx), event)
			call.PropagateContext(j.outputs, eventCtx)
			if err != nil {
				return err
			}
			return j.stampOutputs(d.t.links, timestamp)
		})
	})
	switch {
	case err == nil:
	case ctx.Err() != nil:
		j.err = context.Cause(ctx)
	case attempts <= poison.Retries:
		j.err = errAbandoned // a revocation interrupted the retries
	default:
		j.err = d.deadLetter(j, &failure.Cause{Err: err, Attempts: attempts})
	}
}

// deadLetter replaces a job's outputs with a dead letter. Without a dead-letter topic, it returns
// the error that ends Run.
func (d *driver) deadLetter(j *job, cause *failure.Cause) error {
	poison := d.t.spec.Poison
	if !poison.DeadLetters(cause.Err) {
		return d.t.spec.AsError(d.jobFailure(j, cause))
	}
	j.cause, j.outputs = cause, []*kgo.Record{poison.DeadLetterRecord(j.event, j.event.Key, cause)}
	return nil
}

func (d *driver) jobFailure(j *job, cause *failure.Cause) *failure.Failure {
	return &failure.Failure{Topic: j.topic, Partition: d.p.ID(), Offset: j.position.Offset, Key: j.key, Attempts: cause.Attempts, Err: cause.Err}
}

// oldestCall returns the start and description of the longest-running call of Each, for the
// watchdog.
func (d *driver) oldestCall() (since time.Time, description string) {
	for _, l := range d.lanes {
		if at := l.startedAt.Load(); !at.IsZero() && (since.IsZero() || at.Before(since)) {
			since, description = at, fmt.Sprintf("transforming event %d", l.offset.Load())
		}
	}
	return since, description
}
