package window

import (
	"context"
	"errors"
	"iter"
	"reflect"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/windowing"
)

// Emit selects when an aggregation produces results.
type Emit int

const (
	// Final produces one result per window, when it closes. The default timestamp is the window's last
	// millisecond.
	Final Emit = iota
	// Updates produces a result whenever an event is added to a window, and none when it closes. The
	// default timestamp is the event's time. With several sources, only the last result of each window
	// is independent of the merge order.
	Updates
)

// Result is the aggregate of one key in one window.
type Result[A any] struct {
	Key []byte
	// Start and End are in UTC, or in the zone of calendar windows. End is exclusive, except for a sliding window,
	// and for a session, which ends at its last event.
	Start, End time.Time
	Value      A
	// Retracted means that the session with this Start and End has grown or been merged into a larger
	// session, whose result follows. Value is the zero value in a retraction. Retractions occur only when [Sessions] is
	// combined with [Updates].
	Retracted bool
}

// Aggregation defines an aggregate of type A per key and window.
type Aggregation[A any] struct {
	Windows Windows
	// Emit selects when results are produced. The default is [Final].
	Emit Emit
	// Codec serializes an aggregate.
	Codec flow.Codec[A]
	// Add adds an event to an aggregate and returns the new aggregate. A new window starts with the zero
	// value. Errors are handled by Spec.Poison.
	//
	// Add may modify the aggregate in place. It must not modify the event, which can belong to several
	// windows. Like a key's state, the returned aggregate can stay in memory until it is written, so no other
	// code may modify the data that it refers to.
	//
	// Events are added in arrival order, not in time order. With several inputs or a rekeyed input, the
	// arrival order varies between runs, so Add must be commutative, like a sum or a maximum.
	//
	// With [Sliding], a window's events are instead added when it closes, in the order and form in which [Collect]
	// yields them, and an error is that of a closing window. Each event is also added to a zero value when it
	// arrives, so that Spec.Poison handles an event that Add always refuses.
	Add func(aggregate A, event *kgo.Record) (A, error)
	// Merge combines two sessions that an event has connected, and may modify both. It is required for
	// [Sessions]. The result must be the same as if all their events had been added to one aggregate.
	Merge func(earlier, later A) A
	// Output builds the record for a result; see "Output functions" in the package documentation.
	Output func(Result[A]) (*kgo.Record, error)
	// Outputs builds any number of records for a result. Set either Output or Outputs.
	Outputs func(Result[A]) ([]*kgo.Record, error)
}

// Count returns a spec that counts the events of each key and window. It is faster than the same
// count with [Aggregate].
func Count(windows Windows, emit Emit, output func(Result[int64]) (*kgo.Record, error)) (flow.Spec[State], error) {
	emitCount := func(k *call.Key, r windowing.Result[int64], at int64) error {
		return emitter{k, at}.one(output(Result[int64](r)))
	}
	a := windowing.Aggregation[int64]{Windows: windowing.Windows(windows), Emit: windowing.Emit(emit), Output: emitCount}
	return newSpec(windowing.Count(a, checkOutputs(output != nil, false)))
}

// Aggregate returns a spec that aggregates the events of each key and window. The error lists all
// invalid fields.
func Aggregate[A any](a Aggregation[A]) (flow.Spec[State], error) {
	erased := windowing.Aggregation[codecs.Pointer]{Windows: windowing.Windows(a.Windows), Emit: windowing.Emit(a.Emit), Codec: codecs.Erase[A](codecs.ForFlowState(a.Codec))}
	if a.Add != nil {
		erased.Add = func(p codecs.Pointer, event windowing.Event) (codecs.Pointer, error) {
			sum, err := a.Add(codecs.Value[A](p), event.Record)
			if err != nil {
				return p, err
			}
			return codecs.Assign(p, sum), nil
		}
	}
	if a.Merge != nil {
		erased.Merge = func(earlier, later codecs.Pointer) codecs.Pointer { return new(a.Merge(*earlier.(*A), *later.(*A))) }
	}
	erased.Output = func(k *call.Key, r windowing.Result[codecs.Pointer], at int64) error {
		if a.Output != nil {
			return emitter{k, at}.one(a.Output(typedResult[A](r)))
		}
		return emitter{k, at}.all(a.Outputs(typedResult[A](r)))
	}

	return newSpec(windowing.Aggregate(erased, checkOutputs(a.Output != nil, a.Outputs != nil)))
}

func typedResult[A any](r windowing.Result[codecs.Pointer]) Result[A] {
	return Result[A]{r.Key, r.Start, r.End, codecs.Value[A](r.Value), r.Retracted}
}

// Collect returns a spec that keeps the events of each key and window, and passes them to output when the window
// closes. Each event is stored once, as an entry of its own, so a window may hold more than fits into a record.
// The error lists all invalid arguments.
//
// The result's Value yields the events in time order, which is the same in every replay. If the flow has a
// single input that is not rekeyed, events with equal times are ordered by offset. Otherwise they are ordered
// by a hash of their content.
//
// Value reads the events lazily. You can iterate over it several times, but only until output returns. You
// own the yielded records. Only their Topic, Key, Value, Headers and Timestamp are set, and Timestamp is the
// event time.
//
// For the records that output returns, see "Output functions" in the package documentation. Their default
// timestamp is as for [Final]. The aggregate that [Open] reads is the number of events, an int64.
func Collect(windows Windows, output func(Result[iter.Seq[*kgo.Record]]) ([]*kgo.Record, error)) (flow.Spec[State], error) {
	var problem error
	if output == nil {
		problem = errors.New("output: required")
	}
	emitEvents := func(k *call.Key, r windowing.Result[iter.Seq[*kgo.Record]], at int64) error {
		return emitter{k, at}.all(output(Result[iter.Seq[*kgo.Record]](r)))
	}
	return newSpec(windowing.Collect(windowing.Windows(windows), emitEvents, problem))
}

// Open returns the committed aggregates of a key's open windows, earliest first. The caller owns the results.
//
// The spec must come from [Count], [Aggregate] or [Collect], and A is the type of its aggregate. For Count
// and Collect, A is int64 and the aggregate is the number of events. The source must either run the spec, or
// be a view of its snapshot topic that uses spec.Codec. If the key was stored under a different window
// definition, Open returns [flow.ErrOtherCodec].
//
// Open blocks and fails like [flow.Map.Page], and is safe for concurrent use if source is. If the flow
// commits during the call, the returned windows can reflect different commits.
func Open[A any](ctx context.Context, source flow.Source, spec flow.Spec[State], key string) (results []Result[A], _ error) {
	open, err := readOpen(ctx, source, spec.Codec, key, reflect.TypeFor[A]())
	for _, r := range open {
		results = append(results, typedResult[A](r))
	}
	return results, err
}
