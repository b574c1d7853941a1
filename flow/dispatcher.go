package flow

import (
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/wait"
)

// dispatcher routes a partition's events to the workers of their keys, and limits the memory used by
// events that are not folded yet and by uncommitted results. Only the driver's loop uses it.
type dispatcher[S any] struct {
	spec      *Spec[S]
	sequencer *sequencer
	workers   workerSet[S]

	dispatched int64    // number of events dispatched so far
	streamTime int64    // highest event timestamp so far, in Unix milliseconds
	last       position // the last dispatched event; its offset is -1 before the first
	throttled  bool     // the workers are paused until a commit frees buffered bytes
}

// maxBufferedBytes is the approximate limit on a partition's uncommitted outputs and events retained
// for replay. It allows one transaction to be in flight while the next is built.
const maxBufferedBytes = 2 * maxBytesInFlight

// setStreamTime sets the initial stream time. The workers must not run yet.
func (d *dispatcher[S]) setStreamTime(streamTime int64) {
	d.streamTime = streamTime
	for _, w := range d.workers {
		w.inbox.streamTime = streamTime
	}
}

// keyOf calls Spec.Key. A panic is returned as an error, which fails only this event.
func (d *dispatcher[S]) keyOf(event *kgo.Record) (key []byte, err error) {
	err = guard(func() error {
		key = d.spec.Key(event)
		return nil
	})
	return key, err
}

// dispatch assigns positions and stream times to events, and enqueues each at the worker of its key.
func (d *dispatcher[S]) dispatch(events []*kgo.Record) {
	batches := make([][]task, len(d.workers))
	for i := range batches {
		batches[i] = make([]task, 0, len(events)/len(batches)*5/4) // capacity 0, and so no allocation, for small polls
	}
	for _, e := range events {
		key, keyErr := d.keyOf(e)
		i := shard(key, len(d.workers))
		at, source := d.sequencer.add(e)
		// The event's position holds the stream time before the event; its task and d.last hold the time
		// after it.
		at.streamTime, d.streamTime = d.streamTime, max(d.streamTime, e.Timestamp.UnixMilli())
		batches[i] = append(batches[i], task{e, at, source, key, d.streamTime, sizeOf(e), keyErr})
		d.last = position{at.offset, at.epoch, d.streamTime}
	}
	d.dispatched += int64(len(events))
	for i, w := range d.workers {
		w.enqueue(batches[i], d.streamTime, d.last.offset)
	}
}

// full reports whether polling must pause, because too many keys wait for a commit or too many
// events are unfinished.
func (d *dispatcher[S]) full() bool {
	keys := int64(0)
	for _, w := range d.workers {
		keys += w.buffer.backlog.Load()
	}
	return keys >= 2*maxKeysPerCommit || d.atInFlightLimit()
}

// atInFlightLimit reports whether the unfinished events have reached Spec.MaxInFlight or
// maxBytesInFlight. An event is finished once it is folded, even if it is not committed yet. An
// event without a key is unfinished until its dead letter is committed.
func (d *dispatcher[S]) atInFlightLimit() bool {
	events, bytes := d.dispatched, int64(0)
	for _, w := range d.workers {
		events -= w.inbox.done.Load()
		bytes += w.inbox.bytes.Load()
	}
	return events >= int64(d.spec.MaxInFlight) || bytes >= maxBytesInFlight
}

// applyBackpressure pauses the workers while they buffer maxBufferedBytes or more, and resumes them
// afterwards.
func (d *dispatcher[S]) applyBackpressure() {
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
