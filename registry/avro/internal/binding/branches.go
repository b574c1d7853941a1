package binding

import (
	"bytes"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strconv"

	"github.com/twmb/avro"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/internal/serde"
)

// A Go type other than a union's struct does not record a value's branch. Encoding takes the first branch that accepts the value,
// so a Withdrawal could become a Deposit. This file finds such a value when it is decoded, by encoding it again.

// wholeValue is the place of a union that is in no record.
const wholeValue = "the value"

type branchCheck struct {
	schema             *schema.Type
	codec              *avro.Schema
	kinds              []string // the kinds of the branches that can be lost
	hasSimilarBranches bool     // see limitAttempts
}

// newBranchCheck returns a check that the values of t keep their union branches when they are decoded and
// encoded again. It returns nil if no union has several branches besides null.
func newBranchCheck(t *schema.Type, codec *avro.Schema) *branchCheck {
	var kinds []string
	for _, part := range t.All() {
		if alternatives := part.Alternatives(); len(alternatives) > 1 {
			for _, branch := range alternatives {
				kinds = append(kinds, string(branch.Kind))
			}
		}
	}
	if kinds == nil {
		return nil
	}

	hasSimilarBranches := func(union *schema.Type) bool {
		return slices.ContainsFunc(union.Branches, func(branch *schema.Type) bool { return countSimilarBefore(union, branch) > 0 })
	}
	return &branchCheck{schema: t, codec: codec, kinds: kinds, hasSimilarBranches: t.Contains(hasSimilarBranches)}
}

// check encodes a decoded value again, and returns a *serde.LostBranches if a union ends up in another branch
// than in data, or if encoding would take too long. decoded points to the result of decoding data.
func (c *branchCheck) check(data []byte, decoded reflect.Value) error {
	lost := &serde.LostBranches{Value: decoded.Elem().Interface()}
	if c.hasSimilarBranches {
		if lost.Err = limitAttempts(c.tag(data), 1, wholeValue); lost.Err != nil {
			lost.Branches = c.kinds
			return lost
		}
	}

	again, err := c.codec.Encode(decoded.Interface())
	if err != nil { // a type that can only be read changes nothing in silence
		return nil
	}
	if bytes.Equal(data, again) {
		return nil
	}

	// The bytes also differ for another order of a map, or a zero that is omitted.
	compareBranches(c.tag(data), c.tag(again), wholeValue, lost)
	if lost.Err == nil {
		return nil
	}

	decodedAgain := reflect.New(decoded.Type().Elem()).Interface()
	_, err = c.codec.Decode(again, decodedAgain)
	lost.KeepsValue = err == nil && reflect.DeepEqual(decoded.Interface(), decodedAgain)
	return lost
}

// tagged is a decoded value in which each union other than null is a map from the label of its branch to its value.
type tagged struct {
	schema *schema.Type
	value  any
}

func (c *branchCheck) tag(data []byte) tagged {
	t := tagged{schema: c.schema}
	_, _ = c.codec.Decode(data, &t.value, avro.TaggedUnions()) // the codec has already decoded or encoded these bytes
	return t
}

// branch returns the value within a union. Its schema is nil for null.
func (t tagged) branch() tagged {
	byLabel, _ := t.value.(map[string]any)
	for _, branch := range t.schema.Branches {
		if value, isFound := byLabel[branch.Label()]; isFound {
			return tagged{branch, value}
		}
	}
	return tagged{}
}

// parts returns the fields or elements of a value, by their names, keys or indexes.
func (t tagged) parts() map[any]tagged {
	members, _ := t.value.(map[string]any)
	items, _ := t.value.([]any)

	parts := map[any]tagged{}
	switch t.schema.Kind {
	case schema.Record:
		for _, field := range t.schema.Fields {
			parts[field.Name] = tagged{field.Type, members[field.Name]}
		}
	case schema.Map:
		for key, value := range members {
			parts[key] = tagged{t.schema.Element, value}
		}
	case schema.Array:
		for i, item := range items {
			parts[i] = tagged{t.schema.Element, item}
		}
	}
	return parts
}

// placeOf returns the name of one of the parts for messages. It leaves out the outer fields, whose number has no bound.
func (t tagged) placeOf(key any, place string) string {
	if t.schema.Kind == schema.Record {
		return fmt.Sprint("the field ", key)
	}
	return place
}

// compareBranches takes two values of one schema, and adds the branches that differ to lost.
func compareBranches(written, again tagged, place string, lost *serde.LostBranches) {
	if written.schema.Kind != schema.Union {
		partsAgain := again.parts()
		for key, part := range written.parts() {
			if partAgain, isFound := partsAgain[key]; isFound {
				compareBranches(part, partAgain, written.placeOf(key, place), lost)
			}
		}
		return
	}

	before, after := written.branch(), again.branch()
	switch {
	case before.schema == nil, after.schema == nil: // the tag option omitzero says that null and zero are the same
	case before.schema == after.schema:
		compareBranches(before, after, place, lost)
	case isSameNumber(before, after): // the program has asked for one type of number, as in a promotion
	case !slices.Contains(lost.Branches, string(before.schema.Kind)):
		lost.Branches = append(lost.Branches, string(before.schema.Kind))
		lost.Err = fmt.Errorf("avro: %s is a %s, which its Go type would write again as a %s; declare it as %s",
			place, before.schema.Label(), after.schema.Label(), unionStructDeclaration(written.schema))
	}
}

func isSameNumber(a, b tagged) bool {
	isPlainNumber := func(t tagged) bool { return t.schema.Kind.IsNumber() && t.schema.Logical == "" }
	return isPlainNumber(a) && isPlainNumber(b) && exactText(a.value) == exactText(b.value)
}

// exactText returns the same text for equal numbers of any type, and for all NaNs.
func exactText(number any) string {
	v := reflect.ValueOf(number)
	if v.CanInt() {
		return strconv.FormatInt(v.Int(), 10)
	}
	if f := v.Float(); f == math.Trunc(f) {
		return strconv.FormatFloat(f, 'f', 0, 64)
	}
	return strconv.FormatFloat(v.Float(), 'g', -1, 64)
}

// maxAttempts is how often encoding may have to start a union with similar branches.
const maxAttempts = 16

// limitAttempts refuses a value that would take too long to encode. An earlier branch with some of the same fields can
// fail after it has encoded those, so the work multiplies with each level of such unions. attempts is the product so far.
func limitAttempts(t tagged, attempts int, place string) error {
	if t.schema.Kind != schema.Union {
		for key, part := range t.parts() {
			if err := limitAttempts(part, attempts, t.placeOf(key, place)); err != nil {
				return err
			}
		}
		return nil
	}

	chosen := t.branch()
	if chosen.schema == nil {
		return nil
	}

	similar := countSimilarBefore(t.schema, chosen.schema)
	if similar > 0 && attempts > maxAttempts {
		return fmt.Errorf("avro: %s is nested too deeply among similar records to find its branch again; declare it as %s",
			place, unionStructDeclaration(t.schema))
	}
	return limitAttempts(chosen, attempts*(1+similar), place)
}

func countSimilarBefore(union, chosen *schema.Type) (similar int) {
	for _, earlier := range union.Branches[:slices.Index(union.Branches, chosen)] {
		if mayRepeatWork(earlier, chosen) {
			similar++
		}
	}
	return similar
}

// mayRepeatWork reports whether an attempt to encode a value of chosen as earlier can descend into a nested value.
func mayRepeatWork(earlier, chosen *schema.Type) bool {
	canNest := func(t *schema.Type) bool { return t.Fields != nil || t.Element != nil || t.Branches != nil }
	isChosenField := func(name string) bool {
		return chosen.Kind == schema.Map || slices.ContainsFunc(chosen.Fields, func(f schema.Field) bool { return f.Name == name })
	}

	switch {
	case hasTypeHint(earlier): // it fails at its first field
		return false
	case earlier.Kind == schema.Map:
		return chosen.Kind == schema.Record && canNest(earlier.Element)
	}
	return slices.ContainsFunc(earlier.Fields, func(f schema.Field) bool { return canNest(f.Type) && isChosenField(f.Name) })
}
