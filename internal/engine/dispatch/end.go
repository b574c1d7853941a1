package dispatch

import (
	"github.com/kafkafence/persistence/internal/engine/chain"
	"github.com/kafkafence/persistence/internal/format"
)

// The time of an input ends at the end of a bounded run, or when a link's sender has ended.

// endTracker keeps the newest time before the end, which the outputs of the last timers get, and tells the calls when the end has come.
type endTracker struct {
	config   *Config
	hasEnded []bool // by input, whether its end has been seen
}

func newEndTracker(c *Config) endTracker {
	if c.BoundedRun != nil { // an earlier owner may have seen newer events
		c.End.Newest.Store(c.BoundedRun.Newest())
	}
	return endTracker{config: c, hasEnded: make([]bool, len(c.Inputs.All))}
}

// observe keeps the newest event time before the end of time, and tells the calls once the watermark has
// reached that end. Outside a bounded run, it warns once of each input that has ended. It must run before any
// timer fires by the clock's new times.
func (e *endTracker) observe(clock *inputTimes) {
	e.raiseNewestEventTime(clock.NewestEvent())
	for i, in := range clock.inputs {
		if at := clock.Time(i); at < format.EndOfTime {
			e.raiseNewestEventTime(at)
			continue
		}

		if !e.hasEnded[i] && !e.config.Spec.Bounded { // a service that keeps running expects no end
			chain.WarnOfEndedInput(clock.partition.Logger(), in.Topic)
		}
		e.hasEnded[i] = true
	}

	if clock.Watermark() >= format.EndOfTime {
		e.config.End.Reached.Store(true)
	}
}

func (e *endTracker) raiseNewestEventTime(eventTime int64) {
	end, run := e.config.End, e.config.BoundedRun
	if eventTime <= end.Newest.Load() || eventTime >= format.EndOfTime {
		return
	}

	end.Newest.Store(eventTime)
	if run != nil {
		run.RaiseNewest(eventTime)
	}
}
