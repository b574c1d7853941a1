package window

import (
	"context"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/windowing"
)

// This file turns the operations of package windowing into specs.

type foldFunc = func(context.Context, *flow.Key[State], *kgo.Record) error

// newSpec takes the results of a constructor. fold is nil if the caller sets Folds.
func newSpec(op windowing.Operation, fold windowing.Fold, err error) (flow.Spec[State], error) {
	if err != nil {
		return flow.Spec[State]{}, err
	}

	spec := flow.Spec[State]{Clock: flow.WatermarkClock, Codec: stateCodec{op.Codec}, Collections: op.Collections, Grace: op.Grace, LinkDelay: op.LinkDelay}
	if fold != nil {
		spec.Fold = publicFold(fold)
	}
	if op.Timer != nil {
		spec.Timer = func(ctx context.Context, k *flow.Key[State], name string) error {
			return op.Timer(ctx, call.KeyOf(k), name)
		}
	}
	return spec, nil
}

func publicFold(fold windowing.Fold) foldFunc {
	return func(_ context.Context, k *flow.Key[State], event *kgo.Record) error {
		if call.KeyOf(k).Clock() != timing.WatermarkClock {
			return windowing.ErrClock
		}
		return fold(call.KeyOf(k), windowing.Event{Record: event, Time: k.EventTime().UnixMilli(), Now: call.KeyOf(k).Now().UnixMilli()})
	}
}

// invalid returns a problem with an argument. Its text starts with the name of the field.
func invalid(format string, args ...any) error { return fmt.Errorf(format, args...) }

// checkOutputs validates the fields Output and Outputs.
func checkOutputs(hasOutput, hasOutputs bool) error {
	switch {
	case !hasOutput && !hasOutputs:
		return invalid("Output: required")
	case hasOutput && hasOutputs:
		return invalid("Output and Outputs: set only one")
	}
	return nil
}

// emitter produces what an output function returns, or passes its error on.
type emitter struct {
	key         *call.Key
	defaultTime int64
}

func (e emitter) one(record *kgo.Record, err error) error { return e.all([]*kgo.Record{record}, err) }

func (e emitter) all(records []*kgo.Record, err error) error {
	if err != nil {
		return err
	}

	for _, record := range records {
		if record == nil {
			continue
		}
		if record.Key == nil {
			record.Key = e.key.Key()
		}
		if record.Timestamp.IsZero() {
			record.Timestamp = time.UnixMilli(e.defaultTime).UTC()
		}
		e.key.Emit(record)
	}
	return nil
}
