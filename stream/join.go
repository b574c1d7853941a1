package stream

import (
	"context"
	"fmt"
	"reflect"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/definition"
)

// Within bounds a join. A left event at time t pairs with each right event of its key from t-Before to t+After, both
// inclusive.
type Within struct{ Before, After time.Duration }

// Join adds a step that emits each pair of events within the bounds, with the later of their times and the left one's
// headers. Each event is stored until no partner can arrive. For name, see [Fold].
//
// An event that is delayed beyond [Source.Wait] gets all of its pairs, or is late. For such events, the join keeps the others
// longer by Before plus After, but by at least a minute and at most an hour.
//
// A join whose results reach a step that runs in time order does so too, which is slower but fixes the order of its pairs.
func Join[K comparable, L, R any](name string, left Keyed[K, L], right Keyed[K, R], within Within) Stream[Pair[L, R]] {
	pairs := join(name, "Join", left.keyed, right.keyed, joinTypesOf[K, L, R](), joinRange(within), "inner", windowing.InnerJoin)
	return Stream[Pair[L, R]]{untyped: pairs}
}

// LeftJoin is like [Join], but also emits each left event without a partner, with a nil Right. It does so once the time of both sides
// has passed the event's range. Later steps wait for those results, and so are behind by After.
// A delayed partner of such an event is late.
func LeftJoin[K comparable, L, R any](name string, left Keyed[K, L], right Keyed[K, R], within Within) Stream[Pair[L, R]] {
	pairs := join(name, "LeftJoin", left.keyed, right.keyed, joinTypesOf[K, L, R](), joinRange(within), "left", windowing.LeftJoin)
	return Stream[Pair[L, R]]{untyped: pairs}
}

// OuterJoin is like [LeftJoin] for both sides.
func OuterJoin[K comparable, L, R any](name string, left Keyed[K, L], right Keyed[K, R], within Within) Stream[Pair[L, R]] {
	pairs := join(name, "OuterJoin", left.keyed, right.keyed, joinTypesOf[K, L, R](), joinRange(within), "outer", windowing.OuterJoin)
	return Stream[Pair[L, R]]{untyped: pairs}
}

// The sides of a join are part of the names of its links.
const leftSide, rightSide = "left", definition.RightSide

// joinTypes is what a join needs of its type parameters.
type joinTypes struct {
	key    reflect.Type
	result reflect.Type
	pair   pairFunc
}

func joinTypesOf[K comparable, L, R any]() joinTypes {
	return joinTypes{reflect.TypeFor[K](), reflect.TypeFor[Pair[L, R]](), newPair[L, R]}
}

// join is Join, LeftJoin or OuterJoin without its types. kind is the word for joinKind in the stored definition.
func join(name, operation string, left, right keyed, types joinTypes, within joinRange, kind string, joinKind windowing.JoinKind) untyped {
	u := left.usage.consume(operation).newUsage(operation)
	u.job.consumeAlso(right.usage, operation)
	s := newKeyedStep(u.job, name, definition.KindJoin, types.key)
	s.Windows = fmt.Sprintf("%s(%v,%v)", kind, within.Before, within.After)
	s.resultDelay = within.unmatchedWait(joinKind)

	stream := results(s, u, coding.Composite(types.result, left.codec, right.codec))
	sides := joinSides{left.link(s, leftSide, true), right.link(s, rightSide, true), s, types.pair}

	s.build = func(layout definition.Step, _ definition.Format) (call.Spec, error) {
		var linkDelay time.Duration // known once the operation exists
		joinSpec := windowing.JoinSpec{Kind: joinKind, Left: leftSide, Right: rightSide, Before: within.Before, After: within.After, Exact: true}
		if s.expectsDelays() { // a source without Grace lets delayed events in, which need their partners for longer
			joinSpec.Linger = within.linger()
		}

		joinSpec.Output = func(k *call.Key, left, right *kgo.Record, at int64) error {
			pair, err := sides.pairOf(left, right)
			if err != nil {
				return err
			}
			linkTime := k.Now().Add(-linkDelay).UnixMilli() // only the pair of a delayed event can be behind it
			return s.publish(k, pair, arrival{own: at, linkPlace: linkTime}, utc(at))
		}

		op, folds, err := windowing.Join(joinSpec)
		if err != nil {
			return call.Spec{}, err
		}
		linkDelay = op.LinkDelay

		p := windowProgram(op)
		p.spec.DelayCoversAdmitted = true // in the links, a delayed event's pairs get linkTime, and not that event's place
		p.time.keepsClosed = joinSpec.Linger > 0

		// An inner join finds the same pairs in any order, but the event that comes second decides whether they are late for later steps.
		p.time.dependsOnOrder = joinKind != windowing.InnerJoin || len(s.Links) > 0

		p.fold = func(_ context.Context, k *call.Key, record *kgo.Record, a arrival) error {
			if s.job.config.DeadLetters { // without them, the first pair stops the job, so this decoding is not needed
				if err := sides.checkReadable(k, record); err != nil {
					return err
				}
			}

			e := windowing.Event{Record: record, Time: a.own, Now: a.place}
			if sides.left[record.Topic] != nil {
				return folds.Left(k, e)
			}
			return folds.Right(k, e)
		}
		return s.complete(p, layout)
	}
	return stream
}

func (s *step) isInnerJoin() bool {
	return s.Kind == definition.KindJoin && strings.HasPrefix(s.Windows, "inner")
}

// joinRange mirrors stream.Within, which documents the fields.
type joinRange struct{ Before, After time.Duration }

// linger returns how much longer a join keeps its events for delayed partners. That at most doubles a large state.
func (w joinRange) linger() time.Duration { return min(max(w.Before+w.After, time.Minute), time.Hour) }

// unmatchedWait returns how long a join waits before it emits an event without a partner.
func (w joinRange) unmatchedWait(kind windowing.JoinKind) time.Duration {
	switch kind {
	case windowing.LeftJoin:
		return w.After
	case windowing.OuterJoin:
		return max(w.Before, w.After)
	}
	return 0
}

// joinSides turns the stored records of a join into its results.
type joinSides struct {
	left, right map[string]reader
	step        *step
	pair        pairFunc
}

// pairOf returns the result for two records, of which one may be nil. It has the later time, and the left one's headers if any.
func (j joinSides) pairOf(left, right *kgo.Record) (pair event, err error) {
	var l, r pairSide
	if right != nil {
		if pair, err = readStored(j.right, right); err != nil {
			return pair, err
		}
		r = pairSide{pair.Value, true}
	}
	if left != nil {
		e, err := readStored(j.left, left)
		if err != nil {
			return pair, err
		}
		if pair.Time.After(e.Time) {
			e.Time = pair.Time
		}
		pair = e
		l = pairSide{e.Value, true}
	}
	return withValue(pair, j.pair(l, r)), nil
}

// checkReadable fails if an event that has just arrived cannot be decoded. That is its own fault now, but not once it is stored.
func (j joinSides) checkReadable(k *call.Key, record *kgo.Record) error {
	read := j.left[record.Topic]
	if read == nil {
		read = j.right[record.Topic]
	}
	_, _, err := read(input{Record: record, at: record.Timestamp, call: k})
	return err
}

// readStored returns the event in a record that a step has stored, possibly under an earlier version of the job. Its error makes
// no dead letter.
func readStored(readers map[string]reader, record *kgo.Record) (e event, err error) {
	read := readers[record.Topic]
	if read == nil {
		err = fmt.Errorf("stream: a stored event is from topic %s, which the step no longer reads; "+
			"restore that input, or give the step a new name, which loses its stored events", record.Topic)
		return e, failure.Fatal(err)
	}

	err = failure.ReadState(func() (err error) {
		e, _, err = read(input{Record: record, at: record.Timestamp})
		return err
	})
	return e, err
}
