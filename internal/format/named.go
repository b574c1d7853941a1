package format

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

// This file defines the records of a loop's named states. A value is stored like a snapshot, with source offsets, but has a
// KindHeader, so that a reader which does not know named states refuses it.

const (
	KindNamed Kind = "named"
	// NamedPrefix starts the keys of all values of named states.
	NamedPrefix = KeyPrefix + "N"
	// DefaultNamedCodec is the codec tag of a value that has no FlowCodec header.
	DefaultNamedCodec = "json/1"
)

// IsNamedKey reports whether a record key is reserved for the values of named states.
func IsNamedKey[K string | []byte](key K) bool {
	return len(key) >= len(NamedPrefix) && string(key[:len(NamedPrefix)]) == NamedPrefix
}

// StatePrefix returns the start of the keys of one state's values.
func StatePrefix(name string) string {
	return string(binary.AppendUvarint([]byte(NamedPrefix), uint64(len(name)))) + name
}

// AppendNamedKey appends the record key of a value. owner is the key of the input records that use the value. With an empty id, the
// result is also a prefix of the keys of the owner's other values in that state, and of no other key.
func AppendNamedKey(b []byte, statePrefix string, owner []byte, id string) []byte {
	b = append(b, statePrefix...)
	b = binary.AppendUvarint(b, uint64(len(owner)))
	return append(append(b, owner...), id...)
}

// NamedKey has the parts of a value's record key.
type NamedKey struct{ State, Owner, ID string }

// ParseNamedKey is the inverse of AppendNamedKey.
func ParseNamedKey(key string) (k NamedKey, ok bool) {
	rest, hasPrefix := strings.CutPrefix(key, NamedPrefix)
	state, rest, hasState := cutKeyField(rest)
	owner, id, hasOwner := cutKeyField(rest)
	if !hasPrefix || !hasState || !hasOwner || state == "" || owner == "" {
		return NamedKey{}, false
	}
	return NamedKey{State: state, Owner: owner, ID: id}, true
}

// String returns for example hold["tea"]["r17"], or hold["tea"] without an ID.
func (k NamedKey) String() string {
	if k.ID == "" {
		return fmt.Sprintf("%s[%q]", k.State, k.Owner)
	}
	return fmt.Sprintf("%s[%q][%q]", k.State, k.Owner, k.ID)
}

// OwnerOf returns the key of the input records that a state belongs to. That is the state's own key, except in a named state.
func OwnerOf(key []byte) []byte {
	if !IsNamedKey(key) {
		return key
	}
	k, _ := ParseNamedKey(string(key))
	return []byte(k.Owner)
}

var namedHeaders = []kgo.RecordHeader{KindNamed.Header()}

// AppendNamedHeaders adds the kind of a value, and its deadline unless that is 0. The deadline has the form of a flow's expiry, which
// local copies index. The result must not be modified.
func AppendNamedHeaders(hs []kgo.RecordHeader, deadline int64) []kgo.RecordHeader {
	if hs == nil && deadline == 0 {
		return namedHeaders
	}
	hs = append(slices.Grow(hs, 2), namedHeaders...)
	if deadline == 0 {
		return hs
	}

	const maxBytes = 16
	expiry := strconv.AppendInt(append(make([]byte, 0, maxBytes), '='), deadline, 10)
	return append(hs, kgo.RecordHeader{Key: FlowTimers, Value: expiry})
}

// CutNamedHeaders is the inverse of AppendNamedHeaders. It returns the headers of any other record unchanged.
func CutNamedHeaders(hs []kgo.RecordHeader) (others []kgo.RecordHeader, deadline int64) {
	if KindOf(hs) != KindNamed {
		return hs, 0
	}

	for _, h := range hs {
		if h.Key != KindHeader && h.Key != FlowTimers {
			others = append(others, h)
		}
	}
	deadline, _ = EarliestTimer(hs)
	return others, deadline
}

// StateHash stands for the name of a state in Metadata.States.
func StateHash(name string) string {
	return strconv.FormatUint(uint64(crc32.ChecksumIEEE([]byte(name))), 36)
}
