package avro

import (
	"slices"

	"github.com/twmb/avro"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/registry/avro/internal/resolve"
	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/avro/internal/wire"
)

// This file decides under which registered schemas the codec can write.

// Fit accepts a valid schema with the same names, types and logical types as the codec's.
func (f *format) Fit(schemas []sr.Schema) ([]byte, error) {
	registered, err := f.link(schemas)
	if err != nil {
		return nil, err
	}
	if err := f.difference(registered); err != nil {
		return nil, err
	}

	// Release 0.6 passes over an invalid version, and a key must keep the ID that it got there.
	return nil, validate(schemas)
}

// FitLoosely also accepts an invalid schema, and a union that has the codec's schema as a branch. A value then begins with the index
// of that branch.
func (f *format) FitLoosely(schemas []sr.Schema) ([]byte, error) {
	registered, err := f.link(schemas)
	if err != nil {
		return nil, err
	}

	hasLabel := func(branch *schema.Type) bool { return branch.Label() == f.schema.Label() }
	i := slices.IndexFunc(registered.Branches, hasLabel)
	if i < 0 || isBytes(f.schema) { // Append leaves out a length that a branch needs
		return nil, f.difference(registered)
	}
	return wire.AppendIndex(nil, i), f.difference(registered.Branches[i])
}

func (f *format) difference(registered *schema.Type) error {
	if err := schema.Difference(f.schema, registered); err != nil {
		return err
	}
	return resolve.New(f.schema, registered).Incompatible // the units of Debezium's times can still differ
}

func validate(schemas []sr.Schema) error {
	var cache avro.SchemaCache
	for _, s := range schemas {
		if _, err := cache.Parse(s.Schema, avro.WithLaxNames(nil)); err != nil {
			return err
		}
	}
	return nil
}
