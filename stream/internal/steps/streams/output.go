package streams

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/fanout"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
)

// OutputKey is a stream.OutputKey without its type.
type OutputKey struct {
	Codec *coding.Codec
	Of    func(value any) any // nil for the key of the step
}

// Output is a stream.Output without its value type.
type Output struct {
	operation string // begins the text of a mistake
	topic     string // see forTopic

	Codec   *coding.Codec
	Key     func(any) []byte
	Time    func(untyped.Event) time.Time
	Headers func(untyped.Event) []kgo.RecordHeader

	Verbatim   bool
	TextKey    bool
	EncodedKey *OutputKey
}

// To writes the events to a topic. The step of each branch writes its own part of the topic.
func (s Stream) To(topic string, config *Output) {
	j := s.Usage.Consume("To")
	j.CheckTopic("To", topic)
	config.operation = "To " + topic
	config.check(j, s)

	o := config.forTopic(j, s, topic)
	for _, b := range s.Branches {
		b.Step.AddOutput(topic)
		b.Subscribe(topic, o.writer(j, b))
	}
}

// forTopic returns a copy of the output that writes the events of s to a topic. Its codec is bound to that topic.
func (o Output) forTopic(j *graph.Job, s Stream, topic string) *Output {
	o.topic = topic
	if o.Time == nil && j.IsFeedback(topic) {
		o.Time = func(untyped.Event) time.Time { return time.Time{} } // the time of writing
	}

	o.Codec = j.BindCodec(cmp.Or(o.Codec, s.Codec), topic, false)
	j.CheckMessages(topic, o.Codec)
	if !o.Verbatim { // otherwise the output has the source's bytes, and the codec encodes nothing
		j.CheckWriting(o.operation, o.Codec)
	}

	j.OutputCodecs[topic] = append(j.OutputCodecs[topic], o.Codec)
	j.KnownCodecs = append(j.KnownCodecs, o.Codec)
	return &o
}

// writer returns the function that adds one record for each event of a branch. o is a result of forTopic.
func (o *Output) writer(j *graph.Job, b *graph.Branch) fanout.ApplyFunc {
	keyOf := o.keyFunc(j, b)
	return func(c *fanout.FanOut, e untyped.Event, _ *fanout.Node) error { return o.write(c, b, keyOf, e) }
}

// check records the mistakes in the settings of an output of s.
func (o *Output) check(j *graph.Job, s Stream) {
	hasEncodedKey := o.EncodedKey != nil
	hasSeveralKeys := (o.TextKey && hasEncodedKey) || (o.Key != nil && (o.TextKey || hasEncodedKey))
	if hasSeveralKeys {
		j.Failf("%s: set only one of Key, TextKey and EncodedKey", o.operation)
	}
	j.Require(!hasEncodedKey || o.EncodedKey.Codec != nil, o.operation, "the codec of EncodeKey")

	if o.Verbatim && o.Codec != nil {
		j.Failf("%s: set only one of Codec and Verbatim", o.operation)
	}
	if o.Verbatim && slices.ContainsFunc(s.Branches, func(b *graph.Branch) bool { return b.SourceCodec == nil }) {
		j.Failf("%s: Verbatim: the values do not come unchanged from a source; use only Filter and Merge after From, or remove Verbatim", o.operation)
	}

	// Forwarding by default would leak the fields that a producer adds, and encoding would silently drop them from a router's records.
	if o.Codec == nil && !o.Verbatim && s.hasUnchangedSchemaRecords() {
		j.Failf("%s: the source's records can have fields that %v lacks; to write only the fields of the type, pass a codec, "+
			"or to copy each record with all of its fields, set Output.Verbatim", o.operation, s.Codec.ValueType)
	}
}

// hasUnchangedSchemaRecords reports whether all values are unchanged records in one format of the schema registry,
// and WithCodec has not chosen another codec.
func (s Stream) hasUnchangedSchemaRecords() bool {
	differs := func(b *graph.Branch) bool { return b.SourceCodec == nil || b.SourceCodec.ID() != s.Codec.ID() }
	return s.Codec.HasSchema() && s.Codec == s.Branches[0].SourceCodec && !slices.ContainsFunc(s.Branches, differs)
}

// keyFunc returns the function that encodes the records' keys for one branch, or nil if Event.Key is written
// as it is. EncodedKey and TextKey take precedence over the codec with which the branch's keys were read.
func (o *Output) keyFunc(j *graph.Job, b *graph.Branch) func(untyped.Event) ([]byte, error) {
	stepKey := b.KeyType
	key := OutputKey{Codec: j.BindCodec(b.KeyCodec, o.topic, true)}
	if o.EncodedKey != nil {
		key = OutputKey{Codec: j.BindCodec(o.EncodedKey.Codec, o.topic, true), Of: o.EncodedKey.Of}
	} else if o.TextKey && stepKey != nil {
		key.Codec = j.DefaultKeyCodec(stepKey, o.operation, "set Output.EncodedKey instead of TextKey")
	}
	j.CheckWriting(o.operation, key.Codec)

	encode := func(typed any) ([]byte, error) {
		data, err := key.Codec.Encode(typed)
		return append([]byte{}, data...), err // nil would mean no key
	}

	switch {
	case key.Codec == nil:
		return nil
	case key.Of != nil:
		return func(e untyped.Event) ([]byte, error) { return encode(key.Of(e.Value)) }
	case stepKey != key.Codec.ValueType:
		j.Failf("%s: EncodeKey: the events do not come from a step with keys of type %v; pass a function that returns the key", o.operation, key.Codec.ValueType)
		return nil
	}

	// Event.Key has the step's own encoding of the key, whereas the codec needs the typed key.
	stored := coding.StoredKey(stepKey)
	return func(e untyped.Event) ([]byte, error) {
		typed, err := stored.Decode(e.Key, 1)
		if err != nil {
			return nil, err
		}
		return encode(typed)
	}
}

// recordKey returns the key to write. keyOf is a result of keyFunc.
func (o *Output) recordKey(keyOf func(untyped.Event) ([]byte, error), e untyped.Event) ([]byte, error) {
	if o.Key != nil {
		if own := o.Key(e.Value); own != nil {
			return slices.Clone(own), nil
		}
	}
	if keyOf == nil {
		return e.Key, nil
	}
	return keyOf(e)
}

// write adds the record for an event of the branch b to c.Records. keyOf is a result of keyFunc. The record
// outlives the call, so it gets copies of the bytes that the user's functions return.
func (o *Output) write(c *fanout.FanOut, b *graph.Branch, keyOf func(untyped.Event) ([]byte, error), e untyped.Event) error {
	value, err := o.encode(c, b, e.Value)
	if err != nil {
		return fmt.Errorf("stream: encoding a %T for topic %s: %w", e.Value, o.topic, err)
	}
	key, err := o.recordKey(keyOf, e)
	if err != nil {
		return fmt.Errorf("stream: encoding a key for topic %s: %w", o.topic, err)
	}

	r := &kgo.Record{Topic: o.topic, Key: key, Value: value, Timestamp: c.Timestamp, Headers: slices.Clone(e.Headers)}
	if b.Step.EmitsRows { // rows have no event time
		r.Timestamp = time.Time{} // the time of writing
	}
	if o.Time != nil {
		r.Timestamp = o.Time(e)
		if r.Timestamp.IsZero() {
			r.Timestamp = time.Now()
		}
	}
	if o.Headers != nil {
		r.Headers = nil
		for _, h := range o.Headers(e) {
			r.Headers = append(r.Headers, kgo.RecordHeader{Key: h.Key, Value: slices.Clone(h.Value)})
		}
	}
	c.Records = append(c.Records, r)
	return nil
}

// encode returns the bytes that the output writes for a value of the branch b, or nil for a tombstone.
func (o *Output) encode(c *fanout.FanOut, b *graph.Branch, value any) ([]byte, error) {
	// The source's bytes belong to the fetched records, so they are copied. Their schema ID must mean the same
	// in the output.
	if o.Verbatim {
		return slices.Clone(c.SourceValue), b.SourceCodec.CheckForwarding(c.SourceValue)
	}

	// Source.Tombstone turns a tombstone into a value, and the output must turn it back, or a compacted topic
	// would never delete the key. Only a zero value downstream of a source with that function qualifies. Two
	// cases are clear without encoding: the unchanged result of Source.Tombstone, and a nil pointer that a
	// later operation has returned.
	isForwarded := b.SourceCodec != nil
	v := reflect.ValueOf(value)
	mayBeTombstone := len(b.Step.TombstoneTypes) > 0 && (!v.IsValid() || v.IsZero())
	isComputedPointer := !isForwarded && v.Kind() == reflect.Pointer
	if mayBeTombstone && (isComputedPointer || b.ForwardsTombstone(c)) {
		return nil, nil
	}

	data, err := o.Codec.Encode(value)
	// The source's JSON may have half a surrogate pair, as in a truncated emoji. Encode refuses that text, but an
	// event that the job only passes on should keep it. EncodeLoneSurrogates allows it.
	if err != nil && isForwarded {
		data, err = o.Codec.EncodeLoneSurrogates(value, err)
	}
	switch {
	case err != nil:
		return nil, err
	// For any other zero value, such as a nil map, the encoding decides.
	case mayBeTombstone && o.nullIsTombstone(c, b, isForwarded, data):
		return nil, nil
	case b.Step.Kind == definition.KindSource && !o.Codec.OwnsEncoded(): // a codec may return a part of the fetched records
		return slices.Clone(data), nil
	}
	return data, nil
}

// nullIsTombstone reports whether a zero value was read or encoded as a JSON null that stands for a tombstone.
func (o *Output) nullIsTombstone(c *fanout.FanOut, b *graph.Branch, isForwarded bool, encoded []byte) bool {
	isNull := string(encoded) == "null"
	switch {
	case isForwarded: // the source has read null as a tombstone; if the type holds null, that stays
		return string(c.SourceValue) == "null" && !isNull
	case b.Step.Kind == definition.KindSource: // an operation has computed the value from a tombstone
		return isNull && c.SourceValue == nil
	}

	// A later step does not have the source's record, so only the type can show that the value stems from a
	// tombstone.
	return isNull && b.Step.TombstoneTypes[o.Codec.ValueType]
}
