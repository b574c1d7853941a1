package stepopts

import (
	"reflect"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
)

// Options is what the values of stream.StepOption have set for one operation.
type Options struct {
	HasNil      bool // one of the options was nil
	AnyOrder    bool
	Workers     *int                     // nil without Workers
	Revision    *int                     // nil without Revision
	Codec       interface{ ID() string } // a flow.Codec of the step's state type
	CodecType   reflect.Type             // the type that codec encodes
	Collections []flow.Collection
}

// Check records a nil option as a mistake of the named step.
func (o Options) Check(j *graph.Job, step string) { j.Require(!o.HasNil, "step "+step, "an option") }

// SetState applies the options to a step, and describes the step's state. isOption tells whether codec comes
// from the option StateCodec, or is the default.
func SetState(s *graph.Step, o Options, codec *coding.Codec, isOption bool) {
	o.Check(s.Job, s.Name)
	SetRevision(s, o)
	SetWorkers(s, o)
	if !isOption && o.Codec != nil {
		s.Job.Failf("step %q: StateCodec: got a codec for %v, but the state is a %v", s.Name, o.CodecType, codec.ValueType)
	}

	// stream.applyOptions has passed only the unframed codec. A registry's codec gets its frame back, for the user's topics.
	codec = codec.WithFrame(o.Codec)
	s.Job.KnownCodecs = append(s.Job.KnownCodecs, codec)
	s.StateCodec = codec

	if o.AnyOrder {
		s.AllowAnyOrder()
	}
	s.State = graph.EncodingOf(s, codec, "see StateCodec")
}

// SetRowState describes the state of a step that stores the rows of its table.
func SetRowState(s *graph.Step, codec *coding.Codec, remedy string) {
	s.State = graph.LinkEncoding(s, codec, remedy)
}

// SetRevision applies Revision, or records it as a mistake.
func SetRevision(s *graph.Step, o Options) {
	switch {
	case o.Revision == nil:
	case s.Kind == definition.KindRegroup || s.Kind == definition.KindTableJoin:
		s.Revision = *o.Revision
	default:
		s.Job.Failf("step %q: Revision: only a Regroup or JoinTables has the rows to compute its results again; "+
			"remove it, and give the step a new name if it must start over, which loses its state", s.Name)
	}
}

// SetWorkers applies Workers, or records it as a mistake.
func SetWorkers(s *graph.Step, o Options) {
	switch {
	case o.Workers == nil:
	case s.Kind != definition.KindFold:
		s.Job.Failf("step %q: Workers: only a Fold can call other services; remove it, and make the call in a Fold before this step", s.Name)
	case *o.Workers < 1:
		s.Job.Failf("step %q: Workers(%d): must be at least 1", s.Name, *o.Workers)
	default:
		s.Workers = *o.Workers
	}
}
