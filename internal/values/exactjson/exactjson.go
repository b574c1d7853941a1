// Package exactjson is encoding/json without its silent changes: a value is kept, or the error says what would change and
// what to do. Each verdict depends on that value alone. Values that encoding/json keeps have the same bytes here,
// except that large Stored values have no HTML escapes. A json.RawMessage keeps its bytes, unless a marshal method writes it.
package exactjson

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"github.com/kafkafence/persistence/internal/values/quickjson"
)

// ErrInvalidUTF8 means that a value has a string that JSON cannot hold.
var ErrInvalidUTF8 = errors.New("a string is not valid UTF-8, and JSON would change it; use a []byte, strings.ToValidUTF8 or another codec")

// ErrChanged means that a value would not survive for another reason.
var ErrChanged = errors.New("JSON cannot carry")

// ErrNull means that the document is null, and that the type has no such value.
var ErrNull = errors.New("the value is null")

// External encodes and decodes the values of one type that a job exchanges with other programs. They need not
// survive a round trip. It is safe for concurrent use.
type External struct {
	root  *node
	isKey bool
}

// Stored is like External, for the values that the library reads back.
type Stored struct {
	root     *node
	isPublic bool
}

// For returns the encodings of a type.
func For(t reflect.Type) (External, Stored) {
	root := nodeOf(t)
	return External{root: root}, Stored{root: root}
}

// ForKeys returns the encoding for the keys of records. It writes a json.RawMessage as encoding/json does, because other bytes
// would be another key.
func (e External) ForKeys() External { return External{root: e.root, isKey: true} }

// ForPrograms returns the encoding for a program that calls a codec itself. It writes the bytes of json.Marshal, because they may be
// a key. It may read any topic, and so refuses Kafka Connect's wrapper as External does.
func (s Stored) ForPrograms() Stored { return Stored{root: s.root, isPublic: true} }

// HasRaw reports whether the type is or contains a json.RawMessage.
func (s Stored) HasRaw() bool { return s.root.hasRaw }

func (e External) encode(value any) ([]byte, error) {
	data, err := json.Marshal(value)
	if err != nil || e.isKey || !e.root.mayHaveRaw() {
		return data, err
	}
	return rewriteRawMessages(data, value, false), nil
}

func (s Stored) encode(value any) ([]byte, error) {
	if s.isPublic {
		return json.Marshal(value)
	}

	data, err := marshalShort(value)
	if err != nil || !s.root.hasRaw { // an interface is never read back as a json.RawMessage
		return data, err
	}
	return rewriteRawMessages(data, value, true), nil
}

// Marshal fails if the JSON would lack or misstate a part of the value that its type does not omit on purpose.
func (e External) Marshal(value any) ([]byte, error) {
	data, err := e.root.marshal(value, e.encode)
	if err != nil || e.root.isPlain || value == nil {
		return data, err
	}
	if c := checkWritten(reflect.ValueOf(value), nodeOf(reflect.TypeOf(value))); c != nil {
		return nil, c.errorFor(e.root.Type)
	}
	return data, nil
}

// Unmarshal decodes into a pointer to a zero value. It differs from json.Unmarshal in these ways:
//   - It skips a byte order mark.
//   - Names match without regard to "_" and "-" too, and the closest name wins; see jsontype.Match.
//   - It fails if the fields of a struct are in Kafka Connect's wrapper.
//   - Its errors quote no value.
//   - In an interface, an integer that a float64 would change becomes a json.Number.
//   - A string keeps the bytes of invalid text. If a method of the type would replace them, it fails.
//   - It fails instead of turning the document null into a zero value.
func (e External) Unmarshal(data []byte, target any) error {
	data = bytes.TrimPrefix(data, byteOrderMark)
	if err := e.root.checkWrapper(data); err != nil || e.root.quick.Decode(data, target) {
		return err
	}
	return e.unmarshalUnusual(data, target)
}

// unmarshalUnusual decodes a document on which package quickjson has given up.
func (e External) unmarshalUnusual(data []byte, target any) error {
	err := e.unmarshalExactly(data, target)
	if err != nil || !e.root.differsInGo126 {
		return err
	}
	return e.root.checkNames(data, readGo126)
}

// unmarshalExactly is json.Unmarshal, with corrections for what that gets wrong.
func (e External) unmarshalExactly(data []byte, target any) error {
	err := e.root.withoutValues(json.Unmarshal(data, target), data)
	if err != nil && !json.Valid(data) {
		return err
	}
	if e.root.refusesNull(data) {
		return fmt.Errorf("%w, which a %[2]v cannot hold; read a *%[2]v instead, or set Source.Tombstone", ErrNull, e.root.Type)
	}

	// Look for what json.Unmarshal gets wrong: invalid text, binary keys, large integers in interfaces, and
	// names that are not exact. Without any of these, its result stands.
	found := scan(data, e.root)
	if len(found.edits) == 0 && !found.hasLargeInteger {
		return err
	}

	// Decode a corrected document, in which placeholders stand for the invalid text and the binary keys.
	// afterUnmarshal then replaces the placeholders with the original bytes.
	data, err = found.apply()
	if err != nil {
		return err
	}
	v := reflect.ValueOf(target).Elem()
	v.SetZero()
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	if err := decoder.Decode(target); err != nil {
		return e.root.withoutValues(err, data)
	}
	v.Set(afterUnmarshal.copyOf(v, e.root))
	if (visited{}).hasString(v, func(s string) bool { return strings.HasPrefix(s, keyMarker) }) { // in an embedded type whose method is not promoted
		return ErrInvalidUTF8
	}
	return nil
}

// CheckMembers fails if a document that Unmarshal has accepted has a member that no field reads.
func (e External) CheckMembers(data []byte) error {
	found := scan(bytes.TrimPrefix(data, byteOrderMark), e.root)
	edited, err := found.apply()
	if err != nil {
		return err
	}

	decoder := json.NewDecoder(bytes.NewReader(edited))
	decoder.DisallowUnknownFields()
	return decoder.Decode(reflect.New(e.root.Type).Interface())
}

func (e External) Decode(data []byte) (any, error) { return decode(e.root, data, e.Unmarshal) }

// Canonical is a document that can stand for the result of Stored.Marshal for a decoded value. The two differ at most in the escapes
// of strings. The zero value is no document.
//
// Decoding to the same value would not suffice, because a later flow.Upgrade can rely on the names and spellings that Marshal writes.
type Canonical struct {
	data     []byte
	codec    *quickjson.Codec
	checksum uint64 // of the value as it was decoded
}

func (c Canonical) Exists() bool { return c.data != nil }

// For returns the document, given the value that was decoded with it. It returns nil if there is none, or if that value has been modified.
func (c Canonical) For(value any) []byte {
	if !c.Exists() || c.codec.Checksum(value) != c.checksum {
		return nil
	}
	return c.data
}

// DecodeCanonical is like Decode. If that costs little, it also returns the canonical document, which may be a part of data.
func (e External) DecodeCanonical(data []byte) (value any, _ Canonical, err error) {
	quick := e.root.quick
	var canonical []byte
	value, err = decode(e.root, bytes.TrimPrefix(data, byteOrderMark), func(data []byte, target any) error {
		if err := e.root.checkWrapper(data); err != nil {
			return err
		}

		var ok bool
		if canonical, ok = quick.DecodeCanonical(data, target); ok {
			return nil
		}
		return e.unmarshalUnusual(data, target)
	})

	hasGrown := len(canonical) > len(data)+maxGrowth // as with many large numbers that have exponents
	if canonical == nil || hasGrown {
		return value, Canonical{}, err
	}
	return value, Canonical{canonical, quick, quick.Checksum(value)}, err
}

func (s Stored) Decode(data []byte) (any, error) { return decode(s.root, data, s.Unmarshal) }

func decode(root *node, data []byte, unmarshal func([]byte, any) error) (any, error) {
	target := root.targets.Get()
	err := unmarshal(data, target)
	v := reflect.ValueOf(target).Elem()
	value := v.Interface() // a copy
	if root.isPlain {      // so no method of the user's has kept the pointer
		v.SetZero()
		root.targets.Put(target)
	}
	return value, err
}

// normalize returns a document that Stored.Unmarshal reads as External.Unmarshal reads data, or nil if there is none.
func normalize(data []byte, root *node) []byte {
	data = bytes.TrimPrefix(data, byteOrderMark)
	if !json.Valid(data) || root.refusesNull(data) {
		return nil
	}
	found := scan(data, root)
	found.edits = slices.DeleteFunc(found.edits, func(e edit) bool { return e.isText })
	data, err := found.apply()
	if err != nil || found.hasLargeInteger {
		return nil
	}
	return expandBinaryKeys(data)
}

// Marshal fails if Unmarshal would not restore the value.
func (s Stored) Marshal(value any) ([]byte, error) {
	data, err := s.root.marshal(value, s.encode)
	if err != nil || s.root.isPlain || value == nil {
		return data, err
	}
	before := reflect.ValueOf(value).Convert(s.root.Type)
	after := reflect.New(s.root.Type)
	if err := s.readBack(data, after.Interface()); err != nil {
		if cause := checkWritten(before, s.root); cause != nil {
			return nil, cause.errorFor(s.root.Type)
		}
		return nil, fmt.Errorf("%w this %v: its JSON cannot be read back: %w; %s", ErrChanged, s.root.Type, err, matchMethods)
	}
	if reflect.DeepEqual(value, after.Elem().Interface()) {
		return data, nil
	}
	if c := (comparison{seen: visited{}}).compare(before, after.Elem()); c != nil {
		return nil, c.errorFor(s.root.Type)
	}
	return data, nil
}

// Unmarshal decodes a result of Marshal into a pointer to a zero value.
func (s Stored) Unmarshal(data []byte, target any) error {
	if s.isPublic {
		if err := s.root.checkWrapper(data); err != nil {
			return err
		}
	}
	if s.root.quick.Decode(data, target) {
		return nil
	}

	err := s.unmarshalUnusual(data, target)
	if err == nil {
		restoreRaw(bytes.TrimPrefix(data, byteOrderMark), target, s.root)
	}
	return s.root.checkDecoded(data, err)
}

// unmarshalUnusual decodes a document on which package quickjson has given up.
func (s Stored) unmarshalUnusual(data []byte, target any) error {
	err := json.Unmarshal(data, target)

	// A binary key is stored as an object, which json.Unmarshal cannot decode into a string.
	if err != nil && bytes.Contains(data, []byte(binaryKeyStart)) {
		return External{root: s.root}.Unmarshal(data, target)
	}

	if err != nil {
		return s.root.withoutValues(err, data)
	}

	// json.Unmarshal replaces invalid text, and does not follow jsontype.Match.
	hasOtherNames := scan(data, s.root).hasOtherNames
	if !hasOtherNames && isValidText(data) {
		return nil
	}

	exact := reflect.New(s.root.Type)
	err = External{root: s.root}.Unmarshal(data, exact.Interface())
	if err == nil {
		reflect.ValueOf(target).Elem().Set(exact.Elem())
	} else if s.isPublic && hasOtherNames {
		return err
	}
	return nil // after an error, a method has written that text, or an earlier release has stored that member unread
}

// readBack is Unmarshal for a format that the type's methods may not expect, so a panic becomes an error.
func (s Stored) readBack(data []byte, target any) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("panic: %v", p)
		}
	}()
	return s.Unmarshal(data, target)
}

// MarshalDecoded is like Marshal, for a value that External.Unmarshal has decoded from original. It returns that document
// unless the value's own encoding restores all of it, even what its methods have put into omitted fields.
func (s Stored) MarshalDecoded(value any, original []byte) ([]byte, error) {
	data, err := s.root.marshal(value, s.encode)
	if len(data) > len(original)+maxGrowth { // as with many fields that the document omits
		if forwarded := normalize(original, s.root); forwarded != nil {
			return forwarded, nil
		}
	}
	if err == nil && s.root.isPlain {
		return data, nil
	}
	after := reflect.New(s.root.Type)
	if err == nil && s.readBack(data, after.Interface()) == nil && reflect.DeepEqual(value, after.Elem().Interface()) {
		return data, nil
	}
	if forwarded := normalize(original, s.root); forwarded != nil {
		return forwarded, nil
	}
	return s.Marshal(value)
}

var byteOrderMark = []byte("\xef\xbb\xbf")

// maxGrowth is by how many bytes a value may exceed its source's record, and still fit the topics of a job.
const maxGrowth = 16 << 10

// marshalShort is json.Marshal, but does not spend six bytes on each <, > and & of a large value.
func marshalShort(value any) ([]byte, error) {
	data, err := json.Marshal(value)
	if len(data) <= maxGrowth || !bytes.Contains(data, []byte(`\u00`)) {
		return data, err
	}
	var short bytes.Buffer
	encoder := json.NewEncoder(&short)
	encoder.SetEscapeHTML(false)
	err = encoder.Encode(value)
	return bytes.TrimSuffix(short.Bytes(), []byte("\n")), err
}

// marshal is encode, except for strings that are not valid UTF-8: it keeps those in keys, and refuses all others.
// encode must agree with json.Marshal up to maxGrowth, for a type without a json.RawMessage.
func (n *node) marshal(value any, encode func(any) ([]byte, error)) ([]byte, error) {
	if data := n.quick.Encode(value); data != nil && len(data) <= maxGrowth {
		return data, nil
	}

	data, err := encode(value)
	if errors.Is(err, strconv.ErrSyntax) {
		return nil, hiddenError{err, "a json.Number is not a number"}
	}

	hasLostText := err == nil && mayHaveReplacement(data) && losesText(reflect.ValueOf(value))
	if !hasLostText {
		return data, err
	}

	// The encoder has replaced invalid text. Encode a copy with placeholders for the invalid strings in keys,
	// and then turn the placeholders into {"base64":...} objects.
	marked := beforeMarshal.copyOf(reflect.ValueOf(value), nodeOf(reflect.TypeOf(value))).Interface()
	if path, found := findLostText(reflect.ValueOf(marked)); found {
		return nil, fmt.Errorf("at $%s: %w", path, ErrInvalidUTF8)
	}

	data, err = encode(marked)
	if err != nil {
		return nil, err
	}
	return expandBinaryKeys(data), nil
}
