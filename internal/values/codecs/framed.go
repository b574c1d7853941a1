package codecs

import (
	"bytes"
	"encoding/binary"
	"errors"

	"github.com/kafkafence/persistence/internal/values/exactjson"
)

// This file has the optional methods of codecs whose schemas are kept outside their bytes, as in a schema registry.

// Framed is a Codec whose bytes refer to another system. What the library stores must not depend on that system, so it has a
// second encoding for that.
type Framed interface {
	storable
	// ForTopic returns the codec for the keys or values of one of the user's topics. It has version 1.
	ForTopic(topic string, isKey bool) Codec[any]
	// Unframe converts a topic's value to the encoding of ForStorage. It keeps the fields that the codec's type lacks. It may
	// return nil if encoding the decoded value would lose nothing.
	Unframe(data []byte) ([]byte, error)
	// CheckForwarding fails unless a value of the codec's topic has the same meaning in another topic.
	CheckForwarding(data []byte) error
}

type storable interface {
	// ForStorage returns a new Codec of the same type, for links and state.
	ForStorage() Info
}

// ForStorage returns the codec that takes the place of c in links and state. That is c itself for most codecs, and for nil.
func ForStorage[C any](c C) C {
	if s, ok := any(c).(storable); ok {
		return s.ForStorage().(C)
	}
	return c
}

// ForFlowState is ForStorage for values that are written back, and whose schemas no job's definition checks.
func ForFlowState[C any](c C) C {
	c = ForStorage(c)
	if g, ok := any(c).(interface{ GuardState() }); ok {
		g.GuardState()
	}

	info, _ := any(c).(Info)
	if b := jsonCodecOf(info); b != nil {
		_, stored := exactjson.For(b.jsonType)
		exact, _ := WithJSON(info, stored)
		return exact.(C)
	}
	return c
}

// Evolving is a codec for links and state whose schemas a job keeps in its definition.
type Evolving interface {
	// Schema returns the schema that the codec writes.
	Schema() string
	// Compare fails if one schema would misread the values of another. lost names something that reading them drops, if anything.
	Compare(writer, reader string) (lost string, err error)
	// Learn says that the definition has a schema. Unless mayRead is set, decoding its values fails with a transient error.
	Learn(schema string, mayRead bool)
}

// Mistake returns the error of a codec whose constructor could not return one.
func Mistake(c Info) error {
	if older, ok := unwrap(c).(olderWriter); ok {
		if _, isFramed := older.newer().(Framed); isFramed {
			return errors.New("WriteOlder does not support the codecs of a schema registry; pass the codec itself")
		}
	}
	if m, ok := unwrap(c).(interface{ CodecMistake() error }); ok {
		return m.CodecMistake()
	}
	return nil
}

// IsFramed reports whether c, which may be an Untyped, is a Framed.
func IsFramed(c Info) bool {
	_, ok := unwrap(c).(Framed)
	return ok
}

// Identity names the way in which a codec writes a topic. If it changes, equal values may get other bytes.
func Identity(c Info) string {
	if own, ok := c.(interface{ Identity() string }); ok && IsFramed(c) {
		return own.Identity()
	}
	return c.ID()
}

// frameSize is that of a zero byte and a schema ID.
const frameSize = 5

// SchemaID returns 0 unless the key begins with a frame whose ID is plausible.
func SchemaID(key []byte) uint32 {
	if len(key) <= frameSize || key[0] != 0 || key[1] != 0 {
		return 0
	}
	if bytes.HasPrefix(key[frameSize:], []byte{0, 0}) { // common in binary integers, rare in Avro, and invalid in Protobuf and JSON
		return 0
	}
	return binary.BigEndian.Uint32(key[1:])
}

// FramesDiffer reports whether two keys seem to have different schema IDs, or only one has any.
func FramesDiffer(a, b []byte) bool {
	mayBeLongs := len(a) == 8 && len(b) == 8 && !bytes.Equal(a[frameSize:], b[frameSize:])
	return SchemaID(a) != SchemaID(b) && !mayBeLongs
}
