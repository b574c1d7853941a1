package stream

import (
	"reflect"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/stepopts"
)

// StepOption configures a step with state, such as a [Fold] or an [Aggregate].
type StepOption func(*stepOptions)

// stepOptions hides the fields that the options set from the users of StepOption.
type stepOptions struct{ set stepopts.Options }

// AnyOrder passes events to a step as they arrive, instead of keeping each until its time has come. That saves the delay, and the
// memory or writes for the waiting events. Results are then the same in every replay only if they do not depend on the order, as
// with a sum or a maximum.
//
// Windows and timers still wait for [Source.Wait], so later events can come before a timer. The default wait does not apply
// to a Fold that itself reads a single source: its timers fire between the events, in the order of the log.
//
// AnyOrder can be added in a rolling deploy; events that the step has stored by then still wait for their time. It
// cannot be removed from a Fold with timers that itself reads a source with [Source.Grace].
func AnyOrder() StepOption { return func(o *stepOptions) { o.set.AnyOrder = true } }

// StateCodec sets the codec of a fold's state, of an aggregate or [Total], or of the results of [JoinTables]. The default is JSON, version 1.
func StateCodec[S any](codec flow.Codec[S]) StepOption {
	return func(o *stepOptions) {
		o.set.Codec = codec
		o.set.CodecType = reflect.TypeFor[S]()
	}
}

// Revision numbers the functions of a [Regroup] or [JoinTables]. A deploy that changes n makes the step compute its stored results
// again, and so does a deploy that changes their fields or codec version. A rollback is such a change too. The default is 0.
// Stop all members for such a deploy; see [Member.CatchUp] for its end.
//
// The step keeps its topics, and later steps follow. A row keeps its old value until its new one is complete. So the sums of a Regroup stand
// still meanwhile, and a [Lookup] behind the step waits.
//
// The results pass each [MapTable] behind the step again. A computed input table is sent to the step again, so all of the step's functions
// may change, and also that of a MapTable before it. A [FromTable] is not read again. For such an input, give the step a new name if group
// admits more rows, or if foreignKey or a MapTable before the step changes.
//
// The job refuses another revision in a bounded run, and for a Regroup directly behind updating windows.
func Revision(n int) StepOption { return func(o *stepOptions) { o.set.Revision = &n } }

// Collections gives each key of a fold these maps beside its state. Pass the [Key] to [flow.Map.Of].
func Collections(maps ...flow.Collection) StepOption {
	return func(o *stepOptions) { o.set.Collections = append(o.set.Collections, maps...) }
}

// applyOptions configures a step whose state has the type S. It returns the state's codec and the collections for the step's spec.
func applyOptions[S any](s *graph.Step, options []StepOption) (codecs.Untyped, []call.Collection) {
	o := readOptions(options)
	codec, isOption := o.Codec.(flow.Codec[S])
	if !isOption { // there is no StateCodec, or it is for another type, which stepopts.SetState reports
		codec = flow.JSON[S](1)
	}

	// Only the job reads a state back. A registry's codec therefore takes its form for storage, and JSON refuses a value that
	// decoding would not restore. Any other codec stays as it is.
	_, stored := exactjson.For(reflect.TypeFor[S]())
	codec, _ = codecs.WithJSON(codecs.ForStorage(codec), stored)

	// The job's checks and the engine each have their own untyped form of the codec.
	stepopts.SetState(s, o, coding.EraseUnchanged(codec), isOption)
	return codecs.Erase[S](codec), stepopts.AddCollections(s, o.Collections)
}

// readOptions returns what the options set.
func readOptions(options []StepOption) stepopts.Options {
	var o stepOptions
	for _, apply := range options {
		if apply == nil { // the operation reports it, with the name of its step
			o.set.HasNil = true
			continue
		}
		apply(&o)
	}
	return o.set
}
