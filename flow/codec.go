package flow

import (
	"bytes"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Codec serializes and deserializes a state, like a Serde in Kafka Streams.
type Codec[S any] = persistence.Codec[S]

// Upgrade migrates an encoded state from one schema version to the next.
type Upgrade func(data []byte) ([]byte, error)

// JSON returns a codec that writes the JSON of encoding/json, in the given schema version. It decodes names without regard
// to letter case, "_" and "-", and prefers the exact name. Only a leading "_" counts, so "_id" needs a tag.
//
// A state comes back as it was, or is refused. [New] rejects a type with an unexported field; export the field, or tag it
// `json:"-"` if it is a cache. Encoding fails for a value that JSON would change, such as an int in an interface or a
// string that is not valid UTF-8.
//
// When a flow stores a state, a json.RawMessage in the state is preserved byte for byte, and a nil RawMessage
// stays nil. This does not apply to a RawMessage that is written by your own
// MarshalJSON method. Calling the codec's Encode method directly returns the output of json.Marshal, which
// compacts a RawMessage, escapes HTML in it, and writes nil as null.
//
// # Schema evolution
//
// Increment the version when you add or remove a field. That needs no upgrades: data of older versions is decoded as it is.
// For other changes, such as a rename, pass one [Upgrade] per version step, starting with the upgrade from version 1 to 2. See
// [WriteOlder] for rolling deployments.
//
// A member refuses a partition (see [persistence.StageRefused]) if its type lacks a field of the last owner's type, and a stored
// value has that field set, unless the version and its upgrade allow for that. The check does not see inside a type that has
// its own UnmarshalJSON, and needs the metadata of the group's last commit. Beyond 250 fields in all of a service's types, any
// change of a type needs an upgrade if a value still has a removed field; that upgrade may return its input.
func JSON[S any](version int, upgrades ...Upgrade) Codec[S] {
	return codecs.JSON[S](version, internalUpgrades(upgrades)...)
}

// Bytes returns a codec that stores a byte slice unchanged. It copies the bytes in both directions.
func Bytes() Codec[[]byte] {
	return NewCodec("bytes", 1, func(s []byte) ([]byte, error) { return bytes.Clone(s), nil }, func(data []byte) ([]byte, error) { return bytes.Clone(data), nil })
}

// NewCodec returns a codec built from an encode and a decode function, for formats such as Protobuf or Avro.
// For a schema registry, see package [github.com/kafkafence/persistence/registry]. Upgrades work as for
// [JSON].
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

// WriteOlder returns a codec that reads every version that c reads, but writes the previous version,
// c.Version() - 1. Use it to roll out a new schema in two releases, each of which can be rolled back:
//
//	Codec: flow.WriteOlder(flow.JSON[Account](2), nil), // first release
//	Codec: flow.JSON[Account](2),                       // second release
//
// While the first release rolls out, members that have not been upgraded yet can still read every state.
// Deploy the second release once all members run the first. You can roll the second release back to the
// first.
//
// If the new version only adds fields, pass nil for older. The state is then encoded by c. Once a
// fold has set a new JSON field, older releases refuse the partition.
//
// Otherwise, older must encode a state in the previous version, or return an error if the previous version
// cannot represent the state. After an error, the state is written in c's version so that no data is lost,
// and older releases refuse the partition that contains it.
//
// A key whose snapshot already has c's version is written back in that version.
func WriteOlder[S any](c Codec[S], older func(S) ([]byte, error)) Codec[S] {
	return codecs.WriteOlder(c, older)
}

// ErrNewerSnapshot means that a snapshot was written by a newer release: its schema version is higher than
// the codec can read. The member refuses the partition (see [persistence.StageRefused]), and leaves it
// unchanged. Run the newer release, or make this release's codec support the version. Deploying with
// [WriteOlder] prevents this error.
var ErrNewerSnapshot = codecs.ErrNewerSnapshot

// ErrOtherCodec means that a snapshot was written by a codec with a different ID. The partition is
// refused (see [persistence.StageRefused]), and left unchanged.
var ErrOtherCodec = codecs.ErrOtherCodec
