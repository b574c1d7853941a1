package graph

import (
	"fmt"
	"reflect"
	"slices"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/shape"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
)

// CodecUses has a job's codecs by what it does with them.
type CodecUses struct {
	topics  []*coding.Codec // of the user's topics
	outputs []*coding.Codec // those of topics that encode values
	stored  []*coding.Codec // of links and states
}

// GuardUnionBranches pairs each codec that decodes with each codec that encodes. A codec then refuses a value if
// passing it through the job could change which branch of a union the value has.
func (u *CodecUses) GuardUnionBranches() {
	for _, decoder := range slices.Concat(u.topics, u.stored) {
		for _, encoder := range u.outputs {
			codecs.GuardBranches(decoder.Info, encoder.Info, true)
		}
		for _, encoder := range u.stored {
			codecs.GuardBranches(decoder.Info, encoder.Info, false)
		}
	}
}

// BindCodec returns the codec for the keys or values of one of the user's topics, or nil for nil.
func (j *Job) BindCodec(codec *coding.Codec, topic string, isKey bool) *coding.Codec {
	if codec == nil {
		return nil
	}
	j.CheckCodec("topic "+topic, codec)

	bound := codec.ForTopic(topic, isKey)
	j.CodecUses.topics = append(j.CodecUses.topics, bound)
	return bound
}

// CheckCodec records the mistake, if any, that was made when the codec was created.
func (j *Job) CheckCodec(subject string, codec *coding.Codec) {
	if err := codecs.Mistake(codec.Info); err != nil {
		j.Failf("%s: %v", subject, err)
	}
}

// DefaultKeyCodec returns the codec for keys as text, and records a mistake if that would merge different keys.
func (j *Job) DefaultKeyCodec(t reflect.Type, operation, remedy string) *coding.Codec {
	if err := coding.CheckDefaultKeyCodec(t); err != nil {
		j.Failf("%s: %v; change the type, or %s", operation, err, remedy)
	}
	codec := *coding.DefaultKeyCodec(t)
	codec.IsDefaultKeyCodec = true
	return &codec
}

// MessageAsJSON is the text of both the mistake and the warning; see Job.CheckMessages.
const MessageAsJSON = "the default codec writes a Protobuf message with encoding/json, which Protobuf's parsers may not read; " +
	"Map the values to the type that the topic should have, and pass its codec to To"

// CheckMessages refuses an output that would write a Protobuf message with encoding/json. If the message has
// a codec of the user's own, the program may be running already, so package assemble only logs a warning.
func (j *Job) CheckMessages(topic string, codec *coding.Codec) {
	if message := codec.MessageAsJSON(); message != nil && message.HasSchema() {
		j.Failf("To %s: %v: %s", topic, codec.ValueType, MessageAsJSON)
	}
}

// WatchOutput notes a codec that encodes an output, and reports the fields that its readers may miss. codec is a
// result of BindCodec, and may be nil.
func (j *Job) WatchOutput(topic string, codec *coding.Codec) {
	if codec != nil {
		j.CodecUses.outputs = append(j.CodecUses.outputs, codec)
		j.MissedFields.Watch(topic, codec.Info)
	}
}

// EncodingOf describes a codec, and records a mistake if it would lose data.
func EncodingOf(s *Step, codec *coding.Codec, remedy string) *definition.Encoding {
	s.Job.CheckCodec(fmt.Sprintf("step %q", s.Name), codec)
	codec = codec.Unframed()
	s.Job.CodecUses.stored = append(s.Job.CodecUses.stored, codec)

	e := &definition.Encoding{Codec: codec.ID(), Version: codec.Version(), Reads: codec.Newest}
	e.SetSchema(codec.Info)
	if codec.IsDebezium {
		e.SetDebezium()
	}

	// JSON has no schema, so the definition lists its fields instead, by which a deploy can check a changed type.
	if e.Codec == coding.PlainJSON.ID() {
		e.Upgrades = e.Reads > 1 && coding.HasUpgrades(codec)
		e.Numbers = shape.Numbers(codec.ValueType)
		var err error
		if e.Fields, err = shape.Of(codec.ValueType); err != nil {
			s.Job.Failf("step %q cannot store a %v: %v (%s)", s.Name, codec.ValueType, err, remedy)
		}
	}
	return e
}

// LinkEncoding is EncodingOf for values that are stored with their version.
func LinkEncoding(s *Step, codec *coding.Codec, remedy string) *definition.Encoding {
	codec = codec.InLinks()
	e := EncodingOf(s, codec, remedy)
	if len(codec.Parts) > 0 {
		e.Parts = make(map[string]*definition.Encoding)
	}
	for _, part := range codec.Parts {
		e.Parts[part.Name] = LinkEncoding(s, part.Codec, remedy)
	}

	if e.Version < 1 {
		s.Job.Failf("step %q: codec %s has version %d; versions start at 1", s.Name, e.Codec, e.Version)
	}
	return e
}
