package definition

import (
	"maps"
	"slices"
)

// newField is a field that a version of a type has, but the values that are already stored lack. The zero value stands for none.
type newField struct {
	name       string
	isUpgraded bool // an upgrade function gets the stored values, and may or may not give them that field
	hasDefault bool // the schema gives it to them

	// isRollingRename says that it replaces another field, in the second of two deploys with flow.WriteOlder. Those are meant
	// to need no stop, so they get no backfill.
	isRollingRename bool
}

func (f newField) exists() bool { return f.name != "" }

func (f newField) needsBackfill() bool { return f.exists() && !f.isRollingRename }

// staysZero reports whether the field is just missing from the stored values, without a statement of what it should be.
func (f newField) staysZero() bool { return f.exists() && !f.isUpgraded && !f.hasDefault }

// findNewField returns a field that proposed writes but the values written by old lack. It returns the zero
// newField if there is none, or if either encoding is nil.
func findNewField(old, proposed *Encoding) newField {
	if old == nil || proposed == nil || old.Codec != proposed.Codec {
		return newField{}
	}

	if len(proposed.Parts) > 0 {
		return findNewFieldInParts(old, proposed)
	}
	if proposed.schemaCodec != nil && old.Schema != "" && old.Schema != proposed.Schema {
		// The schemas are swapped on purpose: a field is new if the old schema would drop it from a new value.
		lost, _ := proposed.schemaCodec.Compare(proposed.Schema, old.Schema) // evolveSchemas reports the errors that matter
		return newField{name: lost, hasDefault: true}
	}

	before := old.fieldsOf(old.Version)
	added := missingPaths(proposed.Fields, before)
	writesOlder := proposed.Version < proposed.Reads // Fields describes a version that is not written yet
	if writesOlder || len(before) == 0 || len(added) == 0 {
		return newField{}
	}

	upgraded := isUpgraded(old, proposed)
	isRollingRename := upgraded && old.Reads == proposed.Reads && len(proposed.Fields) <= len(before)
	return newField{name: "field " + added[0], isUpgraded: upgraded, isRollingRename: isRollingRename}
}

// isUpgraded reports whether the values that old has written pass an upgrade function of proposed. Either may be nil.
func isUpgraded(old, proposed *Encoding) bool {
	return old != nil && proposed != nil && proposed.Upgrades && proposed.Version > old.Version
}

// findNewFieldInParts is findNewField for a composite value, such as a Pair. It prefers a field that has
// neither an upgrade nor a default, and then a field that needs a backfill, so that a harmless change in one
// part cannot hide a problem in another.
func findNewFieldInParts(old, proposed *Encoding) (found newField) {
	for _, name := range slices.Sorted(maps.Keys(proposed.Parts)) {
		f := findNewField(old.Parts[name], proposed.Parts[name])
		if f.staysZero() {
			return f
		}
		if f.exists() && !found.needsBackfill() {
			found = f
		}
	}
	return found
}
