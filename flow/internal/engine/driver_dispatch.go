package engine

import (
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/link"
	"github.com/kafkafence/persistence/flow/internal/watermark"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/stall"
	"github.com/kafkafence/persistence/internal/usercode"
	"github.com/kafkafence/persistence/internal/wait"
)

// dispatcher routes a partition's events to the workers of their keys, and limits the memory used by
// events that are not folded yet and by uncommitted results. Only the driver's loop uses it.
type dispatcher struct {
	spec         *Spec
	sequencer    *sequencer
	workers      workerSet
	machine      *machineClock
	clock        *watermark.Clock // nil without WatermarkClock
	monitor      *timeMonitor     // nil unless timestamps are checked
	receiver     *linkReceiver    // nil without WatermarkClock
	onWatermark  func(int64)      // called before any timer can fire by a watermark
	reservesKeys bool             // the partition has collections, so keys must not start with format.KeyPrefix

	onUnorderedLink func(topic string)      // see driver.reportUnorderedLink
	retry           func(call func() error) // repeats a call while its error is transient; nil in a TestDriver
	grace           format.Grace

	load       loadShare
	dispatched int64    // number of events dispatched so far
	streamTime int64    // the highest event time so far, or the watermark, in Unix milliseconds
	last       position // the last dispatched event; its offset is -1 before the first
	throttled  bool     // the workers are paused until a commit frees buffered bytes
	err        error    // why an input must not be read any further; ends the flow
}

// taskBatches holds the memory in which events are queued at the workers.
var taskBatches slicePool[task]

// dispatch assigns positions and times to records, and enqueues each event at the worker of its key. It
// also passes the clock to all workers. If it sets d.err, it enqueues nothing, and nothing more may be committed.
func (d *dispatcher) dispatch(records []*kgo.Record) {
	batches := make([][]task, len(d.workers))
	for i := range batches {
		batches[i] = taskBatches.get(len(records) / len(batches) * 9 / 8)
	}
	now := d.machine.now()
	_, latest := d.machine.bounds(now)
	if d.machine.simulated != nil { // it may be on either side of the real clock
		latest = wait.Later(latest, time.Now())
	}
	for _, record := range records {
		t := task{event: record, source: d.sequencer.sourceOf(record), bytes: sizeOf(record)}
		input, before := int(t.source.input), d.streamTime
		isEvent := d.prepare(&t, latest)
		if t.err != nil && isTransient(t.err) && d.retry != nil {
			t = d.prepareAgain(t, latest)
		}
		if t.err != nil && isTransient(t.err) {
			d.err = d.spec.AsError(eventFailure(record, t.key, 1, t.err))
			return
		}
		if t.err != nil && endsTheFlow(t.err) {
			d.err = t.err
			return
		}
		timestamp := t.eventTime
		if d.clock != nil {
			d.clock.Touch(input, now)
			d.streamTime, timestamp = d.clock.Watermark(), d.clock.Time(input)
		} else {
			d.streamTime = max(d.streamTime, t.eventTime)
			t.inputTime = d.streamTime
		}
		// The event's position holds the stream time before the event; its task and d.last hold the time
		// after it.
		t.position = d.sequencer.add(t.source, timestamp)
		t.position.streamTime, t.streamTime = before, d.spec.timerClock(d.streamTime)
		d.last = position{t.position.offset, t.position.epoch, d.streamTime}
		if isEvent {
			if d.monitor != nil {
				d.monitor.observe(&t, now, latest)
			}
			d.judgeLateness(&t)
			i := shard(t.key, len(d.workers))
			batches[i], d.dispatched = append(batches[i], t), d.dispatched+1
		}
	}
	if d.clock != nil {
		d.streamTime = d.clock.Watermark()
		d.onWatermark(d.streamTime)
	}
	for i, w := range d.workers {
		w.enqueue(batches[i], d.streamTime, d.last.offset)
	}
}

// prepare determines the key and the times of a record, and moves the watermark clock. It returns false for
// a watermark record, which needs no fold. Timestamps are validated against now.
func (d *dispatcher) prepare(t *task, now time.Time) (isEvent bool) {
	input := int(t.source.input)
	if format.IsWatermarkRecord(t.event) {
		t.err = d.announce(input, t.event, now)
		return t.err != nil
	}
	rekey := d.spec.rekeyOf(t.event.Topic)
	if rekey == nil {
		t.key, t.err = d.keyOf(t.event)
	}
	if !d.spec.checksTimestamps() && !link.IsOrdered(t.event) {
		t.eventTime = t.event.Timestamp.UnixMilli()
		return true
	}
	if rekey == nil && len(t.key) == 0 {
		return true
	}
	times, err := d.spec.timesOf(t.event, now)
	switch t.eventTime, t.rekeyed, t.err = times.EventTime, times.rekeyed, err; {
	case err != nil || d.clock == nil:
		return true
	case t.rekeyed:
		d.receiver.announceEvent(input, t.event, now.Add(d.spec.MaxClockSkew))
		t.inputTime = d.clock.Rekeyed(input, times.Rekeyed)
	default:
		t.inputTime = d.clock.Event(input, t.eventTime)
	}
	if t.inputTime >= format.EndOfTime {
		t.err = errAfterEnd
	} else if rekey != nil {
		t.forwarded, t.key, t.err = d.spec.forward(rekey, t)
	}
	return true
}

// prepareAgain repeats prepare while user code fails with a transient error.
func (d *dispatcher) prepareAgain(t task, now time.Time) task {
	d.retry(func() error {
		d.prepare(&t, now)
		return t.err
	})
	return t
}

// judgeLateness marks an event that is behind the grace period as late, unless a step of a job takes it at the
// earliest time that is not.
func (d *dispatcher) judgeLateness(t *task) {
	if !d.spec.judgesLateness() || t.err != nil {
		return
	}
	switch cutoff := d.grace.Cutoff(t.inputTime); {
	case t.eventTime >= cutoff:
	case d.spec.Step != nil && d.spec.Step.Admits(t.event, t.eventTime, cutoff):
		t.behind = cutoff - t.eventTime
		t.eventTime = cutoff
	default:
		t.late = true
	}
}

// keyOf calls Spec.Key. A panic is returned as an error, which fails only this event.
func (d *dispatcher) keyOf(event *kgo.Record) (key []byte, err error) {
	err = usercode.Guard(func() error {
		key = d.spec.Key(event)
		return nil
	})
	if d.reservesKeys && format.HasKeyPrefix(key) {
		return nil, errReservedKey
	}
	return key, err
}

var errReservedKey = fmt.Errorf("the key starts with %q, which is reserved in a service with collections", format.KeyPrefix)

// announce applies a watermark record. A time in the future counts only up to Spec.MaxClockSkew.
func (d *dispatcher) announce(input int, record *kgo.Record, now time.Time) error {
	if d.clock == nil {
		w, err := link.WatermarkOf(record)
		if err == nil && w.Partitions > 1 && d.spec.Clock == StreamClock {
			d.onUnorderedLink(record.Topic)
		}
		return err
	}
	return d.receiver.announce(input, record, now.Add(d.spec.MaxClockSkew))
}

// setStreamTime sets the initial stream time. The workers must not run yet.
func (d *dispatcher) setStreamTime(streamTime int64) {
	d.streamTime = streamTime
	for _, w := range d.workers {
		w.inbox.streamTime = streamTime
	}
}

// pauseReason returns why polling must pause, or nil: too many events are unfinished, or too many keys wait for
// a commit.
func (d *dispatcher) pauseReason() *stall.Wait {
	keys := int64(0)
	for _, w := range d.workers {
		keys += w.buffer.backlog.Load()
	}
	if limit := d.inFlightLimit(); limit != nil || keys < 2*maxKeysPerCommit {
		return limit
	}
	return waitChangedKeys
}

// inFlightLimit returns the limit that the unfinished events have reached, or nil. An event is finished once it
// is folded, even if it is not committed yet. An event without a key is unfinished until its dead letter is
// committed.
func (d *dispatcher) inFlightLimit() *stall.Wait {
	events, bytes := d.dispatched, int64(0)
	for _, w := range d.workers {
		events -= w.inbox.done.Load()
		bytes += w.inbox.bytes.Load()
	}
	switch memberFull := d.load.set(bytes + events*eventOverhead); {
	case events >= int64(d.spec.MaxInFlight):
		return waitMaxInFlight
	case bytes >= maxBytesInFlight:
		return waitEventBytes
	case memberFull:
		return waitMemberLoad
	}
	return nil
}

// applyBackpressure pauses the workers while they buffer maxBufferedBytes or more, and resumes them
// afterwards.
func (d *dispatcher) applyBackpressure() {
	buffered := int64(0)
	for _, w := range d.workers {
		buffered += w.buffer.bufferedBytes.Load()
	}
	if throttled := buffered >= maxBufferedBytes; throttled != d.throttled {
		d.throttled = throttled
		for _, w := range d.workers {
			w.buffer.throttled.Store(throttled)
			wait.Notify(w.wake)
		}
	}
}
