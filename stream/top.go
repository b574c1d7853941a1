package stream

import (
	"cmp"
	"reflect"

	"github.com/kafkafence/persistence/stream/internal/coding"
	"github.com/kafkafence/persistence/stream/internal/stepopts"
	"github.com/kafkafence/persistence/stream/internal/untyped"
)

// Top returns the table of each group's n rows with the highest scores, the highest first. With n = 1, that is the maximum. n must
// be positive. group returns false for a row that is in none, and a group without rows is deleted. Neither function may modify the
// row. No [Row.Value] in a list is nil. A list has the codec that a [Row] would have; see [Stream.WithCodec]. For name, see [Fold].
//
// Scores are ordered as by [cmp.Compare], so NaN is the lowest. Among equal scores, the lowest key comes first. Keys are compared
// by value, and structs field by field.
//
// A change of a row updates its list at once, so lists are partial during the first load. A list is emitted only if it changes. It
// must fit into a record, or the job stops. So does a failure of either function, even with [Config.DeadLetters].
//
// The operation stores each row that is in a group, in a record of its own. The cost of a change grows with the logarithm of the
// group's size, and with n if it changes the list. Of the rows of windows that take no more events, a group keeps only the n highest.
//
// Stored rows are not ranked again, so a change of n, or of what group or score return, needs a new name. The job refuses another
// n, and a change of the scores between integers, floats and strings.
func Top[K, G comparable, V any, S cmp.Ordered](name string, t Table[K, V], n int, group func(K, V) (G, bool), score func(V) S) Table[G, []Row[K, V]] {
	op := t.table.Begin("Top", name, group != nil && score != nil, stepopts.Options{})
	op.SetTypes(keyTypeOf[G](), eraseRef(group), reflect.TypeFor[[]Row[K, V]](), nil)
	scoreOf := func(value any) any { return score(coding.As[V](value)) }
	return Table[G, []Row[K, V]]{table: op.Top(n, reflect.TypeFor[S](), scoreOf, typedRows[K, V])}
}

func typedRows[K comparable, V any](ranked []untyped.Row) any {
	list := make([]Row[K, V], len(ranked))
	for i := range ranked {
		list[i] = typedRow[K, V](&ranked[i])
	}
	return list
}
