package stream

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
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
	key *outputKey
}

// outputKey is an OutputKey without its type.
type outputKey struct {
	codec *coding.Codec
	of    func(value any) any // nil for the key of the step
}

// EncodeKey returns an [Output.EncodedKey] that encodes the results of key with codec. If key is nil, it encodes the key of the
// step or table that the events come from, which must be a K.
func EncodeKey[T, K any](codec flow.Codec[K], key func(T) K) OutputKey[T] {
	erased := &outputKey{codec: coding.Erase(codec)}
	if key != nil {
		erased.of = func(value any) any { return key(coding.As[T](value)) }
	}
	return OutputKey[T]{key: erased}
}

// output is an Output without its value type.
type output struct {
	topic   string
	codec   *coding.Codec
	key     func(any) []byte
	time    func(event) time.Time
	headers func(event) []kgo.RecordHeader

	verbatim   bool
	forwards   bool // like verbatim, but by default, so each schema ID must mean the same in this topic
	textKey    bool
	encodedKey *outputKey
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
	o := &output{topic: topic, codec: coding.Erase(config.Codec), verbatim: config.Verbatim, textKey: config.TextKey, encodedKey: config.EncodedKey.key}
	if config.Key != nil {
		o.key = func(value any) []byte { return config.Key(coding.As[T](value)) }
	}
	if config.Time != nil {
		o.time = func(e event) time.Time { return config.Time(typedEvent[T](e)) }
	}
	if config.Headers != nil {
		o.headers = func(e event) []kgo.RecordHeader { return config.Headers(typedEvent[T](e)) }
	}
	s.untyped.to(o)
}

// to is ToWith without its type. The step of each branch writes its own part of the topic.
func (s untyped) to(o *output) {
	j := s.usage.consume("To")
	j.checkTopic("To", o.topic)
	o.check(j, s)
	if o.time == nil && j.isFeedback(o.topic) {
		o.time = func(event) time.Time { return time.Time{} } // the time of writing
	}

	o.forwards = o.codec == nil && s.forwardsByDefault()
	o.codec = j.bind(cmp.Or(o.codec, s.codec), o.topic, false)
	j.checkMessages(o.topic, o.codec)
	if !o.verbatim && !o.forwards { // otherwise the output has the source's bytes, and the codec encodes nothing
		j.watchOutput(o.topic, o.codec)
	}

	j.codecs[o.topic] = append(j.codecs[o.topic], o.codec)
	j.knownCodecs = append(j.knownCodecs, o.codec)

	for _, b := range s.branches {
		if !slices.Contains(b.step.Outputs, o.topic) {
			b.step.Outputs = append(b.step.Outputs, o.topic)
		}
		keyOf := o.keyFunc(j, b)
		b.subscribe(o.topic, func(c *fanOut, e event, _ *node) error { return o.write(c, b, keyOf, e) })
	}
}

// check records the mistakes in the settings of an output of s.
func (o *output) check(j *jobGraph, s untyped) {
	hasEncodedKey := o.encodedKey != nil
	if (o.textKey && hasEncodedKey) || (o.key != nil && (o.textKey || hasEncodedKey)) {
		j.failf("To %s: set only one of Key, TextKey and EncodedKey", o.topic)
	}
	j.require(!hasEncodedKey || o.encodedKey.codec != nil, "To "+o.topic, "the codec of EncodeKey")

	if o.verbatim && o.codec != nil {
		j.failf("To %s: set only one of Codec and Verbatim", o.topic)
	}
	if o.verbatim && slices.ContainsFunc(s.branches, func(b *branch) bool { return b.sourceCodec == nil }) {
		j.failf("To %s: Verbatim: the values are not those of a source's records; use only Filter and Merge after From, or remove Verbatim", o.topic)
	}
}

// forwardsByDefault reports whether all values are records in one format of the schema registry, and WithCodec has asked for no
// other. With other codecs, programs rely on their type to rename fields and to leave some out.
func (s untyped) forwardsByDefault() bool {
	differs := func(b *branch) bool { return b.sourceCodec == nil || b.sourceCodec.ID() != s.codec.ID() }
	return s.codec.HasSchema() && s.codec == s.branches[0].sourceCodec && !slices.ContainsFunc(s.branches, differs)
}

const messageAsJSON = "the default codec writes a Protobuf message with encoding/json, which Protobuf's parsers may not read; " +
	"Map the values to the type that the topic should have, and pass its codec to To"

// checkMessages refuses an output that would misstate a Protobuf message. With a codec of the user's, the program may be running
// already, so it only gets a warning.
func (j *jobGraph) checkMessages(topic string, codec *coding.Codec) {
	if message := codec.MessageAsJSON(); message != nil && message.HasSchema() {
		j.failf("To %s: %v: %s", topic, codec.ValueType, messageAsJSON)
	}
}

// watchOutput notes a codec that encodes an output, and reports the fields that its readers may miss. codec is a result of bind, and may be nil.
func (j *jobGraph) watchOutput(topic string, codec *coding.Codec) {
	if codec != nil {
		j.uses.outputs = append(j.uses.outputs, codec)
		j.missedFields.Watch(topic, codec.Info)
	}
}

// keyFunc returns what TextKey, EncodedKey or the key codec of b make of an event's key, or nil if it stays.
func (o *output) keyFunc(j *jobGraph, b *branch) func(event) ([]byte, error) {
	stepKey := b.keyType
	key := outputKey{codec: j.bind(b.keyCodec, o.topic, true)}
	if o.encodedKey != nil {
		key = outputKey{codec: j.bind(o.encodedKey.codec, o.topic, true), of: o.encodedKey.of}
	} else if o.textKey && stepKey != nil {
		key.codec = j.naturalKey(stepKey, "To "+o.topic, "set Output.EncodedKey instead of TextKey")
	}
	j.watchOutput(o.topic, key.codec)

	encode := func(typed any) ([]byte, error) {
		data, err := key.codec.Encode(typed)
		return append([]byte{}, data...), err // nil would mean no key
	}

	switch {
	case key.codec == nil:
		return nil
	case key.of != nil:
		return func(e event) ([]byte, error) { return encode(key.of(e.Value)) }
	case stepKey != key.codec.ValueType:
		j.failf("To %s: EncodeKey: the events do not come from a step with keys of type %v; pass a function that returns the key", o.topic, key.codec.ValueType)
		return nil
	}

	// Event.Key has the step's own encoding of the key, whereas the codec needs the typed key.
	stored := coding.StoredKey(stepKey)
	return func(e event) ([]byte, error) {
		typed, err := stored.Decode(e.Key, 1)
		if err != nil {
			return nil, err
		}
		return encode(typed)
	}
}

// recordKey returns the key to write. keyOf is a result of keyFunc.
func (o *output) recordKey(keyOf func(event) ([]byte, error), e event) ([]byte, error) {
	if o.key != nil {
		if own := o.key(e.Value); own != nil {
			return slices.Clone(own), nil
		}
	}
	if keyOf == nil {
		return e.Key, nil
	}
	return keyOf(e)
}

// write adds the record for an event of the branch b to c.records. keyOf is a result of keyFunc.
func (o *output) write(c *fanOut, b *branch, keyOf func(event) ([]byte, error), e event) error {
	value, err := o.encode(c, b, e.Value)
	if err != nil {
		return fmt.Errorf("stream: encoding a %T for topic %s: %w", e.Value, o.topic, err)
	}
	key, err := o.recordKey(keyOf, e)
	if err != nil {
		return fmt.Errorf("stream: encoding a key for topic %s: %w", o.topic, err)
	}

	r := &kgo.Record{Topic: o.topic, Key: key, Value: value, Timestamp: c.timestamp, Headers: slices.Clone(e.Headers)}
	if b.step.EmitsRows { // rows have no event time
		r.Timestamp = time.Time{} // the time of writing
	}
	if o.time != nil {
		r.Timestamp = o.time(e)
		if r.Timestamp.IsZero() {
			r.Timestamp = time.Now()
		}
	}
	if o.headers != nil {
		r.Headers = nil
		for _, h := range o.headers(e) {
			r.Headers = append(r.Headers, kgo.RecordHeader{Key: h.Key, Value: slices.Clone(h.Value)})
		}
	}
	c.records = append(c.records, r)
	return nil
}

// encode returns the record's value for a value of the branch b.
func (o *output) encode(c *fanOut, b *branch, value any) ([]byte, error) {
	if o.verbatim {
		return slices.Clone(c.original), nil
	}
	if o.forwards {
		return slices.Clone(c.original), b.sourceCodec.CheckForwarding(c.original)
	}

	// Behind a Source.Tombstone, a zero value from that function and a nil pointer from a later operation are written as tombstones.
	isForwarded := b.sourceCodec != nil
	v := reflect.ValueOf(value)
	mayBeTombstone := len(b.step.tombstoneTypes) > 0 && (!v.IsValid() || v.IsZero())
	isComputedPointer := !isForwarded && v.Kind() == reflect.Pointer
	if mayBeTombstone && (isComputedPointer || b.forwardsTombstone(c)) {
		return nil, nil
	}

	data, err := o.codec.Encode(value)
	if err != nil && isForwarded { // the source's JSON may have half a surrogate pair, as in a truncated emoji, which an output keeps
		data, err = o.codec.EncodeHalves(value, err)
	}
	switch {
	case err != nil:
		return nil, err
	case mayBeTombstone && o.nullIsTombstone(c, b, isForwarded, data):
		return nil, nil
	case b.step.Kind == definition.KindSource && !o.codec.OwnsEncoded(): // a codec may return a part of the fetched records
		return slices.Clone(data), nil
	}
	return data, nil
}

// nullIsTombstone reports whether a zero value was read or encoded as a JSON null that stands for a tombstone.
func (o *output) nullIsTombstone(c *fanOut, b *branch, isForwarded bool, encoded []byte) bool {
	isNull := string(encoded) == "null"
	switch {
	case isForwarded: // the source has read null as a tombstone; if the type holds null, that stays
		return string(c.original) == "null" && !isNull
	case b.step.Kind == definition.KindSource: // an operation has computed the value from a tombstone
		return isNull && c.original == nil
	}

	// A later step does not have the source's record, so only the type can show that the value stems from a tombstone.
	return isNull && b.step.tombstoneTypes[o.codec.ValueType]
}
