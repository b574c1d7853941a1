// Package codecs implements the codecs of package flow, validates them, and reads and writes the tag that names
// a record's codec and schema version. Package flow documents the behavior that users see.
package codecs

import (
	"bytes"
	"encoding/json"
	"fmt"
	"reflect"

	"github.com/kafkafence/persistence/internal/values/exactjson"
)

// Codec has the methods of flow.Codec.
type Codec[S any] interface {
	ID() string
	Version() int
	Encode(state S) ([]byte, error)
	Decode(data []byte, version int) (S, error)
}

// Upgrade migrates an encoded state from one schema version to the next.
type Upgrade func(data []byte) ([]byte, error)

// Info is the part of a Codec that does not depend on its state type.
type Info interface {
	ID() string
	Version() int
}

// JSONID is the ID of the codecs that JSON returns.
const JSONID = "json"

// JSON returns a codec that refuses a value which JSON would not restore, and upgrades the data of earlier versions.
func JSON[S any](version int, upgrades ...Upgrade) Codec[S] {
	t := reflect.TypeFor[S]()
	_, stored := exactjson.For(t)
	return newJSON[S](builtin{id: JSONID, version: version, upgrades: upgrades, jsonType: t}, publicJSON{stored.ForPrograms(), checkJSON(t)})
}

// publicJSON is the JSON of a program that calls the codec itself, so that no constructor has called CheckLossless.
type publicJSON struct {
	exactjson.Stored
	loss error
}

func (j publicJSON) Marshal(value any) ([]byte, error) {
	if j.loss != nil {
		return nil, j.loss
	}
	return j.Stored.Marshal(value)
}

func newJSON[S any](b builtin, j JSONFunctions) *codec[S] {
	return &codec[S]{
		builtin: b,
		encode:  func(s S) ([]byte, error) { return j.Marshal(s) },
		decode: func(data []byte) (s S, err error) {
			err = j.Unmarshal(data, &s)
			return s, err
		},
	}
}

// New returns a codec that calls encode and decode, and upgrades the data of earlier versions.
func New[S any](id string, version int, encode func(S) ([]byte, error), decode func([]byte) (S, error), upgrades ...Upgrade) Codec[S] {
	return &codec[S]{
		id: id, version: version, upgrades: upgrades, lacksFunction: encode == nil || decode == nil,
		encode: encode,
		decode: decode,
	}
}

// codec is the Codec returned by JSON and New.
type codec[S any] struct {
	builtin
	encode func(S) ([]byte, error)
	decode func([]byte) (S, error)
}

func (c *codec[S]) Encode(s S) ([]byte, error) { return c.encode(s) }

func (c *codec[S]) Decode(data []byte, version int) (s S, err error) {
	data, err = upgrade(&c.builtin, data, version)
	if err != nil {
		return s, err
	}
	return c.decode(data)
}

func (c *codec[S]) withJSON(j JSONFunctions) Info {
	if c.jsonType == nil {
		return nil
	}
	return newJSON[S](c.builtin, j)
}

// builtin is the part of a codec that does not depend on the state type.
type builtin struct {
	id            string
	version       int
	upgrades      []Upgrade
	lacksFunction bool         // encode or decode is nil
	jsonType      reflect.Type // the state type if encoding/json decides which fields are stored, or else nil
}

func (b *builtin) ID() string          { return b.id }
func (b *builtin) Version() int        { return b.version }
func (b *builtin) asBuiltin() *builtin { return b }

// builtinOf returns nil unless c is a result of JSON or New.
func builtinOf(c Info) *builtin {
	if b, ok := unwrap(c).(interface{ asBuiltin() *builtin }); ok {
		return b.asBuiltin()
	}
	return nil
}

// upgrade converts data from the given version to that of b.
func upgrade(b *builtin, data []byte, version int) (_ []byte, err error) {
	if len(b.upgrades) == 0 {
		return data, nil
	}
	for v := version; v < b.version; v++ {
		data, err = b.upgrades[v-1](data)
		if err != nil {
			return nil, fmt.Errorf("upgrading from version %d to %d: %w", v, v+1, err)
		}
	}
	return data, nil
}

// WriteOlder returns a codec that reads what c reads, but writes the previous version with older.
func WriteOlder[S any](c Codec[S], older func(S) ([]byte, error)) Codec[S] {
	return &writeOlderCodec[S]{c, older}
}

// olderWriter is a result of WriteOlder, without its state type.
type olderWriter interface {
	Info
	// newer returns the codec that was passed to WriteOlder.
	newer() Info
	// hasOlderEncoder reports whether a function was passed to WriteOlder.
	hasOlderEncoder() bool
}

func WritesOlder(c Info) bool {
	_, ok := unwrap(c).(olderWriter)
	return ok
}

// writeOlderCodec is the Codec returned by WriteOlder. Its Version is the one that it writes; the
// embedded codec has the newest one that it reads.
type writeOlderCodec[S any] struct {
	Codec[S]
	older func(S) ([]byte, error)
}

func (b *writeOlderCodec[S]) Version() int          { return b.Codec.Version() - 1 }
func (b *writeOlderCodec[S]) newer() Info           { return b.Codec }
func (b *writeOlderCodec[S]) hasOlderEncoder() bool { return b.older != nil }

func (b *writeOlderCodec[S]) withJSON(j JSONFunctions) Info {
	if newer, ok := WithJSON(b.Codec, j); ok {
		return &writeOlderCodec[S]{newer, b.older}
	}
	return nil
}

func (b *writeOlderCodec[S]) Encode(s S) ([]byte, error) {
	if b.older == nil {
		return b.Codec.Encode(s)
	}

	data, err := b.older(s)
	if err == nil && mayHaveRewrittenRaw(b.Codec, s, data) {
		return b.Codec.Encode(s) // both versions have the same encoding, and the codec of a state keeps the bytes
	}
	return data, err
}

// mayHaveRewrittenRaw reports whether data is what json.Marshal writes for a state with a json.RawMessage, which it compacts.
// That is the case if the user has passed a JSON codec's own Encode to WriteOlder.
func mayHaveRewrittenRaw(c Info, state any, data []byte) bool {
	b := builtinOf(c)
	if b == nil || b.jsonType == nil {
		return false
	}
	if _, stored := exactjson.For(b.jsonType); !stored.HasRaw() {
		return false
	}

	standard, err := json.Marshal(state)
	return err == nil && bytes.Equal(data, standard)
}

func (b *writeOlderCodec[S]) encodeVersioned(state S, storedVersion int) ([]byte, int, error) {
	if storedVersion <= b.Version() {
		data, err := b.Encode(state)
		if err == nil {
			return data, b.Version(), nil
		}
		// The error means that the older version cannot represent the state, so the newer version is written instead.
	}
	return Encode(b.Codec, state, storedVersion)
}

// MaxReadableVersion returns the highest schema version that c can decode.
func MaxReadableVersion(c Info) int {
	if b, ok := unwrap(c).(olderWriter); ok {
		return MaxReadableVersion(b.newer())
	}
	return c.Version()
}

// versionedEncoder is a Codec that chooses the version to write for each state; see Encode.
type versionedEncoder[S any] interface {
	encodeVersioned(state S, storedVersion int) (data []byte, version int, err error)
}

// Encode serializes a state and returns the schema version that was used. storedVersion is the
// version of the key's existing snapshot, or 0. The result is never older than that, because an
// older version might not be able to represent the state.
func Encode[S any](c Codec[S], state S, storedVersion int) (data []byte, version int, err error) {
	if v, ok := c.(versionedEncoder[S]); ok {
		return v.encodeVersioned(state, storedVersion)
	}
	data, err = c.Encode(state)
	return data, c.Version(), err
}

// JSONFunctions take the place of encoding/json in a codec.
type JSONFunctions interface {
	Marshal(value any) ([]byte, error)
	Unmarshal(data []byte, target any) error
}

// WithJSON returns a copy of a codec that uses j. If it does not come from JSON, WithJSON returns it unchanged, and false.
func WithJSON[C Info](codec C, j JSONFunctions) (_ C, ok bool) {
	if builtin, ok := any(codec).(interface{ withJSON(JSONFunctions) Info }); ok {
		if replaced, ok := builtin.withJSON(j).(C); ok {
			return replaced, true
		}
	}
	return codec, false
}

// HasUpgrades reports whether c is a codec of this package that converts earlier versions.
func HasUpgrades(c Info) bool {
	if older, ok := unwrap(c).(olderWriter); ok {
		return HasUpgrades(older.newer())
	}
	b := builtinOf(c)
	return b != nil && len(b.upgrades) > 0
}
