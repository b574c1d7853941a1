package stream

import (
	"reflect"
	"time"

	"github.com/kafkafence/persistence/internal/windowing"
	"github.com/kafkafence/persistence/stream/internal/eventops"
	"github.com/kafkafence/persistence/stream/internal/untyped"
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
	pairs := eventops.Join(name, "Join", left.keyed, right.keyed, joinTypesOf[K, L, R](), eventops.Within(within), "inner", windowing.InnerJoin)
	return Stream[Pair[L, R]]{untyped: pairs}
}

// LeftJoin is like [Join], but also emits each left event without a partner, with a nil Right. It does so once the time of both sides
// has passed the event's range. Later steps wait for those results, and so are behind by After.
// A delayed partner of such an event is late.
func LeftJoin[K comparable, L, R any](name string, left Keyed[K, L], right Keyed[K, R], within Within) Stream[Pair[L, R]] {
	pairs := eventops.Join(name, "LeftJoin", left.keyed, right.keyed, joinTypesOf[K, L, R](), eventops.Within(within), "left", windowing.LeftJoin)
	return Stream[Pair[L, R]]{untyped: pairs}
}

// OuterJoin is like [LeftJoin] for both sides.
func OuterJoin[K comparable, L, R any](name string, left Keyed[K, L], right Keyed[K, R], within Within) Stream[Pair[L, R]] {
	pairs := eventops.Join(name, "OuterJoin", left.keyed, right.keyed, joinTypesOf[K, L, R](), eventops.Within(within), "outer", windowing.OuterJoin)
	return Stream[Pair[L, R]]{untyped: pairs}
}

func joinTypesOf[K comparable, L, R any]() untyped.JoinTypes {
	return untyped.JoinTypes{Key: reflect.TypeFor[K](), Result: reflect.TypeFor[Pair[L, R]](), Pair: newPair[L, R]}
}
