package stream

import (
	"reflect"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/fanout"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

// Event is a value with its metadata. Stateless operations keep the metadata.
type Event[T any] struct {
	Value T
	// Key is the key of the source record. From the first stateful step onward, it is the step's grouping key
	// instead. A string key is encoded as its bytes, and an integer in decimal. For other key types, see
	// docs/internals/format.md.
	Key []byte
	// Time is the event time, in whole milliseconds and in UTC. Unlike [Key.Time], it never changes because the
	// event was delayed.
	Time time.Time
	// Headers holds the headers of the source record. For the result of a step, the headers depend on the
	// operation:
	//
	//   - A result of a [Fold] has only the headers that were passed to [Key.Emit].
	//   - A result of [Lookup] or [AsOf] has the headers of the event, not of the row.
	//   - A result of [Join], [LeftJoin] or [OuterJoin] has the headers of the left event, or of the right
	//     event if Left is nil.
	//   - The results of windows and the changes from [Table.Rows] have no headers.
	Headers []kgo.RecordHeader
}

// Stream is a sequence of events in a job. Every stream must be consumed by at least one operation or output,
// and may have several consumers.
type Stream[T any] struct {
	_       [0]*T // prevents conversions to a Stream of another type
	untyped streams.Stream
}

// Filter returns a stream of the events for which keep returns true. If you need to read an event's key or
// headers, or to return an error, use [FlatMap].
func (s Stream[T]) Filter(keep func(T) bool) Stream[T] {
	return Stream[T]{untyped: s.untyped.DeriveOne("Filter", keep != nil, reflect.TypeFor[T](), func(e untyped.Event) (any, bool, error) {
		return e.Value, keep(coding.As[T](e.Value)), nil
	})}
}

// Map returns a stream in which each event's value is replaced by the result of f.
//
// Do not call other services from f, because f blocks its whole partition and may run once for each consumer of
// the stream. Use a [Fold] with [Workers] instead.
func Map[T, U any](s Stream[T], f func(T) U) Stream[U] {
	return Stream[U]{untyped: s.untyped.DeriveOne("Map", f != nil, reflect.TypeFor[U](), func(e untyped.Event) (any, bool, error) {
		return f(coding.As[T](e.Value)), true, nil
	})}
}

// TryMap is like [Map], but f can also read the event's key, time and headers, and can return an error. As with
// Map, do not call other services from f; see [Workers].
func TryMap[T, U any](s Stream[T], f func(Event[T]) (U, error)) Stream[U] {
	return Stream[U]{untyped: s.untyped.DeriveOne("TryMap", f != nil, reflect.TypeFor[U](), func(e untyped.Event) (any, bool, error) {
		value, err := f(typedEvent[T](e))
		return value, true, err
	})}
}

// FlatMap replaces each event with zero or more events: one for each value that f returns, in order.
func FlatMap[T, U any](s Stream[T], f func(Event[T]) ([]U, error)) Stream[U] {
	return Stream[U]{untyped: s.untyped.Derive("FlatMap", f != nil, reflect.TypeFor[U](), func(c *fanout.FanOut, e untyped.Event, next *fanout.Node) error {
		values, err := f(typedEvent[T](e))
		for i := 0; i < len(values) && err == nil; i++ {
			err = next.Push(c, untyped.WithValue(e, values[i]))
		}
		return err
	})}
}

// Merge returns a stream with the events of all the given streams. If you pass the same stream twice, its
// events appear twice. The result uses the codec of the first stream.
//
// # Changing the inputs of a running step
//
// To add an input to a step:
//
//  1. Check that the step reads its events through links, as a step downstream of [By] does. A step that reads
//     its source directly, through [ByRecordKey] or [CoPartitioned], cannot gain an input.
//  2. Merge the new stream into the step's input, passing the new stream last.
//  3. If the new source is often quiet, and this step or a downstream step waits for event time, give the source
//     a [Source.IdleTimeout].
//  4. Stop all members, and start the new version. The step keeps its state.
//
// A new source is read from kgo.ConsumeStartOffset. The new input starts at the step's watermark, so its events
// for windows that have already closed are late.
//
// A [Total] accepts events of any age, unless their source has a Grace. If you merge a stream that the job already had,
// the step receives only the stream's future events, so the job refuses this for a [Latest] or the table of an [AsOf].
//
// You can remove an input that you added, but keep a step's original inputs even when their topics are empty. If the job
// no longer uses the source at all, list the source's step, such as "source-corrections", in [Config.Removed]. The step
// keeps the effects of the events that it has processed, and abandons those that are still waiting for event time.
// If the input's source has [Source.Tombstone], first let the windows of a join or a sliding [Aggregate] close, because
// the step may be unable to read the stored tombstone events afterward.
// If you might add the input again, keep its link, because the input would resume from its position in that link.
func Merge[T any](first Stream[T], others ...Stream[T]) Stream[T] {
	var rest []streams.Stream
	for _, s := range others {
		rest = append(rest, s.untyped)
	}
	return Stream[T]{untyped: first.untyped.Merge(rest)}
}

// WithCodec returns a stream of the same events that uses codec to encode them on their way to the next step.
// By default, a stream uses the codec of its source until an operation changes the value type, and uses JSON
// from then on.
//
// # Inherited codecs
//
// An operation's result inherits the codecs of the operation's inputs if JSON cannot store the new type, or if
// one of the codecs is a schema registry codec. In a [Pair], [Windowed], [Row] or list from [Top], each part is
// then encoded with its own codec. If you extract a part, the value keeps the part's codec. If several parts
// have the value's type, the value gets the codec of the first of these parts.
//
// An output uses an inherited codec only if it is a schema registry codec, and writes a Pair, Windowed, Row or
// list as JSON. If this would write a Protobuf message as JSON, the job refuses to start.
//
// # Special types in JSON
//
//   - If a value has its own JSON methods, the job checks that the value survives encoding for each link, state
//     and collection. The job decodes the value again and compares it with the original, using the value's
//     Equal method if there is one. Floats may differ by 1e-9, or in their 13th digit.
//   - A value that has UnmarshalJSON but no MarshalJSON is sent over a link as the source record's original
//     bytes, provided that only Filter and Merge lie between the source and the link.
//   - A json.RawMessage keeps its exact bytes, except for surrounding white space in a source, and nil stays
//     nil. An output writes nil as null, unless the field has omitempty. In an output's key, and inside a type
//     with its own MarshalJSON, a RawMessage is compacted and escaped as in encoding/json.
//   - A time.Time keeps its UTC offset, but loses the name of its zone.
//   - A nil pointer can be sent over a link with any codec.
func (s Stream[T]) WithCodec(codec flow.Codec[T]) Stream[T] {
	return Stream[T]{untyped: s.untyped.WithCodec(coding.Erase(codec))}
}
