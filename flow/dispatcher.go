package flow

import (
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/wait"
)

// dispatcher routes a partition's events to the workers of their keys, and limits the memory used by
// unfolded events and uncommitted results. Only the driver's loop uses it.
type dispatcher[S any] struct {
	spec      *Spec[S]
	sequencer *sequencer
	workers   workerSet[S]

	dispatched int64    // number of events dispatched so far
	streamTime int64    // highest event timestamp so far, in Unix milliseconds
	last       position // the last dispatched event; its offset is -1 before the first
	throttled  bool     // the workers are paused until a commit frees buffered bytes
}

// maxBufferedBytes is about how many bytes of outputs, and of events that may have to be folded again, a partition keeps until they
// are committed: enough for one transaction, and for the next one to be made meanwhile.
const maxBufferedBytes = 2 * maxBytesInFlight

// setStreamTime sets the initial stream time. The workers must not run yet.
func (d *dispatcher[S]) setStreamTime(streamTime int64) {
	d.streamTime = streamTime
	for _, w := range d.workers {
		w.inbox.streamTime = streamTime
	}
}

// keyOf is an event's key. A panic is the event's fault.
func (d *dispatcher[S]) keyOf(event *kgo.Record) (key []byte, err error) {
	err = guard(func() error {
		key = d.spec.Key(event)
		return nil
	})
	return key, err
}

// dispatch gives events to the workers of their keys.
func (d *dispatcher[S]) dispatch(events []*kgo.Record) {
	batches := make([][]task, len(d.workers))
	for i := range batches {
		batches[i] = make([]task, 0, len(events)/len(batches)*5/4) // nothing, where few events come at a time
	}
	for _, e := range events {
		key, keyErr := d.keyOf(e)
		i := shard(key, len(d.workers))
		at, source := d.sequencer.add(e)
		at.streamTime, d.streamTime = d.streamTime, max(d.streamTime, e.Timestamp.UnixMilli())
		batches[i] = append(batches[i], task{e, at, source, key, d.streamTime, sizeOf(e), keyErr})
		d.last = position{at.offset, at.epoch, d.streamTime}
	}
	d.dispatched += int64(len(events))
	for i, w := range d.workers {
		w.enqueue(batches[i], d.streamTime, d.last.offset)
	}
}

// full reports whether enough is under way: events, or keys that are to be committed.
func (d *dispatcher[S]) full() bool {
	keys := int64(0)
	for _, w := range d.workers {
		keys += w.buffer.backlog.Load()
	}
	return keys >= 2*maxKeysPerCommit || d.atInFlightLimit()
}

// atInFlightLimit reports whether there are enough events that are neither folded nor, without a key, committed as dead letters.
func (d *dispatcher[S]) atInFlightLimit() bool {
	events, bytes := d.dispatched, int64(0)
	for _, w := range d.workers {
		events -= w.inbox.done.Load()
		bytes += w.inbox.bytes.Load()
	}
	return events >= int64(d.spec.MaxInFlight) || bytes >= maxBytesInFlight
}

// applyBackpressure has the workers wait while too much is kept until it is committed.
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
