package stream

import (
	"reflect"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/exactjson"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/stepopts"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
)

// StepOption configures a stateful step, such as a [Fold] or an [Aggregate].
type StepOption func(*stepOptions)

// stepOptions hides the fields that the options set from the users of StepOption.
type stepOptions struct{ set stepopts.Options }

// AnyOrder makes a step process events as they arrive, instead of holding them back to sort them by time. This
// avoids the delay, as well as the memory or writes needed for the waiting events. In exchange, replays give
// the same results only if your function does not depend on the order of the events, as with a sum or a
// maximum.
//
// Windows and timers still wait for [Source.Wait], so a timer can fire after events that have a later time. The
// default wait does not apply to a Fold that reads a single source directly. The timers of that Fold fire
// between the events, in log order.
//
// You can add AnyOrder in a rolling deploy. Events that the step has already stored still wait for their time.
// You cannot remove AnyOrder from a Fold with timers that directly reads a source with [Source.Grace].
func AnyOrder() StepOption { return func(o *stepOptions) { o.set.AnyOrder = true } }

// StateCodec sets the codec of a fold's state, of an aggregate or [Total], or of the results of [JoinTables]. The default is JSON, version 1.
func StateCodec[S any](codec flow.Codec[S]) StepOption {
	return func(o *stepOptions) {
		o.set.Codec = codec
		o.set.CodecType = reflect.TypeFor[S]()
	}
}

// Revision sets a version number for the functions of a [Regroup] or [JoinTables]. Change n when you change the
// functions, and the step recomputes its stored results. The default is 0. The step also recomputes its results
// when their fields or codec version change. A rollback counts as a change too.
//
// [Top] and [OuterJoinTables] take no Revision. To recompute their results, change the Revision of an upstream
// step, or replace the step as described in docs/jobs/changes.md.
//
// Stop all members before you deploy any of these changes. To wait until the results are recomputed, use
// [Member.CatchUp].
//
// The step keeps its topics, and downstream steps receive the new results, which pass through each downstream
// [MapTable] again. A row keeps its old value until the new value is complete. In the meantime, the sums of a
// Regroup are therefore not updated, and a downstream [Lookup] waits.
//
// A new revision sends each changed result through [Table.Rows], also downstream. Without a new revision, Rows
// does not repeat a recomputed row, so change n even if the same deploy changes the fields. A MapTable directly
// before Rows is applied only to the results that have changed.
//
// # What you can change
//
// The step gets its input tables again. You may therefore change all of the step's functions, and the function of
// a MapTable before the step.
//
// If an input is a [FromTable], the job rereads the topic before it takes new records, and sends the last record
// of each key. A record that can no longer be decoded is handled like any other bad record. A row whose record
// has expired from the topic is not sent again. Neither is a record that names no codec version, if one of the
// codec's upgrades would change its row; the job logs the number of these records. With
// [TableTopic.NewestWins], the job has stored all rows, and sends them all.
//
// The job refuses a change of revision in a bounded run, and for a Regroup directly downstream of updating
// windows. A JoinTables does not get the rows of updating windows again, so only a change of join reaches them.
func Revision(n int) StepOption { return func(o *stepOptions) { o.set.Revision = &n } }

// Collections gives each key of a fold the given maps, in addition to its state. To access a key's map, pass
// the [Key] to [flow.Map.Of].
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

	// Only the job reads a state back. A registry's codec therefore leaves out its frame, and JSON refuses a value that
	// decoding would not restore. Any other codec stays as it is.
	_, stored := exactjson.For(reflect.TypeFor[S]())
	codec, _ = codecs.WithJSON(codecs.ForStorage(codec), stored)

	// The job's checks and the engine each have their own untyped copy of the codec.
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
