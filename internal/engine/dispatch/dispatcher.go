package dispatch

import (
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/owned"
	"github.com/kafkafence/persistence/internal/engine/pack"
	"github.com/kafkafence/persistence/internal/engine/timing"
	"github.com/kafkafence/persistence/internal/engine/watermark"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/bounded"
)

// Dispatcher turns a partition's polled records into tasks, and keeps its clock. Unless a method says otherwise, it is not safe for
// concurrent use.
type Dispatcher struct {
	Config
	Retry func(attempt func() error) // repeats an attempt while its error is transient; may be nil

	sequencer  *sequencer
	feed       *feed            // replaces the sequencer with Spec.HasLedger; otherwise nil
	clock      *watermark.Clock // nil without WatermarkClock
	receiver   *chain.Receiver  // nil without WatermarkClock
	monitor    *timeMonitor     // nil unless timestamps are checked
	grace      format.Grace
	idle       idleState
	reached    watermark.History // see Wait.EndsOnWallClock
	waitEnd    *waitEnd          // nil unless a time is about to close
	expiry     *expiry           // nil without Spec.Expiry
	jumps      []inputJumps      // by input; nil without Wait.DoubtsJumps
	partitions int               // of the inputs at the takeover; 0 without a module
	ended      []bool            // whether each input's time is known to have ended
	streamTime int64             // the highest event time so far, or the watermark, in Unix milliseconds
	last       keystate.Position // the last dispatched record; its offset is -1 before the first
	written    time.Time         // the timestamp of the last polled record; only with Spec.Untimed
}

// Config connects a dispatcher to its partition.
type Config struct {
	Spec         *call.Spec
	Partition    owned.Partition
	Inputs       *keystate.Inputs
	Machine      *call.MachineClock
	Notices      *Notices // shared by the flow's partitions
	End          *call.EndOfTime
	Run          *bounded.Partition // nil unless the run is bounded
	ReservesKeys bool               // the partition has collections, so keys must not start with format.KeyPrefix
	StoredLedger []byte             // the value of the record format.LedgerKey; nil if there is none
	TieRanks     []int              // see call.Env

	Count       func(record *kgo.Record, events int)                          // see chain.Alignment.Count
	Offer       func(events []call.Task, clock int64, last keystate.Position) // see core.Core.Offer
	Progress    func() (taken []int64, nextTimer int64)                       // see core.Status.Taken and timer.Index.Earliest
	StoredGrace func() (StoredGrace, error)                                   // examines the snapshots
}

// New starts the clock at the committed times, and offers it.
func New(config Config) (*Dispatcher, error) {
	d := &Dispatcher{Config: config, sequencer: newSequencer(config.Inputs), last: keystate.Position{Offset: -1}}
	if placement := d.Partition.Placement(); placement != nil {
		d.partitions = placement.Partitions()
	}
	if err := d.startFeed(); err != nil {
		return nil, err
	}
	d.startEnd()
	d.startClock()
	if err := d.startGrace(); err != nil {
		return nil, err
	}
	d.startExpiry()
	d.publish(nil)
	d.startMonitor()
	return d, nil
}

// taskBatches holds the memory in which events are queued.
var taskBatches limits.SlicePool[call.Task]

// RecycleTasks takes back a slice that was offered, whose items must be zero.
func RecycleTasks(tasks []call.Task) { taskBatches.Put(tasks) }

// Dispatch gives each event its key, times and position, and offers them together with the clock. After an error it offers
// nothing, and nothing more may be committed. With Spec.HasLedger, it may leave records to Feed.
func (d *Dispatcher) Dispatch(records []*kgo.Record) error {
	if d.Spec.Time.HasOnlyRows() && len(records) > 0 {
		d.written = records[len(records)-1].Timestamp
	}
	if d.feed != nil {
		d.feed.add(records)
		return d.Feed()
	}

	tasks := taskBatches.Get(len(records))
	now, latest := d.wallClock()
	for _, record := range records {
		if d.Spec.ReadsManagedLinks() && pack.Is(record) {
			return errNeedsLedger
		}
		d.Count(record, 1)

		var t call.Task
		isEvent, err := d.examine(&t, record, now, latest)
		if err != nil {
			return err
		}
		d.place(&t, now)
		if isEvent {
			d.applyExpiry(&t, latest)
			tasks = append(tasks, t)
		}
	}

	d.declareQuietTimes(now)
	d.declareJumps()
	d.publish(tasks)
	return nil
}

// wallClock returns the present, and the latest time that it can be on the wall clock.
func (d *Dispatcher) wallClock() (now, latest time.Time) {
	now = d.Machine.Now()
	_, latest = d.Machine.Bounds(now)
	if d.Machine.Simulated != nil { // it may be on either side of the real clock
		latest = wait.Later(latest, time.Now())
	}
	return now, latest
}

// examine fills an empty task with a record's key and times, moves the clock, and judges whether the event is late. An error
// ends the ownership.
func (d *Dispatcher) examine(t *call.Task, record *kgo.Record, now, latest time.Time) (isEvent bool, _ error) {
	t.Event = record
	t.Source = d.Inputs.SourceOf(record)
	t.Bytes = limits.SizeOf(record)

	isEvent = d.prepare(t, latest)
	if t.Err != nil && failure.IsTransient(t.Err) && d.Retry != nil {
		*t = d.prepareAgain(*t, latest)
	}
	if t.Err != nil && failure.IsTransient(t.Err) {
		return false, d.Spec.AsError(failure.OfEvent(record, t.Key, 1, t.Err))
	}
	if t.Err != nil && failure.IsFatal(t.Err) {
		return false, t.Err
	}

	if d.clock == nil {
		t.InputTime = max(d.streamTime, t.EventTime)
	}
	if !isEvent || t.Untimed {
		return isEvent, nil
	}
	if d.monitor != nil {
		d.monitor.observe(t, now, latest)
	}
	d.judgeLateness(t)
	return true, nil
}

// place gives an examined record its position, which holds the stream time before it. The task and d.last hold the time after it.
func (d *Dispatcher) place(t *call.Task, now time.Time) {
	before := d.streamTime
	timestamp := t.EventTime
	if d.clock != nil {
		input := int(t.Source.Input)
		isIgnored := d.Spec.Time.IgnoresFuture() && d.clock.IsAhead(input) // a fast clock must not keep its input from being idle
		if !isIgnored {
			d.clock.Touch(input, now)
		}
		d.streamTime = d.clock.Watermark()
		timestamp = d.clock.Time(input)
	} else {
		d.streamTime = t.InputTime
	}
	t.Position = d.sequencer.add(t.Source, timestamp)
	t.Position.StreamTime = before
	t.StreamTime = d.timerClock()
	d.last = t.Position
	d.last.StreamTime = d.streamTime
}

// publish offers tasks, if any, and the clock. A watermark is declared before any timer can fire by it.
func (d *Dispatcher) publish(tasks []call.Task) {
	if d.clock != nil {
		d.streamTime = d.offeredWatermark()
		d.observeInputTimes()
		d.Partition.RaiseWatermark(d.streamTime)
	}
	clock := d.timerClock()
	if d.expiry != nil {
		clock = d.declareExpiry()
	}
	if d.feed == nil || d.feed.needsLookAhead {
		d.Spec.LookAhead(tasks, clock)
	}
	d.Offer(tasks, clock, d.last)
}

// prepare determines the key and the times of a record, and moves the watermark clock. It returns false for
// a watermark record, which needs no fold. Timestamps are validated against now.
func (d *Dispatcher) prepare(t *call.Task, now time.Time) (isEvent bool) {
	input := int(t.Source.Input)
	if d.clock != nil && d.clock.IsUntimed(input) {
		return d.prepareUntimed(t, now)
	}
	if format.IsWatermarkRecord(t.Event) {
		t.Err = d.announce(input, t.Event, now)
		return t.Err != nil
	}
	rekey := d.Spec.RekeyOf(t.Event.Topic)
	if rekey == nil {
		t.Key, t.Err = d.keyOf(t.Event)
	}
	if !d.Spec.ChecksTimestamps() && !link.IsOrdered(t.Event) {
		t.EventTime = t.Event.Timestamp.UnixMilli()
		return true
	}
	if rekey == nil && len(t.Key) == 0 {
		return true
	}
	times, err := d.Spec.TimesOf(t.Event, now)
	t.EventTime = times.EventTime
	t.Rekeyed = times.IsRekeyed
	t.Decoded = times.Decoded
	t.Err = err
	_, isEstimated := times.Decoded.(call.Estimated)
	switch {
	case err != nil || d.clock == nil:
		return true
	case isEstimated:
		t.InputTime = d.clock.Time(input)
	case t.Rekeyed:
		d.receiver.AnnounceEvent(input, t.Event, now.Add(d.Spec.MaxClockSkew))
		t.InputTime = d.clock.Rekeyed(input, times.Rekeyed)
	case d.Spec.Time.IgnoresFuture():
		t.InputTime = d.clock.EventUpTo(input, d.credibleTime(input, t.EventTime, now), now.UnixMilli())
	default:
		t.InputTime = d.clock.Event(input, t.EventTime)
	}
	if t.InputTime >= format.EndOfTime {
		t.Err = call.ErrAfterEnd
	} else if rekey != nil {
		t.Forwarded, t.Key, t.Err = d.Spec.Forward(rekey, t)
	} else {
		t.Err = d.checkEvent(t)
	}
	return true
}

// checkEvent applies Spec.CheckEvent.
func (d *Dispatcher) checkEvent(t *call.Task) error {
	if d.Spec.CheckEvent == nil {
		return nil
	}

	var err error
	t.Decoded, err = d.Spec.CheckEvent(t.Event, t.EventTime, t.Decoded, d.partitions)
	if err != nil {
		return failure.Fatal(err) // Dispatch looks for a transient cause first
	}
	return nil
}

// prepareAgain repeats prepare while user code fails with a transient error.
func (d *Dispatcher) prepareAgain(t call.Task, now time.Time) call.Task {
	calls := 1
	d.Retry(func() error {
		calls++
		d.prepare(&t, now)
		if t.Err == nil {
			return nil
		}
		return d.Spec.AsError(failure.OfEvent(t.Event, call.ReportedKey(t.Key, t.Event), calls, t.Err))
	})
	return t
}

// judgeLateness marks an event that is behind the grace period as late, unless Spec.Admits takes it at the
// earliest time that is not.
func (d *Dispatcher) judgeLateness(t *call.Task) {
	if !d.Spec.Time.JudgesLateness() || t.Err != nil {
		return
	}

	var cutoff int64
	cutoff, t.InputTime, t.Waited = d.Spec.Time.Place(&d.grace, t.InputTime)

	// The event may be after the noted end of its log. That time could then be announced before the event has committed.
	if d.waitEnd != nil && t.EventTime < d.waitEnd.time {
		d.waitEnd = nil
	}

	if t.EventTime >= cutoff {
		return
	}
	place, isAdmitted := d.Spec.Time.Admit(t.Event, t.EventTime, cutoff)
	if !isAdmitted {
		t.Late = true
		return
	}
	t.Behind = place - t.EventTime
	t.EventTime = place
}

// keyOf calls Spec.Key. A panic is returned as an error, which fails only this event.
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

// ErrReservedKey fails an event whose key could collide with the records of collections.
var ErrReservedKey = fmt.Errorf("the key starts with %q, which is reserved in a service with collections", format.KeyPrefix)

// announce applies a watermark record. A time in the future counts only up to Spec.MaxClockSkew.
func (d *Dispatcher) announce(input int, record *kgo.Record, now time.Time) error {
	if d.clock == nil {
		w, err := link.WatermarkOf(record)
		if err == nil && w.Partitions > 1 && d.Spec.Time.Clock() == timing.StreamClock {
			d.reportUnorderedLink(record.Topic)
		}
		return err
	}
	return d.receiver.Announce(input, record, now.Add(d.Spec.MaxClockSkew))
}
