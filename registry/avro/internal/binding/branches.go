package binding

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"

	"github.com/twmb/avro"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
)

// This file finds a decoded value that has lost a named branch of a union, such as a Withdrawal that has the fields of a Deposit.
// It encodes the value again, and compares the branches.

// wholeValue is the place of a union that is in no record.
const wholeValue = "the value"

type branchCheck struct {
	schema *schema.Type
	codec  *avro.Schema
}

// newBranchCheck returns nil if no union of t has a named branch and another one besides null.
func newBranchCheck(t *schema.Type, codec *avro.Schema) *branchCheck {
	mayLoseName := func(union *schema.Type) bool {
		alternatives := union.Alternatives()
		return len(alternatives) > 1 && slices.ContainsFunc(alternatives, func(branch *schema.Type) bool { return branch.Kind.IsNamed() })
	}
	if !t.Contains(mayLoseName) {
		return nil
	}
	return &branchCheck{schema: t, codec: codec}
}

// check encodes a decoded value again, and fails if a union ends up in another branch than the named one in data. decoded points to
// the result of decoding data.
func (c *branchCheck) check(data []byte, decoded reflect.Value) error {
	again, err := c.codec.Encode(decoded.Interface())
	if err != nil || bytes.Equal(data, again) { // a type that can only be read changes nothing in silence
		return nil
	}

	// The bytes also differ for another order of a map, or a zero that is omitted.
	return compareBranches(c.tag(data), c.tag(again), wholeValue)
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

// compareBranches takes two values of one schema, and fails if a named branch of written is another branch in again.
func compareBranches(written, again tagged, place string) error {
	if written.schema.Kind != schema.Union {
		partsAgain := again.parts()
		for key, part := range written.parts() {
			if partAgain, isFound := partsAgain[key]; isFound {
				if err := compareBranches(part, partAgain, written.placeOf(key, place)); err != nil {
					return err
				}
			}
		}
		return nil
	}

	before, after := written.branch(), again.branch()
	switch {
	case before.schema == nil, after.schema == nil: // the tag option omitzero says that null and zero are the same
	case before.schema == after.schema:
		return compareBranches(before, after, place)
	case before.schema.Kind.IsNamed():
		return fmt.Errorf("avro: %s is a %s, which its Go type cannot tell from a %s; declare it as %s",
			place, before.schema.Label(), after.schema.Label(), unionStructDeclaration(written.schema))
	}
	return nil
}
