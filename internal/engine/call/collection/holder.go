package collection

import (
	"reflect"

	"github.com/kafkafence/persistence/internal/engine/call"
)

// This file connects a Definition to the public type that wraps it.

// Sealed is a Definition whose methods are not promoted to a public type that embeds it.
type Sealed struct{ definition Definition }

func Seal(d Definition) Sealed { return Sealed{d} }

func Unseal(s *Sealed) *Definition { return &s.definition }

// Holder is a pointer to a type that embeds Sealed.
type Holder interface{ heldDefinition() *Definition }

func (s *Sealed) heldDefinition() *Definition { return &s.definition }

// DefinitionOf returns nil if m is nil or holds a nil pointer.
func DefinitionOf(m Holder) *Definition {
	v := reflect.ValueOf(m)
	isNilPointer := v.Kind() == reflect.Pointer && v.IsNil()
	if m == nil || isNilPointer {
		return nil
	}
	return m.heldDefinition()
}

// Declare returns the element of call.Spec.Collections for a map. The spec reports one that is nil or invalid.
func Declare(m Holder) call.Collection {
	if m == nil {
		return call.Collection{}
	}
	d := DefinitionOf(m)
	return call.Collection{Map: d, Check: d.Check, KeyType: d.KeyType, VersionOf: d.VersionOf, OwnCodec: d.Codec}
}
