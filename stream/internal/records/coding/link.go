package coding

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"reflect"
	"slices"

	"github.com/kafkafence/persistence/internal/values/exactjson"
)

// LinkCodec encodes the values in a link: the codec's version as a varint, and then its bytes. A zero byte comes
// first if those are nil. Without a codec, values are empty.
type LinkCodec struct {
	codec *Codec
	// encodeDecoded encodes a value whose source bytes are known. It is nil if the link cannot use them.
	encodeDecoded func(value any, original []byte) ([]byte, error)
	ownsEncoded   bool // no function of the user's returns the encoded bytes, so they may be changed

	usesMarks bool // the codec is not the job's own JSON, so it may fail on a nil pointer or a tombstone's value
	tombstone func(key []byte) (any, error)
}

// NewLinkCodec returns the encoding for the values of a codec, with the codec's variant for what the job reads back.
func NewLinkCodec(codec *Codec) LinkCodec {
	codec = codec.InLinks()
	l := LinkCodec{codec: cmp.Or(codec.storedJSON, codec), usesMarks: codec.storedJSON == nil}

	_, stored := exactjson.For(codec.ValueType)
	switch {
	case codec.OwnsEncoded():
		l.encodeDecoded = stored.MarshalDecoded
		l.ownsEncoded = true
	case codec.ID() == PlainJSON.ID(): // a function of the user's writes the JSON, as with flow.WriteOlder
		l.codec = l.codec.checkingUTF8()
	}

	// If the older encoding would change a value, the source's document can take its place.
	if codec.storedJSON != nil && codec.Version() < codec.Newest && !HasUpgrades(codec) { // both versions are read alike
		older := l.codec.Encode
		l.encodeDecoded = func(value any, original []byte) ([]byte, error) {
			data, err := older(value)
			if errors.Is(err, exactjson.ErrChanged) || errors.Is(err, exactjson.ErrInvalidUTF8) {
				return stored.MarshalDecoded(value, original)
			}
			return data, err
		}
	}
	return l
}

// Encode returns the value of a link's record. original is nil, or the source's bytes from which the link's
// codec, or one that DecodesLike it, has decoded the value. The result is usually the codec's version followed
// by the encoded value. A zero byte in front says that the codec returned nil, so that Decode can tell nil
// from empty.
func (l LinkCodec) Encode(value any, original []byte) (data []byte, err error) {
	switch {
	case l.codec == nil:
		return []byte{}, nil
	case l.usesMarks && l.codec.isNil(value):
		return []byte(nilMark), nil
	case original != nil && l.encodeDecoded != nil:
		data, err = l.encodeDecoded(value, original)
	default:
		data, err = l.codec.Encode(value)
	}

	prefix := make([]byte, 0, 1+binary.MaxVarintLen64)
	if data == nil {
		prefix = append(prefix, 0)
	}
	prefix = binary.AppendUvarint(prefix, uint64(l.codec.Version()))
	if l.ownsEncoded && len(prefix) <= cap(data)-len(data) { // that saves an allocation
		return slices.Insert(data, 0, prefix...), err
	}
	return slices.Concat(prefix, data), err
}

// Forward is like Encode, but takes the canonical JSON of original if the value still has it, and no function of the user's encodes the
// link's values. A filter must not modify its event, but one that does has always affected the link.
func (l LinkCodec) Forward(value any, original []byte, decoded exactjson.Canonical) ([]byte, error) {
	var canonical []byte
	if original != nil && l.ownsEncoded {
		canonical = decoded.For(value)
	}
	if canonical == nil {
		return l.Encode(value, original)
	}

	data := binary.AppendUvarint(make([]byte, 0, 1+len(canonical)), uint64(l.codec.Version()))
	return append(data, canonical...), nil
}

// EncodeVerbatim retries an encode that has failed with cause. It keeps invalid UTF-8, which Encode refuses.
func (l LinkCodec) EncodeVerbatim(value any, cause error) ([]byte, error) {
	if l.encodeDecoded == nil || !errors.Is(cause, exactjson.ErrInvalidUTF8) {
		return nil, cause
	}
	_, stored := exactjson.For(l.codec.ValueType)
	data, err := stored.MarshalVerbatim(value)
	return append(binary.AppendUvarint(nil, uint64(l.codec.Version())), data...), err
}

// HasOtherVersion reports whether a value has a version that the codec reads, but Encode does not write.
func (l LinkCodec) HasOtherVersion(data []byte) bool {
	isMark := string(data) == nilMark || bytes.HasPrefix(data, []byte(tombstoneMark))
	if l.codec == nil || isMark {
		return false
	}

	version, _ := binary.Uvarint(bytes.TrimPrefix(data, []byte{0})) // 0 if it is malformed
	isKnown := version >= 1 && version <= uint64(l.codec.Newest)
	return isKnown && version != uint64(l.codec.Version())
}

// Decode returns the value of a record in the link topic. Without a codec, it returns nil.
func (l LinkCodec) Decode(topic string, data []byte) (any, error) {
	if l.codec == nil {
		return nil, nil
	}

	if string(data) == nilMark {
		return reflect.Zero(l.codec.ValueType).Interface(), nil
	}
	if key, isTombstone := bytes.CutPrefix(data, []byte(tombstoneMark)); isTombstone {
		return l.decodeTombstone(bytes.Clone(key)) // user code gets the key; see Codec.HidesBytes
	}

	data, isNil := bytes.CutPrefix(data, []byte{0})
	version, n := binary.Uvarint(data)
	if n <= 0 || version < 1 || version > uint64(l.codec.Newest) {
		return nil, fmt.Errorf("stream: a value in topic %s has version %d, but codec %s reads 1 to %d; run the version of the job that wrote it", topic, version, l.codec.ID(), l.codec.Newest)
	}
	data = data[n:]
	if isNil && len(data) == 0 {
		data = nil
	}

	value, err := l.codec.Decode(data, int(version))
	if err != nil {
		return nil, fmt.Errorf("stream: decoding a %v: %w", l.codec.ValueType, err)
	}
	return value, nil
}

// These marks take nil pointers and tombstones past a codec that may not carry them. No other value begins like a mark,
// because versions start at 1.
const (
	nilMark       = "\x00"
	tombstoneMark = "\x00\x00" // the key of the source's record follows
)

// EncodeTombstone is like Encode, for the value that Source.Tombstone has returned for a key.
func (l LinkCodec) EncodeTombstone(value any, key []byte) ([]byte, error) {
	if !l.usesMarks || l.codec.isNil(value) {
		return l.Encode(value, nil)
	}
	return append([]byte(tombstoneMark), key...), nil
}

// WithTombstones returns a codec that decodes the results of EncodeTombstone with Source.Tombstone, which may be nil.
func (l LinkCodec) WithTombstones(tombstone func(key []byte) (any, error)) LinkCodec {
	l.tombstone = tombstone
	return l
}

func (l LinkCodec) decodeTombstone(key []byte) (any, error) {
	if l.tombstone == nil {
		return nil, errors.New("stream: the event is a tombstone, but its source no longer has a Source.Tombstone for this type; set Source.Tombstone again")
	}
	return l.tombstone(key)
}
