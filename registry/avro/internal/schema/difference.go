package schema

import (
	"fmt"
	"slices"
)

// Difference returns an error that names the first place where a schema has other names, types or logical types than the codec's.
// If there is none, the codec's values are values of that schema too.
func Difference(own, other *Type) error {
	return matcher{}.difference(own, other, "$")
}

// matcher has the codec's records that have been compared. A name has one definition, so each needs only one comparison.
type matcher map[*Type]bool

// difference returns an error for the first place where two types differ, or nil. m holds the types that have
// been visited, because a type can contain itself.
func (m matcher) difference(own, other *Type, path string) error {
	if own.Describe() != other.Describe() {
		return fmt.Errorf("at %s it has %.200s, but the codec's schema has %.200s", path, other.Describe(), own.Describe())
	}
	if m[own] || own == other {
		return nil
	}
	m[own] = true

	ownMembers, otherMembers := own.members(), other.members()
	if !slices.Equal(ownMembers, otherMembers) {
		return fmt.Errorf("at %s it has other names, fields or types: %.200s, but the codec's schema has %.200s",
			path, fmt.Sprint(otherMembers), fmt.Sprint(ownMembers))
	}

	otherParts := other.Parts()
	for i, part := range own.Parts() {
		partPath := path
		if own.Kind == Record {
			partPath += "." + own.Fields[i].Name
		}
		if err := m.difference(part, otherParts[i], partPath); err != nil {
			return err
		}
	}
	return nil
}

// members returns the names of the fields, the symbols, or the labels of the branches.
func (t *Type) members() []string {
	names := slices.Clone(t.Symbols)
	for _, field := range t.Fields {
		names = append(names, field.Name)
	}
	for _, branch := range t.Branches {
		names = append(names, branch.Label())
	}
	return names
}

// Describe returns the kind, name and logical type, such as "record shop.Order" or "bytes as decimal(12,2)".
func (t *Type) Describe() string {
	text := string(t.Kind)
	if t.Kind == Fixed {
		text += fmt.Sprintf("(%d)", t.Size)
	}
	if t.Kind.IsNamed() {
		text += " " + t.Name
	}
	if t.Logical != "" {
		text += " as " + t.Logical
	}
	if t.Logical == Decimal {
		text += fmt.Sprintf("(%d,%d)", t.Precision, t.Scale)
	}
	return text
}
