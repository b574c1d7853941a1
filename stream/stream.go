package stream

import (
	"reflect"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/fanout"
	"github.com/kafkafence/persistence/stream/internal/streams"
	"github.com/kafkafence/persistence/stream/internal/untyped"
)

// Event is a value with its metadata. Stateless operations keep the metadata.
type Event[T any] struct {
	Value T
	// Key is the source record's key. From the first step with state on, it is that step's key: the bytes of a
	// string, or an integer in decimal. docs/internals/format.md has the other types.
	Key []byte
	// Time is the event's own time, in whole milliseconds and in UTC. A delay never changes it; compare [Key.Time].
	Time time.Time
	// Headers are those of the source record. The results of a step have none, except where its function says so.
	Headers []kgo.RecordHeader
}

// Stream is a sequence of events in a job. Each stream must have a consumer, and may have several.
type Stream[T any] struct {
	_       [0]*T // prevents conversions to a Stream of another type
	untyped streams.Stream
}

// Filter returns the events whose value keep accepts. To read keys or headers, or to fail, use [FlatMap].
func (s Stream[T]) Filter(keep func(T) bool) Stream[T] {
	return Stream[T]{untyped: s.untyped.DeriveOne("Filter", keep != nil, reflect.TypeFor[T](), func(e untyped.Event) (any, bool, error) {
		return e.Value, keep(coding.As[T](e.Value)), nil
	})}
}

// Map replaces each event's value. f can run once for each consumer, and holds up its whole partition, so call other services in a
// [Fold] with [Workers] instead.
func Map[T, U any](s Stream[T], f func(T) U) Stream[U] {
	return Stream[U]{untyped: s.untyped.DeriveOne("Map", f != nil, reflect.TypeFor[U](), func(e untyped.Event) (any, bool, error) {
		return f(coding.As[T](e.Value)), true, nil
	})}
}

// TryMap is like [Map], but f can read the event's key, time and headers, and can fail. It is no place to call another service
// either; see [Workers].
func TryMap[T, U any](s Stream[T], f func(Event[T]) (U, error)) Stream[U] {
	return Stream[U]{untyped: s.untyped.DeriveOne("TryMap", f != nil, reflect.TypeFor[U](), func(e untyped.Event) (any, bool, error) {
		value, err := f(typedEvent[T](e))
		return value, true, err
	})}
}

// FlatMap replaces each event with any number of events, in order.
func FlatMap[T, U any](s Stream[T], f func(Event[T]) ([]U, error)) Stream[U] {
	return Stream[U]{untyped: s.untyped.Derive("FlatMap", f != nil, reflect.TypeFor[U](), func(c *fanout.FanOut, e untyped.Event, next *fanout.Node) error {
		values, err := f(typedEvent[T](e))
		for i := 0; i < len(values) && err == nil; i++ {
			err = next.Push(c, untyped.WithValue(e, values[i]))
		}
		return err
	})}
}

// Merge returns the events of all given streams; one that is given twice counts twice. It has the codec of the first.
func Merge[T any](first Stream[T], others ...Stream[T]) Stream[T] {
	var rest []streams.Stream
	for _, s := range others {
		rest = append(rest, s.untyped)
	}
	return Stream[T]{untyped: first.untyped.Merge(rest)}
}

// WithCodec returns the same events with another codec for their way to the next step. A stream has the codec of its
// source until an operation changes the type, and JSON from then on.
//
// Where JSON cannot store the new type, or a codec is from the schema registry, the codecs of the operation's inputs are used.
// A [Pair], [Windowed], [Row] or list of [Top] uses the codec of each part. A value that is taken out of one keeps its codec; if several
// parts have its type, it gets the codec of the first.
//
// An output uses such an inherited codec only if it is from the schema registry, and writes a Pair, Windowed, Row or list as JSON. If that
// would turn a Protobuf message into JSON, the job logs a warning, or refuses to start if the message's codec is from the schema registry.
//
// In JSON, some types have rules of their own:
//
//   - A value with its own JSON methods is read back from each link, state and collection, and compared, with its Equal method if it
//     has one. Floats may differ by 1e-9, or in their 13th digit.
//   - A value with only UnmarshalJSON crosses a link as the source's bytes, if only Filter and Merge lie in between.
//   - A json.RawMessage keeps its bytes, apart from the white space around it in a source, and nil stays nil. An output writes nil as null,
//     unless the field has omitempty. In the key of an output, and inside a type with its own MarshalJSON,
//     it is compacted and escaped as by encoding/json.
//   - A time.Time keeps its offset, but not the name of its zone.
//   - A nil pointer crosses a link with any codec.
func (s Stream[T]) WithCodec(codec flow.Codec[T]) Stream[T] {
	return Stream[T]{untyped: s.untyped.WithCodec(coding.Erase(codec))}
}
