package coding

import (
	"bytes"
	"cmp"
	"encoding"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"reflect"
	"strconv"
	"strings"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/keys"
	"github.com/kafkafence/persistence/stream/internal/records/misread"
)

// RowCodec encodes a table's values as a LinkCodec does. Encoded rows are strings, so no function of the user's can change a
// stored one.
type RowCodec struct {
	Codec         *Codec
	link          LinkCodec
	decodesToSame bool
}

// NewRowCodec returns the encoding for values that the job computes.
func NewRowCodec(codec *Codec) *RowCodec {
	link := NewLinkCodec(codec)
	isExactType := hasOnlyExactParts(codec.ValueType) && !codecs.MayChangeInEncoding(codec.ValueType)
	return &RowCodec{Codec: codec, link: link, decodesToSame: link.ownsEncoded && isExactType}
}

// NewTopicRowCodec returns the encoding for the values of a topic. They keep their bytes, so a field that is added to the type later
// is also found in the stored rows.
func NewTopicRowCodec(codec *Codec) *RowCodec {
	return &RowCodec{Codec: codec, link: LinkCodec{codec: codec.forTopicRows()}}
}

// Document is Codec.Document for an encoded row. It returns nil for an older version, because an upgrade may rename its fields.
func (r *RowCodec) Document(encoded []byte) []byte {
	version, n := binary.Uvarint(encoded)
	if n <= 0 || version != uint64(r.link.codec.Newest) {
		return nil
	}
	return r.link.codec.Document(encoded[n:])
}

// Encode never returns "" without an error.
func (r *RowCodec) Encode(value any) (string, error) {
	data, err := r.link.Encode(value, nil)
	if err != nil {
		return "", fmt.Errorf("stream: encoding a %v: %w", r.Codec.ValueType, err)
	}
	return string(data), nil
}

// FromTopicBytes returns the encoding of bytes from a topic, or "" if their value must be encoded instead, as when the codec does not write
// their version yet. from is the codec that reads them.
func (r *RowCodec) FromTopicBytes(from *Codec, data []byte, version int) (string, error) {
	data, version, err := from.unframe(data, version)
	if err != nil || data == nil || version > r.link.codec.Version() {
		return "", err
	}
	var prefix [binary.MaxVarintLen64]byte
	return string(binary.AppendUvarint(prefix[:0], uint64(version))) + string(data), nil
}

// Decode returns a new value, or nil for "".
func (r *RowCodec) Decode(encoded string) (any, error) {
	if encoded == "" {
		return nil, nil
	}
	return r.link.Decode("of a table", []byte(encoded))
}

// HasNewestVersion reports whether Decode needs no upgrade for a row.
func (r *RowCodec) HasNewestVersion(encoded string) bool {
	version, _ := binary.Uvarint([]byte(encoded))
	return version == uint64(r.link.codec.Newest)
}

// MayUpgrade reports whether the stored copy of a topic's value may give another row through the codec's upgrades than direct, the row
// without upgrades. direct is nil if the value cannot be read that way. The copy has the version under which the job read the value.
// The topic does not show that version, so every earlier version is tried.
func (r *RowCodec) MayUpgrade(value []byte, direct any) bool {
	for version := 1; version < r.link.codec.Newest; version++ {
		var isSame bool
		err := usercode.Guard(func() error {
			stored, _, err := r.Codec.unframe(value, version)
			if err != nil || stored == nil { // an earlier type has converted the value, so the copy is unknown
				return nil
			}
			upgraded, err := r.link.codec.Decode(stored, version)
			isSame = direct != nil && reflect.DeepEqual(upgraded, direct)
			return err
		})
		if err == nil && !isSame {
			return true
		}
	}
	return false
}

// DecodesToSame reports whether a value is known to be like its decoded copy, so that it need not pass the codec between two uses.
// That does not hold for a time, which loses its zone, or for a float, which JSON may refuse.
func (r *RowCodec) DecodesToSame() bool { return r.decodesToSame }

// maxReusedRowBytes limits the rows that ToTopicBytes takes. Unlike a topic's JSON, stored JSON leaves out the HTML escapes if it
// would exceed 16 KiB with them. An escape takes six bytes, so a row of this size always has them.
const maxReusedRowBytes = 2 << 10

// ToTopicBytes returns the bytes that a topic's codec would write for an encoded row, in new memory. It returns nil if they could differ
// from the stored bytes, or if r is nil.
func (r *RowCodec) ToTopicBytes(to *Codec, encoded string) []byte {
	writesSameJSON := r != nil && r.decodesToSame && to == r.Codec && to.inLinks == nil && to.Newest == 1
	document, hasVersion1 := strings.CutPrefix(encoded, "\x01")
	if !writesSameJSON || !hasVersion1 || len(document) > maxReusedRowBytes {
		return nil
	}
	return []byte(document)
}

// hasOnlyExactParts reports whether t consists of booleans, integers and strings.
func hasOnlyExactParts(t reflect.Type) bool {
	switch zero := reflect.Zero(t); t.Kind() {
	case reflect.Array:
		return hasOnlyExactParts(t.Elem())
	case reflect.Struct:
		for f := range t.Fields() {
			if !hasOnlyExactParts(f.Type) {
				return false
			}
		}
		return true
	default:
		return t.Kind() == reflect.Bool || t.Kind() == reflect.String || zero.CanInt() || zero.CanUint()
	}
}

// Same reports whether two results of Encode are known to stand for the same value. A codec may write a map in any order.
func (r *RowCodec) Same(a, b string) bool {
	mayDifferInOrder := len(a) == len(b) && !r.link.ownsEncoded // the job's own JSON sorts its maps
	if a == b || !mayDifferInOrder {
		return a == b
	}
	return r.DecodeAlike(a, b)
}

// DecodeAlike reports whether two encoded rows decode to equal values. Unlike Same, it also works for the
// bytes of a topic, which may have fields that the type lacks. The empty string is only like itself.
func (r *RowCodec) DecodeAlike(a, b string) bool {
	if a == b || a == "" || b == "" {
		return a == b
	}

	// A value that cannot be decoded is like no other, also if the codec panics.
	var x, y any
	err := usercode.Guard(func() error {
		var errA, errB error
		x, errA = r.Decode(a)
		y, errB = r.Decode(b)
		return cmp.Or(errA, errB)
	})
	return err == nil && reflect.DeepEqual(x, y)
}

type textual interface {
	encoding.TextMarshaler
	encoding.TextUnmarshaler
}

// DefaultKeyCodec returns the codec for the keys of a table's topic as producers usually write them. It has only Encode and Decode.
func DefaultKeyCodec(t reflect.Type) *Codec {
	c := &Codec{ValueType: t, Newest: 1}
	var parse func(data []byte, key reflect.Value) error
	switch zero := reflect.Zero(t); {
	case reflect.PointerTo(t).Implements(reflect.TypeFor[textual]()):
		c.Encode = func(key any) ([]byte, error) {
			pointer := reflect.New(t)
			pointer.Elem().Set(reflect.ValueOf(key))
			return pointer.Interface().(textual).MarshalText()
		}
		parse = func(data []byte, key reflect.Value) error {
			return key.Addr().Interface().(textual).UnmarshalText(data)
		}
	case t.Kind() == reflect.String, zero.CanInt(), zero.CanUint():
		c.Encode = formatScalar
		parse = parseScalar
	default:
		return jsonKey(t)
	}

	c.Decode = func(data []byte, _ int) (any, error) {
		key := reflect.New(t).Elem()
		err := parse(data, key)
		if err != nil && isBinaryInteger(data, key) {
			err = binaryIntegerError(t, len(data))
		}
		return key.Interface(), err
	}
	return c
}

// IsPlainString reports whether DefaultKeyCodec writes a key of the type t as the string that it is.
func IsPlainString(t reflect.Type) bool {
	return t.Kind() == reflect.String && !reflect.PointerTo(t).Implements(reflect.TypeFor[textual]())
}

// isBinaryInteger reports whether data looks like a Java Integer or Long, and key is an integer.
func isBinaryInteger(data []byte, key reflect.Value) bool {
	isBinary := bytes.ContainsFunc(data, func(r rune) bool { return r < ' ' || r > '~' })
	return isBinary && (len(data) == 4 || len(data) == 8) && (key.CanInt() || key.CanUint())
}

// binaryIntegerError gives the source code of a codec for Java's integer keys of that size.
func binaryIntegerError(t reflect.Type, size int) error {
	serializer := "LongSerializer"
	if size == 4 {
		serializer = "IntegerSerializer"
	}
	return fmt.Errorf("it is not text, and looks like a key of Java's %s, whose codec is %s", serializer, misread.JavaIntegerCodec(t.Name(), size))
}

// StoredKey returns a codec that encodes values of t as package keys does. The codec's ID includes the
// structure of the type, so a deploy that changes the structure is refused.
func StoredKey(t reflect.Type) *Codec {
	structure, _ := keys.Describe(t) // a step reports a type that cannot be its key
	return &Codec{
		Info:      fixedID("key " + structure),
		ValueType: t,
		Newest:    1,
		Encode:    func(key any) ([]byte, error) { return keys.EncodeValue(reflect.ValueOf(key)) },
		Decode: func(data []byte, _ int) (any, error) {
			key := reflect.New(t).Elem()
			err := keys.DecodeValue(string(data), key)
			return key.Interface(), err
		},
	}
}

// embedsAmongOthers reports whether a struct may have its method MarshalText from only one of its fields.
func embedsAmongOthers(t reflect.Type) bool {
	if t.Kind() != reflect.Struct || t.NumField() < 2 {
		return false
	}
	for f := range t.Fields() {
		if f.Anonymous && f.Type.Implements(reflect.TypeFor[encoding.TextMarshaler]()) {
			return true
		}
	}
	return false
}

// CheckDefaultKeyCodec fails if DefaultKeyCodec would leave out a part of a key, so that different rows would replace each
// other.
func CheckDefaultKeyCodec(t reflect.Type) error {
	switch {
	case embedsAmongOthers(t):
		return fmt.Errorf("key type %v would be written as only its embedded field", t)
	case reflect.PointerTo(t).Implements(reflect.TypeFor[textual]()):
		return nil // its own MarshalText writes it, so the tags of its fields do not apply
	case t.Kind() == reflect.Array:
		return CheckDefaultKeyCodec(t.Elem())
	case t.Kind() == reflect.Struct:
		for f := range t.Fields() {
			if f.Tag.Get("json") == "-" {
				return fmt.Errorf("key type %v would be written without its field %s", t, f.Name)
			}
			if err := CheckDefaultKeyCodec(f.Type); err != nil {
				return err
			}
		}
	}
	return nil
}

func formatScalar(key any) ([]byte, error) {
	switch v := reflect.ValueOf(key); {
	case v.CanInt():
		return strconv.AppendInt(nil, v.Int(), 10), nil
	case v.CanUint():
		return strconv.AppendUint(nil, v.Uint(), 10), nil
	default:
		return []byte(v.String()), nil
	}
}

func parseScalar(data []byte, key reflect.Value) error {
	switch {
	case key.CanInt():
		n, err := strconv.ParseInt(string(data), 10, key.Type().Bits())
		key.SetInt(n)
		return err
	case key.CanUint():
		n, err := strconv.ParseUint(string(data), 10, key.Type().Bits())
		key.SetUint(n)
		return err
	}
	key.SetString(string(data))
	return nil
}

// jsonKey returns the codec for keys that are written as JSON. It refuses unknown fields, because keys that
// differ only in those fields would become one row.
func jsonKey(t reflect.Type) *Codec {
	plain := Default(t)
	return &Codec{ValueType: t, Newest: 1, Encode: plain.Encode, Decode: func(data []byte, _ int) (any, error) {
		key, err := plain.Decode(data, 1)
		if err != nil {
			return nil, err
		}
		if again, _ := plain.Encode(key); bytes.Equal(again, data) { // then it has no unknown fields, and need not be decoded again
			return key, nil
		}

		strict := json.NewDecoder(bytes.NewReader(data))
		strict.DisallowUnknownFields()
		return key, strict.Decode(reflect.New(t).Interface())
	}}
}
