package stream

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream/internal/shape"
)

// codecInfo is the part of a flow.Codec that does not depend on its type.
type codecInfo interface {
	ID() string
	Version() int
}

// valueCodec is a flow.Codec without its type.
type valueCodec struct {
	codecInfo // the flow.Codec, so that its optional methods can be found
	valueType reflect.Type
	isStrict  bool // encode fails instead of replacing invalid UTF-8
	newest    int  // the highest version that the codec reads
	encode    func(value any) ([]byte, error)
	decode    func(data []byte, version int) (any, error)
}

// eraseCodec returns nil for nil. Inlining it would compile its closures again for each caller.
//
//go:noinline
func eraseCodec[T any](c flow.Codec[T]) *valueCodec {
	if c == nil {
		return nil
	}
	return &valueCodec{
		codecInfo: c,
		valueType: reflect.TypeFor[T](),
		newest:    flow.NewestVersion(c),
		encode:    func(value any) ([]byte, error) { return c.Encode(as[T](value)) },
		decode:    func(data []byte, version int) (any, error) { return c.Decode(data, version) },
	}
}

// decodesLike reports whether c decodes a source's records as other does, which may be nil.
func (c *valueCodec) decodesLike(other *valueCodec) bool { return c == other }

// restores reports whether the type can survive the codec. Encoding a value for a link can still fail.
func (c *valueCodec) restores() bool {
	_, err := shape.Of(c.valueType)
	return err == nil || c.ID() != plainJSON.ID()
}

// plainJSON is the codecInfo of the default codecs.
var plainJSON codecInfo = flow.JSON[any](1)

// defaultValueCodec is defaultCodec for values of the type t.
func defaultValueCodec(t reflect.Type) *valueCodec {
	decode := func(data []byte, _ int) (any, error) {
		value := reflect.New(t)
		err := json.Unmarshal(data, value.Interface())
		return value.Elem().Interface(), err
	}
	codec := &valueCodec{codecInfo: plainJSON, valueType: t, newest: 1, encode: json.Marshal, decode: decode}
	return codec.strict()
}

// strict returns a copy of a JSON codec that fails instead of replacing invalid UTF-8.
func (c *valueCodec) strict() *valueCodec {
	strict := *c
	strict.isStrict = true
	strict.encode = func(value any) ([]byte, error) { return c.checkUTF8(c.encode(value)) }
	return &strict
}

var errInvalidUTF8 = errors.New("a string is not valid UTF-8, and JSON would change it; use a []byte, strings.ToValidUTF8 or another codec")

// checkUTF8 passes on a result of c.encode, unless that has replaced invalid UTF-8.
func (c *valueCodec) checkUTF8(data []byte, err error) ([]byte, error) {
	if err != nil || !bytes.Contains(data, []byte(`\ufffd`)) {
		return data, err
	}
	// encoding/json writes that escape for an invalid byte, but not for the character that it decodes to.
	if decoded, err := c.decode(data, c.Version()); err == nil {
		if again, err := c.encode(decoded); err == nil && bytes.Count(again, []byte(`\ufffd`)) < bytes.Count(data, []byte(`\ufffd`)) {
			return nil, errInvalidUTF8
		}
	}
	return data, nil
}

// defaultCodec returns the default codec of a state: JSON that fails instead of replacing invalid UTF-8.
func defaultCodec[S any]() flow.Codec[S] {
	codec := flow.JSON[S](1)
	return &strictJSON[S]{codec, eraseCodec(codec)}
}

type strictJSON[S any] struct {
	flow.Codec[S]
	erased *valueCodec
}

func (c *strictJSON[S]) Encode(state S) ([]byte, error) {
	return c.erased.checkUTF8(c.Codec.Encode(state))
}

// linkValues is the encoding of the values in a link: the codec's version as a varint, and then its bytes. A zero
// byte comes first if those are nil. Without a codec, values are empty.
type linkValues struct{ codec *valueCodec }

func newLinkValues(codec *valueCodec) linkValues {
	if !codec.isStrict && codec.ID() == plainJSON.ID() {
		codec = codec.strict()
	}
	return linkValues{codec}
}

func (l linkValues) encode(value any, original []byte) ([]byte, error) {
	if l.codec == nil {
		return []byte{}, nil
	}
	data, err := l.codec.encode(value)
	encoded := make([]byte, 0, 2+len(data))
	if data == nil {
		encoded = append(encoded, 0)
	}
	return append(binary.AppendUvarint(encoded, uint64(l.codec.Version())), data...), err
}

// read is a reader that keeps every record. Package flow has removed its own headers.
func (l linkValues) read(record *kgo.Record, at time.Time) (e event, keep bool, err error) {
	e = event{Key: record.Key, Time: at.UTC(), Headers: record.Headers}
	if l.codec == nil {
		return e, true, nil
	}
	data, isNil := bytes.CutPrefix(record.Value, []byte{0})
	version, n := binary.Uvarint(data)
	if n <= 0 || version < 1 || version > uint64(l.codec.newest) {
		return e, false, fmt.Errorf("stream: a value in topic %s has version %d, but codec %s reads 1 to %d; run the release that wrote it", record.Topic, version, l.codec.ID(), l.codec.newest)
	}
	if data = data[n:]; isNil && len(data) == 0 {
		data = nil
	}
	if e.Value, err = l.codec.decode(data, int(version)); err != nil {
		return e, false, fmt.Errorf("stream: decoding a %v: %w", l.codec.valueType, err)
	}
	return e, true, nil
}
