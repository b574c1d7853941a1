package dispatch

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/dispatch/queue"
	"github.com/kafkafence/persistence/internal/engine/eventtime/arrival"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/format"
)

// This file dispatches the records of a flow with call.Spec.HasLedger. One poll of packs can have far more events than the scheduler
// should keep, so OfferBuffered reads the records as the scheduler has room:
//
//	poll -> unread records -> queue, if the flow is in time order -> scheduler
//
// A record that is not a pack counts as a pack of one.

// linkBuffer keeps the polled records of links until the scheduler has room for their events.
type linkBuffer struct {
	ledger      *ledger.Ledger
	queue       queue.Queue
	backlog     *backlog
	sortsEvents bool
	memory      *budget.Loan // the memory of unread and queue
	memoryLimit int          // what the budget allows for memory

	batchesByKey bool
	linger       linger       // the unread records that wait for more; only if batchesByKey
	traffic      liveDetector // tells live traffic, which must not linger, from a backlog; only if batchesByKey

	unread      []*kgo.Record
	unreadBytes int

	previousTasks int // the size of the last offer that had events

	// These are the next offer.
	tasks          []call.Task
	ledgerEvents   []ledger.Event
	keyBatches     *keyBatches // nil unless batchesByKey, and between offers
	needsLookAhead bool        // the queue's order does not suffice for the tasks; see call.Spec.LookAhead
}

// eventsPerOffer is the number of events at which an offer is complete.
const eventsPerOffer = 1024

// resumeLinkBuffer continues the stored ledger. It returns nil for a flow without one.
func resumeLinkBuffer(c *Config) (*linkBuffer, error) {
	if !c.Spec.HasLedger {
		if c.StoredLedger != nil { // only the ledger says which events of the uncommitted records are already folded
			return nil, errNeedsLedger
		}
		return nil, nil
	}

	stored, err := ledger.Parse(c.StoredLedger)
	if err != nil {
		return nil, fmt.Errorf("flow: the ledger of partition %d cannot be read, so it is unknown which events of %s are processed: %w; %s",
			c.Partition.ID(), c.Partition.Topic(), err, damageRemedy)
	}

	var topics []string
	for _, in := range c.Inputs.All {
		topics = append(topics, in.Topic)
	}

	buffer := &linkBuffer{
		ledger:      ledger.New(stored, topics, c.Inputs.ResumedAfter()),
		sortsEvents: c.Spec.Time.SortsNewEvents(),
		memory:      c.Partition.OpenLoan(),
	}
	buffer.batchesByKey = c.Spec.FoldsInKeyBatches && !buffer.sortsEvents
	buffer.backlog = newBacklog(buffer.ledger, topics)
	c.Partition.ReportBacklog(buffer.backlog)
	return buffer, nil
}

const damageRemedy = `if a newer release wrote it, upgrade the library; otherwise give the step a new name, which abandons its state ` +
	`(see "Replacing a step" in docs/jobs/changes.md)`

var errNeedsLedger = errors.New("flow: the snapshot topic has the ledger of a job's step, which only that step can continue; " +
	"run the job, or give this flow its own snapshot topic")

func (buffer *linkBuffer) add(records []*kgo.Record) {
	buffer.unread = append(buffer.unread, records...)
	buffer.unreadBytes += limits.Footprint(records)
	buffer.updateMemoryBudget()
}

func (buffer *linkBuffer) takeUnread() *kgo.Record {
	record := buffer.unread[0]
	buffer.unreadBytes -= limits.Footprint(buffer.unread[:1])
	buffer.unread[0] = nil // the slice must not keep the record alive
	buffer.unread = buffer.unread[1:]
	return record
}

// updateMemoryBudget reports the memory of the queue and the unread records to the member's budget, and limits the queue to what the budget allows.
func (buffer *linkBuffer) updateMemoryBudget() {
	buffer.memoryLimit = buffer.memory.Set(buffer.queue.Bytes() + buffer.unreadBytes)
	buffer.queue.SetLimit(buffer.memoryLimit)
}

// addUnread keeps the records of a poll for OfferBuffered. If the events of a key can share a call, it also updates the
// statistics from which remainingLinger decides whether the records are part of a backlog and should wait for more.
func (d *Dispatcher) addUnread(records []*kgo.Record) {
	buffer := d.linkBuffer
	if len(buffer.unread) == 0 {
		buffer.linger = linger{}
	}
	buffer.add(records)

	if buffer.batchesByKey {
		now := d.Machine.Now()
		buffer.linger.add(records, now)
		buffer.traffic.observe(now, d.ageOfUnread(now))
	}
}

// ageOfUnread returns how long ago the newest unread events would have arrived without a backlog.
func (d *Dispatcher) ageOfUnread(now time.Time) time.Duration {
	expected := d.ExpectedArrival()
	if !d.Spec.Time.HasOnlyRows() { // ExpectedArrival covers only the events that were read, which may have been long before these
		expected = wait.Later(expected, time.UnixMilli(d.linkBuffer.linger.newest).Add(d.Spec.LiveAge))
	}
	return now.Sub(expected)
}

// remainingLinger returns how much longer the polled records wait for more, if the result is positive.
func (d *Dispatcher) remainingLinger() time.Duration {
	buffer := d.linkBuffer
	mayLinger := buffer != nil && buffer.batchesByKey && !d.Spec.IsAwaited // lookups would wait too
	if !mayLinger || buffer.traffic.isLive || len(buffer.unread) == 0 {
		return 0
	}

	now := d.Machine.Now()
	return buffer.linger.remaining(now, d.ageOfUnread(now), buffer.memoryLimit)
}

// CanOfferBuffered reports whether polled records or queued events are ready for OfferBuffered. Polling must then pause. If
// records wait for more instead, askAgainIn is positive. Both results come from one reading of the clock, because records can
// begin and cease to linger as time passes.
//
// It first brings the queue's clock up to date, and if no work is left, notes that for stall detection.
func (d *Dispatcher) CanOfferBuffered() (isReady bool, askAgainIn time.Duration) {
	buffer := d.linkBuffer
	if buffer == nil {
		return len(d.arrivals.postponed) > 0 && !d.arrivals.awaitsScan, 0
	}

	d.advanceQueue(d.Machine.Now())
	if len(buffer.unread) > 0 || buffer.queue.HasNext() {
		rest := max(d.remainingLinger(), 0)
		return rest == 0, rest
	}

	buffer.backlog.noteIdle()
	return false, 0
}

func (d *Dispatcher) advanceQueue(now time.Time) {
	d.linkBuffer.queue.Advance(d.Spec.Time.TimerClock(d.clock.Watermark()), now)
}

// OfferBuffered passes the next batch of events to the scheduler, together with the clock. The events come from records that
// Dispatch has kept: because they waited for the scan of an outage, or because a poll of packs can have more
// events than the scheduler should keep. After an error, nothing more may be committed.
func (d *Dispatcher) OfferBuffered() error {
	if records := d.arrivals.postponed; len(records) > 0 {
		d.arrivals.postponed = nil
		return d.Dispatch(records)
	}

	buffer := d.linkBuffer
	now, latest := d.wallClock()
	d.advanceQueue(now)

	// Events that bypass the queue are not sorted. For the others, dequeueNext decides.
	buffer.needsLookAhead = !buffer.sortsEvents
	if buffer.batchesByKey {
		buffer.keyBatches = keyBatchesPool.Get().(*keyBatches)
	}

	// Due events come before new records, which would only make the queue longer.
	for !d.offerIsComplete() {
		if buffer.queue.HasNext() {
			d.dequeueNext()
			continue
		}
		if len(buffer.unread) == 0 {
			break
		}

		if err := d.readRecord(buffer.takeUnread(), now, latest); err != nil {
			return err
		}

		// The record may have made events due, or the queue too large. HasNext must know both before another is read.
		d.advanceQueue(now)
		buffer.updateMemoryBudget()
	}
	buffer.updateMemoryBudget() // returns the memory of the events that have left the queue
	if buffer.batchesByKey {
		buffer.keyBatches.assign(buffer.tasks)
		buffer.keyBatches = nil
	}

	// The offer ends with a position of its own, so that the offsets and the links' time advance even without an event.
	d.nextPosition(d.offeredWatermark())
	buffer.backlog.noteOffer(d.lastPosition.Offset, buffer.queue.Len())
	buffer.ledger.Offer(buffer.ledgerEvents)
	clear(buffer.ledgerEvents) // the ledger has copied them, and the slice must not keep their records alive
	buffer.ledgerEvents = buffer.ledgerEvents[:0]

	buffer.previousTasks = cmp.Or(len(buffer.tasks), buffer.previousTasks)
	d.offerWithClock(buffer.tasks)
	buffer.tasks = nil
	return nil
}

// offerIsComplete reports whether the next batch of events for the scheduler is full. If the events of a key share a
// call, the batch may grow beyond the usual size, as far as memory allows, so that each call gets more events.
func (d *Dispatcher) offerIsComplete() bool {
	buffer := d.linkBuffer
	if len(buffer.ledgerEvents) < min(eventsPerOffer, d.Spec.MaxInFlight) {
		return false
	}
	if !buffer.batchesByKey {
		return true
	}

	bytes := buffer.keyBatches.bytes + len(buffer.tasks)*limits.EventOverhead
	return len(buffer.ledgerEvents) >= maxOfferEvents || len(buffer.tasks) >= maxOfferTasks || bytes >= buffer.memoryLimit
}

// offeredWatermark returns the watermark that the scheduler may see. It does not pass an event in the queue.
func (d *Dispatcher) offeredWatermark() int64 {
	if d.linkBuffer == nil {
		return d.clock.Watermark()
	}
	return min(d.clock.Watermark(), d.linkBuffer.queue.Earliest())
}

// readRecord registers a polled record, which may be a pack of many events, with the ledger, and advances its input's
// time. Each event that no earlier owner has committed goes to the queue if it must wait for its turn in time
// order, and otherwise into the next batch for the scheduler.
func (d *Dispatcher) readRecord(record *kgo.Record, now, latest time.Time) error {
	buffer := d.linkBuffer
	source := d.Inputs.SourceOf(record)
	input := int(source.Input)
	d.clock.MarkActive(input, now)

	var frames pack.Pack
	var single call.Task
	var err error
	events := 0
	watermark := d.offeredWatermark()
	if pack.Is(record) {
		if frames, err = pack.Parse(record); err != nil {
			return damagedRecordError(record, err)
		}
		events = frames.Len()
		record.Context = nil // traced events are not packed, so a hook's context for the pack belongs to none of them
	} else {
		isEvent, err := d.buildTask(&single, record, now, latest)
		if err != nil {
			return err
		}
		if isEvent {
			events = 1
		}
	}

	d.Count(record, max(events, 1))
	buffer.backlog.noteRead(input, source.Offset, events)

	// The commit point lacks the times that the events of a pack announce, which is safe. A watermark record repeats them.
	point := ledger.CommitPoint{Offset: source.Offset, Epoch: source.Epoch, Time: d.clock.Time(input), Written: record.Timestamp.UnixMilli()}
	entry, err := buffer.ledger.Read(input, point, events)
	if err != nil {
		return damagedRecordError(record, err)
	}

	from := queue.SourceRecord{Record: record, Entry: entry, Input: source.Input, Rank: d.TieRanks[input]}
	var waiting []queue.Event
	take := func(e queue.Event) {
		switch {
		case entry.IsSettled(int(e.Index)): // an earlier owner has committed its fold, so it only moves the clock
		case buffer.batchesByKey && d.addToKeyBatch(&e, &from, latest):
		case d.clock.IsUntimed(input): // a row has no time to wait for
			d.markUntimed(d.addToOffer(&e, &from, watermark, events))
		case !buffer.sortsEvents: // it is folded on arrival, so its call sees the clock after its record
			t := d.addToOffer(&e, &from, watermark, events)
			t.StreamTime = d.Spec.Time.TimerClock(d.clock.Watermark())
			d.expiry.apply(t, latest)
		case e.Task != nil && !d.Spec.IsOrdered(e.Task): // it is late or bad
			d.addToOffer(&e, &from, watermark, 1)
		case e.Task != nil && e.Task.HasArrivalRange: // it waits in its key's state, where the key's timers find it
			d.addToOffer(&e, &from, watermark, events)
		default:
			waiting = append(slices.Grow(waiting, events-int(e.Index)), e)
		}
	}

	if frames != nil {
		err = d.readPack(frames, &from, now, latest, take)
	} else if events > 0 {
		take(queue.Event{Time: single.OrderTime, Task: new(single)})
	}
	buffer.queue.Add(from, waiting)
	return err
}

func damagedRecordError(r *kgo.Record, cause error) error {
	return fmt.Errorf("flow: offset %d of partition %d of link %s cannot be read, and skipping it would lose events: %w; %s",
		r.Offset, r.Partition, r.Topic, cause, damageRemedy)
}

// readPack applies the times and announcements of a pack's events to the clock, and passes each event to
// take. Most events stay encoded. Only an event that needs the full checks of Dispatcher.buildTask is unpacked
// into a record, and has its Task set.
func (d *Dispatcher) readPack(frames pack.Pack, from *queue.SourceRecord, now, latest time.Time, take func(queue.Event)) error {
	input := int(from.Input)
	newest := queue.Event{Time: -1}
	isTimed := !d.clock.IsUntimed(input)
	var start int32
	for index, frame := range frames.Frames() {
		if announced := frame.Announced(); announced != nil {
			d.receiver.AnnounceHeader(input, announced, latest.Add(d.Spec.MaxClockSkew))
		}

		times, key := frame.TimesAndKey()
		e := queue.Event{Time: times.EventTime, Index: int32(index), Start: start}
		start += int32(len(frame))
		isOutOfOrder := isTimed && d.clock.ObserveRekeyed(input, times) > times.EventTime
		hasRange := d.Spec.KeepsDeadlines && frame.Header(arrival.RangeHeader) != nil
		if isOutOfOrder || hasRange || format.HasKeyPrefix(key) { // it may be late, bypass the queue, or fail with ErrReservedKey
			t := new(call.Task)
			if _, err := d.buildTask(t, frame.Record(from.Record), now, latest); err != nil {
				return err
			}
			e.Time = t.OrderTime
			e.Task = t
		} else if e.Time > newest.Time {
			newest = e
		}
		take(e)
	}

	if isTimed && newest.Time >= 0 { // of the punctual events, the monitor remembers only this one
		var t call.Task
		fillTask(&t, &newest, from)
		d.Reporter.observe(&t, now, latest)
	}
	return nil
}

// fillTask copies an event's record, key, source offset and times into an empty task. The caller assigns the
// position. An event without its own Task is still in its pack, and therefore comes from a link.
func fillTask(t *call.Task, e *queue.Event, from *queue.SourceRecord) {
	if e.Task != nil { // buildTask has checked it
		*t = *e.Task
		return
	}

	t.Event = from.Record
	t.Frame = from.Frame(*e)
	t.Source = keystate.InputOffset{Offset: from.Record.Offset, Epoch: from.Record.LeaderEpoch, Input: from.Input}
	_, t.Key = t.Frame.TimesAndKey()
	t.OrderTime = e.Time
	t.InputTime = e.Time
	t.Bytes = len(t.Frame)
	t.FromLink = true
}

// dequeueNext moves an event from the queue to the next offer.
func (d *Dispatcher) dequeueNext() {
	buffer := d.linkBuffer

	// The watermark is read while the event is still queued. Otherwise it could pass the event, and later timers would fire first.
	watermark := d.offeredWatermark()
	expected := buffer.queue.Len()
	e, from, isDue := buffer.queue.Next()

	t := d.addToOffer(&e, &from, watermark, expected)

	// The event has waited for its turn, so its call sees the event time as the present.
	t.InputTime = t.OrderTime

	// The queue has spilled this event, because it is too full or has kept it too long. The event waits in its key's state instead.
	if !isDue {
		return
	}

	// Due events leave the queue in time order, so MarkSorted lets them be folded at once, without being stored first.
	isMarkEnough := d.Spec.MarkSorted(t)
	if !isMarkEnough {
		buffer.needsLookAhead = true
	}
}

// addToKeyBatch adds an event to its key's task in the next offer. If it returns false, the caller must give the event a task.
func (d *Dispatcher) addToKeyBatch(e *queue.Event, from *queue.SourceRecord, wall time.Time) bool {
	buffer := d.linkBuffer
	batches := buffer.keyBatches
	var frame pack.Frame
	var key []byte
	if e.Task != nil {
		key = e.Task.Key
	} else {
		frame = from.Frame(*e)
		_, key = frame.TimesAndKey()
	}

	// The position is the one that nextPosition assigns below. It is not taken yet, because the event may not join.
	entry := buffer.ledger.Event(from.Entry, int(e.Index), key, d.lastPosition.Offset+1)

	// An event with its own task may be late or bad, which a batched event cannot express. So it neither joins a batch nor begins one.
	index, isJoinable := batches.joinableTasks[entry.KeyHash()]
	if e.Task != nil || !isJoinable || !d.fitsKeyBatch(index, key, from) {
		batches.noteTask(entry.KeyHash(), e.Task == nil)
		return false
	}

	t := &buffer.tasks[index]
	position := d.nextPosition(t.Position.StreamTime)
	event := call.BatchedEvent{Frame: frame, Pack: from.Record, InputTime: t.InputTime, PositionDelta: int32(position.Offset - t.Position.Offset), Input: int16(from.Input)}
	if !t.Untimed {
		event.InputTime = d.expiry.inputTime(e.Time, wall)
	}
	batches.add(index, event)
	buffer.ledgerEvents = append(buffer.ledgerEvents, entry)
	return true
}

func (d *Dispatcher) fitsKeyBatch(index int32, key []byte, from *queue.SourceRecord) bool {
	t := &d.linkBuffer.tasks[index]
	hasRoom := d.linkBuffer.keyBatches.counts[index] < maxBatchedEvents

	// The task was found by a hash, so it may be another key's. A batched event has no Untimed of its own, so it must agree with the task's.
	return hasRoom && bytes.Equal(t.Key, key) && t.Untimed == d.clock.IsUntimed(int(from.Input))
}

// addToOffer adds an event to the next offer, and returns its task. watermark is that before the event. expected is about how many
// events may follow.
func (d *Dispatcher) addToOffer(e *queue.Event, from *queue.SourceRecord, watermark int64, expected int) *call.Task {
	buffer := d.linkBuffer
	if buffer.tasks == nil { // the previous offer has taken the slice
		buffer.tasks = taskBatches.Get(buffer.expectedTasks(expected))
	}
	buffer.tasks = taskBatches.Extend(buffer.tasks)
	t := &buffer.tasks[len(buffer.tasks)-1]

	fillTask(t, e, from)
	t.Position = d.nextPosition(watermark)
	t.StreamTime = d.Spec.Time.TimerClock(watermark)
	buffer.ledgerEvents = append(buffer.ledgerEvents, buffer.ledger.Event(from.Entry, int(e.Index), t.Key, t.Position.Offset))
	return t
}

// expectedTasks returns the room to allocate for an offer, given the events of one record.
func (buffer *linkBuffer) expectedTasks(eventsPerRecord int) int {
	events := min(eventsPerRecord*(1+len(buffer.unread)), 2*eventsPerOffer)
	if buffer.batchesByKey { // there is one task per key, and the budget does not count unused room
		return min(events, buffer.previousTasks)
	}
	return events
}

// nextPosition returns a new position. No event from there on is ordered before the given watermark.
func (d *Dispatcher) nextPosition(watermark int64) keystate.Position {
	d.lastPosition = keystate.Position{Offset: max(d.lastPosition.Offset+1, d.Inputs.FirstPosition()), StreamTime: watermark}
	return d.lastPosition
}
