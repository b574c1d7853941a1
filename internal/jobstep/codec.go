package jobstep

import "reflect"

// JSON takes the place of encoding/json in a codec.
type JSON interface {
	Marshal(value any) ([]byte, error)
	Unmarshal(data []byte, target any) error
}

// Codec has the methods that the codecs of package flow have for jobs.
type Codec interface {
	// WithJSON returns a copy of the flow.Codec that uses j, or nil if it does not come from flow.JSON.
	WithJSON(j JSON) any
	// HasUpgrades reports whether the codec converts earlier versions.
	HasUpgrades() bool
}

// WithJSON is Codec.WithJSON for any flow.Codec. It returns other codecs unchanged, and false.
func WithJSON[C any](codec C, j JSON) (_ C, ok bool) {
	if builtin, ok := any(codec).(Codec); ok {
		if replaced, ok := builtin.WithJSON(j).(C); ok {
			return replaced, true
		}
	}
	return codec, false
}

// Collection describes a flow.Map.
type Collection struct {
	KeyType   string // "string", "int" or "uint"
	ValueType reflect.Type
	Codec     interface {
		ID() string
		Version() int
	}
	Newest int // the highest version that Codec reads
}

// Package flow sets these functions, which take a flow.Collection.
var (
	// DescribeCollection returns nil if the collection is invalid.
	DescribeCollection func(collection any) *Collection
	// WithCodec returns a flow.Collection for Spec.Collections, which makes the calls of that flow use another flow.Codec.
	WithCodec func(collection, codec any) any
)
