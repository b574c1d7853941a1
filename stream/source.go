package stream

import (
	"context"
	"fmt"
	"reflect"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
)

// Source says how to read a topic. All fields are optional.
type Source[T any] struct {
	// Codec decodes the records' values, as its newest version. It also encodes them between steps, unless
	// [Stream.WithCodec] replaces it. The default is JSON.
	Codec flow.Codec[T]

	// Tombstone returns the value for a record that has none. By default such a record is passed to Codec, and JSON
	// fails to decode it.
	Tombstone func(key []byte) (T, error)

	// Time returns an event's time, which must be in 1970 or later. The default is the record's timestamp, which is the
	// Time of its argument.
	Time func(Event[T]) (time.Time, error)

	// Grace is how far an event may be behind the newest one of its partition. An older event is late. Results wait
	// for this long in event time.
	Grace time.Duration

	// MaxClockSkew is how far Time may be ahead of the record's timestamp. The default is one minute. The check does
	// not use this member's clock, so every run accepts the same events.
	MaxClockSkew time.Duration

	// IdleTimeout lets the time of a quiet partition follow the wall clock; see [flow.Spec.IdleTimeout]. Results then
	// depend on when events arrive. By default, one quiet partition holds all later windows open.
	IdleTimeout time.Duration
}

// source is a Source without its value type.
type source struct {
	topic                            string
	codec                            *valueCodec
	tombstone                        func(key []byte) (any, error)
	timeOf                           func(event) (time.Time, error)
	grace, maxClockSkew, idleTimeout time.Duration
}

// placeholderKey is the key of records that get no state. Errors and dead letters show it.
var placeholderKey = []byte("(none)")

// From returns the events of a topic. It may have any partition count and partitioner.
func From[T any](j *Job, topic string, config Source[T]) Stream[T] {
	s := &source{topic: topic, codec: eraseCodec(config.Codec), grace: config.Grace, maxClockSkew: config.MaxClockSkew, idleTimeout: config.IdleTimeout}
	if tombstone := config.Tombstone; tombstone != nil {
		s.tombstone = func(key []byte) (any, error) { return tombstone(key) }
	}
	if timeOf := config.Time; timeOf != nil {
		s.timeOf = func(e event) (time.Time, error) { return timeOf(typedEvent[T](e)) }
	}
	return Stream[T]{untyped: j.from(s, reflect.TypeFor[T]())}
}

func (j *Job) from(source *source, t reflect.Type) untyped {
	topic := source.topic
	j.checkTopic("From", topic)
	if source.grace < 0 || source.grace%time.Millisecond != 0 {
		j.failf("From %s: Grace %v: must be whole milliseconds, and not negative", topic, source.grace)
	}
	if source.codec == nil {
		source.codec = defaultValueCodec(t)
	}
	s := j.newStep(sourcePrefix+strings.ReplaceAll(topic, ".", "_"), kindSource)
	s.Inputs, s.source = []Input{{Topic: topic}}, source
	events := &branch{step: s, sourceCodec: source.codec}

	// One key for all records keeps a partition's outputs in the order of its records.
	s.build = func() (program, error) {
		return newProgram(s, flow.Spec[[]byte]{
			Codec:     flow.Bytes(),
			Key:       func(*kgo.Record) []byte { return placeholderKey },
			LinkDelay: source.grace,
			Fold: func(_ context.Context, k *flow.Key[[]byte], record *kgo.Record) error {
				k.Unchanged()
				c := call{timestamp: k.EventTime(), late: isLate(s, k), original: record.Value}
				if c.late && len(s.Links) > 0 {
					if k.ReportLate(record); len(s.Outputs) == 0 {
						return nil
					}
				}
				e, _, err := source.read(record, c.timestamp)
				if err == nil {
					err = events.push(&c, e)
				}
				k.Emit(c.records...)
				return err
			},
		})
	}
	return untyped{usage: j.newUsage("From"), branches: []*branch{events}, codec: source.codec, direct: &direct{source, source.read}}
}

// decodedContext passes a value that was decoded for its time on to the fold, as the Context of its record.
type decodedContext struct {
	context.Context
	valueType reflect.Type
	value     any
}

func (s *source) timestamp(record *kgo.Record) (time.Time, error) {
	if s.timeOf == nil {
		return record.Timestamp, nil
	}
	e, _, err := s.read(record, record.Timestamp)
	if err != nil {
		return time.Time{}, err
	}
	parent := record.Context
	if parent == nil {
		parent = context.Background()
	}
	record.Context = &decodedContext{parent, s.codec.valueType, e.Value}
	at, err := s.timeOf(e)
	if err == nil && at.Unix() < 0 {
		err = fmt.Errorf("stream: Source.Time returned %s; it must be in 1970 or later", at.UTC().Format(time.RFC3339))
	}
	return at, err
}

// read is a reader that keeps every record.
func (s *source) read(record *kgo.Record, at time.Time) (e event, keep bool, err error) {
	e = event{Key: record.Key, Time: at.UTC(), Headers: record.Headers}
	if decoded, ok := record.Context.(*decodedContext); ok && decoded.valueType == s.codec.valueType {
		e.Value = decoded.value
	} else if record.Value == nil && s.tombstone != nil {
		e.Value, err = s.tombstone(record.Key)
	} else if e.Value, err = s.codec.decode(record.Value, s.codec.newest); err != nil && record.Value == nil {
		err = fmt.Errorf("the record has no value; to accept it, set Source.Tombstone: %w", err)
	}
	if err != nil {
		return e, false, fmt.Errorf("stream: decoding a %v: %w", s.codec.valueType, err)
	}
	return e, true, nil
}
