package stream

import (
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// This file has the streams and their stateless operations, without types. Go compiles generic code again for each type, in
// the user's package, so the exported generic functions only convert values and call the code here.

// event is an Event of any type. A nil Value stands for the zero value.
type event = Event[any]

func withValue(e event, value any) event { return event{value, e.Key, e.Time, e.Headers} }

func typedEvent[T any](e event) Event[T] { return Event[T]{as[T](e.Value), e.Key, e.Time, e.Headers} }

// as returns a value that was stored as a T, or the zero value for nil.
func as[T any](value any) (t T) {
	if value != nil {
		t = value.(T)
	}
	return t
}

// untyped is a Stream without its type.
type untyped struct {
	usage    *usage
	branches []*branch
	codec    *valueCodec
	direct   *direct // not nil if each event is one record of a source
}

// direct lets a step compute a stream from the source's topic, without a link.
type direct struct {
	source *source
	read   reader
}

// reader turns a record with the given event time into an event, unless a filter drops it.
type reader func(record *kgo.Record, at time.Time) (e event, keep bool, err error)

// consumer receives a stream's events during a call of their step.
type consumer func(*call, event) error

// branch is the part of a stream that one step computes. A merged stream has several.
type branch struct {
	step      *step
	consumers []consumer
	connect   func() // subscribes to the preceding operation; nil for the results of the step itself

	sourceCodec *valueCodec // has decoded the values from call.original; nil if an operation has replaced them
}

// subscribe connects a branch on first use, so that a step does not compute what only direct readers need.
func (b *branch) subscribe(c consumer) {
	b.consumers = append(b.consumers, c)
	if len(b.consumers) == 1 && b.connect != nil {
		b.connect()
	}
}

func (b *branch) push(c *call, e event) error {
	for _, consume := range b.consumers {
		if err := consume(c, e); err != nil {
			return err
		}
	}
	return nil
}

// results returns the stream of a step's results, which have the type t, and its only branch.
func results(s *step, u *usage, t reflect.Type) (untyped, *branch) {
	b := &branch{step: s}
	return untyped{usage: u, branches: []*branch{b}, codec: defaultValueCodec(t)}, b
}

// derive returns the stream of the events that apply pushes to next. Their values have the type t.
func (s untyped) derive(operation string, hasFunction bool, t reflect.Type, apply func(c *call, e event, next *branch) error) untyped {
	j := s.usage.consume(operation)
	j.require(hasFunction, operation, "the function")
	derived := untyped{usage: j.newUsage(operation), codec: s.codec}
	if s.codec.valueType != t {
		derived.codec = defaultValueCodec(t)
	}
	for _, b := range s.branches {
		next := &branch{step: b.step}
		if operation == "Filter" {
			next.sourceCodec = b.sourceCodec
		}
		next.connect = func() { b.subscribe(func(c *call, e event) error { return apply(c, e, next) }) }
		derived.branches = append(derived.branches, next)
	}
	return derived
}

// deriveOne is like derive, for an operation with at most one result per event.
func (s untyped) deriveOne(operation string, hasFunction bool, t reflect.Type, f func(event) (value any, keep bool, err error)) untyped {
	derived := s.derive(operation, hasFunction, t, func(c *call, e event, next *branch) error {
		value, keep, err := f(e)
		if err != nil || !keep {
			return err
		}
		return next.push(c, withValue(e, value))
	})
	if s.direct != nil {
		derived.direct = &direct{s.direct.source, func(record *kgo.Record, at time.Time) (event, bool, error) {
			e, keep, err := s.direct.read(record, at)
			if err != nil || !keep {
				return event{}, false, err
			}
			value, keep, err := f(e)
			return withValue(e, value), keep, err
		}}
	}
	return derived
}

func (s untyped) merge(others []untyped) untyped {
	j := s.usage.consume("Merge")
	merged := untyped{usage: j.newUsage("Merge"), branches: s.branches, codec: s.codec}
	for _, other := range others {
		j.consumeAlso(other.usage, "Merge")
		merged.branches = slices.Concat(merged.branches, other.branches)
	}
	return merged
}

func (s untyped) withCodec(codec *valueCodec) untyped {
	j := s.usage.consume("WithCodec")
	j.require(codec != nil, "WithCodec", "the codec")
	if codec != nil {
		s.codec = codec
	}
	s.usage = j.newUsage("WithCodec")
	return s
}

// to implements Stream.To.
func (s untyped) to(topic string, codec *valueCodec, key func(any) []byte) {
	j := s.usage.consume("To")
	j.checkTopic("To", topic)
	if codec == nil {
		codec = s.codec
	}
	j.codecs[topic] = append(j.codecs[topic], codec)
	for _, b := range s.branches {
		if !slices.Contains(b.step.Outputs, topic) {
			b.step.Outputs = append(b.step.Outputs, topic)
		}
		b.subscribe(func(c *call, e event) error {
			value, err := codec.encode(e.Value)
			if err != nil {
				return fmt.Errorf("stream: encoding a %T for topic %s: %w", e.Value, topic, err)
			}
			if key != nil {
				if own := key(e.Value); own != nil {
					e.Key = slices.Clone(own)
				}
			}
			c.records = append(c.records, &kgo.Record{Topic: topic, Key: e.Key, Value: value, Timestamp: c.timestamp, Headers: slices.Clone(e.Headers)})
			return nil
		})
	}
}
