package engine

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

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
	durations durationHistogram
	hasSlot   atomic.Bool // the lane holds one of Transformer.slots
}

// job is one event and its result. The driver may read the result once finished is set.
type job struct {
	event       *kgo.Record // may be modified by Each, unless Poison continues after failures; nil once no dead letter can need it
	topic       string      // saved, like position and key, because Each may modify the event
	position    position
	key         []byte
	bytes       int
	times       *jobTimes // nil without Transform.Links
	outputs     []*kgo.Record
	outputBytes int              // size of the original outputs, even if they are rejected and replaced
	cause       *deadLetterCause // set if the output is a dead letter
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
func (d *transformDriver) work(ctx context.Context, l *lane) {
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
			if l.hasSlot.Store(d.t.slots.take(ctx, d.p.Revoked(), &d.waits)); ctx.Err() != nil {
				d.returnSlot(l)
				return
			}
			jobs = jobs[d.burst(ctx, l, jobs):]
			d.returnSlot(l)
		}
	}
}

// waitForCapacity blocks while the uncommitted outputs are at maxBufferedBytes. The first unfinished
// job is exempt, because later outputs cannot be committed without it.
func (d *transformDriver) waitForCapacity(ctx context.Context, l *lane, next *job) {
	free := func() bool { return d.outputBytes.Load() < maxBufferedBytes || d.firstUnfinished.Load() == next }
	if free() {
		return
	}
	defer d.waits.begin(waitOutputs)()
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
func (d *transformDriver) wakeLanes() {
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
func (d *transformDriver) burst(ctx context.Context, l *lane, jobs []*job) int {
	began, outputBytes := time.Now(), 0
	defer func() { d.outputBytes.Add(int64(outputBytes)) }()
	for i, now := 0, began; i < len(jobs); i++ {
		j := jobs[i]
		l.current = j
		l.offset.Store(j.position.offset)
		if d.transform(ctx, l, j, now); d.t.spec.Poison.topic == "" {
			j.event = nil
		}
		j.outputBytes = footprint(j.outputs)
		outputBytes += j.outputBytes
		j.finished.Store(true)
		if d.idle.Load() {
			wait.Notify(d.progress)
		}
		before := now
		now = d.t.machine.after(began)
		l.durations.observe(now.Sub(before))
		if i+1 == burstSteps || now.Sub(began) >= burstTime || outputBytes >= burstOutputBytes {
			return i + 1
		}
	}
	return len(jobs)
}

// returnSlot releases a lane's slot, if it holds one.
func (d *transformDriver) returnSlot(l *lane) {
	if l.hasSlot.Swap(false) {
		d.t.slots.release()
	}
}

// onGoexit ends the ownership after Each called runtime.Goexit, because the lane's remaining jobs
// will never finish.
func (d *transformDriver) onGoexit(l *lane) {
	d.laneErr <- d.t.spec.AsError(d.jobFailure(l.current, &deadLetterCause{err: wait.ErrExited, attempts: 1}))
	d.returnSlot(l)
}

// errAbandoned marks an event that is left to the next owner.
var errAbandoned = errors.New("left to the next owner")

// transform calls Each for a job, applies Poison if it fails, and stores the result in the job.
func (d *transformDriver) transform(ctx context.Context, l *lane, j *job, now time.Time) {
	select {
	case <-d.p.Revoked():
		j.err = errAbandoned
		return
	default:
	}
	if j.times != nil && j.times.err != nil {
		j.err = d.deadLetter(j, &deadLetterCause{err: j.times.err, attempts: 1})
		return
	}
	poison := d.t.spec.Poison
	l.startedAt.Store(now)
	pause := func(backoff time.Duration) (proceed bool) {
		if !l.hasSlot.Swap(false) {
			return sleepUnlessRevoked(ctx, d.p.Revoked(), backoff)
		}
		proceed, held := d.t.slots.sleep(ctx, d.p.Revoked(), backoff, &d.waits)
		l.hasSlot.Store(held)
		return proceed
	}
	attempts, err := poison.attempt(&d.waits, pause, d.onTransient, func() error {
		if l.startedAt.Load().IsZero() { // this is a retry
			l.startedAt.Store(time.Now())
		}
		defer l.startedAt.Store(time.Time{})
		event := j.userEvent()
		if d.onTransient != nil { // the call may be repeated
			event = cloneRecord(event)
		}
		eventCtx, timestamp := event.Context, event.Timestamp
		return usercode.Guard(func() (err error) {
			j.outputs, err = d.t.spec.Each(withEventValues(ctx, eventCtx), event)
			propagateContext(j.outputs, eventCtx)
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
	case attempts <= poison.retries:
		j.err = errAbandoned // a revocation interrupted the retries
	default:
		j.err = d.deadLetter(j, &deadLetterCause{err: err, attempts: attempts})
	}
}

// deadLetter replaces a job's outputs with a dead letter. Without a dead-letter topic, it returns
// the error that ends Run.
func (d *transformDriver) deadLetter(j *job, cause *deadLetterCause) error {
	poison := d.t.spec.Poison
	if !poison.deadLetters(cause.err) {
		return d.t.spec.AsError(d.jobFailure(j, cause))
	}
	j.cause, j.outputs = cause, []*kgo.Record{poison.deadLetterRecord(j.event, j.event.Key, cause)}
	return nil
}

func (d *transformDriver) jobFailure(j *job, cause *deadLetterCause) *Failure {
	return &Failure{Topic: j.topic, Partition: d.p.ID(), Offset: j.position.offset, Key: j.key, Attempts: cause.attempts, Err: cause.err}
}

// oldestCall returns the start and description of the longest-running call of Each, for the
// watchdog.
func (d *transformDriver) oldestCall() (since time.Time, description string) {
	for _, l := range d.lanes {
		if at := l.startedAt.Load(); !at.IsZero() && (since.IsZero() || at.Before(since)) {
			since, description = at, fmt.Sprintf("transforming event %d", l.offset.Load())
		}
	}
	return since, description
}
