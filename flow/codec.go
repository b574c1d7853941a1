package flow

import (
	"bytes"

	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Codec serializes and deserializes a state, like a Serde in Kafka Streams. Its methods must be safe
// for concurrent use.
type Codec[S any] interface {
	// ID names the encoding, for example "json". It must be non-empty and contain no "/" or spaces.
	ID() string
	// Version returns the schema version, starting at 1. ID and version are stored in each snapshot's
	// "flow.codec" header, for example as "json/3".
	Version() int
	// Encode serializes a state. The caller owns the returned bytes.
	Encode(state S) ([]byte, error)
	// Decode deserializes data that was written with this ID and the given version, which is between 1
	// and Version. It may retain data.
	Decode(data []byte, version int) (S, error)
}

// Upgrade migrates an encoded state from one schema version to the next.
type Upgrade func(data []byte) ([]byte, error)

// JSON returns a codec that uses encoding/json and writes the given schema version.
// In a state, it keeps the bytes of a json.RawMessage, and one that is nil stays nil.
//
// For schema evolution, pass one upgrade per version step, starting with 1 to 2. Without upgrades,
// older versions are decoded unchanged, which is enough if fields were only added. Increment the
// version when adding a field, because a release that does not know the field would drop it. See
// [WriteOlder] for rolling deployments.
//
// Unexported fields are not stored. [New] rejects a state of which nothing would be stored. If it only
// contains a struct without exported fields that does not marshal and unmarshal itself, each takeover logs
// a warning; tag such a field with `json:"-"` if it need not persist. The values of a collection must not
// contain such a struct.
func JSON[S any](version int, upgrades ...Upgrade) Codec[S] {
	return codecs.JSON[S](version, internalUpgrades(upgrades)...)
}

// Bytes returns a codec that stores a byte slice unchanged. It copies the bytes in both directions.
func Bytes() Codec[[]byte] {
	return NewCodec("bytes", 1, func(s []byte) ([]byte, error) { return bytes.Clone(s), nil }, func(data []byte) ([]byte, error) { return bytes.Clone(data), nil })
}

// NewCodec returns a codec built from an encode and a decode function, for formats such as Protobuf or
// Avro. For a schema registry, see the module registry. Upgrades work as for [JSON].
func NewCodec[S any](id string, version int, encode func(S) ([]byte, error), decode func([]byte) (S, error), upgrades ...Upgrade) Codec[S] {
	return codecs.New(id, version, encode, decode, internalUpgrades(upgrades)...)
}

func internalUpgrades(upgrades []Upgrade) []codecs.Upgrade {
	converted := make([]codecs.Upgrade, len(upgrades))
	for i, u := range upgrades {
		converted[i] = codecs.Upgrade(u)
	}
	return converted
}

// WriteOlder returns a codec that reads every version that c reads, but writes the version before
// c's. It allows a rolling upgrade to a new schema, with rollback, in two releases:
//
//	Codec: flow.WriteOlder(flow.JSON[Account](2), nil), // first release
//	Codec: flow.JSON[Account](2),                       // second release
//
// While the first release rolls out, members that are not upgraded yet can still read every state.
// Deploy the second once none of them is left. It can be rolled back to the first.
//
// The function older encodes a state in the previous version. It returns an error if that version
// cannot represent the state. The state is then written in c's version so that no data is lost, and
// older releases refuse its partition. Pass nil if fields were only added: c then encodes the state,
// and older releases drop the unknown fields. Folds should therefore not set new fields before the
// second release.
//
// A key whose snapshot already has c's version is written back in that version.
func WriteOlder[S any](c Codec[S], older func(S) ([]byte, error)) Codec[S] {
	return codecs.WriteOlder(c, older)
}

// NewestVersion returns the highest schema version that c can decode. That is c.Version, except for a result of
// [WriteOlder].
func NewestVersion[S any](c Codec[S]) int { return codecs.MaxReadableVersion(c) }

// ErrNewerSnapshot means that a snapshot has a schema version above the codec's, so a newer release
// wrote it. The partition is refused, as with [persistence.RefusePartition], and left unchanged. Run
// the newer release, or add the version to this one. Deploying with [WriteOlder] prevents this
// error.
var ErrNewerSnapshot = codecs.ErrNewerSnapshot

// ErrOtherCodec means that a snapshot was written by a codec with a different ID. The partition is
// refused, as with [persistence.RefusePartition], and left unchanged.
var ErrOtherCodec = codecs.ErrOtherCodec
