package dispatch

import (
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/eventtime/watermark"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/state/consumer/bounded"
)

// Dispatcher turns a partition's polled records into tasks, and keeps its clock. Unless a method says otherwise, it is not safe for
// concurrent use.
type Dispatcher struct {
	Config
	Retry func(attempt func() error) // repeats an attempt while its error is transient; may be nil

	// These are safe for concurrent use.
	Commits  *Commits
	Reporter *Reporter

	sequencer  *sequencer
	linkBuffer *linkBuffer // replaces the sequencer with Spec.HasLedger; otherwise nil

	clock         *inputTimes     // nil without WatermarkClock
	receiver      *chain.Receiver // nil without WatermarkClock
	grace         grace
	idle          *idleTimeouts
	wallClockWait *wallClockWait
	jumps         jumps
	arrivals      arrivals
	expiry        *expiry
	endTracker    endTracker
	isIdle        atomic.Bool
	isChecking    bool // a result of MaintainWatermark has not reached FinishTimeCheck yet

	partitions     int               // of the inputs at the takeover; 0 without a module
	streamTime     int64             // the highest event time so far, or the watermark, in Unix milliseconds
	lastPosition   keystate.Position // the last dispatched record; its offset is -1 before the first
	lastRecordTime time.Time         // the timestamp of the last polled record; only with timing.Rows
}

// Config connects a dispatcher to its partition.
type Config struct {
	Spec         *call.Spec
	Partition    partitionapi.Partition
	Inputs       *keystate.Inputs
	Machine      *call.MachineClock
	Notices      *Notices // shared by the flow's partitions
	End          *call.EndOfTime
	BoundedRun   *bounded.Partition // nil unless the run is bounded
	ReservesKeys bool               // the partition has collections, so keys must not start with format.KeyPrefix
	StoredLedger []byte             // the value of the record format.LedgerKey; nil if there is none
	TieRanks     []int              // see call.Env

	Count       func(record *kgo.Record, events int)                          // see chain.Alignment.Count
	Offer       func(events []call.Task, clock int64, last keystate.Position) // see scheduler.Scheduler.Offer
	Progress    func() (taken []int64, nextTimer int64)                       // see scheduler.Status.Taken and timer.Index.Earliest
	StoredGrace func() (StoredGrace, error)                                   // examines the snapshots
}

// New returns a dispatcher that continues from the partition's committed times and ledger. It passes the
// committed clock to Config.Offer before it returns, so timers can become due without a new record.
func New(config Config) (*Dispatcher, error) {
	d := &Dispatcher{Config: config, sequencer: newSequencer(config.Inputs), lastPosition: keystate.Position{Offset: -1}}
	if placement := d.Partition.Placement(); placement != nil {
		d.partitions = placement.Partitions()
	}

	var err error
	d.linkBuffer, err = resumeLinkBuffer(&d.Config)
	if err != nil {
		return nil, err
	}

	d.endTracker = newEndTracker(&d.Config)
	chooseMergeOrder(&d.Config)
	if err := d.resumeTime(); err != nil {
		return nil, err
	}
	d.Commits = &Commits{config: &d.Config, sequencer: d.sequencer, linkBuffer: d.linkBuffer, expiry: d.expiry}

	d.offerWithClock(nil)
	d.Reporter = newReporter(&d.Config, d.clock, d.linkBuffer)
	return d, nil
}

// resumeTime continues the event time of the previous owner.
func (d *Dispatcher) resumeTime() (err error) {
	policy := &d.Spec.Time
	if !policy.Clock().FollowsEvents() {
		return nil
	}

	inputs, highest := committedTimes(&d.Config)
	if !policy.HasWatermark() { // StreamClock has one time for all inputs
		d.streamTime = highest
		return nil
	}

	now := d.Machine.Now()
	d.clock = &inputTimes{watermark.New(inputs, now), d.Partition, d.Inputs.All}
	d.receiver = chain.NewReceiver(d.clock.Clock, d.Partition, d.Inputs.All)
	if d.Spec.HasArrivalTime {
		d.resumeArrivals()
	} else {
		d.jumps = resumeJumps(policy, d.clock, now)
	}
	d.idle = resumeIdleTimeouts(d.Spec.IdleTimeout, d.clock, d.Machine, now)
	d.idle.saveToMetadata(now)

	// The remaining parts all depend on the grace, which exists only if the engine decides which events are late.
	if !policy.DetectsLateEvents() {
		return nil
	}

	d.grace, err = resumeGrace(&d.Config, d.clock.Watermark())
	if err != nil {
		return err
	}
	if policy.EndsOnWallClock() {
		d.wallClockWait = &wallClockWait{period: policy.Wait(), clock: d.clock, grace: &d.grace}
	}
	d.expiry = resumeExpiry(&d.Config, d.clock, &d.grace)
	return nil
}

func (d *Dispatcher) KeptFrom() int64 { return d.grace.KeptFrom }

// InputTime returns the time of an input after the dispatched records. It requires WatermarkClock.
func (d *Dispatcher) InputTime(input int) int64 { return d.clock.Time(input) }

// Watermark returns the watermark that was last offered. It requires WatermarkClock.
func (d *Dispatcher) Watermark() int64 { return d.streamTime }

// IsIdle reports whether Spec.IdleTimeout has advanced all inputs since their last record. It is safe for concurrent use.
func (d *Dispatcher) IsIdle() bool { return d.isIdle.Load() }

// ExpectedArrival returns when the newest record would have arrived without a backlog.
func (d *Dispatcher) ExpectedArrival() time.Time {
	if d.Spec.Time.HasOnlyRows() { // a row has no event time, so the time of its writing must do
		return d.lastRecordTime
	}
	return time.UnixMilli(d.End.Newest.Load()).Add(d.Spec.LiveAge)
}

// taskBatches pools the memory in which events are queued.
var taskBatches budget.SlicePool[call.Task]

// RecycleTasks takes back a slice that was offered, whose items must be zero.
func RecycleTasks(tasks []call.Task) { taskBatches.Put(tasks) }

// Dispatch gives each event its key, times and position, and offers them together with the clock. After an error it offers
// nothing, and nothing more may be committed. With Spec.HasLedger or Spec.HasArrivalTime, it may leave records to OfferBuffered.
func (d *Dispatcher) Dispatch(records []*kgo.Record) error {
	if d.Spec.Time.HasOnlyRows() && len(records) > 0 {
		d.lastRecordTime = records[len(records)-1].Timestamp
	}
	d.isIdle.Store(false)
	if d.linkBuffer != nil {
		d.addUnread(records)
		if d.RemainingLinger() > 0 {
			return nil
		}
		return d.OfferBuffered()
	}

	tasks := taskBatches.Get(len(records))
	now, latest := d.wallClock()
	for i, record := range records {
		if d.needsScan(record, now) {
			d.arrivals.postponed = records[i:]
			d.arrivals.awaitsScan = true
			break
		}
		if d.Spec.ReadsManagedLinks() && pack.Is(record) { // its sender runs with a newer job format
			return errNeedsLedger
		}
		d.Count(record, 1)

		var t call.Task
		isEvent, err := d.buildTask(&t, record, now, latest)
		if err != nil {
			return err
		}

		// A watermark record gets a position too, so that the committed offset can pass it.
		d.assignPosition(&t, now)
		if isEvent {
			d.expiry.apply(&t, latest)
			tasks = append(tasks, t)
		}
	}

	d.idle.saveToMetadata(now)
	d.jumps.saveToMetadata()
	d.offerWithClock(tasks)
	return nil
}

// wallClock returns the present, and the latest time that it can be on the wall clock.
func (d *Dispatcher) wallClock() (now, latest time.Time) {
	now = d.Machine.Now()
	_, latest = d.Machine.Bounds(now)
	if d.Machine.Simulated != nil { // it may be on either side of the real clock
		latest = wait.Later(latest, time.Now())
	}
	return now, wait.Later(latest, d.Partition.PastUntil())
}

// assignPosition gives a task the next position in the partition's sequence, advances the partition's stream
// time, and restarts the idle timeout of the record's input. t.Position has the stream time before the
// record, for a commit that stops short of it. d.lastPosition has the time after the record, and t.StreamTime the
// time up to which timers are then due.
func (d *Dispatcher) assignPosition(t *call.Task, now time.Time) {
	// With a watermark, an offset commits with the time of its own input, which can be ahead of the partition's.
	before := d.streamTime
	timestamp := t.OrderTime
	if d.clock != nil {
		input := int(t.Source.Input)
		isIgnored := d.Spec.Time.IgnoresFuture() && d.clock.LastEventWasFuture(input) // a fast clock must not keep its input from being idle
		if !isIgnored {
			d.clock.MarkActive(input, now)
		}
		d.streamTime = d.clock.Watermark()
		timestamp = d.clock.Time(input)
	} else {
		d.streamTime = t.InputTime
	}

	t.Position = d.sequencer.add(t.Source, timestamp)
	t.Position.StreamTime = before
	t.StreamTime = d.timerClock()

	d.lastPosition = t.Position
	d.lastPosition.StreamTime = d.streamTime
}

// timerClock returns the time up to which timers and waiting events are due.
func (d *Dispatcher) timerClock() int64 {
	policy := &d.Spec.Time
	if policy.DelaysCalls() { // a wait holds the timers back to the time that it has closed
		return policy.TimerClock(d.grace.ClosedTime(d.streamTime))
	}
	return policy.TimerClock(d.streamTime)
}

// offerWithClock passes tasks, if any, to the scheduler, together with the time up to which timers are due. It first stores
// the watermark in the commit metadata, so that a timer's effects commit with the watermark that fired the
// timer, and the next owner never goes back.
func (d *Dispatcher) offerWithClock(tasks []call.Task) {
	if d.clock != nil {
		d.streamTime = d.offeredWatermark()
		d.endTracker.observe(d.clock)
		d.Partition.Metadata().RaiseWatermark(d.streamTime)
		d.saveArrivalsToMetadata()
	}

	clock := d.timerClock()
	if d.expiry != nil { // its timers only drop state, and have their own clock
		clock = d.expiry.advanceAndSave(d.lastPosition)
	}

	if d.linkBuffer == nil || d.linkBuffer.needsLookAhead { // otherwise the link buffer's queue has already sorted them
		d.Spec.LookAhead(tasks, clock)
	}
	d.Offer(tasks, clock, d.lastPosition)
}
