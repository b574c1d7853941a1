package window

import (
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/windowing"
)

// JoinSpec defines a windowed join of two co-partitioned streams. A left event at time t pairs with every
// right event that has the same key and a time from t-Before to t+After, inclusive. For example, with orders
// on the left, payments on the right and After set to one hour, an order pairs with the payments of the
// following hour.
//
// This time range is the left event's window. A right event's window runs from t-After to t+Before. A window
// stays open until Grace after its end.
//
// Two matching events pair if the window of either event is open at both arrivals. At each arrival, the time
// of the arriving event's input decides whether the window is open. Each event is therefore stored for up to
// Before+After+Grace.
//
// An event is reported as late if it may have missed a partner: if its own window has closed, or if it is more than
// Grace behind and its partners can be emitted as unmatched. A late event still gets its remaining results, unless it is
// more than Before+After+Grace behind.
type JoinSpec struct {
	// Left and Right are the input topics. For a side that is rekeyed, use the topic in Rekey.To. With
	// [Join], they may be the same topic.
	Left, Right string
	// Before and After are how much earlier and how much later than a left event a matching right event may
	// be. Both may be zero.
	Before, After time.Duration
	// Grace is how long a window stays open after its end. No pair is missed among events that are at most
	// Grace behind the time of their own inputs. An older event misses the pairs whose windows have closed.
	Grace time.Duration
	// Output builds the record for a pair; see "Output functions" in the package documentation. The
	// default timestamp is the later of the two event times. For an unmatched event of a [LeftJoin] or
	// an [OuterJoin], the other argument is nil.
	//
	// Output owns its arguments. Only their Topic, Key, Value, Headers and Timestamp are set, and Timestamp
	// is the event time.
	Output func(left, right *kgo.Record) (*kgo.Record, error)
	// Outputs is like Output, but returns any number of records. Set only one of the two.
	Outputs func(left, right *kgo.Record) ([]*kgo.Record, error)
}

// Join returns a spec for an inner join. It emits each pair when the second of its events arrives. The
// error lists all invalid fields.
//
// If Left and Right are the same topic, each event appears on both sides, as in a self-join in SQL or Kafka
// Streams. Two events can then pair in both orders, and every event pairs with itself. To skip an event's
// pair with itself, check for left == right in Output: both arguments are the same pointer.
func Join(j JoinSpec) (flow.Spec[State], error) { return j.spec(windowing.InnerJoin) }

// LeftJoin is like [Join], but also emits unmatched left events. A left event is emitted as unmatched when
// the watermark exceeds its time plus After and Grace. Because this result is final, a right event pairs only
// with left events whose own windows are still open.
func LeftJoin(j JoinSpec) (flow.Spec[State], error) { return j.spec(windowing.LeftJoin) }

// OuterJoin is like [LeftJoin], but emits the unmatched events of both sides. A right event is emitted as
// unmatched when the watermark exceeds its time plus Before and Grace. Every event that is not late is either
// part of a pair or emitted as unmatched, never both.
func OuterJoin(j JoinSpec) (flow.Spec[State], error) { return j.spec(windowing.OuterJoin) }

func (j JoinSpec) spec(kind windowing.JoinKind) (flow.Spec[State], error) {
	definition := windowing.JoinSpec{Kind: kind, Left: j.Left, Right: j.Right, Before: j.Before, After: j.After, Grace: j.Grace}
	definition.Output = func(k *call.Key, left, right *kgo.Record, at int64, _ windowing.PairCause) error {
		if j.Output != nil {
			return emitter{k, at}.one(j.Output(left, right))
		}
		return emitter{k, at}.all(j.Outputs(left, right))
	}

	op, folds, err := windowing.Join(definition, checkOutputs(j.Output != nil, j.Outputs != nil))
	spec, err := newSpec(op, nil, err)
	if err == nil {
		spec.Folds = map[string]foldFunc{j.Left: publicFold(folds.Left), j.Right: publicFold(folds.Right)}
	}
	return spec, err
}
