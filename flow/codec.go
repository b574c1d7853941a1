package flow

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/jsoncheck"
)

// Codec turns a state into bytes and back. Its methods are called by several
// goroutines at once.
type Codec[S any] interface {
	// ID names the encoding, for example "json". It has no "/" and no spaces.
	ID() string
	// Version is that of the schema, from 1 on. It and the ID are written into
	// each snapshot's header "flow.codec", as "json/3".
	Version() int
	// Encode's result is the caller's.
	Encode(state S) ([]byte, error)
	// Decode reads what was written under this ID and a version from 1 to
	// Version. It may keep slices of data.
	Decode(data []byte, version int) (S, error)
}

// Upgrade turns what was written under one version into what the next one
// writes.
type Upgrade func(data []byte) ([]byte, error)

// JSON is a codec of encoding/json. Upgrades lead from version 1 to version, one
// step each; without any, older versions are decoded as they are, which suits
// fields that were added. A field that is added is a new version, since a release
// that does not know it would drop it. See WriteOlder for how to deploy one.
//
// Unexported fields are not stored. New rejects a state that is or contains a struct
// with no other fields, unless that struct marshals and unmarshals itself.
func JSON[S any](version int, upgrades ...Upgrade) Codec[S] {
	return codec[S]{id: "json", version: version, upgrades: upgrades, reflective: true,
		encode: func(s S) ([]byte, error) { return json.Marshal(s) },
		decode: func(data []byte) (s S, err error) {
			err = json.Unmarshal(data, &s)
			return s, err
		}}
}

// Bytes is a codec of bytes as they are.
func Bytes() Codec[[]byte] {
	return Using("bytes", 1, func(s []byte) ([]byte, error) { return bytes.Clone(s), nil }, func(data []byte) ([]byte, error) { return bytes.Clone(data), nil })
}

// Using makes a codec of two functions, such as those of a protobuf message.
// Upgrades are as for JSON.
func Using[S any](id string, version int, encode func(S) ([]byte, error), decode func([]byte) (S, error), upgrades ...Upgrade) Codec[S] {
	return codec[S]{id: id, version: version, encode: encode, decode: decode, upgrades: upgrades}
}

type codec[S any] struct {
	id       string
	version  int
	encode   func(S) ([]byte, error)
	decode   func([]byte) (S, error)
	upgrades []Upgrade

	reflective bool // encoding/json decides which fields are stored
}

func (c codec[S]) ID() string                 { return c.id }
func (c codec[S]) Version() int               { return c.version }
func (c codec[S]) Encode(s S) ([]byte, error) { return c.encode(s) }

func (c codec[S]) Decode(data []byte, version int) (S, error) {
	if len(c.upgrades) > 0 {
		for v := version; v < c.version; v++ {
			var err error
			if data, err = c.upgrades[v-1](data); err != nil {
				var none S
				return none, fmt.Errorf("upgrading from version %d to %d: %w", v, v+1, err)
			}
		}
	}
	return c.decode(data)
}

// WriteOlder is for the first of the two releases that bring a new version of the
// schema: it reads all that c reads, and writes the version before c's. So members
// of the release before can still read every state. When none of them is left, the
// second release has c itself, and it can be rolled back to the first.
//
//	Codec: flow.WriteOlder(flow.JSON[Account](2), nil), // first
//	Codec: flow.JSON[Account](2),                       // second
//
// Older encodes a state as the version before does. Its error says that this version
// cannot hold the state, which is then written in c's, so that nothing is lost: older
// releases refuse its partition. Nil is for fields that were added: c encodes, and
// older releases drop what they do not know. So folds should not set what is new
// before the second release.
//
// A key that was found in c's version is written back in it.
func WriteOlder[S any](c Codec[S], older func(S) ([]byte, error)) Codec[S] {
	return behind[S]{c, older}
}

// behind reads as its Codec does, and writes the version before.
type behind[S any] struct {
	Codec[S]
	older func(S) ([]byte, error)
}

func (b behind[S]) Version() int { return b.Codec.Version() - 1 }

func (b behind[S]) Encode(s S) ([]byte, error) {
	if b.older == nil {
		return b.Codec.Encode(s)
	}
	return b.older(s)
}

// newest is the highest version that a codec reads.
func newest[S any](c Codec[S]) int {
	if b, ok := c.(behind[S]); ok {
		return newest(b.Codec)
	}
	return c.Version()
}

// encode encodes a state whose snapshot is of a version, 0 if it has none, and says
// of which version the result is: never of an older one, which might not hold it.
func encode[S any](c Codec[S], state S, was int) (data []byte, version int, err error) {
	b, ok := c.(behind[S])
	if ok && was > b.Version() {
		return encode(b.Codec, state, was)
	}
	data, err = c.Encode(state)
	if ok && err != nil {
		return encode(b.Codec, state, was)
	}
	return data, c.Version(), err
}

// check finds the faults of a codec.
func check[S any](c Codec[S]) error {
	if c == nil {
		return errors.New("Codec: required; use flow.JSON, flow.Bytes or flow.Using")
	}
	if b, ok := c.(behind[S]); ok {
		return b.check()
	}
	var faults []error
	if id := c.ID(); id == "" || strings.ContainsAny(id, "/ ") {
		faults = append(faults, fmt.Errorf("Codec: ID %q: must be non-empty and contain no '/' or spaces", id))
	}
	if c.Version() < 1 {
		faults = append(faults, fmt.Errorf("Codec: version %d: must be at least 1", c.Version()))
	}
	if own, ok := c.(codec[S]); ok && (own.encode == nil || own.decode == nil || slices.ContainsFunc(own.upgrades, func(u Upgrade) bool { return u == nil })) {
		faults = append(faults, errors.New("Codec: Using: a function is nil; encode, decode and each upgrade are required"))
	}
	if own, ok := c.(codec[S]); ok && len(own.upgrades) > 0 && len(own.upgrades) != own.version-1 {
		faults = append(faults, fmt.Errorf("Codec: %d upgrades for version %d: pass %d (one per version step, starting at version 1) or none",
			len(own.upgrades), own.version, max(own.version-1, 0)))
	}
	return errors.Join(faults...)
}

// checkLossless rejects a codec that would silently drop the state. Views do not need it, since they only decode.
func checkLossless[S any](c Codec[S]) error {
	if b, ok := c.(behind[S]); ok {
		return checkLossless(b.Codec)
	}
	if own, ok := c.(codec[S]); ok && own.reflective {
		if err := jsoncheck.Check(reflect.TypeFor[S]()); err != nil {
			return fmt.Errorf("Codec: JSON: %w", err)
		}
	}
	return nil
}

func (b behind[S]) check() error {
	if err := check(b.Codec); err != nil {
		return err
	}
	if b.Version() < 1 {
		return errors.New("Codec: WriteOlder: there is no version before 1; pass the codec of the new version")
	}
	if own, ok := b.Codec.(codec[S]); ok && b.older == nil && len(own.upgrades) > 0 {
		return fmt.Errorf("Codec: WriteOlder: a function that encodes version %d is required because the codec has an upgrade to version %d; if both encodings are the same, pass the codec's Encode",
			b.Version(), own.version)
	}
	return nil
}

// ErrNewerSnapshot means that a snapshot was written under a version of the schema
// that this program does not know: a newer release wrote it. Its partition is refused,
// as by persistence.RefusePartition, and nothing in it is changed: run that release, or
// teach this one the version. WriteOlder prevents it.
var ErrNewerSnapshot = errors.New("snapshot has a newer schema version than this program supports")

// ErrOtherCodec means that a snapshot was written by a codec with another ID. Its
// partition is refused likewise.
var ErrOtherCodec = errors.New("snapshot was written by a different codec")

// refusal is what a handler returns for an error of its recovery: what another release
// can read is left to it, and the other partitions go on.
func refusal(err error) error {
	if errors.Is(err, persistence.ErrStateless) {
		return fmt.Errorf("flow: %w: a flow needs persistence.SnapshotTopic; without state, use Transform", err)
	}
	if errors.Is(err, ErrNewerSnapshot) || errors.Is(err, ErrOtherCodec) {
		return persistence.RefusePartition(err)
	}
	return err
}

const codecHeader = "flow.codec"

// tagOf is what the header says of a snapshot that encode made.
func tagOf[S any](c Codec[S], version int) []byte { return fmt.Appendf(nil, "%s/%d", c.ID(), version) }

func codecTag[S any](c Codec[S]) []byte { return tagOf(c, c.Version()) }

// versionOf reads a tag, and refuses what the codec cannot decode. A snapshot
// without one, of another program, is taken for version 1.
func versionOf[S any](c Codec[S], tag string) (int, error) {
	if tag == "" {
		return 1, nil
	}
	_, number, _ := strings.Cut(tag, "/")
	version, _ := strconv.Atoi(number)
	reason := ErrNewerSnapshot
	switch {
	case version < 1 || string(tagOf(c, version)) != tag:
		reason = ErrOtherCodec
	case version <= newest(c):
		return version, nil
	}
	knows := fmt.Sprintf("writes %q", codecTag(c))
	if newest(c) > c.Version() {
		knows += fmt.Sprintf(" and reads up to %q", tagOf(c, newest(c)))
	}
	return 0, fmt.Errorf("%w: found %q, but this program %s", reason, tag, knows)
}
