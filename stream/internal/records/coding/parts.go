package coding

import (
	"errors"
	"fmt"
	"path"
	"reflect"
	"strings"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/keys"
)

// This file finds the codecs of values that a job puts together or takes apart.

// Part is a field of a Pair, Windowed or Row, the target of a pointer, or each item of a List.
type Part struct {
	Name  string
	Codec *Codec

	index      []int // of the field; nil for the value itself
	isOptional bool  // it is behind a pointer, which may be nil
	link       LinkCodec
}

// fixedID is the codecs.Info of an encoding that has only one version.
type fixedID string

func (id fixedID) ID() string { return string(id) }
func (fixedID) Version() int  { return 1 }

// isInstance reports whether t is an instance of the generic type of that name in package stream.
func isInstance(t reflect.Type, name string) bool {
	return strings.HasPrefix(t.Name(), name+"[") && t.PkgPath() == path.Join(reflect.TypeFor[Codec]().PkgPath(), "../../..")
}

func IsPair(t reflect.Type) bool { return isInstance(t, "Pair") }

func IsComposite(t reflect.Type) bool {
	return IsPair(t) || isInstance(t, "Windowed") || isInstance(t, "Row")
}

// IsOptional reports whether a field of the composite t points to its part.
func IsOptional(t reflect.Type, f reflect.StructField) bool {
	return IsPair(t) || (isInstance(t, "Row") && f.Name == "Value")
}

// Composite returns the codec of a Pair, Windowed or Row. last has the codecs of its last fields.
func Composite(t reflect.Type, last ...*Codec) *Codec {
	parts := partsOf(t, nil)
	for i, codec := range last {
		parts[len(parts)-len(last)+i].Codec = codec
	}
	return compose(t, parts)
}

// Derive returns the codec for the results of an operation, which have the type t. inputs has the codecs of what it reads.
func Derive(t reflect.Type, inputs ...*Codec) *Codec {
	// Only a registry's codec passes on whole. Running jobs have written any other derived values as JSON, if that can store them.
	own := findOrBuildCodec(t, inputs)
	if own.HasSchema() {
		return own
	}
	return jsonWithLinkFallback(own.InLinks(), own.partCodecs)
}

// findOrBuildCodec returns the first codec for t among the inputs and their parts, or else builds one.
func findOrBuildCodec(t reflect.Type, inputs []*Codec) *Codec {
	if found := findType(inputs, t); found != nil {
		return found
	}
	if IsComposite(t) {
		return compose(t, partsOf(t, inputs))
	}
	if t.Kind() == reflect.Pointer { // such as Pair.Right
		if target := findType(inputs, t.Elem()); target != nil {
			return compose(t, []Part{{Name: "Target", Codec: target, isOptional: true}})
		}
	}
	return Default(t)
}

func findType(codecs []*Codec, t reflect.Type) *Codec {
	return find(codecs, func(c *Codec) bool { return c.ValueType == t })
}

// find returns the first match among the codecs and their parts, or nil.
func find(codecs []*Codec, matches func(*Codec) bool) *Codec {
	for _, c := range codecs {
		if matches(c) {
			return c
		}
		if found := find(c.partCodecs, matches); found != nil {
			return found
		}
	}
	return nil
}

// partsOf returns the fields of a Pair, Windowed or Row, with codecs from inputs. A key has the encoding of a step's keys.
func partsOf(t reflect.Type, inputs []*Codec) (parts []Part) {
	for f := range t.Fields() {
		p := Part{Name: f.Name, index: f.Index, isOptional: IsOptional(t, f)}
		_, notAKey := keys.Describe(f.Type)
		switch {
		case p.isOptional:
			p.Codec = findOrBuildCodec(f.Type.Elem(), inputs)
		case f.Name == "Key" && notAKey == nil:
			p.Codec = StoredKey(f.Type)
		default:
			p.Codec = findOrBuildCodec(f.Type, inputs)
		}
		parts = append(parts, p)
	}
	return parts
}

// compose returns the codec of a composite type, such as a Pair, whose fields are described by parts. The
// codec writes JSON. If JSON does not suit the fields, links encode each field with its own codec instead.
func compose(t reflect.Type, parts []Part) *Codec {
	c := &Codec{Info: fixedID("parts"), ValueType: t, Newest: 1, Parts: parts}
	c.Encode = c.encodeParts
	c.Decode = c.decodeParts
	for i, p := range parts {
		parts[i].link = NewLinkCodec(p.Codec)
		if p.Name != "Key" { // the codec of a key must not be reused for values, because it drops a time's zone
			c.partCodecs = append(c.partCodecs, p.Codec)
		}
	}
	return jsonWithLinkFallback(c, c.partCodecs)
}

// jsonWithLinkFallback returns the default codec, which leaves its links to own if JSON does not suit them. The other links and
// all outputs are JSON, because running jobs have written them so.
func jsonWithLinkFallback(own *Codec, partCodecs []*Codec) *Codec {
	c := Default(own.ValueType)
	c.partCodecs = partCodecs
	if !c.CanRoundTripType() || find(partCodecs, (*Codec).HasSchema) != nil {
		c.inLinks = own
	}
	return c
}

func (p Part) fieldIn(whole reflect.Value) reflect.Value {
	if p.index == nil {
		return whole
	}
	return whole.FieldByIndex(p.index)
}

// encodeParts writes each part as in a link, after its length. An absent part is empty.
func (c *Codec) encodeParts(value any) (data []byte, _ error) {
	for _, p := range c.Parts {
		v := p.fieldIn(reflect.ValueOf(value))
		if p.isOptional {
			v = v.Elem()
		}
		if !v.IsValid() {
			data = append(data, 0)
			continue
		}

		encoded, err := p.link.Encode(v.Interface(), nil)
		if err != nil {
			return nil, fmt.Errorf("part %s: %w", p.Name, err)
		}
		data = format.AppendBytes(data, encoded)
	}
	return data, nil
}

func (c *Codec) decodeParts(data []byte, _ int) (any, error) {
	whole := reflect.New(c.ValueType).Elem()
	f := format.NewFields(data)
	for _, p := range c.Parts {
		encoded := f.Bytes()
		if f.Failed() {
			return nil, fmt.Errorf("part %s is cut off", p.Name)
		}
		if err := p.decode(encoded, p.fieldIn(whole)); err != nil {
			return nil, fmt.Errorf("part %s: %w", p.Name, err)
		}
	}

	if f.HasMore() {
		return nil, errors.New("the value has more parts than its type")
	}
	return whole.Interface(), nil
}

// decode sets target to the part in data. An absent part leaves its pointer nil.
func (p Part) decode(data []byte, target reflect.Value) error {
	if p.isOptional && len(data) == 0 {
		return nil
	}
	if p.isOptional {
		target.Set(reflect.New(p.Codec.ValueType))
		target = target.Elem()
	}

	value, err := p.link.Decode("of the job", data)
	if value != nil {
		target.Set(reflect.ValueOf(value))
	}
	return err
}

// MessageAsJSON returns the codec of a Protobuf message that c writes to an output with encoding/json instead, or nil.
func (c *Codec) MessageAsJSON() *Codec {
	if c.inLinks == nil { // only then does JSON stand in for other codecs
		return nil
	}
	return find([]*Codec{c.inLinks}, func(part *Codec) bool {
		_, isMessage := part.ValueType.MethodByName("ProtoReflect")
		return isMessage
	})
}
