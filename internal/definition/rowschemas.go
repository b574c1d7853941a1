package definition

import (
	"maps"
	"slices"
)

// This file compares a table's row schemas in two versions of a job. A row schema consists of the fields and the codec's version.
// Unlike Encoding.Schema, it also exists without a schema registry.

// hasOtherRowSchema reports whether proposed writes rows in another schema than old. Either may be nil. The direction does not matter,
// so a rollback is deployed like the change that it undoes. The deploys with flow.WriteOlder count only if they begin or cease to write
// a further field.
func hasOtherRowSchema(old, proposed *Encoding) bool {
	return findNewField(old, proposed).needsBackfill() || isOtherVersion(old, proposed) ||
		anyPart(old, proposed, hasOtherFields) || anyPart(old, proposed, ceasesToWriteField)
}

// isOtherVersion reports whether one of two encodings writes a codec version that the other cannot read. Either may be nil.
func isOtherVersion(old, proposed *Encoding) bool {
	return anyPart(old, proposed, func(old, proposed *Encoding) bool {
		return proposed.Version > old.Reads || old.Version > proposed.Reads
	})
}

// anyPart reports whether differs holds for two encodings with the same codec, or for a pair of their parts.
func anyPart(old, proposed *Encoding, differs func(old, proposed *Encoding) bool) (found bool) {
	old.visitPairs(proposed, false, func(old, proposed *Encoding, _ bool) {
		found = found || (old.Codec == proposed.Codec && differs(old, proposed))
	})
	return found
}

// hasOtherFields reports whether the JSON fields of one codec version differ, or a schema has lost a field.
func hasOtherFields(old, proposed *Encoding) bool {
	if proposed.schemaCodec != nil && old.Schema != "" && old.Schema != proposed.Schema {
		lost, _ := proposed.schemaCodec.Compare(old.Schema, proposed.Schema) // evolveSchemas reports the error
		return lost != ""
	}

	before := old.fieldsOf(proposed.Reads)
	if len(before) == 0 || len(proposed.Fields) == 0 {
		return false
	}
	_, numberProblem := evolveNumbers(old, proposed)
	return numberProblem != "" || !maps.Equal(before, proposed.fieldsComparableTo(before))
}

// ceasesToWriteField reports whether proposed returns to flow.WriteOlder from a version that has added a field.
func ceasesToWriteField(old, proposed *Encoding) bool {
	older := *old
	older.Version = proposed.Version
	return proposed.Version < old.Version && findNewField(&older, old).needsBackfill()
}

// withoutRowSchema returns what still matters of e when all its values are replaced by values of proposed. Either may be nil.
func (e *Encoding) withoutRowSchema(proposed *Encoding) *Encoding {
	if e == nil || proposed == nil {
		return e
	}
	kept := &Encoding{Codec: e.Codec, Schema: e.Schema}

	// A codec waits for a schema that it does not know, so the schemas stay. The present schema will be appended as the newest.
	kept.Schemas = slices.DeleteFunc(slices.Clone(e.Schemas), func(schema string) bool { return schema == proposed.Schema })

	// A later deploy with flow.WriteOlder is compared with the previous version.
	previous := e.fieldsOf(proposed.Reads - 1)
	if proposed.Upgrades || incompatibleField(previous, proposed.fieldsComparableTo(previous)) == "" {
		kept.Earlier = map[int]map[string]string{proposed.Reads - 1: previous}
	}

	for name, part := range e.Parts {
		setEntry(&kept.Parts, name, part.withoutRowSchema(proposed.Parts[name]))
	}
	return kept
}
