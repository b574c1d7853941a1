package stream

import (
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

// Output configures how [Stream.ToWith] and [Stream.ToTopics] write a topic. All fields are optional. The job
// copies the values that the functions return.
type Output[T any] struct {
	// Codec encodes the values. The default is the stream's codec; see [Stream.WithCodec].
	Codec flow.Codec[T]

	// Verbatim writes each source record's value byte for byte, including any fields that T does not declare.
	// Codec must be nil, and only [Stream.Filter] and [Merge] may lie between the sources and the output.
	//
	// If such values were read with a schema registry codec, the output must set either Verbatim or Codec, or
	// the job refuses to start. Codec writes only the fields of T. Verbatim keeps the source's schema ID, and
	// stops the job at an ID that the output's readers would look up in another schema context.
	Verbatim bool

	// Key returns the key of the output record. If Key is nil or returns nil, the record gets [Event.Key]. For
	// the result of a step, Event.Key is the step's encoded key, in which an empty string is written as
	// "\x00empty\x00". As an exception, a key that was read with [ByDecodedKey] or a [TableTopic.KeyCodec] is
	// written with the same codec.
	Key func(T) []byte

	// TextKey writes a step's key in text form, as described for the default of [TableTopic.KeyCodec]. For
	// example, a UUID is written in its usual notation, and an empty string as an empty key. The key of a
	// source record is left unchanged.
	TextKey bool

	// EncodedKey writes keys with a codec; see [EncodeKey]. Set at most one of Key, TextKey and EncodedKey.
	EncodedKey OutputKey[T]

	// Time returns the timestamp of the output record. Return the zero time to use the time of writing. The
	// default is the event's time, except for a [Config.Feedback] topic. Kafka measures retention from the
	// timestamp, so set Time if results can be older than the topic's retention.
	Time func(Event[T]) time.Time

	// Headers returns all headers of the output record. By default, the record gets the event's headers.
	Headers func(Event[T]) []kgo.RecordHeader
}

// OutputKey encodes the keys of an output. Create it with [EncodeKey].
type OutputKey[T any] struct {
	_   [0]*T // prevents conversions to an OutputKey for other values
	key *streams.OutputKey
}

// EncodeKey returns a value for [Output.EncodedKey]. The output calls key for each event, and encodes the
// result with codec. If key is nil, the output encodes the key of the step or table that the events come from,
// which must have the type K.
func EncodeKey[T, K any](codec flow.Codec[K], key func(T) K) OutputKey[T] {
	erased := &streams.OutputKey{Codec: coding.Erase(codec)}
	if key != nil {
		erased.Of = func(value any) any { return key(coding.As[T](value)) }
	}
	return OutputKey[T]{key: erased}
}

// To writes the events to a topic. It is short for [Stream.ToWith] with a codec and a key function. Pass nil
// for either to use the default. Unchanged values from a schema registry need a codec; see [Output.Verbatim].
func (s Stream[T]) To(topic string, codec flow.Codec[T], key func(T) []byte) {
	s.ToWith(topic, Output[T]{Codec: codec, Key: key})
}

// ToWith writes the events to a topic, which must already exist. A nil value that represents a tombstone is
// written as a tombstone; see [Source.Tombstone].
//
// Unlike the links between steps, an output topic carries no watermarks, and while the job works through a
// backlog, its records can be hours out of time order. Keep all steps that need event time in the same job.
//
// To write records larger than about 1 MB before compression, raise kgo.ProducerBatchMaxBytes. The records between
// steps have the limit of the job's sources, which applies after compression.
func (s Stream[T]) ToWith(topic string, config Output[T]) {
	s.untyped.To(topic, untypedOutput(config))
}

// ToTopics writes each event to the topic that the function returns for it, like a TopicNameExtractor in Kafka
// Streams. topics lists every possible result, and these topics must already exist. The function is called once
// for each event, however many topics there are. In all other respects, ToTopics is like [Stream.ToWith] for
// each of the topics.
//
// If the function returns any other topic, including "", the event fails for this output; see
// [Config.DeadLetters]. A replay of the dead letter calls the function again, and reaches no other output. A
// rolling deploy may change both the function and the list in between. fencectl redrive treats the output as
// compacted if any of its topics is compacted.
//
// name identifies the output in dead letters, so keep it until they have been replayed. It must be unique among
// the job's calls of ToTopics, and have 1 to 60 ASCII letters, digits, '-' or '_'.
func (s Stream[T]) ToTopics(name string, topics []string, topic func(Event[T]) string, config Output[T]) {
	var topicOf func(untyped.Event) string
	if topic != nil {
		topicOf = func(e untyped.Event) string { return topic(typedEvent[T](e)) }
	}
	s.untyped.ToTopics(name, topics, topicOf, untypedOutput(config))
}

func untypedOutput[T any](config Output[T]) *streams.Output {
	o := &streams.Output{
		Codec:    coding.Erase(config.Codec),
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
	return o
}
