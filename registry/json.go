package registry

import (
	"errors"
	"fmt"
	"reflect"
	"strings"

	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/internal/values/shape"
	"github.com/kafkafence/persistence/registry/internal/serde"
)

// JSON returns a codec for JSON documents that are prefixed with a schema ID. The codec handles documents in
// the same way as a job handles plain JSON, and does not validate them against their JSON Schema. In links
// and state, it behaves like [flow.JSON].
//
// Some consumers do validate documents, so do not write a nil slice or map if the schema does not allow null.
// Take care with JSON keys: different clients can encode the same key with different spaces and escapes, and
// Kafka then treats them as different keys.
//
// # Choosing a schema version
//
// When writing, the codec uses a version of the subject whose properties and property types fit T. A version
// does not fit if it requires a property that T lacks or omits. It also does not fit if none of T's fields
// appear among the version's properties, ignoring case, because many consumers read only the properties that
// the schema lists.
//
// The choice ignores nulls, limits on values, alternatives, references to other schemas, and types that
// marshal themselves. If your versions differ in these respects, select a version with [Schema].
//
// # Fields that consumers would miss
//
// The codec refuses to write, with [ErrSetup], if consumers of the chosen version would miss a whole nested
// struct, or a field whose name differs from its property only in case, "_" or "-". The error names the tag to
// add. The codec also refuses a big.Rat or time.Time where the schema expects a number; write decimals as
// json.Number.
//
// Field names are not checked against patternProperties, or through a $ref that is not a path such as
// "#/$defs/order".
func JSON[T any](r *Registry, options ...Option) flow.Codec[T] {
	o := serde.Apply(options)
	external, _ := exactjson.For(reflect.TypeFor[T]())
	storage := func() codecs.Info { return flow.JSON[T](o.Version) }
	return serde.New[T]((*serde.Registry)(r), jsonFormat{external, reflect.TypeFor[T]()}, o, storage)
}

// jsonFormat implements serde.Format, serde.Reviewer and serde.Reader.
type jsonFormat struct {
	json   exactjson.External
	goType reflect.Type
}

func (jsonFormat) Own() (sr.Schema, error)                    { return sr.Schema{Type: sr.TypeJSON}, nil }
func (f jsonFormat) Reader([]sr.Schema) (serde.Reader, error) { return f, nil }
func (jsonFormat) Unframe(payload []byte) ([]byte, error)     { return payload, nil }

func (f jsonFormat) Identity() string {
	kinds, _ := shape.Of(f.goType) // a topic's type need not be fit for storage
	return fmt.Sprint(kinds)
}

// Fit implements serde.Format. It fails if the last of the schemas contradicts the Go type, or if the field
// names differ so much that readers would find none of the values. JSON needs no index, so the first result is
// always nil.
func (f jsonFormat) Fit(schemas []sr.Schema) ([]byte, error) {
	if schemas == nil {
		return nil, nil
	}

	schema, err := parseJSONSchema(schemas[len(schemas)-1].Schema)
	if err != nil {
		return nil, err
	}

	misfit := checkJSONFit(f.goType, schema)
	findings, isVisible := compareJSONNames(f.goType, schema)
	losesAll := !isVisible && len(findings) > 0 // without a finding, no tag would help
	if misfit == nil && losesAll {
		misfit = serde.ErrInvisible
	}
	if misfit == nil {
		return nil, nil
	}

	for _, finding := range findings { // a spelling can also be why the schema does not allow a field
		misfit = fmt.Errorf("%w; %s", misfit, finding)
	}
	return nil, misfit
}

func (f jsonFormat) Review(registered sr.Schema) error {
	schema, _ := parseJSONSchema(registered.Schema) // a text that is no JSON has no findings
	if findings, _ := compareJSONNames(f.goType, schema); len(findings) > 0 {
		return errors.New(strings.Join(findings, "; "))
	}
	return nil
}

func (f jsonFormat) Append(header []byte, value any) ([]byte, error) {
	data, err := f.json.Marshal(value)
	return append(header, data...), err
}

func (f jsonFormat) ForKeys() serde.Format {
	f.json = f.json.ForKeys()
	return f
}

func (f jsonFormat) Decode(payload []byte, isKey bool) (any, error) {
	value, err := f.json.Decode(payload)
	if err != nil || !isKey {
		return value, err
	}

	if err := f.json.CheckMembers(payload); err != nil {
		return nil, serde.Setupf("the key has more than a %v, so different keys could become one: %w; add it to the type", f.goType, err)
	}
	return value, nil
}
