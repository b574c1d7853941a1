package dispatch

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/eventtime/arrival"
	"github.com/kafkafence/persistence/internal/engine/eventtime/watermark"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer/bounded"
)

// Dispatcher turns a partition's polled records into tasks, and keeps its clock. Unless a method says otherwise, it is not safe for
// concurrent use.
type Dispatcher struct {
	Config
	Retry func(attempt func() error) // repeats an attempt while its error is transient; may be nil

	// These are safe for concurrent use.
	Commits  *Commits  // maps a transaction's position to its input offsets
	Reporter *Reporter // reports late events, and a watermark that is held back

	// After New, only the driver's loop changes the remaining fields, so they have no lock.

	sequencer  *sequencer  // gives each record its position
	linkBuffer *linkBuffer // replaces the sequencer with Spec.HasLedger; otherwise nil

	clock         *inputTimes         // the time of each input; nil without WatermarkClock
	receiver      *chain.Receiver     // applies watermark records to clock; nil without WatermarkClock
	restarts      *chain.RestartGuard // replaces receiver without WatermarkClock; otherwise nil
	grace         grace               // the cutoff for late events; zero unless the engine detects those
	idle          *idleTimeouts       // finds the quiet inputs; nil without Spec.IdleTimeout
	wallClockWait *wallClockWait      // ends a default wait that no event ends; nil without such a wait
	jumps         jumps               // the jumps in event time that do not count until the backlog is processed
	arrivals      arrivals            // when records reached their logs; empty without Spec.HasArrivalTime
	expiry        *expiry             // the clock of timers that only drop state; nil without timing.Expiring
	endTracker    endTracker          // which inputs have reached the end of time
	isIdle        atomic.Bool         // Spec.IdleTimeout has advanced all inputs since their last record; commits read it
	isChecking    bool                // a result of MaintainWatermark has not reached FinishTimeCheck yet

	isFrozen       bool              // nothing moves event time, because unread events wait in added partitions; see Partition.IsDrained
	present        int64             // an event is in the future if it is ahead of this time, in Unix milliseconds; wallClock sets it
	partitions     int               // of the inputs at the takeover; 0 without a module
	inheritedTime  int64             // the watermark by which earlier owners may have closed windows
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
	TieRanks     []int              // each input's rank among events of the same time

	// Count takes each polled record and the number of its events, for the alignment of the member's partitions.
	Count func(record *kgo.Record, events int)
	// Offer passes tasks to the scheduler, with the time up to which timers are due and the position of the last record.
	Offer func(events []call.Task, clock int64, last keystate.Position)
	// Progress returns how many events of each input have had their turn, and when the earliest timer is due.
	Progress func() (taken []int64, nextTimer int64)
	// StoredGrace returns what the snapshots show of an earlier owner's grace period.
	StoredGrace func() (StoredGrace, error)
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
	if !policy.HasWatermark() {
		d.restarts = chain.NewRestartGuard(d.Partition)
		return nil
	}

	_, d.inheritedTime = d.Partition.Metadata().Grace()
	now := d.Machine.Now()
	d.clock = &inputTimes{watermark.New(committedTimes(&d.Config), now), d.Partition, d.Inputs.All}
	d.receiver = chain.NewReceiver(d.clock.Clock, d.Partition, d.Inputs.All)
	d.isFrozen = d.Partition.IsDrained()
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
		if d.remainingLinger() > 0 {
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

	latest = wait.Later(latest, d.Partition.PastUntil())
	d.present = max(latest.UnixMilli(), d.Partition.SentUntil())
	return now, latest
}

// buildTask fills an empty task with a record's key and times, moves the clock, and decides whether the event is late. It returns false for
// a watermark record, which needs no fold. An error ends the ownership; one that fails only this event is in t.Err.
//
// Here and in the functions below, latest is the latest time that it can be on the wall clock, against which timestamps are validated.
func (d *Dispatcher) buildTask(t *call.Task, record *kgo.Record, now, latest time.Time) (isEvent bool, _ error) {
	t.Event = record
	t.Source = d.Inputs.SourceOf(record)
	t.Bytes = limits.SizeOf(record)

	t.Err = d.setKeyAndTimes(t, latest)
	isEvent = t.Err != nil || !format.IsWatermarkRecord(record) // a malformed watermark record goes the way of a bad event
	if t.Err != nil {
		if err := d.handleTaskError(t, latest); err != nil {
			return false, err
		}
	}

	if d.clock == nil { // the partition has one time, that of its newest event
		t.InputTime = max(d.streamTime, t.OrderTime)
	}
	if !isEvent || t.Untimed {
		return isEvent, nil
	}

	// The monitor comes first, because a delayed event then gets a later ordering time.
	d.Reporter.observe(t, now, latest)
	if d.Spec.Time.DetectsLateEvents() && t.Err == nil {
		d.markLateOrDelayed(t)
	}
	return true, nil
}

// handleTaskError handles a task whose key or time could not be determined. It retries a transient t.Err, and
// returns any remaining error that must end the ownership. An error that is the event's own fault stays in
// t.Err for Spec.Poison, and the result is nil.
func (d *Dispatcher) handleTaskError(t *call.Task, latest time.Time) error {
	if failure.IsTransient(t.Err) && d.Retry != nil {
		*t = d.retryKeyAndTimes(*t, latest)
	}

	switch {
	case t.Err == nil:
		return nil
	case failure.IsTransient(t.Err): // the retries have been given up, and the next owner must see the event again
		return d.Spec.AsError(failure.OfEvent(t.Event, t.Key, 1, t.Err))
	case failure.IsFatal(t.Err):
		return t.Err
	}
	return nil
}

// retryKeyAndTimes repeats setKeyAndTimes while user code fails with a transient error. It takes a copy, because a pointer in its closure would
// move every task to the heap.
func (d *Dispatcher) retryKeyAndTimes(t call.Task, latest time.Time) call.Task {
	calls := 1
	d.Retry(func() error {
		calls++
		t.Err = d.setKeyAndTimes(&t, latest)
		if t.Err == nil {
			return nil
		}
		return d.Spec.AsError(failure.OfEvent(t.Event, call.ReportedKey(t.Key, t.Event), calls, t.Err))
	})
	return t
}

// setKeyAndTimes sets the key and the times of a task, and moves the watermark clock. It returns why the record cannot be folded.
func (d *Dispatcher) setKeyAndTimes(t *call.Task, latest time.Time) (err error) {
	switch {
	case format.IsWatermarkRecord(t.Event):
		return d.announce(t, latest)
	case d.clock != nil && d.clock.IsUntimed(int(t.Source.Input)):
		return d.setRowKeyAndTimes(t)
	}

	// Spec.Forward computes the key of an event that it forwards. It comes last, because its record carries the times.
	rekey := d.Spec.RekeyOf(t.Event.Topic)
	if rekey == nil {
		t.Key, err = d.keyOf(t.Event)
	}

	// A flow that checks no times takes any timestamp. An event from a link has its time in a header instead.
	takesAnyTimestamp := !d.Spec.ChecksTimestamps() && !link.IsOrdered(t.Event)
	if takesAnyTimestamp {
		t.OrderTime = t.Event.Timestamp.UnixMilli()
		return err
	}
	if rekey == nil && len(t.Key) == 0 { // no fold will see it, so it must not move the time
		return err
	}

	times, err := d.Spec.TimesOf(t.Event, latest)
	t.OrderTime = times.EventTime
	t.FromLink = times.IsRekeyed
	t.Decoded = times.Decoded
	if err != nil && !d.Spec.IsJob { // a job adds its own advice
		err = call.WithPoisonAdvice(err, d.Spec.Poison)
	}
	if err != nil && rekey != nil {
		return d.rejectRekeyedEvent(t, rekey, err)
	}
	if err != nil || d.clock == nil { // without a watermark, buildTask sets the input's time
		return err
	}

	if d.Spec.HasArrivalTime {
		t.InputTime = d.assignArrivalTime(t, latest)
	} else {
		t.InputTime = d.advanceInputTime(t, times.Rekeyed, latest)
	}
	t.HasArrivalRange = d.Spec.KeepsDeadlines && arrival.RangeOf(t.Event).Exists()

	switch {
	case t.InputTime >= format.EndOfTime:
		return call.ErrAfterEnd
	case rekey != nil:
		t.Forwarded, t.Key, err = d.Spec.Forward(rekey, t)
		return err
	}
	return d.checkEvent(t)
}

// rejectRekeyedEvent handles an event of a rekeyed input whose time is invalid, and returns the event's error. It
// gives the event the internal state key under which it would have been forwarded, and whose source offset prevents
// duplicates.
//
// The dead letter must commit no later than that key's next event. Otherwise a later owner that accepts the time would
// find the key past the event, and would drop the event as a replay.
func (d *Dispatcher) rejectRekeyedEvent(t *call.Task, rekey *call.Rekey, timeErr error) error {
	if !d.Spec.Poison.DeadLetters(timeErr) {
		return timeErr
	}

	_, stateKey, keyErr := d.Spec.Forward(rekey, t)
	switch {
	case failure.SparesRecord(keyErr): // the event may have a state key, so its dead letter must not be standalone
		return keyErr
	case keyErr != nil: // no owner can forward the event, so a standalone dead letter is safe
		return timeErr
	}

	t.Key = stateKey
	t.HasInternalKey = true
	return timeErr
}

// advanceInputTime applies an event to the watermark clock, and returns the time of its input. linked has the times of an event from a link.
func (d *Dispatcher) advanceInputTime(t *call.Task, linked format.Rekeyed, latest time.Time) int64 {
	input := int(t.Source.Input)
	_, isEstimated := t.Decoded.(call.Estimated)

	switch {
	case isEstimated: // a guess must not close anything
		return d.clock.Time(input)
	case t.FromLink: // a link's time is what its senders announce, and an event can carry such an announcement
		d.receiver.AnnounceEvent(input, t.Event, latest.Add(d.Spec.MaxClockSkew))
		return d.clock.ObserveRekeyed(input, linked)
	case d.isFrozen:
		d.clock.Raise(input, min(t.OrderTime, d.inheritedTime)) // the windows that an earlier owner has closed stay closed
		t.IsAhead = t.OrderTime > d.clock.Time(input)
		return d.clock.Time(input)
	}

	// An earlier owner may have followed an event that this owner would ignore: one that only this clock finds in the future, or a jump
	// that a pause in live traffic has explained. The windows that it has closed stay closed.
	followed := min(t.OrderTime, d.inheritedTime)
	hasSetInheritedTime := t.OrderTime == d.inheritedTime
	if hasSetInheritedTime || watermark.IsFuture(followed, d.present) {
		d.clock.Raise(input, followed)
	}

	inputTime := d.clock.ObserveUnlessFuture(input, d.jumps.credibleTime(input, t.OrderTime, latest), d.present)
	t.IsAhead = t.OrderTime > inputTime && d.clock.LastEventWasFuture(input)
	return inputTime
}

// setRowKeyAndTimes sets the key and the clocks of a task for a table's row, which has no event time of its own. It
// returns why the row cannot be folded, or nil.
func (d *Dispatcher) setRowKeyAndTimes(t *call.Task) (err error) {
	d.markUntimed(t)
	t.FromLink = link.IsEvent(t.Event) // setKeyAndTimes learns this from the times, which a row does not have
	t.Key, err = d.keyOf(t.Event)

	// An untimed input has no lateness, but a bounded run still ends it.
	if d.clock.Time(int(t.Source.Input)) >= format.EndOfTime {
		return call.ErrAfterEnd
	}
	return err
}

// markUntimed gives a task the earliest time that no announcement has passed.
func (d *Dispatcher) markUntimed(t *call.Task) {
	t.Untimed = true
	t.AnyOrder = d.Spec.Time.HasOnlyRows()
	t.OrderTime = max(d.clock.Watermark(), call.NoTime)
	t.InputTime = t.OrderTime
}

// announce applies a watermark record. A time in the future counts only up to Spec.MaxClockSkew.
func (d *Dispatcher) announce(t *call.Task, latest time.Time) error {
	input := int(t.Source.Input)

	switch {
	case format.IsPurgeReceipt(t.Event):
		return nil
	case d.clock == nil: // the wall clock has no use for it
		w, err := format.WatermarkOf(t.Event)
		if err != nil || d.Spec.ManagedLinks() { // a job's links never get an event twice
			return err
		}
		return d.restarts.Check(t.Event, w)
	case d.clock.IsUntimed(input):
		// Only the end matters, and any other announcement would make the receiver search the link for earlier ones.
		if w, err := format.WatermarkOf(t.Event); err == nil && w.Time < format.EndOfTime {
			return nil
		}
	}
	return d.receiver.Announce(input, t.Event, latest.Add(d.Spec.MaxClockSkew))
}

// checkEvent passes an event to the step's own check, if it has one. An error of the check is fatal.
func (d *Dispatcher) checkEvent(t *call.Task) (err error) {
	if d.Spec.CheckEvent == nil {
		return nil
	}

	t.Decoded, err = d.Spec.CheckEvent(t.Event, t.OrderTime, t.Decoded, d.partitions)
	if err != nil {
		return failure.Fatal(err) // handleTaskError looks for a transient cause first
	}
	return nil
}

// markLateOrDelayed compares an event with its input's cutoff. An earlier event is late, unless the policy accepts it as delayed.
// A delayed event gets a later ordering time.
func (d *Dispatcher) markLateOrDelayed(t *call.Task) {
	// The cutoff follows the event's own input and not the watermark, so the result does not depend on the order of fetches.
	cutoff, clock, waited := d.Spec.Time.CutoffAt(&d.grace.Grace, t.InputTime)
	t.InputTime = clock
	t.Waited = waited

	// Even a punctual event must keep the wall clock from closing its time before it has committed.
	d.wallClockWait.observe(t.OrderTime)

	if t.OrderTime >= cutoff {
		return
	}
	if d.Spec.HasArrivalTime { // no such event is late, whatever an earlier setting has closed
		t.OrderTime = cutoff
		return
	}

	// The step may still take the event, as an open window does. Its time is closed, so it is folded at the earliest open one.
	orderTime, isAccepted := d.Spec.Time.OrderTimeOfDelayed(t.Event, t.OrderTime, cutoff)
	if !isAccepted {
		t.Late = true
		return
	}

	t.DelayedBy = orderTime - t.OrderTime
	t.OrderTime = orderTime
}

// ErrReservedKey fails an event whose key could collide with the records of collections.
var ErrReservedKey = fmt.Errorf("the key starts with %q, which is reserved in a service with collections", format.KeyPrefix)

// keyOf calls Spec.Key. A panic is returned as an error, which fails only this event. The key is empty after any error.
func (d *Dispatcher) keyOf(event *kgo.Record) (key []byte, err error) {
	err = usercode.Guard(func() error {
		key = d.Spec.Key(event)
		return nil
	})
	if d.ReservesKeys && format.HasKeyPrefix(key) {
		return nil, ErrReservedKey
	}
	return key, err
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
		if !d.clock.LastEventWasFuture(input) { // a fast clock must not keep its input from being idle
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
	}
	if d.clock != nil && !d.isFrozen { // the added partitions would inherit these times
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
