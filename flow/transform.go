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
	var faults []error
	fault := func(format string, args ...any) { faults = append(faults, fmt.Errorf(format, args...)) }
	if spec.Each == nil {
		fault("Each: required")
	}
	if err := spec.Poison.check(); err != nil {
		faults = append(faults, err)
	}
	checkBounds(fault, &spec.Workers, &spec.MaxInFlight, 100_000)
	if len(faults) > 0 {
		return nil, fmt.Errorf("flow: invalid Transform:\n%w", errors.Join(faults...))
	}
	return &Transformer{spec: spec, slots: make(slots, spec.Workers)}, nil
}

// checkBounds checks what flows and transforms have in common, and fills in
// defaults.
func checkBounds(fault func(string, ...any), workers, inFlight *int, usual int) {
	if *workers == 0 {
		*workers = runtime.GOMAXPROCS(0)
	}
	if *workers < 1 {
		fault("Workers %d: must be at least 1, or 0 for GOMAXPROCS", *workers)
	}
	if *inFlight == 0 {
		*inFlight = usual
	}
	if *inFlight < 1 {
		fault("MaxInFlight %d: must be at least 1, or 0 for the default", *inFlight)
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
type transforming struct {
	t       *Transformer
	p       *persistence.Partition
	inputs  int
	lanes   []*lane
	next    int           // the lane of the next event without a key
	waiting []*job        // what was handed out and is not committed, in order
	bytes   int           // of their events
	taken   atomic.Int64  // how many they are, for others
	ready   int           // how many of them, from the first on, are transformed
	idle    atomic.Bool   // no transaction is under way: the next answer begins one
	some    chan struct{} // some job is answered while idle
	lost    chan error    // a lane has lost its goroutine

	// See room.
	made  atomic.Int64        // bytes of outputs that are not committed
	first atomic.Pointer[job] // the first that is not transformed
	waits atomic.Bool         // a lane does
}

// maxBytesInFlight is far more than a transaction needs to be worth its round trips.
const maxBytesInFlight = 32 << 20

// lane is a queue of events whose order counts: all those of a key are in one.
type lane struct {
	mu      sync.Mutex
	jobs    []*job
	wake    chan struct{}
	current atomic.Pointer[job]
	took    took
	held    atomic.Bool // it has a slot
}

// job is one event. answered is set when outputs and err are.
type job struct {
	event    *kgo.Record // which Each may have changed, unless Poison goes on
	topic    string      // which its Each may have changed, as the rest
	place    place
	key      []byte
	bytes    int
	began    atomic.Int64 // the present call
	outputs  []*kgo.Record
	made     int      // bytes of them, before any was refused
	verdict  *verdict // not nil: the output is a dead letter
	err      error
	answered atomic.Bool
}

// Handle is one ownership of one partition: a persistence.Handler, for those who
// call module.Run themselves.
func (t *Transformer) Handle(ctx context.Context, p *persistence.Partition) error {
	if err := checkInputs(p, t.spec.Poison); err != nil {
		return err
	}
	d := &transforming{t: t, p: p, inputs: len(p.Inputs()), some: make(chan struct{}, 1), lost: make(chan error, t.spec.Workers)}
	work, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	defer t.serve(d.figures)()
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
		running.Go(func() { unlessExited(func() { d.work(work, l) }, func() { d.exited(l) }) })
	}
	polls := make(chan polled)
	p.Watch(d.oldest, nil)
	running.Go(func() { poll(work, p, polls) })
	return d.run(work, polls)
}

// oldest is the event that Each has been at for the longest time.
func (d *transforming) oldest() (since time.Time, what string) {
	first := int64(math.MaxInt64)
	for _, l := range d.lanes {
		if j := l.current.Load(); j != nil {
			if at := j.began.Load(); at > 0 && at < first {
				first, since, what = at, time.Unix(0, at), fmt.Sprintf("transforming event %d", j.place.offset)
			}
		}
	}
	return since, what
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
	poke(l.wake)
}

func (l *lane) take() []*job {
	l.mu.Lock()
	defer l.mu.Unlock()
	jobs := l.jobs
	l.jobs = nil
	return jobs
}

// work transforms the events of a lane, in bursts as a flow's workers do.
func (d *transforming) work(ctx context.Context, l *lane) {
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
			d.room(ctx, l, jobs[0])
			n := 0
			select {
			case d.t.slots <- struct{}{}:
				l.held.Store(true)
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

// room waits while too many outputs are not committed. The first job that is not transformed does not, since the outputs
// behind it wait for its own.
func (d *transforming) room(ctx context.Context, l *lane, next *job) {
	free := func() bool { return d.made.Load() < maxKept || d.first.Load() == next }
	for !free() {
		d.waits.Store(true)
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

// tellLanes tells those that wait for room what has changed.
func (d *transforming) tellLanes() {
	var first *job
	if d.ready < len(d.waiting) {
		first = d.waiting[d.ready]
	}
	d.first.Store(first)
	if d.waits.Swap(false) {
		for _, l := range d.lanes {
			poke(l.wake)
		}
	}
}

// burst answers at least one job, and returns how many.
func (d *transforming) burst(ctx context.Context, l *lane, jobs []*job) int {
	began, made := time.Now(), 0
	defer func() { d.made.Add(int64(made)) }()
	for i, now := 0, began; i < len(jobs); i++ {
		j := jobs[i]
		l.current.Store(j)
		d.try(ctx, l, j, now)
		j.made = footprint(j.outputs)
		made += j.made
		j.answered.Store(true)
		if d.idle.Load() {
			poke(d.some)
		}
		before := now
		now = time.Now()
		l.took.note(now.Sub(before))
		if i+1 == burstSteps || now.Sub(began) >= burstTime || made >= burstMade {
			return i + 1
		}
	}
	return len(jobs)
}

// returnSlot gives back a lane's slot, if it has one.
func (d *transforming) returnSlot(l *lane) {
	if l.held.Swap(false) {
		<-d.t.slots
	}
}

// exited tells of the event by which a lane has lost its goroutine. Nothing behind it will be answered.
func (d *transforming) exited(l *lane) {
	d.lost <- d.failed(l.current.Load(), &verdict{why: errExited, attempts: 1})
	d.returnSlot(l)
}

// errLeft marks an event that is left to the next owner.
var errLeft = errors.New("left to the next owner")

// try transforms an event, or makes a dead letter of it.
func (d *transforming) try(ctx context.Context, l *lane, j *job, now time.Time) {
	select {
	case <-d.p.Revoked():
		j.err = errLeft
		return
	default:
	}
	poison := d.t.spec.Poison
	j.began.Store(now.UnixNano())
	pause := func(wait time.Duration) (goOn bool) {
		if !l.held.Swap(false) {
			return rest(ctx, d.p.Revoked(), wait)
		}
		goOn, held := d.t.slots.rest(ctx, d.p.Revoked(), wait)
		l.held.Store(held)
		return goOn
	}
	attempts, err := poison.attempt(pause, func() error {
		if j.began.Load() == 0 { // again
			j.began.Store(time.Now().UnixNano())
		}
		defer j.began.Store(0)
		event := j.event
		if poison.goesOn() {
			event = clone(event)
		}
		of := event.Context
		return guard(func() (err error) {
			j.outputs, err = d.t.spec.Each(within(ctx, of), event)
			trace(j.outputs, of)
			return err
		})
	})
	switch {
	case err == nil:
	case ctx.Err() != nil:
		j.err = context.Cause(ctx)
	case attempts <= poison.retries:
		j.err = errLeft // revoked before it was tried as often as it may be
	default:
		j.err = d.deadLetter(j, &verdict{why: err, attempts: attempts})
	}
}

// deadLetter makes a dead letter of an event, or an error that ends Run.
func (d *transforming) deadLetter(j *job, v *verdict) error {
	poison := d.t.spec.Poison
	if poison.topic == "" {
		return d.failed(j, v)
	}
	j.verdict, j.outputs = v, []*kgo.Record{poison.letter(j.event, j.event.Key, v)}
	return nil
}

func (d *transforming) failed(j *job, v *verdict) *FoldError {
	return &FoldError{Topic: j.topic, Partition: d.p.ID(), Offset: j.place.offset, Key: j.key, Attempts: v.attempts, Err: v.why}
}

func (d *transforming) run(ctx context.Context, polls <-chan polled) error {
	var (
		applied  chan error // nil while no transaction is under way
		applying int        // events in it
		over     error      // why the partition is given up
	)
	revoked := d.p.Revoked()
	for {
		d.idle.Store(applied == nil) // before it looks, so that no answer is missed
		if err := d.advance(); err != nil {
			return err
		}
		d.tellLanes()
		if applied == nil && d.ready > 0 {
			applied, applying = make(chan error, 1), d.share()
			jobs := d.waiting[:applying]
			go unlessExited(func() { applied <- d.commit(ctx, jobs) }, func() { applied <- fmt.Errorf("DeadLettered: %w", errExited) })
		}
		if over != nil && applied == nil && d.settled() {
			return over
		}
		in := polls
		if d.full() || over != nil {
			in = nil
		}
		select {
		case got := <-in:
			switch {
			case got.err == nil:
				d.handOut(got.events)
			case isGivenUp(got.err):
				over = got.err
			default:
				return got.err
			}
		case <-revoked:
			revoked = nil
			if over == nil {
				_, over = d.p.Poll(ctx) // says why, at once
			}
		case <-d.some:
		case err := <-d.lost:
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
func (d *transforming) commit(ctx context.Context, jobs []*job) error {
	b := persistence.Batch{FurtherThrough: d.upTo(jobs)}
	for {
		b.Outputs = make([]*kgo.Record, 0, len(jobs))
		for _, j := range jobs {
			b.Outputs = append(b.Outputs, j.outputs...)
		}
		if len(b.Outputs) == 0 {
			return advance(d.p, b.FurtherThrough) // which does not wait
		}
		err := d.p.Apply(ctx, b)
		var refused *persistence.RefusedError
		switch {
		case err == nil:
			for _, j := range jobs {
				if j.verdict != nil {
					d.t.letter(d.p.Logger(), d.t.spec.DeadLettered, d.failed(j, j.verdict))
				}
			}
			return nil
		case !errors.As(err, &refused):
			return err
		}
		if err := d.refuse(jobs, refused); err != nil {
			return err
		}
	}
}

// upTo are the last events of each input.
func (d *transforming) upTo(jobs []*job) (last []*kgo.Record) {
	of := func(j *job) bool {
		return slices.ContainsFunc(last, func(r *kgo.Record) bool { return r.Topic == j.topic })
	}
	for i := len(jobs) - 1; i >= 0 && len(last) < d.inputs; i-- {
		if j := jobs[i]; !of(j) {
			last = append(last, &kgo.Record{Topic: j.topic, Partition: d.p.ID(), Offset: j.place.offset, LeaderEpoch: j.place.epoch})
		}
	}
	return last
}

// refuse makes dead letters of the events whose outputs were refused, and refused letters smaller.
func (d *transforming) refuse(jobs []*job, e *persistence.RefusedError) error {
	var of []*job // each output
	for _, j := range jobs {
		for range j.outputs {
			of = append(of, j)
		}
	}
	var last *job
	for _, r := range e.Records {
		j := of[r.Output]
		if j == last {
			continue
		}
		last = j
		v := &verdict{why: fault{r, r.Output}.reason(), attempts: 1}
		if j.verdict != nil {
			if v = j.verdict.smaller(r); v == nil {
				return d.failed(j, noLetter(r))
			}
		}
		if err := d.deadLetter(j, v); err != nil {
			return err
		}
	}
	return nil
}

// advance counts what is ready. An event that was left stops the count for good.
func (d *transforming) advance() error {
	for d.ready < len(d.waiting) && d.waiting[d.ready].answered.Load() {
		switch err := d.waiting[d.ready].err; {
		case errors.Is(err, errLeft):
			return nil
		case err != nil:
			return err
		}
		d.ready++
	}
	return nil
}

// share is how many of the events that are ready go into one transaction.
func (d *transforming) share() int {
	made := d.waiting[0].made
	for i, j := range d.waiting[1:d.ready] {
		if made += j.made; made > maxKept/2 {
			return i + 1
		}
	}
	return d.ready
}

// full reports whether enough is under way.
func (d *transforming) full() bool {
	return len(d.waiting) >= d.t.spec.MaxInFlight || d.bytes >= maxBytesInFlight
}

// drop forgets the first n events, which are committed.
func (d *transforming) drop(n int) {
	made := 0
	for i, j := range d.waiting[:n] {
		d.bytes -= j.bytes
		made += j.made
		d.waiting[i] = nil
	}
	d.made.Add(-int64(made))
	d.waiting, d.ready = d.waiting[n:], d.ready-n
	d.taken.Store(int64(len(d.waiting)))
}

func (d *transforming) figures(s *Stats) {
	s.InFlight += int(d.taken.Load())
	for _, l := range d.lanes {
		l.took.add(&s.Calls)
	}
}

// settled reports whether all events are answered.
func (d *transforming) settled() bool {
	return !slices.ContainsFunc(d.waiting, func(j *job) bool { return !j.answered.Load() })
}

// handOut gives events to the lanes of their keys.
func (d *transforming) handOut(events []*kgo.Record) {
	jobs := make([]job, len(events))
	shares := make([][]*job, len(d.lanes))
	for i := range shares {
		shares[i] = make([]*job, 0, len(events)/len(shares)*5/4) // nothing, where few events come at a time
	}
	for i, e := range events {
		j := &jobs[i]
		j.event, j.topic, j.place, j.key, j.bytes = e, e.Topic, place{offset: e.Offset, epoch: e.LeaderEpoch}, e.Key, len(e.Key)+len(e.Value)
		d.bytes += j.bytes
		n := d.next
		if len(e.Key) > 0 {
			n = shard(e.Key, len(d.lanes))
		} else {
			d.next = (d.next + 1) % len(d.lanes)
		}
		shares[n] = append(shares[n], j)
		d.waiting = append(d.waiting, j)
	}
	d.taken.Store(int64(len(d.waiting)))
	for i, l := range d.lanes {
		if len(shares[i]) > 0 {
			l.put(shares[i])
		}
	}
}
