package avro

import (
	"errors"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/registry/avro/internal/resolve"
	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/avro/internal/wire"
	"github.com/kafkafence/persistence/registry/internal/serde"
)

func (f *format) Reader(schemas []sr.Schema) (serde.Reader, error) {
	writer, err := f.parseWithReferences(schemas)
	if err != nil {
		return nil, err
	}

	switch f.debezium {
	case serde.DebeziumKey:
		return f.newKeyReader(writer)
	case serde.DebeziumRow:
		return f.newChangeReader(writer)
	}

	if f.isUnexpectedEnvelope(writer) {
		return nil, errors.New("it is the envelope of Debezium's change events, but the codec's schema is that of a row; " +
			"read the topic with stream.FromTable and debezium.Avro")
	}
	return f.newTopicReader(writer, isBytes(writer))
}

// newTopicReader returns the reader for a topic's records with the schema writer. isBytes says that a value is
// raw bytes without a length. If the codec's schema would drop some of the data, the reader also keeps the
// writer's schema, so that a table can store it with the original row.
func (f *format) newTopicReader(writer *schema.Type, isBytes bool) (serde.Reader, error) {
	r := &topicReader{reader: f.newReader(writer, false), isBytes: isBytes}
	if r.Misspelled != nil {
		return nil, fmt.Errorf("the codec's schema cannot read it: %w", serde.Setupf("%w", r.Misspelled))
	}
	if r.Lost == "" {
		return r, nil
	}

	text := writer.Text()
	if len(text) > maxSchemaSize { // a table could not read its row again
		return nil, fmt.Errorf("it has %d bytes with its references, but at most %d are allowed", len(text), maxSchemaSize)
	}
	r.embeddedPrefix = embeddedPrefix(text)
	return r, nil
}

// reader decodes the values of one writer's schema.
type reader struct {
	*resolve.Resolution
	format *format
	row    *schema.Type // the codec's schema, if its columns can hold Debezium's placeholder
}

func (f *format) newReader(writer *schema.Type, isStored bool) *reader {
	r := &reader{Resolution: f.resolve(writer, f.schema, isStored), format: f}
	if f.debezium == serde.DebeziumRow { // also for a stored row, which keeps the columns that an earlier schema did not read
		r.row = f.schema
	}
	return r
}

func (r *reader) decode(data []byte, isKey bool) (any, error) {
	converted, err := r.Convert(data)
	if err != nil {
		return nil, err
	}
	if r.row != nil {
		if err := checkPlaceholders(r.row, converted); err != nil {
			return nil, err
		}
	}

	value, err := r.format.binding.Decode(converted, isKey)
	if err != nil {
		return value, r.format.withGoTypeRemedy(err)
	}
	return value, nil
}

type topicReader struct {
	*reader
	isBytes        bool
	embeddedPrefix []byte // the prefix for the writer's schema; nil if the codec's schema loses nothing of it
}

func (r *topicReader) Decode(payload []byte, isKey bool) (any, error) {
	if isKey && r.Lost != "" {
		return nil, serde.Setupf("the key has %s, without which different keys could become one; add it to the codec's schema", r.Lost)
	}
	if r.isBytes {
		payload = wire.AppendBytes(nil, payload)
	}
	return r.decode(payload, isKey)
}

// Unframe keeps the writer's schema only if it has more than the codec's, because that takes room in each row.
func (r *topicReader) Unframe(payload []byte) ([]byte, error) {
	if r.embeddedPrefix == nil {
		return nil, nil
	}
	return slices.Concat(r.embeddedPrefix, payload), nil
}
