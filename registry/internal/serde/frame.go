package serde

import (
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/sr"
)

// A frame is a zero byte, a schema ID of four bytes, and the payload. That of Protobuf begins with the index of its message.
const headerSize = 5

// IsFramed reports whether data begins like a frame. No encoding for storage does.
func IsFramed(data []byte) bool { return len(data) > 0 && data[0] == 0 }

var wireFormat sr.ConfluentHeader

func header(id int) []byte {
	data, _ := wireFormat.AppendEncode(nil, id, nil) // never fails
	return data
}

var errNoFrame = errors.New("registry: the bytes do not begin with a zero byte and a schema ID; write them with a " +
	"registry's serializer that puts the ID there and not in a header, or use another codec")

func cutID(data []byte) (id int, payload []byte, err error) {
	id, payload, err = wireFormat.DecodeID(data)
	if err != nil || int32(id) < 0 {
		return 0, nil, errNoFrame
	}
	return id, payload, nil
}

// EncodeIndex encodes the path to a message in its .proto file.
func EncodeIndex(path []int) []byte {
	data, _ := wireFormat.AppendEncode(nil, 0, path) // never fails
	return data[headerSize:]
}

var errIndex = errors.New("the schema ID is not followed by the index of a Protobuf message")

// CutIndex splits a payload into the index, as EncodeIndex writes it, and the message.
func CutIndex(payload []byte) (index, message []byte, err error) {
	isFirstMessage := len(payload) > 0 && payload[0] == 0
	if isFirstMessage { // the usual case needs no allocation
		return payload[:1], payload[1:], nil
	}

	path, message, err := wireFormat.DecodeIndex(payload, len(payload))
	if err != nil || slices.Min(path) < 0 {
		return nil, nil, errIndex
	}
	return EncodeIndex(path), message, nil
}
