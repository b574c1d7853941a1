package dispatch

import (
	"slices"

	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/engine/timing"
	"github.com/kafkafence/persistence/internal/format"
)

// This file ends the time of inputs, at the end of a bounded run or when a link's sender has ended.

func (d *Dispatcher) startEnd() {
	d.ended = make([]bool, len(d.Inputs.All))
	if d.Run != nil {
		d.End.Newest.Store(d.Run.Newest())
	}
}

// observeInputTimes notes which inputs have ended under WatermarkClock, before any timer fires by their times.
func (d *Dispatcher) observeInputTimes() {
	d.raiseNewest(d.clock.Highest())
	for i, in := range d.Inputs.All {
		if at := d.clock.Time(i); at < format.EndOfTime {
			d.raiseNewest(at)
			continue
		}
		if !d.ended[i] && !d.Spec.Bounded {
			chain.WarnOfEndedInput(d.Partition.Logger(), in.Topic)
		}
		d.ended[i] = true
	}
	if d.WatermarkHasEnded() {
		d.End.Reached.Store(true)
	}
}

// WatermarkHasEnded reports whether the flow has a watermark, and that is at the end of time.
func (d *Dispatcher) WatermarkHasEnded() bool {
	return d.clock != nil && d.clock.Watermark() >= format.EndOfTime
}

func (d *Dispatcher) raiseNewest(eventTime int64) {
	if eventTime <= d.End.Newest.Load() || eventTime >= format.EndOfTime {
		return
	}
	d.End.Newest.Store(eventTime)
	if d.Run != nil {
		d.Run.RaiseNewest(eventTime)
	}
}

// EndInputs ends the event time of the inputs that are processed. ends has the end offset of each such input, and
// format.Unknown for the others. The time is declared before any timer can fire.
func (d *Dispatcher) EndInputs(ends []int64) {
	if d.Spec.Time.Clock() == timing.StreamClock {
		d.raiseNewest(d.streamTime)
		if slices.Contains(ends, format.Unknown) {
			return // any input's time is that of the partition
		}
		d.End.Reached.Store(true)
		d.streamTime = max(d.streamTime, format.EndOfTime)
	}
	for i, end := range ends {
		if end == format.Unknown {
			continue
		}
		chain.DeclareEnd(d.Partition, d.Inputs.All[i].Topic, end)
		if d.clock != nil {
			d.clock.Raise(i, format.EndOfTime)
		}
	}
	d.publish(nil)
}
