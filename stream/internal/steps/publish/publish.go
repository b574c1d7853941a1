package publish

import (
	"time"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/fanout"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
)

// Result emits the records for a result. cause is the arrival of the event that has led to it, and timestamp
// the time of the records.
func Result(s *graph.Step, k *call.Key, result untyped.Event, cause eventtime.Arrival, timestamp time.Time) error {
	isRedrivenPair := cause.Redriven && (s.Kind == definition.KindAsOf || s.Kind == definition.KindJoin)
	cause.Redriven = cause.Redriven && s.Kind == definition.KindLookup && !s.EmitsRows // only a lookup passes the event itself on
	c := NewFanOut(s, cause, timestamp)
	if !k.DefersDeliveries() { // otherwise the engine still uses c after this returns
		defer c.Recycle()
	}
	c.Result = result
	c.IsRedrivenPair = isRedrivenPair
	late := c.Excluded // push adds the consumers that fail

	if err := s.Results.Push(c, result); err != nil {
		return err
	}
	partlyLate := PartlyLateLinks(s, cause, c)
	if late == nil && partlyLate == nil && !isolatesConsumers(s) { // no consumer can miss the result, so its records need no grouping
		k.Emit(c.Records...)
		return nil
	}

	k.Deliver(c.Deliveries(c.Missed)...)
	k.Deliver(partlyLate...)
	if late != nil {
		k.Deliver(call.Delivery{Late: true, Missed: c.Missed, Consumers: late})
	}
	return nil
}

// NewFanOut returns a fanout.FanOut that excludes the links for which an arrival is late. timestamp is the
// time of its records.
func NewFanOut(s *graph.Step, a eventtime.Arrival, timestamp time.Time) *fanout.FanOut {
	c := BlankFanOut(s)
	c.Timestamp = timestamp
	c.IsDelayed = a.EventTime < a.LinkOrderTime || a.Redriven
	c.Redriven = a.Redriven
	c.Sequence = a.Sequence
	c.TimeRange = a.TimeRange
	c.Excluded = eventtime.LateLinks(s, a)
	return c
}

// BlankFanOut returns a fanout.FanOut for all consumers of a step.
func BlankFanOut(s *graph.Step) *fanout.FanOut {
	return fanout.Get(&s.Results.Node, stepDescriber{s}, isolatesConsumers(s))
}

// isolatesConsumers reports whether a result can become a dead letter for some consumers. None may miss a
// change of a table.
func isolatesConsumers(s *graph.Step) bool { return s.Job.Config.DeadLetters && !s.EmitsRows }
