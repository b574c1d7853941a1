package stepopts

import (
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/call/collection"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/internal/values/shape"
	"github.com/kafkafence/persistence/stream/internal/graph"
)

// This file gives a fold's collections the checks that its state has.

// AddCollections describes a fold's collections in the step's definition, and returns their declarations for
// the step's spec. It leaves invalid collections for the engine to report.
func AddCollections(s *graph.Step, collections []flow.Collection) []call.Collection {
	declared := DeclareAll(collections)
	s.Collections = make(map[string]*definition.Encoding)
	for i, c := range collections {
		d := collection.DefinitionOf(c)
		if d.Check() != nil { // it may have no name or codec to describe
			continue
		}

		codec := codecs.ForStorage(d.Codec()) // a new one, because a flow or another step may share the map
		e := &definition.Encoding{Codec: codec.ID(), Version: codec.Version(), Reads: codecs.MaxReadableVersion(codec), Key: d.KeyType()}
		s.Collections[d.Name()] = e

		// The job teaches this instance the earlier schemas in its stored definition, so the engine must
		// decode with it, and not with the map's own codec.
		e.SetSchema(codec)
		if e.Schema != "" {
			declared[i].Codec = codec
		}

		// JSON has no schema, so the definition lists its fields instead. As for a state, the engine gets a
		// codec that refuses a value that decoding would not restore.
		_, stored := exactjson.For(d.ValueType())
		if exact, isJSON := codecs.WithJSON(codec, stored); isJSON {
			e.Upgrades = codecs.HasUpgrades(codec)
			e.Fields, _ = shape.Of(d.ValueType()) // flow.JSON allows caches and interfaces, so each value is checked instead
			e.Numbers = shape.Numbers(d.ValueType())
			declared[i].Codec = exact
		}
	}
	return declared
}

func DeclareAll(collections []flow.Collection) (declared []call.Collection) {
	for _, c := range collections {
		declared = append(declared, collection.Declare(c))
	}
	return declared
}

// RefuseCollections records a mistake if a step that is not a Fold was given any collections.
func RefuseCollections(j *graph.Job, step string, count int) {
	if count > 0 {
		j.Failf("step %q: Collections: only a Fold has collections", step)
	}
}
