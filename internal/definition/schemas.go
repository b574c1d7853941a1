package definition

import (
	"fmt"
	"slices"

	"github.com/kafkafence/persistence/internal/values/codecs"
)

// This file keeps the schemas of the codecs that are codecs.Evolving. Only a codec understands them.

// SetSchema describes the schema of a codec, if it has one.
func (e *Encoding) SetSchema(codec codecs.Info) {
	if evolving, ok := codec.(codecs.Evolving); ok {
		e.Schema = evolving.Schema()
		e.Schemas = []string{e.Schema}
		e.schemaCodec = evolving
	}
}

// evolveSchemas returns the Schemas to store, or why proposed would misread values of old.
func evolveSchemas(old, proposed *Encoding) (_ []string, problem string) {
	// Only a codec can compare schemas, so without one they must be equal.
	if proposed.schemaCodec == nil {
		if old.Schema != proposed.Schema {
			return nil, "the codec no longer has a schema"
		}
		return old.Schemas, ""
	}

	for _, schema := range old.Schemas {
		if _, err := proposed.schemaCodec.Compare(schema, proposed.Schema); err != nil {
			return nil, fmt.Sprintf("the schema cannot read what an earlier one has written: %v", err)
		}
	}
	if slices.Contains(old.Schemas, proposed.Schema) {
		return old.Schemas, ""
	}
	return append(slices.Clone(old.Schemas), proposed.Schema), ""
}

// fieldErasedFrom names what e would lose by writing back a value of one of the stored schemas. Only a schema that came after its own counts,
// because a new schema drops a field on purpose.
func (e *Encoding) fieldErasedFrom(stored *Encoding, schema string) string {
	own := slices.Index(stored.Schemas, e.Schema)
	if e.schemaCodec == nil || own < 0 || slices.Index(stored.Schemas, schema) <= own {
		return ""
	}
	lost, _ := e.schemaCodec.Compare(schema, e.Schema) // evolveSchemas and readsSchemasOf report the error
	return lost
}

// pairFunc gets the encodings that two versions have in the same place. Neither is nil.
type pairFunc func(ours, theirs *Encoding, isState bool)

func (e *Encoding) visitPairs(other *Encoding, isState bool, visit pairFunc) {
	if e == nil || other == nil {
		return
	}
	visit(e, other, isState)
	for name, part := range e.Parts {
		part.visitPairs(other.Parts[name], isState, visit)
	}
}
