package windowing

import (
	"bytes"
	"encoding/binary"
	"errors"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/failure"

	"github.com/kafkafence/persistence/flow"
)

// eventCodec stores the result of encodeEvent, which is never modified afterwards.
var eventCodec = flow.NewCodec("event", 1, func(data []byte) ([]byte, error) { return data, nil },
	func(data []byte) ([]byte, error) { return data, nil })

// errMalformedEvent is fatal, because the event that meets a damaged state is not at fault.
var errMalformedEvent = failure.Fatal(errors.New("window: a buffered event is malformed"))

// nilLength is the encoded length of a nil field, which Kafka distinguishes from an empty one.
const nilLength = -1

// encodeEvent serializes an event's topic, key and value, and the key and value of each header. Each
// field is preceded by its length as a varint.
func encodeEvent(event *kgo.Record) []byte {
	// The size is an estimate, with room for typical lengths.
	size := len(event.Topic) + len(event.Key) + len(event.Value) + 8
	for _, h := range event.Headers {
		size += len(h.Key) + len(h.Value) + 3
	}

	data := make([]byte, 0, size)
	add := func(field []byte) {
		length := int64(len(field))
		if field == nil {
			length = nilLength
		}
		data = append(binary.AppendVarint(data, length), field...)
	}
	add([]byte(event.Topic))
	add(event.Key)
	add(event.Value)
	for _, h := range event.Headers {
		add([]byte(h.Key))
		add(h.Value)
	}
	return data
}

// decodeEvent reverses encodeEvent and sets the timestamp to at. The record shares no memory with data.
func decodeEvent(data []byte, at int64) (*kgo.Record, error) {
	data = bytes.Clone(data)
	malformed := false

	// next consumes one field. It notes an error in malformed, which is checked once at the end.
	next := func() (field []byte) {
		length, n := binary.Varint(data)
		switch {
		case n <= 0 || length < nilLength || length > int64(len(data)-n):
			malformed = true
			data = nil // ends the loop over the headers
		case length == nilLength:
			data = data[n:]
		default:
			end := n + int(length)
			field = data[n:end:end] // an append to it must not overwrite the next field
			data = data[end:]
		}
		return field
	}

	event := &kgo.Record{Topic: string(next()), Key: next(), Value: next(), Timestamp: utc(at)}
	for len(data) > 0 {
		event.Headers = append(event.Headers, kgo.RecordHeader{Key: string(next()), Value: next()})
	}
	if malformed {
		return nil, errMalformedEvent
	}
	return event, nil
}

// storedEvent decodes an event for a dead letter. It cannot fail: if data is malformed, it returns a record
// with the raw data as its value.
func storedEvent(data []byte, at int64) *kgo.Record {
	event, err := decodeEvent(data, at)
	if err != nil {
		return &kgo.Record{Value: bytes.Clone(data)}
	}
	return event
}
