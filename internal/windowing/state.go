package windowing

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/format"
)

// State is the per-key state of all operations. It is opaque: windows and buffered events
// are stored in the key's collections. Like the results, neither depends on the merge order.
type State struct {
	due int64 // when the first entry closes, in Unix milliseconds; 0 if no timer is set

	// These are stored only while extraCount is positive. Their meaning depends on the operation, which uses them through its
	// own accessors: a count's newest window, the last closed session, or the last closed sliding window.
	extraValue, extraCount int64

	// definition is the definitionHash of the codec that decoded the state, or of the aggregation that created it. It
	// is not stored, and lets Open recognize a source of another definition.
	definition uint64
}

// stateOf returns the key's state, which is a State or a type that embeds one.
func stateOf(k *call.Key) *State { return k.State.(interface{ self() *State }).self() }

// self is promoted to the types that embed State, which lets stateOf reach the State in any of them.
func (s *State) self() *State { return s }

// stateCodec returns the codec of State. The operation's definition is part of the codec ID, so that flow
// refuses snapshots that were written under a different definition.
func stateCodec(definition string) flow.Codec[State] {
	id := "window:" + definition
	hash := definitionHash(id)
	return flow.NewCodec(id, 1, encodeState, func(data []byte) (State, error) {
		s, err := decodeState(data)
		s.definition = hash
		return s, err
	})
}

func definitionHash(codecID string) uint64 { return uint64(leadingNumber(digest([]byte(codecID)))) }

// encodeState writes the fields as varints. The last two are omitted unless the state has a count.
func encodeState(s State) ([]byte, error) {
	data := binary.AppendVarint(make([]byte, 0, 16), s.due)
	if s.extraCount > 0 {
		data = binary.AppendVarint(data, s.extraValue)
		data = binary.AppendVarint(data, s.extraCount)
	}
	return data, nil
}

// decodeState reverses encodeState. It accepts either a due time alone, or all three fields with a positive
// count. It thereby refuses an aggregateState with a window, which has a negative number in place of the count.
func decodeState(data []byte) (s State, err error) {
	f := format.NewFields(data)
	s.due = f.Int()
	if f.HasMore() {
		s.extraValue = f.Int()
		s.extraCount = f.Int()
		f.Require(s.extraCount > 0)
	}

	if !f.IsComplete() {
		return State{}, fmt.Errorf("window: malformed state of %d bytes", len(data))
	}
	return s, nil
}

// countCodec is int64Codec under another ID, because a count's snapshots differ from those of other aggregates.
var countCodec = flow.NewCodec("count", 1, int64Codec.Encode, func(data []byte) (int64, error) { return int64Codec.Decode(data, 1) })

// int64Codec stores a number as a varint.
var int64Codec = flow.NewCodec("varint", 1, func(n int64) ([]byte, error) {
	return binary.AppendVarint(nil, n), nil
}, func(data []byte) (int64, error) {
	n, size := binary.Varint(data)
	if size <= 0 || size != len(data) {
		return 0, fmt.Errorf("window: malformed varint of %d bytes", len(data))
	}
	return n, nil
})

const sortableSize = 8

// sortable encodes a number for use in a map key. Negative numbers, which occur only as the lower
// bound of a range, count as 0.
func sortable(n int64) string {
	var b [sortableSize]byte
	binary.BigEndian.PutUint64(b[:], uint64(max(n, 0)))
	return string(b[:])
}

// leadingNumber decodes the result of sortable at the start of a map key.
func leadingNumber(key string) int64 {
	return int64(binary.BigEndian.Uint64([]byte(key[:sortableSize])))
}

const digestSize = 16

// digest returns a collision-resistant hash, so that data of any length fits into a map key.
func digest(data []byte) string {
	sum := sha256.Sum256(data)
	return string(sum[:digestSize])
}

func utc(millis int64) time.Time { return time.UnixMilli(millis).UTC() }
