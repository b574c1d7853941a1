// Package collection implements flow.Map and flow.Entries, apart from the conversion of their keys and values from and
// to Go types. Package flow documents the behavior that users see, and package entries holds the data.
package collection

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"reflect"
	"regexp"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate/entries"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Definition is a flow.Map without its types. Its address identifies the map. It is safe for concurrent use.
type Definition struct {
	name         string
	codec        codecs.Info
	valueType    reflect.Type
	keyType      string // see format.EntryTag
	tag          string // of entries in the codec's version
	valueIsPlain bool   // a decoded value cannot be used to modify the bytes that it was decoded from
	staysDecoded bool   // Update may keep a value
	references   *codecs.References
}

// Define describes a map with the given key and value types. Check reports an invalid name or codec.
func Define(name string, codec codecs.Info, key, value reflect.Type) Definition {
	d := Definition{name: name, codec: codec, valueType: value, keyType: "uint", valueIsPlain: codecs.IsShallowCopySafe(codecs.StateType(codec, value))}
	d.staysDecoded = !codecs.MayChangeInEncoding(codecs.StateType(codec, value))

	if stateType := codecs.StateType(codec, value); stateType != value { // the values are pointers to that type
		value = reflect.PointerTo(stateType)
	}
	d.references = codecs.ReferencesOf(value)

	if key.Kind() == reflect.String {
		d.keyType = "string"
	} else if reflect.Zero(key).CanInt() {
		d.keyType = "int"
	}

	// An invalid codec, which may be nil, has no tag.
	if codecs.Check(codec) == nil {
		d.tag = d.tagOf(codec.Version())
	}
	return d
}

func (d *Definition) Name() string { return d.name }

// KeyType returns the key type as in format.EntryTag.
func (d *Definition) KeyType() string { return d.keyType }

var validName = regexp.MustCompile(`^[A-Za-z0-9._-]{1,64}$`)

// Check validates the name and the codec. d may be nil.
func (d *Definition) Check() error {
	if d == nil || d.keyType == "" {
		return errors.New("a Map must come from NewMap")
	}
	if !validName.MatchString(d.name) {
		return fmt.Errorf("name %.80q: must have 1 to 64 ASCII letters, digits, '.', '_' or '-'", d.name)
	}
	if err := errors.Join(codecs.Check(d.codec), codecs.CheckLossless(d.codec)); err != nil {
		return fmt.Errorf("%s: %w", d.name, err)
	}
	return nil
}

func (d *Definition) Codec() codecs.Info { return d.codec }

func (d *Definition) ValueType() reflect.Type { return d.valueType }

func (d *Definition) tagOf(version int) string {
	return format.EntryTag{Collection: d.name, KeyType: d.keyType, Codec: string(codecs.Tag(d.codec, version))}.String()
}

// VersionOf is codecs.VersionOf for an entry's tag.
func (d *Definition) VersionOf(tag string) (int, error) {
	if tag == d.tag {
		return d.codec.Version(), nil
	}

	parsed, ok := format.ParseEntryTag(tag)
	if !ok || parsed.KeyType != d.keyType {
		return 0, fmt.Errorf("%w: found %.100q, but this program writes %q; use a new name for a map with another key type", codecs.ErrOtherCodec, tag, d.tag)
	}
	return codecs.VersionOf(d.codec, parsed.Codec)
}

// checkTag fails for a row that the codec cannot read.
func (d *Definition) checkTag(row entries.Row) error {
	_, err := d.VersionOf(row.Tag)
	return err
}

// Subkey encodes a key of the map so that the bytes sort like the keys.
func (d *Definition) Subkey(key reflect.Value) string {
	switch d.keyType {
	case "string":
		return key.String()
	case "int":
		return IntSubkey(key.Int())
	}
	return uintSubkey(key.Uint())
}

// IntSubkey is Definition.Subkey for a map with signed keys.
func IntSubkey(key int64) string { return uintSubkey(uint64(key) ^ 1<<63) }

func uintSubkey(key uint64) string {
	var b [8]byte
	binary.BigEndian.PutUint64(b[:], key)
	return string(b[:])
}

// ParseSubkey is the inverse of Subkey. It stores the result in key.
func (d *Definition) ParseSubkey(subkey string, key reflect.Value) error {
	switch {
	case d.keyType == "string":
		key.SetString(subkey)
		return nil
	case len(subkey) != 8:
		// It is not a number. The check below refuses it, because every number's subkey has 8 bytes.
	case d.keyType == "int":
		key.SetInt(int64(binary.BigEndian.Uint64([]byte(subkey)) ^ 1<<63))
	default:
		key.SetUint(binary.BigEndian.Uint64([]byte(subkey)))
	}

	if d.Subkey(key) != subkey {
		return fmt.Errorf("the stored key %x does not fit into %v", subkey, key.Type())
	}
	return nil
}

// Decode calls decode with a row's value and codec version. decode may retain the bytes. A panic becomes an error.
func (d *Definition) Decode(row entries.Row, decode func(data []byte, version int) error) error {
	version, err := d.VersionOf(row.Tag)
	if err != nil {
		return err
	}

	// The decoded value may refer to its input, and the row's bytes must not be modified.
	if !d.valueIsPlain {
		row.Value = bytes.Clone(row.Value)
	}
	if err := usercode.Guard(func() error { return decode(row.Value, version) }); err != nil {
		return fmt.Errorf("entry %s cannot be decoded: %w", failure.FormatSubkey(d.keyType, row.Subkey), err)
	}
	return nil
}

// encode returns the row for a result of codecs.Encode.
func (d *Definition) encode(subkey string, encode func() (data []byte, version int, err error)) (entries.Row, error) {
	data, version, err := encode()
	if err != nil {
		return entries.Row{}, fmt.Errorf("collection %q: entry %s %w: %w", d.name, failure.FormatSubkey(d.keyType, subkey), call.ErrNotEncodable, err)
	}

	row := entries.Row{Subkey: subkey, Value: data, Tag: d.tag}
	if data == nil {
		row.Value = []byte{} // nil would delete the entry
	}
	if version != d.codec.Version() { // flow.WriteOlder has written the previous version
		row.Tag = d.tagOf(version)
	}
	return row, nil
}
