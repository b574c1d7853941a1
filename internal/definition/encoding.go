package definition

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/shape"
)

// Encoding describes how stored values are serialized.
type Encoding struct {
	Codec    string
	Version  int                       // the version that is written; in a stored description, the highest so far
	Reads    int                       // the highest version that can be read, which Fields describes; see flow.WriteOlder
	Fields   map[string]string         `json:",omitempty"` // for JSON, the kind of value at each path, such as "$.Price": "integer"
	Upgrades bool                      `json:",omitempty"` // for JSON, earlier versions pass through a flow.Upgrade
	Earlier  map[int]map[string]string `json:",omitempty"` // in a stored description, the Fields of earlier versions
	Key      string                    `json:",omitempty"` // for a collection, the kind of its keys: "string", "int" or "uint"

	// Parts has the encoding of each field if Codec is "parts", or the encoding of the items if Codec is "list".
	Parts map[string]*Encoding `json:",omitempty"`

	Schema      string          `json:",omitempty"` // the schema that an Avro or Protobuf codec from the registry module writes
	Schemas     []string        `json:",omitempty"` // in a stored description, each Schema so far, oldest first
	schemaCodec codecs.Evolving // the codec with that Schema; nil in a stored description

	// Numbers has the sorted paths in Fields that have a json.Number. A stored description keeps a path until an upgrade converts it.
	Numbers []string `json:",omitempty"`

	isDebezium bool // debezium.Table sets the version; unset in a stored description
}

// SetDebezium says that the values are the stored rows of a debezium.Table.
func (e *Encoding) SetDebezium() { e.isDebezium = true }

// evolveEncoding returns the encoding to store, or why proposed would misread values of old. The result lists every
// field that was ever written in each version, so a change cannot escape by taking two deploys.
func evolveEncoding(old, proposed *Encoding) (_ *Encoding, problem string) {
	switch {
	case old == nil || proposed == nil:
		return proposed, ""
	case old.Codec != proposed.Codec:
		return proposed, fmt.Sprintf("the codec changed from %s to %s", old.Codec, proposed.Codec)
	case proposed.Reads < old.Version:
		return proposed, fmt.Sprintf("the codec's version fell from %d to %d", old.Version, proposed.Reads)
	}

	schemas, problem := evolveSchemas(old, proposed)
	if problem != "" {
		return proposed, problem
	}

	// The stored values can be of any earlier version. Each must fit the present fields, unless an upgrade converts it.
	merged := *proposed
	merged.Schemas = schemas
	merged.Version = max(old.Version, proposed.Version)
	merged.Earlier = map[int]map[string]string{}
	for _, version := range append(slices.Sorted(maps.Keys(old.Earlier)), old.Reads) {
		fields := old.fieldsOf(version)
		neverWritten := version > proposed.Reads // after a rollback from flow.WriteOlder
		isJSON := len(fields) > 0
		if neverWritten || !isJSON {
			continue
		}

		isUpgraded := version < proposed.Reads && proposed.Upgrades
		if problem := incompatibleField(fields, proposed.fieldsComparableTo(fields)); problem != "" && !isUpgraded {
			return proposed, fmt.Sprintf("%s without an upgrade from codec version %d (%s)", problem, version, proposed.upgradeRemedy())
		}
		if version < proposed.Reads {
			merged.Earlier[version] = fields
		}
	}

	merged.Numbers, problem = evolveNumbers(old, proposed)
	if problem != "" {
		return proposed, problem
	}

	merged.Fields = map[string]string{}
	maps.Copy(merged.Fields, old.fieldsOf(proposed.Reads))
	maps.Copy(merged.Fields, proposed.fieldsComparableTo(old.fieldsOf(proposed.Reads)))
	merged.Parts, problem = evolveParts(old.Parts, proposed.Parts)
	return &merged, problem
}

func evolveParts(old, proposed map[string]*Encoding) (_ map[string]*Encoding, problem string) {
	oldNames, names := slices.Sorted(maps.Keys(old)), slices.Sorted(maps.Keys(proposed))
	if !slices.Equal(oldNames, names) {
		return proposed, fmt.Sprintf("the parts changed from %v to %v", oldNames, names)
	}

	merged := maps.Clone(proposed)
	for _, name := range names {
		merged[name], problem = evolveEncoding(old[name], proposed[name])
		if problem != "" {
			return proposed, fmt.Sprintf("in part %s, %s", name, problem)
		}
	}
	return merged, ""
}

// erasedField returns the first JSON field that a value of old loses when proposed writes it back, and the part of proposed that
// lacks it. The path is empty if there is none. Either argument may be nil.
func erasedField(old, proposed *Encoding) (path string, part *Encoding) {
	if old == nil || proposed == nil || old.Codec != proposed.Codec { // evolveEncoding refuses another codec
		return "", nil
	}

	if erased := missingPaths(old.fieldsOf(proposed.Reads), proposed.Fields); len(erased) > 0 {
		return erased[0], proposed
	}
	for _, name := range slices.Sorted(maps.Keys(proposed.Parts)) {
		if path, part := erasedField(old.Parts[name], proposed.Parts[name]); path != "" {
			return "$." + name + strings.TrimPrefix(path, "$"), part
		}
	}
	return "", nil
}

func (e *Encoding) upgradeRemedy() string {
	if e.isDebezium {
		return "if the results so far are right, pass one more upgrade to debezium.Table, which converts a stored row, " +
			"or returns it unchanged if the new type reads it"
	}
	return "pass a higher version and an upgrade to flow.JSON; the records of a source skip that upgrade, " +
		"so a type that is read from your own topic also needs an UnmarshalJSON that accepts both forms"
}

func (e *Encoding) erasureRemedy() string {
	if e.isDebezium {
		return "if that is intended, pass one more upgrade to debezium.Table, which may return its input"
	}
	return "if that is intended, raise the codec's version"
}

// reads reports whether e can read the values that other writes, which may be nil.
func (e *Encoding) reads(other *Encoding) bool {
	if other == nil {
		return false
	}
	for name, part := range e.Parts {
		if !part.reads(other.Parts[name]) {
			return false
		}
	}
	return e.Reads >= other.Version && !e.isNarrowerThan(other)
}

// evolveCollection is like evolveEncoding for the entries of a collection, which have keys and are written back.
func evolveCollection(old, proposed *Encoding) (_ *Encoding, problem string) {
	merged, problem := evolveEncoding(old, proposed)
	if old == nil || problem != "" {
		return merged, problem
	}

	if old.Key != proposed.Key {
		return proposed, fmt.Sprintf("the key type changed from %s to %s (to start with an empty map, give it a new name)", old.Key, proposed.Key)
	}
	if erased := missingPaths(old.fieldsOf(proposed.Reads), proposed.Fields); len(erased) > 0 && len(proposed.Fields) > 0 {
		return proposed, fmt.Sprintf("field %s would be erased (%s)", erased[0], proposed.erasureRemedy())
	}
	return merged, ""
}

// preserves reports whether e can read the values that other writes, and write them back with all fields. Nil stands for a
// state or part that one version lacks, so that there is nothing to write back.
func (e *Encoding) preserves(other *Encoding) bool {
	if e == nil || other == nil {
		return true
	}

	for name, part := range e.Parts {
		if !part.preserves(other.Parts[name]) {
			return false
		}
	}

	// other.Fields describes its Go type, which is that of the newest version that it reads. With WriteOlder, it writes an earlier one.
	known := e.fieldsOf(other.Reads)
	erasesField := len(known) > 0 && len(missingPaths(other.Fields, known)) > 0
	return e.Reads >= other.Version && !erasesField && !e.isNarrowerThan(other)
}

// fieldsOf returns the JSON fields of a version, if they are known.
func (e *Encoding) fieldsOf(version int) map[string]string {
	if version == e.Reads {
		return e.Fields
	}
	return e.Earlier[version]
}

// incompatibleField returns why JSON with the old fields cannot be decoded into the new ones, or "".
func incompatibleField(old, proposed map[string]string) string {
	added := missingPaths(proposed, old)
	for _, path := range slices.Sorted(maps.Keys(old)) {
		kind, kept := proposed[path]
		if kept && kind != old[path] && !isWidened(old[path], kind) {
			return fmt.Sprintf("field %s changed from %s to %s", path, old[path], kind)
		}
		if renamed := shape.RenamedTo(path, added); !kept && renamed != "" {
			return fmt.Sprintf("field %s may have been renamed to %s", path, renamed)
		}
	}
	return ""
}

// widenedNumber is the stored kind of a json.Number that has replaced an integer or a float. Any other has the kind "string", which
// stored definitions have for it.
const widenedNumber = "number"

// evolveNumbers returns the value of Numbers to store, or why proposed cannot decode the numbers that old may have written. Fields
// has the kind "string" for both a string and a json.Number, so incompatibleField cannot tell.
func evolveNumbers(old, proposed *Encoding) (paths []string, problem string) {
	isUpgraded := old.Reads < proposed.Reads && proposed.Upgrades
	neverWritten := old.Reads > proposed.Reads // after a rollback from flow.WriteOlder
	if isUpgraded || neverWritten {
		return proposed.Numbers, ""
	}

	for _, path := range old.Numbers {
		if proposed.Fields[path] == "string" && !slices.Contains(proposed.Numbers, path) {
			return nil, fmt.Sprintf("field %s changed from number to string without an upgrade from codec version %d (%s)",
				path, old.Reads, proposed.upgradeRemedy())
		}
	}

	paths = slices.Concat(old.Numbers, proposed.Numbers)
	slices.Sort(paths)
	return slices.Compact(paths), ""
}

// fieldsComparableTo returns e.Fields, in which each json.Number that replaces an earlier number has the kind widenedNumber.
func (e *Encoding) fieldsComparableTo(earlier map[string]string) map[string]string {
	fields := maps.Clone(e.Fields)
	for _, path := range e.Numbers {
		if earlier[path] == widenedNumber || isWidened(earlier[path], widenedNumber) {
			fields[path] = widenedNumber
		}
	}
	return fields
}

// isWidened reports whether a field of the kind proposed can hold all values of the kind old, but not the reverse.
func isWidened(old, proposed string) bool {
	switch old {
	case "integer":
		return proposed == "float" || proposed == widenedNumber
	case "float":
		return proposed == widenedNumber
	}
	return false
}

// isNarrowerThan reports whether other may write a number that a field of e cannot hold.
func (e *Encoding) isNarrowerThan(other *Encoding) bool {
	ours := e.fieldsOf(other.Reads)
	theirs := other.fieldsComparableTo(ours)
	for path, kind := range ours {
		if isWidened(kind, theirs[path]) {
			return true
		}
	}
	return false
}

func missingPaths(fields, others map[string]string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(fields)), func(path string) bool { return others[path] != "" })
}
