package timereset

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file gives new places to the events whose place is in the future, and keeps their order. It does no I/O.

// queuedEvent waits in a step's state, or is unprocessed in its link.
type queuedEvent struct {
	own, place int64
	move       func(to int64)
}

// queues holds the events of each key and input, in their order.
type queues map[inputKey][]queuedEvent

// addPending appends a copy of a link's record, whose original has the given times.
func (q queues) addPending(r *kgo.Record, was format.Rekeyed) {
	id := inputKey{r.Topic, string(r.Key)}
	q[id] = append(q[id], queuedEvent{was.EventTime, was.SourceTime, func(to int64) {
		times := was
		times.EventTime = min(was.EventTime, to)
		times.SourceTime = to
		for i, h := range r.Headers {
			if h.Key == format.FlowRekeyed {
				r.Headers[i].Value = times.Bytes()
			}
		}
	}})
}

// moveBack moves the events whose place is above limit. Each goes to its own time, but not before floor or an earlier event. If
// that time is above limit too, lastValid stands in for it, or the time of a later event if that is lower.
func moveBack(events []queuedEvent, floor, lastValid, limit int64) {
	times := make([]int64, len(events))
	for i, e := range slices.Backward(events) {
		lastValid = min(lastValid, e.own)
		times[i] = e.own
		if e.own > limit {
			times[i] = lastValid
		}
	}
	for i, e := range events {
		if e.place <= limit {
			floor = max(floor, e.place)
			continue
		}
		floor = max(floor, times[i])
		e.move(floor)
	}
}

// validTime finds the time that an input had before its first one in the future, or else the first valid one after that.
type validTime struct {
	at     int64 // 0 if there is none
	jumped bool
}

func (v *validTime) add(at, limit int64) {
	switch {
	case at > limit:
		v.jumped = true
	case at > NoTime && (!v.jumped || v.at == 0):
		v.at = max(v.at, at)
	}
}
