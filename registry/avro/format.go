package avro

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"

	"github.com/twmb/avro"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/registry/avro/internal/binding"
	"github.com/kafkafence/persistence/registry/avro/internal/resolve"
	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/avro/internal/wire"
	"github.com/kafkafence/persistence/registry/internal/serde"
)

// format implements serde.Format for one schema and Go type. It does not change once Codec has returned. reader.go and debezium.go
// have the methods that build the readers for other schemas.
type format struct {
	// The codec's own schema, in three forms.
	schema *schema.Type // for comparisons with other schemas
	parsed *avro.Schema // for github.com/twmb/avro, which encodes and decodes the values
	text   string       // the JSON without white space, which is registered and stored

	binding  *binding.Binding   // converts between the Go type and the values of schema
	debezium serde.DebeziumPart // whether the codec reads Debezium's keys or rows; 0 for any other producer
	setupErr error              // why the codec cannot be used; Own returns it, and the other fields may then be zero

	// A value in a link or a state begins with one of these prefixes.
	hashPrefix     []byte  // names the schema by a hash, if the job's definition has the schema
	embeddedPrefix []byte  // contains the compressed schema
	ownReader      *reader // reads the stored values that have either prefix
}

// newFormat parses a schema and binds goType to it. If either step fails, the result has only setupErr,
// which the codec reports when it is used.
func newFormat(text string, goType reflect.Type, isUnchecked bool) *format {
	f := new(format)
	if err := f.parse(text); err != nil {
		return &format{setupErr: fmt.Errorf("the Avro schema of %v is invalid: %w", goType, err)}
	}

	var err error
	f.binding, err = binding.New(goType, f.schema, f.parsed, isUnchecked)
	if err != nil {
		return &format{setupErr: fmt.Errorf("the type does not fit its Avro schema: %w", err)}
	}

	f.hashPrefix = hashPrefix(f.text)
	f.embeddedPrefix = embeddedPrefix(f.text)
	f.ownReader = f.newReader(f.schema, true)
	return f
}

// parse sets the codec's own schema. Unlike a writer's, it must be valid, except for its names, which registries do not all check.
func (f *format) parse(text string) (err error) {
	f.parsed, err = avro.Parse(text, avro.WithLaxNames(nil))
	if err != nil {
		return err
	}
	f.schema, err = schema.Parse(text)
	if err != nil {
		return err
	}

	var compact bytes.Buffer
	err = json.Compact(&compact, []byte(text))
	f.text = compact.String()
	return err
}

func (f *format) Own() (sr.Schema, error) {
	return sr.Schema{Type: sr.TypeAvro, Schema: f.text}, f.setupErr
}

func (f *format) parseWithReferences(schemas []sr.Schema) (*schema.Type, error) {
	if schemas == nil {
		return f.schema, nil
	}

	var texts []string
	for _, s := range schemas {
		texts = append(texts, s.Schema)
	}
	return schema.Parse(texts...)
}

// isBytes reports whether the whole schema is "bytes". Serializers write such a value without its length.
func isBytes(t *schema.Type) bool { return t.Kind == schema.Bytes }

func (f *format) Append(header []byte, value any) ([]byte, error) {
	data, err := f.binding.Append(header, value)
	if err == nil && isBytes(f.schema) {
		_, lengthSize := binary.Varint(data[len(header):])
		data = slices.Delete(data, len(header), len(header)+lengthSize)
	}
	return data, err
}

func (f *format) CheckUse(use serde.Use) error { return f.binding.CheckUse(use) }

func (f *format) newStorage() serde.Storage { return &storage{format: f} }

// Identity implements serde.Format. Jobs store its hash, so its exact text must not change, and neither must the
// expansion of names by github.com/twmb/avro.
func (f *format) Identity() string {
	return fmt.Sprintf("%s %q", f.parsed.Canonical(), logicalTypes(f.parsed.Root().ExpandReferences(), "$"))
}

// logicalTypes lists the logical types with their paths. Avro's canonical form leaves them out.
func logicalTypes(n *avro.SchemaNode, path string) (found []string) {
	switch {
	case n.Type == "array":
		return logicalTypes(n.Items, path+"[]")
	case n.Type == "map":
		return logicalTypes(n.Values, path+"[]")
	case n.OkLogicalType() && n.LogicalType == "decimal":
		return []string{fmt.Sprintf("%s: decimal(%d,%d)", path, n.Precision, n.Scale)}
	case n.OkLogicalType():
		return []string{path + ": " + n.LogicalType}
	}

	for _, branch := range n.Branches {
		found = append(found, logicalTypes(&branch, path)...)
	}
	for _, field := range n.Fields {
		found = append(found, logicalTypes(&field.Type, path+"."+field.Name)...)
	}
	return found
}

// Fit accepts a schema with the same names, types and logical types as the codec's. It fits loosely if it is invalid in other ways,
// or if it is only a branch of the registered union. A value then begins with the index of that branch.
func (f *format) Fit(schemas []sr.Schema) ([]byte, error) {
	if schemas == nil {
		return nil, nil
	}
	registered, err := f.parseWithReferences(schemas)
	if err != nil {
		return nil, err
	}

	hasLabel := func(branch *schema.Type) bool { return branch.Label() == f.schema.Label() }
	branch := slices.IndexFunc(registered.Branches, hasLabel)
	if branch >= 0 && !isBytes(f.schema) { // Append leaves out the length that a branch of bytes needs
		return wire.AppendIndex(nil, branch), cmp.Or(f.difference(registered.Branches[branch]), serde.ErrLooseFit)
	}

	if err := f.difference(registered); err != nil {
		return nil, err
	}
	if !isValid(schemas) || registered.Contains(hasRedundantAlias) {
		return nil, serde.ErrLooseFit
	}
	return nil, nil
}

func (f *format) difference(registered *schema.Type) error {
	if err := schema.Difference(f.schema, registered); err != nil {
		return err
	}
	return resolve.New(f.schema, registered).Incompatible // the units of Debezium's times can still differ
}

func isValid(schemas []sr.Schema) bool {
	var cache avro.SchemaCache
	for _, s := range schemas {
		if _, err := cache.Parse(s.Schema, avro.WithLaxNames(nil)); err != nil {
			return false
		}
	}
	return true
}

// hasRedundantAlias reports whether a field of a record has an alias that repeats the field's name or another of its aliases.
// Package github.com/twmb/avro refused these aliases before v1.12, so keys got a later version of the subject, and must keep its ID.
func hasRedundantAlias(record *schema.Type) bool {
	for _, field := range record.Fields {
		for i, alias := range field.Aliases {
			if alias == field.Name || slices.Contains(field.Aliases[:i], alias) {
				return true
			}
		}
	}
	return false
}
