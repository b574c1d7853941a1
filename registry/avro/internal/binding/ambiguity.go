package binding

import (
	"encoding"
	"encoding/json"
	"math/big"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/twmb/avro"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/internal/serde"
)

// A Go type other than a union's struct does not record a value's branch, so github.com/twmb/avro has to choose one. A time.Time in
// a union of a date and a timestamp could lose its time of day, and a Withdrawal could become a Deposit. The choice also differs
// between versions of that package, which would change the bytes of keys. This file finds the types that leave such a choice.

const (
	inTopics   = serde.AsValue | serde.AsKey
	everywhere = inTopics | serde.AsStored
)

// ambiguity is a place where a Go type fits several branches of a union.
type ambiguity struct {
	path  string
	union *schema.Type
	harms serde.Use // the uses for which the choice of the branch matters
}

type ambiguitySearch struct {
	isSeen map[typePair]bool
	found  []ambiguity
}

func findAmbiguities(goType reflect.Type, t *schema.Type) []ambiguity {
	s := ambiguitySearch{isSeen: map[typePair]bool{}}
	s.visit(goType, t, goType.String())
	return s.found
}

func (s *ambiguitySearch) visit(goType reflect.Type, t *schema.Type, path string) {
	goType = indirect(goType)
	if s.isSeen[typePair{goType, t}] {
		return
	}
	s.isSeen[typePair{goType, t}] = true

	switch kind := goType.Kind(); {
	case t.Kind == schema.Union:
		s.visitUnion(goType, t, path)
	case kind == reflect.Struct:
		goFields := fieldsOf(goType)
		for _, field := range t.Fields {
			if goField, isFound := goFields[field.Name]; isFound {
				s.visit(goField.Type, field.Type, path+"."+goField.Name)
			}
		}
	case kind == reflect.Interface:
		for _, part := range t.Parts() {
			s.visit(goType, part, path)
		}
	case kind == reflect.Map, kind == reflect.Slice, kind == reflect.Array:
		for _, part := range t.Parts() {
			s.visit(goType.Elem(), part, path+"[]")
		}
	}
}

func (s *ambiguitySearch) visitUnion(goType reflect.Type, union *schema.Type, path string) {
	if isUnionStruct(goType, union) {
		goFields := fieldsOf(goType)
		for _, branch := range union.Alternatives() {
			for _, tag := range tagsOf(branch, union) {
				if goField, isFound := goFields[tag]; isFound {
					s.visit(goField.Type, branch, path+"."+goField.Name)
				}
			}
		}
		return
	}

	fitting := slices.DeleteFunc(union.Alternatives(), func(branch *schema.Type) bool { return !mayFit(goType, branch) })
	if len(fitting) > 1 {
		s.found = append(s.found, ambiguity{path, union, harmedUses(goType, fitting)})
	}
	for _, branch := range fitting {
		s.visit(goType, branch, path)
	}
}

// mayFit reports whether some values of a Go type can be written as a branch.
func mayFit(goType reflect.Type, branch *schema.Type) bool {
	kind, zero := goType.Kind(), reflect.Zero(goType)
	isInteger := zero.CanInt() || zero.CanUint()
	isNumeric := isInteger || zero.CanFloat() || goType == reflect.TypeFor[json.Number]()
	isString := kind == reflect.String && !isNumeric
	isList := kind == reflect.Slice || kind == reflect.Array
	isBytes := isList && goType.Elem().Kind() == reflect.Uint8

	switch {
	case kind == reflect.Interface:
		return true
	case branch.Kind == schema.Boolean:
		return kind == reflect.Bool
	case branch.Kind.IsNumber():
		isTime := isString || goType == reflect.TypeFor[time.Time]()
		return isNumeric || (isTime && branch.Logical != "")
	case branch.Kind == schema.String:
		return isString || isBytes || writesText(goType)
	case branch.Kind == schema.Enum:
		return isString || isInteger || writesText(goType)
	case branch.Kind == schema.Array:
		return isList
	case branch.Kind == schema.Map:
		return kind == reflect.Map
	case branch.Kind == schema.Record:
		return kind == reflect.Map || (kind == reflect.Struct && fitsRecord(fieldsOf(goType), branch))
	case strings.Contains(branch.Logical, schema.Decimal):
		return isString || isBytes || isNumeric || goType == reflect.TypeFor[big.Rat]()
	}
	return isString || isBytes || goType == reflect.TypeFor[avro.Duration]() // bytes or a fixed type
}

func writesText(goType reflect.Type) bool {
	pointer := reflect.PointerTo(goType)
	return pointer.Implements(reflect.TypeFor[encoding.TextMarshaler]()) || pointer.Implements(reflect.TypeFor[encoding.TextAppender]())
}

// harmedUses returns the uses for which it matters which of several fitting branches a Go type is written as.
func harmedUses(goType reflect.Type, fitting []*schema.Type) serde.Use {
	hasOwnBranch := slices.ContainsFunc(fitting, func(branch *schema.Type) bool {
		return branch.Kind == ownKind(goType) && (branch.Logical == "" || branch.Kind.IsNumber()) // a UUID or decimal takes only some values
	})
	isUntyped := goType.Kind() == reflect.Interface || (goType.Kind() == reflect.Map && goType.Elem().Kind() == reflect.Interface)
	isPlainNumber := func(branch *schema.Type) bool { return branch.Kind.IsNumber() && branch.Logical == "" }
	isLikeFirst := func(branch *schema.Type) bool { return areRecordsAlike(fitting[0], branch) }

	switch {
	case isUntyped:
		return harmedUsesOfAny(fitting)
	case hasOwnBranch && all(fitting, isPlainNumber): // the number stays the same, as in a promotion
		return 0
	case hasOwnBranch: // each value keeps its bytes and reads back, but may have come from another branch
		return serde.AsValue
	case all(fitting, isLikeFirst): // each value reads back
		return inTopics
	}
	return everywhere
}

// ownKind returns the primitive type as which a Go type is written whenever a union has it, or "".
func ownKind(goType reflect.Type) schema.Kind {
	if writesText(goType) || goType == reflect.TypeFor[time.Duration]() || goType == reflect.TypeFor[json.Number]() {
		return ""
	}
	if goType.Kind() == reflect.Slice && goType.Elem().Kind() == reflect.Uint8 {
		return schema.Bytes
	}
	return ownKinds[goType.Kind()]
}

var ownKinds = map[reflect.Kind]schema.Kind{
	reflect.Int8: schema.Int, reflect.Int16: schema.Int, reflect.Int32: schema.Int, reflect.Uint8: schema.Int, reflect.Uint16: schema.Int,
	reflect.Int: schema.Long, reflect.Int64: schema.Long, reflect.Uint: schema.Long, reflect.Uint32: schema.Long, reflect.Uint64: schema.Long,
	reflect.Float32: schema.Float, reflect.Float64: schema.Double, reflect.String: schema.String,
}

func areRecordsAlike(a, b *schema.Type) bool {
	isSame := func(a, b schema.Field) bool { return a.Name == b.Name && a.Type.Text() == b.Type.Text() }
	return a.Kind == schema.Record && b.Kind == schema.Record && slices.EqualFunc(a.Fields, b.Fields, isSame)
}

// harmedUsesOfAny is harmedUses for an any. The type of its value tells most branches apart, and a type hint tells records apart.
func harmedUsesOfAny(branches []*schema.Type) serde.Use {
	isText := func(t *schema.Type) bool {
		return slices.Contains([]schema.Kind{schema.String, schema.Bytes, schema.Enum, schema.Fixed}, t.Kind)
	}

	harms := serde.AsKey // for some types of values, the choice depends on the version
	for _, a := range branches {
		for _, b := range branches {
			hasSameGoType := usualGoType(a) == usualGoType(b)
			isNamedText := a.Kind.IsNamed() && isText(a) && isText(b)
			switch {
			case a == b:
			case isNamedText && hasSameGoType && a.Logical == b.Logical: // each value reads back
				harms = inTopics
			case isNamedText, hasSameGoType && a.Logical != "", a.Kind == schema.Record && b.Kind == schema.Map:
				return everywhere
			}
		}
	}
	return harms
}

func all(branches []*schema.Type, matches func(*schema.Type) bool) bool {
	return !slices.ContainsFunc(branches, func(branch *schema.Type) bool { return !matches(branch) })
}
