// Package coding holds the codecs of a job without their types, and encodes the values in its links.
package coding

import (
	"cmp"
	"errors"
	"fmt"
	"reflect"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/internal/values/quickjson"
	"github.com/kafkafence/persistence/internal/values/shape"
)

// Codec is a flow.Codec without its type. Its JSON is exactjson.External, which is that of sources and outputs.
//
// A value can need other bytes in a link, in a state or as a key, so a Codec also holds its variants for those places. It does not
// change once it is built, and so needs no lock. A method such as ForTopic returns a changed copy.
type Codec struct {
	codecs.Info // the flow.Codec, so that its optional methods can be found
	ValueType   reflect.Type
	Newest      int // the highest version that the codec reads; with flow.WriteOlder, Version is lower
	Encode      func(value any) ([]byte, error)
	Decode      func(data []byte, version int) (any, error)

	// These are nil unless the codec is the default or comes from flow.JSON.
	storedJSON *Codec // the variant for what the job reads back, with exactjson.Stored
	forKeys    *Codec // the variant that writes a record's key as encoding/json does; only flow.JSON has it
	// decodeCanonical decodes a source's record as the newest version, and also returns the JSON that a link can forward.
	decodeCanonical func(data []byte) (value any, canonical exactjson.Canonical, err error)

	// WithFrame sets these for a codec whose records have a frame in the user's topics, such as a registry's schema ID.
	framed   codecs.Framed // binds the codec to a topic, and removes the frame
	unframed *Codec        // the variant for links and state, which have no frame

	IsDefaultKeyCodec bool // it stands for a key codec that the user has left nil
	IsDebezium        bool // it is from package stream/debezium, or replaces such a codec in links and state

	// These are for values that have parts, such as a Pair or a list.
	Parts      []Part   // not nil if the codec encodes each part with that part's codec
	inLinks    *Codec   // the variant for links and stored rows, if JSON does not suit them; otherwise nil
	partCodecs []*Codec // the codecs of the parts, even if this codec does not use them, so that Derive can find them
}

// Erase returns a codec of the user's without its type, or nil for nil. One from flow.JSON gets three variants, which differ in
// what they check and rewrite: for the values of the user's topics, for what the job reads back, and for the keys of records.
//
//go:noinline
func Erase[T any](c flow.Codec[T]) *Codec {
	if c == nil {
		return nil
	}
	external, stored := exactjson.For(reflect.TypeFor[T]())
	original := c
	c, isJSON := codecs.WithJSON(codecs.ForStorage(c), external)
	erased := EraseUnchanged(c)
	if isJSON {
		c, _ = codecs.WithJSON(c, stored)
		erased.setJSON(external, EraseUnchanged(c))
		c, _ = codecs.WithJSON(c, external.ForKeys())
		erased.forKeys = EraseUnchanged(c)
	}
	return erased.WithFrame(original)
}

// EraseUnchanged only removes a codec's type, and adds no variants. Inlining it would compile its closures again for each caller.
//
//go:noinline
func EraseUnchanged[T any](c flow.Codec[T]) *Codec {
	return &Codec{
		Info:      c,
		ValueType: reflect.TypeFor[T](),
		Newest:    codecs.MaxReadableVersion(c),
		Encode:    func(value any) ([]byte, error) { return c.Encode(As[T](value)) },
		Decode:    func(data []byte, version int) (any, error) { return c.Decode(data, version) },
	}
}

// As returns a value that was stored as a T, or the zero value for nil.
func As[T any](value any) (t T) {
	if value != nil {
		t = value.(T)
	}
	return t
}

// setJSON completes a codec that is the default or comes from flow.JSON.
func (c *Codec) setJSON(external exactjson.External, stored *Codec) {
	c.storedJSON = stored
	c.decodeCanonical = external.DecodeCanonical
}

// DecodeSource decodes the value of a source's record, and also returns its canonical JSON if there is one.
func (c *Codec) DecodeSource(data []byte) (value any, canonical exactjson.Canonical, err error) {
	if c.decodeCanonical != nil {
		return c.decodeCanonical(data)
	}
	value, err = c.Decode(data, c.Newest)
	return value, canonical, err
}

// DecodesLike reports whether c decodes a source's records as other does, which may be nil.
func (c *Codec) DecodesLike(other *Codec) bool {
	if c == other {
		return true
	}
	// Only the default and flow.JSON have storedJSON, and for one type they all decode a source's records alike.
	return other != nil && c.storedJSON != nil && other.storedJSON != nil && c.ValueType == other.ValueType
}

// OwnsEncoded reports whether Encode returns new memory, which no function of the user's has seen.
func (c *Codec) OwnsEncoded() bool { return c.storedJSON != nil && c.Version() == c.Newest }

// HidesBytes reports whether user code never sees the bytes that the codec decodes. That requires the job's own JSON, no upgrade
// function, and a type without methods for decoding.
func (c *Codec) HidesBytes() bool {
	isOwnJSON := c.storedJSON != nil && c.framed == nil && c.inLinks == nil
	return isOwnJSON && c.Newest == 1 && quickjson.For(c.ValueType) != nil
}

// IsPlainInteger reports whether the codec writes a built-in signed integer with the job's own JSON, which cannot fail. c may be nil.
func (c *Codec) IsPlainInteger() bool {
	if c == nil || !c.HidesBytes() {
		return false
	}
	isBuiltIn := c.ValueType.PkgPath() == "" // a named type can have a MarshalJSON method
	return isBuiltIn && reflect.Zero(c.ValueType).CanInt()
}

// CanRoundTripType reports whether the type can survive the codec. Encoding a value for a link can still fail.
func (c *Codec) CanRoundTripType() bool {
	_, err := shape.Of(c.ValueType)
	return err == nil || c.ID() != PlainJSON.ID()
}

// PlainJSON is the codecs.Info of the default codecs.
var PlainJSON codecs.Info = flow.JSON[any](1)

// Default is Erase(flow.JSON[T](1)) for the type t.
func Default(t reflect.Type) *Codec {
	with := func(j codecs.JSONFunctions, newValue func([]byte) (any, error)) *Codec {
		decode := func(data []byte, _ int) (any, error) { return newValue(data) }
		return &Codec{Info: PlainJSON, ValueType: t, Newest: 1, Encode: j.Marshal, Decode: decode}
	}
	external, stored := exactjson.For(t)
	codec := with(external, external.Decode)
	codec.setJSON(external, with(stored, stored.Decode))
	return codec
}

// checkingUTF8 returns a copy of a JSON codec that fails if a function of the user's has replaced invalid UTF-8.
func (c *Codec) checkingUTF8() *Codec {
	checking := *c
	checking.Encode = func(value any) ([]byte, error) {
		data, err := c.Encode(value)
		if err != nil {
			return nil, err
		}
		decode := func() (any, error) { return c.Decode(data, c.Version()) }
		if exactjson.EncoderLosesText(value, data, decode) {
			return nil, exactjson.ErrInvalidUTF8
		}
		return data, nil
	}
	return &checking
}

// HasUpgrades reports whether a JSON codec above version 1 converts earlier versions.
func HasUpgrades(codec *Codec) (found bool) {
	if codecs.HasUpgrades(codec.Info) {
		return true
	}
	// In any other codec, an upgrade shows only by rejecting or changing its input, here an empty one.
	defer func() { found = recover() != nil || found }()
	_, upgraded := codec.Decode(nil, codec.Newest-1)
	_, direct := codec.Decode(nil, codec.Newest)
	return fmt.Sprint(upgraded) != fmt.Sprint(direct)
}

// EncodeLoneSurrogates retries an output's Encode that has failed with cause. It keeps the halves of surrogate pairs.
func (c *Codec) EncodeLoneSurrogates(value any, cause error) ([]byte, error) {
	if !c.OwnsEncoded() || !errors.Is(cause, exactjson.ErrInvalidUTF8) {
		return nil, cause
	}
	external, _ := exactjson.For(c.ValueType)
	data, ok := external.MarshalHalves(value)
	if !ok {
		return nil, cause
	}
	return data, nil
}

// HasSchema reports whether the codec is from the schema registry or package debezium.
func (c *Codec) HasSchema() bool {
	_, isStorage := c.Info.(interface{ ForStorage() codecs.Info })
	return c.framed != nil || isStorage
}

// WithFrame returns the codec that adds a registry's frame to the values of c, or c if original is no codecs.Framed. c
// must be the unframed codec of original.
func (c *Codec) WithFrame(original any) *Codec {
	framed, ok := original.(codecs.Framed)
	if !ok {
		return c
	}

	_, c.IsDebezium = original.(interface{ ReadsDebezium() })
	withFrame := &Codec{ValueType: c.ValueType, framed: framed, unframed: c, IsDebezium: c.IsDebezium}
	return withFrame.ForTopic("", false) // a source, table or output adds its topic
}

// Unframed returns the codec without a registry's frame, which links and state use.
func (c *Codec) Unframed() *Codec { return cmp.Or(c.unframed, c) }

// forTopicRows returns the unframed codec for rows that keep the bytes of their topic. An earlier type may have stored them, so the
// topic's codec can complete their conversion.
func (c *Codec) forTopicRows() *Codec {
	unframed := c.Unframed()
	normalizer, ok := c.Info.(interface{ StoredRowNormalizer() func(row any) any })
	if !ok {
		return unframed
	}
	normalize := normalizer.StoredRowNormalizer()
	if normalize == nil {
		return unframed
	}

	normalizing := *unframed
	normalizing.Decode = func(data []byte, version int) (any, error) {
		row, err := unframed.Decode(data, version)
		if err != nil {
			return nil, err
		}
		return normalize(row), nil
	}
	return &normalizing
}

// ForTopic returns the codec for the keys or values of one of the user's topics.
func (c *Codec) ForTopic(topic string, isKey bool) *Codec {
	if isKey && c.forKeys != nil { // JSON must keep writing a key as encoding/json does, because other bytes would be another key
		bound := *c
		bound.Encode = c.forKeys.Encode
		return &bound
	}
	if c.framed == nil {
		return c
	}

	inTopic := c.framed.ForTopic(topic, isKey)
	bound := *c
	bound.Info = inTopic
	if framed, ok := inTopic.(codecs.Framed); ok { // the topic decides which schema an ID stands for
		bound.framed = framed
	}
	bound.Newest = inTopic.Version()
	bound.Encode = inTopic.Encode
	bound.Decode = inTopic.Decode
	return &bound
}

// CheckForwarding fails if the schema ID in a framed value could mean another schema in an output. It accepts the
// values of any other codec.
func (c *Codec) CheckForwarding(data []byte) error {
	if c.framed == nil {
		return nil
	}
	return c.framed.CheckForwarding(data)
}

// unframe converts a value of a topic, and its version, for the unframed codec. After nil, the decoded value must be encoded.
func (c *Codec) unframe(data []byte, version int) ([]byte, int, error) {
	if c.framed == nil {
		return data, version, nil
	}
	data, err := c.framed.Unframe(data)
	return data, c.unframed.Version(), err
}

// InLinks returns the codec that encodes the values of c in links and stored rows.
func (c *Codec) InLinks() *Codec { return cmp.Or(c.inLinks, c).Unframed() }

// isNil reports whether a value is the nil of the codec's pointer or interface type. An interface that holds a nil pointer is not.
func (c *Codec) isNil(value any) bool {
	return value == nil || (c.ValueType.Kind() == reflect.Pointer && reflect.ValueOf(value).IsNil())
}
