package stream

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream/internal/keys"
)

// Within bounds a join. A left event at time t pairs with each right event of its key from t-Before to t+After, both
// inclusive.
type Within struct{ Before, After time.Duration }

// Join adds a step that emits each pair of events within the bounds, with the later of their times and the left one's
// headers. Each event is stored until no partner can arrive. For name, see [Fold].
//
// A join whose results reach a step that runs in time order does so too, which is slower but fixes the order of its pairs.
func Join[K comparable, L, R any](name string, left Keyed[K, L], right Keyed[K, R], within Within) Stream[Pair[L, R]] {
	return Stream[Pair[L, R]]{untyped: join(name, "Join", left.keyed, right.keyed, joinTypesOf[K, L, R](), within, "inner", window.Join)}
}

// LeftJoin is like [Join], but also emits each left event without a partner, with a nil Right, once none can arrive.
func LeftJoin[K comparable, L, R any](name string, left Keyed[K, L], right Keyed[K, R], within Within) Stream[Pair[L, R]] {
	return Stream[Pair[L, R]]{untyped: join(name, "LeftJoin", left.keyed, right.keyed, joinTypesOf[K, L, R](), within, "left", window.LeftJoin)}
}

// OuterJoin is like [LeftJoin] for both sides.
func OuterJoin[K comparable, L, R any](name string, left Keyed[K, L], right Keyed[K, R], within Within) Stream[Pair[L, R]] {
	return Stream[Pair[L, R]]{untyped: join(name, "OuterJoin", left.keyed, right.keyed, joinTypesOf[K, L, R](), within, "outer", window.OuterJoin)}
}

// The sides of a join are part of the names of its links.
const leftSide, rightSide = "left", "right"

// joinTypes is what a join needs of its type parameters.
type joinTypes struct {
	describeKey func() (string, error)
	result      reflect.Type
	pair        pairFunc
}

func joinTypesOf[K comparable, L, R any]() joinTypes {
	return joinTypes{keys.Describe[K], reflect.TypeFor[Pair[L, R]](), newPair[L, R]}
}

func join(name, operation string, left, right keyed, types joinTypes, within Within, kind string,
	newSpec func(window.JoinSpec) (flow.Spec[window.State], error)) untyped {
	u := left.usage.consume(operation).newUsage(operation)
	u.job.consumeAlso(right.usage, "Join")
	s := newKeyedStep(u.job, name, kindJoin, types.describeKey)
	s.Windows = fmt.Sprintf("%s(%v,%v)", kind, within.Before, within.After)
	stream, out := results(s, u, types.result)
	sides := joinSides{left.link(s, leftSide, true), right.link(s, rightSide, true), out, types.pair}
	s.build = func() (program, error) {
		spec, err := newSpec(window.JoinSpec{Left: leftSide, Right: rightSide, Before: within.Before, After: within.After, Outputs: sides.outputs})
		if err != nil {
			return program{}, err
		}
		leftFold, rightFold := spec.Folds[leftSide], spec.Folds[rightSide]
		clear(spec.Folds)
		for topic := range sides.left {
			spec.Folds[topic] = leftFold
		}
		for topic := range sides.right {
			spec.Folds[topic] = rightFold
		}
		return newProgram(s, spec)
	}
	return stream
}

// joinSides turns the stored records of a join into its results.
type joinSides struct {
	left, right map[string]reader
	results     *branch
	pair        pairFunc
}

// outputs returns the records for a pair, of which one side may be nil.
func (j joinSides) outputs(left, right *kgo.Record) (_ []*kgo.Record, err error) {
	var pair event
	var l, r pairSide
	if right != nil {
		if pair, err = readStored(j.right, right); err != nil {
			return nil, err
		}
		r = pairSide{pair.Value, true}
	}
	if left != nil {
		e, err := readStored(j.left, left)
		if err != nil {
			return nil, err
		}
		if pair.Time.After(e.Time) {
			e.Time = pair.Time
		}
		pair = e
		l = pairSide{e.Value, true}
	}
	var c call
	err = j.results.push(&c, withValue(pair, j.pair(l, r)))
	return c.records, err
}

func readStored(readers map[string]reader, record *kgo.Record) (e event, err error) {
	read := readers[record.Topic]
	if read == nil {
		return e, fmt.Errorf("stream: a stored event is from topic %s, which the step no longer reads; restore that input, or give the step a new name", record.Topic)
	}
	e, _, err = read(record, record.Timestamp)
	return e, err
}

// AsOf adds a step that pairs each event with the row that its key had in table at the event's time: the last with a time
// of at most the event's. Right is nil if there was none. deleted reports whether a row removes its key, and may be nil.
// Results have the event's time and headers. For name, see [Fold].
//
// An event waits until the table's time has passed it, so a table that rarely changes needs [Source.IdleTimeout].
func AsOf[K comparable, L, R any](name string, events Keyed[K, L], table Keyed[K, R], deleted func(R) bool) Stream[Pair[L, R]] {
	var isDeleted func(any) bool
	if deleted != nil {
		isDeleted = func(row any) bool { return deleted(as[R](row)) }
	}
	return Stream[Pair[L, R]]{untyped: asOf(name, events.keyed, table.keyed, joinTypesOf[K, L, R](), isDeleted)}
}

func asOf(name string, events, table keyed, types joinTypes, deleted func(any) bool) untyped {
	j := events.usage.consume("AsOf")
	j.consumeAlso(table.usage, "AsOf")
	s := newKeyedStep(j, name, kindAsOf, types.describeKey)
	s.InOrder = true
	stream, out := results(s, j.newUsage("AsOf"), types.result)
	sides := joinSides{events.link(s, leftSide, true), table.link(s, rightSide, true), out, types.pair}
	s.build = func() (program, error) {
		spec, err := window.AsOfJoin(window.AsOfSpec{Stream: leftSide, Table: rightSide, Outputs: sides.outputs})
		if err != nil {
			return program{}, err
		}
		foldEvent, foldRow := spec.Folds[leftSide], spec.Folds[rightSide]
		clear(spec.Folds)
		for topic := range sides.left {
			spec.Folds[topic] = foldEvent
		}
		for topic, read := range sides.right {
			spec.Folds[topic] = func(ctx context.Context, k *flow.Key[window.State], record *kgo.Record) error {
				if deleted == nil {
					return foldRow(ctx, k, record)
				}
				row, _, err := read(record, k.EventTime())
				if err != nil {
					return err
				}
				if deleted(row.Value) {
					return foldRow(ctx, k, &kgo.Record{})
				}
				return foldRow(ctx, k, record)
			}
		}
		inputs := s.inputTopics()
		spec.TieOrder = slices.Concat(inputs[len(sides.left):], inputs[:len(sides.left)]) // rows come before events
		return newProgram(s, spec)
	}
	return stream
}
