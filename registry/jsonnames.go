package registry

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/kafkafence/persistence/internal/values/jsontype"
)

// This file finds the fields that are valid under a JSON Schema, but lost to readers that take only the properties that it lists, as
// Kafka Connect and ksqlDB do.

// compareJSONNames describes the fields of t that readers miss. isVisible is false if they surely find none of its values, even if
// they ignore letter case.
func compareJSONNames(t reflect.Type, s *jsonSchema) (findings []string, isVisible bool) {
	n := jsonNames{fields: map[reflect.Type][]*jsonPlace{}}
	root := n.newPlace(t)
	root.apply(s)

	for _, p := range n.places {
		for _, finding := range p.findings() {
			if !slices.Contains(findings, finding) { // a struct can be in several places
				findings = append(findings, finding)
			}
		}
	}
	return findings, root.isVisible(map[*jsonPlace]bool{})
}

// jsonPlace is the root value, a field of a struct type, or the elements of one of those. It collects all schemas that apply to
// it on any path, because the number of paths has no bound. The places of one struct type share their fields.
type jsonPlace struct {
	goName, jsonName string       // empty unless it is a field
	goType           reflect.Type // without a pointer
	fields           []*jsonPlace // of a struct
	element          *jsonPlace   // of a slice, an array or a map

	applied                   map[*jsonSchema]bool
	propertyNames             map[string]bool
	hasAlternatives           bool // from then on, a schema may not apply to each value
	refusesText               bool // a schema that always applies allows no string
	mayHaveUnlistedProperties bool // readers may know more than is listed, here or further down
}

type jsonNames struct {
	places []*jsonPlace
	fields map[reflect.Type][]*jsonPlace
}

// newPlace returns the node for one position of type t in a JSON document, with nodes for its fields or
// elements, and adds them to n.places. containers are the slices and maps around the position, up to the
// nearest struct.
func (n *jsonNames) newPlace(t reflect.Type, containers ...reflect.Type) *jsonPlace {
	t = jsontype.Indirect(t)
	p := &jsonPlace{goType: t, applied: map[*jsonSchema]bool{}, propertyNames: map[string]bool{}}
	n.places = append(n.places, p)

	switch kind := jsonKind(t); {
	case kind != "object" && kind != "array": // a scalar has no names within it, and those that a marshaler writes are unknown
	case t.Kind() == reflect.Struct:
		p.fields = n.fieldsOf(t)
	case !slices.Contains(containers, t): // a slice or map can contain itself
		p.element = n.newPlace(t.Elem(), append(containers, t)...)
	}
	return p
}

func (n *jsonNames) fieldsOf(t reflect.Type) []*jsonPlace {
	if known, found := n.fields[t]; found {
		return known
	}

	fields := jsonFields(t)
	places := make([]*jsonPlace, len(fields))
	n.fields[t] = places // before it is filled, because a field can lead back to t
	for i, field := range fields {
		places[i] = n.newPlace(field.Type)
		places[i].goName = field.Name
		places[i].jsonName = field.JSONName
	}
	return places
}

// apply records what a schema says about this position in the document, and recurses into the fields and
// elements. It notes if the schema may describe more properties than it lists by name.
func (p *jsonPlace) apply(s *jsonSchema) {
	if s == nil || p.applied[s] {
		return
	}
	p.applied[s] = true
	describesAllFields := s.describesUnlisted && len(p.fields) > 0
	if s.isIncomplete || describesAllFields || len(s.alternatives) > 0 {
		p.mayHaveUnlistedProperties = true
	}

	if !s.allows("string") && !p.hasAlternatives {
		p.refusesText = true
	}
	if len(s.alternatives) > 0 {
		p.hasAlternatives = true
	}

	for _, part := range slices.Concat(s.allOf, s.alternatives) {
		p.apply(part)
	}
	if p.element != nil {
		p.element.apply(s.element(p.goType.Kind()))
	}
	if len(p.fields) > 0 {
		p.applyProperties(s)
	}
}

// applyProperties adds the property names that s declares or requires to p.propertyNames, and applies the schema of
// each property to its field. A field without a schema under its exact name is matched regardless of case.
func (p *jsonPlace) applyProperties(s *jsonSchema) {
	for _, required := range s.required {
		if name, ok := required.(string); ok {
			p.propertyNames[name] = true
		}
	}
	inLowerCase := map[string]*jsonSchema{}
	for _, name := range slices.Sorted(maps.Keys(s.properties)) {
		p.propertyNames[name] = true
		inLowerCase[strings.ToLower(name)] = s.properties[name]
	}

	for _, field := range p.fields {
		field.apply(cmp.Or(s.property(field.jsonName), inLowerCase[strings.ToLower(field.jsonName)]))
	}
}

// hasPropertyFor reports whether the schemas have a property for a field, in any letter case.
func (p *jsonPlace) hasPropertyFor(field *jsonPlace) bool {
	for name := range p.propertyNames {
		if strings.EqualFold(name, field.jsonName) {
			return true
		}
	}
	return false
}

// isVisible reports whether readers may find a value in the place. visited has the places that need not be searched again.
func (p *jsonPlace) isVisible(visited map[*jsonPlace]bool) bool {
	if visited[p] {
		return false
	}
	visited[p] = true

	switch {
	case p.mayHaveUnlistedProperties:
		return true
	case p.element != nil:
		return p.element.isVisible(visited)
	case len(p.propertyNames) == 0: // not a struct, or one that the schema leaves free
		return true
	}
	return slices.ContainsFunc(p.fields, func(field *jsonPlace) bool { return p.hasPropertyFor(field) && field.isVisible(visited) })
}

const maxQuotedNames = 10

// findings returns the problems that readers of the schema would have with this struct: a field that is
// spelled differently from its property, a field that is written as a string where the schema has another
// type, or no matching property at all.
func (p *jsonPlace) findings() (findings []string) {
	names := slices.Sorted(maps.Keys(p.propertyNames))
	unwritten := map[string]string{} // the properties that no field has exactly, by their spelling
	for _, name := range names {
		if !slices.ContainsFunc(p.fields, func(field *jsonPlace) bool { return field.jsonName == name }) {
			unwritten[spellingOf(name)] = name
		}
	}

	for _, field := range p.fields {
		property, isSimilar := unwritten[spellingOf(field.jsonName)]
		if isSimilar && !p.propertyNames[field.jsonName] {
			name := fmt.Sprintf("%v.%s", p.goType, field.goName)
			problem := fmt.Sprintf("%s is written as %q, but the schema has %q; add the tag `json:%[3]q`", name, field.jsonName, property)
			findings = append(findings, problem)
		}

		if field.refusesText && marshalsAsText(field.goType) {
			name := fmt.Sprintf("%v.%s", p.goType, field.goName)
			problem := fmt.Sprintf("%s is a %v, which is written as a string, but the schema has another type; convert it, "+
				"such as a big.Rat to a json.Number with FloatString, or a time to an int64 with UnixMilli", name, field.goType)
			findings = append(findings, problem)
		}
	}

	hasNoProperty := len(names) > 0 && !p.mayHaveUnlistedProperties && !slices.ContainsFunc(p.fields, p.hasPropertyFor)
	if hasNoProperty && findings == nil {
		problem := fmt.Sprintf("%v has none of the schema's properties, such as %q; add tags such as `json:%q` to its fields",
			p.goType, names[:min(len(names), maxQuotedNames)], names[0])
		findings = append(findings, problem)
	}
	return findings
}

// marshalsAsText reports whether a type's own method is known to write a string. That does not make a version unfit, because existing
// keys can have its ID.
func marshalsAsText(t reflect.Type) bool {
	pointer := reflect.PointerTo(t)
	hasOnlyText := jsontype.HasMarshalText(pointer) && !pointer.Implements(reflect.TypeFor[json.Marshaler]())
	return hasOnlyText || t == reflect.TypeFor[time.Time]()
}

var withoutSeparators = strings.NewReplacer("_", "", "-", "")

// spellingOf returns what the spellings of a name have in common.
func spellingOf(name string) string { return strings.ToLower(withoutSeparators.Replace(name)) }
