package graph

import (
	"fmt"
	"reflect"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/shape"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
)

// BindCodec returns the codec for the keys or values of one of the user's topics, or nil for nil.
func (j *Job) BindCodec(codec *coding.Codec, topic string, isKey bool) *coding.Codec {
	if codec == nil {
		return nil
	}
	j.CheckCodec("topic "+topic, codec)
	return codec.ForTopic(topic, isKey)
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

// CheckMessages refuses an output that would write a Protobuf message with encoding/json.
func (j *Job) CheckMessages(topic string, codec *coding.Codec) {
	if codec.MessageAsJSON() != nil {
		j.Failf("To %s: %v: the default codec writes a Protobuf message with encoding/json, which Protobuf's parsers may not read; "+
			"Map the values to the type that the topic should have, and pass its codec to To", topic, codec.ValueType)
	}
}

// CheckWriting records a mistake if a codec can only read. codec is unframed or a result of BindCodec, and may be nil.
func (j *Job) CheckWriting(subject string, codec *coding.Codec) {
	if codec == nil {
		return
	}
	if writer, ok := codec.Info.(interface{ WritingMistake() error }); ok && writer.WritingMistake() != nil {
		j.Failf("%s: %v", subject, writer.WritingMistake())
	}
}

// EncodingOf describes a codec, and records a mistake if it would lose data.
func EncodingOf(s *Step, codec *coding.Codec, remedy string) *definition.Encoding {
	subject := fmt.Sprintf("step %q", s.Name)
	s.Job.CheckCodec(subject, codec)
	codec = codec.Unframed()
	s.Job.CheckWriting(subject, codec)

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
