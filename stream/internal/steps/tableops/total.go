package tableops

import (
	"context"
	"errors"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/graph/stepopts"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/streams"
)

// BeginOnEvents is Table.Begin for an operation that reads events, and so has no input table.
func BeginOnEvents(in streams.Keyed, function, name string, hasFunctions bool, options stepopts.Options) *Operation {
	return Table{usage: in.Usage}.Begin(function, name, hasFunctions, options)
}

// Total adds the step of a Total. Its state is each key's encoded aggregate, so an add that fails cannot
// leave a trace there. add returns errDeleteKey to delete its key.
func (op *Operation) Total(in streams.Keyed, errDeleteKey error, add func(sum any, e untyped.Event) (any, error)) Table {
	result := op.newResult(definition.KindTotal, in.Codec)
	result.keyCodec = in.KeyCodec
	result.declareStoredRows(func(state codecs.Pointer) string { return state.(*rows.Stored).Value })
	s := result.step
	readers := in.Connect(s, true)

	sums := newSumRules(result, func(*call.Key) bool { return true }, func(k *call.Key, sum string) { storeMessage(k, rows.Message{Value: sum}) })
	fold := func(_ context.Context, k *call.Key, _ *kgo.Record, e untyped.Event, _ eventtime.Arrival) error {
		sum, err := sums.runningSumOf(k, k.State.(*rows.Stored).Value)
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

	program.SetBuild(s, func(definition.Step) (program.Program, error) {
		return program.Program{Codec: rowState, FoldPromises: foldsKeyBatches, Fold: program.ReadEvents(s, readers, fold)}, nil
	})
	return result
}
