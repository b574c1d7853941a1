package flow

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/wait"
)

// Transform is a loop without state: each event becomes any number of records,
// exactly once. It runs over a module with [persistence.Stateless].
type Transform struct {
	// Each is called with each event and returns what it becomes, in any topics;
	// nothing is allowed. Events of one key are given in order, one after another;
	// others, and those without a key, side by side. An event whose outputs are
	// committed once may be given more often, after a crash: EventID is the same
	// each time. The outputs are the transform's from then on. An error or a panic
	// is dealt with as Poison says. ctx is as in Spec.Fold.
	// Each may change the event and send it on. Required.
	Each func(ctx context.Context, event *kgo.Record) (outputs []*kgo.Record, err error)

	// Poison says what becomes of an event for which Each fails, or with an output that
	// brokers refuse for its size, its timestamp or its topic's name; the default is
	// Stop.
	Poison Poison

	// DeadLettered is as in Spec.
	DeadLettered func(why *FoldError)

	// Workers bounds how many calls of Each run at the same time, over all
	// partitions of the member; the default is GOMAXPROCS. More suit calls that
	// wait.
	Workers int

	// MaxInFlight bounds how many events of a partition have been taken from the
	// consumer and not been committed; the default is 100,000. When it is reached,
	// or their keys and values have 32 MiB, the partition is not polled. Each is not called
	// while the outputs that are not committed have some 64 MiB.
	MaxInFlight int
}

// Transformer is a Transform that was found to be sound. It may run over several
// modules.
type Transformer struct {
	spec  Transform
	slots slots
	figures
}

// NewTransform checks a Transform, and reports all faults together.
func NewTransform(spec Transform) (*Transformer, error) {
	var errs []error
	invalid := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if spec.Each == nil {
		invalid("Each: required")
	}
	if err := spec.Poison.check(); err != nil {
		errs = append(errs, err)
	}
	checkBounds(invalid, &spec.Workers, &spec.MaxInFlight, 100_000)
	if len(errs) > 0 {
		return nil, fmt.Errorf("flow: invalid Transform:\n%w", errors.Join(errs...))
	}
	return &Transformer{spec: spec, slots: make(slots, spec.Workers)}, nil
}

// checkBounds checks what flows and transforms have in common, and fills in
// defaults.
func checkBounds(invalid func(string, ...any), workers, inFlight *int, defaultInFlight int) {
	if *workers == 0 {
		*workers = runtime.GOMAXPROCS(0)
	}
	if *workers < 1 {
		invalid("Workers %d: must be at least 1, or 0 for GOMAXPROCS", *workers)
	}
	if *inFlight == 0 {
		*inFlight = defaultInFlight
	}
	if *inFlight < 1 {
		invalid("MaxInFlight %d: must be at least 1, or 0 for the default", *inFlight)
	}
}

// One ownership of a partition. Workers transform events side by side, and what
// is committed is always a run of events without a gap, from the committed offset
// on: with no state, the offset is all there is to tell that an event is done. So
// outputs come in the order of their events, and an event behind a slow one waits
// for it. One transaction is under way at a time, and what is done by its end
// makes up the next one, up to a size.
//
// When the partition is given up, what is done up to the first gap is committed,
// and the rest is left to the next owner.
type transformDriver struct {
	t        *Transformer
	p        *persistence.Partition
	inputs   int
	lanes    []*lane
	nextLane int           // the lane of the next event without a key
	jobs     []*job        // what was handed out and is not committed, in order
	bytes    int           // of their events
	inFlight atomic.Int64  // how many they are, for others
	ready    int           // how many of them, from the first on, are transformed
	idle     atomic.Bool   // no transaction is under way: the next answer begins one
	progress chan struct{} // some job is answered while idle
	laneErr  chan error    // a lane has lost its goroutine

	// See room.
	outputBytes     atomic.Int64        // bytes of outputs that are not committed
	firstUnfinished atomic.Pointer[job] // the first that is not transformed
	laneWaiting     atomic.Bool         // a lane does
}

// maxBytesInFlight is far more than a transaction needs to be worth its round trips.
const maxBytesInFlight = 32 << 20

// lane is a queue of events whose order counts: all those of a key are in one.
type lane struct {
	mu        sync.Mutex
	jobs      []*job
	wake      chan struct{}
	current   atomic.Pointer[job]
	durations durationHistogram
	hasSlot   atomic.Bool // it has a slot
}

// job is one event. answered is set when outputs and err are.
type job struct {
	event       *kgo.Record // which Each may have changed, unless Poison goes on
	topic       string      // which its Each may have changed, as the rest
	position    position
	key         []byte
	bytes       int
	startedAt   atomic.Int64 // the present call
	outputs     []*kgo.Record
	outputBytes int              // bytes of them, before any was refused
	cause       *deadLetterCause // not nil: the output is a dead letter
	err         error
	finished    atomic.Bool
}

// Handle is one ownership of one partition: a persistence.Handler, for those who
// call module.Run themselves.
func (t *Transformer) Handle(ctx context.Context, p *persistence.Partition) error {
	if err := checkDeadLettersNotConsumed(p, t.spec.Poison); err != nil {
		return err
	}
	d := &transformDriver{t: t, p: p, inputs: len(p.Inputs()), progress: make(chan struct{}, 1), laneErr: make(chan error, t.spec.Workers)}
	work, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	defer t.addPartition(d.addStats)()
	defer running.Wait()
	defer func() {
		cancel()
		for _, l := range d.lanes { // a call may never return
			d.returnSlot(l)
		}
	}()
	for range t.spec.Workers {
		l := &lane{wake: make(chan struct{}, 1)}
		d.lanes = append(d.lanes, l)
		running.Go(func() { wait.UnlessExited(func() { d.work(work, l) }, func() { d.onGoexit(l) }) })
	}
	polls := make(chan pollResult)
	p.Watch(d.oldestCall, nil)
	running.Go(func() { poll(work, p, polls) })
	return d.run(work, polls)
}

// oldestCall is the event that Each has been at for the longest time.
func (d *transformDriver) oldestCall() (since time.Time, description string) {
	first := int64(math.MaxInt64)
	for _, l := range d.lanes {
		if j := l.current.Load(); j != nil {
			if at := j.startedAt.Load(); at > 0 && at < first {
				first, since, description = at, time.Unix(0, at), fmt.Sprintf("transforming event %d", j.position.offset)
			}
		}
	}
	return since, description
}

// put takes jobs over.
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

// work transforms the events of a lane, in bursts as a flow's workers do.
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
			n := 0
			select {
			case d.t.slots <- struct{}{}:
				l.hasSlot.Store(true)
				n = d.burst(ctx, l, jobs)
				d.returnSlot(l)
			case <-d.p.Revoked(): // then they are left, which needs no slot
				n = d.burst(ctx, l, jobs)
			case <-ctx.Done():
				return
			}
			jobs = jobs[n:]
		}
	}
}

// waitForCapacity waits while too many outputs are not committed. The first job that is not transformed does not, since the outputs
// behind it wait for its own.
func (d *transformDriver) waitForCapacity(ctx context.Context, l *lane, next *job) {
	free := func() bool { return d.outputBytes.Load() < maxBufferedBytes || d.firstUnfinished.Load() == next }
	for !free() {
		d.laneWaiting.Store(true)
		if free() { // since the driver has looked whether a lane waits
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

// wakeLanes tells those that wait for room what has changed.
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

// burst answers at least one job, and returns how many.
func (d *transformDriver) burst(ctx context.Context, l *lane, jobs []*job) int {
	began, outputBytes := time.Now(), 0
	defer func() { d.outputBytes.Add(int64(outputBytes)) }()
	for i, now := 0, began; i < len(jobs); i++ {
		j := jobs[i]
		l.current.Store(j)
		d.transform(ctx, l, j, now)
		j.outputBytes = footprint(j.outputs)
		outputBytes += j.outputBytes
		j.finished.Store(true)
		if d.idle.Load() {
			wait.Notify(d.progress)
		}
		before := now
		now = time.Now()
		l.durations.observe(now.Sub(before))
		if i+1 == burstSteps || now.Sub(began) >= burstTime || outputBytes >= burstOutputBytes {
			return i + 1
		}
	}
	return len(jobs)
}

// returnSlot gives back a lane's slot, if it has one.
func (d *transformDriver) returnSlot(l *lane) {
	if l.hasSlot.Swap(false) {
		<-d.t.slots
	}
}

// onGoexit tells of the event by which a lane has lost its goroutine. Nothing behind it will be answered.
func (d *transformDriver) onGoexit(l *lane) {
	d.laneErr <- d.jobError(l.current.Load(), &deadLetterCause{err: wait.ErrExited, attempts: 1})
	d.returnSlot(l)
}

// errAbandoned marks an event that is left to the next owner.
var errAbandoned = errors.New("left to the next owner")

// transform transforms an event, or makes a dead letter of it.
func (d *transformDriver) transform(ctx context.Context, l *lane, j *job, now time.Time) {
	select {
	case <-d.p.Revoked():
		j.err = errAbandoned
		return
	default:
	}
	poison := d.t.spec.Poison
	j.startedAt.Store(now.UnixNano())
	pause := func(backoff time.Duration) (proceed bool) {
		if !l.hasSlot.Swap(false) {
			return sleepUnlessRevoked(ctx, d.p.Revoked(), backoff)
		}
		proceed, held := d.t.slots.sleep(ctx, d.p.Revoked(), backoff)
		l.hasSlot.Store(held)
		return proceed
	}
	attempts, err := poison.attempt(pause, func() error {
		if j.startedAt.Load() == 0 { // again
			j.startedAt.Store(time.Now().UnixNano())
		}
		defer j.startedAt.Store(0)
		event := j.event
		if poison.needsRollback() {
			event = cloneRecord(event)
		}
		eventCtx := event.Context
		return guard(func() (err error) {
			j.outputs, err = d.t.spec.Each(within(ctx, eventCtx), event)
			trace(j.outputs, eventCtx)
			return err
		})
	})
	switch {
	case err == nil:
	case ctx.Err() != nil:
		j.err = context.Cause(ctx)
	case attempts <= poison.retries:
		j.err = errAbandoned // revoked before it was tried as often as it may be
	default:
		j.err = d.deadLetter(j, &deadLetterCause{err: err, attempts: attempts})
	}
}

// deadLetter makes a dead letter of an event, or an error that ends Run.
func (d *transformDriver) deadLetter(j *job, v *deadLetterCause) error {
	poison := d.t.spec.Poison
	if poison.topic == "" {
		return d.jobError(j, v)
	}
	j.cause, j.outputs = v, []*kgo.Record{poison.deadLetterRecord(j.event, j.event.Key, v)}
	return nil
}

func (d *transformDriver) jobError(j *job, v *deadLetterCause) *FoldError {
	return &FoldError{Topic: j.topic, Partition: d.p.ID(), Offset: j.position.offset, Key: j.key, Attempts: v.attempts, Err: v.err}
}

func (d *transformDriver) run(ctx context.Context, polls <-chan pollResult) error {
	var (
		applied    chan error // nil while no transaction is under way
		applying   int        // events in it
		releaseErr error      // why the partition is given up
	)
	revoked := d.p.Revoked()
	for {
		d.idle.Store(applied == nil) // before it looks, so that no answer is missed
		if err := d.countReady(); err != nil {
			return err
		}
		d.wakeLanes()
		if applied == nil && d.ready > 0 {
			applied, applying = make(chan error, 1), d.batchSize()
			jobs := d.jobs[:applying]
			go wait.UnlessExited(func() { applied <- d.commit(ctx, jobs) }, func() { applied <- fmt.Errorf("DeadLettered: %w", wait.ErrExited) })
		}
		if releaseErr != nil && applied == nil && d.allFinished() {
			return releaseErr
		}
		in := polls
		if d.full() || releaseErr != nil {
			in = nil
		}
		select {
		case got := <-in:
			switch {
			case got.err == nil:
				d.dispatch(got.events)
			case isReleased(got.err):
				releaseErr = got.err
			default:
				return got.err
			}
		case <-revoked:
			revoked = nil
			if releaseErr == nil {
				_, releaseErr = d.p.Poll(ctx) // says why, at once
			}
		case <-d.progress:
		case err := <-d.laneErr:
			return err
		case err := <-applied:
			if err != nil {
				return fmt.Errorf("flow: committing: %w", err)
			}
			applied = nil
			d.drop(applying)
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// commit commits the outputs of some events. Those that brokers will never take are dealt with as
// Poison says.
func (d *transformDriver) commit(ctx context.Context, jobs []*job) error {
	b := persistence.Batch{FurtherThrough: d.lastEvents(jobs)}
	for {
		b.Outputs = make([]*kgo.Record, 0, len(jobs))
		for _, j := range jobs {
			b.Outputs = append(b.Outputs, j.outputs...)
		}
		if len(b.Outputs) == 0 {
			return advanceInputs(d.p, b.FurtherThrough) // which does not wait
		}
		err := d.p.Apply(ctx, b)
		var refused *persistence.RefusedError
		switch {
		case err == nil:
			for _, j := range jobs {
				if j.cause != nil {
					d.t.reportDeadLetter(d.p.Logger(), d.t.spec.DeadLettered, d.jobError(j, j.cause))
				}
			}
			return nil
		case !errors.As(err, &refused):
			return err
		}
		if err := d.onRejected(jobs, refused); err != nil {
			return err
		}
	}
}

// lastEvents are the last events of each input.
func (d *transformDriver) lastEvents(jobs []*job) (last []*kgo.Record) {
	hasTopic := func(j *job) bool {
		return slices.ContainsFunc(last, func(r *kgo.Record) bool { return r.Topic == j.topic })
	}
	for i := len(jobs) - 1; i >= 0 && len(last) < d.inputs; i-- {
		if j := jobs[i]; !hasTopic(j) {
			last = append(last, &kgo.Record{Topic: j.topic, Partition: d.p.ID(), Offset: j.position.offset, LeaderEpoch: j.position.epoch})
		}
	}
	return last
}

// onRejected makes dead letters of the events whose outputs were refused, and refused letters smaller.
func (d *transformDriver) onRejected(jobs []*job, e *persistence.RefusedError) error {
	var jobOfOutput []*job // each output
	for _, j := range jobs {
		for range j.outputs {
			jobOfOutput = append(jobOfOutput, j)
		}
	}
	var last *job
	for _, r := range e.Records {
		j := jobOfOutput[r.Output]
		if j == last {
			continue
		}
		last = j
		v := &deadLetterCause{err: rejectedRecord{r, r.Output}.reason(), attempts: 1}
		if j.cause != nil {
			if v = j.cause.smaller(r); v == nil {
				return d.jobError(j, deadLetterRejected(r))
			}
		}
		if err := d.deadLetter(j, v); err != nil {
			return err
		}
	}
	return nil
}

// countReady counts what is ready. An event that was left stops the count for good.
func (d *transformDriver) countReady() error {
	for d.ready < len(d.jobs) && d.jobs[d.ready].finished.Load() {
		switch err := d.jobs[d.ready].err; {
		case errors.Is(err, errAbandoned):
			return nil
		case err != nil:
			return err
		}
		d.ready++
	}
	return nil
}

// batchSize is how many of the events that are ready go into one transaction.
func (d *transformDriver) batchSize() int {
	outputBytes := d.jobs[0].outputBytes
	for i, j := range d.jobs[1:d.ready] {
		if outputBytes += j.outputBytes; outputBytes > maxBufferedBytes/2 {
			return i + 1
		}
	}
	return d.ready
}

// full reports whether enough is under way.
func (d *transformDriver) full() bool {
	return len(d.jobs) >= d.t.spec.MaxInFlight || d.bytes >= maxBytesInFlight
}

// drop forgets the first n events, which are committed.
func (d *transformDriver) drop(n int) {
	outputBytes := 0
	for i, j := range d.jobs[:n] {
		d.bytes -= j.bytes
		outputBytes += j.outputBytes
		d.jobs[i] = nil
	}
	d.outputBytes.Add(-int64(outputBytes))
	d.jobs, d.ready = d.jobs[n:], d.ready-n
	d.inFlight.Store(int64(len(d.jobs)))
}

func (d *transformDriver) addStats(s *Stats) {
	s.InFlight += int(d.inFlight.Load())
	for _, l := range d.lanes {
		l.durations.addTo(&s.Calls)
	}
}

// allFinished reports whether all events are answered.
func (d *transformDriver) allFinished() bool {
	return !slices.ContainsFunc(d.jobs, func(j *job) bool { return !j.finished.Load() })
}

// dispatch gives events to the lanes of their keys.
func (d *transformDriver) dispatch(events []*kgo.Record) {
	jobs := make([]job, len(events))
	batches := make([][]*job, len(d.lanes))
	for i := range batches {
		batches[i] = make([]*job, 0, len(events)/len(batches)*5/4) // nothing, where few events come at a time
	}
	for i, e := range events {
		j := &jobs[i]
		j.event, j.topic, j.position, j.key, j.bytes = e, e.Topic, position{offset: e.Offset, epoch: e.LeaderEpoch}, e.Key, len(e.Key)+len(e.Value)
		d.bytes += j.bytes
		n := d.nextLane
		if len(e.Key) > 0 {
			n = shard(e.Key, len(d.lanes))
		} else {
			d.nextLane = (d.nextLane + 1) % len(d.lanes)
		}
		batches[n] = append(batches[n], j)
		d.jobs = append(d.jobs, j)
	}
	d.inFlight.Store(int64(len(d.jobs)))
	for i, l := range d.lanes {
		if len(batches[i]) > 0 {
			l.put(batches[i])
		}
	}
}
