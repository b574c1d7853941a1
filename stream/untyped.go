package stream

import (
	"reflect"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/stream/internal/coding"
)

// This file has the streams and their stateless operations, without types. Go compiles generic code again for each type, in
// the user's package, so the exported generic functions only convert values and call the code here.

// event is an Event of any type. A nil Value stands for the zero value.
type event struct {
	Value   any
	Key     []byte
	Time    time.Time
	Headers []kgo.RecordHeader
}

func withValue(e event, value any) event { return event{value, e.Key, e.Time, e.Headers} }

func typedEvent[T any](e event) Event[T] {
	return Event[T]{coding.As[T](e.Value), e.Key, e.Time, e.Headers}
}

// untyped is a Stream without its type.
type untyped struct {
	usage    *usage
	branches []*branch
	codec    *coding.Codec
	direct   []direct // one for each branch if each event is one record of a source, and otherwise nil
	isMerged bool
}

// direct lets a step compute a stream from the source's topic, without a link.
type direct struct {
	source      *source
	read        reader
	computesKey bool // the Key of its events comes from the function of By
}

// thenAll returns inputs that also apply f to the events that they keep.
func thenAll(inputs []direct, f func(event) (_ event, keep bool, _ error)) []direct {
	derived := slices.Clone(inputs)
	for i, earlier := range inputs {
		derived[i].read = func(in input) (event, bool, error) {
			e, keep, err := earlier.read(in)
			if err != nil || !keep {
				return event{}, false, err
			}

			if in.call != nil {
				in.call.NextStage() // each operation counts toward persistence.DeadLetterLimit by itself
			}
			return f(e)
		}
	}
	return derived
}

// concatDirect returns the inputs of two streams, or nil if either needs a link.
func concatDirect(a, b []direct) []direct {
	if a == nil || b == nil {
		return nil
	}
	return slices.Concat(a, b)
}

// input is a record with what is known about it.
type input struct {
	*kgo.Record
	at      time.Time // its event time
	decoded any       // its value, a canonicalValue or a call.Estimated, if a source has decoded that already
	call    *call.Key // counts each operation as a stage; may be nil
}

// reader turns a record into an event, unless a filter drops it.
type reader func(in input) (e event, keep bool, err error)

// applyFunc passes what it makes of an event to next.push, or to c.records.
type applyFunc func(c *fanOut, e event, next *node) error

// branch is the part of a stream that one step computes. A merged stream has several.
type branch struct {
	node
	step *step

	sourceCodec *coding.Codec // has decoded the values from fanOut.original; nil if an operation has replaced them
	keyType     reflect.Type  // of which Event.Key is the encoding; nil if that is the key of a source's record
	keyCodec    *coding.Codec // has decoded those keys from a topic, and is the default for writing them; may be nil
}

// then returns a new branch of the same step. Its events are what apply makes of the events of b.
func (b *branch) then(apply applyFunc) *branch {
	next := &branch{step: b.step}
	next.follow(&b.node, apply)
	return next
}

// node is one stateless operation in the tree behind a step. The zero value is a root, which stands for the
// step's own results.
type node struct {
	previous  *node     // nil for the results of the step itself
	apply     applyFunc // gets the events of previous
	next      []*node   // only those with consumers, so that a step does not compute what only direct readers need
	consumers []string  // the outputs and links that its events can reach

	operation atomic.Pointer[string] // see call.Delivery; nil until apply has failed, because successes only matter then
}

// follow makes n apply an operation to the events of previous.
func (n *node) follow(previous *node, apply applyFunc) {
	n.previous = previous
	n.apply = apply
}

// subscribe passes the events of n to an operation that writes them to a topic.
func (n *node) subscribe(topic string, write applyFunc) {
	for n := (&node{previous: n, apply: write}); n != nil; n = n.previous {
		if n.consumers == nil && n.previous != nil { // a node is computed only from its first consumer on
			n.previous.next = append(n.previous.next, n)
		}
		if !slices.Contains(n.consumers, topic) {
			n.consumers = append(n.consumers, topic)
		}
	}
}

// results returns the stream of a step's results.
func results(s *step, u *usage, codec *coding.Codec) untyped {
	s.resultType = codec.ValueType
	return untyped{usage: u, branches: []*branch{s.results}, codec: codec}
}

// derive returns the stream of the events that apply pushes to next. Their values have the type t.
func (s untyped) derive(operation string, hasFunction bool, t reflect.Type, apply applyFunc) untyped {
	j := s.usage.consume(operation)
	j.require(hasFunction, operation, "the function")
	derived := untyped{usage: j.newUsage(operation), codec: s.codec, isMerged: s.isMerged}
	if s.codec.ValueType != t {
		derived.codec = coding.Derive(t, s.codec)
	}
	for _, b := range s.branches {
		next := b.then(apply)
		next.keyType = b.keyType
		next.keyCodec = b.keyCodec
		if operation == "Filter" { // only it leaves the values as the source has decoded them
			next.sourceCodec = b.sourceCodec
		}
		derived.branches = append(derived.branches, next)
	}
	return derived
}

// deriveOne is like derive, for an operation with at most one result per event.
func (s untyped) deriveOne(operation string, hasFunction bool, t reflect.Type, f func(event) (value any, keep bool, err error)) untyped {
	derived := s.derive(operation, hasFunction, t, func(c *fanOut, e event, next *node) error {
		value, keep, err := f(e)
		if err != nil || !keep {
			return err
		}
		return next.push(c, withValue(e, value))
	})
	derived.direct = thenAll(s.direct, func(e event) (event, bool, error) {
		value, keep, err := f(e)
		return withValue(e, value), keep, err
	})
	return derived
}

func (s untyped) merge(others []untyped) untyped {
	j := s.usage.consume("Merge")
	merged := untyped{usage: j.newUsage("Merge"), branches: s.branches, codec: s.codec, direct: s.direct, isMerged: true}
	for _, other := range others {
		j.consumeAlso(other.usage, "Merge")
		merged.branches = slices.Concat(merged.branches, other.branches)
		merged.direct = concatDirect(merged.direct, other.direct)
	}
	return merged
}

func (s untyped) withCodec(codec *coding.Codec) untyped {
	j := s.usage.consume("WithCodec")
	j.require(codec != nil, "WithCodec", "the codec")
	if codec != nil {
		s.codec = codec
		j.knownCodecs = append(j.knownCodecs, codec)
	}
	s.usage = j.newUsage("WithCodec")
	return s
}
