package tableops

import (
	"cmp"
	"fmt"
	"reflect"

	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/stepopts"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
)

// Operation is what Regroup, Top and JoinTables share. Each begins with a step that finds the group or
// foreign key of each row. Total has only their last step.
//
// Package stream calls Begin, then SetTypes, and then one of the methods Regroup, Top, Join and Total, which adds the steps. Each of
// those four is in the file of its operation. The fields do not change after SetTypes, so the steps read them without a lock.
type Operation struct {
	// Begin sets these.
	job      *graph.Job
	function string           // the function of package stream, such as "Regroup", for messages
	name     string           // the user's name for the operation, which its last step gets
	Options  stepopts.Options // the user's options, which apply to the last step
	input    Table            // the table that is read, or the left table of a join; a Total has none

	// SetTypes sets these.
	ref       RefFunc          // the user's group or foreignKey function; nil for a Total
	keys      *untyped.KeyType // the keys of the result
	valueType reflect.Type     // the type of the result's rows
	codec     *coding.Codec    // the StateCodec; if it is nil, the result's codec derives from those of the inputs
}

// RefFunc returns the encoded group or foreign key of a row, or nil if it has none.
type RefFunc func(key, value any) ([]byte, error)

// Begin starts an operation on t, and records the mistakes in its arguments.
func (t Table) Begin(function, name string, hasFunctions bool, options stepopts.Options) *Operation {
	j := t.usage.Consume(function)
	j.Require(hasFunctions, function+" "+name, "a function")
	options.Check(j, name)
	op := &Operation{job: j, function: function, name: name, Options: options, input: t}
	stepopts.RefuseCollections(j, name, len(options.Collections))
	return op
}

// SetTypes completes the operation. codec is nil if there is no StateCodec, or if that is for another type.
func (op *Operation) SetTypes(keys *untyped.KeyType, ref RefFunc, valueType reflect.Type, codec *coding.Codec) {
	op.keys = keys
	op.ref = ref
	op.valueType = valueType
	op.codec = codec
	if codec == nil && op.Options.Codec != nil {
		op.job.Failf("step %q: StateCodec: got a codec for %v, but the result is a %v", op.name, op.Options.CodecType, valueType)
	}
}

// newResult adds the last step. Without a StateCodec, the codec of its results derives from those of the inputs.
func (op *Operation) newResult(kind string, inputs ...*coding.Codec) Table {
	s := graph.NewKeyedStep(op.job, op.name, kind, op.keys.GoType)
	result := ResultTable(s, op.function, op.keys, op.valueType, cmp.Or(op.codec, coding.Derive(op.valueType, inputs...)))
	stepopts.SetRowState(s, result.values.Codec, "see StateCodec")
	stepopts.SetRevision(s, op.Options)
	stepopts.SetWorkers(s, op.Options)
	return result
}

// routeRow returns the message for a row, with its group or foreign key.
func (op *Operation) routeRow(r *untyped.Row) (rows.Message, error) {
	m, err := r.Message(op.input.values)
	if err != nil || r.Kind != rows.Present {
		return m, err
	}
	if err := r.DecodeKey(op.input.Keys); err != nil {
		return m, err
	}

	ref, err := op.ref(r.TypedKey, r.Value)
	m.Ref = string(ref)
	return m, err
}

// routeMessage decodes a message, and returns it with its row's group or foreign key.
func (op *Operation) routeMessage(key []byte, m rows.Message) (rows.Message, error) {
	value, err := op.input.values.Decode(m.Value)
	if err != nil {
		return m, storedRowError(err)
	}
	return op.routeRow(&untyped.Row{Kind: m.Kind, SourcePartition: m.SourcePartition, Key: key, Value: value, Encoded: m.Value, EncodedBy: op.input.values})
}

// storedRowError adds the remedy to the error for a row that a Regroup or JoinTables has stored, and can no
// longer decode.
func storedRowError(err error) error {
	if failure.SparesRecord(err) {
		return err
	}
	return fmt.Errorf("%w; if the type of a FromTable has changed, raise the step's stream.Revision, which checks all rows again; "+
		"if the error remains, write the row again to its topic, and raise the Revision once more", err)
}
