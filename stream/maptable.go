package stream

import (
	"reflect"

	"github.com/kafkafence/persistence/stream/internal/records/coding"
)

// MapTable returns a table with the result of f for each row of t. If f returns false, the row is left out, and
// any earlier result for its key is deleted. f must not modify the row, and is not called for deletions. A
// failure of f is handled like a failure downstream of [Table.Rows].
//
// MapTable is stateless: f runs immediately, in the step that emits t. Calling [Table.To] or Table.Rows on the
// result can therefore produce redundant updates, or deletions of rows that do not exist. Downstream table
// operations ignore these redundant changes.
//
// The result keeps the key codec of t. For the codec of the values, see [Stream.WithCodec]. If t is a table of
// windows, a downstream [Regroup] or [Top] still frees the rows of windows that no longer accept events.
//
// # Changing a MapTable
//
// The job refuses a deploy that adds or removes a MapTable. The exception is a MapTable before Table.Rows with
// no [Latest] downstream. There, the change affects only later events, as a [Map] after Rows would.
//
// If you add a field to U, the rows of a computed table are mapped again. The job cannot detect any other
// change to f, so old results remain until their rows change. To replace the old results, raise the [Revision]
// of a Regroup or JoinTables directly before or after the MapTable. If there is neither, give new names to the
// operations that store the results, and write the results to new topics.
func MapTable[K comparable, V, U any](t Table[K, V], f func(K, V) (U, bool)) Table[K, U] {
	return Table[K, U]{table: t.table.MapRows(f != nil, reflect.TypeFor[U](), func(key, value any) (any, bool) {
		return f(coding.As[K](key), coding.As[V](value))
	})}
}
