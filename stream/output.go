package stream

import (
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/streams"
	"github.com/kafkafence/persistence/stream/internal/untyped"
)

// Output says how to write a topic. All fields are optional. The job copies what the functions return.
type Output[T any] struct {
	// Codec encodes the values. The default is that of the stream; see [Stream.WithCodec].
	Codec flow.Codec[T]

	// Verbatim writes the values of the sources' records byte for byte, with the fields that T lacks. Only [Stream.Filter] and
	// [Merge] may lie in between, and Codec must be nil. If that holds, it is the default for the codecs of a schema registry.
	Verbatim bool

	// Key returns a record's key. If it or its result is nil, the key is [Event.Key]. For a step's result, that is the
	// encoded key of the step, in which an empty string is "\x00empty\x00". But a key that comes from [ByDecodedKey]
	// or a [TableTopic.KeyCodec] is written with that codec.
	Key func(T) []byte

	// TextKey writes the key of a step as its text, like the default of [TableTopic.KeyCodec]: a UUID in its usual form, and an
	// empty string as an empty key. The key of a source's record stays as it is.
	TextKey bool

	// EncodedKey writes keys with a codec; see [EncodeKey]. Set at most one of Key, TextKey and EncodedKey.
	EncodedKey OutputKey[T]

	// Time returns a record's timestamp, or the zero time for the time of writing. The default is the event's time, except in [Config.Feedback]. Kafka's
	// retention counts from the timestamp, so set Time if results can be older than that.
	Time func(Event[T]) time.Time

	// Headers returns all headers of a record. The default is the event's.
	Headers func(Event[T]) []kgo.RecordHeader
}

// OutputKey is a result of [EncodeKey].
type OutputKey[T any] struct {
	_   [0]*T // prevents conversions to an OutputKey for other values
	key *streams.OutputKey
}

// EncodeKey returns an [Output.EncodedKey] that encodes the results of key with codec. If key is nil, it encodes the key of the
// step or table that the events come from, which must be a K.
func EncodeKey[T, K any](codec flow.Codec[K], key func(T) K) OutputKey[T] {
	erased := &streams.OutputKey{Codec: coding.Erase(codec)}
	if key != nil {
		erased.Of = func(value any) any { return key(coding.As[T](value)) }
	}
	return OutputKey[T]{key: erased}
}

// To is short for [Stream.ToWith] with a codec and a key function, which may both be nil.
func (s Stream[T]) To(topic string, codec flow.Codec[T], key func(T) []byte) {
	s.ToWith(topic, Output[T]{Codec: codec, Key: key})
}

// ToWith writes the events to a topic, which must exist. A nil value that stands for a tombstone is written as one; see
// [Source.Tombstone].
//
// The topic is not a link and carries no watermarks, so in a backlog its records can be hours out of time order. Keep the
// steps that need event time in one job.
//
// Records of over about 1 MB before compression need kgo.ProducerBatchMaxBytes, here and between steps.
func (s Stream[T]) ToWith(topic string, config Output[T]) {
	o := &streams.Output{
		Topic: topic, Codec: coding.Erase(config.Codec),
		Verbatim: config.Verbatim, TextKey: config.TextKey, EncodedKey: config.EncodedKey.key,
	}
	if config.Key != nil {
		o.Key = func(value any) []byte { return config.Key(coding.As[T](value)) }
	}
	if config.Time != nil {
		o.Time = func(e untyped.Event) time.Time { return config.Time(typedEvent[T](e)) }
	}
	if config.Headers != nil {
		o.Headers = func(e untyped.Event) []kgo.RecordHeader { return config.Headers(typedEvent[T](e)) }
	}
	s.untyped.To(o)
}
