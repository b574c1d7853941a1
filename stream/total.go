package stream

import (
	"context"
	"errors"
	"reflect"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/rows"
)

// ErrDeleteKey is returned by the function of a [Total] to delete the event's key. Like fs.SkipDir, it is an instruction and not a failure.
// From any other function, it is an ordinary error.
var ErrDeleteKey = errors.New("stream: ErrDeleteKey deletes a key only if the function of a Total returns it")

// Total adds a step that returns the table of each key's aggregate over all of its events. add returns the aggregate with the event
// added, and may modify it in place. An aggregate starts with the zero value. [StateCodec] sets its codec and
// that of the table; the default is JSON. For name, see [Fold]. For a sum of a table's rows, which can change, use [Regroup].
//
// An event updates its row at once, however old it is, unless [Source.Grace] makes it late. Events come as they arrive, so replays
// agree only if the result does not depend on their order, as with a sum or a maximum. Otherwise use a Fold. An event that leaves
// the aggregate as it is causes no update. An event may decode and encode the whole aggregate, so keep that small.
//
// To delete the key, add returns [ErrDeleteKey]. The state is then deleted, the table's topic gets a tombstone, and later steps retract
// the row. The key's next event starts from the zero value again, even if that event is older. A nil or zero aggregate deletes nothing.
//
// Like any step, a Total that a deploy adds behind a step that has run gets only the events from then on. Likewise, a field that a
// deploy adds to the aggregate starts from zero.
//
// An event for which add fails, or whose update cannot be written, stops the job. With [Config.DeadLetters] it becomes a dead letter
// instead, and changes no row, unless it comes from [Table.Rows]. Events that arrive together can share one update. So an event
// that makes the aggregate too large is no failure if a later one of them shrinks it again.
func Total[K comparable, T, A any](name string, in Keyed[K, T], add func(A, Event[T]) (A, error), options ...StepOption) Table[K, A] {
	op := in.keyed.begin("Total", name, add != nil, readOptions(options))
	op.setTypes(keyTypeOf[K](), nil, reflect.TypeFor[A](), codecOf[A](op.options))
	return Table[K, A]{table: op.total(in.keyed, ErrDeleteKey, func(sum any, e event) (any, error) { return add(coding.As[A](sum), typedEvent[T](e)) })}
}

// begin is table.begin for an operation that reads events, and so has no input table.
func (in keyed) begin(function, name string, hasFunctions bool, options settings) *tableOperation {
	return table{usage: in.usage}.begin(function, name, hasFunctions, options)
}

// total adds the step of a Total. Its state is each key's encoded aggregate, so an add that fails cannot leave a trace there.
// add returns errDeleteKey to delete its key.
func (op *tableOperation) total(in keyed, errDeleteKey error, add func(sum any, e event) (any, error)) table {
	result := op.newResult(definition.KindTotal, in.codec)
	result.keyCodec = in.keyCodec
	result.storesRows(func(state codecs.Pointer) string { return state.(*rows.Stored).Value })
	s := result.step
	readers := in.connect(s, true)

	sums := newSumKind(result, func(*call.Key) bool { return true }, func(k *call.Key, sum string) { keepRow(k, rows.Message{Value: sum}) })
	fold := func(_ context.Context, k *call.Key, _ *kgo.Record, e event, _ arrival) error {
		sum, err := sums.next(k, k.State.(*rows.Stored).Value)
		if err != nil {
			return err
		}

		sum.value, err = add(sum.value, e)
		sum.isDeleted = errors.Is(err, errDeleteKey)
		if sum.isDeleted {
			sum.value = nil
			return nil
		}
		return err
	}

	s.build = func(layout definition.Step, _ definition.Format) (call.Spec, error) {
		return s.complete(program{spec: call.Spec{Codec: rowState, FoldPromises: foldsInGroups}, fold: s.readEvents(readers, fold)}, layout)
	}
	return result
}
