package stream

import (
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/stream/internal/definition"
)

// This file passes an event or result through the stateless operations to its consumers, which are the step's outputs and
// links. A consumer gets all of its records or none, so that a replay for it repeats nothing.

// fanOut collects what the stateless operations make of one event or result.
type fanOut struct {
	root      *node
	describer describer
	isolates  bool // a failure concerns only the consumers behind the failed operation

	original  []byte              // the value of the source's record, in the step of a source
	canonical exactjson.Canonical // of original
	result    event               // in a step with state
	row       row                 // in a step that emits a table; it is here to save an allocation
	timestamp time.Time           // of the records
	isBehind  bool                // a receiver may find the event late
	redriven  bool
	sequence  string // see arrival
	timeRange call.ArrivalRange

	pairsReplay bool // the result is an AsOf's pair for a replayed event, which a Latest must not take for the last of its time

	excluded []string // the consumers that get nothing
	outcomes []outcome
	records  []*kgo.Record
	spare    []*kgo.Record // blank records; see emitInRun

	missed     missedFunc      // describeMissed, which would be allocated each time that it is used as a value
	delivered  []call.Delivery // the result of deliveries
	byConsumer []*kgo.Record   // the records of those deliveries
}

// fanOuts has values that are zero, apart from missed, spare and the capacity of their slices.
var fanOuts = sync.Pool{New: func() any {
	c := new(fanOut)
	c.missed = c.describeMissed
	return c
}}

// describer writes the content of dead letters and late records.
type describer interface {
	// DescribeMissed describes an event or result that some consumers have missed.
	DescribeMissed(result event, consumers []string) call.Missed
}

// getFanOut returns an empty fanOut for the tree at root. With isolates, a failed operation excludes only its own
// consumers, instead of failing the whole event.
func getFanOut(root *node, d describer, isolates bool) *fanOut {
	c := fanOuts.Get().(*fanOut)
	c.root = root
	c.describer = d
	c.isolates = isolates
	return c
}

// blankFanOut returns a fanOut for all consumers of a step.
func (s *step) blankFanOut() *fanOut {
	return getFanOut(&s.results.node, stepDescriber{s}, s.isolatesConsumers())
}

// newFanOut returns a fanOut that excludes the links for which an arrival is late. timestamp is the time of its records.
func (s *step) newFanOut(a arrival, timestamp time.Time) *fanOut {
	c := s.blankFanOut()
	c.timestamp = timestamp
	c.isBehind = a.own < a.linkPlace || a.redriven
	c.redriven = a.redriven
	c.sequence = a.sequence
	c.timeRange = a.timeRange
	c.excluded = s.lateLinks(a)
	return c
}

// recycle ends the use of c, and of its deliveries. It leaves the records themselves to the call.
func (c *fanOut) recycle() {
	*c = fanOut{
		missed:     c.missed,
		spare:      c.spare,
		outcomes:   emptied(c.outcomes),
		records:    emptied(c.records),
		delivered:  emptied(c.delivered),
		byConsumer: emptied(c.byConsumer),
	}
	fanOuts.Put(c)
}

// emptied drops the items of a slice, and keeps its capacity.
func emptied[T any](items []T) []T {
	clear(items)
	return items[:0]
}

// outcome is the result of an operation. An error comes with the consumers that miss the event.
type outcome struct {
	operation *string // nil if it is not counted
	err       error
	consumers []string
}

// isolatesConsumers reports whether a result can become a dead letter for some consumers. None may miss a change of a table.
func (s *step) isolatesConsumers() bool { return s.job.config.DeadLetters && !s.EmitsRows }

// push passes an event to the operations that follow n. With dead letters, it records their errors instead of returning them.
func (n *node) push(c *fanOut, e event) error {
	for _, next := range n.next {
		if len(c.excluded) > 0 && len(without(next.consumers, c.excluded)) == 0 { // none of its consumers is left
			continue
		}
		if !c.isolates {
			if err := next.apply(c, e, next); err != nil {
				return err
			}
		} else {
			err := usercode.Guard(func() error { return next.apply(c, e, next) })
			c.record(next, err)
		}
	}
	return nil
}

// record notes the outcome of n's operation, for dead letters and for persistence.DeadLetterLimit.
func (c *fanOut) record(n *node, err error) {
	o := outcome{err: err}
	if err != nil {
		// The limit compares failures with successes. Counting begins at the first failure, so a healthy operation costs nothing.
		n.operation.CompareAndSwap(nil, new(strings.Join(n.consumers, ", ")))

		// A consumer gets one dead letter, however many of its operations fail, because a replay passes through all of them.
		o.consumers = without(n.consumers, c.excluded)
		c.excluded = slices.Concat(c.excluded, o.consumers)
	}

	// A replay consists of events that have failed, so it would reach the limit at once.
	if !c.redriven {
		o.operation = n.operation.Load()
	}

	isCounted := o.operation != nil
	if err != nil || isCounted {
		c.outcomes = append(c.outcomes, o)
	}
}

// without returns those names that others lacks.
func without(names, others []string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(others, name) })
}

// missedFunc is the type of call.Delivery.Missed.
type missedFunc func(consumers []string) call.Missed

// deliveries returns the outcomes, and the records of each consumer that has not failed. It must be called only once.
func (c *fanOut) deliveries(missed missedFunc) []call.Delivery {
	for _, o := range c.outcomes {
		c.delivered = append(c.delivered, call.Delivery{Operation: o.operation, Err: o.err, Missed: missed, Consumers: o.consumers})
	}

	consumers := c.root.consumers
	for i, topic := range consumers {
		records := c.recordsFor(topic)
		if len(records) > 0 && !slices.Contains(c.excluded, topic) {
			c.delivered = append(c.delivered, call.Delivery{Records: records, Missed: missed, Consumers: consumers[i : i+1]})
		}
	}
	return c.delivered
}

// recordsFor adds the records of one consumer to c.byConsumer, and returns them.
func (c *fanOut) recordsFor(topic string) []*kgo.Record {
	first := len(c.byConsumer)
	for _, r := range c.records {
		if r.Topic == topic {
			c.byConsumer = append(c.byConsumer, r)
		}
	}
	return c.byConsumer[first:]
}

// describeMissed is the missedFunc for a source's event or a step's result.
func (c *fanOut) describeMissed(consumers []string) call.Missed {
	return c.describer.DescribeMissed(c.result, consumers)
}

// stepDescriber describes what the consumers of a step have missed. It holds only a pointer, so storing it in an
// interface allocates nothing.
type stepDescriber struct{ step *step }

func (d stepDescriber) DescribeMissed(result event, consumers []string) call.Missed {
	if d.step.Kind == definition.KindSource {
		return call.Missed{Address: d.step.address(consumers, nil)}
	}
	return d.step.missedResult(result, consumers)
}

// publish emits the records for a result. cause is the arrival of the event that has led to it, and timestamp the time of
// the records.
func (s *step) publish(k *call.Key, result event, cause arrival, timestamp time.Time) error {
	pairsReplay := cause.redriven && s.Kind == definition.KindAsOf
	cause.redriven = cause.redriven && s.Kind == definition.KindLookup && !s.EmitsRows // only a lookup passes the event itself on
	c := s.newFanOut(cause, timestamp)
	if !k.DefersDeliveries() { // otherwise the engine still uses c after this returns
		defer c.recycle()
	}
	c.result = result
	c.pairsReplay = pairsReplay
	late := c.excluded // push adds the consumers that fail

	if err := s.results.push(c, result); err != nil {
		return err
	}
	if late == nil && !s.isolatesConsumers() { // no consumer can miss the result, so its records need no grouping
		k.Emit(c.records...)
		return nil
	}

	k.Deliver(c.deliveries(c.missed)...)
	if late != nil {
		k.Deliver(call.Delivery{Late: true, Missed: c.missed, Consumers: late})
	}
	return nil
}

// missedResult returns the content of a result's dead letter or late record. A result that cannot be encoded is kept as text.
func (s *step) missedResult(result event, consumers []string) call.Missed {
	var value []byte
	var codec string
	err := usercode.Guard(func() (err error) {
		value, codec, err = s.job.encodeResult(s.resultType, result.Value)
		return err
	})
	if err != nil {
		value, codec = describeResult(result.Value), ""
	}

	address := append(s.address(consumers, nil), kgo.RecordHeader{Key: format.StreamResult, Value: []byte(codec)}, eventTimeHeader(result.Time.UnixMilli()))
	record := &kgo.Record{Topic: s.Inputs[0].Topic, Key: result.Key, Value: value, Headers: result.Headers}
	return call.Missed{Address: address, Result: record, EncodeErr: err}
}

// address returns the headers that say which outputs and links, and which groups, have missed something.
func (s *step) address(consumers, readers []string) []kgo.RecordHeader {
	headers := []kgo.RecordHeader{{Key: format.StreamStep, Value: []byte(s.Group)}}
	if len(consumers) > 0 {
		headers = append(headers, kgo.RecordHeader{Key: format.StreamConsumers, Value: []byte(strings.Join(consumers, ","))})
	}
	if len(readers) > 0 {
		headers = append(headers, kgo.RecordHeader{Key: format.StreamReaders, Value: []byte(strings.Join(readers, ","))})
	}
	return headers
}

func eventTimeHeader(millis int64) kgo.RecordHeader {
	return kgo.RecordHeader{Key: format.FlowEventTime, Value: strconv.AppendInt(nil, millis, 10)}
}

func noReplayHeader(reason string) kgo.RecordHeader {
	return kgo.RecordHeader{Key: format.StreamNoReplay, Value: []byte(reason)}
}
