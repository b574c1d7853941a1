package tableops

import (
	"cmp"
	"reflect"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/records/coding"
	"github.com/kafkafence/persistence/stream/internal/records/rows"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
	"github.com/kafkafence/persistence/stream/internal/steps/program"
	"github.com/kafkafence/persistence/stream/internal/steps/publish"
)

var sidesState = newStateCodec("table-sides", rows.Sides.Encode, rows.ParseSides)

type outerTableJoin struct {
	left, right Table
	pair        untyped.PairFunc
	step        *graph.Step
	leftLink    string
}

// OuterJoinTables adds a step whose table has a pair for each key that is in either table.
func OuterJoinTables(name string, left, right Table, pairType reflect.Type, pair untyped.PairFunc) Table {
	const function = "OuterJoinTables"
	j := left.usage.Consume(function)
	j.ConsumeAlso(right.usage, function)
	leftSender := left.senderFor(name, "-left")
	rightSender := right.senderFor(name, "-right")

	s := graph.NewKeyedStep(j, name, definition.KindTableOuterJoin, left.Keys.GoType)
	o := &outerTableJoin{left: left, right: right, pair: pair, step: s}
	o.leftLink = left.link(leftSender, s, graph.LeftSide, false)
	right.link(rightSender, s, graph.RightSide, false)
	p := program.Program{
		Codec:     sidesState,
		Recompute: recomputeIfPending(o.emitPair),
	}
	setRowFold(s, p, o.fold)
	setRowLookups(s, o.pairIn)

	result := ResultTable(s, function, left.Keys, pairType, coding.Composite(pairType, left.values.Codec, right.values.Codec))
	result.keyCodec = cmp.Or(left.keyCodec, right.keyCodec)
	return result
}

// fold replaces one side of a key, and emits the pair if that changes.
func (o *outerTableJoin) fold(k *call.Key, record *kgo.Record) error {
	change, err := rows.ParseMessage(record.Value)
	if err != nil {
		return err
	}

	sides := k.State.(*rows.Sides)
	stored, values := &sides.Right, o.right.values
	if record.Topic == o.leftLink {
		stored, values = &sides.Left, o.left.values
	}
	old := *stored
	updated, err := old.Apply(change)
	if err != nil || updated == old {
		k.Unchanged()
		return err
	}

	*stored = updated
	cancelRewriteIfAddedOrDeleted(k, old.Value, updated.Value)
	markIfRowsMayBeOld(k)

	switch {
	case *sides == rows.Sides{}:
		k.Delete()
		return publish.Row(o.step, k, untyped.Row{Kind: rows.Deleted, Key: k.Key()})
	case values.DecodeAlike(old.Value, updated.Value): // only a field that the type lacks has changed
		return nil
	}
	return o.emitPair(k)
}

// emitPair emits the key's row. During a backfill, a side that still has its old schema can postpone the row.
func (o *outerTableJoin) emitPair(k *call.Key) error {
	return computeOrPostpone(k, func() error {
		pair, _, err := o.pairIn(k.State)
		if err != nil {
			return err
		}
		return publish.Row(o.step, k, untyped.Row{Key: k.Key(), Value: pair})
	})
}

// pairIn returns the row of a key with the given state.
func (o *outerTableJoin) pairIn(state codecs.Pointer) (pair any, present bool, err error) {
	sides := state.(*rows.Sides)
	left, leftErr := o.left.values.Decode(sides.Left.Value)
	right, rightErr := o.right.values.Decode(sides.Right.Value)
	if err := cmp.Or(leftErr, rightErr); err != nil {
		return nil, false, err
	}
	return o.pair(untyped.PairSide{Value: left, Present: sides.Left.Value != ""}, untyped.PairSide{Value: right, Present: sides.Right.Value != ""}), true, nil
}
